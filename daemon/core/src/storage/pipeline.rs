//! Spreads reading and rebuilding over the threads that a [`Disk`] offers.
//!
//! *Producers* read files and send items to *consumers*. Each consumer gets its items in order, on one thread at a time.
//! A producer that is too far ahead runs consumers itself, so the pipeline also works if the disk has a single thread, as
//! in the simulator.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use super::disk::Disk;

/// The items that may wait for their consumers, for each thread.
const QUEUED_PER_THREAD: usize = 8;
/// The bytes that may wait, however large the items are.
const QUEUED_BYTES_MAX: u64 = 16 << 20;

pub(super) trait Consumer: Send {
    type Item: Send;

    fn consume(&mut self, item: Self::Item);
}

pub(super) struct Pipeline<'a, C: Consumer> {
    state: Mutex<State<'a, C>>,
    changed: Condvar,
}

struct State<'a, C: Consumer> {
    /// `None` while a thread runs that consumer.
    consumers: Vec<Option<&'a mut C>>,
    /// Items with the numbers of their consumers and their sizes, oldest first.
    queue: VecDeque<(usize, u64, C::Item)>,
    /// The numbers of the producers that have not started.
    unstarted: Range<usize>,
    /// The number of running producers.
    producing: usize,
    threads: usize,
}

type Guard<'g, 'a, C> = MutexGuard<'g, State<'a, C>>;

/// Calls `produce` with each number below `producers`. Returns the results in that order, once all items are consumed.
pub(super) fn run<C: Consumer, R: Send>(
    disk: &mut dyn Disk,
    consumers: &mut [C],
    producers: usize,
    produce: impl Fn(&mut dyn Disk, usize, &Pipeline<'_, C>) -> R + Sync,
) -> Vec<R> {
    let pipeline = Pipeline::new(consumers, producers);
    let results = Mutex::new(Vec::new());
    disk.on_each_thread(&|disk| {
        pipeline.work(|number| {
            let result = produce(disk, number, &pipeline);
            results.lock().unwrap_or_else(PoisonError::into_inner).push((number, result));
        });
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(number, _)| *number);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Calls `task` with each number below `count`, in parallel, and returns the results in that order.
pub(super) fn map<R: Send>(
    disk: &mut dyn Disk,
    count: usize,
    task: impl Fn(&mut dyn Disk, usize) -> R + Sync,
) -> Vec<R> {
    run::<Infallible, R>(disk, &mut [], count, |disk, number, _| task(disk, number))
}

/// The consumer type of a pipeline that has only producers.
impl Consumer for Infallible {
    type Item = Self;

    fn consume(&mut self, item: Self) {
        match item {}
    }
}

impl<'a, C: Consumer> Pipeline<'a, C> {
    fn new(consumers: &'a mut [C], producers: usize) -> Self {
        let consumers = consumers.iter_mut().map(Some).collect();
        let state =
            State { consumers, queue: VecDeque::new(), unstarted: 0..producers, producing: 0, threads: 0 };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Queues an item of this size, and returns when the queue has room for another.
    pub(super) fn send(&self, consumer: usize, bytes: u64, item: C::Item) {
        let mut state = self.lock();
        state.queue.push_back((consumer, bytes, item));
        self.changed.notify_all();
        while state.is_full() {
            state = self.consume_or_wait(state);
        }
    }

    /// Returns when all items that were sent have been consumed.
    pub(super) fn drain(&self) {
        let mut state = self.lock();
        while !state.queue.is_empty() || state.consumers.iter().any(Option::is_none) {
            state = self.consume_or_wait(state);
        }
    }

    /// Runs producers and consumers on this thread, until no work is left to start.
    fn work(&self, mut produce: impl FnMut(usize)) {
        let mut state = self.lock();
        state.threads += 1;
        while !state.unstarted.is_empty() || state.producing > 0 || !state.queue.is_empty() {
            if state.runnable().is_none()
                && let Some(number) = state.unstarted.next()
            {
                state.producing += 1;
                drop(state);
                produce(number);
                state = self.lock();
                state.producing -= 1;
                self.changed.notify_all();
            } else {
                state = self.consume_or_wait(state);
            }
        }
    }

    /// Consumes one item or, if none is runnable, waits for another thread to make progress.
    fn consume_or_wait<'g>(&'g self, mut state: Guard<'g, 'a, C>) -> Guard<'g, 'a, C> {
        let Some((number, _, item)) = state.runnable().and_then(|position| state.queue.remove(position))
        else {
            return self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        };
        let consumer = state.consumers[number].take().expect("a runnable item has an idle consumer");
        drop(state);
        consumer.consume(item);
        let mut state = self.lock();
        state.consumers[number] = Some(consumer);
        self.changed.notify_all();
        state
    }

    fn lock(&self) -> Guard<'_, 'a, C> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C: Consumer> State<'_, C> {
    fn is_full(&self) -> bool {
        self.queue.len() >= QUEUED_PER_THREAD * self.threads
            || self.queue.iter().map(|(_, bytes, _)| bytes).sum::<u64>() >= QUEUED_BYTES_MAX
    }

    /// The position of the oldest item whose consumer is idle.
    fn runnable(&self) -> Option<usize> {
        self.queue.iter().position(|(number, ..)| self.consumers[*number].is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Consumer for Vec<usize> {
        type Item = usize;

        fn consume(&mut self, item: usize) {
            self.push(item);
        }
    }

    #[test]
    fn a_single_thread_delivers_all_items_in_order_through_a_bounded_queue() {
        for producers in 0..4 {
            let mut consumers = vec![Vec::new(); 2 * producers];
            let pipeline = Pipeline::new(&mut consumers, producers);
            let produce = |number| {
                for item in 0..1000 {
                    pipeline.send(2 * number + item % 2, number as u64 * QUEUED_BYTES_MAX / 2, item / 2);
                    assert!(pipeline.lock().queue.len() < if number == 0 { QUEUED_PER_THREAD } else { 2 });
                }
                pipeline.drain();
                assert!(pipeline.lock().queue.is_empty());
            };
            pipeline.work(produce);
            drop(pipeline);
            assert_eq!(consumers, vec![Vec::from_iter(0..500); 2 * producers]);
        }
    }
}
