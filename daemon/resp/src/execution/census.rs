//! Counts the keys of all partitions for `INFO`.
//!
//! Concurrent commands share a *round*, which asks all partitions at once. A partition that does not answer quickly keeps
//! its previous counts, because client libraries send `INFO` when they connect.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client_core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::Slot;
use haystack_wire::message::census::{Census, KeyCounts};
use haystack_wire::message::data::{Query, Response};

use super::backend::{Backend, ConnectionId, Failure, Owner};

/// The time limit of a round. A command waits for at most two rounds, which is less than any library's timeout.
const ROUND_TIME: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(crate) struct KeyCounter {
    /// The latest answers by their first slot. Their slots do not overlap.
    answers: BTreeMap<Slot, Census>,
    in_flight: usize,
    /// The connections that wait for the current round.
    current: Vec<ConnectionId>,
    /// The connections that arrived during the current round, which may miss their earlier writes.
    next: Vec<ConnectionId>,
    /// The number of slots that have answered in the current round, and in the last finished one.
    answered_slots: u64,
    pub(crate) fresh_slots: u64,
}

impl KeyCounter {
    /// Lets a connection wait for the next round.
    pub(crate) fn join(&mut self, now: Instant, backend: &mut Backend, id: ConnectionId) {
        self.next.push(id);
        if self.in_flight == 0 {
            self.start_round(now, backend);
        }
    }

    fn start_round(&mut self, now: Instant, backend: &mut Backend) {
        // Without a map, the first request makes the native client fetch one.
        let slots = match backend.client.map() {
            Some(map) => map.partitions.iter().map(|partition| partition.first).collect(),
            None => vec![Slot(0)],
        };
        self.current = std::mem::take(&mut self.next);
        self.in_flight = slots.len();
        for slot in slots {
            backend.submit(now, Owner::Census, Request::Query(Query::Census { slot }), now + ROUND_TIME);
        }
    }

    /// Returns the connections whose round this answer ends.
    pub(crate) fn handle_answer(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        outcome: Result<Answer, Failure>,
    ) -> Vec<ConnectionId> {
        if let Ok(Answer::Response(Response::Census(census))) = outcome {
            let slots = census.slots;
            while let Some((&first, old)) = self.answers.range(..=slots.last).next_back()
                && old.slots.last >= slots.first
            {
                self.answers.remove(&first);
            }
            self.answers.insert(slots.first, census);
            self.answered_slots += (slots.first.0..=slots.last.0).len() as u64;
        }
        self.in_flight -= 1;
        if self.in_flight > 0 {
            return Vec::new();
        }
        self.fresh_slots = std::mem::take(&mut self.answered_slots);
        let ended = std::mem::take(&mut self.current);
        if !self.next.is_empty() {
            self.start_round(now, backend);
        }
        ended
    }

    /// The keys of a database in the partitions whose first slot `includes` accepts.
    pub(crate) fn total(&self, database: Database, includes: impl Fn(Slot) -> bool) -> KeyCounts {
        let mut total = KeyCounts::default();
        let mut ttl_sum = 0;
        for census in self.answers.values().filter(|census| includes(census.slots.first)) {
            let KeyCounts { keys, expiring, mean_ttl_ms } = census.of(database);
            total.keys += keys;
            total.expiring += expiring;
            ttl_sum += u128::from(expiring) * u128::from(mean_ttl_ms);
        }
        KeyCounts { mean_ttl_ms: (ttl_sum / u128::from(total.expiring.max(1))) as u64, ..total }
    }
}
