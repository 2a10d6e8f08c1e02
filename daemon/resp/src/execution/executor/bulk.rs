//! Runs units in the bulk lane (docs/internals/bulk-lane.md).
//!
//! Each unit runs alone, and in no queue of keys: a unit that waits for memory must not delay one that could free some.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use haystack_client_core::data::{Answer, LargeCommit, Request};
use haystack_wire::Instant;
use haystack_wire::message::data::{Action, Expiry, Op, Transaction};

use super::{Executor, Transfer};
use crate::commands::script::{Batch, BatchId};
use crate::execution::backend::{Backend, ConnectionId, Failure, Owner, too_much_data};
use crate::execution::budget::Reservation;
use crate::execution::job::{Context, Job, WRITTEN_ROW_BYTES, check_key_count, removed_keys};
use crate::execution::unit::{Done, Step, Unit};
use crate::limits::SHARED_BYTES_MIN;
use crate::protocol::limit::Limit;
use crate::protocol::reply::Reply;

/// The longest time for which a unit tries to commit, however many conflicts it has.
const UNIT_TIME_MAX: Duration = Duration::from_secs(600);
/// How often units that wait for memory ask again. Other threads free it without notice.
const RETRY_PERIOD: Duration = Duration::from_millis(5);
/// The memory of a key in a commit that reads nothing.
const WRITTEN_KEY_BYTES: usize = 384;

type Answers = Vec<(usize, Result<Answer, Failure>)>;

#[derive(Debug, Default)]
pub(crate) struct Lane {
    /// Whether this executor is the bulk lane's.
    pub(crate) is_running: bool,
    /// The most memory for one unit, and the most that one read may return.
    pub(crate) unit_bytes: usize,
    pub(crate) answer_bytes: usize,
    /// The units that wait for memory before they start, each with the bytes that it needs.
    waiting: Vec<(Unit, usize)>,
    /// The jobs that wait for more memory, each with the answers that have arrived meanwhile.
    pub(super) paused: BTreeMap<u64, Answers>,
    /// The results that wait for the memory of their encoding, each with the bytes that it needs.
    results: Vec<(ConnectionId, Done, Arc<Reservation>, usize)>,
    retry_at: Instant,
}

impl Lane {
    pub(super) fn take_waiting(&mut self, owner: ConnectionId) -> Option<Unit> {
        self.waiting.extract_if(.., |(unit, _)| unit.owner == owner).next().map(|(unit, _)| unit)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.waiting.is_empty() || !self.paused.is_empty() || !self.results.is_empty())
            .then_some(self.retry_at)
    }

    fn check(&self, bytes: usize) -> Result<(), Failure> {
        if bytes <= self.unit_bytes {
            return Ok(());
        }
        Err(Limit::DataSize.error(format!(
            "ERR the command, transaction or script needs more than {} MiB of memory, which is all that this daemon can \
             spare; split it, or give the daemon more memory",
            self.unit_bytes >> 20
        )))
    }
}

/// A unit's reservation, and the part of it that holds the request.
fn reservation(unit: &Unit) -> Option<(&Reservation, usize)> {
    let cargo = unit.cargo.as_ref()?;
    Some((cargo.reservation.as_deref()?, cargo.request_bytes))
}

/// The unit's transaction, if it only overwrites keys and posts messages. It then needs no read, and cannot conflict.
fn blind_writes(backend: &mut Backend, unit: &mut Unit) -> Result<Option<Transaction>, Failure> {
    if !unit.is_direct() || !unit.writes() || !unit.steps.iter().all(Step::is_unconditional) {
        return Ok(None);
    }
    let mut transaction = unit.transaction(backend)?;
    let mut bytes = 0;
    let is_blind = |op: &Op| match &op.action {
        Action::Put { value, expiry } => {
            bytes += op.key.len() + value.len();
            *expiry != Expiry::Keep
        }
        action => matches!(action, Action::Post { .. }),
    };
    if !transaction.then.iter().all(is_blind)
        || backend.may_have_claims() && !removed_keys(&transaction).is_empty()
    {
        return Ok(None);
    }
    // Only the last write to a key counts. The sort is stable, and a post stays last.
    transaction.then.reverse();
    transaction
        .then
        .sort_by(|a, b| (a.action.expiry().is_none(), &a.key).cmp(&(b.action.expiry().is_none(), &b.key)));
    transaction.then.dedup_by(|a, b| a.key == b.key);
    check_key_count(transaction.then.len(), backend.limits.keys)?;
    if bytes > backend.limits.commit_bytes {
        Err(too_much_data(&backend.limits).into())
    } else {
        Ok(Some(transaction))
    }
}

impl Executor {
    /// Takes a unit from another gateway, and returns its owner in this lane. Its cargo must have a reservation.
    pub(crate) fn accept(&mut self, now: Instant, old: Unit) -> ConnectionId {
        let owner = self.next_owner();
        let unit = Unit {
            watches: old.watches,
            submitted: now,
            is_watch: old.is_watch,
            doubted: old.doubted,
            stays: true,
            is_contested: old.busy_keys != 0,
            cargo: old.cargo,
            ..Unit::new(owner, old.steps, now + UNIT_TIME_MAX)
        };
        // Parsing about doubles the memory of short words.
        let bytes = 2 * reservation(&unit).map_or(0, |(_, bytes)| bytes) + self.lane.answer_bytes;
        self.lane.waiting.push((unit, bytes));
        self.lane.retry_at = now;
        owner
    }

    /// Returns a unit's result. Replies can be far larger than the data that was read, so they may have to wait.
    pub(super) fn finish_bulk(&mut self, unit: &Unit, done: Result<Done, Failure>) {
        let bytes =
            if let Ok(Done::Replies(replies)) = &done { replies.iter().map(Reply::size).sum() } else { 0 };
        match (done, unit.cargo.as_ref().and_then(|cargo| cargo.reservation.as_ref())) {
            (Ok(done), Some(reservation)) if bytes >= SHARED_BYTES_MIN && !reservation.try_set(bytes) => {
                self.lane.results.push((unit.owner, done, Arc::clone(reservation), bytes))
            }
            (done, _) => self.escalations.outbox.push_back(Transfer::Done(unit.owner, done)),
        }
    }

    /// Starts the units, and continues the jobs, whose memory is available.
    pub(super) fn retry_reservations(&mut self, now: Instant, backend: &mut Backend) {
        if self.lane.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        self.lane.retry_at = now + RETRY_PERIOD;
        let granted =
            self.lane.results.extract_if(.., |(.., reservation, bytes)| reservation.try_set(*bytes));
        self.escalations.outbox.extend(granted.map(|(owner, done, ..)| Transfer::Done(owner, Ok(done))));
        for id in self.lane.paused.keys().copied().collect::<Vec<_>>() {
            let answers = self.lane.paused.remove(&id).unwrap_or_default();
            self.reserve_for_job(now, backend, id);
            answers
                .into_iter()
                .for_each(|(part, outcome)| self.handle_job(now, backend, (id, part), outcome));
        }
        for (unit, bytes) in std::mem::take(&mut self.lane.waiting) {
            if reservation(&unit).is_none_or(|(it, _)| it.try_set(bytes)) {
                self.admit_bulk(now, backend, unit);
            } else {
                self.lane.waiting.push((unit, bytes));
            }
        }
    }

    pub(super) fn admit_bulk(&mut self, now: Instant, backend: &mut Backend, mut unit: Unit) {
        if let Some(deferred) = unit.cargo.as_mut().and_then(|cargo| cargo.steps.take()) {
            match deferred.0(std::mem::take(&mut unit.steps)) {
                Ok(steps) => unit.steps = steps,
                Err(error) => return self.finish(&unit, Err(error.into())),
            }
        }
        unit.must_read |= backend.audience.classes().covers_commands();
        // The maps of a job with too many keys could exhaust the memory before the job notices.
        let request_bytes = reservation(&unit).map_or(0, |(_, bytes)| bytes);
        let bytes = request_bytes
            + unit.key_uses().min(backend.limits.keys) * WRITTEN_KEY_BYTES
            + unit.element_words() * WRITTEN_ROW_BYTES;
        if let Err(failure) = self.lane.check(bytes) {
            return self.finish(&unit, Err(failure));
        }
        if reservation(&unit)
            .is_some_and(|(it, _)| !it.try_set(bytes + request_bytes + self.lane.answer_bytes))
        {
            return self.lane.waiting.push((unit, bytes + request_bytes + self.lane.answer_bytes));
        }
        match blind_writes(backend, &mut unit) {
            Ok(Some(transaction)) => {
                reservation(&unit).inspect(|(it, _)| it.settle(bytes));
                let request = Request::Large(Box::new(LargeCommit { transaction, ..LargeCommit::default() }));
                backend.submit(now, Owner::Direct(unit.owner), request, unit.deadline);
                self.direct.insert(unit.owner, unit);
            }
            Ok(None) => self.start_job(now, backend, vec![unit]),
            Err(failure) => self.finish(&unit, Err(failure)),
        }
    }

    /// Reserves the memory for a job's next step. If that must wait, the job is paused.
    pub(super) fn reserve_for_job(&mut self, now: Instant, backend: &mut Backend, id: u64) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some((reservation, request_bytes)) = reservation(job.first_unit()) else { return };
        let bytes = job.footprint(request_bytes);
        if !job.may_abandon() {
            return reservation.settle(bytes);
        }
        if let Err(failure) = self.lane.check(bytes) {
            return self.end_job(now, backend, id, Some(failure));
        }
        if !reservation.try_set(bytes + if job.is_reading() { self.lane.answer_bytes } else { 0 }) {
            reservation.cover(bytes / 2);
            // The unit that will free memory may be waiting for this job's keys.
            job.yield_turn(&mut Context { now, backend, contended: &mut self.contended });
            self.lane.paused.entry(id).or_default();
        }
    }

    /// Each job has an interpreter to itself, and makes no demands: guesses find many keys faster.
    pub(super) fn poll_bulk_scripts(&mut self, now: Instant, unix_ms: u64) -> Option<(BatchId, Batch)> {
        // A script's reply exists before its size is known. While a result waits, only the jobs that it may wait for run.
        let may_run = |job: &Job| {
            self.lane.results.is_empty()
                || job.has_turn()
                || reservation(job.first_unit()).is_some_and(|(it, _)| it.is_overdrawn())
        };
        let is_ready = |id: &u64| {
            self.jobs.get(id).is_some_and(|job| may_run(job)) && !self.lane.paused.contains_key(id)
        };
        let at = self.calls.iter().position(is_ready)?;
        let job = self.calls.remove(at)?;
        let mut batch = Batch::default();
        let id = self.next_id();
        let count = self.jobs.get_mut(&job)?.add_scripts(&mut batch, now, unix_ms, false);
        self.interpreting.insert(id, vec![(job, count)]);
        Some((BatchId(id), batch))
    }
}

#[cfg(test)]
mod tests {
    use haystack_client_core::{Client, Config};
    use haystack_wire::rng::Rng;

    use super::*;
    use crate::execution::budget::Budget;
    use crate::execution::unit::Cargo;

    #[test]
    fn a_large_reply_waits_for_memory_and_a_small_one_does_not() {
        let now = Instant::ZERO;
        let mut rng = Rng::from_u64(1);
        let mut executor = Executor::default();
        let client = Client::new(Config::new(vec![([127, 0, 0, 1], 7400).into()]), now, rng.fork()).unwrap();
        let mut backend = Backend::new(client, rng, Default::default(), Default::default());
        let budget = Budget::default();
        let other = budget.reservation();
        assert!(other.try_set(1) && other.is_overdrawn());
        for (owner, len) in [(1, SHARED_BYTES_MIN), (2, 1)] {
            let cargo = Some(Box::new(Cargo { reservation: Some(budget.reservation()), ..Cargo::default() }));
            let unit = Unit { cargo, ..Unit::new(ConnectionId(owner), Vec::new(), now) };
            executor.finish_bulk(&unit, Ok(Done::Replies(vec![Reply::Bulk(vec![0; len].into())])));
        }
        assert!(matches!(executor.escalations.outbox.pop_front(), Some(Transfer::Done(ConnectionId(2), _))));
        executor.handle_timeout(now, &mut backend);
        assert!(executor.escalations.outbox.is_empty());
        drop(other);
        executor.handle_timeout(now + RETRY_PERIOD, &mut backend);
        assert!(matches!(executor.escalations.outbox.pop_front(), Some(Transfer::Done(ConnectionId(1), _))));
    }
}
