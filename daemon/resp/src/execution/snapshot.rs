//! Reads keys from all their partitions at once, without locks.
//!
//! The reads of different partitions are not atomic. If a second round finds every key unchanged, they all had these values
//! at one moment between the rounds. No transaction was partly applied then, because reads wait for its locks.

use std::collections::BTreeMap;

use haystack_client::core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex};
use haystack_wire::message::data::{Item, Observed, Query, Response, Wanted};
use haystack_wire::slot::slot_of;

use super::backend::{Backend, Failure, Owner};

/// The state of a key at a position of its partition's log.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    pub(super) item: Option<Item>,
    at: LogIndex,
    /// No log entry at or after this index had set the key when it was read.
    unset_from: LogIndex,
}

impl Seen {
    /// Updates the item from a later transactional read. Such a read does not report removals, so `unset_from` is kept.
    pub(super) fn refreshed(&self, item: Option<Item>) -> Self {
        Self { item, ..*self }
    }

    pub(super) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        match (&self.item, &earlier.item) {
            (Some(now), Some(before)) => now.version == before.version,
            (None, None) => self.unset_from <= earlier.at,
            _ => false,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.item.as_ref().map_or(0, |item| item.value.len())
    }
}

/// One round of reads.
#[derive(Debug)]
pub(super) struct Round {
    job: u64,
    deadline: Instant,
    keys: Vec<Wanted>,
    /// The state read for each key.
    pub(super) seen: Vec<Seen>,
    /// For each request, the indexes of the keys that it reads.
    parts: Vec<Vec<usize>>,
    in_flight: usize,
    pub(super) bytes: usize,
}

impl Round {
    pub(super) fn start(
        now: Instant,
        backend: &mut Backend,
        job: u64,
        keys: Vec<Wanted>,
        deadline: Instant,
    ) -> Self {
        let seen = vec![Seen::default(); keys.len()];
        let mut round = Self { job, deadline, keys, seen, parts: Vec::new(), in_flight: 0, bytes: 0 };
        round.request(now, backend, 0..round.keys.len());
        round
    }

    /// Without a map, all keys go into one request, which waits for the map and is then split.
    fn request(&mut self, now: Instant, backend: &mut Backend, positions: impl IntoIterator<Item = usize>) {
        let mut parts: BTreeMap<Option<GroupId>, Vec<usize>> = BTreeMap::new();
        for at in positions {
            let group = backend.client.map().and_then(|map| map.group_of(slot_of(&self.keys[at].key)));
            parts.entry(group).or_default().push(at);
        }
        for part in parts.into_values() {
            let query = Query::Observe { keys: part.iter().map(|at| self.keys[*at].clone()).collect() };
            backend.submit(now, Owner::Job(self.job, self.parts.len()), Request::Query(query), self.deadline);
            self.parts.push(part);
            self.in_flight += 1;
        }
    }

    pub(super) fn handle_answer(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        part: usize,
        outcome: Result<Answer, Failure>,
    ) -> Result<(), Failure> {
        let positions = std::mem::take(&mut self.parts[part]);
        self.in_flight -= 1;
        match outcome {
            Ok(Answer::Response(Response::Observed { at, keys })) if keys.len() == positions.len() => {
                for (position, observed) in positions.into_iter().zip(keys) {
                    self.seen[position] = match observed {
                        Observed::Present(item) => {
                            Seen { unset_from: item.version.index + 1, item: Some(item), at }
                        }
                        Observed::Absent { unset_from } => Seen { item: None, at, unset_from },
                    };
                    self.bytes += self.seen[position].bytes();
                }
            }
            Ok(Answer::Response(Response::TooLarge)) => return Err(Failure::too_large()),
            Ok(_) => return Err(Failure::unexpected()),
            Err(Failure::Split) => self.request(now, backend, positions),
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.in_flight == 0
    }

    pub(super) const fn is_atomic(&self) -> bool {
        self.parts.len() <= 1
    }
}
