//! The leader's steps in a view change: catch up the learners, append the stop-sign, close the view, report to the
//! coordinator.

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::view::{Change, GroupReport, Progress, StopSign, ViewMessage, ViewStart};
use haystack_wire::time::earliest;

use super::pacer::Pacer;
use super::replica::Replica;
use super::transfer::Transfer;
use super::{Out, Sink};
use crate::broadcast::Broadcast;
use crate::mutation::mutated;
use crate::store::Store;

/// How often the leader repeats its messages to learners and its report to the coordinator.
const RESEND_PERIOD: Duration = Duration::from_millis(200);
/// A learner that is silent for this long may have discarded its state, so its synchronization restarts.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(5);
/// A learner discards its state after this long without a leader, unless its log ends in a stop-sign.
const LEARNER_ABANDON_AFTER: Duration = Duration::from_secs(30);
/// How often a learner whose log ends in a stop-sign asks for the next view while the leader is silent.
const LEARNER_ASK_PERIOD: Duration = Duration::from_secs(1);
/// A proposed view change expires unless the coordinator resends it within this time. The coordinator resends five
/// times a second, and the limit leaves time to elect a new coordinator.
const PROPOSAL_TTL: Duration = Duration::from_secs(5);
/// A learner counts as caught up if it lacks at most this many bytes of the log. Writes pause until the learner has the
/// remainder, so the limit is what a link carries in a few milliseconds.
const LAG_BYTES_MAX: u64 = 256 << 10;
/// A learner also counts as caught up if it has all entries decided this long ago, which allows for high latency.
const LAG_MAX: Duration = Duration::from_millis(100);
/// A replica counts as caught up only if it has responded within this time, since closing the view needs its
/// acknowledgement.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

/// The components that know how far the learners' copies have come.
type Copies<'a> = (&'a Transfer, &'a Pacer);

/// A group's view and slots, as the map records them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Placement {
    pub(super) history: HistoryId,
    pub(super) view: ViewId,
    pub(super) slots: Option<SlotRange>,
}

#[derive(Debug, Default)]
pub(super) struct Reconfiguration {
    /// The view change that the coordinator has proposed. Set only on the leader.
    proposed: Option<Proposed>,
    pub(super) mapped: Option<Placement>,
    /// What this replica, as leader, last reported to the coordinator.
    reported: Option<Placement>,
    /// When a leader next resends its messages, or a learner next asks for the new view.
    next_resend: Instant,
}

#[derive(Debug)]
struct Proposed {
    change: Change,
    renewed: Instant,
    pace: Pace,
    /// The state's size when the first learner began to copy it. It is fixed so that later writes do not look like
    /// progress.
    size: u64,
}

impl Reconfiguration {
    pub(super) fn new(now: Instant) -> Self {
        Self { next_resend: now, ..Self::default() }
    }

    /// Accepts or renews the coordinator's proposal, and returns whether it is new.
    fn propose(&mut self, now: Instant, change: Change, decided: LogIndex) -> bool {
        if let Some(proposed) = self.proposed.as_mut().filter(|proposed| proposed.change == change) {
            proposed.renewed = now;
            return false;
        }
        self.proposed = Some(Proposed { change, renewed: now, pace: Pace::new(now, decided), size: 0 });
        true
    }

    /// Drops the proposal if it has expired or this replica no longer leads. Returns whether a leader's resend is due.
    pub(super) fn poll_resend(&mut self, now: Instant, leads: bool) -> bool {
        // Dropping a proposal is safe at any time. Only a stop-sign in the log binds the group, and a new leader finds
        // that by adoption.
        self.proposed.take_if(|proposed| !leads || now.saturating_since(proposed.renewed) >= PROPOSAL_TTL);
        let is_due = leads && now >= self.next_resend;
        if is_due {
            self.next_resend = now + RESEND_PERIOD;
        }
        is_due
    }

    #[inline]
    pub(super) fn poll_timeout(&self, replica: &Replica) -> Option<Instant> {
        earliest([
            (replica.leads() && self.is_reconfiguring(replica)).then_some(self.next_resend),
            self.learner_deadline(replica),
        ])
    }

    pub(super) fn handle_new_view(&mut self) {
        self.proposed = None;
    }

    /// The voters of the proposed view.
    fn proposed_voters(&self) -> Option<&[NodeId]> {
        self.proposed.as_ref().map(|proposed| proposed.change.replicas.as_slice())
    }

    /// Passes the proposed change on to the followers `to`, which the coordinator may be unable to reach.
    pub(super) fn relay_change(&self, to: Vec<NodeId>, sink: &mut Sink) {
        if let Some(Proposed { change, .. }) = self.proposed.as_ref().filter(|_| !to.is_empty()) {
            sink.push_back(Out::View {
                to,
                message: ViewMessage::Change { change: change.clone(), relayed: true },
            });
        }
    }

    /// The stop-sign to append, once all learners and a majority of the next view are close to the end of the log.
    ///
    /// Also waits until the map records the group's previous split, which proves that a majority of the split-off group
    /// has its state. Until then, a replica that missed the split may hold that state only in this group's log, which a
    /// view change could remove.
    fn poll_stop_sign(
        &mut self,
        now: Instant,
        current: Placement,
        voters: &[NodeId],
        log: &Broadcast,
        may_stop: impl FnOnce(bool) -> bool,
    ) -> Option<StopSign> {
        let Proposed { change, pace, .. } = self.proposed.as_mut()?;
        let old = pace.old(now, log.decided());
        let is_close = |node: &NodeId| {
            let lag = log.lacks(now, *node, HEARD_WITHIN);
            lag.is_some_and(|bytes| bytes <= LAG_BYTES_MAX || log.accepted_by(*node) >= Some(old))
        };
        // Writes pause from the stop-sign until a majority of the next view has the log, and the change cannot be
        // cancelled then. So that majority must be responsive and nearly complete beforehand.
        let is_ready = self.mapped?.slots == current.slots
            && may_stop(change.division.is_some())
            && 2 * change.replicas.iter().filter(|node| is_close(node)).count() > change.replicas.len()
            && change.replicas.iter().filter(|node| !voters.contains(node)).all(is_close);
        is_ready.then(|| StopSign {
            plan: change.plan,
            view: ViewId(current.view.0 + 1),
            replicas: change.replicas.clone(),
            division: change.division,
        })
    }

    /// The placement to report to the coordinator, if any. `is_held` says whether a majority has the current view's
    /// initial state. Until it does, progress is reported under the placement that the map already has.
    fn poll_report(&mut self, current: Placement, is_held: bool) -> Option<Placement> {
        if !is_held {
            // Once the map records a split, the old group may change its view again, and drop the log that the new
            // group still depends on.
            return self.mapped.filter(|_| self.proposed.is_some());
        }
        self.reported = Some(current);
        self.reported.filter(|_| self.proposed.is_some() || self.reported != self.mapped)
    }

    /// The learners' progress in copying the state, from the bytes sent to each. `None` in `sent` stands for a complete
    /// copy.
    fn progress(&mut self, stored: u64, sent: &[Option<u64>]) -> Option<Progress> {
        let Proposed { change, size, .. } = self.proposed.as_mut()?;
        let copied = sent.iter().map(|bytes| bytes.map_or(*size, |bytes| bytes.min(*size))).sum();
        if copied == 0 {
            *size = stored;
        }
        Some(Progress { plan: change.plan, copied, total: *size * sent.len() as u64 })
    }

    pub(super) fn on_change(&mut self, now: Instant, replica: &mut Replica, change: Change, sink: &mut Sink) {
        if change.view != replica.view() {
            // The plan was made for another set of voters. A Change for this view is safe whoever sent it, even a deposed
            // coordinator, since the group's log decides the stop-sign.
            return;
        }
        // A node that is listed twice would count twice towards the next view's majority.
        let distinct = change.replicas.iter().collect::<BTreeSet<_>>().len() == change.replicas.len();
        // The same voters are valid: the coordinator asks for them to withdraw a plan.
        let is_valid = distinct && !change.replicas.is_empty();
        // A view has one stop-sign. Once that is in the log, no other change can replace it here.
        if is_valid
            && replica.leads()
            && !replica.broadcast.stopped()
            && self.propose(now, change, replica.broadcast.decided())
        {
            self.sync_learners(now, replica, sink);
        }
    }

    pub(super) fn renew_view(&mut self, now: Instant, replica: &mut Replica, sink: &mut Sink) {
        // The new view number is above the tombstone of a voter that has lost its replica, so that voter can join
        // again.
        if replica.leads() && !self.is_reconfiguring(replica) {
            let change = Change {
                plan: PlanId(0),
                group: replica.id(),
                view: replica.view(),
                replicas: replica.replicas().to_vec(),
                division: None,
            };
            self.propose(now, change, replica.broadcast.decided());
            self.sync_learners(now, replica, sink);
        }
    }

    pub(super) fn is_reconfiguring(&self, replica: &Replica) -> bool {
        self.proposed_voters().is_some() || replica.broadcast.stopped()
    }

    /// Takes the next step of a view change, if one is due. Returns true if the log has a stop-sign, in which case the
    /// caller should try [`close`].
    #[inline]
    pub(super) fn change_view(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        may_stop: impl FnOnce(&Replica, bool) -> bool,
        copies: Copies<'_>,
        sink: &mut Sink,
    ) -> bool {
        if !replica.leads() {
            return false;
        }
        let current = placement(replica);
        // Report a new placement at once, because the group's next change waits for the map.
        if self.reported != Some(current) && is_held(replica) {
            self.report(now, replica, copies, sink);
        }
        if replica.broadcast.stopped() {
            return true;
        }
        if let Some(sign) =
            self.poll_stop_sign(now, current, replica.replicas(), &replica.broadcast, |is_split| {
                may_stop(replica, is_split)
            })
        {
            // This cannot fail: a leader can always append its first stop-sign, even to a full log.
            let _ = replica.broadcast.propose(Entry { kind: EntryKind::StopSign, body: encode_whole(&sign) });
        }
        false
    }

    /// Adds the next view's new voters as learners, and sends the current view's description to those that have not
    /// acknowledged anything yet.
    pub(super) fn sync_learners(&mut self, now: Instant, replica: &mut Replica, sink: &mut Sink) {
        // The stop-sign overrides any proposal. A new leader may have adopted one without ever seeing the Change, and
        // must still bring its voters up to date to close the view.
        let next = match replica.stop_sign() {
            Some((_, sign)) => sign.replicas,
            None => self.proposed_voters().unwrap_or_default().to_vec(),
        };
        let mut learners = next.clone();
        learners.retain(|node| !replica.replicas().contains(node));
        replica.broadcast.set_learners(now, &learners);
        for node in next {
            replica.broadcast.probe_progress(now, node, LEARNER_TIMEOUT);
        }
        // A node without a replica drops the log's messages, so repeat Learn until it has acknowledged some.
        learners.retain(|node| replica.broadcast.accepted_by(*node).is_none());
        if !learners.is_empty() {
            sink.push_back(Out::View { to: learners, message: ViewMessage::Learn(replica.began()) });
        }
    }

    pub(super) fn report(
        &mut self,
        now: Instant,
        replica: &Replica,
        (transfer, pacer): Copies<'_>,
        sink: &mut Sink,
    ) {
        let Some(Placement { history, view, slots }) = self.poll_report(placement(replica), is_held(replica))
        else {
            return;
        };
        let sent = |node: &NodeId| {
            let needs_snapshot = replica.broadcast.lacks(now, *node, LEARNER_TIMEOUT).is_none();
            (needs_snapshot && !pacer.is_saving(now, *node)).then(|| transfer.serving.served(*node))
        };
        let sent: Vec<_> = replica.broadcast.learners().iter().map(sent).collect();
        let progress = self.progress(replica.store().map_or(0, Store::unpacked_bytes), &sent);
        let replicas = replica.replicas().to_vec();
        sink.push_back(Out::Report(GroupReport {
            group: replica.id(),
            history,
            view,
            replicas,
            slots,
            progress,
        }));
    }

    /// When a learner that hears nothing from its leader asks for the next view or retires.
    fn learner_deadline(&self, replica: &Replica) -> Option<Instant> {
        match (replica.votes(), replica.broadcast.stopped()) {
            (true, _) => None,
            (false, true) => Some(self.next_resend.max(replica.last_heard() + LEARNER_ASK_PERIOD)),
            (false, false) => Some(replica.last_heard() + LEARNER_ABANDON_AFTER),
        }
    }

    /// Returns true if this learner is abandoned and must retire.
    ///
    /// A learner whose log ends in a stop-sign does not retire, since the next view may depend on its copy. It asks the
    /// voters for that view, whose announcement may have been lost.
    pub(super) fn learner_timeout(&mut self, now: Instant, replica: &Replica, sink: &mut Sink) -> bool {
        if self.learner_deadline(replica).is_none_or(|at| at > now) {
            return false;
        }
        // Without the stop-sign, this learner was not counted when a view closed, so no view depends on its copy.
        let Some((_, sign)) = replica.stop_sign() else { return true };
        self.next_resend = now + LEARNER_ASK_PERIOD;
        let to = replica.peers_with(&sign.replicas);
        sink.push_back(Out::View { to, message: ViewMessage::Ask { group: replica.id() } });
        false
    }
}

/// Ends the view once the stop-sign is decided and a majority of the next view has the whole log. Returns the
/// next view and its designated leader.
pub(super) fn close(replica: &Replica, sink: &mut Sink) -> Option<(ViewStart, Option<NodeId>)> {
    let (stop, sign) = replica.stop_sign()?;
    // A later leader could replace an undecided stop-sign and continue this view, beside the one announced here.
    if replica.broadcast.decided() <= stop && !mutated!(replica, ClosedUndecided) {
        return None;
    }
    // The log must include the stop-sign. These lengths are acknowledged in this ballot, and on disk if durable.
    let has_all = |node: &NodeId| replica.broadcast.accepted_by(*node).is_some_and(|len| len > stop);
    let holders = sign.replicas.iter().filter(|node| has_all(node)).count();
    // Departing replicas discard their state when they hear of the next view. Every majority of that view must by then
    // include a replica with all decided entries.
    let safe = holders * 2 > sign.replicas.len() || mutated!(replica, ClosedTooEarly);
    if !safe && !mutated!(replica, LeadWithoutState) {
        return None;
    }
    // The hash lets each replica check whether its own log is the decided one when it enters the next view.
    let chain = replica.broadcast.chain(stop + 1)?;
    let stays = sign.replicas.contains(&replica.me) && replica.may_lead();
    let other = |node: &NodeId| *node != replica.me && has_all(node);
    // The successor must have the whole log, or it could not lead. It is only a hint: if it fails, the view holds an
    // ordinary election.
    let successor = if stays { Some(replica.me) } else { sign.replicas.iter().copied().find(other) };
    let next =
        ViewStart { view: sign.view, replicas: sign.replicas, start: stop + 1, chain, ..replica.began() };
    let to = replica.peers_with(&next.replicas);
    sink.push_back(Out::View { to, message: ViewMessage::Begun { start: next.clone(), leader: successor } });
    Some((next, successor))
}

fn placement(replica: &Replica) -> Placement {
    Placement { history: replica.history(), view: replica.view(), slots: replica.slots() }
}

/// Whether a majority has the state that the view began with. Closing a view guarantees that, but a split does not.
fn is_held(replica: &Replica) -> bool {
    let start = replica.broadcast.view_start();
    let holds = |node: &&NodeId| replica.broadcast.accepted_by(**node).is_some_and(|len| len >= start);
    replica.replicas().iter().filter(holds).count() * 2 > replica.replicas().len()
}

/// Samples of the decided index.
#[derive(Clone, Copy, Debug)]
struct Pace {
    old: LogIndex,
    new: LogIndex,
    since: Instant,
}

impl Pace {
    const fn new(now: Instant, decided: LogIndex) -> Self {
        Self { old: LogIndex(u64::MAX), new: decided, since: now }
    }

    /// Samples the decided index every [`LAG_MAX`], and returns the sample before the latest. Returns the maximum index
    /// until there are two samples.
    fn old(&mut self, now: Instant, decided: LogIndex) -> LogIndex {
        if now.saturating_since(self.since) >= LAG_MAX {
            *self = Self { old: self.new, new: decided, since: now };
        }
        self.old
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::GroupId;
    use haystack_wire::message::plan::PlanId;

    use super::*;

    #[test]
    fn pace_returns_the_decided_index_of_the_previous_sample() {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut pace = Pace::new(at(0), LogIndex(10));
        assert_eq!(pace.old(at(99), LogIndex(90)), LogIndex(u64::MAX), "no sample is old enough");
        assert_eq!(pace.old(at(100), LogIndex(100)), LogIndex(10));
        assert_eq!(pace.old(at(199), LogIndex(199)), LogIndex(10));
        assert_eq!(pace.old(at(200), LogIndex(200)), LogIndex(100));
    }

    #[test]
    fn store_growth_during_snapshot_transfer_does_not_change_reported_progress() {
        let change =
            Change { plan: PlanId(1), group: GroupId(1), view: ViewId(0), replicas: vec![], division: None };
        let mut state = Reconfiguration::default();
        state.propose(Instant::ZERO, change, LogIndex(0));
        let mut progress = |stored, given: &[Option<u64>]| {
            let Progress { copied, total, .. } = state.progress(stored, given).unwrap();
            (copied, total)
        };
        assert_eq!(progress(0, &[Some(0), Some(0)]), (0, 0));
        assert_eq!(progress(100, &[Some(0), Some(0)]), (0, 200), "no copy has begun");
        assert_eq!(progress(110, &[Some(60), Some(0)]), (60, 200));
        // The second learner has received nothing, so progress stays at half while the store grows.
        assert_eq!(progress(120, &[None, Some(0)]), (100, 200));
        assert_eq!(progress(180, &[None, Some(0)]), (100, 200));
        assert_eq!(progress(190, &[None, Some(150)]), (200, 200), "capped at the total");
    }
}
