//! Names the programs whose release does not work with this node, since an old program cannot tell why it is refused.
//!
//! | Program | Known by | Effect |
//! |---|---|---|
//! | Lacks a feature bit, or has no feature level in common with this node | Its handshake | It gets no link |
//! | A daemon that supports less than the cluster's level | Its profile | The coordinator does not admit it |

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::link::{Age, Incompatible};
use slog::warn;

use super::Cluster;
use crate::node::control::Context;
use crate::node::transport::Transport;

/// How often a warning is repeated.
const REPEAT_PERIOD: Duration = Duration::from_secs(300);
/// The most warnings in one such period, about daemons and about clients.
const WARNINGS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// Until when each address needs no further warning.
    daemons: BTreeMap<SocketAddr, Instant>,
    clients: BTreeMap<SocketAddr, Instant>,
    /// Names one of the daemons that this node cannot work with at present.
    obstacle: Option<String>,
}

impl Warnings {
    /// A sentence for the status, if this node cannot work with some daemon.
    pub(super) fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }

    /// Whether to warn about a process now.
    fn is_due(&mut self, now: Instant, addr: SocketAddr, is_daemon: bool) -> bool {
        // Each run of a client has another port.
        let (warned, key) = if is_daemon {
            (&mut self.daemons, addr)
        } else {
            (&mut self.clients, SocketAddr::new(addr.ip(), 0))
        };
        warned.retain(|_, until| now < *until);
        let is_due = warned.len() < WARNINGS_MAX && !warned.contains_key(&key);
        if is_due {
            warned.insert(key, now + REPEAT_PERIOD);
        }
        is_due
    }
}

impl Cluster {
    /// Whether a node may gossip, but its release keeps it from all other work with this one.
    pub(in crate::node) fn is_shut_out(now: Instant, transport: &Transport, addr: SocketAddr) -> bool {
        transport.endpoint().incompatible(now).any(|it| it.addr == addr)
    }

    pub(super) fn warn_of_releases(&mut self, cx: &Context<'_>) {
        let is_skipping = self.id().is_some() && !cx.worker.mode().level.is_served();
        let mut obstacles = Vec::new();
        for Incompatible { addr, is_daemon, age } in cx.transport.endpoint().incompatible(cx.now) {
            if self.release_warnings.is_due(cx.now, addr, is_daemon) {
                warn!(self.log, "connection refused: incompatible release"; "address" => %addr,
                    "program" => if is_daemon { "daemon" } else { "client" }, "remedy" => remedy(age, is_daemon, is_skipping));
            }
            obstacles.extend(is_daemon.then_some((addr, age)));
        }
        let needed = cx.worker.mode().level;
        let heard = cx.transport.peers().filter(|(_, node)| cx.transport.hears(cx.now, *node));
        let peers = heard.filter_map(|(_, node)| Some((node, cx.transport.path_to(node)?.addr)));
        for (node, addr) in peers.chain([(self.me(), self.config.advertise)]) {
            let Some(supported) = self.profiles.reported_by(node).filter(|it| !it.includes(needed)) else {
                continue;
            };
            if self.release_warnings.is_due(cx.now, addr, true) {
                warn!(self.log, "node refused: its release is too old";
                    "peer" => self.name_of(node), "address" => %addr, "supported_level" => supported.number(),
                    "needed_level" => needed.number(), "remedy" => remedy(Age::TooOld, true, is_skipping));
            }
        }
        self.release_warnings.obstacle =
            obstacles.into_iter().min_by_key(|(addr, _)| *addr).map(|(addr, age)| {
                format!(
                    "the daemon at {addr} runs an incompatible release: {}",
                    remedy(age, true, is_skipping)
                )
            });
    }
}

/// `is_skipping` is true for a cluster that is not known to have reached the previous release, so that all others may be as old.
const fn remedy(age: Age, is_daemon: bool, is_skipping: bool) -> &'static str {
    match (age, is_daemon) {
        (Age::TooOld, true) if is_skipping => {
            "a rolling upgrade cannot skip a release. Return this node to its earlier release, and upgrade one release at a \
             time. Or, only if the cluster is durable, upgrade haystackd on all nodes, after which none can be rolled back"
        }
        (Age::TooOld, true) => "upgrade haystackd there, and restart it",
        (Age::TooOld, false) => {
            "upgrade haystackctl there, or rebuild the program with this release's client library"
        }
        (Age::TooNew, _) => "upgrade this daemon, or run at most the next release there",
    }
}
