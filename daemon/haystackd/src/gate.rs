//! Closes a native port that has no key to the other accounts of this host, once the cluster has a Redis password
//! (docs/security.md#threat-model).
//!
//! Such a port is on loopback, so every sender has a socket on this host, whose owner the kernel knows. Nothing changes on
//! the wire: peers and clients of any release pass if they run as root or as the daemon's account.

mod owners;

use std::net::SocketAddr;
use std::time::Duration;

use haystack_core::node::Node;
use haystack_wire::Instant;
use haystack_wire::datagram::{Peeked, peek};
use haystack_wire::keys::Role;
use haystack_wire::message::membership::{Member, RESP_CLUSTER_TAG, RESP_TAG};
use slog::{Logger, info, warn};

use crate::clock;
use crate::inflow::Receiver;
pub(crate) use owners::probe;
use owners::{Owner, Owners};

/// The gossip tag of a daemon whose Redis port requires a login. Any node serves all keys, so its peers close too.
pub(crate) const LOGIN_TAG: &str = "resp_login";
/// How to let other accounts in.
pub(crate) const REMEDY: &str = "set `key_file` on all nodes, and give native clients a key from `haystackctl key \
    client`; or, to let every account bypass the password, set `insecure_listen_without_key = \"yes-i-know\"`";
/// How long a sender that was seen to be another account's is refused without a new lookup.
const REFUSAL_TIME: Duration = Duration::from_secs(1);
/// After a lookup that ends in a refusal, there is none for this many times as long. That bounds the cost of a flood.
const PAUSE_FACTOR: u32 = 4;
/// Shortest time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The guard of a port that has no key, and that the operator has not declared open.
pub(crate) struct Gate {
    /// It stays closed until the daemon restarts, since the node with the password may only be down.
    is_closed: bool,
    owners: Owners,
    /// When the reading of `owners` began.
    read_at: Instant,
    paused_until: Instant,
    next_warning: Instant,
    log: Logger,
}

impl Gate {
    pub(crate) fn new(log: Logger) -> Self {
        Self {
            is_closed: false,
            owners: Owners::default(),
            read_at: Instant::ZERO,
            paused_until: Instant::ZERO,
            next_warning: Instant::ZERO,
            log,
        }
    }

    /// Closes the port if this daemon requires a login, or if the node knows of users elsewhere.
    pub(crate) fn review(&mut self, node: &Node, requires_login: bool) {
        let has_users =
            || node.shared().users.iter().any(|entry| !entry.user.hashes.is_empty()) || is_announced(node);
        if !self.is_closed && (requires_login || has_users()) {
            self.is_closed = true;
            info!(self.log, "Redis users without a key: the native port serves only root and the daemon's account";
                "hint" => REMEDY);
        }
    }

    /// Whether a datagram that had arrived by `now` may reach the node.
    fn admits(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) -> bool {
        // Another account may have taken over a port since the last lookup. It has no link then, and needs a handshake.
        let needs_link = matches!(peek(datagram), Ok(Peeked::Short { .. }));
        let is_current = self.read_at >= now;
        match self.owners.of(from) {
            Owner::Trusted if needs_link || is_current => true,
            Owner::Other(_) if now < self.read_at + REFUSAL_TIME => self.refuse(from),
            _ if is_current || now < self.paused_until => false,
            _ => self.look_up(from),
        }
    }

    #[cold]
    fn look_up(&mut self, from: SocketAddr) -> bool {
        self.read_at = clock::now();
        self.owners = Owners::read().unwrap_or_else(|error| {
            if self.may_warn() {
                warn!(self.log, "cannot tell the accounts of native clients apart; refusing all";
                    "error" => %error, "hint" => REMEDY);
            }
            Owners::default()
        });
        if self.owners.of(from) == Owner::Trusted {
            return true;
        }
        let now = clock::now();
        self.paused_until = now + now.saturating_since(self.read_at) * PAUSE_FACTOR;
        self.refuse(from)
    }

    /// Returns `false`. A socket that is gone is no news, since a client does not outlive its last datagram.
    fn refuse(&mut self, from: SocketAddr) -> bool {
        if let Owner::Other(uid) = self.owners.of(from)
            && self.may_warn()
        {
            warn!(self.log, "refusing another account on the native port"; "from" => %from, "uid" => uid, "hint" => REMEDY);
        }
        false
    }

    fn may_warn(&mut self) -> bool {
        let now = clock::now();
        let is_due = now >= self.next_warning;
        if is_due {
            self.next_warning = now + WARNING_INTERVAL;
        }
        is_due
    }
}

/// Whether a daemon that has just got these `tags` must restart to close the native port of a peer. Gossip carries the
/// tags of its start, and a peer without a Redis port has no login of its own.
pub(crate) fn needs_restart(node: &Node, tags: &[(String, String)]) -> bool {
    let has_port =
        |member: &Member| [RESP_TAG, RESP_CLUSTER_TAG].iter().any(|tag| member.meta.tag(tag).is_some());
    tags.iter().any(|(tag, _)| tag == LOGIN_TAG) && !is_announced(node) && !node.members().all(has_port)
}

fn is_announced(node: &Node) -> bool {
    node.members().any(|member| member.meta.tag(LOGIN_TAG).is_some())
}

/// The node behind its gate, if it has one.
pub(crate) struct Gated<'a> {
    pub(crate) node: &'a mut Node,
    pub(crate) gate: Option<&'a mut Gate>,
}

impl Receiver for Gated<'_> {
    fn role_at(&self, addr: SocketAddr) -> Option<Role> {
        self.node.role_at(addr)
    }

    fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        if self.gate.as_mut().is_none_or(|gate| !gate.is_closed || gate.admits(now, from, datagram)) {
            self.node.handle_datagram(now, from, datagram);
        }
    }
}
