//! Handshake state shared by initiator and responder. See [the crate](crate#handshake) for the exchange.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use haystack_base::codec::DecodeError;
use haystack_base::rng::Rng;
use haystack_base::time::{Duration, Instant};

use super::config::EndpointConfig;
use super::half_open::HalfOpens;
use super::reset_limit::ResetLimiter;
use crate::datagram::ConnectionId;
use crate::seal::{CookieKey, LongSealer};

/// First pause between two HELLOs (docs/reference/protocol.md#handshake).
pub(super) const HELLO_PAUSE: Duration = Duration::from_millis(100);
/// Longest pause between two HELLOs (docs/reference/protocol.md#handshake).
pub(super) const HELLO_PAUSE_MAX: Duration = Duration::from_secs(1);

/// An outgoing handshake in progress.
#[derive(Debug, Default)]
pub(super) struct Attempt {
    pub(super) began: Instant,
    pub(super) local_id: ConnectionId,
    pub(super) random: [u8; 16],
    pub(super) cookie: Vec<u8>,
    pub(super) version: u8,
    pub(super) pause: Duration,
    pub(super) hellos: u32,
    /// Whether a RETRY was answered since the timer last sent a HELLO. `negotiated` tracks VERNEG separately, because
    /// one handshake in a mixed-version cluster may need both.
    pub(super) retried: bool,
    pub(super) negotiated: bool,
}

/// The state of a dialled address.
#[derive(Debug, Default)]
pub(super) struct Dial {
    /// True if requested by [`Endpoint::connect`](crate::Endpoint::connect), false if triggered internally, for example
    /// by a RESET.
    pub(super) wanted: bool,
    pub(super) attempt: Option<Attempt>,
    pub(super) timer: Option<Instant>,
    /// When a handshake or gossip datagram last came from this address. Not authenticated.
    pub(super) last_arrival: Option<Instant>,
}

/// An endpoint's handshake state.
#[derive(Debug)]
pub(super) struct Handshakes {
    pub(super) sealer: LongSealer,
    pub(super) cookies: CookieKey,
    pub(super) dials: BTreeMap<SocketAddr, Dial>,
    pub(super) half_open: HalfOpens,
    /// Whether the single expiry timer for all half-open handshakes is set.
    pub(super) half_open_timed: bool,
    pub(super) resets: ResetLimiter,
}

impl Handshakes {
    pub(super) fn new(config: &EndpointConfig, rng: &mut Rng) -> Self {
        let sealer =
            LongSealer::new(config.network, config.local, config.role, config.keys.clone(), rng.bytes())
                .expect("the keys allow the role");
        Self {
            sealer,
            cookies: CookieKey::new(rng.bytes()),
            dials: BTreeMap::new(),
            half_open: HalfOpens::default(),
            half_open_timed: false,
            resets: ResetLimiter::default(),
        }
    }

    /// The handshake that this endpoint has initiated with `addr`, if one is in progress.
    pub(super) fn attempt(&mut self, addr: SocketAddr) -> Option<&mut Attempt> {
        self.dials.get_mut(&addr)?.attempt.as_mut()
    }
}

/// Derives the nonzero number of a new session from the responder's random bytes.
pub(super) fn session_of(random_b: &[u8; 16]) -> u64 {
    random_b.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte)).max(1)
}

/// The error for a handshake datagram that lacks a required parameter.
pub(super) const fn missing() -> DecodeError {
    DecodeError::Truncated("handshake parameters")
}
