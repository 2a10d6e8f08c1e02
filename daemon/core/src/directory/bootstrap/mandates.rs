//! The grounds on which a cluster may be founded (docs/internals/membership.md#mandates).
//!
//! No search can prove that there is no cluster: it may be cut off, or have another key by now. So a host whose files say
//! that its cluster may exist never begins a bootstrap, unless an operator orders one.
//!
//! All initial members obey the strongest of their mandates, which this table lists last:
//!
//! | Mandate | Source | What the initial members do |
//! |---|---|---|
//! | Follow | `bootstrap = "follow"` | They wait for an existing cluster |
//! | Presumed | `bootstrap = "auto"` | They bootstrap unless they find a cluster, or hear from a daemon with a different cluster key |
//! | Ordered | `found --abandon-old-data`, or a fork | They bootstrap, and keep the old cluster's users and settings |
//! | Restore | `bootstrap = "restore"` | They do the same, but refuse ordinary requests until a backup is restored |
//!
//! `init` leaves a mandate only on its own host. The mandate is withdrawn once that host is a member: by the daemon if it
//! may write there, and otherwise by `refresh`. A host that is installed from a bundle follows, unless `install`
//! finds that host's unused mandate.
//!
//! Two kinds of saved files can still repeat a bootstrap. One is a copy of the first host's config directory from before
//! the bootstrap. The other, for one day, is the bundle of a machine that is no initial member, because it must carry that
//! machine's mandate.

use std::net::SocketAddr;

use haystack_wire::ids::NodeId;
use haystack_wire::message::maintenance::Mandate;

use super::Bootstrap;
use super::peers::SEEN_LIMIT;
use crate::directory::identity_file::Intent;
use crate::mutation::mutate;

impl Bootstrap {
    /// This process's own mandate.
    pub fn own_mandate(&self) -> Mandate {
        let configured = self.config.mandate;
        mutate!(self.config, FoundedAgain => let configured = configured.max(Mandate::Presumed));
        match &self.intent {
            Intent::Fork(_) | Intent::Undecided(_) => Mandate::Ordered,
            // A process without a cluster remembers members only if an operator has abandoned their cluster.
            _ if self.is_ordered || !self.identity.members.is_empty() => configured.max(Mandate::Ordered),
            _ => configured,
        }
    }

    /// The mandate that must precede this process's introduction, if it can take part in a bootstrap.
    pub fn offered_mandate(&self) -> Option<Mandate> {
        self.cluster().is_none().then(|| self.own_mandate())
    }

    /// Records a peer's mandate. Its introduction follows.
    pub fn on_mandate(&mut self, from: NodeId, mandate: Mandate) {
        if self.mandates.len() >= 2 * SEEN_LIMIT {
            self.mandates.retain(|node, _| self.seen.contains_key(node));
        }
        self.mandates.insert(from, mandate);
    }

    /// Records the address, if any, from which a daemon with another key is probing this one.
    pub const fn set_other_key(&mut self, addr: Option<SocketAddr>) {
        self.other_key = addr;
    }

    /// The greatest mandate among the initial members that have introduced themselves.
    pub(super) fn mandate(&self) -> Mandate {
        let others = self.config.founders.iter().filter(|addr| **addr != self.me.addr);
        let mandates = others.filter_map(|addr| self.mandates.get(&self.seen_at(*addr)?.info.node).copied());
        mandates.fold(self.own_mandate(), Mandate::max)
    }
}
