//! What an endpoint is told at its start, and the numbers that bound it.

use core::fmt;
use core::str::FromStr;
use std::net::SocketAddr;

use crate::datagram::{VERSIONS, Versions};
use crate::frame::{Class, MESSAGE_MAX_BYTES};
use crate::ids::{LinkEnd, NetworkId};
use crate::keys::{KeyRing, Role};
use crate::seal::PACKETS_PER_KEY_MAX;
use crate::time::Duration;

/// Longest message of [`super::Endpoint::send_datagram`], in bytes: fits any path together with an acknowledgement.
pub const DATAGRAM_MAX_BYTES: usize = 1100;

/// Largest datagram where nothing is known of the path, in bytes (RFC 9000, section 14).
const MTU_ANY: usize = 1200;
/// Largest datagram to this host itself, in bytes: its MTU is 65,536, and the kernel takes up to 65,487 bytes of datagrams in
/// one call, so that these are four.
const MTU_LOOPBACK: usize = 65_487 / 4;

/// Largest datagram that is sent to `addr` before its path is measured, in bytes.
pub fn base_mtu(addr: SocketAddr) -> usize {
    if addr.ip().to_canonical().is_loopback() { MTU_LOOPBACK } else { MTU_ANY }
}

/// What decides how much a link has on its way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// A window that grows until packets are lost, and yields then: CUBIC (RFC 9438). As TCP does it, in good networks.
    #[default]
    Cubic,
    /// A model of the path, of how fast it delivers and how long a round trip is: losses by chance slow nobody down.
    Model,
}

impl FromStr for Congestion {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "cubic" => Ok(Self::Cubic),
            "model" => Ok(Self::Model),
            _ => Err(format!("unknown congestion control `{text}`: use `cubic` or `model`")),
        }
    }
}

impl fmt::Display for Congestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cubic => "cubic",
            Self::Model => "model",
        })
    }
}

/// What a process can do beyond its wire version, as bits. HELLO and WELCOME tell it, and what both ends can is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Features(pub(super) u64);

impl Features {
    /// Nothing.
    pub const NONE: Self = Self(0);
    /// It reads [batches](crate::batch).
    pub const BATCHES: Self = Self(1);
    /// A client delays its acknowledgements for longer, and a daemon allows for that.
    pub const LAZY_ACKS: Self = Self(2);
    /// It reads [map deltas](crate::message::directory::MapDelta).
    pub const MAP_DELTAS: Self = Self(4);
    /// It reads batches from peers too.
    pub const PEER_BATCHES: Self = Self(8);
    /// Everything that this release can do.
    pub const ALL: Self =
        Self(Self::BATCHES.0 | Self::LAZY_ACKS.0 | Self::MAP_DELTAS.0 | Self::PEER_BATCHES.0);

    /// Those of these that the other end has told of too.
    pub(super) fn shared(self, told: Option<u64>) -> Self {
        Self(self.0 & told.unwrap_or_default())
    }

    pub(super) const fn has(self, feature: Self) -> bool {
        self.0 & feature.0 == feature.0
    }
}

/// How far one class may go, per link and direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClassLimits {
    /// Bytes that a sender keeps until they are acknowledged, and that a receiver takes before they are fetched.
    pub bytes: usize,
    /// Messages, likewise.
    pub messages: u64,
    /// Longest message, in bytes.
    pub message_bytes: usize,
}

/// Bytes and messages that may be sent in a class, counted from the session's beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Credit {
    pub(super) bytes: u64,
    pub(super) messages: u64,
}

impl Credit {
    /// What every receiver of this wire version grants before it says anything: no class has to wait for a credit to
    /// begin. Both ends must know the same numbers.
    pub(super) const fn initial(class: Class) -> Self {
        match class {
            Class::Membership => Self { bytes: 64 << 10, messages: 256 },
            Class::Broadcast | Class::Client | Class::Bulk => Self { bytes: 256 << 10, messages: 1024 },
        }
    }
}

/// The bounds of an endpoint. The defaults are those of the product; tests use smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Windows of the classes, by [`Class::index`] (docs/internals/links.md#flow-control).
    pub classes: [ClassLimits; Class::COUNT],
    /// Bytes of incomplete and early messages of all peers together, and likewise of all clients. Over it, only one link at a
    /// time goes on, so that one message after another is completed; a client that needs more than 5 s for that loses its link.
    pub assembly_bytes: usize,
    /// Bytes of messages to clients that these have not acknowledged, of all together. Each may hold half of what is free at
    /// most: so there is always some for those who hold little. The buffers of batches may be twice as long as these.
    pub unacknowledged_bytes: usize,
    /// Links at most, and 2,048 more of peers. Over it, processes that are not known yet are not answered.
    pub links: usize,
    /// Handshakes at most that wait for their third leg: thousands of clients may come back at once, and be slow to answer.
    pub half_open: usize,
    /// A link of a client ends when nothing new was heard for this long, or for 10 s if it holds some of `unacknowledged_bytes`
    /// while less than half of them are free. Links of peers never end by themselves.
    pub client_idle: Duration,
    /// Fair-loss messages that wait per link; the oldest is dropped for a newer one. Where the window is full, 20 of them leave in
    /// a second: heartbeats must not wait behind hundreds.
    pub datagrams: usize,
    /// Most packets under one key of an association. New keys are requested from half of this on.
    pub packets_per_key: u64,
    /// What decides how much is on its way.
    pub congestion: Congestion,
    /// The wire versions that are spoken. Another range than [`VERSIONS`] is for tests: a process of a later release.
    pub versions: Versions,
    /// What is offered beyond them. Less than the default is for tests: a process of an earlier release.
    pub features: Features,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            classes: [
                ClassLimits { bytes: 64 << 10, messages: 1024, message_bytes: 32 << 10 },
                ClassLimits { bytes: 4 << 20, messages: 16_384, message_bytes: 4 << 20 },
                ClassLimits { bytes: 8 << 20, messages: 16_384, message_bytes: 4 << 20 },
                ClassLimits { bytes: 32 << 20, messages: 4096, message_bytes: MESSAGE_MAX_BYTES },
            ],
            assembly_bytes: 512 << 20,
            unacknowledged_bytes: 512 << 20,
            links: 16_384,
            half_open: 4096,
            client_idle: Duration::from_secs(5 * 60),
            datagrams: 64,
            packets_per_key: PACKETS_PER_KEY_MAX,
            congestion: Congestion::default(),
            versions: VERSIONS,
            features: Features::ALL,
        }
    }
}

impl Limits {
    /// # Panics
    /// If a window is smaller than what is granted before it is announced, or than the longest message: such a
    /// message would never get through.
    pub(super) fn check(&self) {
        for class in Class::ALL {
            let (limits, initial) = (self.classes[class.index()], Credit::initial(class));
            assert!(limits.bytes as u64 >= initial.bytes, "class {class:?}: window below the initial credit");
            assert!(limits.messages >= initial.messages, "class {class:?}: window below the initial credit");
            assert!(limits.message_bytes <= limits.bytes, "class {class:?}: messages longer than the window");
            assert!(limits.message_bytes <= MESSAGE_MAX_BYTES, "class {class:?}: messages over 16 MiB");
        }
    }
}

/// What an endpoint is.
#[derive(Debug)]
pub struct EndpointConfig {
    /// This process.
    pub local: LinkEnd,
    /// What this process is: a peer, or a client of daemons.
    pub role: Role,
    /// The network; datagrams of others are dropped.
    pub network: NetworkId,
    /// The keys; empty for an unsealed network.
    pub keys: KeyRing,
    /// Whether handshakes of others are answered. Daemons do, clients do not.
    pub accepts: bool,
    /// All bounds.
    pub limits: Limits,
}
