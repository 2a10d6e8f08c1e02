//! A leader's part in large commits (daemon/store/src/large.rs).
//!
//! None of this state is replicated. A new leader starts again from the records and parts in its store, and every call
//! that it sends may be repeated.
//!
//! A commit with unlocked keys (wire/client/src/large/unlocked.rs) or with scopes takes effect before its decision, so no
//! backup may fall between the two.
//!
//! A backup's holds overlap in all partitions, and a held partition decides nothing. A backup that has a write from after
//! the commit's `Open` has therefore frozen the primary after that `Open`, in whatever order its holds were served. So it
//! suffices that the primary's leader appends such an *immediate* decision only if it has appended the `Open` and served no
//! hold since, and that it serves no hold while such a decision may still be applied.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::backup::{BackupRequest, Step};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Call, TransactionId};
use haystack_wire::message::envelope::Envelope;
use haystack_wire::message::large::{FIRST_PLAIN_PART, LargeCall, LargeReply, OPEN_TIMEOUT_MS, Share};

use super::context::Context;
use super::replica::Replica;
use super::requests::Requests;
use super::{Handled, Out, ReplyTo};
use crate::mutation::{mutate, mutated};
use crate::store::{Limits, Store};

/// How often a leader checks its timers, and repeats unanswered slices.
const PERIOD: Duration = Duration::from_millis(250);
const OPEN_TIMEOUT: Duration = Duration::from_millis(OPEN_TIMEOUT_MS);
/// How often a partition reports the commits of which it has parts.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// How long a call or a reply counts as progress. It outlasts the time between two reports.
const ACTIVE_TIME: Duration = Duration::from_millis(1500);
/// The pause after a slice. It ends the loop iteration, or a node without peers would apply a whole commit at once.
const SLICE_PAUSE: Duration = Duration::from_micros(1);
/// The most slices that a primary partition has in flight. A node may lead all of their partitions.
const SLICES_MAX: usize = 2;
/// How often a slice that only discards parts is repeated without an answer.
const DISCARD_REPEATS_MAX: u32 = 8;
/// How long a backup's request keeps new commits from being decided.
const BACKUP_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Ready,
    Sent(Instant),
    /// The slice was repeated this many times. An unavailable partition must not use up the slices in flight.
    Overdue(Instant, u32),
}

/// A share of a closed commit whose partitions may still have parts.
#[derive(Debug)]
struct Task {
    id: TransactionId,
    share: Share,
    /// The number of answered slices. A repeated slice is answered twice, but must have only one successor.
    serial: u32,
    state: State,
}

#[derive(Clone, Copy, Debug)]
enum Recorded {
    Open { renewed: Instant },
    Closed { slices: u64, forgotten: Option<Instant> },
}

#[derive(Debug, Default)]
pub(super) struct LargeCommits {
    /// The commits whose records this partition has.
    recorded: BTreeMap<TransactionId, Recorded>,
    tasks: VecDeque<Task>,
    /// The commits with parts here, and when to report each.
    reports: BTreeMap<TransactionId, Instant>,
    next_review: Instant,
    /// When the pause after the last slice ends.
    next_slice: Option<Instant>,
    /// Until when no commit is decided, for the sake of a backup.
    paused_until: Instant,
    /// The log's length before the first `Open` since this leader began to lead or last served a hold.
    unheld_from: Option<LogIndex>,
    /// The log index after this leader's last immediate decision.
    decisions_end: LogIndex,
    /// The log index after this leader's last entry that may stage a move.
    moves_end: LogIndex,
    active_until: Instant,
}

impl LargeCommits {
    /// Whether a commit is making progress here. A partition that only waits for the others still hears from the primary.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        now < self.active_until
    }

    /// Whether a backup's request must wait, because the state that it would freeze may hold part of a commit. New commits
    /// are not decided meanwhile, so that the wait ends.
    pub(super) fn delays_backup(&mut self, cx: &mut Context<'_>, request: &BackupRequest) -> bool {
        let Some(store) = cx.replica.store().filter(|_| request.source.is_none() && cx.replica.leads())
        else {
            return false;
        };
        let must_wait = match &request.step {
            Step::Probe | Step::Hold | Step::HoldWithout(_) => {
                (store.large_commits().has_committed() || self.awaits_decision(cx))
                    && !mutated!(cx.replica, BackupDuringCommit)
            }
            Step::Freeze { key } => {
                mutate!(cx.replica, BackupDuringCommit => return false);
                return store.large_commits().holder_of(key).is_some() || store.collections().is_hiding(key);
            }
            _ => return false,
        };
        if !must_wait && request.step != Step::Probe {
            self.unheld_from = None;
        }
        // A hold keeps decisions back by itself.
        self.paused_until =
            if must_wait || request.step == Step::Probe { cx.now + BACKUP_PAUSE } else { cx.now };
        must_wait
    }

    /// Whether an immediate decision that is already in some log may yet be applied. If so, ensures that the wait ends.
    fn awaits_decision(&self, cx: &mut Context<'_>) -> bool {
        let applied = cx.replica.broadcast.applied();
        // Until an entry of this leader is decided, a successor may adopt a predecessor's log that this one has never seen.
        let may_be_revived = cx.replica.broadcast.read_floor() == Some(applied)
            && cx.replica.store().is_some_and(|it| it.large_commits().recorded().any(|(_, is_open)| is_open));
        if may_be_revived && cx.replica.broadcast.len() == applied {
            cx.clock.propose_call(cx.now, cx.replica, &Call::Tick { free: 0 });
        }
        may_be_revived || applied < self.decisions_end
    }

    /// Whether the log has no move that a split could separate from its source.
    pub(super) fn allows_split(&self, replica: &Replica) -> bool {
        mutate!(replica, SplitDuringMove => return true);
        // An unapplied entry may stage a move too, whether this leader or a predecessor has appended it.
        replica.is_settled()
            && replica.broadcast.applied() >= self.moves_end
            && !replica.store().is_some_and(|store| store.large_commits().has_move())
    }

    pub(super) fn on_call(
        &mut self,
        cx: &mut Context<'_>,
        requests: &mut Requests,
        reply_to: ReplyTo,
        request: u64,
        command: &Bytes,
    ) -> Handled {
        self.active_until = cx.now + ACTIVE_TIME;
        let call = large_call(command).as_ref().and_then(LargeCall::of);
        if let Some(LargeCall::Renew { id } | LargeCall::Decide { id, .. }) = &call
            && let Some(Recorded::Open { renewed }) = self.recorded.get_mut(id)
        {
            *renewed = cx.now;
        }
        if matches!(call, Some(LargeCall::Open { .. } | LargeCall::OpenAs { .. })) {
            self.unheld_from.get_or_insert_with(|| cx.replica.broadcast.len());
        }
        let mut precedes_backups = false;
        if let Some(LargeCall::Decide { session, seq, id, .. }) = call {
            let commits = cx.replica.store().map(|store| store.large_commits());
            if let Some(at) = commits.and_then(|commits| commits.decided_at(id, session, seq)) {
                let progress = if let Some(Recorded::Closed { slices, .. }) = self.recorded.get(&id) {
                    *slices
                } else {
                    0
                };
                cx.reply(reply_to, request, LargeReply::Applying { at, progress }.into());
                return Handled::Taken;
            }
            if cx.now < self.paused_until && self.recorded.contains_key(&id) {
                return cx.refuse(reply_to, request, Refusal::Overloaded);
            }
            precedes_backups =
                Envelope::open(command).is_some_and(|envelope| envelope.options.precedes_backups);
            if precedes_backups && let Err(refusal) = self.abort_if_overtaken(cx, id) {
                return cx.refuse(reply_to, request, refusal);
            }
        }
        let handled = requests.on_command(cx, reply_to, request, command, || false);
        if precedes_backups {
            self.decisions_end = cx.replica.broadcast.len();
        }
        if matches!(call, Some(LargeCall::Stage { parts, .. }) if parts.iter().any(|part| part.number < FIRST_PLAIN_PART))
        {
            self.moves_end = cx.replica.broadcast.len();
        }
        handled
    }

    /// Appends an `Abort` ahead of an immediate decision, if a backup may have frozen this partition since the `Open`.
    /// Unlike a refusal, that also settles the decision's other copies: an earlier one in the log wins, and all others fail.
    fn abort_if_overtaken(&self, cx: &mut Context<'_>, id: TransactionId) -> Result<(), Refusal> {
        mutate!(cx.replica, DecidedAfterBackup => return Ok(()));
        if self.unheld_from.is_some_and(|from| from <= id.session.index) {
            return Ok(());
        }
        // A settled leader has applied the `Open` of any commit that a client knows. Without a record, it cannot be decided.
        if cx.replica.current_store()?.large_commits().record(id).is_none() {
            return Ok(());
        }
        let abort = LargeCall::Abort { id }.to_command();
        cx.clock.propose_stamped(cx.now, cx.replica, &abort).map(drop).map_err(|_| Refusal::Overloaded)
    }

    /// Handles the answer to a slice. A report needs none, since it is repeated while its parts exist.
    pub(super) fn handle_reply(&mut self, now: Instant, reply: &LargeReply) {
        self.active_until = now + ACTIVE_TIME;
        let &LargeReply::Sliced { id, slots, has_more, serial } = reply else { return };
        // Only the present owner of the share's next slot can say that it has no parts left there.
        let is_answered = |task: &Task| {
            (task.id, task.serial) == (id, serial)
                && (slots.first..=slots.last).contains(&task.share.slots.first)
        };
        let Some(mut task) = self.tasks.iter().position(is_answered).and_then(|at| self.tasks.remove(at))
        else {
            return;
        };
        if let Some(Recorded::Closed { slices, .. }) = self.recorded.get_mut(&id) {
            *slices += 1;
        }
        self.next_slice.get_or_insert(now + SLICE_PAUSE);
        // After a split, the share continues in the next partition.
        if !has_more {
            task.share.slots.first = Slot(slots.last.0 + 1);
        }
        if task.share.slots.first <= task.share.slots.last {
            self.tasks.push_back(Task { state: State::Ready, serial: serial.wrapping_add(1), ..task });
        }
    }

    #[inline]
    pub(super) fn has_work(&self, replica: &Replica) -> bool {
        (!self.recorded.is_empty()
            || !self.reports.is_empty()
            || replica.store().is_some_and(|it| !it.large_commits().is_empty()))
            && replica.is_settled()
    }

    pub(super) fn poll_timeout(&self, replica: &Replica) -> Option<Instant> {
        self.has_work(replica)
            .then(|| self.next_slice.map_or(self.next_review, |at| at.min(self.next_review)))
    }

    /// Follows the store's records, and sends the calls that are due.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        self.follow_records(cx);
        if self.next_review <= cx.now {
            self.next_review = cx.now + PERIOD;
            self.abort_idle(cx);
            self.report_parts(cx);
        }
        self.next_slice.take_if(|at| *at <= cx.now);
        if self.next_slice.is_none() {
            self.send_slices(cx);
        }
        self.forget_finished(cx);
    }

    fn follow_records(&mut self, cx: &Context<'_>) {
        let Some(commits) = cx.replica.store().map(|store| store.large_commits()) else { return };
        let mut before = std::mem::take(&mut self.recorded);
        for (id, is_open) in commits.recorded() {
            let recorded = match before.remove(&id) {
                // A new leader does not know when the client last renewed, and so grants the full timeout.
                None if is_open => Recorded::Open { renewed: cx.now },
                // Slices start only from a closed record in the applied state, whose outcome no later leader can
                // change.
                None | Some(Recorded::Open { .. }) if !is_open => {
                    let shares = commits.record(id).into_iter().flat_map(|record| record.shares);
                    self.tasks.extend(shares.map(|share| Task { id, share, serial: 0, state: State::Ready }));
                    Recorded::Closed { slices: 0, forgotten: None }
                }
                known => known.unwrap_or(Recorded::Open { renewed: cx.now }),
            };
            self.recorded.insert(id, recorded);
        }
        if !before.is_empty() {
            self.tasks.retain(|task| !before.contains_key(&task.id));
        }
    }

    fn abort_idle(&self, cx: &mut Context<'_>) {
        for (&id, recorded) in &self.recorded {
            if matches!(recorded, Recorded::Open { renewed } if *renewed + OPEN_TIMEOUT <= cx.now) {
                // A timeout only proposes the abort. If a `Decide` precedes it in the log, it has no effect.
                propose(cx, &LargeCall::Abort { id });
            }
        }
    }

    /// A delayed `Stage` can arrive after its commit has been forgotten, and only its partition knows of it.
    fn report_parts(&mut self, cx: &mut Context<'_>) {
        let Some(store) = cx.replica.store() else { return };
        let slots = store.slots();
        let before = std::mem::take(&mut self.reports);
        let now = cx.now;
        let due = |id| (id, before.get(&id).copied().unwrap_or(now + PERIOD));
        self.reports = store.large_commits().staged().map(due).collect();
        for (&id, due) in self.reports.iter_mut().filter(|(_, due)| **due <= now) {
            *due = now + REPORT_PERIOD;
            send(cx, id.primary, &LargeCall::Report { id, slots });
        }
    }

    fn send_slices(&mut self, cx: &mut Context<'_>) {
        let Some(&Limits { slice_work: work, .. }) = cx.replica.store().map(Store::limits) else {
            return;
        };
        let is_in_flight = |task: &&Task| matches!(task.state, State::Sent(at) if cx.now < at + PERIOD);
        let mut in_flight = self.tasks.iter().filter(is_in_flight).count();
        for Task { id, share, serial, state } in &mut self.tasks {
            *state = match *state {
                State::Ready if in_flight < SLICES_MAX => State::Sent(cx.now),
                State::Sent(at) if at + PERIOD <= cx.now => State::Overdue(cx.now, 1),
                State::Overdue(at, repeats) if at + PERIOD <= cx.now => {
                    State::Overdue(cx.now, repeats.saturating_add(1))
                }
                _ => continue,
            };
            in_flight += usize::from(*state == State::Sent(cx.now));
            send(
                cx,
                share.slots.first,
                &LargeCall::HidingSlice { id: *id, share: *share, work, serial: *serial },
            );
        }
        // Aborted commits of an unavailable partition would use up the primary's records. Forgetting them is safe, since
        // parts without a record count as aborted, and the partition reports them when it returns.
        self.tasks.retain(|task| {
            task.share.below > LogIndex::ZERO
                || !matches!(task.state, State::Overdue(_, DISCARD_REPEATS_MAX..))
        });
    }

    fn forget_finished(&mut self, cx: &mut Context<'_>) {
        for (&id, recorded) in &mut self.recorded {
            // Parts without a record count as aborted, so the record stays until every share has been finished.
            if let Recorded::Closed { slices, forgotten } = recorded
                && forgotten.is_none_or(|at| at + PERIOD <= cx.now)
                && (self.tasks.iter().all(|task| task.id != id)
                    || mutated!(cx.replica, CommitForgottenEarly) && *slices > 0)
            {
                *forgotten = Some(cx.now);
                propose(cx, &LargeCall::Forget { id });
            }
        }
    }
}

/// The bytes of a large call, if a command is one or has one in its envelope.
#[inline]
pub(crate) fn large_call(command: &Bytes) -> Option<Bytes> {
    if LargeCall::matches(command) {
        return Some(command.clone());
    }
    Envelope::open(command).map(|envelope| envelope.call).filter(|call| LargeCall::matches(call))
}

fn send(cx: &mut Context<'_>, slot: Slot, call: &LargeCall) {
    cx.sink.push_back(Out::Call { from: cx.replica.id(), slot, call: call.to_command() });
}

/// If the log is full, a later review proposes the call again.
fn propose(cx: &mut Context<'_>, call: &LargeCall) {
    let _ = cx.clock.propose_stamped(cx.now, cx.replica, &call.to_command());
}
