//! Membership by gossip (SWIM), and the heartbeats of the failure detector.
//!
//! # Gossip
//!
//! A gossip message has at most 1,087 bytes, and a `Join` is padded to that size. A process without a cluster ID may send
//! only `Join`, and learns the ID from the response, which is a `Digest` with the responder's own record. A joining node
//! retries until a known member sends it `Ping`, `Digest`, `Buckets`, `Entries` or `Pull`.
//!
//! The hash of a bucket is the XOR, over its alive and suspect members including the sender, of the XXH3-64 of the member's
//! ID, boot (8 bytes) and incarnation (8 bytes). The digest is the XXH3-64 of the 64 bucket hashes. In `Entries`, the lowest
//! bit of `parts` stands for bucket 0. A `Pull` is answered by `Delta` messages.
//!
//! Of two conflicting records, the one with the higher boot wins. Within a boot, `Left` wins, then the higher incarnation,
//! and then `Dead` over `Suspect` over `Alive`. Only a member raises its own incarnation: to at most 2^48, and by at most
//! 2^16 in response to one message.
//!
//! # Unknown senders
//!
//! An unknown sender gets an `Ack` for a `Ping`. It gets an empty `Pull` for `Digest`, `Buckets`, `Entries`, `Pull` and
//! `PingReq`, and for a `Delta` that has updates but lacks the sender's own record. A node answers an empty `Pull` only from
//! a member. Responses to other senders carry an empty beacon, to prevent amplification. A node that is marked `Left` is
//! told so when it sends `Ping` or `Join`.
//!
//! # Announcements
//!
//! A `Nack` with sequence 0 and the sender's own record announces the cluster. A node that has a map sends it twice a second
//! to the seeds and remembered addresses that have no live member. A process without a cluster then connects to the sender.
//! A member of another cluster reports the conflict and responds with sequence 1, which is never answered. Both use the
//! address in the record, and never the datagram's source, which a replay can forge. Sequence 2 tells a member of the
//! sender's own cluster that the cluster is fenced.

use core::cmp::Ordering;
use core::net::SocketAddr;

use bytes::BufMut;

use super::directory::{NAME_LIMIT, SUCCEEDS_LIMIT};
use super::format::{ADDR_MIN, Addr, Amount, Counter, Fixed, Format, Many, Mark, Maybe, Pair, Plain, Text};
use super::format::{record, tagged};
use crate::codec::{Decode, DecodeError, Encode, Reader, put_varint, varint_len};
use crate::ids::{Ballot, Boot, ClusterId, Epoch, HistoryId, NodeId, ViewId};

/// Maximum size of a connectionless gossip message, excluding its tag byte.
pub const GOSSIP_LIMIT: usize = crate::link::GOSSIP_MAX_BYTES - 1;
/// Maximum bytes of a member's name and metadata together.
pub const ATTRIBUTES_LIMIT: usize = 512;
/// Maximum bytes of a member's metadata: what [`ATTRIBUTES_LIMIT`] leaves after the longest name and its length prefix.
pub const META_LIMIT: usize = ATTRIBUTES_LIMIT - NAME_LIMIT - 2;
/// Longest zone, host, or key or value of a tag, in bytes.
pub const META_TEXT_LIMIT: usize = 128;
/// Maximum number of tags in a member's metadata.
pub const TAGS_LIMIT: usize = 32;
/// Maximum updates in one gossip.
pub const UPDATES_LIMIT: usize = 64;
/// The number of buckets in a digest. The first six bits of a member's ID select its bucket.
pub const BUCKETS: usize = 64;
/// Maximum entries per digest page, so that a page fits in one datagram.
pub const ENTRIES_LIMIT: usize = 48;
/// Maximum members per pull request: one digest page.
pub const PULL_LIMIT: usize = ENTRIES_LIMIT;

/// A member's SWIM state. At equal incarnation, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum MemberState {
    /// The member responds to probes.
    Alive,
    /// A probe failed; the member may still refute the suspicion.
    Suspect,
    /// The suspicion was not refuted in time. A member that was only partitioned returns with a higher incarnation.
    Dead,
    /// The member left or is proven to have stopped. This boot never returns.
    Left,
}

/// A member's attributes, used for replica placement. Overlong strings are truncated when encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Failure domain: rack, room, site.
    pub zone: String,
    /// The machine.
    pub host: String,
    /// Additional key-value attributes.
    pub tags: Vec<(String, String)>,
}

/// The tag that holds the address of a daemon's Redis port.
pub const RESP_TAG: &str = "resp";
/// The tag that holds the address of a daemon's port for Redis Cluster clients.
pub const RESP_CLUSTER_TAG: &str = "resp_cluster";
/// The tag that holds the address of a daemon's Sentinel port.
pub const RESP_SENTINEL_TAG: &str = "resp_sentinel";
/// The tag that holds the `HOST:PORT` at which clients reach a daemon's Redis port, if that is not its address.
pub const RESP_ANNOUNCE_TAG: &str = "resp_announce";

impl Meta {
    /// The value of a tag.
    pub fn tag(&self, tag: &str) -> Option<&str> {
        self.tags.iter().find(|(name, _)| name == tag).map(|(_, value)| value.as_str())
    }

    /// The address that a tag holds.
    pub fn address(&self, tag: &str) -> Option<SocketAddr> {
        self.tag(tag)?.parse().ok()
    }

    /// Drops tags from the end until the metadata fits [`META_LIMIT`].
    pub fn cut(&mut self) {
        self.tags.truncate(TAGS_LIMIT);
        while self.encoded_len() > META_LIMIT {
            self.tags.pop();
        }
    }
}

/// The full gossip record of a cluster member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's identity.
    pub node: NodeId,
    /// The node's boot number.
    pub boot: Boot,
    /// The SWIM incarnation number: only the member itself raises it.
    pub incarnation: u64,
    /// The member's SWIM state.
    pub state: MemberState,
    /// The node's advertised address.
    pub addr: SocketAddr,
    /// The lowest and highest wire version that the member supports.
    pub versions: (u8, u8),
    /// The member's configured name.
    pub name: String,
    /// The member's metadata.
    pub meta: Meta,
}

/// Directory state that is piggybacked on every gossip message, so each node learns the coordinator and whether its map
/// is stale.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Beacon {
    /// The highest epoch of the partition map.
    pub epoch: Epoch,
    /// The directory history that `view` and `coordinator` belong to.
    pub history: HistoryId,
    /// The directory group's view.
    pub view: ViewId,
    /// The coordinator's ballot.
    pub coordinator: Ballot,
}

impl Beacon {
    /// Compares two beacons by history, view and ballot.
    fn group_order(&self, other: &Self) -> Ordering {
        let key = |beacon: &Self| (beacon.history, beacon.view, beacon.coordinator);
        key(self).cmp(&key(other))
    }

    /// Adopts the newer epoch and, independently, the newer (history, view, ballot). Returns whether anything changed.
    pub fn merge(&mut self, other: &Self) -> bool {
        let newer_epoch = other.epoch > self.epoch;
        self.epoch = self.epoch.max(other.epoch);
        let newer_group = other.group_order(self).is_gt();
        if newer_group {
            *self = Self { epoch: self.epoch, ..*other };
        }
        newer_epoch || newer_group
    }
}

/// A gossip message: a body, the sender's beacon, and as many piggybacked updates as fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gossip {
    /// The sender's cluster, or `None` if it has not joined one yet. Such a sender may only send join requests.
    pub cluster: Option<ClusterId>,
    /// The sender.
    pub from: NodeId,
    /// The sender's knowledge of the directory.
    pub beacon: Beacon,
    /// The body.
    pub body: GossipBody,
    /// Piggybacked membership updates.
    pub updates: Vec<Update>,
}

impl Gossip {
    /// The address in the sender's own member record, if the message has it. Unlike the source address of the datagram, it
    /// is authenticated, so a replay cannot direct traffic at a third party.
    pub fn advertised(&self) -> Option<SocketAddr> {
        self.updates.iter().find_map(|update| match update {
            Update::Member(member) if member.node == self.from => Some(member.addr),
            _ => None,
        })
    }
}

/// The kind and content of a gossip message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GossipBody {
    /// Asks `target` for a [`GossipBody::Ack`]. A receiver with a different node ID does not acknowledge it.
    Ping {
        /// The request ID, echoed in the reply.
        sequence: u64,
        /// The member to probe.
        target: NodeId,
    },
    /// Acknowledges a ping, directly or relayed for an indirect probe.
    Ack {
        /// The ID of the request being answered.
        sequence: u64,
        /// The probed member, if the sender only relays its ack.
        of: Option<NodeId>,
    },
    /// Asks the receiver to ping `target`.
    PingReq {
        /// The request ID, echoed in the reply.
        sequence: u64,
        /// The member to probe.
        target: NodeId,
        /// The target's address as the requester knows it.
        addr: SocketAddr,
    },
    /// The target of a [`GossipBody::PingReq`] did not reply in time. It shows the requester that its own network works
    /// (Lifeguard's local health).
    Nack {
        /// The ID of the request being answered.
        sequence: u64,
    },
    /// A join request. The first update is the sender's own member record.
    Join {
        /// IDs of nodes that previously used the sender's state directory, and so must have stopped. Newest first, as
        /// many as fit.
        succeeds: Vec<NodeId>,
        /// Hash of the sender's configured initial members, or 0 if it has none.
        founders_hash: u64,
        /// Padding bytes that make the request as long as its reply, to prevent amplification.
        padding: u16,
    },
    /// Starts anti-entropy. A receiver with a different hash replies with [`GossipBody::Buckets`].
    Digest {
        /// Hash over all live members.
        hash: u64,
    },
    /// The digest split into [`BUCKETS`] hashes. Answered with the first pages of the buckets that differ.
    Buckets {
        /// One hash per bucket.
        hashes: Vec<u64>,
    },
    /// The sender's members in some buckets. Answered with newer records and a [`GossipBody::Pull`].
    Entries {
        /// Bit set of the buckets covered.
        parts: u64,
        /// The members in those buckets.
        entries: Vec<DigestEntry>,
    },
    /// Requests full member records. An empty list requests the receiver's own record.
    Pull {
        /// The members.
        nodes: Vec<NodeId>,
    },
    /// Carries only updates.
    Delta,
    /// Carries only updates, the first of which announces that the sender is leaving.
    Leave,
}

/// A member in a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestEntry {
    /// The node's identity.
    pub node: NodeId,
    /// The node's boot number.
    pub boot: Boot,
    /// The SWIM incarnation number.
    pub incarnation: u64,
    /// The member's SWIM state.
    pub state: MemberState,
}

/// A membership update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// A member's full record.
    Member(Member),
    /// A probe of the member failed. Suspicions from different accusers confirm each other.
    Suspect {
        /// The suspected member.
        whom: Accused,
        /// The accuser.
        by: NodeId,
    },
    /// The member did not refute a suspicion in time.
    Dead {
        /// The member that is declared dead.
        whom: Accused,
    },
    /// The member left or is proven to have stopped.
    Left {
        /// The departed member.
        whom: Accused,
    },
}

/// The member, boot and incarnation that an update refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Accused {
    /// The node's identity.
    pub node: NodeId,
    /// The node's boot number.
    pub boot: Boot,
    /// The SWIM incarnation number.
    pub incarnation: u64,
}

/// A heartbeat between nodes that share a group. Fair-loss, class 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beat {
    /// Incremented per heartbeat to this receiver, so gaps measure loss.
    pub sequence: u64,
    /// How long ago the sender last heard the receiver, in milliseconds; none if never, or over 60 s ago.
    pub heard_ms: Option<u32>,
}

/// Minimum encoded size of a [`DigestEntry`] or an [`Accused`].
const ENTRY_MIN: usize = 16 + 1 + 1;
/// Minimum encoded size of an [`Update`].
const UPDATE_MIN: usize = 1 + ENTRY_MIN;
/// Minimum encoded size of a [`Member`].
const MEMBER_MIN: usize = 16 + 1 + 1 + 1 + ADDR_MIN + 2 + 1 + 3;
const _: () = assert!(UPDATE_MIN <= 1 + MEMBER_MIN);

/// Metadata of at most [`META_LIMIT`] bytes.
struct Bounded;

impl Format<Meta> for Bounded {
    fn len(&self, value: &Meta) -> usize {
        value.encoded_len()
    }
    fn put<B: BufMut>(&self, value: &Meta, out: &mut B) {
        value.encode(out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Meta, DecodeError> {
        let meta = Meta::decode(reader)?;
        if meta.encoded_len() <= META_LIMIT { Ok(meta) } else { Err(DecodeError::TooLong(field)) }
    }
}

/// Padding: a count followed by that many zero bytes.
struct Zeros;

impl Format<u16> for Zeros {
    fn len(&self, value: &u16) -> usize {
        varint_len(u64::from(*value)) + usize::from(*value)
    }
    fn put<B: BufMut>(&self, value: &u16, out: &mut B) {
        put_varint(out, u64::from(*value));
        out.put_bytes(0, usize::from(*value));
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<u16, DecodeError> {
        let count = reader.size(GOSSIP_LIMIT, field)?;
        reader.take(count, field)?;
        Ok(count as u16)
    }
}

tagged!(MemberState { 1 => Alive, 2 => Suspect, 3 => Dead, 4 => Left });

record!(Meta {
    zone: Text(META_TEXT_LIMIT),
    host: Text(META_TEXT_LIMIT),
    tags: Many::cut(TAGS_LIMIT, 2, Pair(Text(META_TEXT_LIMIT), Text(META_TEXT_LIMIT))),
});

record!(Member {
    node: Plain,
    boot: Plain,
    incarnation: Counter,
    state: Plain,
    addr: Addr,
    versions: Pair(Fixed, Fixed),
    name: Text(NAME_LIMIT),
    meta: Bounded,
});

record!(Beacon { epoch: Plain, history: Plain, view: Plain, coordinator: Plain });

record!(Gossip {
    cluster: Maybe(Plain),
    from: Plain,
    beacon: Plain,
    body: Plain,
    updates: Many::of(UPDATES_LIMIT, UPDATE_MIN, Plain),
});

tagged!(GossipBody {
    1 => Ping { sequence: Mark, target: Plain },
    2 => Ack { sequence: Mark, of: Maybe(Plain) },
    3 => PingReq { sequence: Mark, target: Plain, addr: Addr },
    4 => Nack { sequence: Mark },
    5 => Join { succeeds: Many::of(SUCCEEDS_LIMIT, 16, Plain), founders_hash: Fixed, padding: Zeros },
    6 => Digest { hash: Fixed },
    7 => Buckets { hashes: Many::of(BUCKETS, 8, Fixed) },
    8 => Entries { parts: Fixed, entries: Many::of(ENTRIES_LIMIT, ENTRY_MIN, Plain) },
    9 => Pull { nodes: Many::of(PULL_LIMIT, 16, Plain) },
    10 => Delta,
    11 => Leave,
});

record!(DigestEntry { node: Plain, boot: Plain, incarnation: Counter, state: Plain });
record!(Accused { node: Plain, boot: Plain, incarnation: Counter });

tagged!(Update {
    1 => Member(member: Plain),
    2 => Suspect { whom: Plain, by: Plain },
    3 => Dead { whom: Plain },
    4 => Left { whom: Plain },
});

record!(Beat { sequence: Counter, heard_ms: Maybe(Amount) });
