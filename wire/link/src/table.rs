//! The link table and its indexes.

use core::hash::{BuildHasherDefault, Hasher};
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

use haystack_base::ids::{Boot, LinkEnd, NodeId};

use super::LinkId;
use super::session::Link;
use crate::keys::Role;

const CACHED_LINKS_MAX: usize = 8;

/// The low bits of a link ID that hold its table slot. The remaining bits are a counter.
const PLACE_BITS: u32 = 24;

/// Hard limit on the number of links.
pub(super) const LINKS_MAX: usize = 1 << PLACE_BITS;
/// Extra link slots reserved for peers: enough for hundreds of peers to restart several times.
pub(super) const PEER_LINK_RESERVE: usize = 2048;

/// A pass-through hasher for connection IDs and node IDs, which are already random. The maps that use it are never
/// iterated, so their order cannot affect determinism.
#[derive(Debug, Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }
    fn write_u64(&mut self, number: u64) {
        // The lowest bit of a connection ID in this table is always 0, so rotate it away.
        self.0 = number.rotate_right(1);
    }
    fn write_u128(&mut self, number: u128) {
        self.0 = (number >> 64) as u64 ^ number as u64;
    }
}

/// Converts a node ID to a key of `by_peer`. Peer IDs are random, so they need no further hashing.
fn number(node: NodeId) -> u128 {
    u128::from_be_bytes(node.0)
}

/// All links of an endpoint.
#[derive(Debug, Default)]
pub(super) struct Table {
    links: Vec<Option<Box<Link>>>,
    free: Vec<usize>,
    made: u64,
    /// Links by local connection ID.
    pub(super) by_id: HashMap<u64, LinkId, BuildHasherDefault<IdHasher>>,
    /// Links by remote process. The role is part of the key because a client can claim any ID.
    pub(super) by_end: BTreeMap<(LinkEnd, Role), LinkId>,
    /// The link to each peer's latest boot.
    by_peer: HashMap<u128, LinkId, BuildHasherDefault<IdHasher>>,
    /// Links by the remote address of their association.
    pub(super) by_addr: BTreeMap<SocketAddr, LinkId>,
}

fn place(link: LinkId) -> usize {
    (link.0 & ((1 << PLACE_BITS) - 1)) as usize
}

impl Table {
    pub(super) fn get(&self, id: LinkId) -> Option<&Link> {
        self.links.get(place(id))?.as_deref().filter(|found| found.id == id)
    }

    /// Prefetches a link's state, unless there are so few links that all stay in the CPU cache.
    #[inline]
    pub(super) fn prefetch(&self, id: LinkId) {
        if self.links.len() > CACHED_LINKS_MAX
            && let Some(link) = self.get(id)
        {
            link.prefetch();
        }
    }

    pub(super) fn get_mut(&mut self, id: LinkId) -> Option<&mut Link> {
        self.links.get_mut(place(id))?.as_deref_mut().filter(|found| found.id == id)
    }

    /// The link to the latest boot of a peer.
    pub(super) fn to(&self, peer: NodeId) -> Option<LinkId> {
        self.by_peer.get(&number(peer)).copied()
    }

    /// Recomputes the `by_peer` entry of a node.
    fn note_latest(&mut self, node: NodeId) {
        let key = |boot| (LinkEnd { node, boot: Boot(boot) }, Role::Peer);
        let boots = self.by_end.range(key(0)..=key(u64::MAX));
        match boots.rev().find(|((_, role), _)| *role == Role::Peer) {
            Some((_, link)) => self.by_peer.insert(number(node), *link),
            None => self.by_peer.remove(&number(node)),
        };
    }

    pub(super) fn len(&self) -> usize {
        self.by_end.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().flatten().map(|link| &**link)
    }

    /// Allocates an ID and inserts the link that `make` builds for it.
    pub(super) fn insert(&mut self, make: impl FnOnce(LinkId) -> Link) -> LinkId {
        let place = self.free.pop().unwrap_or(self.links.len());
        let id = LinkId(self.made << PLACE_BITS | place as u64);
        self.made += 1;
        let link = Box::new(make(id));
        let remote = link.remote;
        let role = link.role;
        self.by_end.insert((remote, role), id);
        if place == self.links.len() {
            self.links.push(Some(link));
        } else {
            self.links[place] = Some(link);
        }
        if role == Role::Peer {
            self.note_latest(remote.node);
        }
        id
    }

    /// Removes a link, which must already be detached.
    pub(super) fn remove(&mut self, id: LinkId) {
        let Some(link) = self.links.get_mut(place(id)).and_then(Option::take) else { return };
        assert_eq!(link.id, id, "an id that was used before");
        self.by_end.remove(&(link.remote, link.role));
        if link.role == Role::Peer {
            self.note_latest(link.remote.node);
        }
        self.free.push(place(id));
    }
}
