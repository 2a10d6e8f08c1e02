//! Background work on popped elements: puts back the undelivered ones, and clears and renews unacknowledged deliveries
//! (daemon/commands/src/unacked.rs).
//!
//! Deliveries are cleared and requeued in batches per queue. Both steps act only on rows that still exist, so they can
//! be repeated, and can race with each other.
//!
//! The gateway's *delivery lease* is the version of the key that holds its deliveries, which it changes every 3 s. Any daemon
//! requeues the deliveries whose version has not changed for 10 s (`orphans.rs`). Unlike a key with a time to live, such a
//! lease needs no memory in a full store, and no second partition. A lease that expires wrongly causes only duplicates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Answer;
use haystack_commands::context::Context;
use haystack_commands::limits::BULK_READ_ROWS_MAX;
use haystack_commands::protocol::Reply;
use haystack_commands::unacked::{Element, Settle, Task, queue_of};
use haystack_wire::Instant;

use crate::execution::backend::{Backend, ConnectionId, Failure, Outcome, Owner, UncertainWrite};
use crate::execution::executor::Executor;
use crate::execution::threads::Thread;
use crate::execution::unit::{Done, Step, Unit};

/// The units of this module use these IDs, which no connection reaches.
const OWNERS: Range<u64> = 1 << 62..1 << 63;
/// How often a gateway renews the delivery lease while it holds deliveries.
const RENEWAL_PERIOD: Duration = Duration::from_secs(3);
/// Deliveries are cleared after this delay, so that many share a commit.
const CLEAR_DELAY: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The most elements in one step.
const BATCH_MAX: usize = 1024;
/// After a refusal, which the elements' size may have caused, a step takes this many times fewer.
const BATCH_DIVISOR: usize = 8;

/// The elements of one reply, until they count as delivered.
#[derive(Debug)]
pub(crate) enum Popped {
    /// The queue's key, and the only copy of the elements.
    Unstored(Bytes, Vec<Element>),
    /// The key of the deliveries, and their numbers.
    Unacked(Bytes, Range<u64>),
}

impl Popped {
    /// Copies the key and the elements, which would otherwise keep a whole request and response alive.
    pub(crate) fn unstored(queue: &[u8], mut elements: Vec<Element>) -> Self {
        elements.iter_mut().for_each(|element| element.value = Bytes::copy_from_slice(&element.value));
        Self::Unstored(Bytes::copy_from_slice(queue), elements)
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Unstored(key, elements) => {
                    key.len() + elements.iter().map(Element::bytes).sum::<usize>()
                }
                Self::Unacked(key, _) => key.len(),
            }
    }
}

/// The work on one key. It has one step in flight at most.
#[derive(Debug, Default)]
struct Chore {
    /// A key of deliveries if `has_unacked`, and otherwise the queue's key.
    key: Bytes,
    has_unacked: bool,
    /// Whether all deliveries must be requeued, because their gateway's delivery lease has expired.
    is_orphaned: bool,
    /// The number of replies whose deliveries connections still hold.
    held: usize,
    tasks: VecDeque<Task>,
    running: Option<Vec<Task>>,
    /// The running step's commit, while its outcome is unknown.
    uncertain: Option<UncertainWrite>,
    batch: usize,
    due: Option<Instant>,
}

const fn bytes_of(task: &Task) -> usize {
    if let Task::PutBack(element) = task { element.bytes() } else { size_of::<Task>() }
}

#[derive(Debug, Default)]
pub(crate) struct Returns {
    chores: BTreeMap<ConnectionId, Chore>,
    owners: BTreeMap<Bytes, ConnectionId>,
    timers: BTreeSet<(Instant, ConnectionId)>,
    chores_created: u64,
    last_delivery: u64,
    /// The memory of the unfinished tasks.
    bytes: usize,
    /// The number of elements that were put back.
    pub(crate) requeued: u64,
}

impl Returns {
    pub(crate) fn new(thread: Thread) -> Self {
        Self { chores_created: thread.first_id(), ..Self::default() }
    }

    pub(crate) fn owns(id: ConnectionId) -> bool {
        OWNERS.contains(&id.0)
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.bytes == 0
    }

    /// The memory of the unfinished tasks.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reserves enough delivery numbers for any pop, and returns the first.
    pub(crate) const fn reserve_deliveries(&mut self) -> u64 {
        self.last_delivery += BULK_READ_ROWS_MAX;
        self.last_delivery
    }

    /// Finds or creates a key's chore, and makes it run by `due` unless it is running.
    fn schedule(&mut self, key: &Bytes, has_unacked: bool, due: Instant) -> &mut Chore {
        let id = self.owners.get(key).copied().unwrap_or(ConnectionId(OWNERS.start + self.chores_created));
        let chore = self.chores.entry(id).or_insert_with(|| {
            let key = Bytes::copy_from_slice(key);
            self.chores_created += 1;
            self.owners.insert(key.clone(), id);
            Chore { key, has_unacked, batch: BATCH_MAX, ..Chore::default() }
        });
        if chore.running.is_none() && chore.due.is_none_or(|old| due < old) {
            if let Some(old) = chore.due.replace(due) {
                self.timers.remove(&(old, id));
            }
            self.timers.insert((due, id));
        }
        chore
    }

    /// Keeps a pop's deliveries alive until [`Self::clear`] or [`Self::put_back`] is called for them.
    pub(crate) fn hold(&mut self, now: Instant, key: &Bytes) {
        self.schedule(key, true, now + RENEWAL_PERIOD).held += 1;
    }

    /// Forgets elements that were delivered.
    pub(crate) fn clear(&mut self, now: Instant, popped: Popped) {
        let Popped::Unacked(key, unacked) = popped else { return };
        self.bytes += unacked.clone().count() * size_of::<Task>();
        let chore = self.schedule(&key, true, now + CLEAR_DELAY);
        chore.held -= 1;
        unacked.for_each(|delivery| chore.tasks.push_front(Task::Clear(delivery)));
    }

    /// Returns elements to their queue, in their old order.
    pub(crate) fn put_back(&mut self, now: Instant, popped: Popped) {
        let (key, has_unacked, tasks): (_, _, Vec<_>) = match popped {
            Popped::Unstored(key, elements) => {
                (key, false, elements.into_iter().map(Task::PutBack).collect())
            }
            Popped::Unacked(key, unacked) => (key, true, unacked.map(Task::Requeue).collect()),
        };
        self.bytes += tasks.iter().map(bytes_of).sum::<usize>();
        let chore = self.schedule(&key, has_unacked, now);
        chore.held -= usize::from(has_unacked);
        chore.tasks.extend(tasks.into_iter().rev());
    }

    /// Requeues all deliveries in a key whose delivery lease has expired, unless this gateway is working on that key.
    pub(super) fn recover(&mut self, now: Instant, key: &Bytes) {
        if !self.owners.contains_key(key) && queue_of(key).is_some() {
            self.schedule(key, true, now).is_orphaned = true;
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Starts the steps that are due.
    pub(crate) fn run(
        &mut self,
        now: Instant,
        deadline: Instant,
        context: Context,
        executor: &mut Executor,
        backend: &mut Backend,
    ) {
        for (_, id) in self.timers.extract_if(..=(now, ConnectionId(u64::MAX)), |_| true) {
            let Some(chore) = self.chores.get_mut(&id) else { continue };
            chore.due = None;
            if let Some(uncertain) = chore.uncertain.clone() {
                backend.resolve(Owner::Connection(id), uncertain, deadline);
                continue;
            }
            let unacked_key = chore.has_unacked.then(|| chore.key.clone());
            let settle = Settle {
                queue: unacked_key.as_ref().and_then(queue_of).unwrap_or_else(|| chore.key.clone()),
                unacked_key,
                tasks: chore.tasks.drain(..chore.batch.min(chore.tasks.len())).collect(),
                orphans: if chore.is_orphaned { chore.batch as u64 } else { 0 },
            };
            chore.running = Some(settle.tasks.clone());
            executor.submit(backend, Unit::new(id, vec![Step::Op(settle.into_op(context))], deadline));
        }
    }

    pub(crate) fn handle_done(&mut self, now: Instant, id: ConnectionId, done: Result<Done, Failure>) {
        let Some(chore) = self.chores.get_mut(&id) else { return };
        match done {
            Ok(done) => {
                let (returned, remaining) = counts_of(&done).unwrap_or_default();
                self.requeued += returned;
                chore.is_orphaned &= remaining > 0;
                chore.batch = BATCH_MAX.min(2 * chore.batch);
                self.end_step(now, id, true);
            }
            Err(Failure::Uncertain(uncertain @ Some(_))) if !chore.has_unacked => {
                chore.uncertain = uncertain;
                self.timers.insert((now, id));
            }
            // Without redelivery, an element must not be duplicated.
            Err(Failure::Uncertain(None)) if !chore.has_unacked => self.end_step(now, id, true),
            Err(failure) => {
                if matches!(failure, Failure::Refused(_)) {
                    chore.batch = chore.batch.div_ceil(BATCH_DIVISOR);
                }
                self.end_step(now, id, false);
            }
        }
    }

    /// Handles the answer to the question whether a step was applied.
    pub(crate) fn handle_resolved(&mut self, now: Instant, id: ConnectionId, outcome: Outcome) {
        match outcome {
            Ok(answer) => self.end_step(now, id, answer != Answer::NeverApplies),
            Err(_) => self.timers.extend([(now + RETRY_PAUSE, id)]),
        }
    }

    fn end_step(&mut self, now: Instant, id: ConnectionId, is_done: bool) {
        let Some(chore) = self.chores.get_mut(&id) else { return };
        let tasks = chore.running.take().unwrap_or_default();
        if is_done {
            self.bytes -= tasks.iter().map(bytes_of).sum::<usize>();
        } else {
            tasks.into_iter().rev().for_each(|task| chore.tasks.push_front(task));
        }
        let pause = match chore.tasks.len() {
            _ if !is_done => RETRY_PAUSE,
            len if len >= chore.batch || chore.is_orphaned => Duration::ZERO,
            1.. => CLEAR_DELAY,
            0 if chore.held > 0 => RENEWAL_PERIOD,
            0 => {
                self.owners.remove(&chore.key);
                self.chores.remove(&id);
                return;
            }
        };
        chore.uncertain = None;
        chore.due = Some(now + pause);
        self.timers.insert((now + pause, id));
    }
}

/// The numbers in the reply of a [`Settle`] step.
fn counts_of(done: &Done) -> Option<(u64, u64)> {
    let Done::Replies(replies) = done else { return None };
    let [Reply::Array(counts)] = &replies[..] else { return None };
    let [Reply::Integer(returned), Reply::Integer(remaining)] = counts[..] else { return None };
    Some((returned.cast_unsigned(), remaining.cast_unsigned()))
}

#[cfg(test)]
mod tests {
    use haystack_commands::unacked::Source;

    use super::*;

    #[test]
    fn an_undelivered_element_does_not_keep_its_response_alive() {
        let response = Bytes::from(vec![0; 1 << 20]);
        let element = Element { source: Source::SortedSet(0.0), ttl_ms: None, value: response.slice(..1) };
        let _popped = Popped::unstored(b"queue", vec![element]);
        assert!(response.is_unique());
    }
}
