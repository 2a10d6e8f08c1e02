//! Where a node's memory goes, and how it is limited.

mod budget;
mod limiter;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::GroupId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::memory::MemoryUsage;

use super::Node;
use super::gather::Reports;
use crate::group::{Group, Machine};
use crate::stats::Counter;
pub(super) use limiter::MemoryLimiter;

/// A limit is enforced in this many steps: a node reports a change of one step at once, and each leader may have one
/// step in flight however little is free.
const STEPS: u64 = 256;

type Groups = BTreeMap<GroupId, Group>;

impl Node {
    /// Sends the memory reports that are due.
    pub(super) fn review_memory(&mut self, now: Instant) {
        if !self.limiter.is_review_due() {
            return;
        }
        let peers: BTreeMap<_, _> =
            self.peer_links().filter_map(|link| Some((self.links.get(&link)?.node, link))).collect();
        // Reports must not pile up on the link to a silent peer.
        let live: BTreeSet<_> =
            peers.iter().filter(|(node, _)| self.hears(now, **node)).map(|(_, link)| *link).collect();
        self.limiter.review(&self.groups, self.map.as_ref(), &peers, |link, report| {
            live.contains(&link) && {
                let bytes = self.outbox.encode(&PeerMessage::Memory(report.clone()));
                self.endpoint.send(now, link, Class::Broadcast, bytes).is_ok()
            }
        });
    }

    /// The usage of every node that reported, for a status. Full nodes come first, as a long list is truncated.
    pub(super) fn usage_counters(&self, reports: &Reports) -> Vec<(String, u64)> {
        let usages = reports.iter().filter_map(|(node, replicas)| {
            let used = replicas.iter().map(|replica| replica.bytes).fold(0, u64::saturating_add);
            Some((*node, MemoryUsage { used, limit: self.limiter.limit_of(*node)? }))
        });
        let mut usages: Vec<_> = usages.collect();
        usages.sort_by_key(|(_, usage)| Reverse(usage.pressure()));
        usages.into_iter().flat_map(|(node, usage)| usage.to_counters(node)).collect()
    }

    /// The driver keeps so many bytes in buffers, to be told with the rest.
    pub const fn note_driver_memory(&mut self, bytes: u64) {
        self.driver_bytes = bytes;
    }

    /// Bytes by what takes them, as each part counts them itself. Beside these there are the program, and what the
    /// allocator keeps for later.
    pub(super) fn memory(&self) -> [Counter; 7] {
        let sum = |of: fn(&Group) -> u64| self.groups.values().map(of).sum::<u64>();
        let part = |name, about, count| Counter { name, about, count };
        [
            part("records_bytes", "Keys and values.", sum(|group| of_store(group).0)),
            part(
                "sessions_bytes",
                "Sessions of clients and remembered replies.",
                sum(|group| of_store(group).1),
            ),
            part("snapshots_bytes", "What changed since a state was frozen.", sum(|group| of_store(group).2)),
            part(
                "log_bytes",
                "Log entries that others may still ask for.",
                sum(|group| group.broadcast().log_bytes()),
            ),
            part("groups_bytes", "Replicas, without what they hold.", sum(|_| size_of::<Group>() as u64)),
            part("links_bytes", "Links, with the messages in them.", self.endpoint.memory() as u64),
            part("driver_bytes", "Buffers for datagrams and log records.", self.driver_bytes),
        ]
    }
}

/// Bytes of records, sessions and changes since a freeze.
fn of_store(group: &Group) -> (u64, u64, u64) {
    match group.machine() {
        Machine::Directory { .. } => (0, 0, 0),
        Machine::Data(store) => (store.record_bytes(), store.session_bytes(), store.overlay_bytes()),
    }
}
