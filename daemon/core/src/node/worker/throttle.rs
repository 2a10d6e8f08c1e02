//! Delays a leader's writes while a peer or a checkpoint needs time to catch up.
//!
//! Writes wait in arrival order. Refusing them instead would make clients back off exponentially, and starve some.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::keys::Rights;
use haystack_wire::message::client::{Refusal, Request, RequestBody};
use haystack_wire::message::data::Kind;

use super::Worker;
use crate::group::{Group, Handled, ReplyTo, is_permitted};
use crate::storage::{Journal, LONG_WRITE_BYTES};

/// The interval at which waiting writes are released.
pub(super) const PERIOD: Duration = Duration::from_millis(1);
/// A group accumulates unused credit for at most this long.
const BURST: Duration = Duration::from_millis(50);
/// A write that has waited this long is refused as `Overloaded`.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);
/// The maximum bytes of all waiting writes. Further writes are refused as `Overloaded`.
pub(super) const BYTES_MAX: usize = 128 << 20;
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

#[derive(Debug, Default)]
struct Queue {
    writes: VecDeque<Waiting>,
    /// The bytes that the group may append now. A large write makes this negative.
    credit: i64,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The groups that have a rate limit or waiting writes.
    queues: BTreeMap<GroupId, Queue>,
    bytes: usize,
    released_at: Instant,
}

impl Throttle {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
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
        self.throttle.queues.entry(group).or_default().writes.len()
    }

    #[cold]
    pub(super) fn delay(&mut self, write: Waiting) -> Handled {
        if self.throttle.bytes + write.bytes > BYTES_MAX {
            return self.refuse(write.to, &write.request, Refusal::Overloaded);
        }
        self.throttle.bytes += write.bytes;
        self.throttle.queues.entry(write.request.group).or_default().writes.push_back(write);
        Handled::Taken
    }

    /// Submits the waiting writes that their groups' rates allow.
    pub(super) fn release_writes(&mut self, now: Instant) {
        let elapsed = now.saturating_since(std::mem::replace(&mut self.throttle.released_at, now)).min(BURST);
        let mut queues = std::mem::take(&mut self.throttle.queues);
        queues.retain(|id, queue| {
            let rate = self.group(*id).filter(|group| group.leads()).and_then(Group::write_rate);
            let earned =
                |rate, time: Duration| (u128::from(rate) * time.as_micros()).div_ceil(1_000_000) as i64;
            queue.credit = rate.map_or(i64::MAX, |rate| {
                queue.credit.saturating_add(earned(rate, elapsed)).min(earned(rate, BURST))
            });
            self.release_from(now, *id, queue);
            rate.is_some() || !queue.writes.is_empty()
        });
        self.throttle.queues = queues;
    }

    fn release_from(&mut self, now: Instant, id: GroupId, queue: &mut Queue) {
        let appended = |worker: &Self| worker.group(id).map_or(0, |group| group.broadcast().appended_bytes());
        for _ in 0..RELEASED_MAX {
            let Some(since) = queue.writes.front().map(|write| write.since) else { return };
            // A write waits for at most one pause of the write-ahead log. A long queue is released gradually, because
            // the group refuses writes beyond its limit on undecided entries.
            let is_full = |group: &Group| {
                group.leads() && group.broadcast().unapplied_bytes() > self.config.limits.inflight / 2
            };
            let must_wait = queue.credit <= 0
                || self.log_paused_since().is_some_and(|paused| paused <= since)
                || self.group(id).is_some_and(is_full);
            if must_wait && now < since + WAIT_MAX {
                return;
            }
            let Some(Waiting { to, rights, request, bytes, .. }) = queue.writes.pop_front() else { return };
            self.throttle.bytes -= bytes;
            let before = appended(self);
            if must_wait {
                self.refuse(to, &request, Refusal::Overloaded);
            } else if self.submit(now, to, rights, &request) != Handled::Taken {
                self.refuse(to, &request, Refusal::NotLeader);
            }
            // A retry that is answered from the session's cache appends nothing, and so costs nothing.
            queue.credit -= appended(self).saturating_sub(before) as i64;
        }
    }

    fn log_paused_since(&self) -> Option<Instant> {
        self.journal().and_then(Journal::paused_since)
    }
}
