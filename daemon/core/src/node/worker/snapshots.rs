//! Schedules snapshot work in steps of a few tenths of a millisecond, so that it never delays clients or heartbeats.

use std::time::Duration;

use haystack_memory::{Budget, Share};
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::sorted::SortedMap;
use haystack_wire::time::earliest;

use crate::group::{Group, Sink};
use crate::store::Remains;

/// Target size of a snapshot piece. One piece takes 0.1 ms of processor time to encode and send, and occupies the
/// network for 1 ms at 1 Gbit/s or 1 s at 1 Mbit/s.
const PIECE_BYTES: u64 = 128 << 10;
/// Target size of a piece in an urgent transfer. A busy loop runs few steps, and large values leave few parts to fetch
/// in parallel.
const URGENT_PIECE_BYTES: u64 = 512 << 10;
/// The pause that only defers the next step to the next loop iteration.
const NO_PAUSE: Duration = Duration::from_nanos(1);
/// The minimum size of a snapshot piece, used when the rate limit is very low.
const PIECE_BYTES_MIN: u64 = 4 << 10;
/// Pieces installed per step. One piece is sent per step.
const INSTALLS_MAX: usize = 2;
/// Records and tree nodes of retired replicas freed per step.
const FREES_MAX: usize = 2_000;
/// Pause between steps while clients are active, which leaves them most of the processor.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// Clients count as active for this long after an operation.
const BUSY_FOR: Duration = Duration::from_millis(10);
/// Pause before a full link is tried again.
const FULL_PAUSE: Duration = Duration::from_millis(1);
/// The rate limiter accumulates unused bandwidth for at most this long.
const BURST: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct SnapshotScheduler {
    deadline: Option<Instant>,
    /// The group served last, for round robin.
    last: GroupId,
    garbage: Vec<Remains>,
    /// Covers the states of retired replicas.
    share: Share,
    /// When the memory of the freed states has returned to the kernel.
    pub(super) released_at: Instant,
    limiter: RateLimiter,
    last_client_traffic: Option<Instant>,
}

impl SnapshotScheduler {
    pub(super) fn new(memory: &Budget) -> Self {
        Self {
            deadline: None,
            last: GroupId::default(),
            garbage: Vec::new(),
            share: memory.passing_share(),
            released_at: Instant::ZERO,
            limiter: RateLimiter::default(),
            last_client_traffic: None,
        }
    }

    /// Charges the states of retired replicas to the budget, and returns their size. `exports` is the size of those that
    /// must first be written to quarantine.
    pub(super) fn charge(&mut self, exports: u64) -> u64 {
        self.share.set(exports + self.garbage.iter().map(Remains::bytes).sum::<u64>());
        self.share.bytes()
    }

    pub(super) const fn note_client_traffic(&mut self, now: Instant) {
        self.last_client_traffic = Some(now);
    }

    /// Schedules a step if the group has snapshot work.
    pub(super) fn watch(&mut self, now: Instant, group: &Group) {
        if group.has_pieces() || group.next_puller().is_some() {
            self.schedule(self.next_step(now));
        }
    }

    /// Frees the state of a retired replica incrementally.
    pub(super) fn discard(&mut self, now: Instant, state: Vec<Remains>) {
        self.garbage.extend(state);
        self.schedule(self.next_step(now));
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    /// Does one step, and returns the groups to flush. `rate` is in bytes per second; 0 is unlimited.
    pub(super) fn step(
        &mut self,
        now: Instant,
        groups: &mut SortedMap<GroupId, Group>,
        rate: u64,
        capacity: impl Fn(NodeId) -> Option<usize>,
        outputs: &mut Sink,
    ) -> Vec<GroupId> {
        let next = self.next_step(now);
        self.garbage.pop_if(|state| !state.free(FREES_MAX));
        self.deadline = (!self.garbage.is_empty()).then_some(next);
        let mut touched = Vec::new();
        for group in self.round_robin(groups).filter(|group| group.has_pieces()).take(INSTALLS_MAX) {
            group.take_piece(now, outputs);
            self.last = group.id();
            touched.push(group.id());
            self.schedule(if group.is_transfer_urgent() { now + NO_PAUSE } else { next });
        }
        for group in self.round_robin(groups) {
            let Some(learner) = group.next_puller() else { continue };
            if rate > 0 && self.limiter.paid_until > now {
                self.schedule(self.limiter.paid_until);
                break;
            }
            let room = capacity(learner).map_or(u64::MAX, |room| room as u64);
            if room < 2 * PIECE_BYTES {
                self.schedule(now + FULL_PAUSE);
                continue;
            }
            let most =
                if group.is_transfer_urgent() { URGENT_PIECE_BYTES.min(room / 2) } else { PIECE_BYTES };
            let piece = if rate == 0 { most } else { (rate / 8).clamp(PIECE_BYTES_MIN, most) };
            self.limiter.spend(now, group.serve_piece(now, piece as usize, outputs), rate);
            self.last = group.id();
            touched.push(group.id());
            self.schedule(if group.is_transfer_urgent() { now + NO_PAUSE } else { next });
            break;
        }
        touched
    }

    fn round_robin<'a>(
        &self,
        groups: &'a mut SortedMap<GroupId, Group>,
    ) -> impl Iterator<Item = &'a mut Group> + use<'a> {
        let served = groups.keys().filter(|id| **id <= self.last).count();
        let mut order: Vec<&mut Group> = groups.values_mut().collect();
        order.rotate_left(served);
        order.into_iter()
    }

    fn next_step(&self, now: Instant) -> Instant {
        let is_busy = self.last_client_traffic.is_some_and(|last| now.saturating_since(last) < BUSY_FOR);
        now + if is_busy { BUSY_PAUSE } else { NO_PAUSE }
    }

    fn schedule(&mut self, at: Instant) {
        self.deadline = earliest([self.deadline, Some(at)]);
    }
}

#[derive(Debug, Default)]
struct RateLimiter {
    /// When the next piece may be sent.
    paid_until: Instant,
}

impl RateLimiter {
    fn spend(&mut self, now: Instant, bytes: u64, per_second: u64) {
        if let Some(nanos) = (u128::from(bytes) * 1_000_000_000).checked_div(per_second.into()) {
            let oldest = Instant::from_nanos(now.as_nanos().saturating_sub(BURST.as_nanos() as u64));
            self.paid_until = self.paid_until.max(oldest)
                + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX / 4));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limiter_keeps_to_the_configured_rate_for_any_piece_size() {
        for piece in [4_096, 262_144, 3_000_000] {
            let mut rate = RateLimiter::default();
            let mut given = 0;
            let mut now = Instant::from_nanos(5_000_000_000);
            let end = now + Duration::from_secs(10);
            while now < end {
                if rate.paid_until <= now {
                    rate.spend(now, piece, 1_000_000);
                    given += piece;
                }
                now += Duration::from_millis(1);
            }
            let most = 10_000_000 + 20_000 + piece;
            assert!(given <= most && given >= 9_000_000, "{given} of {most}");
        }
    }

    #[test]
    fn snapshot_work_pauses_while_clients_are_active() {
        let start = Instant::from_nanos(1_000_000_000);
        let mut scheduler = SnapshotScheduler::new(&Budget::default());
        assert!(scheduler.next_step(start) < start + BUSY_PAUSE);
        scheduler.note_client_traffic(start);
        assert_eq!(scheduler.next_step(start), start + BUSY_PAUSE);
        let later = start + BUSY_FOR;
        assert!(scheduler.next_step(later) < later + BUSY_PAUSE, "nobody waits any more");
    }

    #[test]
    fn zero_rate_means_unlimited() {
        let mut rate = RateLimiter::default();
        rate.spend(Instant::ZERO, u64::MAX, 0);
        assert_eq!(rate.paid_until, Instant::ZERO);
    }
}
