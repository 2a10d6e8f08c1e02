//! Delays a leader's writes while a peer or a checkpoint needs time to catch up, or while memory is short.
//!
//! Writes wait in *lanes* by size, each in arrival order, and the lanes share the group's rate equally. A short write
//! therefore never waits for the bytes of long ones. Refusing writes instead would make clients back off exponentially,
//! and starve some.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::keys::Rights;
use haystack_wire::message::client::{Refusal, Request, RequestBody};
use haystack_wire::message::data::Kind;
use haystack_wire::sorted::SortedMap;

use super::Worker;
use crate::group::{Group, Handled, ReplyTo, is_permitted};
use crate::storage::{Journal, LONG_WRITE_BYTES};

/// The interval at which waiting writes are released.
pub(super) const PERIOD: Duration = Duration::from_millis(1);
/// A group accumulates unused credit for at most this long.
const BURST: Duration = Duration::from_millis(50);
/// A write that has waited this long is refused as `Overloaded`.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);
/// The maximum bytes of a queue of writes, however much memory there is.
const BYTES_MAX: u64 = 128 << 20;
/// The longest write of each lane but the last.
const LANE_BYTES: [usize; 3] = [1 << 10, 8 << 10, 64 << 10];
const LANES: usize = LANE_BYTES.len() + 1;
/// The first lane's lowest rate is `tail_transfer` divided by this number of seconds: 128 KiB/s by default. Short writes
/// thus meet their deadlines however little memory a copy has.
const SHORT_RATE_DIVISOR: u64 = 2048;
/// The memory of a waiting write apart from its command.
const WRITE_OVERHEAD: usize = 256;
/// The maximum number of one group's writes that are released in one loop iteration.
const RELEASED_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) to: ReplyTo,
    pub(super) rights: Rights,
    pub(super) request: Request,
    pub(super) since: Instant,
    pub(super) bytes: usize,
}

/// Whether a queue of `queued` bytes can take a write of `bytes`. An empty queue takes any write.
pub(super) fn has_room(queued: usize, bytes: usize, allowance: u64) -> bool {
    queued == 0 || (queued + bytes) as u64 <= allowance.min(BYTES_MAX)
}

#[derive(Debug, Default)]
struct Lane {
    writes: VecDeque<Waiting>,
    /// The bytes that the lane may append now. A large write makes this negative.
    credit: i64,
}

impl Lane {
    fn needs_credit(&self) -> bool {
        !self.writes.is_empty() || self.credit < 0
    }
}

/// Divides the bytes that `rate` allows in the `elapsed` time among the lanes that need them, or else among all.
/// The first lane gets at least `short_rate`.
fn earn(lanes: &mut [Lane; LANES], rate: Option<u64>, short_rate: u64, elapsed: Duration) {
    let Some(rate) = rate else { return lanes.iter_mut().for_each(|lane| lane.credit = i64::MAX) };
    let needy = lanes.iter().filter(|lane| lane.needs_credit()).count();
    let earners = if needy == 0 { LANES } else { needy };
    for (number, lane) in lanes.iter_mut().enumerate() {
        let rate = rate.div_ceil(earners as u64).max(if number == 0 { short_rate } else { 0 });
        let earned = |time: Duration| (u128::from(rate) * time.as_micros()).div_ceil(1_000_000) as i64;
        let income = if needy == 0 || lane.needs_credit() { earned(elapsed) } else { 0 };
        lane.credit = lane.credit.saturating_add(income).min(earned(BURST));
    }
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The groups that have a rate limit or waiting writes, or are congested.
    queues: SortedMap<GroupId, [Lane; LANES]>,
    /// The bytes in each lane, summed over the groups.
    bytes: [usize; LANES],
    released_at: Instant,
}

impl Throttle {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.iter().sum()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.queues.is_empty()).then(|| self.released_at + PERIOD)
    }

    /// Starts throttling the group if it has a rate limit.
    #[inline]
    pub(super) fn watch(&mut self, group: &Group) {
        if group.write_rate().is_some() {
            self.queues.entry(group.id()).or_default();
        }
    }
}

impl Worker {
    /// Submits a request to the local replica. If the result is `NotLeader`, the caller must forward the request.
    #[inline]
    pub(in crate::node) fn handle_request(
        &mut self,
        now: Instant,
        to: ReplyTo,
        rights: Rights,
        request: &Request,
    ) -> Handled {
        if let RequestBody::Command(command) = &request.body
            && (command.len() >= LONG_WRITE_BYTES || self.is_throttled(request.group))
            && Kind::of(command) != Kind::Query
            && self.group(request.group).is_some_and(Group::leads)
            && is_permitted(rights, request)
        {
            let bytes = command.len() + WRITE_OVERHEAD;
            let write = Waiting { to, rights, request: request.clone(), since: now, bytes };
            if self.is_throttled(request.group) {
                return self.delay(write);
            }
            return self.handle_long_write(now, write);
        }
        self.submit(now, to, rights, request)
    }

    #[inline]
    pub(super) fn is_throttled(&self, group: GroupId) -> bool {
        self.throttle.queues.contains_key(&group) || self.log_paused_since().is_some()
    }

    /// Makes the group's writes wait until the next release, and returns how many are waiting.
    #[cfg(test)]
    pub(in crate::node) fn hold_writes(&mut self, group: GroupId) -> usize {
        self.throttle.queues.entry(group).or_default().iter().map(|lane| lane.writes.len()).sum()
    }

    #[cold]
    pub(super) fn delay(&mut self, write: Waiting) -> Handled {
        let lane = LANE_BYTES.partition_point(|longest| *longest < write.bytes);
        if !has_room(self.throttle.bytes[lane], write.bytes, self.allowances.waiting) {
            return self.refuse(write.to, &write.request, Refusal::Overloaded);
        }
        self.throttle.bytes[lane] += write.bytes;
        self.throttle.queues.entry(write.request.group).or_default()[lane].writes.push_back(write);
        Handled::Taken
    }

    /// Starts throttling the groups whose writes exceed the allowances.
    pub(super) fn throttle_congested(&mut self) {
        for (id, group) in self.groups.iter() {
            if self.is_congested(group, LANES - 1) {
                self.throttle.queues.entry(*id).or_default();
            }
        }
    }

    /// Whether a lane must wait for earlier writes to be applied and to reach the disk. The first lane has room
    /// beyond the others, so that they cannot starve it.
    fn is_congested(&self, group: &Group, lane: usize) -> bool {
        let factor = if lane == 0 { 3 } else { 1 };
        let queued = self.journal().map_or(0, Journal::queued_bytes);
        group.leads()
            && group.store().is_some()
            && (group.broadcast().unapplied_bytes() > factor * self.allowances.unapplied
                || queued > factor * (self.allowances.journal / 2))
    }

    /// Submits the waiting writes that their groups' rates allow.
    pub(super) fn release_writes(&mut self, now: Instant) {
        let elapsed = now.saturating_since(std::mem::replace(&mut self.throttle.released_at, now)).min(BURST);
        let mut queues = std::mem::take(&mut self.throttle.queues);
        queues.retain(|id, lanes| {
            let rate = self.group(*id).filter(|group| group.leads()).and_then(Group::write_rate);
            earn(lanes, rate, self.config.limits.tail_transfer / SHORT_RATE_DIVISOR, elapsed);
            for (number, lane) in lanes.iter_mut().enumerate() {
                self.release_from(now, *id, number, lane);
            }
            rate.is_some()
                || lanes.iter().any(|lane| !lane.writes.is_empty())
                || self.group(*id).is_some_and(|group| self.is_congested(group, LANES - 1))
        });
        self.throttle.queues = queues;
    }

    fn release_from(&mut self, now: Instant, id: GroupId, number: usize, lane: &mut Lane) {
        let appended = |worker: &Self| worker.group(id).map_or(0, |group| group.broadcast().appended_bytes());
        for _ in 0..RELEASED_MAX {
            let Some(&Waiting { since, bytes, .. }) = lane.writes.front() else { return };
            // A write waits for at most one pause of the write-ahead log. A long queue is released gradually, because
            // the group refuses writes beyond its limit on undecided entries.
            let is_full = |group: &Group| {
                group.leads() && group.broadcast().unapplied_bytes() > self.config.limits.inflight / 2
                    || self.is_congested(group, number)
                    || number == LANES - 1 && group.would_outrun_copy(now, bytes as u64)
            };
            let must_wait = lane.credit <= 0
                || self.log_paused_since().is_some_and(|paused| paused <= since)
                || self.group(id).is_some_and(is_full);
            if must_wait && now < since + WAIT_MAX {
                return;
            }
            let Some(Waiting { to, rights, request, .. }) = lane.writes.pop_front() else { return };
            self.throttle.bytes[number] -= bytes;
            let before = appended(self);
            if must_wait {
                self.refuse(to, &request, Refusal::Overloaded);
            } else if self.submit(now, to, rights, &request) != Handled::Taken {
                self.refuse(to, &request, Refusal::NotLeader);
            }
            // A retry that is answered from the session's cache appends nothing, and so costs nothing.
            lane.credit -= appended(self).saturating_sub(before) as i64;
        }
    }

    fn log_paused_since(&self) -> Option<Instant> {
        self.journal().and_then(Journal::paused_since)
    }
}
