//! VERNEG and RESET, which every version understands. They only trigger handshakes and never end a session.

use bytes::BufMut;
use haystack_base::codec::Reader;
use haystack_base::ids::NetworkId;

use super::{
    CRC_BYTES, ConnectionId, DropReason, LongKind, RESET_HEADER_BYTES, SEALED, TAG_BYTES, VERSION_SHARED,
    Versions, put_shared,
};
use crate::keys::{KeyRing, ResetToken};

/// Appends a VERNEG in reply to a HELLO whose version is outside `versions`. The VERNEG echoes the HELLO's connection
/// IDs, and is always shorter than a HELLO.
pub fn put_version_negotiation(
    out: &mut Vec<u8>,
    hello_src_cid: ConnectionId,
    hello_dst_cid: ConnectionId,
    versions: Versions,
) {
    let start = out.len();
    put_shared(out, 0, VERSION_SHARED, LongKind::VerNeg, hello_src_cid);
    out.put_u64(hello_dst_cid.0);
    out.put_slice(&[versions.min, versions.max]);
    out.put_u32(crc32fast::hash(&out[start..]));
}

/// Appends a RESET for an unknown connection ID. Returns false and appends nothing unless the RESET is shorter than its
/// trigger (`trigger_len` bytes), which prevents amplification and reset loops.
pub fn put_reset(
    out: &mut Vec<u8>,
    trigger_len: usize,
    unknown: ConnectionId,
    network: NetworkId,
    keys: &KeyRing,
) -> bool {
    let token = keys.reset_token(network, unknown);
    let len = RESET_HEADER_BYTES + if token.is_some() { TAG_BYTES } else { CRC_BYTES };
    if len >= trigger_len {
        return false;
    }
    let flags = if token.is_some() { SEALED } else { 0 };
    let start = out.len();
    put_shared(out, flags, VERSION_SHARED, LongKind::Reset, unknown);
    match token {
        Some(token) => out.put_slice(&token.0),
        None => out.put_u32(reset_crc(network, &out[start..])),
    }
    true
}

fn reset_crc(network: NetworkId, header: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&network.0);
    hasher.update(header);
    hasher.finalize()
}

/// A RESET that arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reset {
    /// The unknown connection ID. For the RESET's receiver, this is the remote ID, not the local one.
    pub unknown: ConnectionId,
    flags: u8,
    proof: Proof,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proof {
    Crc(u32),
    Token(ResetToken),
}

impl Reset {
    pub(super) fn peek(flags: u8, unknown: ConnectionId, datagram: &[u8]) -> Result<Self, DropReason> {
        let mut reader = Reader::new(&datagram[RESET_HEADER_BYTES..]);
        let short = |_| DropReason::Short;
        let proof = if flags & SEALED == 0 {
            Proof::Crc(reader.u32("crc").map_err(short)?)
        } else {
            Proof::Token(ResetToken(reader.array("token").map_err(short)?))
        };
        reader.finish("reset").map_err(|_| DropReason::Authentic)?;
        Ok(Self { unknown, flags, proof })
    }

    /// Verifies the RESET against the remote's token from the handshake, which is `None` on an unsealed association.
    ///
    /// # Errors
    /// If the token or CRC does not match, or only one side is sealed.
    pub fn verify(&self, network: NetworkId, token: Option<&ResetToken>) -> Result<(), DropReason> {
        let matches = match (self.proof, token) {
            (Proof::Crc(_), Some(_)) => return Err(DropReason::Unsealed),
            (Proof::Token(_), None) => return Err(DropReason::Sealed),
            (Proof::Token(proof), Some(token)) => proof == *token,
            (Proof::Crc(crc), None) => {
                let mut header = [0; RESET_HEADER_BYTES];
                put_shared(&mut &mut header[..], self.flags, VERSION_SHARED, LongKind::Reset, self.unknown);
                crc == reset_crc(network, &header)
            }
        };
        if matches { Ok(()) } else { Err(DropReason::Authentic) }
    }
}
