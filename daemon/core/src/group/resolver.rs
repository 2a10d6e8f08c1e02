//! A leader finishes the transactions that their clients have left unfinished (docs/internals/partitions.md#transactions).
//!
//! Calls to other partitions are retried. Responses are self-contained, so a later leader can use them too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::message::data::{Call, Response, TransactionId, Update};
use haystack_wire::slot::slot_of;

use super::Out;
use super::context::Context;
use super::replica::Replica;
use crate::store::Store;

/// How often a leader looks for overdue locks, and repeats its calls.
const PERIOD: Duration = Duration::from_millis(250);
/// Maximum calls of each kind per period.
const CALLS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Resolver {
    next: Instant,
    /// Round-robin cursors, so that calls to one unreachable partition do not starve the calls to other partitions.
    last_transaction: Option<TransactionId>,
    last_session: Option<SessionId>,
    /// The overdue transactions and their keys, as of the last round.
    overdue: BTreeMap<TransactionId, Vec<Bytes>>,
    /// For each idle session with undelivered transaction updates, the (sequence number, slot) pairs whose delivery is
    /// confirmed.
    deliveries: BTreeMap<SessionId, BTreeSet<(u64, Slot)>>,
}

fn after<T>(last: Option<T>) -> (Bound<T>, Bound<T>) {
    (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

impl Resolver {
    /// Starts delivering the transaction updates of these idle sessions. A session cannot expire until its updates are
    /// delivered.
    pub(super) fn handle_idle(&mut self, store: &Store, sessions: &[SessionId]) {
        for session in sessions.iter().filter(|session| store.undelivered(**session).next().is_some()) {
            self.deliveries.entry(*session).or_default();
        }
    }

    /// Asks each overdue transaction's primary partition for its decision.
    fn recoveries(&mut self, store: &Store, time: u64) -> Vec<(Slot, Call)> {
        // A participant must not release an overdue lock by itself, since the transaction may have committed. A wrong
        // timeout is harmless: at worst the primary aborts a transaction that was only slow.
        self.overdue = store.locks().overdue_transactions(time);
        let next = self.overdue.range(after(self.last_transaction));
        let ids: Vec<TransactionId> = next.map(|(id, _)| *id).take(CALLS_MAX).collect();
        self.last_transaction =
            ids.last().copied().filter(|last| Some(last) != self.overdue.keys().next_back());
        ids.into_iter().map(|id| (id.primary, Call::Recover { id })).collect()
    }

    /// The calls that deliver idle sessions' unconfirmed updates, and the sessions with nothing left to deliver. Each
    /// call covers one slot, so it has a single recipient even after a split.
    fn deliveries(&mut self, store: &Store) -> (Vec<(Slot, Call)>, Vec<SessionId>) {
        let mut calls = Vec::new();
        let mut delivered = Vec::new();
        for (session, confirmed) in self.deliveries.range(after(self.last_session.take())) {
            let before = calls.len();
            for (id, updates) in store.undelivered(*session) {
                let mut by_slot: BTreeMap<Slot, Vec<Update>> = BTreeMap::new();
                updates
                    .into_iter()
                    .for_each(|update| by_slot.entry(slot_of(&update.key)).or_default().push(update));
                // Repeating a `Finish` is safe, since an update applies only to the lock that it names.
                by_slot.retain(|slot, _| !confirmed.contains(&(id.seq, *slot)));
                let finish = |(slot, updates)| (slot, Call::Finish { id, updates, unchanged: Vec::new() });
                calls.extend(by_slot.into_iter().map(finish).take(CALLS_MAX - calls.len()));
            }
            // A session counts as delivered only when every update is confirmed. Its end drops the decisions, and a
            // participant that asked afterwards would be told that the transaction aborted.
            if calls.len() == before {
                delivered.push(*session);
            }
            if calls.len().max(delivered.len()) == CALLS_MAX {
                self.last_session = Some(*session);
                break;
            }
        }
        (calls, delivered)
    }

    pub(super) fn poll_timeout(&self, replica: &Replica) -> Option<Instant> {
        let has_work = replica.store()?.has_recoverable_locks()
            || !self.deliveries.is_empty()
            || !self.overdue.is_empty();
        // A new leader waits until it has applied its predecessors' entries, which may have finished these
        // transactions.
        (has_work && replica.is_settled()).then_some(self.next)
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        let is_due = self.poll_timeout(cx.replica).is_some_and(|at| at <= cx.now);
        let time = cx.clock.time(cx.now, cx.replica);
        let below = cx.replica.broadcast.applied();
        let Some(store) = cx.replica.machine.store().filter(|_| is_due) else { return };
        self.next = cx.now + PERIOD;
        let (finishes, delivered) = self.deliveries(store);
        for (slot, call) in self.recoveries(store, time).into_iter().chain(finishes) {
            cx.sink.push_back(Out::Call { from: cx.replica.id(), slot, call: encode_whole(&call) });
        }
        for session in delivered {
            // `below` limits this to the decisions that were examined here. One that is still in the log keeps the
            // session.
            if cx.clock.propose_call(cx.now, cx.replica, &Call::EndSession { session, below }).is_some() {
                self.deliveries.remove(&session);
            }
        }
    }

    pub(super) fn overdue_transactions(&self, replica: &Replica) -> usize {
        if replica.leads() && replica.store().is_some_and(|store| store.locks().count() > 0) {
            self.overdue.len()
        } else {
            0
        }
    }

    /// Handles another partition's response, and returns the call to append, if any.
    pub(super) fn handle_response(&mut self, replica: &Replica, response: Response) -> Option<Call> {
        match response {
            Response::Recovered { id, updates } => {
                // The primary's answer is final, so it is valid however late it arrives. `finish_call` keeps only the
                // keys that the transaction still holds.
                let keys = self.overdue.remove(&id).unwrap_or_default();
                return replica.store()?.locks().finish_call(id, updates, keys);
            }
            Response::Finished { id, slot: Some(slot) } => {
                if let Some(confirmed) = self.deliveries.get_mut(&id.session) {
                    confirmed.insert((id.seq, slot));
                }
            }
            _ => {}
        }
        None
    }
}
