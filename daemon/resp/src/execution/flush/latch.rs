//! Makes a flush of several partitions take effect at one instant.
//!
//! 1. The flush takes a latch on its scopes, one partition after another in slot order. Each leader grants it once the earlier
//!    writes are applied and the scopes have no locks, so no transaction is partly applied.
//! 2. Each leader confirms with a majority that the latch has lasted, and keeps readers out too from then on.
//! 3. The flush deletes the keys. A leader appends its entry only if the latch is still held.
//!
//! The instant lies between steps 2 and 3: in each partition, no read or write falls between it and the deletion. A flush that
//! loses its latch in step 3 cannot start again, since that would delete the writes that have followed it in other partitions.
//! It goes on without the latch there, and reports its outcome as unknown. That takes a failure, since leaders postpone
//! planned changes.

use haystack_client_core::data::Request;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::query::Query;
use haystack_wire::message::reservation::{Check, Reserve};

use crate::execution::backend::Failure;
use crate::execution::bulk_wait::{BulkWait, WAIT_MAX};
use crate::execution::scopes::{
    RENEWAL_PERIOD, STALLED_TIME, add, ask_all, key_in, plan, position, probe, renewal,
};
use crate::execution::task::{Call, Io};

#[derive(Debug)]
pub(in crate::execution) struct FlushLatch {
    pub(in crate::execution) id: u64,
    /// The partitions that were asked for the latch, each with the position of its grant.
    visits: Vec<(SlotRange, Option<LogIndex>)>,
    renew_at: Instant,
}

impl FlushLatch {
    /// `id` must be random.
    pub(in crate::execution) const fn new(id: u64) -> Self {
        Self { id, visits: Vec::new(), renew_at: Instant::ZERO }
    }

    /// Takes the latch in all partitions of the scopes, unless the flush `is_cancelled` first.
    pub(in crate::execution) async fn take(
        &mut self,
        io: &Io,
        wanted: Vec<Scope>,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        let mut scopes = Vec::new();
        wanted.into_iter().for_each(|scope| _ = add(&mut scopes, scope));
        let until = io.read().now + WAIT_MAX;
        let mut patience = 0;
        while io.read().now < until {
            patience += 1;
            let requests = plan(&*io.map().await?, Some(self.id), &scopes, Vec::new());
            let is_held = self.ask(io, &requests, patience).await? && self.has_lasted(io).await?;
            if is_cancelled() {
                return Err(Failure::cancelled());
            }
            if is_held {
                return Ok(());
            }
            let busy = self.visits.iter().position(|(_, since)| since.is_none());
            self.release(io);
            // Outwait that partition's work without stopping the writers of the others.
            if let Some(at) = busy {
                self.ask(io, &[Reserve { latch: Some(self.id), ..requests[at].clone() }], patience).await?;
                self.release(io);
            }
        }
        Err(Failure::timeout("its keys were busy for too long"))
    }

    /// Returns whether all partitions have granted the latch.
    async fn ask(&mut self, io: &Io, requests: &[Reserve], patience: u32) -> Result<bool, Failure> {
        if !probe(io, requests).await? {
            return Ok(false);
        }
        for (at, request) in requests.iter().cloned().enumerate() {
            self.visits.push((request.slots, None));
            self.visits[at].1 = if at == 0 {
                let slot = request.slots.first;
                let outcome =
                    BulkWait::begin(io).call(io, slot, Request::Query(Query::Reserve(request))).await;
                self.renew_at = io.read().now + RENEWAL_PERIOD;
                position(outcome)?
            } else {
                self.ask_briefly(io, request, patience).await?
            };
            if self.visits[at].1.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives up after a few timeouts, since the request may wait for a transaction that waits for an earlier partition. A
    /// repeated request keeps its place in the leader's queue.
    async fn ask_briefly(
        &mut self,
        io: &Io,
        request: Reserve,
        patience: u32,
    ) -> Result<Option<LogIndex>, Failure> {
        for _ in 0..patience {
            self.renew(io);
            match io.call(Call::Brief(Request::Query(Query::Reserve(request.clone())), STALLED_TIME)).await {
                Err(Failure::Unavailable(_)) => {}
                outcome => return position(outcome),
            }
        }
        Ok(None)
    }

    /// Whether the latch has been held in all partitions since their grants. If so, it also keeps readers out.
    pub(in crate::execution) async fn has_lasted(&mut self, io: &Io) -> Result<bool, Failure> {
        self.renew(io);
        let check = |(slots, since): &(SlotRange, Option<LogIndex>)| {
            Query::Check(Check {
                latch: since.map(|since| (self.id, since)),
                excludes_readers: true,
                ..Check::of(*slots)
            })
        };
        Ok(ask_all(io, self.visits.iter().map(check).collect()).await?.is_some())
    }

    /// Renews the latch if that is due.
    pub(in crate::execution) fn renew(&mut self, io: &Io) {
        let now = io.read().now;
        if self.renew_at <= now {
            self.renew_at = now + RENEWAL_PERIOD;
            let granted = self.visits.iter().filter(|(_, since)| since.is_some());
            granted.for_each(|(slots, _)| io.send(0, Call::Notify(renewal(self.id, key_in(*slots)))));
        }
    }

    /// Ends the latch. If a request is lost, it times out.
    pub(in crate::execution) fn release(&mut self, io: &Io) {
        for (slots, _) in self.visits.drain(..) {
            io.send(0, Call::Notify(Request::Query(Query::Release { latch: self.id, key: key_in(slots) })));
        }
        // Leaders remember a latch that was released.
        self.id = self.id.wrapping_add(1);
    }
}
