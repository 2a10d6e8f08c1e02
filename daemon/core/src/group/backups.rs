//! A replica's part in point-in-time backups (docs/internals/storage.md#backups).
//!
//! During a *hold*, a leader keeps appending and replicating, but decides nothing. No client and no other partition can
//! learn of an undecided entry, so the applied state stays current unless another leader takes over. When the client
//! releases the hold, a read round confirms that no other leader has.
//!
//! A hold delays decisions rather than appends. It therefore waits for no commit, which a full or slow disk would prevent,
//! and needs no queue: writes are replicated and synced meanwhile, and are acknowledged at the release. Reads continue
//! unless they wait for a tick or a locked key. A cluster with one partition is not held at all.
//!
//! The client reads the frozen pages from the node that froze them, even if it no longer leads. Times to live count from
//! the hold. A large collection ends its page, and the client reads its remaining rows before it acknowledges that key. The
//! collection of a locked key stays frozen until the backup ends, so that the client can merge a committed edit into its
//! rows. `get` and `dump` read a large collection as a backup of one key, which needs no hold.

mod mutations;
mod pacing;
mod timer;

use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, NodeId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::backup::{BackupReply, BackupRequest, IDLE_MAX, Loss, Source, Step};
use haystack_wire::message::client::Refusal;
use haystack_wire::slot::SLOTS;

use super::Machine;
use super::context::Context;
use super::replica::Replica;
use super::transfer::Transfer;
use crate::mutation::{mutate, mutated};
use crate::store::Store;
use pacing::{Pace, Reading};
use timer::HoldTimer;

/// The maximum number of backup attempts that a replica tracks. At the limit, a new attempt evicts an ended attempt, or
/// is refused if none has ended.
const ATTEMPTS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The state is frozen, and the leader decides no entries.
    Holding,
    /// The hold timed out. The client's release still succeeds if no entry has been decided since the freeze.
    Expired,
    /// The client released the hold, and this leader had decided no entry since the freeze.
    Released,
    /// This replica lost its leadership. It still serves the frozen pages, but confirms no release.
    Deposed,
    /// The attempt is over. It is kept so that the client learns the reason, and a late duplicate of its `Hold` pauses
    /// no writes.
    Ended(Loss),
}

#[derive(Debug)]
struct Attempt {
    id: u64,
    index: LogIndex,
    state: State,
    /// The time of the last request for this attempt.
    used: Instant,
    /// `None` if the attempt must not slow writes: it has been read, or it is of a single key, which any reader may freeze.
    reading: Option<Reading>,
}

#[derive(Debug, Default)]
pub(super) struct Backups {
    attempts: Vec<Attempt>,
    timer: HoldTimer,
    pace: Pace,
    /// The bytes retained for backups at the last [`Self::take_growth`].
    last_bytes: u64,
}

impl Backups {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.attempts.iter().map(|attempt| attempt.used + IDLE_MAX).chain(self.timer.poll_timeout()).min()
    }

    /// Invalidates all attempts: even if this replica leads again, another leader may have decided entries in between.
    pub(super) fn handle_role_change(&mut self) {
        for attempt in self.attempts.iter_mut().filter(|attempt| !matches!(attempt.state, State::Ended(_))) {
            attempt.state = State::Deposed;
        }
    }

    /// The bytes of log per second that this leader may append, if a backup imposes a limit.
    pub(super) const fn write_rate(&self) -> Option<u64> {
        self.pace.rate
    }

    /// Whether a request may lead to a new hold. A late repetition does not, and neither does a probe that must wait.
    pub(super) fn may_hold(&self, now: Instant, request: &BackupRequest) -> bool {
        let must_wait = request.step == Step::Probe && self.refuses_probes(now);
        !must_wait && !self.has_frozen(request.backup)
    }

    fn refuses_probes(&self, now: Instant) -> bool {
        self.running() == ATTEMPTS_MAX || self.timer.is_busy(now)
    }

    /// Whether this replica has already frozen a state for the attempt.
    fn has_frozen(&self, id: u64) -> bool {
        self.attempts.iter().any(|attempt| attempt.id == id)
    }

    fn running(&self) -> usize {
        self.attempts.iter().filter(|attempt| !matches!(attempt.state, State::Ended(_))).count()
    }

    fn find(&mut self, id: u64) -> Option<&mut Attempt> {
        self.attempts.iter_mut().find(|attempt| attempt.id == id)
    }

    /// Ends the hold if it has timed out or no backup attempt needs it. Returns whether it ended.
    pub(super) fn end_hold(&mut self, now: Instant) -> bool {
        let mut holders =
            self.attempts.iter_mut().filter(|attempt| attempt.state == State::Holding).peekable();
        let has_ended = self.timer.end(now, holders.peek().is_some());
        if has_ended {
            holders.for_each(|attempt| attempt.state = State::Expired);
        }
        has_ended
    }

    pub(super) fn step(
        &mut self,
        cx: &mut Context<'_>,
        transfer: &mut Transfer,
        request: &BackupRequest,
    ) -> Action {
        match (request.source, &request.step) {
            (Some(source), _) if source.node == cx.replica.me => {
                self.serve_frozen(cx, transfer, request, source.index)
            }
            _ if !cx.replica.leads() => Action::Forward(cx.replica.leader_elsewhere()),
            (Some(source), _) if cx.replica.responds(source.node) => Action::Forward(Some(source.node)),
            (Some(_), _) => {
                mutate!(cx.replica, OnePartitionRetried => return self.freeze_again(cx, transfer, request));
                SOURCE_LOST
            }
            // A late repetition must not be refused because of its own hold, or the client would keep resending it.
            (None, Step::Probe) if self.has_frozen(request.backup) => DONE,
            (None, Step::Probe) => self.probe(cx, request),
            (None, Step::Hold | Step::HoldWithout(_) | Step::Freeze { .. }) => self.hold(cx, request),
            (None, Step::End) => {
                self.end(cx.replica, transfer, request.backup, Loss::Source);
                DONE
            }
            (None, _) => Action::Refuse(Refusal::Malformed),
        }
    }

    fn probe(&mut self, cx: &Context<'_>, request: &BackupRequest) -> Action {
        if let Err(refusal) = check_current(cx.replica, request.slots) {
            return Action::Refuse(refusal);
        }
        if self.refuses_probes(cx.now) {
            return Action::Refuse(Refusal::Overloaded);
        }
        self.timer.on_probe(cx.now, request.backup);
        Action::Confirm
    }

    /// Freezes the keys that the request's step names.
    fn hold(&mut self, cx: &mut Context<'_>, request: &BackupRequest) -> Action {
        let BackupRequest { backup: id, slots, ref step, .. } = *request;
        let only = if let Step::Freeze { key } = step { Some(key) } else { None };
        if let Err(refusal) = check_current(cx.replica, slots) {
            return Action::Refuse(refusal);
        }
        let node = cx.replica.me;
        let index = cx.replica.broadcast.applied();
        let time = cx.clock.time(cx.now, cx.replica);
        let Machine::Data(store) = &mut cx.replica.machine else { return Action::Refuse(Refusal::Malformed) };
        if let Some(attempt) = self.find(id) {
            return Action::Reply(BackupReply::Held(Source { node, index: attempt.index }));
        }
        // Any reader may freeze a key, so half of the attempts are reserved for backups.
        if self.running() >= only.map_or(ATTEMPTS_MAX, |_| ATTEMPTS_MAX / 2) {
            return Action::Refuse(Refusal::Overloaded);
        }
        if self.attempts.len() == ATTEMPTS_MAX {
            self.attempts.sort_by_key(|attempt| (!matches!(attempt.state, State::Ended(_)), attempt.used));
            self.attempts.remove(0);
        }
        let reading = only.is_none().then(|| Reading::new(cx.now, store.snapshot_bytes()));
        store.backups().begin(id, index, time);
        match step {
            Step::Freeze { key } => store.backups().restrict(id, key),
            Step::HoldWithout(caches) => store.backups().omit(id, caches),
            _ => {}
        }
        // One key, or a cluster's only partition, needs no hold: it has no other partition to be consistent with.
        let is_alone = only.is_some() || slots == SlotRange { first: Slot(0), last: Slot(SLOTS - 1) };
        let state =
            if is_alone || mutated!(cx.replica, ReleasedEarly) { State::Released } else { State::Holding };
        self.attempts.push(Attempt { id, index, state, used: cx.now, reading });
        let probing = self.timer.take_probe(cx.now, id);
        if state == State::Holding {
            self.timer.begin(cx.now, probing, cx.replica);
            cx.replica.broadcast.hold_decisions(cx.now, true);
        }
        Action::Reply(BackupReply::Held(Source { node, index }))
    }

    /// Serves a request for the state that this replica froze at `index`.
    fn serve_frozen(
        &mut self,
        cx: &mut Context<'_>,
        transfer: &mut Transfer,
        request: &BackupRequest,
        index: LogIndex,
    ) -> Action {
        mutate!(cx.replica, ReleaseUnconfirmed if self.releases(cx, request, index) => return DONE);
        let id = request.backup;
        // After a restart, a late duplicate of the `Hold` may have frozen another state under the same backup ID.
        let attempt = self.find(id).filter(|attempt| attempt.index == index);
        let (Some(attempt), Machine::Data(store)) = (attempt, &mut cx.replica.machine) else {
            return SOURCE_LOST;
        };
        attempt.used = cx.now;
        attempt.reading.iter_mut().for_each(|reading| reading.advance(&request.step));
        let reply = match (&request.step, attempt.state) {
            (Step::End, _) => {
                self.end(cx.replica, transfer, id, Loss::Source);
                Some(BackupReply::Done)
            }
            (_, State::Ended(loss)) => Some(BackupReply::Lost(loss)),
            (Step::Release, State::Deposed) => None,
            (Step::Release, state) => {
                if state == State::Released
                    || cx.replica.broadcast.decided() == index
                    || mutated!(cx.replica, HoldExpiryIgnored)
                {
                    attempt.state = State::Released;
                    return Action::Confirm;
                }
                Some(BackupReply::Lost(Loss::HoldExpired))
            }
            (Step::Read { after, limit }, _) => {
                store.backups().page(id, after.as_deref(), *limit as usize).map(BackupReply::Page)
            }
            (Step::Rows { key, after, limit }, _) => {
                store.backups().rows(id, key, after.as_deref(), *limit as usize).map(BackupReply::Rows)
            }
            (Step::Resolve { transaction, locks }, _) => {
                let mut updates = store.backups().updates(id, *transaction, locks);
                updates.iter_mut().flatten().for_each(|update| update.change.simplify_for_backup());
                updates.map(BackupReply::Updates)
            }
            (Step::Renew { is_read }, _) => {
                if *is_read {
                    store.backups().acknowledge(id);
                    attempt.reading = None;
                }
                Some(BackupReply::Done)
            }
            _ => return Action::Refuse(Refusal::Malformed),
        };
        reply.map_or(SOURCE_LOST, Action::Reply)
    }

    pub(super) fn end(&mut self, replica: &mut Replica, transfer: &mut Transfer, id: u64, loss: Loss) {
        if let (Some(attempt), Machine::Data(store)) = (self.find(id), &mut replica.machine) {
            attempt.state = State::Ended(loss);
            transfer.free_later(store.backups().end(id));
        }
    }

    /// Drops the attempts whose clients have been silent for [`IDLE_MAX`].
    pub(super) fn expire(&mut self, now: Instant, store: &mut Store, transfer: &mut Transfer) {
        self.timer.expire_probes(now);
        for idle in self.attempts.extract_if(.., |attempt| attempt.used + IDLE_MAX <= now) {
            transfer.free_later(store.backups().end(idle.id));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.attempts.is_empty() && !self.timer.awaits_hold()
    }

    pub(super) fn take_growth(&mut self, store: Option<&Store>) -> u64 {
        let bytes = store.map_or(0, |store| store.overlays().backup_bytes());
        let growth = bytes.saturating_sub(std::mem::replace(&mut self.last_bytes, bytes));
        self.pace.add_growth(growth);
        growth
    }
}

/// How the group responds to a backup request.
pub(super) enum Action {
    Reply(BackupReply),
    /// Answer `Done` once a read round has confirmed this leader.
    Confirm,
    Refuse(Refusal),
    Forward(Option<NodeId>),
}

const SOURCE_LOST: Action = Action::Reply(BackupReply::Lost(Loss::Source));
const DONE: Action = Action::Reply(BackupReply::Done);

/// Checks that this leader owns exactly `slots` and has applied every decided entry. It cannot rule out a newer leader.
fn check_current(replica: &Replica, slots: SlotRange) -> Result<(), Refusal> {
    replica.current_store()?.rows().has_slots(slots)
}
