//! Reads keys from all their partitions, without locks.
//!
//! The reads of different partitions are not atomic. If a second round finds every key unchanged, they all had these values
//! at one moment between the rounds. No transaction was partly applied then, because reads wait for its locks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::data::{Item, Observed, Query, Response, Wanted};
use haystack_wire::message::turn::{HOLD_MAX_MS, TurnRequest};
use haystack_wire::slot::slot_of;

use super::backend::{Backend, Deadline, Failure, Owner, Reader};

/// How long leaders reserve keys for a job's first turn. The time for its requests is added.
const HOLD: Duration = Duration::from_millis(250);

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

#[derive(Clone, Copy, Debug)]
pub(super) enum Mode {
    /// Linearizable reads of all partitions at once.
    Confirmed,
    /// Cheaper reads that may be stale.
    Peek,
    /// Linearizable reads that reserve the keys. They go to one partition at a time in slot order, like the locks of
    /// transactions, so that waiting cannot deadlock. Each turn that the job has `lost` before doubles the reservation.
    Turn { turn: u64, lost: u32 },
}

/// The first slot of a key's partition, if the map is known.
fn first_slot(backend: &Backend, key: &[u8]) -> Option<Slot> {
    let map = backend.client.map()?;
    if let [only] = &map.partitions[..] {
        Some(only.first)
    } else {
        Some(map.partition_of(slot_of(key))?.first)
    }
}

/// Ends a turn in the partitions of these keys. If a request is lost, the turn times out.
pub(super) fn release_turn<'a>(
    now: Instant,
    backend: &mut Backend,
    turn: u64,
    keys: impl Iterator<Item = &'a Bytes>,
) {
    let partitions: BTreeMap<_, _> = keys.map(|key| (first_slot(backend, key), key)).collect();
    for key in partitions.into_values().cloned() {
        let _ =
            backend.client.submit_data(now, Request::Turn(TurnRequest::Release { turn, key }), now + HOLD);
    }
}

/// One round of reads.
#[derive(Debug)]
pub(super) struct Round {
    reader: Reader,
    mode: Mode,
    deadline: Deadline,
    keys: Vec<Wanted>,
    /// The state read for each key.
    pub(super) seen: Vec<Seen>,
    /// The indexes of the keys that are not requested yet, by the first slot of their partition.
    unsent: BTreeMap<Option<Slot>, Vec<usize>>,
    /// For each request, the indexes of the keys that it reads.
    parts: Vec<Vec<usize>>,
    in_flight: usize,
    pub(super) bytes: usize,
}

impl Round {
    pub(super) fn start(
        now: Instant,
        backend: &mut Backend,
        reader: Reader,
        mode: Mode,
        keys: Vec<Wanted>,
        deadline: Deadline,
    ) -> Self {
        let (seen, unsent, parts) = (vec![Seen::default(); keys.len()], BTreeMap::new(), Vec::new());
        let mut round = Self { reader, mode, deadline, keys, seen, unsent, parts, in_flight: 0, bytes: 0 };
        round.plan(backend, 0..round.keys.len());
        round.send(now, backend);
        round
    }

    /// Groups keys by partition. Without a map, all go into one request, which waits for the map and is then split.
    fn plan(&mut self, backend: &Backend, positions: impl IntoIterator<Item = usize>) {
        for at in positions {
            self.unsent.entry(first_slot(backend, &self.keys[at].key)).or_default().push(at);
        }
    }

    fn send(&mut self, now: Instant, backend: &mut Backend) {
        while (self.in_flight == 0 || !matches!(self.mode, Mode::Turn { .. }))
            && let Some((_, part)) = self.unsent.pop_first()
        {
            let keys = part.iter().map(|at| self.keys[*at].clone()).collect();
            let request = match self.mode {
                Mode::Confirmed => Request::Query(Query::Observe { keys }),
                Mode::Peek => Request::Turn(TurnRequest::Peek { keys }),
                Mode::Turn { turn, lost } => {
                    let requests =
                        backend.client.answer_time().smoothed() * 2 * (self.unsent.len() as u32 + 1);
                    let hold_ms =
                        ((HOLD + requests).as_millis() << lost.min(8)).min(HOLD_MAX_MS.into()) as u32;
                    Request::Turn(TurnRequest::Take { turn, hold_ms, keys })
                }
            };
            backend.submit(now, Owner::Part(self.reader, self.parts.len()), request, self.deadline);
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
            Err(Failure::Split) => self.plan(backend, positions),
            Err(failure) => return Err(failure),
        }
        self.send(now, backend);
        Ok(())
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.in_flight == 0
    }

    /// Whether the round is one linearizable read.
    pub(super) const fn is_atomic(&self) -> bool {
        self.parts.len() <= 1 && !matches!(self.mode, Mode::Peek)
    }
}
