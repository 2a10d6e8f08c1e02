//! Encoding and decoding: big-endian numbers, QUIC varints (RFC 9000, section 16), length-prefixed bytes.
//!
//! Decoders never panic, never allocate more than the bytes they were given, and refuse trailing bytes.

use byteorder::{BigEndian, ByteOrder};
use bytes::{BufMut, Bytes};
use thiserror::Error;

use crate::rope::Rope;

/// Largest number a varint holds (2^62 - 1).
pub const VARINT_MAX: u64 = (1 << 62) - 1;

/// Largest accepted counter (position, round, epoch, sequence): 2^60. Varints reach 2^62, so even a malicious counter
/// can be incremented and still be encoded.
pub const COUNTER_LIMIT: u64 = 1 << 60;

/// Truncates `bytes` to `len`, or pads them with zeros.
///
/// Use this instead of `Vec::resize` for megabytes. That generic loop is compiled with its caller, and takes most of the
/// time of a daemon whose core is not optimized.
pub fn resize_zeroed(bytes: &mut Vec<u8>, len: usize) {
    bytes.resize(len, 0);
}

/// Why decoding failed. Each variant names the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input ended inside the field.
    #[error("{0} is truncated")]
    Truncated(&'static str),
    /// The field has an invalid value.
    #[error("{0} has an invalid value")]
    Invalid(&'static str),
    /// The field is over its limit.
    #[error("{0} exceeds its limit")]
    TooLong(&'static str),
    /// Bytes are left after the last field.
    #[error("trailing bytes after {0}")]
    Trailing(&'static str),
    /// The request has an option with this tag, which a later release has added.
    #[error("{0} has the unknown option {1}")]
    UnknownOption(&'static str, u8),
}

/// A value with a wire encoding.
pub trait Encode {
    /// Appends the value's bytes to `out`.
    fn encode<B: BufMut>(&self, out: &mut B);

    /// Appends the same bytes as [`Encode::encode`], but may share long strings instead of copying them.
    #[inline]
    fn encode_shared(&self, out: &mut Rope) {
        self.encode(out.own());
    }

    /// How many bytes [`Encode::encode`] appends. The default encodes into a temporary buffer, so frequently sent types
    /// override it to compute the length directly.
    fn encoded_len(&self) -> usize {
        let mut out = Vec::new();
        self.encode(&mut out);
        out.len()
    }
}

/// The bytes of a value that is already encoded, so that several receivers can share one encoding.
#[derive(Clone, Copy, Debug)]
pub struct Encoded<'a>(pub &'a [u8]);

impl Encode for Encoded<'_> {
    fn encode<B: BufMut>(&self, out: &mut B) {
        out.put_slice(self.0);
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }
}

/// Encodes a value into an exactly sized buffer.
pub fn encode_whole<T: Encode>(value: &T) -> Bytes {
    let mut out = Vec::with_capacity(value.encoded_len());
    value.encode(&mut out);
    Bytes::from(out)
}

/// A value that can be decoded from its wire encoding.
pub trait Decode: Sized {
    /// Reads one value from the front of `reader`.
    ///
    /// # Errors
    /// If the encoding is invalid.
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// Reads the one value that `bytes` holds; byte strings inside are slices of `bytes`, not copies.
///
/// # Errors
/// If the encoding is invalid or has trailing bytes.
pub fn decode_whole<T: Decode>(bytes: &Bytes, what: &'static str) -> Result<T, DecodeError> {
    let mut reader = Reader::shared(bytes);
    let value = T::decode(&mut reader)?;
    reader.finish(what)?;
    Ok(value)
}

/// Appends a varint.
///
/// # Panics
/// If `value` exceeds [`VARINT_MAX`], which no counter reaches.
#[inline]
pub fn put_varint<B: BufMut>(out: &mut B, value: u64) {
    if value <= 0x3f { out.put_u8(value as u8) } else { put_long_varint(out, value) }
}

/// Appends a varint of two or more bytes.
#[inline(never)]
fn put_long_varint<B: BufMut>(out: &mut B, value: u64) {
    match value {
        ..=0x3fff => out.put_u16(0x4000 | value as u16),
        0x4000..=0x3fff_ffff => out.put_u32(0x8000_0000 | value as u32),
        0x4000_0000..=VARINT_MAX => out.put_u64(0xc000_0000_0000_0000 | value),
        _ => panic!("varint over 2^62: {value}"),
    }
}

/// Bytes that `value` takes as a varint: 1, 2, 4 or 8.
#[inline]
pub const fn varint_len(value: u64) -> usize {
    match value {
        0..=0x3f => 1,
        0x40..=0x3fff => 2,
        0x4000..=0x3fff_ffff => 4,
        _ => 8,
    }
}

/// Appends `bytes` with a varint length before them.
pub fn put_bytes<B: BufMut>(out: &mut B, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// A cursor over untrusted bytes.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
    origin: Option<&'a Bytes>,
}

impl<'a> Reader<'a> {
    /// Reads `bytes`; byte strings are copied out.
    #[inline]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, origin: None }
    }

    /// Reads `bytes`; byte strings are shared slices of it.
    #[inline]
    pub fn shared(bytes: &'a Bytes) -> Self {
        Self { rest: bytes, origin: Some(bytes) }
    }

    /// The unread bytes.
    #[inline]
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// How many bytes are not read yet.
    #[inline]
    pub const fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// The next `count` bytes.
    ///
    /// # Errors
    /// If the input is too short.
    #[inline]
    pub fn take(&mut self, count: usize, field: &'static str) -> Result<&'a [u8], DecodeError> {
        let (head, tail) = self.rest.split_at_checked(count).ok_or(DecodeError::Truncated(field))?;
        self.rest = tail;
        Ok(head)
    }

    /// The next `count` bytes as an owned `Bytes`.
    ///
    /// # Errors
    /// If the input is too short.
    #[inline]
    pub fn take_bytes(&mut self, count: usize, field: &'static str) -> Result<Bytes, DecodeError> {
        let before = self.rest.len();
        let slice = self.take(count, field)?;
        Ok(match self.origin {
            Some(origin) => {
                let start = origin.len() - before;
                origin.slice(start..start + count)
            }
            None => Bytes::copy_from_slice(slice),
        })
    }

    /// One byte.
    ///
    /// # Errors
    /// If the input is empty.
    #[inline]
    pub fn u8(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        Ok(self.take(1, field)?[0])
    }

    /// A big-endian 16-bit number.
    ///
    /// # Errors
    /// If the input is too short.
    #[inline]
    pub fn u16(&mut self, field: &'static str) -> Result<u16, DecodeError> {
        Ok(BigEndian::read_u16(self.take(2, field)?))
    }

    /// A big-endian 32-bit number.
    ///
    /// # Errors
    /// If the input is too short.
    #[inline]
    pub fn u32(&mut self, field: &'static str) -> Result<u32, DecodeError> {
        Ok(BigEndian::read_u32(self.take(4, field)?))
    }

    /// A big-endian 64-bit number.
    ///
    /// # Errors
    /// If the input is too short.
    #[inline]
    pub fn u64(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        Ok(BigEndian::read_u64(self.take(8, field)?))
    }

    /// An array of bytes.
    ///
    /// # Errors
    /// If the input is too short.
    pub fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N, field)?);
        Ok(array)
    }

    /// A varint.
    ///
    /// # Errors
    /// If the input is too short.
    #[inline]
    pub fn varint(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        let first = *self.rest.first().ok_or(DecodeError::Truncated(field))?;
        Ok(match first {
            ..0x40 => u64::from(self.u8(field)?),
            0x40..0x80 => u64::from(self.u16(field)? & 0x3fff),
            0x80..0xc0 => u64::from(self.u32(field)? & 0x3fff_ffff),
            0xc0.. => self.u64(field)? & VARINT_MAX,
        })
    }

    /// A varint that the receiver may increment.
    ///
    /// # Errors
    /// If the input is too short or the number is over [`COUNTER_LIMIT`].
    #[inline]
    pub fn counter(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        let value = self.varint(field)?;
        if value <= COUNTER_LIMIT { Ok(value) } else { Err(DecodeError::TooLong(field)) }
    }

    /// Reads a varint of at most `limit` as a `usize`.
    ///
    /// # Errors
    /// If the input is too short or the number is over `limit`.
    #[inline]
    pub fn size(&mut self, limit: usize, field: &'static str) -> Result<usize, DecodeError> {
        let value = self.varint(field)?;
        usize::try_from(value).ok().filter(|size| *size <= limit).ok_or(DecodeError::TooLong(field))
    }

    /// Reads a length-prefixed byte string of at most `limit` bytes.
    ///
    /// # Errors
    /// If the input is too short or the length is over `limit`.
    #[inline]
    pub fn bytes(&mut self, limit: usize, field: &'static str) -> Result<Bytes, DecodeError> {
        let len = self.size(limit, field)?;
        self.take_bytes(len, field)
    }

    /// A flag byte, 0 or 1.
    ///
    /// # Errors
    /// If the input is empty or the byte is neither.
    #[inline]
    pub fn bool(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Invalid(field)),
        }
    }

    /// Succeeds only if everything is read.
    ///
    /// # Errors
    /// If bytes are left.
    #[inline]
    pub const fn finish(&self, what: &'static str) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Trailing(what)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_match_rfc_9000_examples() {
        for (value, bytes) in [
            (37, vec![0x25]),
            (15_293, vec![0x7b, 0xbd]),
            (494_878_333, vec![0x9d, 0x7f, 0x3e, 0x7d]),
            (151_288_809_941_952_652, vec![0xc2, 0x19, 0x7c, 0x5e, 0xff, 0x14, 0xe8, 0x8c]),
        ] {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            assert_eq!(out, bytes);
            assert_eq!(out.len(), varint_len(value));
            assert_eq!(Reader::new(&out).varint("v"), Ok(value));
        }
    }

    #[test]
    fn varint_decoding_consumes_exactly_its_own_bytes() {
        for value in (0..62).flat_map(|bits| [(1 << bits) - 1, 1 << bits]).chain([VARINT_MAX]) {
            for following in 0..9 {
                let mut out = Vec::new();
                put_varint(&mut out, value);
                let len = out.len();
                out.resize(len + following, 0xff);
                let mut reader = Reader::new(&out);
                assert_eq!(reader.varint("v"), Ok(value));
                assert_eq!(reader.remaining(), following);
                assert_eq!(Reader::new(&out[..len - 1]).varint("v"), Err(DecodeError::Truncated("v")));
            }
        }
    }

    #[test]
    fn lengths_over_the_limit_or_the_input_are_refused() {
        let mut out = Vec::new();
        put_bytes(&mut out, b"hay");
        assert_eq!(Reader::new(&out).bytes(3, "b").as_deref(), Ok(&b"hay"[..]));
        assert_eq!(Reader::new(&out).bytes(2, "b"), Err(DecodeError::TooLong("b")));
        assert_eq!(Reader::new(&out[..3]).bytes(3, "b"), Err(DecodeError::Truncated("b")));
    }

    #[test]
    fn shared_reader_returns_slices_of_its_input_without_copying() {
        let whole = Bytes::from_static(b"\x03hay");
        let taken = Reader::shared(&whole).bytes(3, "b").unwrap();
        assert_eq!(taken.as_ptr(), whole[1..].as_ptr());
    }
}
