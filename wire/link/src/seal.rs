//! Encryption and authentication (docs/reference/protocol.md#encryption-and-integrity). Nothing beyond a datagram's fixed
//! header is parsed before it is authenticated.
//!
//! No nonce is reused: each [`Sealer`] has its own key and ascending packet numbers, and each [`LongSealer`] has a
//! per-process key and a counter. A datagram opens only for the key, direction, association and two processes that it
//! was sealed for. The CRC separates unsealed traffic in the same way, but does not protect against attackers.
//!
//! RETRY, WELCOME and CONFIRM *bind* the receiver's link end, so no other process accepts them. HELLO binds nothing,
//! because its sender may not know the receiver.

mod cookie;
mod long;

use core::fmt;

use bytes::BufMut;
use crc32fast::Hasher;
use haystack_base::codec::VARINT_MAX;
use haystack_base::ids::{LinkEnd, NetworkId};
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use thiserror::Error;

use crate::datagram::{
    CRC_BYTES, ConnectionId, DropReason, IMMEDIATE_ACK, KEY_PHASE, Peeked, SEALED, SHORT_HEADER_BYTES,
    TAG_BYTES, peek, short_header,
};
use crate::keys::{Key, KeyId, KeyRing};

pub use cookie::{COOKIE_BYTES, COOKIE_LIFETIME, CookieKey};
pub use long::{Envelope, LongSealer, OpenedLong};

const LABEL_ASSOCIATION: &[u8] = b"haystack 1 association\0";

/// Maximum datagrams sealed with one key: the confidentiality limit of AES-GCM (RFC 9001, section 6.6).
pub const PACKETS_PER_KEY_MAX: u64 = 1 << 23;

const LINK_END_BYTES: usize = 24;

/// Why a datagram cannot be sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SealError {
    /// The key's packet numbers or usage limit are exhausted; a new handshake is needed.
    #[error("packet numbers are exhausted for this key")]
    Exhausted,
    /// The ring has no such key.
    #[error("no such key")]
    UnknownKey,
}

/// The handshake results that uniquely identify an association, and from which its keys are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Association {
    /// The wire version agreed on.
    pub version: u8,
    /// The network.
    pub network: NetworkId,
    /// The sender of the HELLO.
    pub initiator: LinkEnd,
    /// The sender of the WELCOME.
    pub responder: LinkEnd,
    /// The initiator's random value.
    pub random_a: [u8; 16],
    /// The responder's random value.
    pub random_b: [u8; 16],
}

impl Association {
    /// The HKDF context and CRC pseudo-header for one direction.
    fn context(&self, from_initiator: bool) -> [u8; 2 + 16 + 2 * LINK_END_BYTES + 32] {
        let (sender, receiver) =
            if from_initiator { (self.initiator, self.responder) } else { (self.responder, self.initiator) };
        let mut context = [0; 2 + 16 + 2 * LINK_END_BYTES + 32];
        let mut out = &mut context[..];
        out.put_slice(&[self.version, u8::from(from_initiator)]);
        out.put_slice(&self.network.0);
        out.put_slice(&link_end_bytes(sender));
        out.put_slice(&link_end_bytes(receiver));
        out.put_slice(&self.random_a);
        out.put_slice(&self.random_b);
        context
    }
}

fn link_end_bytes(end: LinkEnd) -> [u8; LINK_END_BYTES] {
    let mut bytes = [0; LINK_END_BYTES];
    bytes[..16].copy_from_slice(&end.node.0);
    bytes[16..].copy_from_slice(&end.boot.0.to_be_bytes());
    bytes
}

enum Protection {
    /// State of the CRC after the pseudo-header.
    Crc(Hasher),
    Aead(Box<LessSafeKey>),
}

/// Seals or opens the short datagrams of one direction of an association. Opening never allocates. Sealing does not
/// allocate if the buffer has room for [`Sealer::overhead`].
pub struct Sealer {
    protection: Protection,
    version: u8,
    /// The lowest unused packet number.
    next: u64,
    /// Datagrams encrypted so far.
    encrypted: u32,
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sealer")
            .field("sealed", &self.is_sealed())
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

/// A short datagram that is being written. Pass it to [`Sealer::finish`] after appending the frames.
#[derive(Debug)]
#[must_use = "a datagram is no datagram before it is finished"]
pub struct Draft {
    start: usize,
    packet_number: u64,
}

impl Draft {
    /// The datagram's offset in its buffer. Truncate to it to discard the draft.
    pub const fn start(&self) -> usize {
        self.start
    }

    /// The offset in the buffer at which the datagram's frames begin.
    pub const fn frames_start(&self) -> usize {
        self.start + SHORT_HEADER_BYTES
    }
}

/// A short datagram that proved to be authentic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened<'a> {
    /// The packet number, at most [`VARINT_MAX`]. The caller must check it for duplicates.
    pub packet_number: u64,
    /// Whether its sender wants an acknowledgement at once.
    pub immediate_ack: bool,
    /// The datagram's plaintext frames.
    pub frames: &'a [u8],
}

impl Sealer {
    pub(crate) fn prefetch(&self) {
        if let Protection::Aead(key) = &self.protection {
            haystack_base::cache::prefetch(&**key);
        }
    }

    /// Derives the two sealers of an association: initiator to responder, then responder to initiator. `key` identifies
    /// the key that sealed the HELLO.
    ///
    /// # Errors
    /// If `key` is not in the ring. [`KeyId::NONE`] is accepted only if the ring is empty.
    pub fn derive(keys: &KeyRing, key: KeyId, association: &Association) -> Result<(Self, Self), SealError> {
        let key = find(keys, key)?;
        let side = |from_initiator| {
            // Both directions count packets from 0, so they need different keys, and the context includes the
            // direction. It also includes both randoms, so either end alone can ensure that the keys are new.
            let context = association.context(from_initiator);
            let protection = match key {
                Some(key) => {
                    Protection::Aead(Box::new(key.secret.derive_aead(&[LABEL_ASSOCIATION, &context])))
                }
                None => {
                    let mut hasher = Hasher::new();
                    hasher.update(&context);
                    Protection::Crc(hasher)
                }
            };
            Self { protection, version: association.version, next: 0, encrypted: 0 }
        };
        Ok((side(true), side(false)))
    }

    /// Whether datagrams are sealed, and not only checksummed.
    pub const fn is_sealed(&self) -> bool {
        matches!(self.protection, Protection::Aead(_))
    }

    /// Bytes that come after the frames.
    pub const fn trailer(&self) -> usize {
        if self.is_sealed() { TAG_BYTES } else { CRC_BYTES }
    }

    /// Bytes of a datagram besides its frames.
    pub const fn overhead(&self) -> usize {
        SHORT_HEADER_BYTES + self.trailer()
    }

    /// Begins a datagram at the end of `out`. Append its frames and [`Sealer::finish`] it.
    ///
    /// # Errors
    /// If the packet number is 2^62 or more, or the key has sealed [`PACKETS_PER_KEY_MAX`] datagrams.
    pub fn start(
        &self,
        out: &mut Vec<u8>,
        dst_cid: ConnectionId,
        packet_number: u64,
        immediate_ack: bool,
    ) -> Result<Draft, SealError> {
        if packet_number > VARINT_MAX || u64::from(self.encrypted) >= PACKETS_PER_KEY_MAX {
            return Err(SealError::Exhausted);
        }
        // Starting uses no nonce, so a draft can be discarded and its packet number used again.
        let start = out.len();
        let sealed = if self.is_sealed() { SEALED } else { 0 };
        let flags = sealed | if immediate_ack { IMMEDIATE_ACK } else { 0 };
        out.extend_from_slice(&short_header(flags, self.version, dst_cid, packet_number));
        Ok(Draft { start, packet_number })
    }

    /// Seals the drafted datagram in place and appends its trailer. Its frames must extend to the end of `out`.
    ///
    /// # Panics
    /// If the packet number is not higher than all earlier ones, since nonce reuse breaks AES-GCM, or if `out` is not
    /// the draft's buffer.
    pub fn finish(&mut self, out: &mut Vec<u8>, draft: Draft) {
        let Draft { start, packet_number } = draft;
        // The packet number is the nonce. Checking it here, where the key is used, turns a mistake in any caller into a
        // crash instead of a reused nonce.
        assert!(packet_number >= self.next, "packet number {packet_number} was used before");
        self.next = packet_number + 1;
        let datagram = &mut out[start..];
        match &self.protection {
            Protection::Crc(pseudo_header) => {
                let crc = checksum(pseudo_header, datagram);
                out.put_u32(crc);
            }
            Protection::Aead(key) => {
                let (header, frames) = datagram
                    .split_first_chunk_mut::<SHORT_HEADER_BYTES>()
                    .expect("the draft began with a header");
                let tag = key
                    .seal_in_place_separate_tag(nonce(packet_number), Aad::from(&*header), frames)
                    .expect("a datagram is far shorter than what AES-GCM takes");
                out.extend_from_slice(tag.as_ref());
                self.encrypted += 1;
            }
        }
    }

    /// Authenticates and decrypts a datagram in place. The datagram is overwritten even on failure, so select the
    /// association with [`peek`] instead of trying several.
    ///
    /// # Errors
    /// If it is not authentic, or not of this association and direction.
    #[inline(always)]
    pub fn open<'a>(&self, datagram: &'a mut [u8]) -> Result<Opened<'a>, DropReason> {
        let Peeked::Short { packet_number, .. } = peek(datagram)? else { return Err(DropReason::Kind) };
        if datagram.len() < self.overhead() {
            return Err(DropReason::Short);
        }
        let flags = datagram[0];
        // The association decides how a datagram is verified, never its flag, so clearing the flag cannot downgrade the
        // check to a CRC.
        match (flags & SEALED != 0, self.is_sealed()) {
            (false, true) => return Err(DropReason::Unsealed),
            (true, false) => return Err(DropReason::Sealed),
            _ if flags & KEY_PHASE != 0 => return Err(DropReason::KeyPhase),
            _ if datagram[1] != self.version => return Err(DropReason::Version),
            _ => {}
        }
        let immediate_ack = flags & IMMEDIATE_ACK != 0;
        let frames: &[u8] = match &self.protection {
            Protection::Crc(pseudo_header) => &verify_crc(pseudo_header, datagram)?[SHORT_HEADER_BYTES..],
            Protection::Aead(key) => {
                let (header, frames) =
                    datagram.split_first_chunk_mut::<SHORT_HEADER_BYTES>().ok_or(DropReason::Short)?;
                // PL3: the header is associated data, so the tag covers the flags, connection ID and packet number too.
                key.open_in_place(nonce(packet_number), Aad::from(&*header), frames)
                    .map_err(|_| DropReason::Authentic)?
            }
        };
        Ok(Opened { packet_number, immediate_ack, frames })
    }
}

fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - 8..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn checksum(pseudo_header: &Hasher, bytes: &[u8]) -> u32 {
    let mut hasher = pseudo_header.clone();
    hasher.update(bytes);
    hasher.finalize()
}

/// Verifies the CRC and returns the datagram without it.
#[inline(always)]
fn verify_crc<'a>(pseudo_header: &Hasher, datagram: &'a [u8]) -> Result<&'a [u8], DropReason> {
    let (covered, crc) = datagram.split_last_chunk::<CRC_BYTES>().ok_or(DropReason::Short)?;
    if checksum(pseudo_header, covered) == u32::from_be_bytes(*crc) {
        Ok(covered)
    } else {
        Err(DropReason::Authentic)
    }
}

/// Looks up a key. `Ok(None)` on an unsealed network.
fn find(keys: &KeyRing, id: KeyId) -> Result<Option<&Key>, SealError> {
    if keys.is_empty() && id == KeyId::NONE {
        return Ok(None);
    }
    keys.find(id).map(Some).ok_or(SealError::UnknownKey)
}

#[cfg(test)]
mod tests;
