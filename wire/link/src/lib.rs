//! Perfect links over UDP, without I/O: the caller supplies datagrams and time, and polls for datagrams and deadlines.
//!
//! # Contract
//!
//! An [`Endpoint`] holds the links of one process. From [`LinkEvent::Up`] to [`LinkEvent::Down`], a link guarantees
//! (Cachin, Guerraoui, Rodrigues, section 2.4):
//!
//! - PL1, reliable delivery: if neither process crashes, every accepted message is eventually delivered.
//! - PL2, no duplication: no message is delivered twice, with one exception. If the remote ends a session from which
//!   nothing was ever received, the sender keeps its messages, and the remote's next link delivers them again.
//! - PL3, no creation: every delivered message was sent by the other end. Without keys, this holds against corruption
//!   but not against attackers.
//! - FIFO: classes 1 and 3 deliver messages in the order in which they were sent.
//!
//! Messages are opaque bytes. Those that are unacknowledged at `Down` may or may not have arrived.
//!
//! # Invariants
//!
//! - Message sequences belong to the session, and packet numbers to the association. A retransmission keeps its sequence
//!   and gets a new packet number.
//! - A sender keeps a message until all of it is acknowledged. A receiver acknowledges only what it has delivered or
//!   buffered.
//! - No key seals two datagrams with the same nonce, and no frame is read before its datagram is authenticated.
//! - Windows, credit and [`Limits`] bound the memory that a remote can claim.
//! - The same seed, times and inputs produce the same datagrams.
//!
//! # Where to start
//!
//! `endpoint.rs` has the driver's loop. Then follow a message through `send.rs`, `transmit.rs`, `session.rs` and
//! `inbox.rs`. docs/internals/links.md explains the design, and docs/reference/protocol.md specifies the formats.
//!
//! # Handshake
//!
//! docs/reference/protocol.md#handshake draws the exchange. The responder remembers nothing until a HELLO has its cookie, a
//! MAC over the source address and the time. The initiator's side is up with the WELCOME. The responder replaces an older
//! association only at the *third leg*, the initiator's first short datagram.
//!
//! A *session* between two processes holds the message sequences. An *association* results from one handshake and holds
//! keys, connection IDs, packet numbers and path state. The WELCOME names the responder's current session with the
//! initiator, and there are three cases:
//!
//! - The initiator has the same session. Both resume it, so no message is lost or duplicated.
//! - The initiator has another session, in which it never received a packet. The responder is taken never to have
//!   started that session, so its messages move to the new one.
//! - Otherwise one end has closed the session. Both start a new one, and report [`LinkEvent::Down`] and
//!   [`LinkEvent::Up`].
//!
//! The initiator signals a new session in the connection ID of every short datagram. Any of them can therefore serve as the
//! third leg, and CONFIRM is never sent. The session's number is part of the responder's random, so both ends know it
//! without another message.
//!
//! In a simultaneous open, the HELLO from the lower node ID wins. The responder drops a third leg if its session has
//! changed since it sent the WELCOME, so concurrent handshakes in opposite directions never mix two sessions.
//!
//! # Termination
//!
//! Links between peers end only by [`Endpoint::gone`] or [`Endpoint::close`], or when the other end breaks the
//! rules: a timeout would break PL1 between correct processes. Links of clients end after five idle minutes.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Perfect link | A channel that delivers each message exactly once while both ends run |
//! | Link session | The message sequence state of a perfect link |

pub mod arena;
pub mod batch;
pub mod datagram;
pub mod frame;
pub mod keys;
pub mod seal;

mod accept;
mod admission;
mod assembly;
mod body;
mod compatibility;
mod config;
mod congestion;
mod endpoint;
mod gossip;
mod half_open;
mod handshake;
mod inbox;
mod incompatible;
mod incomplete;
mod initiator;
mod key_limit;
mod lifecycle;
mod loss;
mod migration;
mod mtu;
mod path;
mod ranges;
mod ready;
mod recv;
mod rekey;
mod reset;
mod reset_limit;
mod responder;
mod rtt;
mod send;
mod session;
mod stats;
mod table;
#[cfg(test)]
mod tests;
mod transmit;

use std::net::SocketAddr;

use bytes::Bytes;
use thiserror::Error;

pub use compatibility::{Age, Incompatible};
pub use config::{ClassLimits, Congestion, DATAGRAM_MAX_BYTES, EndpointConfig, FEATURES, Limits, base_mtu};
pub use endpoint::Endpoint;
pub use gossip::GOSSIP_MAX_BYTES;
pub use stats::{Counter, LinkStats};

use haystack_base::ids::LinkEnd;
use haystack_base::time::{Duration, Instant};

use crate::frame::Class;
use crate::keys::Role;

/// Identifies a link within its endpoint. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// Why a link ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownReason {
    /// The other end closed the link.
    Closed,
    /// Closed locally by [`Endpoint::close`].
    ClosedHere,
    /// A client link received nothing for [`Limits::client_idle`].
    Idle,
    /// The remote process was declared dead with [`Endpoint::gone`].
    Gone,
    /// The other end had ended the session, and a new one has begun.
    Replaced,
    /// One of the two ends violated the wire protocol.
    Violation,
}

/// What happened on a link. Events come in the order in which they happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// A session started, with all sequences at 0. No event of an earlier session follows.
    Up {
        /// The link.
        link: LinkId,
        /// The process at the other end.
        remote: LinkEnd,
        /// The remote's role, authenticated by the handshake key.
        role: Role,
        /// The remote's address.
        addr: SocketAddr,
    },
    /// The session ended; the id is never used again.
    Down {
        /// The link.
        link: LinkId,
        /// The process at the other end.
        remote: LinkEnd,
        /// Number of unacknowledged messages, which may or may not have arrived.
        unacked: u64,
        /// Why the session ended.
        reason: DownReason,
    },
    /// Delivers a reliable message: exactly once, and in order on classes 1 and 3.
    Deliver {
        /// The link.
        link: LinkId,
        /// The message's traffic class.
        class: Class,
        /// The message. It shares a buffer with others, so copy it for long-term storage.
        message: Bytes,
    },
    /// A fair-loss message: perhaps lost, never repeated within an association.
    Datagram {
        /// The link.
        link: LinkId,
        /// The message.
        message: Bytes,
    },
    /// The send window has room again after a [`SendError::WouldBlock`].
    Writable {
        /// The link.
        link: LinkId,
        /// The traffic class.
        class: Class,
    },
    /// A message from [`Endpoint::send_gossip`]. It may be a duplicate or a replay.
    Gossip {
        /// The source address, which is not validated.
        from: SocketAddr,
        /// The process that sealed the message.
        sender: LinkEnd,
        /// The message, in its own allocation.
        message: Bytes,
    },
}

/// Why a message was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SendError {
    /// The window is full; [`LinkEvent::Writable`] follows when there is room. Also returned, without a later event,
    /// when clients together reach [`Limits::unacknowledged_bytes`].
    #[error("the window is full")]
    WouldBlock,
    /// There is no such link any more.
    #[error("the link is closed")]
    Gone,
    /// The message exceeds its class's size limit, or uses a peer-only class on a client link. Retrying cannot help.
    #[error("the message is longer than its class allows")]
    TooLong,
}

/// What is known about the other end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The node's identity.
    pub end: LinkEnd,
    /// Whether the remote is a peer or a client.
    pub role: Role,
    /// The last known address.
    pub addr: SocketAddr,
    /// Arrival time of the highest-numbered packet, so replays cannot make a dead process look alive.
    pub last_heard: Instant,
    /// Smoothed round trip; 100 ms before the first sample.
    pub srtt: Duration,
    /// The shortest round trip so far, which load does not inflate; zero before the first sample.
    pub min_rtt: Duration,
    /// Variation of the round trip.
    pub rttvar: Duration,
    /// Inbound loss rate in parts per million, estimated from gaps in packet numbers. Unchanged while nothing arrives.
    pub loss_ppm: u32,
    /// Whether the link has an association. If not, messages stay queued until a handshake completes.
    pub established: bool,
    /// Datagram bytes received on this link.
    pub bytes_in: u64,
    /// Datagram bytes sent on this link.
    pub bytes_out: u64,
}

/// Where a datagram goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The address.
    pub to: SocketAddr,
}

/// A deterministic proptest configuration that writes no regression files.
#[cfg(test)]
fn seeded(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(0x6861_7973);
    let cases = haystack_kit::scaled(cases);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
