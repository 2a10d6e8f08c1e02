//! The state of blocking commands, per connection and per gateway. [`blocking`](super::blocking) drives it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use haystack_wire::Instant;
use haystack_wire::rng::Rng;

use super::confirmation::Pledge;
use super::users::User;
use crate::commands::blocking::{Blocking, Progress};
use crate::execution::backend::UncertainWrite;
use crate::execution::orphans::Orphans;
use crate::execution::returns::{Popped, Returns};
use crate::execution::threads::Thread;
use crate::execution::waiters::Place;
use crate::locked::Locked;
use crate::protocol::reply::Reply;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// An attempt, or a request to resolve a write, is in flight.
    Running,
    /// The client is in the lines of its keys.
    Sleeping,
    /// A request has failed, and a timer will repeat it.
    Pausing,
}

/// A blocking command that has not been answered.
#[derive(Debug)]
pub(super) struct Blocked {
    pub(super) command: Blocking,
    /// The command as the client sent it, while `command` is narrowed to one key.
    pub(super) original: Option<Blocking>,
    pub(super) place: Place,
    pub(super) phase: Phase,
    /// The user whose rights were last checked.
    pub(super) user: Option<Arc<User>>,
    pub(super) timeout_at: Option<Instant>,
    pub(super) timer: Option<Instant>,
    /// Whether the next attempt may stay parked for a push.
    pub(super) lingers: bool,
    /// Whether an attempt has succeeded without serving the client.
    pub(super) has_waited: bool,
    /// Whether an attempt has found the keys empty, so that nil is a true reply.
    pub(super) was_empty: bool,
    /// The bytes charged to the gateway, from the moment that the client counts as blocked.
    pub(super) charge: Option<usize>,
    /// The reply that ends the command, unless a running attempt serves it.
    pub(super) interruption: Option<Reply>,
    /// The `CLIENT UNBLOCK` that waits for the command to end.
    pub(super) unblocked: Option<Pledge>,
    pub(super) progress: Locked<Progress>,
    /// With redelivery, the number of the latest attempt's first claim.
    pub(super) first_claim: Option<u64>,
    /// The latest attempt's commit, while its outcome is unknown.
    pub(super) uncertain: Option<UncertainWrite>,
    /// The ID of the connection's earlier uncertain write that is being resolved.
    pub(super) fence: Option<u64>,
}

impl Blocked {
    /// Whether the client may repeat the command even if an attempt applies. A claimed element returns to its queue.
    pub(super) fn is_repeatable(&self) -> bool {
        self.first_claim.is_some() || self.command.only_reads()
    }
}

/// What a gateway keeps for all its blocking commands.
#[derive(Debug, Default)]
pub(super) struct BlockedClients {
    pub(super) timers: BTreeSet<(Instant, Place)>,
    pub(super) bytes: usize,
    pub(super) returns: Returns,
    /// With redelivery, the random number that distinguishes this gateway's claims.
    pub(super) claimant: u64,
    /// With redelivery, each daemon's first gateway looks for expired claims.
    pub(super) orphans: Option<Orphans>,
}

impl BlockedClients {
    pub(super) fn new(redelivers: bool, thread: Thread, rng: &mut Rng) -> Self {
        let blocked = Self { returns: Returns::new(thread), ..Self::default() };
        if !redelivers {
            return blocked;
        }
        Self { claimant: rng.u64(), orphans: (thread.index == 0).then(Orphans::new), ..blocked }
    }
}

/// The popped elements that a connection has not delivered yet.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// Each pop, with the offset in the output stream at which its reply ends.
    pending: VecDeque<(u64, Popped)>,
    /// The number of output bytes that the socket has accepted.
    pub(super) sent: u64,
    /// That number when the client last showed that it had read its replies.
    received: u64,
    /// How many of the gateway's commands had failed at the latest pop.
    pub(super) failures: u64,
    pub(super) bytes: usize,
}

impl Deliveries {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Adds a pop whose reply ends after this many unsent bytes.
    pub(super) fn push(&mut self, unsent: usize, popped: Popped) {
        self.bytes += popped.bytes();
        self.pending.push_back((self.sent + unsent as u64, popped));
    }

    pub(super) const fn handle_sent(&mut self, bytes: usize) {
        self.sent += bytes as u64;
    }

    pub(super) const fn confirm(&mut self) {
        self.received = self.sent;
    }

    /// Forgets the delivered elements. If the connection `is_closed`, puts the others back.
    pub(super) fn settle(&mut self, now: Instant, returns: &mut Returns, is_closed: bool) {
        let is_delivered = |(end, popped): &mut (u64, Popped)| match popped {
            Popped::Unclaimed(..) => *end <= self.sent,
            Popped::Claimed(..) => *end <= self.received,
        };
        while let Some((_, popped)) = self.pending.pop_front_if(is_delivered) {
            self.bytes -= popped.bytes();
            returns.clear(now, popped);
        }
        if is_closed {
            self.bytes = 0;
            self.pending.drain(..).rev().for_each(|(_, popped)| returns.put_back(now, popped));
        }
        if self.pending.is_empty() {
            self.pending.shrink_to(4);
        }
    }
}
