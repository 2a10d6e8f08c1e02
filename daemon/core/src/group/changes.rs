//! The leader's steps in a view change: teach the learners, append the stop-sign, close the view, report to the coordinator.

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::NodeId;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::view::{Change, GroupReport, ViewMessage, ViewStart};

use super::reconfiguration::Placement;
use super::{Group, Out, Sink};
use crate::mutation::mutated;

/// How often the leader repeats its messages to learners and its report to the coordinator.
const RESEND_PERIOD: Duration = Duration::from_millis(200);
/// A learner that is silent for this long may have discarded its state, so its synchronization restarts.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(5);

impl Group {
    /// Handles the coordinator's proposal. Every replica prepares for a split; all else is up to the leader.
    pub fn on_change(&mut self, now: Instant, change: Change, sink: &mut Sink) {
        if change.view != self.view() {
            return;
        }
        self.reconfiguration.set_split(change.division);
        self.reconfiguration.prepare_split(&mut self.machine);
        let differs = change.replicas != self.replicas() || change.division.is_some();
        let distinct = change.replicas.iter().collect::<BTreeSet<_>>().len() == change.replicas.len();
        let is_valid = differs && distinct && !change.replicas.is_empty();
        if is_valid
            && self.leads()
            && !self.broadcast.stopped()
            && self.reconfiguration.propose(now, change, self.broadcast.decided())
        {
            self.teach(now, sink);
        }
    }

    /// A voter has lost its replica and may not vote in this view again, so the leader starts another with the same voters.
    /// Any other change in progress has the same effect.
    pub fn renew_view(&mut self, now: Instant, sink: &mut Sink) {
        if self.leads() && !self.is_reconfiguring() {
            let change = Change {
                plan: PlanId(0),
                group: self.id,
                view: self.view(),
                replicas: self.replicas().to_vec(),
                division: None,
            };
            self.reconfiguration.propose(now, change, self.broadcast.decided());
            self.teach(now, sink);
        }
    }

    pub(super) fn is_reconfiguring(&self) -> bool {
        self.reconfiguration.proposed_voters().is_some() || self.broadcast.stopped()
    }

    /// Takes the next step of a view change, if one is due. Called on every flush.
    pub(super) fn change_view(&mut self, now: Instant, sink: &mut Sink) {
        self.reconfiguration.prepare_split(&mut self.machine);
        if !self.leads() {
            return;
        }
        let current = self.placement();
        // Report at once: clients of split slots wait for the map.
        if !self.reconfiguration.has_reported(current) && self.is_held() {
            self.report(now, sink);
        }
        if self.broadcast.stopped() {
            self.close(now, sink);
        } else if let Some(sign) =
            self.reconfiguration.poll_stop_sign(now, current, &self.began.replicas, &self.broadcast)
        {
            // A leader can always append its first stop-sign, even to a full log.
            let _ = self.broadcast.propose(Entry { kind: EntryKind::StopSign, body: encode_whole(&sign) });
        }
    }

    /// Expires the proposal, and repeats the messages that may have been lost.
    pub(super) fn reconfiguration_timeout(&mut self, now: Instant, sink: &mut Sink) {
        self.reconfiguration.expire(now, self.leads());
        if !self.leads() || now < self.next_resend {
            return;
        }
        self.next_resend = now + RESEND_PERIOD;
        if self.is_over() {
            // The next view is late. Readers retry instead of waiting without a reply.
            self.refuse_waiting(&Refusal::NotReady, sink);
        }
        self.teach(now, sink);
        self.report(now, sink);
    }

    /// Replicates the log to the next view's new voters, and tells them which view it belongs to.
    fn teach(&mut self, now: Instant, sink: &mut Sink) {
        let next = match self.stop_sign() {
            Some((_, sign)) => sign.replicas,
            None => self.reconfiguration.proposed_voters().unwrap_or_default().to_vec(),
        };
        let mut learners = next.clone();
        learners.retain(|node| !self.replicas().contains(node));
        self.broadcast.set_learners(now, &learners);
        for node in next {
            self.broadcast.ask_after(now, node, LEARNER_TIMEOUT);
        }
        learners.retain(|node| self.broadcast.accepted_by(*node).is_none());
        if !learners.is_empty() {
            sink.push_back(Out::View { to: learners, message: ViewMessage::Learn(self.began()) });
        }
    }

    /// Ends the view once the stop-sign is decided and a majority of the next view has the whole log.
    fn close(&mut self, now: Instant, sink: &mut Sink) {
        let Some((stop, sign)) = self.stop_sign() else { return };
        if self.broadcast.decided() <= stop && !mutated!(self, ClosedUndecided) {
            return;
        }
        let has_all = |node: &NodeId| self.broadcast.accepted_by(*node).is_some_and(|len| len > stop);
        let holders = sign.replicas.iter().filter(|node| has_all(node)).count();
        let safe = holders * 2 > sign.replicas.len() || mutated!(self, ClosedTooEarly);
        if !safe && !mutated!(self, LeadWithoutState) {
            return;
        }
        let Some(chain) = self.broadcast.chain(stop + 1) else { return };
        let stays = sign.replicas.contains(&self.me) && self.may_lead;
        let other = |node: &NodeId| *node != self.me && has_all(node);
        let heir = if stays { Some(self.me) } else { sign.replicas.iter().copied().find(other) };
        let next =
            ViewStart { view: sign.view, replicas: sign.replicas, start: stop + 1, chain, ..self.began() };
        let all: BTreeSet<NodeId> = self.replicas().iter().chain(&next.replicas).copied().collect();
        let to = all.into_iter().filter(|node| *node != self.me).collect();
        sink.push_back(Out::View { to, message: ViewMessage::Begun { start: next.clone(), leader: heir } });
        let votes = next.replicas.contains(&self.me);
        self.begin(now, next, heir, votes, sink);
    }

    fn placement(&self) -> Placement {
        Placement { history: self.history(), view: self.view(), slots: self.slots() }
    }

    /// Whether a majority has the state that the view began with. Closing a view guarantees that, but a split does not.
    fn is_held(&self) -> bool {
        let start = self.broadcast.view_start();
        let holds = |node: &&NodeId| self.broadcast.accepted_by(**node).is_some_and(|len| len >= start);
        self.replicas().iter().filter(holds).count() * 2 > self.replicas().len()
    }

    fn report(&mut self, now: Instant, sink: &mut Sink) {
        let Some(Placement { history, view, slots }) =
            self.reconfiguration.poll_report(self.placement(), self.is_held())
        else {
            return;
        };
        let sent = |node: &NodeId| {
            let needs_snapshot = self.broadcast.lacks(now, *node, LEARNER_TIMEOUT).is_none();
            needs_snapshot.then(|| self.transfer.served(*node))
        };
        let sent: Vec<_> = self.broadcast.learners().iter().map(sent).collect();
        let progress = self.reconfiguration.progress(self.stored_bytes(), &sent);
        let replicas = self.replicas().to_vec();
        sink.push_back(Out::Report(GroupReport { group: self.id, history, view, replicas, slots, progress }));
    }
}
