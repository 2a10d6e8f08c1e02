//! Lets units keep waiting for keys that bulk work holds, while that work makes progress.
//!
//! The leaders are asked while a unit is still waiting, so that a unit whose partition is down fails without delay.
//!
//! When a unit has used a quarter of its timeout, the gateway asks the leaders of its partitions whether a renewable
//! latch or a large commit is making progress. If all of them answer and one reports progress, a unit that times out
//! without effect starts again, for up to 150 s in all.

use std::time::Duration;

use haystack_client_core::data::Answer;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::message::data::Response;
use haystack_wire::slot::slot_of;
use haystack_wire::sorted::SortedMap;

use super::Executor;
use super::states::State;
use crate::execution::backend::{Backend, Outcome, Owner};
use crate::execution::bulk_wait::WAIT_MAX;
use crate::execution::unit::Unit;

/// A unit is late after its time divided by this.
const LATE_SHARE: u32 = 4;
const INQUIRY_PERIOD: Duration = Duration::from_millis(200);
/// How long an answer counts.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// What the leaders have said about bulk work.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    next_inquiry: Instant,
    /// For each partition, until when it counts as answering, and until when as having bulk work.
    answers: SortedMap<GroupId, (Instant, Instant)>,
    /// The number of deadlines that were extended.
    pub(crate) extensions: u64,
}

fn is_late(backend: &Backend, unit: &Unit) -> bool {
    // A blocking command tries again by itself.
    unit.submitted + unit.deadline.saturating_since(unit.submitted).min(backend.timeout) / LATE_SHARE
        <= backend.now
        && unit.remote().is_none()
        && (backend.limits.policy().times_each_request || unit.attempt().is_none())
}

/// Adds the partitions for which a unit may be waiting, with their first slots. A script may use any.
fn add_partitions(backend: &Backend, unit: &Unit, partitions: &mut SortedMap<GroupId, Slot>) {
    let Some(map) = backend.client.map() else { return };
    if partitions.len() == map.partitions.len() {
        return;
    }
    if backend.limits.policy().times_each_request || unit.calls().next().is_some() {
        partitions.extend(map.partitions.iter().map(|it| (it.group, it.first)));
    } else {
        unit.for_each_place(|key| {
            partitions.extend(map.partition_of(slot_of(key)).map(|it| (it.group, it.first)))
        });
    }
}

impl Activity {
    pub(crate) fn handle_answer(&mut self, now: Instant, group: GroupId, outcome: &Outcome) {
        if let Ok(Answer::Response(Response::Progress(is_active))) = outcome {
            let (answers_until, is_active_until) = self.answers.entry(group).or_default();
            *answers_until = now + ANSWER_TIME;
            if *is_active {
                *is_active_until = now + ANSWER_TIME;
            }
        }
    }

    /// Whether bulk work, and no failure of a partition, may have caused a unit's timeout.
    pub(super) fn excuses(&self, backend: &Backend, unit: &Unit) -> bool {
        let now = backend.now;
        if self.answers.is_empty()
            || !is_late(backend, unit)
            || backend.timeout * u32::from(unit.extensions) >= WAIT_MAX
            || backend.limits.policy().times_each_request && unit.deadline <= now
        {
            return false;
        }
        let mut partitions = SortedMap::new();
        add_partitions(backend, unit, &mut partitions);
        let answers = partitions.keys().map(|group| self.answers.get(group).copied().unwrap_or_default());
        answers.clone().all(|(until, _)| now < until) && answers.into_iter().any(|(_, until)| now < until)
    }

    pub(super) fn extend(&mut self, backend: &Backend, unit: &mut Unit) {
        self.extensions += 1;
        unit.extensions += 1;
        unit.submitted = backend.now;
        unit.deadline = unit.deadline.max(backend.now + backend.timeout);
    }
}

impl Executor {
    /// Asks the leaders of the late units' partitions.
    pub(super) fn inquire(&mut self, backend: &mut Backend) {
        let now = backend.now;
        if now < self.activity.next_inquiry {
            return;
        }
        self.activity.answers.retain(|_, (until, _)| now < *until);
        let running = self.txns.running.values().flat_map(|txn| &txn.units).chain(self.reads.units());
        let mut partitions = SortedMap::new();
        for unit in running.chain(self.states.all.values().filter_map(State::unit)) {
            if is_late(backend, unit) {
                add_partitions(backend, unit, &mut partitions);
            }
        }
        for (group, slot) in partitions {
            self.activity.next_inquiry = now + INQUIRY_PERIOD;
            backend.inquire(Owner::Inquiry(group), slot, now + ANSWER_TIME);
        }
    }
}
