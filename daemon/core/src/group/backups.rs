//! A replica's part in point-in-time backups (docs/internals/storage.md#backups).
//!
//! A leader that *holds* keeps appending and replicating, but decides nothing. No client and no other partition can learn of
//! an undecided entry, so the applied state stays current unless another leader takes over. The release rules that out.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{LogIndex, NodeId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::backup::{BackupReply, BackupRequest, HOLD_MAX, IDLE_MAX, Loss, Source, Step};
use haystack_wire::message::client::Refusal;
use haystack_wire::slot::SLOTS;

use super::reads::What;
use super::{Group, Handled, Machine, ReplyTo, Sink};
use crate::mutation::mutated;
use crate::store::Store;

/// Most attempts that a replica keeps. Another one replaces an ended attempt, or else is refused.
const ATTEMPTS_MAX: usize = 16;
/// After a hold, writes run undisturbed for this many times its length, so backups delay them at most a fifth of the
/// time.
const REST_FACTOR: u32 = 4;
/// Probes are refused while more than this remains of the cool-down, since the hold would be cut short.
const REST_OWED_MAX: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Frozen, and decisions wait.
    Holding,
    /// The hold ran out. The release still succeeds if nothing was decided since.
    Expired,
    /// This leader had decided nothing more when the release arrived.
    Released,
    /// The leadership ended. Pages are still served, but no release is confirmed.
    Deposed,
    /// Remembered so that the client learns the reason, and a late copy of its `Hold` delays nobody.
    Ended(Loss),
}

#[derive(Debug)]
struct Attempt {
    id: u64,
    index: LogIndex,
    state: State,
    /// When a request last named it.
    used: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Backups {
    attempts: Vec<Attempt>,
    /// When the current hold began. Overlapping attempts share it.
    held_since: Option<Instant>,
    /// When the cool-down after earlier holds ends.
    rested_at: Instant,
    /// [`Store::backup_bytes`] at the last [`Group::take_backup_growth`].
    last_bytes: u64,
}

impl Backups {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.attempts.iter().map(|attempt| attempt.used + IDLE_MAX).chain(self.hold_deadline()).min()
    }

    /// Invalidates all attempts: even if this replica leads again, another leader may have decided entries in between.
    pub(super) fn handle_role_change(&mut self) {
        for attempt in self.attempts.iter_mut().filter(|attempt| !matches!(attempt.state, State::Ended(_))) {
            attempt.state = State::Deposed;
        }
    }

    fn hold_deadline(&self) -> Option<Instant> {
        self.held_since.map(|since| {
            since + HOLD_MAX.saturating_sub(self.rested_at.saturating_since(since) / REST_FACTOR)
        })
    }

    fn is_full(&self) -> bool {
        self.attempts.iter().filter(|attempt| !matches!(attempt.state, State::Ended(_))).count()
            == ATTEMPTS_MAX
    }

    fn find(&mut self, id: u64) -> Option<&mut Attempt> {
        self.attempts.iter_mut().find(|attempt| attempt.id == id)
    }

    /// Ends the hold if it has run out or nobody needs it, and returns whether it did.
    fn end_hold(&mut self, now: Instant) -> bool {
        let is_over = self.hold_deadline().is_some_and(|at| at <= now);
        let mut holders =
            self.attempts.iter_mut().filter(|attempt| attempt.state == State::Holding).peekable();
        let Some(since) = self.held_since.take_if(|_| is_over || holders.peek().is_none()) else {
            return false;
        };
        holders.for_each(|attempt| attempt.state = State::Expired);
        let owed = self.rested_at.saturating_since(since) + now.saturating_since(since) * REST_FACTOR;
        self.rested_at = now + owed.min(HOLD_MAX * REST_FACTOR);
        true
    }
}

/// What to do about a request.
enum Action {
    Reply(BackupReply),
    /// Answer `Done` once a read round has confirmed this leader.
    Confirm,
    Refuse(Refusal),
    Forward(Option<NodeId>),
}

const SOURCE_LOST: Action = Action::Reply(BackupReply::Lost(Loss::Source));

impl Group {
    /// Handles the bytes of a [`BackupRequest`], in any role.
    #[cold]
    pub(super) fn on_backup(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        id: u64,
        request: &Bytes,
        sink: &mut Sink,
    ) -> Handled {
        let action = match decode_whole(request, "backup request") {
            Ok(request) => self.backup_step(now, &request),
            Err(_) => Action::Refuse(Refusal::Malformed),
        };
        let handled = match action {
            Action::Reply(reply) => {
                self.reply(reply_to, id, reply.into(), sink);
                Handled::Taken
            }
            Action::Confirm => self.on_read(now, reply_to, id, What::Leadership, sink),
            Action::Refuse(refusal) => self.refuse(reply_to, id, self.with_epoch(refusal), sink),
            Action::Forward(to) => return Handled::NotLeader(to),
        };
        self.review_backups(now, sink);
        handled
    }

    fn backup_step(&mut self, now: Instant, request: &BackupRequest) -> Action {
        let responds = |node| self.election.as_ref().is_some_and(|election| election.answers(node));
        match (request.source, &request.step) {
            (Some(source), _) if source.node == self.me => self.serve_frozen(now, request, source.index),
            _ if !self.leads() => Action::Forward(self.leader_elsewhere()),
            (Some(source), _) if responds(source.node) => Action::Forward(Some(source.node)),
            (Some(source), Step::Read { .. }) if mutated!(self, OnePartitionRetried) => {
                self.hold(now, request.backup, request.slots);
                let attempt = self.backups.as_mut().and_then(|backups| backups.find(request.backup));
                let index = attempt.map_or(source.index, |attempt| attempt.index);
                self.serve_frozen(now, request, index)
            }
            (Some(_), _) => SOURCE_LOST,
            (None, Step::Probe) => self.probe(now, request.slots),
            (None, Step::Hold) => self.hold(now, request.backup, request.slots),
            (None, Step::End) => {
                self.end_backup(request.backup, Loss::Source);
                Action::Reply(BackupReply::Done)
            }
            (None, _) => Action::Refuse(Refusal::Malformed),
        }
    }

    /// Checks that the applied state has everything that was decided for exactly these slots, unless there is a newer leader.
    fn check_current(&self, slots: SlotRange) -> Result<(), Refusal> {
        self.store()
            .filter(|_| self.is_settled() && !self.is_over())
            .ok_or(Refusal::NotReady)?
            .has_slots(slots)
    }

    fn probe(&self, now: Instant, slots: SlotRange) -> Action {
        let is_busy = |backups: &Backups| {
            backups.is_full() || backups.held_since.is_some() || backups.rested_at > now + REST_OWED_MAX
        };
        match self.check_current(slots) {
            Err(refusal) => Action::Refuse(refusal),
            Ok(()) if self.backups.as_deref().is_some_and(is_busy) => Action::Refuse(Refusal::Overloaded),
            Ok(()) => Action::Confirm,
        }
    }

    fn hold(&mut self, now: Instant, id: u64, slots: SlotRange) -> Action {
        if let Err(refusal) = self.check_current(slots) {
            return Action::Refuse(refusal);
        }
        let (node, index, time) = (self.me, self.broadcast.applied(), self.time(now));
        let Machine::Data(store) = &mut self.machine else { return Action::Refuse(Refusal::Malformed) };
        let backups = self.backups.get_or_insert_default();
        if let Some(attempt) = backups.find(id) {
            return Action::Reply(BackupReply::Held(Source { node, index: attempt.index }));
        }
        if backups.is_full() {
            return Action::Refuse(Refusal::Overloaded);
        }
        if backups.attempts.len() == ATTEMPTS_MAX {
            backups.attempts.sort_by_key(|attempt| (!matches!(attempt.state, State::Ended(_)), attempt.used));
            backups.attempts.remove(0);
        }
        store.begin_backup(id, index, time);
        // A cluster's only partition needs no hold, since there is no other partition to be consistent with.
        let is_alone = slots == SlotRange { first: Slot(0), last: Slot(SLOTS - 1) };
        let state = if is_alone || mutated!(self, ReleasedEarly) { State::Released } else { State::Holding };
        backups.attempts.push(Attempt { id, index, state, used: now });
        if state == State::Holding {
            backups.held_since.get_or_insert(now);
            self.broadcast.hold_decisions(now, true);
        }
        Action::Reply(BackupReply::Held(Source { node, index }))
    }

    /// Serves a request for the state that this replica froze at `index`.
    fn serve_frozen(&mut self, now: Instant, request: &BackupRequest, index: LogIndex) -> Action {
        let id = request.backup;
        // After a restart, a late copy of the `Hold` may have frozen another state under the same number.
        let attempt = self
            .backups
            .as_mut()
            .and_then(|backups| backups.find(id))
            .filter(|attempt| attempt.index == index);
        let (Some(attempt), Machine::Data(store)) = (attempt, &mut self.machine) else { return SOURCE_LOST };
        attempt.used = now;
        let reply = match (&request.step, attempt.state) {
            (Step::End, _) => {
                self.end_backup(id, Loss::Source);
                Some(BackupReply::Done)
            }
            (_, State::Ended(loss)) => Some(BackupReply::Lost(loss)),
            (Step::Release, _) if self.broadcast.decided() == index && mutated!(self, ReleaseUnconfirmed) => {
                Some(BackupReply::Done)
            }
            (Step::Release, State::Deposed) => None,
            (Step::Release, state) => {
                if state == State::Released
                    || self.broadcast.decided() == index
                    || mutated!(self, HoldExpiryIgnored)
                {
                    attempt.state = State::Released;
                    return Action::Confirm;
                }
                Some(BackupReply::Lost(Loss::HoldExpired))
            }
            (Step::Read { after, limit }, _) => {
                store.backup_page(id, after.as_deref(), *limit as usize).map(BackupReply::Page)
            }
            (Step::Resolve { transaction, locks }, _) => {
                store.backup_updates(id, *transaction, locks).map(BackupReply::Updates)
            }
            (Step::Renew { is_read }, _) => {
                if *is_read {
                    store.acknowledge_backup(id);
                }
                Some(BackupReply::Done)
            }
            _ => return Action::Refuse(Refusal::Malformed),
        };
        reply.map_or(SOURCE_LOST, Action::Reply)
    }

    /// Drops a backup's frozen state. Its client is told `loss`.
    pub fn end_backup(&mut self, id: u64, loss: Loss) {
        let attempt = self.backups.as_mut().and_then(|backups| backups.find(id));
        if let (Some(attempt), Machine::Data(store)) = (attempt, &mut self.machine) {
            attempt.state = State::Ended(loss);
            self.transfer.free_later(store.end_backup(id));
        }
    }

    /// Forgets idle attempts, and resumes decisions unless a hold is in force.
    pub(super) fn review_backups(&mut self, now: Instant, sink: &mut Sink) {
        let (Some(backups), Machine::Data(store)) = (&mut self.backups, &mut self.machine) else { return };
        for idle in backups.attempts.extract_if(.., |attempt| attempt.used + IDLE_MAX <= now) {
            self.transfer.free_later(store.end_backup(idle.id));
        }
        if backups.end_hold(now) {
            self.broadcast.hold_decisions(now, false);
            self.pump(now, sink);
        }
        self.backups.take_if(|backups| backups.attempts.is_empty());
    }

    /// By how much the frozen states of backups have grown since the previous call.
    #[inline]
    pub fn take_backup_growth(&mut self) -> u64 {
        let Some(backups) = &mut self.backups else { return 0 };
        let bytes = self.machine.store().map_or(0, Store::backup_bytes);
        bytes.saturating_sub(std::mem::replace(&mut backups.last_bytes, bytes))
    }
}
