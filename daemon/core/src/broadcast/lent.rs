//! Promises that are lent: for a while a replica promises no ballot of anybody but the leader that asked for it.
//!
//! The leader then knows without asking that nobody else decides anything. What is lent ends on this replica's own clock,
//! counted from when the answer that says so leaves: an earlier reading of the clock may be older than the question.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, NodeId};

use super::Broadcast;
use crate::mutation::mutated;

/// To whom the own promise is lent.
#[derive(Debug, Default)]
pub(super) struct Lent {
    /// The leader.
    to: Option<NodeId>,
    /// Asked for in this turn, and counted from its end.
    asked: Duration,
    /// Until then at the least.
    until: Instant,
    /// The highest ballot that was to be promised meanwhile, and who asked.
    waits: Option<(NodeId, Ballot)>,
}

impl Broadcast {
    /// Promises no ballot of others than `to`, which must own what is promised, for `length` after the end of this turn.
    pub fn lend(&mut self, to: NodeId, length: Duration) {
        if self.lent.to != Some(to) {
            self.lent = Lent { to: Some(to), ..Lent::default() };
        }
        self.lent.asked = self.lent.asked.max(length);
        self.counters.lent += 1;
    }

    /// The leader of `ballot` gives back what it was lent in it, for good.
    pub fn give_back(&mut self, now: Instant, ballot: Ballot) {
        if ballot == self.promised && self.lent.to == Some(ballot.node) {
            self.lent.asked = Duration::ZERO;
            self.lent.until = now;
            self.promise_waiting(now);
            self.settle(now);
        }
    }

    /// Promises nothing to anybody until then: a leader may still hold a lease from before a restart or a forced recovery.
    pub fn keep_still(&mut self, until: Instant) {
        self.still_until = self.still_until.max(until);
    }

    /// Until when no other ballot than one of `but`'s may be promised, if there is such a time.
    pub fn lent_until(&self, now: Instant, but: NodeId) -> Option<Instant> {
        let lent = if self.lent.to == Some(but) { now } else { self.lent.until.max(now + self.lent.asked) };
        let until = lent.max(self.still_until);
        (until > now && !mutated!(self, PromiseWhileLent)).then_some(until)
    }

    /// When the latest lease that this replica has granted ends.
    pub fn granted_until(&self) -> Option<Instant> {
        self.lent.to.map(|_| self.lent.until)
    }

    /// A Prepare that has to wait, if it has to.
    pub(super) fn must_wait(&mut self, now: Instant, from: NodeId, ballot: Ballot) -> bool {
        let waits = self.lent_until(now, from).is_some();
        if waits && self.lent.waits.is_none_or(|(_, before)| before < ballot) {
            self.lent.waits = Some((from, ballot));
            self.counters.promises_late += 1;
        }
        waits
    }

    /// Promises what had to wait, if it need not any more.
    pub(super) fn promise_waiting(&mut self, now: Instant) {
        if let Some((from, ballot)) =
            self.lent.waits.take_if(|_| self.lent.until.max(self.still_until) <= now)
        {
            self.on_prepare(now, from, ballot);
        }
    }

    /// When [`Self::promise_waiting`] has something to do.
    pub(super) fn waiting_until(&self) -> Option<Instant> {
        self.lent.waits.map(|_| self.lent.until.max(self.still_until))
    }

    /// The turn ends, and the answers leave.
    pub(super) fn flush_lent(&mut self, now: Instant) {
        let asked = std::mem::take(&mut self.lent.asked);
        if asked > Duration::ZERO {
            self.lent.until = self.lent.until.max(now + asked);
        }
    }

    /// A view ends, and with it what was lent to its leaders: whoever ended it leads no more, or counts on nothing.
    pub(super) fn forget_lent(&mut self) {
        self.lent = Lent::default();
    }
}
