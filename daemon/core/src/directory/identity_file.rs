//! The identity file: the state that survives a restart even in memory mode.
//!
//! It holds no consensus state. It keeps restarted daemons from silently bootstrapping an empty cluster, in which
//! written keys would read as absent. It also lists member addresses, since all configured seeds may be gone by the
//! next start.
//!
//! # Format
//!
//! The table uses the notation of `wire/src/storage.rs`.
//!
//! | Field | Bytes |
//! |---|---|
//! | Magic | `haystack-life-1\n`, or `haystack-life-2\n` if the current node id is durable |
//! | Name | text (64): the node's name |
//! | Node ids | `[id]` (65), oldest first; the last is the current one |
//! | Bootstrap | u8, then its fields: 0 none; 1 granted (`BootstrapProposal`, id of the granting node); 2 founded (`BootstrapProposal`); 3 joined (cluster id) |
//! | Refused proposals | `[u64]` (64). A fenced node adds the XXH3-64 of its cluster id to this list. Without a cluster, it hashes 16 zero bytes instead |
//! | Members | `[text]` (16): addresses as `IP:PORT` |
//! | Checksum | u64: XXH3-64 of everything before |
//!
//! A node id is durable if it ends with the four bytes `disk`.

use core::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use haystack_wire::codec::{Decode, DecodeError, Encode, Reader, put_bytes, put_varint};
use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::copies::Inventory;
use haystack_wire::message::directory::{BootstrapProposal, ListId, NAME_LIMIT, SUCCEEDS_LIMIT};
use haystack_wire::unlisted_variant;
use thiserror::Error;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// First bytes of an identity file.
const MAGIC: &[u8; 16] = b"haystack-life-1\n";
/// First bytes of a durable node's file. Releases without durable mode reject it instead of ignoring the node's data.
const MAGIC_DURABLE: &[u8; 16] = b"haystack-life-2\n";
/// The magic prefix of every format version. All versions also use the same trailing checksum.
const MAGIC_STEM: &[u8] = b"haystack-life-";
/// How many refused bootstrap proposals are remembered. One bootstrap normally has one proposal.
pub const REFUSED_LIMIT: usize = 64;

/// How many member addresses are remembered: enough that some are still valid after the daemon has been down for a
/// while.
pub const MEMBERS_LIMIT: usize = 16;
/// Longest address as text in bytes: IPv6 with a scope and a port.
const ADDR_LIMIT: usize = 64;

/// Why an identity file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum IdentityFileError {
    /// The magic bytes are missing.
    #[error("not a haystackd identity file")]
    Foreign,
    /// The file is intact, but has an unknown format version.
    #[error("written by a newer release")]
    Newer,
    /// Its checksum or a field is wrong.
    #[error("the identity file is corrupt ({0})")]
    Damaged(&'static str),
}

impl From<DecodeError> for IdentityFileError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Truncated(field)
            | DecodeError::Invalid(field)
            | DecodeError::TooLong(field)
            | DecodeError::Trailing(field) => Self::Damaged(field),
            _ => unlisted_variant(),
        }
    }
}

/// The persisted progress of the bootstrap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Grant {
    /// Nothing was granted.
    #[default]
    None,
    /// A proposal was granted, and its outcome is unknown.
    Granted {
        /// The proposal.
        list: BootstrapProposal,
        /// The process that granted.
        by: NodeId,
    },
    /// The proposal has committed.
    Founded {
        /// The proposal.
        list: BootstrapProposal,
    },
    /// The node has asked to join an existing cluster.
    Joined {
        /// The cluster.
        cluster: ClusterId,
    },
}

impl Grant {
    /// The cluster that this state directory belongs to.
    pub const fn cluster(&self) -> Option<ClusterId> {
        match self {
            Self::None | Self::Granted { .. } => None,
            Self::Founded { list } => Some(list.cluster),
            Self::Joined { cluster } => Some(*cluster),
        }
    }
}

/// What a node does if its identity file names no cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Intent {
    /// It joins a cluster, or bootstraps one.
    #[default]
    Any,
    /// The node only joins. File damage has erased its cluster's ID, and bootstrapping a new cluster would hide the
    /// data loss.
    Rejoin,
    /// The node bootstraps a new cluster from this data, and never joins the original cluster.
    Fork(Inventory),
    /// The node only finds out whether this cluster is running or should be forked. It stores nothing, so bootstrap never
    /// releases a proposal, a grant or a request to join.
    Undecided(Original),
}

/// What a state directory knows about the cluster that it may be forked from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Original {
    /// The cluster.
    pub cluster: ClusterId,
    /// How many nodes store its replicas. A label forks only if as many founders have a directory of that cluster. `None`
    /// after `storage fork`, which may leave nodes out.
    pub holders: Option<usize>,
    /// The members to ask whether it is running, besides the configured addresses.
    pub members: Vec<SocketAddr>,
}

/// What a node that was asked to fork has learned from its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForkDecision {
    /// This cluster does not run at the configured addresses, so the node leaves it.
    Fork(ClusterId),
    /// The node's cluster is running, so the node stays in it.
    Stay,
}

impl Intent {
    /// The data for a fork.
    pub const fn inventory(&self) -> Option<&Inventory> {
        if let Self::Fork(inventory) = self { Some(inventory) } else { None }
    }
}

/// The contents of `state_dir/life`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdentityRecord {
    /// The daemon's name when the file was made, or at a durable node's last start.
    pub name: String,
    /// The IDs of the processes that have used this directory, ending with the current one.
    pub nodes: Vec<NodeId>,
    /// The progress of the bootstrap.
    pub grant: Grant,
    /// Permanently refused proposals, oldest first, and the mark of a [fence](Self::is_fenced).
    pub refused: Vec<ListId>,
    /// The addresses of the earliest known members and of the current members, at most [`MEMBERS_LIMIT`].
    pub members: Vec<SocketAddr>,
}

impl IdentityRecord {
    /// The contents for a new state directory.
    pub fn fresh(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Records `node` as the current process, keeping up to [`SUCCEEDS_LIMIT`] predecessors.
    pub fn begin(&mut self, node: NodeId) {
        if self.is_fenced() {
            // A new ID has none of the fenced cluster's data, so it leaves that cluster for the older one.
            self.grant = Grant::None;
            self.set_fenced(true);
        }
        self.nodes.push(node);
        let surplus = self.nodes.len().saturating_sub(SUCCEEDS_LIMIT + 1);
        self.nodes.drain(..surplus);
    }

    /// The earlier processes of this directory, newest first.
    pub fn predecessors(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().rev().skip(1).copied()
    }

    /// The current node, if it is durable.
    pub fn durable_node(&self) -> Option<NodeId> {
        self.nodes.last().copied().filter(NodeId::is_durable)
    }

    /// Whether the cluster has never had another node.
    pub fn is_alone(&self) -> bool {
        match &self.grant {
            Grant::Founded { list } => list.founders.len() == 1 && self.members.is_empty(),
            // A node that really joined records at least one member address. An empty list means that this is the
            // rebuilt file of a single-node cluster.
            Grant::Joined { .. } => self.members.is_empty(),
            Grant::None | Grant::Granted { .. } => false,
        }
    }

    /// Whether `node` is the current process or a predecessor.
    pub fn knows(&self, node: NodeId) -> bool {
        self.nodes.contains(&node)
    }

    /// Records that the proposal `list` must never be granted.
    pub fn refuse(&mut self, list: ListId) {
        if self.refused.contains(&list) {
            return;
        }
        if self.refused.len() == REFUSED_LIMIT {
            self.refused.remove(usize::from(self.refused[0] == self.fence_mark()));
        }
        self.refused.push(list);
    }

    /// Whether an older cluster is known to exist. If so, the node neither serves its own cluster nor bootstraps one.
    pub fn is_fenced(&self) -> bool {
        self.refused.contains(&self.fence_mark())
    }

    /// Records or clears the fence of the current cluster.
    pub fn set_fenced(&mut self, is_fenced: bool) {
        let mark = self.fence_mark();
        if is_fenced {
            self.refuse(mark);
        } else {
            self.refused.retain(|list| *list != mark);
        }
    }

    /// The fence is stored as a refused proposal, so that earlier releases can still read the file.
    fn fence_mark(&self) -> ListId {
        ListId(xxh3_64(&self.grant.cluster().map_or([0; 16], |cluster| cluster.0)))
    }

    /// The file's bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = BytesMut::new();
        out.put_slice(if self.durable_node().is_some() { MAGIC_DURABLE } else { MAGIC });
        put_bytes(&mut out, self.name.as_bytes());
        put_varint(&mut out, self.nodes.len() as u64);
        self.nodes.iter().for_each(|node| out.put_slice(&node.0));
        match &self.grant {
            Grant::None => out.put_u8(0),
            Grant::Granted { list, by } => {
                out.put_u8(1);
                list.encode(&mut out);
                out.put_slice(&by.0);
            }
            Grant::Founded { list } => {
                out.put_u8(2);
                list.encode(&mut out);
            }
            Grant::Joined { cluster } => {
                out.put_u8(3);
                cluster.encode(&mut out);
            }
        }
        put_varint(&mut out, self.refused.len() as u64);
        self.refused.iter().for_each(|list| out.put_u64(list.0));
        put_varint(&mut out, self.members.len() as u64);
        self.members.iter().for_each(|addr| put_bytes(&mut out, addr.to_string().as_bytes()));
        let sum = xxh3_64(&out);
        out.put_u64(sum);
        out.to_vec()
    }

    /// Reads the file's bytes.
    ///
    /// # Errors
    /// If the bytes are not an intact identity file. No repair is attempted, since a wrong guess could lose data.
    pub fn decode(bytes: &[u8]) -> Result<Self, IdentityFileError> {
        if !bytes.starts_with(MAGIC_STEM) {
            return Err(IdentityFileError::Foreign);
        }
        let (body, sum) = bytes.split_last_chunk::<8>().ok_or(IdentityFileError::Damaged("checksum"))?;
        if xxh3_64(body) != u64::from_be_bytes(*sum) {
            return Err(IdentityFileError::Damaged("checksum"));
        }
        if !body.starts_with(MAGIC) && !body.starts_with(MAGIC_DURABLE) {
            return Err(IdentityFileError::Newer);
        }
        Self::decode_body(body)
    }

    /// Whether a damaged file still appears to list other members. Nothing else in it can be trusted.
    pub fn lists_members(bytes: &[u8]) -> bool {
        Self::decode_body(&bytes[..bytes.len().saturating_sub(8)])
            .is_ok_and(|persisted| !persisted.members.is_empty())
    }

    fn decode_body(body: &[u8]) -> Result<Self, IdentityFileError> {
        let body =
            Bytes::copy_from_slice(body.get(MAGIC.len()..).ok_or(IdentityFileError::Damaged("checksum"))?);
        let mut reader = Reader::shared(&body);
        let name = String::from_utf8(reader.bytes(NAME_LIMIT, "name")?.to_vec())
            .map_err(|_| IdentityFileError::Damaged("name"))?;
        let count = reader.size(SUCCEEDS_LIMIT + 1, "lives")?;
        let nodes = (0..count).map(|_| reader.array("life").map(NodeId)).collect::<Result<_, _>>()?;
        let grant = match reader.u8("grant")? {
            0 => Grant::None,
            1 => Grant::Granted {
                list: BootstrapProposal::decode(&mut reader)?,
                by: NodeId(reader.array("granted by")?),
            },
            2 => Grant::Founded { list: BootstrapProposal::decode(&mut reader)? },
            3 => Grant::Joined { cluster: ClusterId::decode(&mut reader)? },
            _ => return Err(IdentityFileError::Damaged("grant")),
        };
        let count = reader.size(REFUSED_LIMIT, "refused")?;
        let refused = (0..count).map(|_| reader.u64("refused").map(ListId)).collect::<Result<_, _>>()?;
        let count = reader.size(MEMBERS_LIMIT, "members")?;
        let members = (0..count).map(|_| address(&mut reader)).collect::<Result<_, _>>()?;
        reader.finish("life")?;
        Ok(Self { name, nodes, grant, refused, members })
    }
}

fn address(reader: &mut Reader<'_>) -> Result<SocketAddr, IdentityFileError> {
    let text = reader.bytes(ADDR_LIMIT, "member")?;
    core::str::from_utf8(&text)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or(IdentityFileError::Damaged("member"))
}

/// A proposal's ID: a hash of its proposer, cluster and members.
pub fn list_id(list: &BootstrapProposal) -> ListId {
    let mut hash = Xxh3::new();
    hash.update(&list.proposer.0);
    hash.update(&list.cluster.0);
    list.founders.iter().for_each(|founder| hash.update(&founder.node.0));
    ListId(hash.digest())
}
