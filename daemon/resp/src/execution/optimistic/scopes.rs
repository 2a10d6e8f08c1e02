//! Makes a unit's listings take effect at the same instant as its reads and writes.
//!
//! The set of keys has no version that a commit could test. A transaction that lists therefore reserves its *scopes* first:
//! a database and the literal prefix of each pattern.
//!
//! In the ordinary lane, a write breaks that reservation. The transaction commits with a guard, which only a partition with all
//! its scopes can test. One without writes validates its keys, and then has each leader check the reservation. If that fails,
//! or the listings are long, the unit moves to the bulk lane. There it keeps other writers out:
//!
//! 1. The transaction takes a latch on its scopes and known keys, one partition after another in slot order. Each leader
//!    grants it once the earlier writes are applied and the scopes have no locks (daemon/core/src/group/latches/scopes.rs).
//! 2. The transaction lists, reads and evaluates. If it needs another scope, or a busy key outside its latch, it starts
//!    again.
//! 3. It stages a large commit, which tests and locks its keys. An ordinary commit would not do, since its primary
//!    partition takes no locks. A transaction without writes reads its keys again instead.
//! 4. Each leader confirms with a majority that the latch has lasted since its grant. A timeout, a new leader or a new
//!    view ends a latch.
//! 5. If all confirm, the commit is decided. Otherwise the transaction starts again.
//!
//! The instant lies between steps 3 and 4. Listing twice would be no substitute, since a key that moves between partitions
//! can evade both rounds.
//!
//! Keys still expire and are evicted under a latch. One that the transaction has seen counts as present, so the keys in
//! its scopes that it only reads or deletes need no test, and their expiry cannot starve it.
//!
//! A transaction whose complete latches keep failing widens its scopes, in the end to all databases. Nothing then lies
//! outside its latch.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_client_core::data::Request;
use haystack_commands::buffer::{Listing, Listings};
use haystack_commands::locked::Locked;
use haystack_instrument::mutate;
use haystack_wire::database::Database;
use haystack_wire::ids::LogIndex;
use haystack_wire::level::Feature;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::data::{Action, Condition, Op, Transaction};
use haystack_wire::message::flush::covers;
use haystack_wire::message::query::Query;
use haystack_wire::message::reservation::{Check, Guard, Reserved};
use haystack_wire::message::rows::Base;
use haystack_wire::slot::slot_of;

use super::evaluation::Evaluation;
use super::lister::scopes_of;
use super::{Context, Phase, Progress, Txn, TxnResult};
use crate::execution::backend::{Failure, Outcome, Owner, Reader};
use crate::execution::bulk_wait::BulkWait;
use crate::execution::scan::lists_keys;
use crate::execution::scopes::{add, ask_all, key_in, merge, plan, position, probe};
use crate::execution::snapshot::Mode;
use crate::execution::task::{Io, Task};

/// After this many latches, a transaction merges its scopes in each database into their common prefix.
const EXACT_LATCHES: u32 = 2;
/// After this many latches, it takes all databases.
const MERGED_LATCHES: u32 = 4;

/// Ends with whether the reservations are intact.
pub(in crate::execution) type ScopeTask = Task<Result<bool, Failure>>;

/// A partition in which a transaction has asked for its latch.
#[derive(Clone, Copy, Debug)]
struct Visit {
    slots: SlotRange,
    has_scopes: bool,
    /// The log index of the grant.
    since: Option<LogIndex>,
}

#[derive(Debug, Default)]
pub(super) struct Scopes {
    /// The scopes that the transaction has reserved in the ordinary lane, in each of their partitions.
    pub(super) reserved: Vec<Reserved>,
    /// The scopes of its latch in the bulk lane. None contains another.
    list: Vec<Scope>,
    /// The partitions of the current latch so far.
    visits: Locked<Vec<Visit>>,
    /// The number of latches on scopes.
    pub(super) latches: u32,
    /// How many of them a split or a new view cut short before they were complete. Wider scopes would not have helped.
    interrupted: u32,
}

impl Scopes {
    pub(super) const fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(super) fn covers(&self, key: &[u8]) -> bool {
        !self.is_empty() && covers(&self.list, key)
    }

    fn begin_latch(&mut self) {
        match self.latches - self.interrupted {
            ..EXACT_LATCHES => {}
            EXACT_LATCHES..MERGED_LATCHES => merge(&mut self.list),
            _ => self.list = Database::all().map(Scope::of).collect(),
        }
        self.latches += 1;
        self.visits = Locked::default();
    }

    /// A key of each partition that may have the latch.
    pub(super) fn visited(&self) -> Vec<Bytes> {
        if self.is_empty() {
            Vec::new()
        } else {
            self.visits.read().iter().map(|it| key_in(it.slots)).collect()
        }
    }

    pub(super) fn checks(&self, latch: u64) -> Vec<Check> {
        let check = |visit: &Visit| {
            let latch = Some((latch, visit.since?));
            visit.has_scopes.then(|| Check { latch, ..Check::of(visit.slots) })
        };
        self.visits.read().iter().filter_map(check).collect()
    }

    /// The guard for a commit. Fails if its primary partition could not test the reservations, or would not append an entry.
    pub(super) fn guard(&self, transaction: &Transaction) -> Result<Guard, Failure> {
        let is_testable = |Reserved { slots, .. }: &Reserved| {
            !transaction.then.is_empty()
                && transaction
                    .primary()
                    .is_some_and(|(key, _)| (slots.first..=slots.last).contains(&slot_of(key)))
        };
        if !self.reserved.iter().all(is_testable) {
            return Err(lists_keys());
        }
        Ok(Guard { scopes: self.reserved.clone(), ..Guard::default() })
    }
}

async fn take(
    io: Io,
    latch: u64,
    wanted: (Vec<Scope>, Vec<Bytes>),
    visits: Locked<Vec<Visit>>,
) -> Result<bool, Failure> {
    let requests = plan(&*io.map().await?, Some(latch), &wanted.0, wanted.1);
    if !probe(&io, &requests).await? {
        return Ok(false);
    }
    let wait = BulkWait::begin(&io);
    for (at, request) in requests.into_iter().enumerate() {
        let slots = request.slots;
        let has_scopes = !request.scopes.is_empty();
        visits.write().push(Visit { slots, has_scopes, since: None });
        // The repeated request keeps its place in the leader's queue.
        let since = position(wait.call(&io, slots.first, Request::Query(Query::Reserve(request))).await)?;
        visits.write()[at].since = since;
        if since.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The keys whose stored contents a write may keep: its own, and the source of a collection that it moves.
fn keys_built_on(Op { key, action }: &Op) -> impl Iterator<Item = &Bytes> {
    let source = match action {
        Action::Edit(edit) if let Base::Moved(source) = &edit.base => Some(source),
        _ => None,
    };
    (!action.is_removal()).then_some(key).into_iter().chain(source)
}

impl Txn {
    /// Whether the transaction must take a new latch before it reads these listings. Fails if it must move to the bulk lane.
    pub(super) fn lacks_scopes(
        &mut self,
        cx: &Context<'_>,
        listings: &BTreeSet<Listing>,
    ) -> Result<bool, Failure> {
        // An idle time is an estimate, which no latch could keep valid.
        if listings.iter().all(|listing| listing.idle_name().is_some()) {
            return Ok(false);
        }
        if !self.policy().renews_latches {
            let may_reserve = self.level.has(Feature::Reservations) && !self.is_merged();
            return if may_reserve { Ok(false) } else { Err(lists_keys()) };
        }
        let is_first = self.scopes.is_empty();
        let mut has_grown = false;
        for scope in listings.iter().flat_map(|listing| scopes_of(cx.backend, listing)) {
            mutate!(cx.backend, ListingOutsideScope if !is_first => continue);
            has_grown |= add(&mut self.scopes.list, scope);
        }
        Ok(has_grown || !is_first && !self.latch.is_held())
    }

    /// Begins an attempt with a new latch. Extending the old one would break the order of slots.
    pub(super) fn take_scopes(&mut self, cx: &mut Context<'_>) -> Progress {
        self.release(cx);
        self.scopes.begin_latch();
        self.evaluation = Evaluation::default();
        self.inputs.listings = Listings::default();
        let latch = cx.backend.rng.below(u64::MAX);
        self.latch.id = Some(latch);
        self.latch.count += 1;
        let mut keys: Vec<_> =
            self.inputs.needs.keys().filter(|key| !self.scopes.covers(key)).cloned().collect();
        keys.sort_by_key(|key| self.inputs.discovered.contains(key) && !cx.contended.has(cx.now, key));
        let wanted = (self.scopes.list.clone(), keys);
        let mut task = Task::new(|io| take(io, latch, wanted, self.scopes.visits.clone()));
        let result = self.resume(cx, &mut task, None);
        debug_assert!(result.is_none(), "every scope has a partition");
        self.phase = Phase::Taking(task);
        Progress::Waits
    }

    /// Passes an answer to a task, and returns the task's result once it has ended.
    fn resume(
        &self,
        cx: &mut Context<'_>,
        task: &mut ScopeTask,
        answer: Option<Outcome>,
    ) -> Option<Result<bool, Failure>> {
        let reader = Reader::Txn(self.id);
        let calls = (|tag| Owner::Part(reader, tag), self.deadline);
        task.resume(cx.backend, calls, answer.map(|it| (0, it))).inspect(|_| cx.backend.cancel_reads(reader))
    }

    pub(super) fn on_taking(
        &mut self,
        cx: &mut Context<'_>,
        mut task: ScopeTask,
        answer: Outcome,
    ) -> TxnResult {
        let Some(latch) = self.latch.id else {
            // The transaction has yielded its latch while it waited.
            cx.backend.cancel_reads(Reader::Txn(self.id));
            return Ok(self.take_latch(cx));
        };
        let result = self.resume(cx, &mut task, Some(answer)).transpose()?;
        for visit in
            self.scopes.visits.read().iter().filter(|it| it.since.is_some()).skip(self.latch.granted.len())
        {
            let key = key_in(visit.slots);
            self.latch.granted.insert(cx.backend.partition(&key), key);
        }
        match result {
            None => {
                self.phase = Phase::Taking(task);
                Ok(Progress::Waits)
            }
            Some(false) => {
                self.scopes.interrupted += 1;
                Ok(self.take_latch(cx))
            }
            Some(true) if self.inputs.needs.is_empty() => {
                self.read_bytes = 0;
                self.begin_evaluation(cx, Vec::new(), false)
            }
            Some(true) => Ok(self.read(cx, Mode::Renewable { latch })),
        }
    }

    /// The conditions for a commit of these writes. A key in a scope can only have expired or been evicted, so it needs a
    /// test only if a write builds on its contents.
    pub(super) fn conditions(&self, then: &[Op]) -> Vec<Condition> {
        let mut conditions = self.inputs.conditions();
        if !self.scopes.is_empty() {
            let needed: BTreeSet<_> = then.iter().flat_map(keys_built_on).collect();
            conditions.retain(|it| !self.scopes.covers(&it.key) || needed.contains(&it.key));
        }
        conditions.extend(self.proofs.conditions());
        conditions
    }

    /// Ends a transaction without writes, of which all but its scopes is validated.
    pub(super) fn check_scopes(&mut self, cx: &mut Context<'_>) -> TxnResult {
        let checks = match self.latch.id {
            Some(latch) if !self.scopes.is_empty() => self.scopes.checks(latch),
            None if !self.scopes.is_empty() => return Ok(self.take_latch(cx)),
            _ if self.scopes.reserved.is_empty() => return Ok(Progress::Done),
            _ => {
                self.scopes.reserved.sort_by_key(|it| it.slots.first);
                let partitions = self.scopes.reserved.chunk_by(|a, b| a.slots == b.slots);
                partitions
                    .map(|scopes| Check { scopes: scopes.to_vec(), ..Check::of(scopes[0].slots) })
                    .collect()
            }
        };
        let checks = checks.into_iter().map(Query::Check).collect();
        self.on_checking(cx, Task::new(async move |io| Ok(ask_all(&io, checks).await?.is_some())), None)
    }

    /// Starts again after a reservation was found broken.
    pub(super) fn on_guard_failed(&mut self, cx: &mut Context<'_>) -> TxnResult {
        self.conflicts += 1;
        if self.scopes.reserved.is_empty() { Ok(self.take_latch(cx)) } else { Err(lists_keys()) }
    }

    pub(super) fn on_checking(
        &mut self,
        cx: &mut Context<'_>,
        mut task: ScopeTask,
        answer: Option<Outcome>,
    ) -> TxnResult {
        Ok(match self.resume(cx, &mut task, answer).transpose()? {
            None => {
                self.phase = Phase::Checking(task);
                Progress::Waits
            }
            Some(true) => Progress::Done,
            Some(false) => self.on_guard_failed(cx)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_latches_widen_the_scopes() {
        let mut scope = Scope::of(Database::default());
        scope.prefix = Bytes::from("seat:");
        let mut scopes = Scopes::default();
        add(&mut scopes.list, scope.clone());
        for _ in 0..2 * MERGED_LATCHES {
            scopes.begin_latch();
            scopes.interrupted += 1;
        }
        assert_eq!(scopes.list, [scope]);
        (0..=MERGED_LATCHES).for_each(|_| scopes.begin_latch());
        assert!(scopes.covers(b"other"));
    }
}
