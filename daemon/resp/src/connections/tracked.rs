//! The state of client-side caching in one connection.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::clients::Client;
use crate::execution::footprint::Footprint;
use crate::locked::Locked;

/// Which keys are tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Those that the connection reads.
    Reads,
    /// Only those of a command that follows `CLIENT CACHING`.
    OptIn,
    /// All but those.
    OptOut,
    /// Those with the connection's prefixes, whether it reads them or not.
    Broadcast,
}

/// The settings of a connection with tracking.
#[derive(Debug)]
pub(super) struct Tracked {
    pub(super) mode: Mode,
    /// `NOLOOP`.
    pub(super) ignores_own: bool,
    pub(super) redirect: Option<Arc<Client>>,
    pub(super) is_redirect_broken: bool,
    pub(super) prefixes: BTreeSet<Bytes>,
    /// Whether `CLIENT CACHING` applies to the running command, and to the next one.
    pub(super) is_marked: bool,
    pub(super) is_next_marked: bool,
}

impl Tracked {
    /// Notes that a command other than `CLIENT` begins, outside a transaction.
    pub(super) fn begin_command(&mut self) {
        self.is_marked = std::mem::take(&mut self.is_next_marked);
    }

    /// Whether the keys that the running command reads are tracked.
    pub(super) fn covers_reads(&self) -> bool {
        self.mode == Mode::Reads || self.mode == if self.is_marked { Mode::OptIn } else { Mode::OptOut }
    }

    /// The letters of `CLIENT LIST`.
    pub(super) fn flags(&self) -> impl Iterator<Item = char> {
        let flags = [('t', true), ('R', self.is_redirect_broken), ('B', self.mode == Mode::Broadcast)];
        flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag))
    }
}

/// What the end of the running unit means for tracking.
#[derive(Debug)]
pub(super) struct TrackedUnit {
    pub(super) footprint: Option<Locked<Footprint>>,
    /// Whether it may write, and the client must not hear of that.
    pub(super) is_unheard: bool,
    /// The keys that the connection has cached, and now writes.
    pub(super) overwritten: Vec<Bytes>,
}
