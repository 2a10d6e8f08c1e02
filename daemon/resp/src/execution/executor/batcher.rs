//! Collects the units of many connections, so that they take one commit or one read: *group commit*.
//!
//! A unit waits in a [`Queue`] until the end of the loop iteration, and for as long as the queue's running batches *hold* it
//! back. A lone unit therefore starts at once, and batches grow with the load.
//!
//! One unit can delay or fail the others of its batch. A batch therefore gives up early, and after a failure without effect
//! its units run alone. So do all others of its kind for a while, since the cause may last, as a lock or a watch does.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::sorted::{BoundedKey, SortedMap};

use super::Executor;
use super::states::{BatchKind, Queue, WaitFor};
use crate::execution::backend::{Backend, ConnectionId};
use crate::execution::unit::Unit;

struct Policy {
    /// The longest time for which a running batch holds back its queue.
    hold: Duration,
    /// A queue waits while this many of its batches hold it back.
    holders: usize,
    /// A queue with this many commands starts at once.
    steps_max: usize,
    /// How long units run alone after a batch has failed.
    pause: Duration,
}

fn policy(backend: &Backend, kind: BatchKind) -> Policy {
    let ms = Duration::from_millis;
    match kind {
        BatchKind::Read => Policy { hold: backend.timeout, holders: 2, steps_max: 1024, pause: ms(2000) },
        BatchKind::Optimistic => Policy { hold: ms(1), holders: 1, steps_max: usize::MAX, pause: ms(100) },
        // A transaction needs three answers if it does not wait. One that started earlier would meet its locks.
        BatchKind::Transaction => {
            let hold = (backend.client.answer_time().smoothed() * 6).min(ms(100));
            Policy { hold, holders: 1, steps_max: usize::MAX, pause: ms(500) }
        }
    }
}

/// Each partition has at most two queues, and reads have one more.
impl BoundedKey for Queue {}

#[derive(Debug, Default)]
struct Waiting {
    /// In order of arrival. Some may have been cancelled since.
    owners: Vec<ConnectionId>,
    steps: usize,
    /// See [`Policy::holders`].
    holders: usize,
}

#[derive(Debug)]
struct Hold {
    batch: u64,
    queue: Queue,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Batcher {
    waiting: SortedMap<Queue, Waiting>,
    /// Oldest first.
    holds: Vec<Hold>,
    /// By [`BatchKind`].
    paused_until: [Instant; 3],
}

impl Batcher {
    /// Whether units may form batches of this kind.
    pub(super) fn is_open(&self, backend: &Backend, kind: BatchKind) -> bool {
        // A transaction has room for only one post of notifications.
        self.paused_until[kind as usize] <= backend.now
            && !(kind == BatchKind::Transaction && backend.audience.classes().covers_commands())
    }

    /// Makes units run alone after a batch has failed, including those that are waiting.
    pub(super) fn pause(&mut self, backend: &Backend, kind: BatchKind) {
        self.paused_until[kind as usize] = backend.now + policy(backend, kind).pause;
        self.holds.retain(|hold| hold.queue.kind != kind);
    }

    /// Ends a batch's hold, if it has one.
    pub(super) fn release(&mut self, batch: u64) {
        self.holds.retain(|hold| hold.batch != batch);
    }

    /// Each queue with waiting units, and when they start.
    fn start_times(&self) -> impl Iterator<Item = (Queue, Instant)> {
        self.waiting.iter().map(|(&queue, waiting)| {
            let hold = self.holds.iter().filter(|hold| hold.queue == queue).nth_back(waiting.holders - 1);
            (queue, hold.map_or(Instant::ZERO, |hold| hold.until))
        })
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.start_times().map(|(_, at)| at).min()
    }
}

impl Executor {
    /// Whether pipelined reads across partitions run in batches.
    pub(crate) fn batches_reads(&self, backend: &Backend) -> bool {
        self.batcher.is_open(backend, BatchKind::Read)
    }

    pub(super) fn add_to_batch(&mut self, backend: &mut Backend, unit: Unit, queue: Queue) {
        let Policy { holders, steps_max, .. } = policy(backend, queue.kind);
        let waiting = self.batcher.waiting.entry(queue).or_insert(Waiting { holders, ..Waiting::default() });
        waiting.owners.push(unit.owner);
        waiting.steps += unit.steps.len();
        self.states.wait(unit, WaitFor::Batch(queue));
        if waiting.steps >= steps_max {
            self.start_queue(backend, queue);
        }
    }

    pub(super) fn start_due_batches(&mut self, backend: &mut Backend) {
        let due = self.batcher.start_times().filter(|(_, at)| *at <= backend.now);
        for (queue, _) in Vec::from_iter(due) {
            self.start_queue(backend, queue);
        }
    }

    /// Starts all units of a queue, in as many batches as they need.
    fn start_queue(&mut self, backend: &mut Backend, queue: Queue) {
        let owners = self.batcher.waiting.remove(&queue).unwrap_or_default().owners;
        let is_here = |wait: &WaitFor| matches!(wait, WaitFor::Batch(it) if *it == queue);
        let mut units = Vec::with_capacity(owners.len());
        units.extend(owners.into_iter().filter_map(|owner| self.states.take_if(owner, is_here)));
        if !self.batcher.is_open(backend, queue.kind) {
            return units.into_iter().for_each(|unit| self.retry(backend, unit));
        }
        while !units.is_empty() {
            let id = self.next_id();
            // The hold comes first, since a batch may end as it starts.
            let until = backend.now + policy(backend, queue.kind).hold;
            self.batcher.holds.push(Hold { batch: id, queue, until });
            match queue.kind {
                BatchKind::Read => self.start_reads(backend, id, std::mem::take(&mut units), true),
                BatchKind::Optimistic => self.start_grouped_optimistic(backend, id, &mut units),
                BatchKind::Transaction => self.start_grouped_transaction(backend, id, &mut units),
            }
        }
    }
}
