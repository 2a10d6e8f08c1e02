//! The clients that wait at a leader for a named lock (wire/client/src/data/lease.rs).
//!
//! A release wakes only the first waiter, so a handover costs the same however many clients wait. The wake-up is a hint:
//! the waiter still takes the lock with a transaction. No guarantee depends on the queues, and they are not replicated.
//!
//! The leader wakes the waiter as soon as it appends the release. The waiter's transaction then follows the release in the
//! log, and their commits overlap. If the woken client has died or given up, the next one is woken after [`HEAD_START`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Action, Call, Response};

use super::ReplyTo;
use super::context::Context;
use super::waiting::{Awaited, Ticket, Waiter, Waiting};
use crate::store::Journal;

/// How long a woken client has to take the lock. If it is only slow, two clients compete, which is harmless.
pub(super) const HEAD_START: Duration = Duration::from_millis(20);
/// The most memory of one partition's waiters.
const BYTES_MAX: usize = 16 << 20;
/// The memory of a waiter, apart from its key.
const WAITER_OVERHEAD: usize = 400;

#[derive(Debug, Default)]
pub(super) struct LockQueues {
    /// No queue is empty.
    queues: BTreeMap<Bytes, Queue>,
    /// When each head start ends, in order. Its queue may be gone, or have a later one.
    head_starts: VecDeque<(Instant, Bytes)>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Queue {
    /// By the serial numbers of the tickets, which is the order of arrival.
    waiters: BTreeMap<u64, Ticket>,
    head_start_end: Option<Instant>,
}

impl LockQueues {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.head_starts.front().map(|(end, _)| *end)
    }

    /// Queues a client. It is woken at once if the lock is free and nobody is ahead of it.
    pub(super) fn on_await(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        (reply_to, id): (ReplyTo, u64),
        key: &[u8],
        wait_ms: u32,
    ) -> Result<(), Refusal> {
        let store = cx.replica.current_store()?;
        store.rows().owned_slot(key).map_err(|refusal| cx.replica.with_epoch(refusal))?;
        if self.bytes + WAITER_OVERHEAD + key.len() > BYTES_MAX {
            return Err(Refusal::Overloaded);
        }
        self.bytes += WAITER_OVERHEAD + key.len();
        let key = Bytes::copy_from_slice(key);
        let waiter = Waiter { reply_to, id, awaited: Awaited::Release(key.clone()) };
        let ticket @ (_, serial) = waiting.insert_poll(cx.now, wait_ms, waiter);
        self.queues.entry(key.clone()).or_default().waiters.insert(serial, ticket);
        self.wake_if_free(cx, waiting, &key);
        Ok(())
    }

    /// Removes a waiter that has left the table of waiting requests.
    pub(super) fn remove(&mut self, key: &[u8], (_, serial): Ticket) {
        let queue = self.queues.get_mut(key).expect("a waiter is in the queue of its key");
        queue.waiters.remove(&serial);
        if queue.waiters.is_empty() {
            self.queues.remove(key);
        }
        // The leader calls `wake` only while clients wait, so no timer may outlast them.
        if self.is_empty() {
            self.head_starts = VecDeque::new();
        }
        self.bytes -= WAITER_OVERHEAD + key.len();
    }

    /// Wakes the first waiter of a lock that this command is about to release. If the command's condition fails after all,
    /// that waiter finds the lock held, and queues again.
    #[inline]
    pub(super) fn handle_append(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, command: &Bytes) {
        if !self.is_empty()
            && let Some(key) = Call::first_key(command).filter(|key| self.queues.contains_key(*key))
            && let Ok(Call::Execute { transaction, .. }) = decode_whole(command, "call")
            && transaction.then.iter().any(|op| op.key == key && op.action == Action::Delete)
        {
            self.wake_first(cx, waiting, key);
        }
    }

    /// Wakes the first waiter of each lock that has become free in another way, or that a woken client has not taken.
    pub(super) fn wake(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, journal: &Journal) {
        if self.is_empty() {
            return;
        }
        while let Some((_, key)) = self.head_starts.pop_front_if(|(end, _)| *end <= cx.now) {
            self.wake_if_free(cx, waiting, &key);
        }
        for (key, _) in journal.changes() {
            self.wake_if_free(cx, waiting, key);
        }
        if journal.has_gaps() {
            for key in Vec::from_iter(self.queues.keys().cloned()) {
                self.wake_if_free(cx, waiting, &key);
            }
        }
    }

    fn wake_if_free(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, key: &[u8]) {
        if self.queues.get(key).is_some_and(|queue| queue.head_start_end.is_none_or(|end| end <= cx.now))
            && cx.replica.store().is_some_and(|store| store.keys().item(key, false, 0).is_none())
        {
            self.wake_first(cx, waiting, key);
        }
    }

    fn wake_first(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting, key: &[u8]) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        let ticket = *queue.waiters.values().next().expect("no queue is empty");
        if queue.waiters.len() > 1 {
            let end = cx.now + HEAD_START;
            queue.head_start_end = Some(end);
            self.head_starts.push_back((end, Bytes::copy_from_slice(key)));
        }
        waiting.answer(cx, ticket, Response::Woken(vec![0]));
        self.remove(key, ticket);
    }
}
