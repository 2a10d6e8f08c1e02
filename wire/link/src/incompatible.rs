//! Remembers the processes whose release was refused, so that a log or an error can name them.

use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::compatibility::{Age, Incompatible};
use super::endpoint::Endpoint;
use crate::keys::Role;

/// The most incompatible processes that an endpoint remembers.
const INCOMPATIBLE_MAX: usize = 64;
/// How long one is remembered: several of the longest pauses between two HELLOs.
const INCOMPATIBLE_TTL: Duration = Duration::from_secs(5);

impl Endpoint {
    /// The processes with which a handshake has recently failed because of their release, and which have no link since. Only
    /// a key authenticates that, so use it for diagnostics alone.
    pub fn incompatible(&self, now: Instant) -> impl Iterator<Item = Incompatible> {
        let recent = self.incompatible.iter().filter(move |(_, at)| now < *at + INCOMPATIBLE_TTL);
        recent.map(|(process, _)| *process)
    }

    pub(super) fn refuse_release(&mut self, now: Instant, addr: SocketAddr, role: Role, age: Age) {
        self.stats.release_mismatch += 1;
        self.note_incompatible(now, addr, role, age);
    }

    pub(super) fn note_incompatible(&mut self, now: Instant, addr: SocketAddr, role: Role, age: Age) {
        self.forget_incompatible(addr);
        if self.incompatible.len() == INCOMPATIBLE_MAX {
            self.incompatible.pop_front();
        }
        self.incompatible.push_back((Incompatible { addr, is_daemon: role == Role::Peer, age }, now));
    }

    pub(super) fn forget_incompatible(&mut self, addr: SocketAddr) {
        self.incompatible.retain(|(process, _)| process.addr != addr);
    }
}
