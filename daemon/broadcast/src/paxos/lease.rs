//! The follower's side of read leases: until a lease expires, only the holder's ballots are promised.
//!
//! A leader with leases from a majority thus knows that no other leader can decide. A lease runs on the local clock
//! from when the grant is sent, since an earlier clock reading could predate the request.

use std::time::Duration;

use haystack_instrument::mutation::mutated;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, NodeId};

use super::Broadcast;

/// The lease that this replica has granted.
#[derive(Debug, Default)]
pub(super) struct GrantedLease {
    /// The leader that holds the lease.
    to: Option<NodeId>,
    /// The lease duration requested in this loop iteration. The lease starts at the next flush.
    asked: Duration,
    /// When the lease expires, unless it is renewed or released.
    until: Instant,
    /// Sender and ballot of the highest deferred Prepare.
    waits: Option<(NodeId, Ballot)>,
}

impl Broadcast {
    /// Grants `to`, which must own the promised ballot, a lease of `length` from the next flush.
    pub fn grant_lease(&mut self, to: NodeId, length: Duration) {
        // Dropping another holder's lease is safe: this replica has promised `to`, so that lease had ended.
        if self.lease.to != Some(to) {
            self.lease = GrantedLease { to: Some(to), ..GrantedLease::default() };
        }
        self.lease.asked = self.lease.asked.max(length);
        self.counters.lent += 1;
    }

    /// Ends the lease that the leader of `ballot` has released.
    pub fn release_lease(&mut self, now: Instant, ballot: Ballot) {
        // A delayed release from an earlier ballot must not end a lease that the present leader relies on.
        if ballot == self.promised && self.lease.to == Some(ballot.node) {
            self.lease.asked = Duration::ZERO;
            self.lease.until = now;
            self.promise_waiting(now);
            self.settle(now);
        }
    }

    /// Defers all promises until `until`, since a leader may hold a lease from before a restart or forced recovery.
    pub fn defer_promises(&mut self, until: Instant) {
        self.no_promises_until = self.no_promises_until.max(until);
    }

    /// The time until which a lease blocks promises to the candidate `but`, or `None` if no lease does. A lease never
    /// blocks its own holder.
    pub fn leased_until(&self, now: Instant, but: NodeId) -> Option<Instant> {
        // A lease granted in this loop iteration has no expiry until the flush, but already binds. The holder is
        // exempt, since it stops using the leases of a ballot when it leaves that ballot.
        let expiry =
            if self.lease.to == Some(but) { now } else { self.lease.until.max(now + self.lease.asked) };
        let until = expiry.max(self.no_promises_until);
        (until > now && !mutated!(self, PromiseWhileLent)).then_some(until)
    }

    /// When the latest lease that this replica has granted ends.
    pub fn granted_until(&self) -> Option<Instant> {
        self.lease.to.map(|_| self.lease.until)
    }

    /// Defers a Prepare if a lease blocks it, and returns whether it did.
    pub(super) fn must_wait(&mut self, now: Instant, from: NodeId, ballot: Ballot) -> bool {
        let waits = self.leased_until(now, from).is_some();
        // Only the highest ballot is kept, since promising it rejects the others anyway.
        if waits && self.lease.waits.is_none_or(|(_, before)| before < ballot) {
            self.lease.waits = Some((from, ballot));
            self.counters.promises_late += 1;
        }
        waits
    }

    /// Handles the deferred Prepare once the lease has ended.
    pub(super) fn promise_waiting(&mut self, now: Instant) {
        if let Some((from, ballot)) =
            self.lease.waits.take_if(|_| self.lease.until.max(self.no_promises_until) <= now)
        {
            // This applies all checks again: the promise may have risen, or a new lease been granted.
            self.on_prepare(now, from, ballot);
        }
    }

    /// When [`Self::promise_waiting`] can handle the deferred Prepare, if there is one.
    pub(super) fn waiting_until(&self) -> Option<Instant> {
        self.lease.waits.map(|_| self.lease.until.max(self.no_promises_until))
    }

    /// Starts the requested lease, just before the grant is sent.
    pub(super) fn flush_lease(&mut self, now: Instant) {
        let asked = std::mem::take(&mut self.lease.asked);
        if asked > Duration::ZERO {
            // Never shorten a lease: the leader may still rely on an earlier, longer grant.
            self.lease.until = self.lease.until.max(now + asked);
        }
    }

    /// Drops the lease at the end of a view, whose leader no longer relies on it.
    pub(super) fn forget_lease(&mut self) {
        self.lease = GrantedLease::default();
    }
}
