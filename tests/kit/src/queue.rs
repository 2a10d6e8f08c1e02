//! The event queue and its virtual clock.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// An event with its time in nanoseconds, and an insertion number that breaks ties.
#[derive(Clone, Copy, Debug)]
struct Entry<E> {
    at: u64,
    order: u64,
    event: E,
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}

impl<E> Eq for Entry<E> {}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// Events ordered by time, then by insertion. The clock starts at zero and advances as events are taken.
#[derive(Debug)]
pub struct Queue<E> {
    heap: BinaryHeap<Reverse<Entry<E>>>,
    scheduled: u64,
    now: u64,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), scheduled: 0, now: 0 }
    }
}

impl<E> Queue<E> {
    /// The time of the next event.
    pub fn next_time(&self) -> Option<u64> {
        self.heap.peek().map(|entry| entry.0.at)
    }

    /// The current time.
    pub const fn now(&self) -> u64 {
        self.now
    }

    /// Schedules an event; one in the past happens now.
    pub fn push(&mut self, at: u64, event: E) {
        let order = self.scheduled;
        self.scheduled += 1;
        self.heap.push(Reverse(Entry { at: at.max(self.now), order, event }));
    }

    /// Takes the next event due by `until`, and advances the clock to that event's time. If there is none, advances the
    /// clock to `until`.
    pub fn pop(&mut self, until: u64) -> Option<E> {
        match self.heap.peek() {
            Some(Reverse(entry)) if entry.at <= until => {
                let Reverse(entry) = self.heap.pop()?;
                self.now = entry.at;
                Some(entry.event)
            }
            _ => {
                self.now = self.now.max(until);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pop_by_time_then_insertion_order() {
        let mut queue = Queue::default();
        queue.push(5, 'c');
        queue.push(3, 'a');
        queue.push(3, 'b');
        queue.push(9, 'd');
        let taken: String = std::iter::from_fn(|| queue.pop(8)).collect();
        assert_eq!((taken.as_str(), queue.now()), ("abc", 8));
        queue.push(1, 'e');
        assert_eq!((queue.pop(8), queue.now()), (Some('e'), 8));
    }
}
