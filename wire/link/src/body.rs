//! The bytes of a message that waits to be sent or acknowledged.
//!
//! A message shares its values and log entries of 16 KiB or more with their owner, and copies them only into datagrams.

use core::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use haystack_base::codec::Encode;
use haystack_base::rope::Rope;

/// The bytes of a message.
#[derive(Debug)]
pub(super) enum Body {
    /// A buffer that other links may share.
    Shared(Bytes),
    /// An owned buffer. More messages may be batched into it until transmission starts.
    Own(Vec<u8>),
    /// A long message, whose long strings go straight from their own buffers into the datagrams.
    /// Unlike a `Box`, an `Arc` drops its contents out of line, which keeps the drop of a short message cheap.
    Long(Arc<Rope>),
}

impl Body {
    /// Encodes a long message of `len` bytes.
    #[inline(never)]
    pub(super) fn long(message: &impl Encode, len: usize) -> Self {
        // How much is shared is not known yet. Unused capacity costs nothing, whereas growth would copy.
        let mut rope = Rope::from(Vec::with_capacity(len));
        message.encode_shared(&mut rope);
        rope.own().shrink_to_fit();
        Self::Long(Arc::new(rope))
    }

    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Shared(bytes) => bytes.len(),
            Self::Own(bytes) => bytes.len(),
            Self::Long(rope) => rope.len(),
        }
    }

    /// Appends the bytes of `range` to `out`.
    #[inline(always)]
    pub(super) fn copy_to(&self, range: Range<usize>, out: &mut Vec<u8>) {
        let bytes: &[u8] = match self {
            Self::Shared(bytes) => bytes,
            Self::Own(bytes) => bytes,
            Self::Long(rope) => return rope.copy_to(range, out),
        };
        out.extend_from_slice(&bytes[range]);
    }

    /// The CRC-32 of all bytes.
    pub(super) fn crc(&self) -> u32 {
        let mut crc = crc32fast::Hasher::new();
        match self {
            Self::Shared(bytes) => crc.update(bytes),
            Self::Own(bytes) => crc.update(bytes),
            Self::Long(rope) => rope.slices(0..rope.len()).for_each(|slice| crc.update(slice)),
        }
        crc.finalize()
    }
}
