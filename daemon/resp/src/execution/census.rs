//! Counts the keys of all partitions for `INFO`.
//!
//! Concurrent commands share a *round*, which asks all partitions at once. A partition that does not answer quickly keeps
//! its previous counts, because client libraries send `INFO` when they connect.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client_core::data::{Answer, Request};
use haystack_wire::database::Database;
use haystack_wire::ids::Slot;
use haystack_wire::message::census::{Census, KeyCounts};
use haystack_wire::message::data::Response;
use haystack_wire::message::query::Query;

use super::backend::{Backend, ConnectionId, Owner, Reader};
use super::task::{Call, Io, Outcome, Task};

/// The time limit of a round. A command waits for at most two rounds, which is less than any library's timeout.
const ROUND_TIME: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(crate) struct KeyCounter {
    /// The latest answers by their first slot. Their slots do not overlap.
    answers: BTreeMap<Slot, Census>,
    round: Option<Task<Vec<Census>>>,
    /// The connections that wait for the current round.
    current: Vec<ConnectionId>,
    /// The connections that arrived during the current round, which may miss their earlier writes.
    next: Vec<ConnectionId>,
    /// The number of slots that have answered in the last finished round.
    pub(crate) fresh_slots: u64,
}

async fn count(io: Io) -> Vec<Census> {
    // Without a map, the first request makes the native client fetch one.
    let slots = io.read().map.as_ref().map(|map| map.partitions.iter().map(|it| it.first).collect());
    let slots: Vec<_> = slots.unwrap_or_else(|| vec![Slot(0)]);
    slots.iter().for_each(|&slot| io.send(0, Call::Request(Request::Query(Query::Census { slot }))));
    let mut answers = Vec::new();
    for _ in slots {
        if let (_, Ok(Answer::Response(Response::Census(census)))) = io.receive().await {
            answers.push(census);
        }
    }
    answers
}

impl KeyCounter {
    /// Lets a connection wait for the next round.
    pub(crate) fn join(&mut self, backend: &mut Backend, id: ConnectionId) {
        self.next.push(id);
        if self.round.is_none() {
            self.resume(backend, None);
        }
    }

    /// Continues the round, or starts one. Returns the connections whose round has ended.
    pub(crate) fn resume(
        &mut self,
        backend: &mut Backend,
        answer: Option<(usize, Outcome)>,
    ) -> Vec<ConnectionId> {
        let round = self.round.get_or_insert_with(|| {
            self.current = std::mem::take(&mut self.next);
            Task::new(count)
        });
        let calls = (|tag| Owner::Part(Reader::Census, tag), (backend.now + ROUND_TIME).into());
        let Some(answers) = round.resume(backend, calls, answer) else { return Vec::new() };
        self.fresh_slots = 0;
        for census @ Census { slots, .. } in answers {
            self.answers.retain(|first, old| slots.last < *first || old.slots.last < slots.first);
            self.answers.insert(slots.first, census);
            self.fresh_slots += (slots.first.0..=slots.last.0).len() as u64;
        }
        self.round = None;
        let ended = std::mem::take(&mut self.current);
        if !self.next.is_empty() {
            self.resume(backend, None);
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
