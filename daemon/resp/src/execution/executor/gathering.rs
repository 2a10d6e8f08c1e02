//! Lets units on separate keys of one partition share a job.
//!
//! This applies to short optimistic writes in the leader's daemon. A unit waits for others only while the previous
//! shared job reads, and for at most 1 ms. Scripts, watched transactions and units on keys that have recently conflicted
//! get jobs of their own.
//!
//! A shared job never waits for a key, since that would delay its unrelated units:
//!
//! - Its commit is *tentative*. The leader refuses it before appending it if it would wait for a lock or a turn, if a
//!   version that it tests has changed, or if an unapplied entry may write a tested key. This check only saves a round of
//!   consensus, since the replicas test the versions again.
//! - If its read takes over 2 ms, a marker (`markers.rs`) tells whether the read waits for a lock.
//!
//! In both cases each unit runs again alone, and gathering pauses briefly.

use std::time::Duration;

use haystack_commands::op::Op;
use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::sorted::SortedMap;

use super::Executor;
use super::batches::Batch;
use super::jobs::Jobs;
use super::states::State;
use crate::IdMap;
use crate::execution::backend::{Backend, ConnectionId};
use crate::execution::job::is_contended;
use crate::execution::unit::{BATCH_UNITS_MAX, Step, Unit};

/// A unit with more commands has enough work for a job of its own.
const STEPS_MAX: usize = 16;
/// After a gathered job has given up, no units are gathered for this long. The cause may last, as a watch does.
const PAUSE: Duration = Duration::from_millis(100);
/// The longest time for which units wait for the previous job.
const HOLD_MAX: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// The owners in [`State::Gathering`], in order of arrival.
    waiting: SortedMap<GroupId, Vec<ConnectionId>>,
    /// Each partition's latest gathered job, and until when it holds back the next.
    latest: IdMap<GroupId, (u64, Instant)>,
    paused_until: Instant,
}

impl Gathering {
    pub(super) fn pause(&mut self, now: Instant) {
        self.paused_until = now + PAUSE;
    }

    /// When a partition's waiting units start.
    fn start_time(&self, group: GroupId, jobs: &Jobs) -> Instant {
        let is_reading = |id: &u64| jobs.running.get(id).is_some_and(|job| job.phase.is_reading());
        self.latest.get(&group).filter(|(id, _)| is_reading(id)).map_or(Instant::ZERO, |(_, until)| *until)
    }

    pub(super) fn poll_timeout(&self, jobs: &Jobs) -> Option<Instant> {
        self.waiting.keys().map(|group| self.start_time(*group, jobs)).min()
    }
}

impl Executor {
    /// The partition in which a unit with free keys may share a job. Nothing about it must suggest that it would delay others.
    pub(super) fn gathers_in(&self, backend: &Backend, unit: &Unit) -> Option<GroupId> {
        let is_short = |step: &Step| matches!(step, Step::Op(Op::Native(_) | Op::Family(_)) | Step::Reply(_));
        let mut is_plain = self.gathering.paused_until <= backend.now
            && unit.batch_max == BATCH_UNITS_MAX
            && unit.steps.len() <= STEPS_MAX
            && unit.steps.iter().all(is_short)
            && unit.writes()
            && !unit.is_direct()
            && unit.watches().is_empty()
            && unit.attempt().is_none()
            && unit.order.after.is_none()
            && unit.uncertain_keys.is_empty();
        unit.for_each_key(|key, _| {
            is_plain = is_plain
                && !self.jobs.chain.writes(key)
                && !is_contended(&self.jobs.contended, backend.now, key)
        });
        // A push may take parked pops along.
        unit.for_each_push(|_, _| is_plain &= self.parking.is_empty());
        is_plain.then(|| unit.sole_partition(backend)).flatten().filter(|group| backend.leads(*group))
    }

    pub(super) fn gather(&mut self, unit: Unit, group: GroupId) {
        self.gathering.waiting.entry(group).or_default().push(unit.owner);
        self.states.set(unit.owner, State::Gathering(unit));
    }

    pub(super) fn start_gathered(&mut self, backend: &mut Backend) {
        let is_due = |group: &GroupId| self.gathering.start_time(*group, &self.jobs) <= backend.now;
        for group in Vec::from_iter(self.gathering.waiting.keys().copied().filter(is_due)) {
            let mut units = Vec::new();
            for owner in self.gathering.waiting.remove(&group).unwrap_or_default() {
                // The unit may have been cancelled.
                if matches!(self.states.all.get(&owner), Some(State::Gathering(_))) {
                    units.extend(self.states.take_waiting(owner));
                }
            }
            while !units.is_empty() {
                let mut batch = Batch::default();
                let batch: Vec<_> = units.extract_if(.., |unit| batch.add(backend, unit)).collect();
                let is_gathered = batch.len() > 1;
                let id = self.start_job(backend, batch, is_gathered);
                self.gathering.latest.insert(group, (id, backend.now + HOLD_MAX));
            }
        }
    }
}
