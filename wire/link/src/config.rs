//! Endpoint configuration and limits.

use core::fmt;
use core::str::FromStr;
use std::net::SocketAddr;

use haystack_base::ids::{LinkEnd, NetworkId};
use haystack_base::time::Duration;

use crate::datagram::{Levels, VERSIONS, Versions};
use crate::frame::{Class, MESSAGE_MAX_BYTES};
use crate::keys::{KeyRing, Role};
use crate::seal::PACKETS_PER_KEY_MAX;

/// The feature bits that both ends must advertise. Levels announce all later features.
pub const FEATURES: u64 = (1 << 11) - 1;

/// Maximum message size for [`super::Endpoint::send_datagram`], in bytes. Such a message and an ACK fit in one datagram
/// on any path.
pub const DATAGRAM_MAX_BYTES: usize = 1100;

/// Largest datagram where nothing is known of the path, in bytes (RFC 9000, section 14).
pub(super) const MTU_ANY: usize = 1200;
/// Largest loopback datagram, in bytes: four of them fill the 65,487 bytes that one GSO send can carry.
const MTU_LOOPBACK: usize = 65_487 / 4;

/// Largest datagram that is sent to `addr` before its path is measured, in bytes.
pub fn base_mtu(addr: SocketAddr) -> usize {
    if addr.ip().to_canonical().is_loopback() { MTU_LOOPBACK } else { MTU_ANY }
}

/// The congestion control algorithm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// CUBIC (RFC 9438): loss-based, like TCP. Tolerates light random loss on short paths.
    #[default]
    Cubic,
    /// A BBR-like model of bandwidth and RTT, which tolerates random loss.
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

/// Flow-control limits of one class, per link and direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClassLimits {
    /// Window in bytes: bounds unacknowledged data at the sender and unconsumed data at the receiver.
    pub bytes: usize,
    /// Window in messages.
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
    /// The implicit credit at the start of a session. It is part of the wire protocol, so both ends must agree on it.
    pub(super) const fn initial(class: Class) -> Self {
        match class {
            Class::Membership => Self { bytes: 64 << 10, messages: 256 },
            Class::Broadcast | Class::Client | Class::Bulk => Self { bytes: 256 << 10, messages: 1024 },
        }
    }
}

/// Resource limits of an endpoint. Production uses the defaults; tests use smaller limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Windows of the classes, by [`Class::index`] (docs/internals/links.md#flow-control).
    pub classes: [ClassLimits; Class::COUNT],
    /// Reassembly memory in bytes, for all peers together and separately for all clients. Above it, only one link at a
    /// time may buffer more. A client that then needs over 5 s to complete its messages is disconnected.
    pub assembly_bytes: usize,
    /// Total unacknowledged bytes sent to clients. One client may use at most half of the free space, which leaves room
    /// for the others. Batch buffers may allocate up to twice the counted size.
    pub unacknowledged_bytes: usize,
    /// Maximum links, plus 2,048 reserved for peers. At the limit, handshakes from new processes are ignored.
    pub links: usize,
    /// Maximum half-open handshakes. Thousands of slow clients may reconnect at once.
    pub half_open: usize,
    /// Idle timeout of client links. It drops to 10 s for a client with unacknowledged messages while more than half of
    /// `unacknowledged_bytes` is in use. Peer links never time out.
    pub client_idle: Duration,
    /// Maximum queued fair-loss messages per link; the oldest is dropped first. Kept small because only 20 per second
    /// bypass a full window, and heartbeats must not queue for long.
    pub datagrams: usize,
    /// Maximum packets sealed with one association key. The endpoint starts requesting new keys at half of this limit.
    pub packets_per_key: u64,
    /// The congestion control algorithm.
    pub congestion: Congestion,
    /// Supported wire versions. Tests override [`VERSIONS`] to imitate a later release.
    pub versions: Versions,
    /// Advertised feature bits. Tests override [`FEATURES`] to imitate a release that is refused.
    pub features: u64,
    /// The feature levels that this process works with. The remote must announce one of them. Without them, only
    /// its feature bits are checked.
    pub levels: Option<Levels>,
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
            features: FEATURES,
            levels: None,
        }
    }
}

impl Limits {
    /// # Panics
    /// If a window is smaller than the initial credit or than the longest message, which could then never be sent.
    pub(super) fn check(&self) {
        for class in Class::ALL {
            let limits = self.classes[class.index()];
            let initial = Credit::initial(class);
            assert!(limits.bytes as u64 >= initial.bytes, "class {class:?}: window below the initial credit");
            assert!(limits.messages >= initial.messages, "class {class:?}: window below the initial credit");
            assert!(limits.message_bytes <= limits.bytes, "class {class:?}: messages longer than the window");
            assert!(limits.message_bytes <= MESSAGE_MAX_BYTES, "class {class:?}: messages over 16 MiB");
        }
    }
}

/// The identity, keys and limits of an endpoint.
#[derive(Debug)]
pub struct EndpointConfig {
    /// The node ID and boot number of this process.
    pub local: LinkEnd,
    /// What this process is: a peer, or a client of daemons.
    pub role: Role,
    /// The ID of this endpoint's network. Datagrams from other networks are dropped.
    pub network: NetworkId,
    /// The keys; empty for an unsealed network.
    pub keys: KeyRing,
    /// Whether the endpoint accepts incoming handshakes. Daemons do, clients do not.
    pub accepts: bool,
    /// Resource limits.
    pub limits: Limits,
}
