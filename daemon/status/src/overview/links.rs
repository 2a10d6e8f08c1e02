//! The state of the links between nodes. Each direction is tracked separately, as reported by the receiving node.

use std::collections::BTreeMap;

use haystack_wire::ids::NodeId;
use haystack_wire::message::admin::{NodeStatus, Status};
use haystack_wire::message::details::Details;
use serde_json::{Value, json};

use crate::roster::Row;
use crate::view::View;

/// The maximum number of nodes in the link matrix. Nodes with a silent link are included first.
const NODES_MAX: usize = 32;
/// The maximum number of cut links that are listed as problems.
const PROBLEMS_MAX: usize = 6;
/// A direction counts as working if a datagram arrived within this time. Even while the opposite direction is cut, the
/// sender retries its handshake every second.
const ARRIVING_MS: u64 = 1500;
/// Silence after which a direction counts as cut. It exceeds [`ARRIVING_MS`], so that two directions that fail together
/// never look like a one-way cut.
const CUT_MS: u64 = 3000;

#[derive(Clone, Copy, Debug)]
enum Link {
    Up {
        rtt_us: u64,
        loss_ppm: u32,
    },
    /// The link is down, and nothing has arrived for this many milliseconds.
    Down(u64),
}

impl Link {
    const fn delivers(self) -> bool {
        matches!(self, Self::Up { .. } | Self::Down(..ARRIVING_MS))
    }

    const fn is_cut(self) -> bool {
        matches!(self, Self::Down(CUT_MS..))
    }
}

/// The links into one node, by sender.
#[derive(Debug)]
pub(super) struct Inbound(BTreeMap<NodeId, Link>);

impl Inbound {
    pub(super) fn of(status: &Status, details: &Details) -> Self {
        let link = |row: &NodeStatus| {
            let node = row.node.filter(|node| *node != status.node)?;
            let link = match details.nodes.get(&node).and_then(|it| it.silence_ms) {
                Some(silence) => Link::Down(silence),
                // Nodes that share no group have no link.
                None if row.rtt_us == 0 => return None,
                None if row.up => Link::Up { rtt_us: row.rtt_us, loss_ppm: row.loss_ppm },
                // The daemon does not know how long the link has been silent.
                None => Link::Down(ARRIVING_MS),
            };
            Some((node, link))
        };
        Self(status.nodes.iter().filter_map(link).collect())
    }

    /// The peers whose links are down.
    pub(super) fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(|(_, link)| matches!(link, Link::Down(_))).map(|(peer, _)| *peer)
    }
}

struct Entry<'a> {
    /// The node's index in the rows.
    place: usize,
    node: NodeId,
    name: &'a str,
    /// The links into the node; `None` if the node does not answer.
    inbound: Option<&'a Inbound>,
    /// Whether the node answered in this refresh. If not, it may have died since its last report.
    is_fresh: bool,
}

impl Entry<'_> {
    fn link_from(&self, sender: &Self) -> Option<Link> {
        self.inbound?.0.get(&sender.node).copied()
    }

    fn is_cut_from(&self, sender: &Self) -> bool {
        self.is_fresh && sender.is_fresh && self.link_from(sender).is_some_and(Link::is_cut)
    }

    /// Whether this node receives nothing from `sender`, although the opposite direction works.
    fn is_cut_one_way(&self, sender: &Self) -> bool {
        self.is_cut_from(sender) && sender.link_from(self).is_some_and(Link::delivers)
    }
}

pub(super) struct Matrix<'a>(Vec<Entry<'a>>);

impl<'a> Matrix<'a> {
    pub(super) fn of(view: &View, rows: &[Row<'a>], inbound: impl Fn(NodeId) -> Option<&'a Inbound>) -> Self {
        let entry = |(place, row): (usize, &Row<'a>)| {
            let node = row.current.node?;
            Some(Entry {
                place,
                node,
                name: &row.current.name,
                inbound: inbound(node),
                is_fresh: view.answered(Some(node)),
            })
        };
        let mut entries: Vec<Entry<'a>> = rows.iter().enumerate().filter_map(entry).collect();
        // Prefer nodes with a silent link to a running peer, which indicates a network fault. A silent link to a dead
        // peer is expected.
        entries.sort_by_cached_key(|entry| match entry.inbound {
            Some(links) if links.silent().any(|peer| inbound(peer).is_some()) => 0,
            None => 1,
            Some(_) => 2,
        });
        entries.truncate(NODES_MAX);
        entries.sort_by_key(|entry| entry.place);
        Self(entries)
    }

    /// Describes the cut links between running nodes.
    pub(super) fn problems(&self) -> Vec<String> {
        let pairs = self.0.iter().flat_map(|from| self.0.iter().map(move |to| (from, to)));
        let problem = |(from, to): (&Entry<'_>, &Entry<'_>)| {
            if to.is_cut_one_way(from) {
                return Some(format!("one-way cut: packets from {} do not reach {}", from.name, to.name));
            }
            (from.place < to.place && to.is_cut_from(from) && from.is_cut_from(to)).then(|| {
                format!("network cut: {} and {} both run, but cannot reach each other", from.name, to.name)
            })
        };
        pairs.filter_map(problem).take(PROBLEMS_MAX).collect()
    }

    /// The link matrix as JSON. Rows are senders, and columns are receivers.
    pub(super) fn json(&self) -> Value {
        let cell = |from: &Entry<'_>, to: &Entry<'_>| match to.link_from(from) {
            None if to.inbound.is_none() && from.place != to.place => json!({"state": "unknown"}),
            None => Value::Null,
            Some(Link::Up { rtt_us, loss_ppm }) => {
                json!({"state": "up", "rtt_us": rtt_us, "loss_ppm": loss_ppm})
            }
            Some(_) if to.is_cut_one_way(from) => json!({"state": "one-way"}),
            Some(link) => json!({"state": if link.delivers() { "arriving" } else { "silent" }}),
        };
        let row = |from| self.0.iter().map(|to| cell(from, to)).collect::<Vec<_>>();
        json!({
            "nodes": self.0.iter().map(|entry| entry.place).collect::<Vec<_>>(),
            "rows": self.0.iter().map(row).collect::<Vec<_>>(),
        })
    }
}
