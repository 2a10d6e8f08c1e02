//! Optimistic execution of a batch of units: read, evaluate, then commit or validate.
//!
//! An evaluation that misses data is repeated, in another *pass*, once that data is read.
//!
//! No reply leaves an optimistic transaction before the values that it was computed from are known to have existed
//! together. After a conflict the transaction takes a latch on its keys, so that its next attempt succeeds, but one that
//! only reads first tries [pins]. Safety depends on the latch only if the transaction [lists keys](scopes).
//!
//! If a unit may write, the leaders answer its reads without consulting a majority, since the result is validated anyway:
//!
//! - A transaction that has written commits on condition that every version is unchanged.
//! - Any other transaction reads again, unless it has made a single linearizable read. Equal states prove that all values
//!   existed at one moment. A script's error or abort is validated in the same way, since a state that never existed may
//!   have caused it.
//!
//! A transaction answers its clients as soon as its commit is decided, while its keys in other partitions may still be
//! locked.

mod bulk;
mod commit;
mod contention;
mod demands;
mod effort;
mod evaluation;
mod following;
mod footprints;
mod idle_time;
mod inputs;
mod instant;
mod latch;
mod lister;
mod memory;
mod mutations;
mod passes;
mod pins;
mod postponed;
mod previous;
mod proofs;
mod read_ahead;
mod receipts;
mod scopes;
mod searches;

use std::time::Duration;

use bytes::Bytes;
use haystack_commands::buffer::{Needs, Supply, Uses};
use haystack_commands::limits::Limits;
use haystack_commands::protocol::{Limit, LimitError};
use haystack_commands::script::Allowance;
use haystack_instrument::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::level::{Feature, Level};
use haystack_wire::message::client::Decline;
use haystack_wire::message::data::Transaction;
use haystack_wire::message::fetch::Pinning;
use haystack_wire::slot::slot_of;
use haystack_wire::sorted::SortedSet;

use super::backend::{Backend, Deadline, Failure, Outcome, Reader};
use super::pipelining::CommitPipeline;
use super::scopes::STALLED_TIME;
use super::sequences::Sequences;
use super::snapshot::{Mode, Round, Seen, Wants, release_latch};
use super::task::Task;
use super::unit::{Done, Kind, Method, Route, Unit, Watch};
use crate::cache::Cache;
pub(super) use bulk::fits_bulk_entry;
pub(super) use contention::Contended;
use effort::Effort;
pub(super) use evaluation::Evaluation;
use following::Link;
use inputs::Inputs;
use latch::Latch;
use lister::Lister;
use memory::Memory;
use previous::UnackedSearch;
pub(super) use previous::unacked_filter;
use proofs::Proofs;
use scopes::{ScopeTask, Scopes};
use searches::Searches;

/// The number of a transaction's latches that omit its discovered keys.
const NARROW_LATCHES: u32 = 2;
/// A transaction with more discovered keys keeps them for all its latches, since finding them again would take long.
const FORGOTTEN_KEYS_MAX: usize = 1024;
/// A conflict is slow if it has taken more than a unit's timeout divided by this.
const SLOW_CONFLICT_SHARE: u32 = 6;
/// After a slow conflict, up to this many keys all count as contended, without a read to find the one that has changed.
const SUSPECTED_KEYS_MAX: usize = 4;
/// A transaction gives up its latch if a further read takes this much longer than usual.
const STALLED_READ_TIME: Duration = Duration::from_millis(30);

/// The state that transactions share.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) backend: &'a mut Backend,
    pub(super) contended: &'a mut Contended,
    /// The keys that have changed during a read, each with the time until which their readers ask for [pins] at once.
    pub(super) changing: &'a mut Cache<Bytes, Instant>,
    pub(super) pipeline: &'a mut CommitPipeline,
    pub(super) sequences: &'a Sequences,
}

impl Context<'_> {
    fn mark_contended(&mut self, key: &[u8]) {
        self.contended.note_conflict(self.now, key);
    }
}

/// The time after which a read is probably waiting for a lock.
fn read_timeout(cx: &Context<'_>) -> Duration {
    STALLED_READ_TIME + cx.backend.client.answer_time().smoothed() * 4
}

pub(super) fn check_key_count(count: usize, limit: usize) -> Result<(), Failure> {
    if count <= limit {
        return Ok(());
    }
    Err(Limit::Keys.error(format!(
        "ERR {count} keys are too many for one command, transaction or script; the maximum is {limit}"
    )))
}

pub(super) fn too_slow(timeout: Duration) -> Failure {
    Limit::Duration.error(format!(
        "ERR the command, transaction or script had no effect: it needs more than its timeout of {} ms; split it, or \
         raise `resp_timeout`",
        timeout.as_millis()
    ))
}

/// The keys that a round has found changed. It must have read the `earlier` keys, in their order.
fn changed_keys<'a>(earlier: impl Iterator<Item = (&'a Bytes, &'a Seen)>, round: &Round) -> Vec<Bytes> {
    let changed = earlier.zip(&round.seen).filter(|((_, old), new)| !new.is_unchanged_since(old));
    changed.map(|((key, _), _)| key.clone()).collect()
}

#[derive(Debug)]
pub(super) enum Progress {
    Waits,
    /// The transaction waits for the scripts of [`Txn::add_scripts`].
    Calls,
    /// The transaction has had no effect. Its only unit must also queue for these keys, and then runs with their other users.
    Requeues(Needs),
    /// The transaction has finished. Units without a result had no effect, and must run again.
    Done,
}

/// The result of one step of a transaction. A failure ends it.
pub(super) type TxnResult = Result<Progress, Failure>;

/// Why a transaction reads.
#[derive(Debug)]
pub(super) enum Purpose {
    /// An attempt begins.
    Start,
    /// To check that these pinned states existed together. The round reads the keys with these indexes.
    CheckPins(Vec<Seen>, Vec<usize>),
    /// The last pass has missed data.
    Supplement,
    /// The transaction has nothing to write, and checks that its keys are unchanged.
    Validate,
    /// The transaction has nothing to write, and checks that its functions' code is [current](proofs).
    Prove,
    /// The commit has failed, perhaps because that code is not.
    Blame,
    /// To check that the partition of its mailbox is available, before this commit locks keys elsewhere.
    Probe(Transaction),
}

#[derive(Debug, Default)]
pub(super) enum Phase {
    Reading(Round, Purpose),
    #[default]
    Evaluating,
    /// The transaction reads what a suspended script has demanded.
    Supplying(Round, Needs),
    /// The suspended script has yet to get this data.
    Supplied(Supply),
    /// The transaction reads the listings that the last pass has missed.
    Listing(Lister, Task<Result<(), Failure>>),
    /// The transaction takes a latch on its scopes.
    Taking(ScopeTask),
    /// The transaction has nothing to write, and checks that its scopes have stayed reserved.
    Checking(ScopeTask),
    /// Below feature level 10, the transaction looks for unacknowledged deliveries of the keys that it deletes.
    Searching(Box<UnackedSearch>),
    /// The transaction waits for its predecessors, and then repeats its pass.
    Following,
    Committing,
}

impl Phase {
    /// The memory of an unfinished listing.
    fn listing_bytes(&self) -> usize {
        if let Self::Listing(lister, _) = self { lister.status.read().bytes } else { 0 }
    }

    /// Whether no write of this transaction can still be applied.
    pub(super) const fn may_abandon(&self) -> bool {
        !matches!(self, Self::Committing)
    }

    /// Whether the transaction waits for the answer to a read.
    pub(super) const fn is_reading(&self) -> bool {
        !matches!(self, Self::Evaluating | Self::Committing)
    }

    pub(super) const fn is_supplying(&self) -> bool {
        matches!(self, Self::Supplying(..))
    }

    /// The round of reads in flight.
    pub(in crate::execution) const fn round(&self) -> Option<&Round> {
        if let Self::Reading(round, _) | Self::Supplying(round, _) = self { Some(round) } else { None }
    }
}

/// One try to read, evaluate and commit. A conflict replaces it.
#[derive(Debug, Default)]
struct Attempt {
    link: Link,
    effort: Effort,
    /// Whether the evaluation's input is one linearizable snapshot of all keys.
    is_atomic: bool,
    /// Whether a read has [proved](proofs) the functions' code current, and no keys were read after it.
    is_proven: bool,
    /// Whether the attempt reads [pinned](pins) collections.
    is_pinned: bool,
    /// The number of passes that have missed data.
    passes: u32,
    /// The searches that the last pass has missed.
    searches: Searches,
    /// The number of demands that were met.
    supplies: u32,
    /// In the bulk lane, the number of rows that were read.
    read_rows: usize,
    /// When the attempt sent its first read.
    began: Option<Instant>,
    /// The wall clock that the scripts see in every pass, unless the attempt has an [instant] with a date.
    unix_ms: Option<u64>,
    pass_start: Instant,
    /// How often an interpreter has returned this pass's scripts before it had run them all.
    interruptions: u32,
    supplement_start: Instant,
    last_answer: Instant,
}

/// The slower methods to which failures have made a transaction switch. They apply to its later attempts too.
#[derive(Debug, Default)]
pub(super) struct Fallbacks {
    /// Whether a commit was refused for lack of memory. Only then is it worth finding out what the edits replace.
    found_store_full: bool,
    /// Below feature level 10, whether the transaction finds deliveries itself, instead of having its commit refused for them.
    searches_unacked: bool,
    /// Whether the next script must run alone and without guesses, since either may be why a script was aborted.
    pub(super) is_suspect: bool,
    /// Whether a suspicion has been lifted before.
    was_suspect: bool,
    /// How many attempts of a read have failed without a latch.
    unlatched_failures: u32,
    /// The partitions that have not answered their last read of missed keys. Their keys are [postponed].
    stalled: SortedSet<GroupId>,
}

#[derive(Debug, Default)]
pub(super) struct Txn {
    id: u64,
    pub(super) units: Vec<Unit>,
    /// Whether the units have separate keys, and share the transaction only to save commits.
    pub(super) is_grouped: bool,
    /// The cluster's feature level when the transaction started.
    level: Level,
    deadline: Deadline,
    pub(super) phase: Phase,
    attempt: Attempt,
    pub(super) fallbacks: Fallbacks,
    pub(super) latch: Latch,
    scopes: Scopes,
    proofs: Proofs,
    /// A retry compares its first read with these, to find the contended keys.
    pub(super) inputs: Inputs,
    read_bytes: usize,
    pub(super) evaluation: Evaluation,
    /// The refusal of the first unit in the latest complete evaluation, which may not be validated yet.
    refusal: Option<LimitError>,
    /// If the transaction has no declared keys, those that it missed first. Their names depend on no stored data.
    first_missed: Needs,
    memory: Memory,
    /// In the bulk lane, the memory that the transaction's reservation must cover for its interpreter.
    pub(super) allowance: Option<Allowance>,
    /// How many rounds of reads the transaction has begun.
    pub(super) rounds: u32,
    /// The conflicts, and the passes that have missed data, which the executor has yet to count.
    pub(super) conflicts: u64,
    pub(super) passes: u64,
}

impl Txn {
    pub(super) fn new(id: u64, now: Instant, units: Vec<Unit>, limits: Limits) -> Self {
        let end = units.iter().map(|unit| unit.deadline).min().unwrap_or(now);
        let txn = Self { id, inputs: Inputs::new(&units, limits), units, ..Self::default() };
        Self { deadline: Deadline::new(now, end, txn.is_merged()), ..txn }
    }

    /// Whether the transaction holds independent commands.
    fn is_merged(&self) -> bool {
        self.units.len() > 1 || self.units[0].is_pipeline()
    }

    /// An upper bound on the memory of the transaction's reads, writes and replies.
    pub(super) fn bytes(&self) -> usize {
        self.read_bytes + self.phase.listing_bytes() + self.evaluation.bytes() + self.attempt.link.lent_bytes
    }

    /// Whether the transaction has its keys to itself within this gateway, or is too large to queue. Only then may it take
    /// latches.
    fn may_take_latch(&self) -> bool {
        self.units[0].contention.is_queued || self.policy().renews_latches
    }

    /// Whether the transaction has waited too long for an interpreter or a predecessor. In the other phases, its
    /// requests time out. In the bulk lane they do not, so this bounds the whole transaction.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        (matches!(self.phase, Phase::Evaluating | Phase::Following)
            || self.policy().times_each_request && self.phase.may_abandon())
            && self.deadline.attempt <= now
    }

    /// Whether the transaction's only command has worked for so long that it should continue in the bulk lane.
    pub(super) fn has_outgrown_lane(&self, now: Instant) -> bool {
        // The bulk lane reads nothing on demand, so a script that follows a chain of keys would need a pass for each.
        let follows_chain = 2 * self.attempt.supplies as usize > self.inputs.needs.len();
        self.policy().escalates
            && self.attempt.effort.is_long(now)
            && !follows_chain
            && !self.is_merged()
            && self.phase.may_abandon()
    }

    /// Replaces a timeout with a refusal if the transaction's only command would fail again.
    pub(super) fn explain(&self, now: Instant, failure: Failure) -> Failure {
        if self.is_merged() || !matches!(failure, Failure::Unavailable(_)) {
            return failure;
        }
        let timeout = self.units[0].deadline.saturating_since(self.units[0].submitted);
        match &self.refusal {
            Some(error) => error.clone().into(),
            None if self.attempt.effort.fills(now, timeout) => too_slow(timeout),
            None => failure,
        }
    }

    /// Releases the transaction's latch before it ends.
    pub(super) fn stop(&mut self, cx: &mut Context<'_>) {
        self.release(cx);
        self.unlink(cx, None);
        if self.policy().reserves_memory && self.phase.is_reading() {
            // No reservation would cover the answers.
            cx.backend.cancel_reads(Reader::Txn(self.id));
        }
    }

    /// Releases the latch if a read of discovered keys is stalled. The read may be waiting for the lock of another
    /// transaction that waits for this latch.
    pub(super) fn tend_latch(&mut self, cx: &mut Context<'_>) {
        if self.policy().renews_latches {
            // A wait for scopes can stall too: a transaction that holds keys of a later partition may write in an
            // earlier one.
            let has_stalled = self.latch.has_stalled(cx.now, self.phase.is_reading(), self.stall_time(cx));
            return if has_stalled { self.yield_latch(cx) } else { self.latch.renew(cx) };
        }
        if matches!(
            self.phase,
            Phase::Reading(_, Purpose::Supplement) | Phase::Listing(..) | Phase::Searching(_)
        ) && self.attempt.supplement_start + read_timeout(cx) <= cx.now
            && self.latch.is_held()
            && !mutated!(cx.backend, LatchKeptWhileStalled)
        {
            self.yield_latch(cx);
        }
    }

    /// How long a transaction with a renewable latch waits for an answer.
    fn stall_time(&self, cx: &Context<'_>) -> Duration {
        match &self.phase {
            _ if self.scopes.is_empty() => STALLED_TIME,
            // The writer that has locked such a key is likely to wait for the scopes, and all other writers wait with it.
            Phase::Reading(round, Purpose::Supplement)
                if self.scopes.latches == 1 && round.unanswered().any(|key| !self.scopes.covers(key)) =>
            {
                read_timeout(cx)
            }
            // Without its latch the transaction must start again, so it would never finish on a network that is merely slow.
            _ => STALLED_TIME * self.scopes.latches,
        }
    }

    /// Whether reading this key would probably stall the latch. Writers lock partitions in slot order.
    fn would_stall(&self, cx: &Context<'_>, key: &Bytes) -> bool {
        let partition = || cx.backend.client.map()?.partition_of(slot_of(key));
        self.latch.is_held()
            && !self.policy().renews_latches
            && !self.inputs.needs.contains_key(key)
            && cx.contended.has(cx.now, key)
            && partition().is_some_and(|it| Some(it.slots().last) < self.inputs.last_slot())
    }

    /// Releases the latch. The next one includes the discovered keys, since it would otherwise stall too.
    pub(super) fn yield_latch(&mut self, cx: &mut Context<'_>) {
        self.latch.count = self.latch.count.max(NARROW_LATCHES);
        self.release(cx);
    }

    fn release(&mut self, cx: &mut Context<'_>) {
        if let Some(latch) = self.latch.end() {
            if let Phase::Reading(round, _) = &mut self.phase {
                round.forgo_latch();
            }
            release_latch(cx.backend, latch, self.inputs.needs.keys().chain(&self.scopes.visited()));
        }
    }

    pub(super) fn start(&mut self, cx: &mut Context<'_>) -> TxnResult {
        self.level = cx.backend.level;
        self.proofs = Proofs::of(&self.units)?;
        if self.units.len() > 1 {
            // The mark must not expire while the keys are busy, since new units would then bypass their queues.
            self.units[0].contention.hot_keys.iter().for_each(|(key, _)| cx.contended.renew(cx.now, key));
        }
        if !self.units.iter().all(Unit::is_use) {
            self.inputs.uses = Uses::under(&cx.backend.cache_rules.read());
        }
        let may_write = self.units.iter().any(Unit::writes);
        check_key_count(self.inputs.needs.len(), self.inputs.limits.keys)?;
        if self.policy().reserves_memory {
            self.prepare_bulk();
        }
        // Undeclared keys and mailboxes may lie elsewhere too. The commit then fails at once, and the commands copy instead.
        self.inputs.limits.allows_moves |= !self.inputs.spans_partitions(cx.backend);
        match self.inputs.needs.len() {
            0 if self.follow_earlier_units(cx) => self.begin_evaluation(cx, Vec::new(), true),
            0 => Ok(self.abandon()),
            _ if self.policy().renews_latches && self.units[0].contention.is_contested => {
                Ok(self.take_latch(cx))
            }
            _ if self.may_take_latch() && self.expects_conflict(cx) => Ok(self.take_latch(cx)),
            _ if self.is_unlatched_read() && self.hottest_key(cx).is_some() => Ok(self.read_pinned(cx)),
            // The commit or a validation exposes a stale read.
            _ if may_write => Ok(self.read(cx, Mode::Peek)),
            _ => Ok(self.read(cx, Mode::Confirmed)),
        }
    }

    fn round(&mut self, cx: &mut Context<'_>, mode: Mode, mut wants: Wants) -> Round {
        self.rounds += 1;
        self.attempt.began.get_or_insert(cx.now);
        wants.is_timed = !wants.is_recheck && self.level.has(Feature::ExactDeadlines);
        wants.is_watch = wants.is_timed && matches!(self.units[0].kind, Kind::Watch);
        wants.is_look |= self.inputs.uses.is_recording();
        if self.may_follow(cx) {
            wants.for_each_selection(|key, selection| cx.pipeline.widen(key, selection));
        }
        Round::start(cx.backend, Reader::Txn(self.id), mode, wants, self.deadline)
    }

    fn begin_round(
        &mut self,
        cx: &mut Context<'_>,
        mode: Mode,
        mut wants: Wants,
        purpose: Purpose,
    ) -> Progress {
        let reads_stamps = self.reads_stamps(mode, &purpose);
        self.proofs.ask(&mut wants, reads_stamps);
        self.phase = Phase::Reading(self.round(cx, mode, wants), purpose);
        Progress::Waits
    }

    fn read(&mut self, cx: &mut Context<'_>, mode: Mode) -> Progress {
        if !self.follow_earlier_units(cx) {
            return self.abandon();
        }
        self.latch.id =
            if let Mode::Latch { latch, .. } | Mode::Renewable { latch } = mode { Some(latch) } else { None };
        let mut wants = Wants::from(&self.inputs.needs);
        if self.latch.is_held() && self.policy().renews_latches {
            wants.reserve_only(|key| !self.inputs.discovered.contains(key) || cx.contended.has(cx.now, key));
        } else if self.latch.is_held() && self.latch.count <= NARROW_LATCHES {
            wants.reserve_only(|key| cx.contended.has(cx.now, key));
        }
        if self.attempt.is_pinned {
            wants.pin(|_| Some(Pinning::Keep));
            wants.last = self.hottest_key(cx).filter(|_| !self.latch.is_held()).cloned();
        }
        self.begin_round(cx, mode, wants, Purpose::Start)
    }

    /// Whether the transaction's only unit may still start over in the queues of undeclared keys.
    fn may_requeue(&self) -> bool {
        self.latch.count == 0
            && matches!(&self.units[..], [unit] if unit.contention.is_queued && unit.contention.hot_keys.is_empty())
    }

    /// Ends the transaction without effect. Its units run again.
    fn abandon(&mut self) -> Progress {
        self.evaluation = Evaluation::default();
        Progress::Done
    }

    /// Whether the transaction has no time to lose another attempt.
    fn is_slow(&self, now: Instant) -> bool {
        let Unit { submitted, deadline, .. } = self.units[0];
        now > submitted + deadline.saturating_since(submitted) / SLOW_CONFLICT_SHARE
    }

    /// Begins a new attempt, with a latch on its keys, unless the units are better off in another transaction.
    fn take_latch(&mut self, cx: &mut Context<'_>) -> Progress {
        if self.is_grouped && !mutated!(cx.backend, GroupedCommitWaits) {
            return self.abandon();
        }
        self.attempt = Attempt::default();
        if !self.scopes.is_empty() {
            return self.take_scopes(cx);
        }
        self.attempt.is_pinned = self.may_pin_under_latch(cx.now);
        if self.policy().renews_latches {
            return self.take_renewable_latch(cx);
        }
        // Sharing a commit with the other writers is far cheaper than taking latches across partitions.
        let may_move = |unit: &Unit| {
            unit.contention.is_queued
                && !unit.contention.is_contested
                && matches!(unit.route, Route::Open { .. })
        };
        if self.units.iter().all(may_move) && self.inputs.spans_partitions(cx.backend) {
            // Units that stay after all must take a latch at once if they have no time to lose another commit.
            if self.is_slow(cx.now) && self.inputs.needs.len() <= SUSPECTED_KEYS_MAX {
                self.inputs.needs.keys().for_each(|key| cx.mark_contended(key));
            }
            self.units.iter_mut().for_each(|unit| unit.contention.is_contested = true);
            return self.abandon();
        }
        self.release(cx);
        let first_missed = std::mem::take(&mut self.first_missed);
        if !first_missed.is_empty() && self.may_requeue() {
            first_missed.keys().for_each(|key| cx.mark_contended(key));
            return Progress::Requeues(first_missed);
        }
        // Discovered keys often derive from the changed key, such as the next ID from a counter. The current holder of
        // the counter's latch needs them then, and reserving them here would make that holder fail.
        if self.latch.count < NARROW_LATCHES
            && (1..=FORGOTTEN_KEYS_MAX).contains(&self.inputs.discovered.len())
        {
            self.inputs.forget_discovered(&self.units);
        }
        mutate!(cx.backend, LatchNotTaken => return self.read(cx, Mode::Confirmed));
        let mode = Mode::Latch { latch: cx.backend.rng.below(u64::MAX), lost: self.latch.count };
        self.latch.count += 1;
        self.read(cx, mode)
    }

    pub(super) fn handle_answer(&mut self, cx: &mut Context<'_>, part: usize, outcome: Outcome) -> TxnResult {
        self.attempt.last_answer = cx.now;
        if !self.phase.may_abandon()
            && let Some(progress) = self.end_link(cx, &outcome)
        {
            return progress;
        }
        if self.policy().reserves_memory {
            self.note_bulk_answer(cx, part, &outcome);
        }
        if let Phase::Reading(round, _) = &mut self.phase {
            let handled = round.handle_answer(cx.backend, part, outcome);
            return self.on_read(cx, handled);
        }
        match std::mem::take(&mut self.phase) {
            Phase::Supplying(round, needs) => {
                self.on_demand_read(cx, (round, needs), part, outcome);
                Ok(Progress::Waits)
            }
            Phase::Listing(lister, task) => {
                self.attempt.effort.end(cx.now);
                self.list(cx, (lister, task), Some((part, outcome)))
            }
            Phase::Taking(task) => self.on_taking(cx, task, outcome),
            Phase::Checking(task) => self.on_checking(cx, task, Some(outcome)),
            Phase::Searching(search) => self.on_unacked(cx, search, outcome),
            Phase::Committing if matches!(outcome, Err(Failure::Declined(Decline::Unacked))) => {
                self.release(cx);
                self.search_unacked(cx)
            }
            _ => self.on_committed(cx, outcome),
        }
    }

    /// Continues after an answer to the current round.
    fn on_read(&mut self, cx: &mut Context<'_>, handled: Result<(), Failure>) -> TxnResult {
        let Phase::Reading(mut round, purpose) = std::mem::take(&mut self.phase) else {
            unreachable!("the transaction reads")
        };
        match purpose {
            Purpose::Start => self.read_bytes = round.bytes,
            Purpose::Supplement => self.read_bytes = self.inputs.earlier_bytes + round.bytes,
            _ => {}
        }
        let limits = self.inputs.limits;
        let is_too_large =
            matches!(purpose, Purpose::Start | Purpose::Supplement) && self.read_bytes > limits.result_bytes;
        let handled =
            handled.and_then(|()| if is_too_large { Err(Failure::too_large(&limits)) } else { Ok(()) });
        if handled.is_ok() && round.is_complete() {
            // The requests of a first round are concurrent, so it may have read some keys after a stamp.
            let is_last = round.is_atomic() || !matches!(purpose, Purpose::Start);
            self.attempt.is_proven = self.proofs.check(&mut round)? && is_last;
        }
        match purpose {
            _ if handled.is_ok() && !round.is_complete() => {
                self.phase = Phase::Reading(round, purpose);
                Ok(Progress::Waits)
            }
            Purpose::Supplement => handled
                .and_then(|()| self.add_missed(cx, round.into_seen()))
                .or_else(|it| self.retry_without_guesses(it)),
            _ if let Err(failure) = handled => Err(failure),
            Purpose::Start => self.on_started(cx, round),
            Purpose::CheckPins(seen, checked) => self.on_pins_checked(cx, &round, seen, &checked),
            Purpose::Validate => self.on_validated(cx, &round),
            Purpose::Prove => self.check_scopes(cx),
            Purpose::Blame => Ok(self.take_latch(cx)),
            Purpose::Probe(transaction) => self.submit(cx, transaction),
        }
    }

    fn on_started(&mut self, cx: &mut Context<'_>, mut round: Round) -> TxnResult {
        self.inputs.unix_ms = None;
        self.measure(cx.now, &mut round.seen);
        if matches!(self.units[0].kind, Kind::Watch) {
            let watch = |(key, seen): (&Bytes, Seen)| Watch {
                key: Bytes::copy_from_slice(key),
                version: seen.version(),
                at: seen.at,
            };
            self.evaluation
                .results
                .push(Ok(Done::Watches(self.inputs.needs.keys().zip(round.seen).map(watch).collect())));
            Ok(Progress::Done)
        } else if self.attempt.is_pinned
            && (!self.latch.is_held() || round.seen.iter().any(|seen| seen.collection.is_some()))
        {
            self.on_pinned(cx, round)
        } else {
            changed_keys(self.inputs.seen.iter(), &round).iter().for_each(|key| cx.mark_contended(key));
            let is_atomic = round.is_atomic();
            let mut seen = round.into_seen();
            let needs = std::mem::take(&mut self.inputs.needs);
            let is_ahead = self.follow(cx, needs.keys().zip(&mut seen));
            self.inputs.needs = needs;
            self.begin_evaluation(cx, seen, is_atomic && !is_ahead)
        }
    }

    /// Starts over after these keys have changed between two reads.
    fn on_changed(&mut self, cx: &mut Context<'_>, changed: &[Bytes]) -> TxnResult {
        self.units[0].contention.outlasts_pins |= self.attempt.is_pinned;
        if let Some(progress) = self.retry_with_pins(cx, changed) {
            return Ok(progress);
        }
        changed.iter().for_each(|key| cx.mark_contended(key));
        if self.may_take_latch() {
            Ok(self.take_latch(cx))
        } else if self.units[0].is_pipeline() {
            // Independent reads need no common snapshot, so they must not delay writers to get one.
            Err(Failure::Unmergeable)
        } else {
            // Run the read again through the gateway's queues, where it shares a latch with the other users of its keys.
            self.units[0].method = Method::QueuedTxn;
            Ok(self.abandon())
        }
    }
}
