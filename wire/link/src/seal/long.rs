//! Long datagrams: sealed under a key of the process that sends them.

use core::fmt;

use bytes::BufMut;
use crc32fast::Hasher;
use haystack_base::codec::{DecodeError, VARINT_MAX};
use haystack_base::ids::{LinkEnd, NetworkId, NodeId};
use ring::aead::{Aad, LessSafeKey};

use super::{
    LINK_END_BYTES, PACKETS_PER_KEY_MAX, SealError, checksum, find, link_end_bytes, nonce, verify_crc,
};
use crate::datagram::{
    CRC_BYTES, ConnectionId, DropReason, HELLO_MIN_BYTES, LONG_HEADER_BYTES, LongHeader, LongKind,
    Parameters, TAG_BYTES, put_grease,
};
use crate::keys::{Key, KeyId, KeyRing, Role};

const LABEL_LONG: &[u8] = b"haystack 1 long\0";

/// The header fields that the caller chooses for a long datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The datagram type. Never RESET or VERNEG, which are not encrypted.
    pub kind: LongKind,
    /// The wire version.
    pub version: u8,
    /// The receiver's connection id, 0 if none is known.
    pub dst_cid: ConnectionId,
    /// The sender's connection ID.
    pub src_cid: ConnectionId,
    /// The key to seal with: [`LongSealer::active_key`] when starting a handshake, or the request's key when replying.
    pub key_id: KeyId,
    /// The receiver. Set exactly if [`LongKind::binds_receiver`].
    pub receiver: Option<LinkEnd>,
}

/// An authenticated long datagram that its sender's role permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenedLong<'a> {
    /// The header.
    pub header: LongHeader,
    /// The parameters, including all that the kind requires (see [`LongSealer::seal`]).
    pub parameters: Parameters<'a>,
}

/// Seals and opens the long datagrams of one process.
///
/// Each process needs exactly one, with a unique process random: the key is derived from it, and the nonce is a counter
/// from 0. The random is incremented every [`PACKETS_PER_KEY_MAX`] datagrams. That changes the key without
/// coordination, because receivers derive it from each header.
pub struct LongSealer {
    network: NetworkId,
    local: LinkEnd,
    role: Role,
    keys: KeyRing,
    process_random: [u8; 16],
    pub(super) counter: u64,
    /// Cache of derived sealing keys, filled on first use. It has at most one entry per key in the ring.
    derived: Vec<(KeyId, LessSafeKey)>,
}

impl fmt::Debug for LongSealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LongSealer")
            .field("local", &self.local)
            .field("counter", &self.counter)
            .finish_non_exhaustive()
    }
}

impl LongSealer {
    /// A sealer for a process that speaks as `role`. `process_random` must be fresh from a CSPRNG.
    ///
    /// # Errors
    /// If the ring has no key for the role.
    pub fn new(
        network: NetworkId,
        local: LinkEnd,
        role: Role,
        keys: KeyRing,
        process_random: [u8; 16],
    ) -> Result<Self, SealError> {
        keys.active(role).ok_or(SealError::UnknownKey)?;
        Ok(Self { network, local, role, keys, process_random, counter: 0, derived: Vec::new() })
    }

    /// Replaces the key ring. The counter continues, so no nonce repeats under a retained key.
    ///
    /// # Errors
    /// If the ring has no key for the role. Nothing has changed then.
    pub fn set_keys(&mut self, keys: KeyRing) -> Result<(), SealError> {
        keys.active(self.role).ok_or(SealError::UnknownKey)?;
        self.derived.retain(|(id, _)| keys.find(*id).is_some());
        self.keys = keys;
        Ok(())
    }

    /// The key with which this process begins handshakes.
    pub fn active_key(&self) -> KeyId {
        self.keys.active(self.role).expect("checked when the sealer was made")
    }

    /// Appends a datagram to `out`; a HELLO is padded to [`HELLO_MIN_BYTES`].
    ///
    /// # Errors
    /// If the ring has no such key, or 2^62 datagrams were sealed. Nothing is appended then.
    ///
    /// # Panics
    /// - If `receiver` is set although the kind binds no receiver, or the reverse.
    /// - If the kind is RESET or VERNEG.
    /// - If a parameter exceeds its size limit.
    /// - If a required parameter is missing: `versions` and `random` in HELLO and WELCOME, `cookie` in RETRY, `message`
    ///   in GOSSIP.
    pub fn seal(
        &mut self,
        out: &mut Vec<u8>,
        envelope: &Envelope,
        parameters: &Parameters<'_>,
    ) -> Result<(), SealError> {
        self.seal_as(self.local.node, out, envelope, parameters)
    }

    /// Like [`Self::seal`], with `node` as the sender's ID.
    pub(crate) fn seal_as(
        &mut self,
        node: NodeId,
        out: &mut Vec<u8>,
        envelope: &Envelope,
        parameters: &Parameters<'_>,
    ) -> Result<(), SealError> {
        let Envelope { kind, version, dst_cid, src_cid, key_id, receiver } = *envelope;
        assert_eq!(kind.binds_receiver(), receiver.is_some(), "{kind:?} to {receiver:?}");
        assert!(!matches!(kind, LongKind::Reset | LongKind::VerNeg), "{kind:?} is not sealed");
        assert!(complete(kind, parameters), "{kind:?} lacks a parameter");
        if self.counter > VARINT_MAX {
            return Err(SealError::Exhausted);
        }
        if self.counter.is_multiple_of(PACKETS_PER_KEY_MAX) {
            // `random_at` changes with this counter. The cached keys have reached their usage limit, and receivers will
            // derive new ones from the header.
            self.derived.clear();
        }
        let key = self.sealing_key(key_id)?;
        // The counter is the nonce. One counter serves all keys, kinds and receivers, and never goes back, so no nonce
        // repeats in this process. Other processes have other randoms, and therefore other keys.
        let counter = self.counter;
        self.counter += 1;
        let start = out.len();
        let header = LongHeader {
            kind,
            version,
            dst_cid,
            src_cid,
            network: self.network,
            node,
            boot: self.local.boot,
            role: self.role,
            process_random: self.random_at(counter),
            counter,
            key_id,
        };
        header.encode(out);
        parameters.encode(out);
        if kind == LongKind::Hello {
            let trailer = if key.is_some() { TAG_BYTES } else { CRC_BYTES };
            // Padding makes a HELLO longer than any reply to it, so a forged source gains no amplification.
            put_grease(out, start, HELLO_MIN_BYTES - trailer, counter);
        }
        match key.map(|index| &self.derived[index].1) {
            None => {
                let crc = checksum(&pseudo_header(receiver), &out[start..]);
                out.put_u32(crc);
            }
            Some(key) => {
                let (header, body) =
                    out[start..].split_first_chunk_mut::<LONG_HEADER_BYTES>().expect("just appended");
                let tag = key
                    .seal_in_place_separate_tag(nonce(counter), Aad::from(long_aad(header, receiver)), body)
                    .expect("a datagram is far shorter than what AES-GCM takes");
                out.extend_from_slice(tag.as_ref());
            }
        }
        Ok(())
    }

    /// The process random of the datagram with this counter.
    const fn random_at(&self, counter: u64) -> [u8; 16] {
        let generation = (counter / PACKETS_PER_KEY_MAX) as u128;
        u128::from_be_bytes(self.process_random).wrapping_add(generation).to_be_bytes()
    }

    /// The key's index in `derived`. `Ok(None)` on an unsealed network.
    fn sealing_key(&mut self, id: KeyId) -> Result<Option<usize>, SealError> {
        let Some(key) = find(&self.keys, id)? else { return Ok(None) };
        let known = self.derived.iter().position(|(derived, _)| *derived == id);
        let random = self.random_at(self.counter);
        Ok(Some(known.unwrap_or_else(|| {
            self.derived.push((id, key.secret.derive_aead(&[LABEL_LONG, &random])));
            self.derived.len() - 1
        })))
    }

    /// Authenticates and decrypts a datagram in place, overwriting it even on failure.
    ///
    /// # Errors
    /// If the datagram is not authentic, not for this process, or not permitted for its sender's role.
    pub fn open<'a>(&self, datagram: &'a mut [u8]) -> Result<OpenedLong<'a>, DropReason> {
        let header = LongHeader::decode(datagram)?;
        if header.network != self.network {
            return Err(DropReason::Network);
        }
        if header.node == self.local.node && header.process_random == self.random_at(header.counter) {
            // Any holder of the key can open a long datagram, including its sender, so a reflected one would pass as
            // authentic.
            return Err(DropReason::Own);
        }
        if header.kind == LongKind::Hello && datagram.len() < HELLO_MIN_BYTES {
            return Err(DropReason::Short);
        }
        let key = match (self.keys.is_empty(), header.key_id == KeyId::NONE) {
            (true, false) => return Err(DropReason::Sealed),
            (false, true) => return Err(DropReason::Unsealed),
            (true, true) => None,
            (false, false) => Some(self.keys.find(header.key_id).ok_or(DropReason::UnknownKey)?),
        };
        // The header is not authenticated yet, so it only selects the key and gives reasons to drop. It is part of the
        // associated data, so a false claim fails below.
        if !self.allows(&header, key) {
            return Err(DropReason::Role);
        }
        // The receiver is authenticated but not transmitted, so a reply that was sealed for another process, or for an
        // earlier boot of this node, fails to open.
        let receiver = header.kind.binds_receiver().then_some(self.local);
        let body: &[u8] = match key {
            None => verify_crc(&pseudo_header(receiver), datagram)?
                .get(LONG_HEADER_BYTES..)
                .ok_or(DropReason::Short)?,
            Some(key) => {
                let (head, body) =
                    datagram.split_first_chunk_mut::<LONG_HEADER_BYTES>().ok_or(DropReason::Short)?;
                key.secret
                    .derive_aead(&[LABEL_LONG, &header.process_random])
                    .open_in_place(nonce(header.counter), Aad::from(long_aad(head, receiver)), body)
                    .map_err(|_| DropReason::Authentic)?
            }
        };
        let parameters = Parameters::decode(body)?;
        if !complete(header.kind, &parameters) {
            return Err(DecodeError::Invalid("set of parameters").into());
        }
        // The key says which user a client is. Links are found by their role, so no user can resume another's.
        let user = key.map(|key| key.role).filter(|role| matches!(role, Role::User(_)));
        Ok(OpenedLong { header: LongHeader { role: user.unwrap_or(header.role), ..header }, parameters })
    }

    /// Whether this key authorizes the sender's claimed role. Daemons reply with the client's key, so that key must not
    /// let a client pose as a daemon to another daemon. A daemon requires the cluster key from peers and the matching
    /// client key from clients; a client requires its own key.
    fn allows(&self, header: &LongHeader, key: Option<&Key>) -> bool {
        let answer = matches!(header.kind, LongKind::Retry | LongKind::Welcome);
        let (allowed, key_role) = match (self.role, header.role) {
            (Role::Peer, Role::Peer) => (true, Role::Peer),
            (Role::Peer, Role::Client(_)) => {
                (matches!(header.kind, LongKind::Hello | LongKind::Confirm), header.role)
            }
            (Role::Client(_), Role::Peer) => (answer, self.role),
            (Role::Client(_), Role::Client(_)) | (Role::User(_), _) | (_, Role::User(_)) => {
                (false, self.role)
            }
        };
        allowed && key.is_none_or(|key| key.role.claimed() == key_role)
    }
}

/// Whether all parameters that `kind` requires are present.
const fn complete(kind: LongKind, parameters: &Parameters<'_>) -> bool {
    match kind {
        LongKind::Hello | LongKind::Welcome => parameters.versions.is_some() && parameters.random.is_some(),
        LongKind::Retry => parameters.cookie.is_some(),
        LongKind::Gossip => parameters.message.is_some(),
        LongKind::Confirm | LongKind::Reset | LongKind::VerNeg => true,
    }
}

fn pseudo_header(receiver: Option<LinkEnd>) -> Hasher {
    let mut hasher = Hasher::new();
    if let Some(receiver) = receiver {
        hasher.update(&link_end_bytes(receiver));
    }
    hasher
}

fn long_aad(
    header: &[u8; LONG_HEADER_BYTES],
    receiver: Option<LinkEnd>,
) -> [u8; LONG_HEADER_BYTES + LINK_END_BYTES] {
    let mut aad = [0; LONG_HEADER_BYTES + LINK_END_BYTES];
    aad[..LONG_HEADER_BYTES].copy_from_slice(header);
    // Use zeros if there is no receiver. They cannot be confused with a real receiver, because the kind in the header
    // determines whether there is one.
    aad[LONG_HEADER_BYTES..].copy_from_slice(&receiver.map_or([0; LINK_END_BYTES], link_end_bytes));
    aad
}
