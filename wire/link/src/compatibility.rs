//! Decides from a handshake whether the other program's release works with this one
//! (docs/reference/protocol.md#compatibility).

use std::net::SocketAddr;

use super::config::Limits;
use crate::datagram::{Levels, Parameters};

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
        let lacks_levels = self.levels.is_some() && remote.levels.is_none();
        self.age_by_levels(remote.levels).or_else(|| (lacks_features || lacks_levels).then_some(Age::TooOld))
    }

    /// Like [`Self::age_of`], by the announced levels alone.
    pub(super) fn age_by_levels(&self, remote: Option<Levels>) -> Option<Age> {
        let (own, remote) = self.levels.zip(remote)?;
        if remote.latest < own.oldest {
            Some(Age::TooOld)
        } else {
            (remote.oldest > own.latest).then_some(Age::TooNew)
        }
    }
}
