//! Decides from a handshake whether the other program's release works with this one
//! (docs/reference/protocol.md#compatibility).

use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::config::Limits;
use super::endpoint::Endpoint;
use crate::datagram::{Levels, Parameters};
use crate::keys::Role;

/// The most incompatible processes that an endpoint remembers.
const INCOMPATIBLE_MAX: usize = 64;
/// How long one is remembered: several of the longest pauses between two HELLOs.
const INCOMPATIBLE_TTL: Duration = Duration::from_secs(5);

/// How another program's release relates to this one, if they cannot work together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// The other program must be upgraded.
    TooOld,
    /// This program must be upgraded.
    TooNew,
}

/// A process whose release does not work with this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incompatible {
    /// Its address.
    pub addr: SocketAddr,
    /// Whether it is a daemon, and not a client.
    pub is_daemon: bool,
    /// Which of the two is outdated.
    pub age: Age,
}

impl Limits {
    /// Why the sender of a HELLO or WELCOME is refused, if it is.
    pub(super) fn age_of(&self, remote: &Parameters<'_>) -> Option<Age> {
        let lacks_features = self.features & !remote.features.unwrap_or_default() != 0;
        self.age_by_levels(remote.levels).or_else(|| lacks_features.then_some(Age::TooOld))
    }

    /// Like [`Self::age_of`], by the levels alone.
    pub(super) fn age_by_levels(&self, remote: Option<Levels>) -> Option<Age> {
        let (own, remote) = self.levels.zip(remote)?;
        if remote.latest < own.oldest {
            Some(Age::TooOld)
        } else {
            (remote.oldest > own.latest).then_some(Age::TooNew)
        }
    }
}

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
