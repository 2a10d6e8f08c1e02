//! Computes the write rate at which a leader's lagging peers can still catch up
//! (docs/internals/large-partitions.md#copies).
//!
//! The result is a rate, not a quota that the peer's progress refills. Writes therefore keep flowing when a peer stalls.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, NodeId};

use super::replica::Replica;
use super::transfer::Transfer;
use crate::broadcast::Lag;
use crate::mutation::mutated;

/// A copy that has not advanced for this long no longer limits writes.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Writes are not limited for a copy that would take longer than this. The lowest rate spends the whole transfer budget
/// in this time.
const COPY_MAX: Duration = Duration::from_secs(512);
/// The assumed duration of a phase whose speed is not known yet.
const PHASE_GUESS: Duration = Duration::from_secs(4);
/// The shortest period over which a peer's speed is measured.
const SAMPLE: Duration = Duration::from_millis(200);
/// A voter limits writes only if it could replicate `tail_transfer` bytes in this time: 8 MiB/s by default. A slower
/// voter is probably faulty, and the group does not need it.
const VOTER_TIME_MAX: Duration = Duration::from_secs(32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The peer fetches the snapshot at this index.
    Fetching(LogIndex),
    /// The durable peer writes the snapshot at this index to its disk.
    Saving(LogIndex),
    /// The peer receives log entries.
    Replaying,
}

/// A peer's progress within one phase, in bytes.
#[derive(Clone, Copy, Debug)]
struct Progress {
    phase: Phase,
    /// When the measurement began, and the value of `done` at that time.
    began: (Instant, u64),
    done: u64,
    advanced_at: Instant,
    /// Bytes per second, once a whole sample has been taken.
    speed: Option<u64>,
}

impl Progress {
    const fn new(now: Instant, phase: Phase, done: u64) -> Self {
        Self { phase, began: (now, done), done, advanced_at: now, speed: None }
    }

    fn update(&mut self, now: Instant, phase: Phase, done: u64) {
        if phase != self.phase || done < self.began.1 {
            *self = Self::new(now, phase, done);
        } else if done > self.done {
            (self.done, self.advanced_at) = (done, now);
        }
        let elapsed = now.saturating_since(self.began.0);
        if elapsed >= SAMPLE {
            self.speed = Some(per_second(self.done - self.began.1, elapsed));
            // A copy's speed is averaged over the whole phase, whereas replay uses only the latest sample.
            if phase == Phase::Replaying {
                self.began = (now, self.done);
            }
        }
    }

    /// How long the rest of a copy of `size` bytes will take, or `None` if the copy is stalled or too slow.
    fn time_left(&self, now: Instant, size: u64, is_durable: bool) -> Option<Duration> {
        // The size is an estimate, so some work is always assumed to remain.
        let mut left = size.saturating_sub(self.done).max(size / 16);
        if is_durable && matches!(self.phase, Phase::Fetching(_)) {
            left += size;
        }
        let millis = self.speed.map(|speed| left.saturating_mul(1000) / speed.max(1));
        let time = millis.map_or(PHASE_GUESS, Duration::from_millis);
        (now < self.advanced_at + STALLED_AFTER && time <= COPY_MAX).then_some(time)
    }
}

#[derive(Debug, Default)]
pub(super) struct Pacer {
    peers: BTreeMap<NodeId, Progress>,
}

impl Pacer {
    /// Notes that `node` has written `bytes` of its snapshot to disk. Zero means that another checkpoint comes first.
    pub(super) fn on_saving(&mut self, now: Instant, node: NodeId, bytes: u64) {
        if let Some(progress) = self.peers.get_mut(&node)
            && let Phase::Fetching(index) | Phase::Saving(index) = progress.phase
        {
            if bytes == 0 {
                *progress = Progress::new(now, Phase::Saving(index), 0);
            } else {
                progress.update(now, Phase::Saving(index), bytes);
            }
        }
    }

    /// Whether `node` has the whole snapshot, and is making progress in writing it to disk.
    pub(super) fn is_saving(&self, now: Instant, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|progress| {
            matches!(progress.phase, Phase::Saving(_)) && now < progress.advanced_at + STALLED_AFTER
        })
    }

    /// Samples the peers' progress. Returns the bytes of log per second that the leader may append, if there is a limit.
    pub(super) fn review(&mut self, now: Instant, replica: &Replica, transfer: &Transfer) -> Option<u64> {
        let log = &replica.broadcast;
        // A learner must come close to the end of the log before it can vote. A voter only has to stay near enough for
        // a quick failover.
        let tolerated = |lag: &Lag| log.limits().tail_transfer / if lag.is_voter { 8 } else { 256 };
        let behind = || log.lags(now).filter(|lag| lag.needs_snapshot || lag.bytes > tolerated(lag));
        self.peers.retain(|node, _| behind().any(|lag| lag.node == *node));
        let rate = behind().filter_map(|lag| self.rate_for(now, replica, transfer, lag)).min();
        rate.filter(|_| !mutated!(replica, CopyUnpaced))
    }

    fn rate_for(&mut self, now: Instant, replica: &Replica, transfer: &Transfer, lag: Lag) -> Option<u64> {
        let (store, budget) = (replica.store()?, replica.broadcast.tails().transfer);
        let (phase, done) = match lag.needs_snapshot {
            true => (Phase::Fetching(lag.from), transfer.served(lag.node)),
            false => (Phase::Replaying, lag.position),
        };
        let progress = self.peers.entry(lag.node).or_insert(Progress::new(now, phase, done));
        let is_saving = lag.needs_snapshot && progress.phase == Phase::Saving(lag.from);
        if !is_saving {
            progress.update(now, phase, done);
        }
        let rate_min = per_second(budget, COPY_MAX).max(1);
        if !lag.needs_snapshot {
            let speed = progress.speed?;
            let voter_min = per_second(replica.broadcast.limits().tail_transfer, VOTER_TIME_MAX);
            return match lag.is_voter {
                true => (speed > voter_min).then_some(speed / 4 * 3),
                false => Some(speed / 2).filter(|rate| *rate >= rate_min),
            };
        }
        let used = if is_saving { lag.bytes } else { lag.bytes.max(store.snapshot_overlay_bytes()) };
        if used <= budget / 8 {
            return None;
        }
        // The last eighth of the budget absorbs errors of the estimate. If the overlay grows faster than the log, as
        // when short values replace long ones, each byte of log uses more than a byte of the budget.
        let room = (budget / 8 * 7).saturating_sub(used).saturating_mul(lag.bytes) / used;
        let time = progress.time_left(now, store.snapshot_bytes(), lag.node.is_durable())?;
        Some(per_second(room, time).max(rate_min))
    }
}

fn per_second(bytes: u64, time: Duration) -> u64 {
    bytes.saturating_mul(1000) / (time.as_millis() as u64).max(1)
}
