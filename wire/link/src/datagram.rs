//! Datagram headers and trailers. docs/reference/protocol.md#datagrams specifies their bytes.
//!
//! A process must be able to report a version mismatch or an unknown connection to any other version. VERNEG, RESET and each
//! header up to its connection IDs therefore never change, and a HELLO of any version has kind 1 and at least
//! [`HELLO_MIN_BYTES`].
//!
//! VERNEG is unauthenticated, since two versions need not share an authentication scheme. It cannot force a downgrade: the
//! authenticated HELLO and WELCOME carry both version ranges, and only the highest common version is accepted
//! ([`Versions::agree`]).
//!
//! A client, or a daemon in memory mode, gets a new node ID at each start, and has boot number 0. A durable daemon keeps its
//! ID, which ends with the text "disk", and increases its boot number instead.

mod hint;
mod parameters;

use bytes::BufMut;
use haystack_base::codec::{DecodeError, Reader, VARINT_MAX};
pub use haystack_base::ids::ConnectionId;
use haystack_base::ids::{Boot, LinkEnd, NetworkId, NodeId};
use thiserror::Error;

use crate::keys::{KeyId, Rights, Role, USER_CLAIM};

pub use hint::{Reset, put_reset, put_version_negotiation};
pub(crate) use parameters::put_grease;
pub use parameters::{Levels, Parameters};

/// The preferred wire version.
pub const VERSION: u8 = 1;

/// All supported wire versions.
pub const VERSIONS: Versions = Versions { min: 1, max: VERSION };

/// First bytes of a long datagram after flags and version.
pub const MAGIC: [u8; 4] = *b"hays";

/// Bytes before the frames of a short datagram.
pub const SHORT_HEADER_BYTES: usize = 18;

/// Bytes before the parameters of a long datagram.
pub const LONG_HEADER_BYTES: usize = 92;

/// Bytes of the CRC-32 that ends an unsealed datagram.
pub const CRC_BYTES: usize = 4;

/// Bytes of the AEAD tag that ends a sealed datagram.
pub const TAG_BYTES: usize = 16;

/// Minimum size of a HELLO. Replies to unvalidated sources are never longer, which prevents amplification
/// (docs/reference/protocol.md#handshake).
pub const HELLO_MIN_BYTES: usize = 1200;

/// Longest cookie, in bytes.
pub const COOKIE_MAX_BYTES: usize = 64;

pub(crate) const LONG: u8 = 0x80;
pub(crate) const FIXED: u8 = 0x40;
pub(crate) const SEALED: u8 = 0x20;
pub(crate) const KEY_PHASE: u8 = 0x10;
pub(crate) const IMMEDIATE_ACK: u8 = 0x08;

/// The version byte of the version-independent VERNEG and RESET.
const VERSION_SHARED: u8 = 0;
const LONG_SHARED_BYTES: usize = 23;
const VERNEG_BYTES: usize = LONG_SHARED_BYTES + 2 + CRC_BYTES;
const RESET_HEADER_BYTES: usize = 15;

/// The type of a long datagram. Values are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LongKind {
    /// The initiator's first message of a handshake.
    Hello = 1,
    /// Asks the initiator to repeat its HELLO with a cookie.
    Retry = 2,
    /// The responder's acceptance of a HELLO: the second leg of a handshake.
    Welcome = 3,
    /// The third leg of a handshake. Never sent, since any short datagram serves instead.
    Confirm = 4,
    /// Reports an unknown connection ID. See [`put_reset`].
    Reset = 5,
    /// Reports an unsupported version. See [`put_version_negotiation`].
    VerNeg = 6,
    /// A message outside any association.
    Gossip = 7,
}

impl LongKind {
    const ALL: [Self; 7] =
        [Self::Hello, Self::Retry, Self::Welcome, Self::Confirm, Self::Reset, Self::VerNeg, Self::Gossip];

    /// Whether the CRC or tag covers the receiver's identity. True for replies, whose receiver is known.
    pub const fn binds_receiver(self) -> bool {
        matches!(self, Self::Retry | Self::Welcome | Self::Confirm)
    }
}

/// A range of wire versions, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The lowest version.
    pub min: u8,
    /// The highest version.
    pub max: u8,
}

impl Versions {
    /// The highest version in both ranges, if any.
    pub fn agree(self, other: Self) -> Option<u8> {
        let version = self.max.min(other.max);
        (self.contains(version) && other.contains(version)).then_some(version)
    }

    /// Whether `version` is in the range.
    pub const fn contains(self, version: u8) -> bool {
        self.min <= version && version <= self.max
    }
}

/// Why a datagram was dropped. Drops are counted, and never treated as local errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DropReason {
    /// The datagram is shorter than its header and trailer, or is an unpadded HELLO.
    #[error("too short")]
    Short,
    /// The fixed bit or the magic is missing: not our protocol.
    #[error("unknown protocol")]
    Foreign,
    /// The version is unsupported, or differs from the association's.
    #[error("wrong version")]
    Version,
    /// A kind of long datagram that does not exist.
    #[error("unknown kind")]
    Kind,
    /// Another network's datagram.
    #[error("wrong network")]
    Network,
    /// The datagram was sent by this process.
    #[error("own datagram")]
    Own,
    /// Unsealed, but this endpoint requires sealing.
    #[error("not encrypted")]
    Unsealed,
    /// Sealed, but this endpoint has no keys.
    #[error("encrypted, but no key is configured")]
    Sealed,
    /// Sealed with a key that is not in the ring.
    #[error("unknown key")]
    UnknownKey,
    /// Sealed with a key phase that does not exist yet.
    #[error("unknown key phase")]
    KeyPhase,
    /// The key does not allow the role, or the role does not allow the datagram.
    #[error("role not allowed")]
    Role,
    /// The packet number is out of range.
    #[error("packet number out of range")]
    PacketNumber,
    /// The CRC or tag does not match: the datagram is corrupt, forged, from another association, or sealed with the
    /// wrong key.
    #[error("authentication failed")]
    Authentic,
    /// The datagram is authentic, but cannot be decoded.
    #[error("malformed: {0}")]
    Malformed(#[from] DecodeError),
}

impl DropReason {
    /// How many reasons there are.
    pub const COUNT: usize = 14;

    /// The names of all reasons, by [`DropReason::index`], as counters show them.
    pub const NAMES: [&'static str; Self::COUNT] = [
        "short",
        "foreign",
        "version",
        "kind",
        "network",
        "own",
        "unsealed",
        "sealed",
        "unknown_key",
        "key_phase",
        "role",
        "packet_number",
        "not_authentic",
        "malformed",
    ];

    /// The reason's place in an array of [`DropReason::COUNT`] counters.
    pub const fn index(self) -> usize {
        match self {
            Self::Short => 0,
            Self::Foreign => 1,
            Self::Version => 2,
            Self::Kind => 3,
            Self::Network => 4,
            Self::Own => 5,
            Self::Unsealed => 6,
            Self::Sealed => 7,
            Self::UnknownKey => 8,
            Self::KeyPhase => 9,
            Self::Role => 10,
            Self::PacketNumber => 11,
            Self::Authentic => 12,
            Self::Malformed(_) => 13,
        }
    }
}

/// The unauthenticated header fields needed to dispatch a datagram. They must not be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peeked {
    /// A short datagram, to be opened by its association's [`crate::seal::Sealer::open`].
    Short {
        /// The receiver's connection id.
        dst_cid: ConnectionId,
        /// The packet number, at most [`VARINT_MAX`].
        packet_number: u64,
    },
    /// A long datagram, to be opened by [`crate::seal::LongSealer::open`] if its version is supported.
    Long {
        /// The wire version.
        version: u8,
        /// The raw [`LongKind`]. A HELLO of an unsupported version is answered with VERNEG.
        kind: u8,
        /// The receiver's connection ID, or 0 if the sender does not know it yet.
        dst_cid: ConnectionId,
        /// The sender's connection id.
        src_cid: ConnectionId,
    },
    /// The receiver of a HELLO does not speak its version. Checksum verified, not authenticated.
    VersionNegotiation {
        /// The HELLO's source id.
        dst_cid: ConnectionId,
        /// The HELLO's destination id.
        src_cid: ConnectionId,
        /// The versions that the responder supports.
        versions: Versions,
    },
    /// The receiver of a short datagram does not know its connection id.
    Reset(Reset),
}

/// Reads the part of a datagram that needs no key and no state.
///
/// # Errors
/// If the datagram is truncated or not of this protocol.
#[inline]
pub fn peek(datagram: &[u8]) -> Result<Peeked, DropReason> {
    let mut reader = Reader::new(datagram);
    let short = |_| DropReason::Short;
    let flags = reader.u8("flags").map_err(short)?;
    if flags & FIXED == 0 {
        return Err(DropReason::Foreign);
    }
    let version = reader.u8("version").map_err(short)?;
    if flags & LONG == 0 {
        let dst_cid = ConnectionId(reader.u64("connection id").map_err(short)?);
        let packet_number = reader.u64("packet number").map_err(short)?;
        if packet_number > VARINT_MAX {
            return Err(DropReason::PacketNumber);
        }
        return Ok(Peeked::Short { dst_cid, packet_number });
    }
    peek_long(datagram, reader, flags, version)
}

/// Continues [`peek`] in a long header. `reader` stands after the version.
#[inline(never)]
fn peek_long(datagram: &[u8], mut reader: Reader<'_>, flags: u8, version: u8) -> Result<Peeked, DropReason> {
    let short = |_| DropReason::Short;
    if reader.array::<4>("magic").map_err(short)? != MAGIC {
        return Err(DropReason::Foreign);
    }
    let kind = reader.u8("kind").map_err(short)?;
    let dst_cid = ConnectionId(reader.u64("connection id").map_err(short)?);
    if version == VERSION_SHARED && kind == LongKind::Reset as u8 {
        return Reset::peek(flags, dst_cid, datagram).map(Peeked::Reset);
    }
    let src_cid = ConnectionId(reader.u64("connection id").map_err(short)?);
    if version != VERSION_SHARED {
        return Ok(Peeked::Long { version, kind, dst_cid, src_cid });
    }
    if kind != LongKind::VerNeg as u8 {
        return Err(DropReason::Kind);
    }
    let versions =
        Versions { min: reader.u8("version").map_err(short)?, max: reader.u8("version").map_err(short)? };
    let crc = reader.u32("crc").map_err(short)?;
    if reader.remaining() > 0 || crc != crc32fast::hash(&datagram[..VERNEG_BYTES - CRC_BYTES]) {
        return Err(DropReason::Authentic);
    }
    Ok(Peeked::VersionNegotiation { dst_cid, src_cid, versions })
}

fn put_shared<B: BufMut>(out: &mut B, flags: u8, version: u8, kind: LongKind, dst_cid: ConnectionId) {
    out.put_slice(&[LONG | FIXED | flags, version]);
    out.put_slice(&MAGIC);
    out.put_u8(kind as u8);
    out.put_u64(dst_cid.0);
}

/// The fixed header of a short datagram.
pub(crate) fn short_header(
    flags: u8,
    version: u8,
    dst_cid: ConnectionId,
    number: u64,
) -> [u8; SHORT_HEADER_BYTES] {
    let mut header = [0; SHORT_HEADER_BYTES];
    header[0] = FIXED | flags;
    header[1] = version;
    header[2..10].copy_from_slice(&dst_cid.0.to_be_bytes());
    header[10..].copy_from_slice(&number.to_be_bytes());
    header
}

/// The header of a long datagram of version 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongHeader {
    /// The datagram type.
    pub kind: LongKind,
    /// The wire version.
    pub version: u8,
    /// The receiver's connection id, 0 as long as the sender does not know one.
    pub dst_cid: ConnectionId,
    /// The sender's connection id.
    pub src_cid: ConnectionId,
    /// The network.
    pub network: NetworkId,
    /// The sender.
    pub node: NodeId,
    /// The sender's boot number.
    pub boot: Boot,
    /// Whether the sender is a peer or a client.
    pub role: Role,
    /// The sender's per-process random value, from which the sealing key is derived.
    pub process_random: [u8; 16],
    /// How many long datagrams this process had sent before this one.
    pub counter: u64,
    /// The key that seals the datagram, [`KeyId::NONE`] if unsealed.
    pub key_id: KeyId,
}

impl LongHeader {
    /// The sender's node ID and boot number.
    pub const fn sender(&self) -> LinkEnd {
        LinkEnd { node: self.node, boot: self.boot }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let flags = if self.key_id == KeyId::NONE { 0 } else { SEALED };
        put_shared(out, flags, self.version, self.kind, self.dst_cid);
        out.put_u64(self.src_cid.0);
        out.put_slice(&self.network.0);
        out.put_slice(&self.node.0);
        out.put_u64(self.boot.0);
        out.put_u8(match self.role {
            Role::Peer => 0,
            Role::Client(rights) => 0x80 | rights.bits(),
            Role::User(_) => 0x80 | USER_CLAIM.bits(),
        });
        out.put_slice(&self.process_random);
        out.put_u64(self.counter);
        out.put_u32(self.key_id.0);
    }

    /// Parses the header without authenticating it. The caller must have checked that the version is supported.
    pub(crate) fn decode(datagram: &[u8]) -> Result<Self, DropReason> {
        let Peeked::Long { version, kind, dst_cid, src_cid } = peek(datagram)? else {
            return Err(DropReason::Kind);
        };
        let kind = LongKind::ALL.into_iter().find(|known| *known as u8 == kind).ok_or(DropReason::Kind)?;
        if matches!(kind, LongKind::Reset | LongKind::VerNeg) {
            return Err(DropReason::Kind);
        }
        if datagram.len() < LONG_HEADER_BYTES {
            return Err(DropReason::Short);
        }
        let mut reader = Reader::new(&datagram[LONG_SHARED_BYTES..]);
        let header = Self {
            kind,
            version,
            dst_cid,
            src_cid,
            network: NetworkId(reader.array("network id")?),
            node: NodeId(reader.array("node id")?),
            boot: Boot(reader.u64("boot")?),
            role: match reader.u8("role")? {
                0 => Role::Peer,
                byte @ 0x80..=0x87 => Role::Client(Rights::from_bits(byte)),
                _ => return Err(DropReason::Role),
            },
            process_random: reader.array("process random")?,
            counter: reader.u64("counter")?,
            key_id: KeyId(reader.u32("key id")?),
        };
        match (datagram[0] & SEALED != 0, header.key_id == KeyId::NONE) {
            (true, true) => Err(DropReason::UnknownKey),
            (false, false) => Err(DropReason::Unsealed),
            _ if datagram[0] & KEY_PHASE != 0 => Err(DropReason::KeyPhase),
            _ => Ok(header),
        }
    }
}

#[cfg(test)]
mod tests;
