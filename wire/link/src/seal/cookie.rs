//! Stateless address validation cookies.
//!
//! A *cookie* is 40 bytes and valid for 10 s. It contains its creation time (u64) and an HMAC-SHA256 under a per-process
//! key. The HMAC covers that time, and the initiator's IPv6 or IPv4-mapped address (16 bytes), port (u16) and link end.

use core::fmt;
use core::net::{IpAddr, SocketAddr};

use bytes::BufMut;
use haystack_base::ids::LinkEnd;
use haystack_base::time::{Duration, Instant};
use ring::hmac;

use super::{LINK_END_BYTES, link_end_bytes};

/// How long a cookie is good for: several tries of a HELLO (100 ms, doubling to 1 s) over a slow path.
pub const COOKIE_LIFETIME: Duration = Duration::from_secs(10);

/// Size of a cookie in bytes: an 8-byte creation time and a 32-byte MAC.
pub const COOKIE_BYTES: usize = 8 + 32;

/// Issues and verifies RETRY cookies without storing them. A returned cookie proves that the initiator receives at its
/// address.
pub struct CookieKey(hmac::Key);

impl fmt::Debug for CookieKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CookieKey(..)")
    }
}

impl CookieKey {
    /// Creates a per-process key from CSPRNG output.
    pub fn new(random: [u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, &random))
    }

    /// Issues a cookie for `initiator` at `addr`.
    pub fn mint(&self, now: Instant, addr: SocketAddr, initiator: LinkEnd) -> [u8; COOKIE_BYTES] {
        let made = now.as_nanos().to_be_bytes();
        let mut cookie = [0; COOKIE_BYTES];
        cookie[..8].copy_from_slice(&made);
        cookie[8..].copy_from_slice(hmac::sign(&self.0, &cookie_context(made, addr, initiator)).as_ref());
        cookie
    }

    /// Whether `cookie` was made here for the same initiator at the same address, within [`COOKIE_LIFETIME`].
    pub fn check(&self, now: Instant, addr: SocketAddr, initiator: LinkEnd, cookie: &[u8]) -> bool {
        let Some((made, mac)) = cookie.split_first_chunk::<8>() else { return false };
        // The MAC covers the creation time, so the initiator cannot extend the lifetime. Within it a cookie can be
        // reused, which is harmless: it proves an address, and completing the handshake still takes the keys.
        let age = now.as_nanos().checked_sub(u64::from_be_bytes(*made));
        age.is_some_and(|age| Duration::from_nanos(age) <= COOKIE_LIFETIME)
            && hmac::verify(&self.0, &cookie_context(*made, addr, initiator), mac).is_ok()
    }
}

fn cookie_context(made: [u8; 8], addr: SocketAddr, initiator: LinkEnd) -> [u8; 8 + 18 + LINK_END_BYTES] {
    let ip = match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let mut context = [0; 8 + 18 + LINK_END_BYTES];
    let mut out = &mut context[..];
    out.put_slice(&made);
    out.put_slice(&ip.octets());
    out.put_u16(addr.port());
    out.put_slice(&link_end_bytes(initiator));
    context
}
