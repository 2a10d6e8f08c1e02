//! Changes of addresses and identity during a bootstrap.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, NodeId};

use super::{Bootstrap, Phase, founders_hash};

impl Bootstrap {
    /// Whether there is a cluster or proposal to [`abandon`](Self::abandon).
    pub fn has_old_data(&self) -> bool {
        matches!(self.phase, Phase::Granted { .. } | Phase::Standby { .. }) && !self.is_bootstrapping()
    }

    /// Whether this process withdrew its grant for `cluster`. If so, it may have reported the proposal as aborted, and
    /// must not vote even if the map lists it. The daemon must restart with a new ID to join.
    pub fn gave_up(&self, cluster: ClusterId) -> bool {
        self.given_up.contains(&cluster)
    }

    /// Whether this node's cluster has never had another node.
    pub fn is_alone(&self) -> bool {
        self.identity.is_alone()
    }

    /// Whether an older cluster is known to exist.
    pub const fn is_fenced(&self) -> bool {
        self.is_fenced
    }

    /// Sets or lifts the fence. It takes effect at once, so that a slow disk cannot keep a second cluster serving.
    pub fn set_fenced(&mut self, is_fenced: bool) {
        if core::mem::replace(&mut self.is_fenced, is_fenced) != is_fenced {
            self.identity.set_fenced(is_fenced);
            self.save();
            self.announce();
        }
    }

    /// Records the wall clock, in milliseconds since 1970.
    pub const fn set_wall_clock(&mut self, unix_ms: Option<u64>) {
        self.wall_clock = unix_ms;
    }

    /// The latest reading of the wall clock.
    pub const fn wall_clock(&self) -> Option<u64> {
        self.wall_clock
    }

    /// Changes the advertised address.
    pub fn set_addr(&mut self, addr: SocketAddr) {
        self.me.addr = addr;
        self.config.advertise = addr;
        self.announce();
    }

    /// Updates the initial members' addresses, unless a proposal was made or granted. Returns whether it did.
    pub fn set_founders(&mut self, now: Instant, founders: &[SocketAddr]) -> bool {
        let distinct: BTreeSet<_> = founders.iter().collect();
        let sound = distinct.len() == self.config.founder_names.len();
        if self.phase != Phase::Seeking || self.proposal.is_some() || !sound {
            return false;
        }
        if self.config.founders != founders {
            self.config.founders = founders.to_vec();
            self.founders_hash = founders_hash(founders);
            self.announce();
            self.reconsider(now);
        }
        true
    }

    /// Stops treating `old` as a predecessor. Called when `old` turns out to be alive, which means that this process
    /// runs in a copy of the state directory of `old`.
    pub fn disown(&mut self, old: NodeId) {
        if old == self.me.node || !self.identity.knows(old) {
            return;
        }
        self.identity.nodes.retain(|node| *node != old);
        self.save();
        self.announce();
    }
}
