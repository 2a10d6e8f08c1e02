//! Keeps long writes in a queue ahead of the log, where short ones can overtake them.
//!
//! All groups share the node's links and write-ahead log, which are FIFO. A short write therefore waits for every byte that
//! any leader has appended before it.
//!
//! Commands of 32 KiB or more are therefore appended at a pace that delays shorter ones by only about 10 ms. They also
//! wait while a checkpoint, or the preparation of the log's next segment, is behind.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex};
use haystack_wire::message::client::{Refusal, RequestBody};
use haystack_wire::message::envelope::Envelope;

use super::Worker;
use super::throttle::{PERIOD, WAIT_MAX, Waiting, has_room};
use crate::group::{Group, Handled};
use crate::storage::Journal;

/// The bounds of the window. The smallest holds two parts of a large commit.
const WINDOW_MIN: u64 = 512 << 10;
const WINDOW_MAX: u64 = 64 << 20;
/// The queueing delay that long writes may cause.
const DELAY_TARGET: Duration = Duration::from_millis(10);
/// A write that is this late no longer counts, so that a group without a majority does not block the others.
const LATE_MAX: Duration = Duration::from_millis(250);
/// While the disk's background work is behind, one write is still appended at this interval.
const HOLD_MAX: Duration = Duration::from_millis(100);

/// A long write that is appended but not decided.
#[derive(Debug)]
struct Flight {
    group: GroupId,
    end: LogIndex,
    bytes: u64,
    /// When the write is decided unless it meets a queue longer than [`DELAY_TARGET`].
    due: Instant,
}

#[derive(Debug)]
pub(super) struct LongWrites {
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    flights: Vec<Flight>,
    /// No write is appended while the flights have this many bytes.
    window: u64,
    /// Whether the last appended write filled the window.
    was_full: bool,
    appended_at: Instant,
    next_release: Instant,
}

impl Default for LongWrites {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            flights: Vec::new(),
            window: WINDOW_MIN,
            was_full: false,
            appended_at: Instant::ZERO,
            next_release: Instant::ZERO,
        }
    }
}

impl LongWrites {
    pub(super) const fn bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.waiting.is_empty()).then_some(self.next_release)
    }

    /// Ends the group's flights that are decided.
    #[inline]
    pub(super) fn watch(&mut self, now: Instant, group: &Group) {
        if !self.flights.is_empty() {
            self.land(now, |flight| flight.group == group.id() && flight.end <= group.broadcast().decided());
        }
    }

    /// Ends flights, and adapts the window to their delay. It grows only while it holds writes back.
    #[inline(never)]
    fn land(&mut self, now: Instant, has_ended: impl Fn(&Flight) -> bool) {
        let is_limiting = !self.waiting.is_empty() && self.was_full;
        for flight in self.flights.extract_if(.., |flight| has_ended(flight)) {
            if now > flight.due {
                self.window = self.window.saturating_sub(flight.bytes / 2).max(WINDOW_MIN);
            } else if is_limiting {
                self.window = (self.window + flight.bytes / 4).min(WINDOW_MAX);
            }
            self.next_release = now;
        }
    }

    fn has_room(&self) -> bool {
        self.flights.iter().map(|flight| flight.bytes).sum::<u64>() < self.window
    }

    fn take_off(&mut self, now: Instant, flight: Flight) {
        self.flights.push(flight);
        self.was_full = !self.has_room();
        self.appended_at = now;
    }
}

impl Worker {
    /// Submits or queues a permitted long write for a group that this node leads.
    #[inline(never)]
    pub(super) fn handle_long_write(&mut self, now: Instant, write: Waiting) -> Handled {
        // A latch would expire in the queue, and the writers of its keys wait for this commit.
        let has_latch = matches!(&write.request.body, RequestBody::Command(command)
            if Envelope::open(command).is_some_and(|envelope| envelope.options.latch.is_some()));
        if self.may_append_long(now) && self.long_writes.waiting.is_empty() || has_latch {
            return self.append_long(now, write);
        }
        // A client resends a write that waits for long. Appending both copies would lengthen the wait further.
        let is_copy = |other: &&mut Waiting| {
            (other.to.handle, other.request.group) == (write.to.handle, write.request.group)
                && other.request.body == write.request.body
        };
        let refused = if let Some(earlier) = self.long_writes.waiting.iter_mut().find(is_copy) {
            std::mem::replace(earlier, Waiting { since: earlier.since, ..write })
        } else if !has_room(self.long_writes.waiting_bytes, write.bytes, self.allowances.long_waiting) {
            write
        } else {
            self.long_writes.waiting_bytes += write.bytes;
            self.long_writes.waiting.push_back(write);
            return Handled::Taken;
        };
        self.refuse(refused.to, &refused.request, Refusal::Overloaded)
    }

    /// Submits the waiting long writes that the window and the disk allow.
    pub(super) fn release_long_writes(&mut self, now: Instant) {
        loop {
            let may_append = self.may_append_long(now);
            let is_due = |write: &mut Waiting| may_append || now >= write.since + WAIT_MAX;
            let Some(write) = self.long_writes.waiting.pop_front_if(is_due) else { break };
            self.long_writes.waiting_bytes -= write.bytes;
            let to = write.to;
            let request = write.request.clone();
            if !may_append {
                self.refuse(to, &request, Refusal::Overloaded);
            } else if self.append_long(now, write) != Handled::Taken {
                self.refuse(to, &request, Refusal::NotLeader);
            }
        }
        self.long_writes.next_release = now + PERIOD;
    }

    fn may_append_long(&mut self, now: Instant) -> bool {
        self.long_writes.land(now, |flight| now > flight.due + LATE_MAX);
        self.long_writes.has_room()
            && (now >= self.long_writes.appended_at + HOLD_MAX
                || !self.journal().is_some_and(Journal::holds_long_writes))
    }

    fn append_long(&mut self, now: Instant, write: Waiting) -> Handled {
        let id = write.request.group;
        let Some(before) = self.group(id).map(|group| group.broadcast().appended_bytes()) else {
            return Handled::NotLeader(None);
        };
        if self.is_throttled(id) {
            return self.delay(write);
        }
        let handled = self.submit(now, write.to, write.rights, &write.request);
        if let Some(group) = self.group(id)
            && let bytes @ 1.. = group.broadcast().appended_bytes().saturating_sub(before)
        {
            // The time that a commit takes on an idle path is no queueing, and must not shrink the window.
            let idle = group.min_rtt() + self.journal().map_or(Duration::ZERO, Journal::fastest_sync);
            let end = group.broadcast().len();
            let due = now + 2 * idle + DELAY_TARGET;
            self.long_writes.take_off(now, Flight { group: id, end, bytes, due });
        }
        handled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the window, and decides all writes after `delay`. Returns the new window.
    fn round(writes: &mut LongWrites, delay: Duration) -> u64 {
        let now = writes.next_release;
        while writes.has_room() {
            let flight =
                Flight { group: GroupId(1), end: LogIndex::ZERO, bytes: 256 << 10, due: now + DELAY_TARGET };
            writes.take_off(now, flight);
        }
        writes.land(now + delay, |_| true);
        writes.window
    }

    #[test]
    fn window_grows_while_it_limits_punctual_writes_and_shrinks_when_they_are_late() {
        use haystack_wire::ids::HistoryId;
        use haystack_wire::keys::Rights;
        use haystack_wire::message::client::Request;

        let mut writes = LongWrites::default();
        assert_eq!(round(&mut writes, DELAY_TARGET), WINDOW_MIN, "no write waits");
        let body = RequestBody::Command(bytes::Bytes::new());
        let request = Request { id: 1, group: GroupId(1), history: HistoryId(0), body };
        let (to, since) = Default::default();
        writes.waiting.push_back(Waiting { to, rights: Rights::ALL, request, since, bytes: 0 });
        assert_eq!((0..30).map(|_| round(&mut writes, DELAY_TARGET)).max(), Some(WINDOW_MAX));
        assert_eq!(round(&mut writes, 2 * DELAY_TARGET), WINDOW_MAX / 2);
        assert_eq!((0..10).map(|_| round(&mut writes, 2 * DELAY_TARGET)).min(), Some(WINDOW_MIN));
    }
}
