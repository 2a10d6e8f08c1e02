//! The identities of clusters, processes and connections.

use core::fmt;

use bytes::BufMut;

use crate::codec::{Decode, DecodeError, Encode, Reader, put_varint, varint_len};

macro_rules! id16 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// The first eight hexadecimal digits, enough to tell identities apart for a person.
            pub fn short(&self) -> String {
                self.0[..4].iter().map(|byte| format!("{byte:02x}")).collect()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.short())
            }
        }

        impl Encode for $name {
            fn encode<B: BufMut>(&self, out: &mut B) {
                out.put_slice(&self.0);
            }
            #[inline]
            fn encoded_len(&self) -> usize {
                self.0.len()
            }
        }

        impl Decode for $name {
            #[inline]
            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                reader.array(stringify!($name)).map(Self)
            }
        }
    };
}

id16! {
    /// A node's 16 random bytes. An in-memory daemon gets a new ID on every start, so a process that has lost its
    /// promises can never vote as the one that made them.
    NodeId
}
id16! {
    /// A cluster's ID, generated at bootstrap: 6 random bytes, the time in milliseconds since 1970 (6 bytes), and a suffix
    /// of 4 bytes (docs/internals/membership.md#fencing). A stored ID without such a suffix is entirely random.
    ClusterId
}
id16! {
    /// Hash of the configured cluster name. Separates unrelated daemons even before bootstrap.
    NetworkId
}

/// The last bytes of a durable node's id.
const DURABLE_SUFFIX: [u8; 4] = *b"disk";

/// The last bytes of the id of a client that restores a backup.
const RESTORER_SUFFIX: [u8; 8] = *b"restores";

impl NodeId {
    /// A placeholder sender ID, for messages to a receiver that may have the sender's real ID and would
    /// ignore them.
    pub const ANONYMOUS: Self = Self([0; 16]);

    /// Creates the ID of a restoring client, which daemons serve only while it owns the restore. After another client
    /// takes the restore over, daemons can thus reject the former owner's late writes without keeping a list of former
    /// owners.
    pub fn restorer(random: [u8; 16]) -> Self {
        let mut id = Self(random);
        id.0[8..].copy_from_slice(&RESTORER_SUFFIX);
        id
    }

    /// Whether this ID was made by [`Self::restorer`].
    pub fn is_restorer(&self) -> bool {
        self.0.ends_with(&RESTORER_SUFFIX)
    }

    /// Creates an ID from random bytes and encodes the storage mode in it. A node never changes its mode without
    /// getting a new ID. The partition map thus shows which voters are durable, even while they are down.
    pub fn new(random: [u8; 16], durable: bool) -> Self {
        let mut id = Self(random);
        if durable {
            id.0[12..].copy_from_slice(&DURABLE_SUFFIX);
        } else if id.is_durable() {
            id.0[15] ^= 1;
        }
        id
    }

    /// Whether the node keeps its replicas, and this id, across restarts.
    pub fn is_durable(&self) -> bool {
        self.0.ends_with(&DURABLE_SUFFIX)
    }
}

/// The default cluster name of daemons and clients.
pub const DEFAULT_CLUSTER_NAME: &str = "haystack";

impl NetworkId {
    /// The network of the cluster called `name`: the first half of the name's SHA-256.
    pub fn of_cluster(name: &str) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
        let mut id = [0; 16];
        id.copy_from_slice(&digest.as_ref()[..16]);
        Self(id)
    }
}

/// Counts the starts of a durable node, which keeps its `NodeId` across restarts. Always 0 in memory mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Boot(pub u64);

impl fmt::Display for Boot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Encode for Boot {
    fn encode<B: BufMut>(&self, out: &mut B) {
        put_varint(out, self.0);
    }
    fn encoded_len(&self) -> usize {
        varint_len(self.0)
    }
}

impl Decode for Boot {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.counter("Boot").map(Self)
    }
}

/// One end of a link: a node and its boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkEnd {
    /// The node's identity.
    pub node: NodeId,
    /// The node's boot number.
    pub boot: Boot,
}

/// Identifies a connection to its receiver, which picks it at random for each handshake, so that packets of an earlier
/// association cannot match.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);
