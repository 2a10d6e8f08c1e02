//! Computes the write rate at which a leader's lagging peers can still catch up.
//!
//! The result is a rate, not a quota that the peer's progress refills. Writes therefore keep flowing when a peer stalls.
//!
//! A copy restarts if the log since its snapshot exceeds the transfer budget, or if the snapshot's *overlay* (the old
//! values of records that have changed since) does. The leader therefore limits writes to the unused budget, divided by
//! the time that the copy still needs. It also slows writes for a learner that is catching up, and for a voter that is
//! far behind, which keeps a failover short. Reads are never delayed.
//!
//! With the default budget, the rate is at least 512 KiB/s. A group that has all its voters keeps 8 MiB/s while
//! `snapshot_rate` caps a move, so that move may not finish until the writes ease or the cap is raised.
//!
//! A voter in a less preferred zone than its leader's falls behind instead, while a majority keeps up without it. So does a
//! learner, if that majority lies in better zones than its own. Their copies may then not finish until the writes ease.
//!
//! A backup slows writes by the same rule, with a budget of its own (`backups/pacing.rs`).

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, NodeId};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::sorted::SortedMap;

use super::replica::Replica;
use super::transfer::Transfer;
use crate::broadcast::Lag;
use crate::mutation::mutated;

/// A copy that has not advanced for this long no longer limits writes.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Writes are not limited for a copy that would take longer than this. The lowest rate spends the whole transfer budget
/// in this time.
pub(super) const COPY_MAX: Duration = Duration::from_secs(512);
/// The assumed duration of a phase whose speed is not known yet.
pub(super) const PHASE_GUESS: Duration = Duration::from_secs(4);
/// The shortest period over which a peer's speed is measured.
const SAMPLE: Duration = Duration::from_millis(200);
/// A voter limits writes only if it could replicate the [`scale`] in this time: 8 MiB/s by default. A slower
/// voter is probably faulty, and the group does not need it.
const VOTER_TIME_MAX: Duration = Duration::from_secs(32);
/// A voter is *slow* while it limits writes to less than the [`scale`] in this time: 32 MiB/s by default.
const SLOW_VOTER_TIME: Duration = Duration::from_secs(8);
/// The total time for which a slow voter may limit writes.
const SLOW_VOTER_TIMEOUT: Duration = Duration::from_secs(30);
/// That total is forgotten once the slow voter has not limited writes for this long.
const SLOW_VOTER_MEMORY: Duration = Duration::from_secs(600);
/// During a move that `snapshot_rate` caps, the lowest rate spends the transfer budget in this time: 8 MiB/s by default.
const CAPPED_MOVE_TIME: Duration = Duration::from_secs(32);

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
            self.done = done;
            self.advanced_at = now;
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

/// How long slow voters have limited writes. This outlasts [`Progress`], because a paced voter keeps catching up and
/// falling behind again.
#[derive(Debug, Default)]
struct SlowVoters {
    /// Each voter's total time, and when that total last grew.
    totals: SortedMap<NodeId, (Duration, Instant)>,
    reviewed_at: Instant,
    /// The time between the last two reviews.
    interval: Duration,
}

impl SlowVoters {
    fn begin_review(&mut self, now: Instant) {
        self.interval = now.saturating_since(self.reviewed_at).min(STALLED_AFTER);
        self.reviewed_at = now;
        self.totals.retain(|_, (_, at)| now < *at + SLOW_VOTER_MEMORY);
    }

    /// Whether a slow voter may still limit writes. Only replay uses up its time, so that a returning voter gets its
    /// copy. Once the time is used up, copies are not paced either: they would limit writes even more than replay did.
    fn may_limit(&mut self, node: NodeId, is_replaying: bool) -> bool {
        let total = self.totals.get(&node).map_or(Duration::ZERO, |(total, _)| *total);
        let has_time = total < SLOW_VOTER_TIMEOUT;
        if has_time && is_replaying {
            self.totals.insert(node, (total + self.interval, self.reviewed_at));
        }
        has_time
    }
}

#[derive(Debug, Default)]
pub(super) struct Pacer {
    peers: SortedMap<NodeId, Progress>,
    slow_voters: SlowVoters,
    /// The cluster's replication factor.
    degree: u32,
    /// Whether `snapshot_rate` is set.
    is_capped: bool,
    has_stalled: bool,
    /// The ranks of the holders' zones, where they are above 0.
    pub(super) ranks: SortedMap<NodeId, usize>,
}

impl Pacer {
    pub(super) const fn on_map(&mut self, map: &PartitionMap) {
        self.degree = map.degree;
        self.is_capped = map.settings.snapshot_rate != 0;
    }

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

    /// Whether peers lagged at the last review, and none of them advanced.
    pub(super) const fn has_stalled(&self) -> bool {
        self.has_stalled
    }

    /// Samples the peers' progress. Returns the bytes of log per second that the leader may append, if there is a limit.
    pub(super) fn review(&mut self, now: Instant, replica: &Replica, transfer: &Transfer) -> Option<u64> {
        let log = &replica.broadcast;
        // A learner must come close to the end of the log before it can vote. A voter only has to stay near enough for
        // a quick failover.
        let tolerated = |lag: &Lag| scale(replica) / if lag.is_voter { 8 } else { 256 };
        let behind = || log.lags(now).filter(|lag| lag.needs_snapshot || lag.bytes > tolerated(lag));
        self.peers.retain(|node, _| behind().any(|lag| lag.node == *node));
        self.slow_voters.begin_review(now);
        let keeps_up = |node: NodeId| replica.responds(node) && !behind().any(|lag| lag.node == node);
        let rates = behind().filter_map(|lag| {
            let rate = self
                .rate_for(now, replica, transfer, lag)
                .filter(|_| !self.is_distant(replica, lag, &keeps_up))?;
            let is_slow = lag.is_voter && rate < per_second(scale(replica), SLOW_VOTER_TIME);
            (!is_slow || self.slow_voters.may_limit(lag.node, !lag.needs_snapshot)).then_some(rate)
        });
        let rate = rates.min();
        let advanced_at = self.peers.values().map(|progress| progress.advanced_at).max();
        self.has_stalled = advanced_at.is_some_and(|at| now >= at + STALLED_AFTER);
        rate.filter(|_| !mutated!(replica, CopyUnpaced))
    }

    /// Whether a peer falls behind instead of slowing writes down.
    fn is_distant(&self, replica: &Replica, lag: Lag, keeps_up: &dyn Fn(NodeId) -> bool) -> bool {
        let is_nearer = |node: &NodeId| self.ranks.get(node) < self.ranks.get(&lag.node);
        let others =
            replica.replicas().iter().filter(|node| keeps_up(**node) && (lag.is_voter || is_nearer(node)));
        is_nearer(&replica.me)
            && 2 * others.count() > replica.replicas().len()
            && !mutated!(replica, DistantReplicaPaces)
    }

    /// The lowest write rate during a copy. A group that has all its voters is in no danger, so its writes take priority
    /// over a copy that an administrator has slowed down.
    fn copy_floor(&self, budget: u64, healthy_voters: usize) -> u64 {
        let is_capped_move = self.is_capped && healthy_voters >= self.degree as usize;
        per_second(budget, if is_capped_move { CAPPED_MOVE_TIME } else { COPY_MAX }).max(1)
    }

    fn rate_for(&mut self, now: Instant, replica: &Replica, transfer: &Transfer, lag: Lag) -> Option<u64> {
        let store = replica.store()?;
        let budget = replica.broadcast.tails().transfer;
        let (phase, done) = match lag.needs_snapshot {
            true => (Phase::Fetching(lag.from), transfer.serving.served(lag.node)),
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
            let voter_min = per_second(scale(replica), VOTER_TIME_MAX);
            return match lag.is_voter {
                true => (speed > voter_min).then_some(speed / 4 * 3),
                false => Some(speed / 2).filter(|rate| *rate >= rate_min),
            };
        }
        let used = if is_saving { lag.bytes } else { lag.bytes.max(store.overlays().snapshot_bytes()) };
        if used <= budget / 8 {
            return None;
        }
        // The last eighth of the budget absorbs errors of the estimate. If the overlay grows faster than the log, as
        // when short values replace long ones, each byte of log uses more than a byte of the budget.
        let room = (budget / 8 * 7).saturating_sub(used).saturating_mul(lag.bytes) / used;
        let time = progress.time_left(now, store.snapshot_bytes(), lag.node.is_durable())?;
        let lacks_state =
            |node| replica.broadcast.lags(now).any(|lag| lag.node == node && lag.needs_snapshot);
        let healthy =
            replica.replicas().iter().filter(|node| replica.responds(**node) && !lacks_state(**node));
        Some(per_second(room, time).max(self.copy_floor(budget, healthy.count())))
    }
}

/// The bytes against which lags and speeds are judged. With little memory, a peer must be helped at a smaller lag.
fn scale(replica: &Replica) -> u64 {
    replica.broadcast.limits().tail_transfer.min(replica.broadcast.tails().transfer)
}

pub(super) fn per_second(bytes: u64, time: Duration) -> u64 {
    bytes.saturating_mul(1000) / (time.as_millis() as u64).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTER: NodeId = NodeId([1; 16]);

    /// The seconds, out of `seconds`, in which a slow voter limits writes. The voter lags in every other second.
    fn limited(voters: &mut SlowVoters, seconds: u64, is_replaying: bool) -> usize {
        let limits = |second: &u64| {
            voters.begin_review(voters.reviewed_at + Duration::from_secs(1));
            second & 1 == 0 && voters.may_limit(VOTER, is_replaying)
        };
        (0..seconds).filter(limits).count()
    }

    #[test]
    fn slow_voter_limits_writes_for_a_bounded_time_even_if_it_keeps_catching_up() {
        let mut voters = SlowVoters::default();
        assert_eq!(limited(&mut voters, 200, false), 100, "the first copy is paced throughout");
        assert_eq!(limited(&mut voters, 300, true), 30);
        assert_eq!(limited(&mut voters, 300, false), 0);
        assert_eq!(limited(&mut voters, 300, true), 30, "the voter gets another chance");
    }

    #[test]
    fn only_a_capped_move_raises_the_lowest_write_rate() {
        let floor = |is_capped, voters| {
            Pacer { degree: 3, is_capped, ..Pacer::default() }.copy_floor(256 << 20, voters)
        };
        assert_eq!([floor(true, 3), floor(true, 2), floor(false, 3)], [8 << 20, 512 << 10, 512 << 10]);
    }
}
