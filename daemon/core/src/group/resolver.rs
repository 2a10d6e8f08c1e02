//! A leader finishes the transactions that their clients have left unfinished (docs/internals/operations.md#transactions).
//!
//! Its calls to other partitions may be lost, and are repeated. Their answers say what they are about, so any replica that leads
//! by then can use them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::message::data::{Call, Response, TransactionId, Update};
use haystack_wire::slot::slot_of;

use super::{Group, Out, Sink};
use crate::store::Store;

/// How often a leader looks for overdue locks, and repeats its calls.
const PERIOD: Duration = Duration::from_millis(250);
/// Most calls of each kind that it makes each time.
const CALLS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Resolver {
    next: Instant,
    /// Where the last rounds ended. Both go round, so that one unreachable partition does not hold up the others.
    last_transaction: Option<TransactionId>,
    last_session: Option<SessionId>,
    /// The overdue transactions and their keys, as of the last round.
    overdue: BTreeMap<TransactionId, Vec<Bytes>>,
    /// Idle sessions with decisions, and the sequence numbers and slots whose updates are confirmed.
    deliveries: BTreeMap<SessionId, BTreeSet<(u64, Slot)>>,
}

fn after<T>(last: Option<T>) -> (Bound<T>, Bound<T>) {
    (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

impl Resolver {
    /// These sessions are idle. Those with decisions do not expire until their updates are delivered.
    pub(super) fn handle_idle(&mut self, store: &Store, sessions: &[SessionId]) {
        for session in sessions.iter().filter(|session| store.undelivered(**session).next().is_some()) {
            self.deliveries.entry(*session).or_default();
        }
    }

    /// Asks the homes of overdue transactions for their decisions.
    fn recoveries(&mut self, store: &Store, time: u64) -> Vec<(Slot, Call)> {
        self.overdue = store.overdue_transactions(time);
        let next = self.overdue.range(after(self.last_transaction));
        let ids: Vec<TransactionId> = next.map(|(id, _)| *id).take(CALLS_MAX).collect();
        self.last_transaction =
            ids.last().copied().filter(|last| Some(last) != self.overdue.keys().next_back());
        ids.into_iter().map(|id| (id.home, Call::Recover { id })).collect()
    }

    /// The unconfirmed updates of idle sessions, and the sessions that have none left. A call covers one slot, which no split divides.
    fn deliveries(&mut self, store: &Store) -> (Vec<(Slot, Call)>, Vec<SessionId>) {
        let (mut calls, mut delivered) = (Vec::new(), Vec::new());
        for (session, confirmed) in self.deliveries.range(after(self.last_session.take())) {
            let before = calls.len();
            for (id, updates) in store.undelivered(*session) {
                let mut by_slot: BTreeMap<Slot, Vec<Update>> = BTreeMap::new();
                updates
                    .into_iter()
                    .for_each(|update| by_slot.entry(slot_of(&update.key)).or_default().push(update));
                by_slot.retain(|slot, _| !confirmed.contains(&(id.seq, *slot)));
                let finish = |(slot, updates)| (slot, Call::Finish { id, updates, unchanged: Vec::new() });
                calls.extend(by_slot.into_iter().map(finish).take(CALLS_MAX - calls.len()));
            }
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
}

impl Group {
    pub(super) fn resolver_deadline(&self) -> Option<Instant> {
        let has_work = self.store()?.locks() > 0
            || !self.resolver.deliveries.is_empty()
            || !self.resolver.overdue.is_empty();
        (has_work && self.is_settled()).then_some(self.resolver.next)
    }

    pub(super) fn resolver_timeout(&mut self, now: Instant, sink: &mut Sink) {
        let is_due = self.resolver_deadline().is_some_and(|at| at <= now);
        let (time, below) = (self.time(now), self.broadcast.applied());
        let Some(store) = self.machine.store().filter(|_| is_due) else { return };
        self.resolver.next = now + PERIOD;
        let (finishes, delivered) = self.resolver.deliveries(store);
        for (slot, call) in self.resolver.recoveries(store, time).into_iter().chain(finishes) {
            sink.push_back(Out::Call { from: self.id, slot, call: encode_whole(&call) });
        }
        for session in delivered {
            if self.propose_call(now, &Call::EndSession { session, below }).is_some() {
                self.resolver.deliveries.remove(&session);
            }
        }
    }

    /// How many transactions hold locks here beyond their time, as far as this leader knows.
    pub fn overdue_transactions(&self) -> usize {
        if self.leads() && self.store().is_some_and(|store| store.locks() > 0) {
            self.resolver.overdue.len()
        } else {
            0
        }
    }

    /// Another partition has answered an [`Out::Call`].
    pub fn handle_response(&mut self, now: Instant, response: Response) {
        match response {
            Response::Recovered { id, updates } => {
                let keys = self.resolver.overdue.remove(&id).unwrap_or_default();
                if let Some(call) = self.store().and_then(|store| store.finish_call(id, updates, keys)) {
                    self.propose_call(now, &call);
                }
            }
            Response::Finished { id, slot: Some(slot) } => {
                if let Some(confirmed) = self.resolver.deliveries.get_mut(&id.session) {
                    confirmed.insert((id.seq, slot));
                }
            }
            _ => {}
        }
    }
}
