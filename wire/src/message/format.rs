//! Field encodings, and the `record!`, `extensible!` and `tagged!` macros. They generate a type's size, encoder and decoder
//! from one declaration, so the three cannot diverge.
//!
//! Tags start at 1 and are only ever appended. Numbers are QUIC varints unless a field is random or a hash.

use core::net::{IpAddr, SocketAddr};
use core::ops::Deref;
use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::ForwardToken;
use crate::codec::{Decode, DecodeError, Encode, Reader, VARINT_MAX, put_bytes, put_varint, varint_len};
use crate::ids::{Ballot, Epoch, GroupId, HistoryId, LogIndex, NodeId, SessionId, Slot, Version, ViewId};
use crate::level::Level;
use crate::rope::Rope;
use crate::slot::SLOTS;

/// The wire encoding of a field of type `T`.
pub trait Format<T> {
    /// Bytes that `value` takes.
    fn len(&self, value: &T) -> usize;
    /// Appends `value`.
    fn put<B: BufMut>(&self, value: &T, out: &mut B);
    /// Appends `value` for [`Encode::encode_shared`].
    #[inline]
    fn share(&self, value: &T, out: &mut Rope) {
        self.put(value, out.own());
    }
    /// Decodes a value. Allocates at most a constant multiple of the remaining input length.
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<T, DecodeError>;
}

/// Uses the type's own [`Encode`] and [`Decode`].
pub struct Plain;

impl<T: Encode + Decode> Format<T> for Plain {
    fn len(&self, value: &T) -> usize {
        value.encoded_len()
    }
    fn put<B: BufMut>(&self, value: &T, out: &mut B) {
        value.encode(out);
    }
    #[inline]
    fn share(&self, value: &T, out: &mut Rope) {
        value.encode_shared(out);
    }
    fn get(&self, reader: &mut Reader<'_>, _: &'static str) -> Result<T, DecodeError> {
        T::decode(reader)
    }
}

/// Like [`Plain`], for a value in a `Box` or an `Arc`.
pub struct Boxed;

impl<T: Encode + Decode, P: Deref<Target = T> + From<T>> Format<P> for Boxed {
    fn len(&self, value: &P) -> usize {
        value.encoded_len()
    }
    fn put<B: BufMut>(&self, value: &P, out: &mut B) {
        value.encode(out);
    }
    #[inline]
    fn share(&self, value: &P, out: &mut Rope) {
        value.encode_shared(out);
    }
    fn get(&self, reader: &mut Reader<'_>, _: &'static str) -> Result<P, DecodeError> {
        T::decode(reader).map(P::from)
    }
}

/// A varint that the receiver may increment: at most [`COUNTER_LIMIT`](crate::codec::COUNTER_LIMIT).
pub(crate) struct Counter;

impl Format<u64> for Counter {
    fn len(&self, value: &u64) -> usize {
        varint_len(*value)
    }
    fn put<B: BufMut>(&self, value: &u64, out: &mut B) {
        put_varint(out, *value);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<u64, DecodeError> {
        reader.counter(field)
    }
}

/// A varint that the receiver only echoes, such as a request ID: any value below 2^62.
pub(crate) struct Mark;

impl Format<u64> for Mark {
    fn len(&self, value: &u64) -> usize {
        varint_len(*value)
    }
    fn put<B: BufMut>(&self, value: &u64, out: &mut B) {
        put_varint(out, *value);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<u64, DecodeError> {
        reader.varint(field)
    }
}

/// A varint for measurements, which saturates at 2^62 - 1.
pub struct Amount;

impl Format<u64> for Amount {
    fn len(&self, value: &u64) -> usize {
        varint_len(*value)
    }
    fn put<B: BufMut>(&self, value: &u64, out: &mut B) {
        put_varint(out, (*value).min(VARINT_MAX));
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<u64, DecodeError> {
        reader.varint(field)
    }
}

macro_rules! narrow_amount {
    ($($number:ty),+) => {
        $(impl Format<$number> for Amount {
            fn len(&self, value: &$number) -> usize {
                varint_len(u64::from(*value))
            }
            fn put<B: BufMut>(&self, value: &$number, out: &mut B) {
                put_varint(out, u64::from(*value));
            }
            fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<$number, DecodeError> {
                <$number>::try_from(reader.varint(field)?).map_err(|_| DecodeError::TooLong(field))
            }
        })+
    };
}

narrow_amount!(u16, u32);

impl Format<Level> for Amount {
    fn len(&self, value: &Level) -> usize {
        self.len(&value.number())
    }
    fn put<B: BufMut>(&self, value: &Level, out: &mut B) {
        self.put(&value.number(), out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Level, DecodeError> {
        self.get(reader, field).map(Level::new)
    }
}

/// A fixed-width big-endian number, mainly for random values and hashes.
pub(crate) struct Fixed;

macro_rules! fixed {
    ($($number:ty),+) => {
        $(impl Format<$number> for Fixed {
            fn len(&self, _: &$number) -> usize {
                size_of::<$number>()
            }
            fn put<B: BufMut>(&self, value: &$number, out: &mut B) {
                out.put_slice(&value.to_be_bytes());
            }
            fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<$number, DecodeError> {
                reader.array(field).map(<$number>::from_be_bytes)
            }
        })+
    };
}

fixed!(u8, u16, u32, u64, u128, i64);

/// The format `F`, whose decoder rejects a value that fails the predicate `P`. The encoder does not check.
pub struct Checked<F, P>(pub F, pub P);

impl<T, F: Format<T>, P: Fn(&T) -> bool> Format<T> for Checked<F, P> {
    fn len(&self, value: &T) -> usize {
        self.0.len(value)
    }
    fn put<B: BufMut>(&self, value: &T, out: &mut B) {
        self.0.put(value, out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<T, DecodeError> {
        let value = self.0.get(reader, field)?;
        if self.1(&value) { Ok(value) } else { Err(DecodeError::Invalid(field)) }
    }
}

/// A byte, 0 or 1.
pub(crate) struct Flag;

impl Format<bool> for Flag {
    fn len(&self, _: &bool) -> usize {
        1
    }
    fn put<B: BufMut>(&self, value: &bool, out: &mut B) {
        out.put_u8(u8::from(*value));
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<bool, DecodeError> {
        reader.bool(field)
    }
}

/// Length-prefixed bytes with the given maximum length.
pub(crate) struct Blob(pub(crate) usize);

impl Format<Bytes> for Blob {
    fn len(&self, value: &Bytes) -> usize {
        varint_len(value.len() as u64) + value.len()
    }
    fn put<B: BufMut>(&self, value: &Bytes, out: &mut B) {
        put_bytes(out, value);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Bytes, DecodeError> {
        reader.bytes(self.0, field)
    }
}

/// Like [`Blob`], but a [`Rope`] shares the bytes. That keeps their whole buffer alive until the receiver acknowledges
/// them, so this format does not suit small pieces of a large buffer.
pub(crate) struct Shared(pub(crate) usize);

impl Format<Bytes> for Shared {
    fn len(&self, value: &Bytes) -> usize {
        Blob(self.0).len(value)
    }
    fn put<B: BufMut>(&self, value: &Bytes, out: &mut B) {
        put_bytes(out, value);
    }
    #[inline]
    fn share(&self, value: &Bytes, out: &mut Rope) {
        put_varint(out.own(), value.len() as u64);
        out.push(value);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Bytes, DecodeError> {
        reader.bytes(self.0, field)
    }
}

/// Length-prefixed UTF-8 with the given maximum length. The encoder truncates longer text, so that the message stays
/// decodable.
pub(crate) struct Text(pub(crate) usize);

impl Text {
    fn cut<'a>(&self, text: &'a str) -> &'a str {
        &text[..text.floor_char_boundary(self.0)]
    }
}

impl Format<String> for Text {
    fn len(&self, value: &String) -> usize {
        let cut = self.cut(value);
        varint_len(cut.len() as u64) + cut.len()
    }
    fn put<B: BufMut>(&self, value: &String, out: &mut B) {
        put_bytes(out, self.cut(value).as_bytes());
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<String, DecodeError> {
        let len = reader.size(self.0, field)?;
        let text = core::str::from_utf8(reader.take(len, field)?);
        Ok(text.map_err(|_| DecodeError::Invalid(field))?.to_owned())
    }
}

/// An option: a flag byte, followed by the value if the flag is 1.
pub struct Maybe<F>(pub F);

impl<T, F: Format<T>> Format<Option<T>> for Maybe<F> {
    fn len(&self, value: &Option<T>) -> usize {
        1 + value.as_ref().map_or(0, |value| self.0.len(value))
    }
    fn put<B: BufMut>(&self, value: &Option<T>, out: &mut B) {
        out.put_u8(u8::from(value.is_some()));
        if let Some(value) = value {
            self.0.put(value, out);
        }
    }
    #[inline]
    fn share(&self, value: &Option<T>, out: &mut Rope) {
        out.own().put_u8(u8::from(value.is_some()));
        if let Some(value) = value {
            self.0.share(value, out);
        }
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Option<T>, DecodeError> {
        if reader.bool(field)? { self.0.get(reader, field).map(Some) } else { Ok(None) }
    }
}

/// A list: a varint count followed by the values.
pub struct Many<F> {
    limit: usize,
    least: usize,
    each: F,
    cut: bool,
}

impl<F> Many<F> {
    /// A list of at most `limit` values; encoding a longer one panics. `least` is the minimum encoded size of a value,
    /// which lets the decoder reject a count too large for the remaining input before it allocates.
    pub const fn of(limit: usize, least: usize, each: F) -> Self {
        Self { limit, least, each, cut: false }
    }

    /// Like [`Self::of`], but the encoder truncates a longer list. For informational data.
    pub(crate) const fn cut(limit: usize, least: usize, each: F) -> Self {
        Self { limit, least, each, cut: true }
    }

    fn sent<'a, T>(&self, values: &'a [T]) -> &'a [T] {
        assert!(
            self.cut || values.len() <= self.limit,
            "{} values in a list of at most {}",
            values.len(),
            self.limit
        );
        &values[..values.len().min(self.limit)]
    }
}

impl<T, F: Format<T>> Format<Vec<T>> for Many<F> {
    fn len(&self, values: &Vec<T>) -> usize {
        let values = self.sent(values);
        varint_len(values.len() as u64) + values.iter().map(|value| self.each.len(value)).sum::<usize>()
    }
    fn put<B: BufMut>(&self, values: &Vec<T>, out: &mut B) {
        let values = self.sent(values);
        put_varint(out, values.len() as u64);
        for value in values {
            self.each.put(value, out);
        }
    }
    #[inline]
    fn share(&self, value: &Vec<T>, out: &mut Rope) {
        let values = self.sent(value);
        put_varint(out.own(), values.len() as u64);
        for value in values {
            self.each.share(value, out);
        }
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Vec<T>, DecodeError> {
        let count = reader.size(self.limit, field)?;
        if count > reader.remaining() / self.least {
            return Err(DecodeError::Truncated(field));
        }
        let mut values = Vec::with_capacity(count);
        for _ in 0..count {
            values.push(self.each.get(reader, field)?);
        }
        Ok(values)
    }
}

/// Two values, one after the other.
pub(crate) struct Pair<F, G>(pub(crate) F, pub(crate) G);

impl<T, U, F: Format<T>, G: Format<U>> Format<(T, U)> for Pair<F, G> {
    fn len(&self, (first, second): &(T, U)) -> usize {
        self.0.len(first) + self.1.len(second)
    }
    fn put<B: BufMut>(&self, (first, second): &(T, U), out: &mut B) {
        self.0.put(first, out);
        self.1.put(second, out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<(T, U), DecodeError> {
        Ok((self.0.get(reader, field)?, self.1.get(reader, field)?))
    }
}

/// A varint count, followed by that many node IDs, each with its value.
pub(crate) struct ByNode;

impl<T: Encode + Decode> Format<BTreeMap<NodeId, T>> for ByNode {
    fn len(&self, values: &BTreeMap<NodeId, T>) -> usize {
        let entries = values.iter().map(|(node, value)| node.encoded_len() + value.encoded_len());
        varint_len(values.len() as u64) + entries.sum::<usize>()
    }
    fn put<B: BufMut>(&self, values: &BTreeMap<NodeId, T>, out: &mut B) {
        put_varint(out, values.len() as u64);
        for (node, value) in values {
            node.encode(out);
            value.encode(out);
        }
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<BTreeMap<NodeId, T>, DecodeError> {
        (0..reader.varint(field)?).map(|_| Pair(Plain, Plain).get(reader, field)).collect()
    }
}

/// A socket address: family byte (4 or 6), IP and port. The host-local flow label and scope are omitted.
pub(crate) struct Addr;

/// Minimum encoded size of an [`Addr`].
pub(crate) const ADDR_MIN: usize = 1 + 4 + 2;

impl Format<SocketAddr> for Addr {
    fn len(&self, value: &SocketAddr) -> usize {
        if value.is_ipv4() { ADDR_MIN } else { 1 + 16 + 2 }
    }
    fn put<B: BufMut>(&self, value: &SocketAddr, out: &mut B) {
        match value.ip() {
            IpAddr::V4(ip) => {
                out.put_u8(4);
                out.put_slice(&ip.octets());
            }
            IpAddr::V6(ip) => {
                out.put_u8(6);
                out.put_slice(&ip.octets());
            }
        }
        out.put_u16(value.port());
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<SocketAddr, DecodeError> {
        let ip = match reader.u8(field)? {
            4 => IpAddr::from(reader.array::<4>(field)?),
            6 => IpAddr::from(reader.array::<16>(field)?),
            _ => return Err(DecodeError::Invalid(field)),
        };
        Ok(SocketAddr::new(ip, reader.u16(field)?))
    }
}

/// Implements `Encode` and `Decode` for a struct. The fields are encoded in the listed order, each in its given format.
/// With `where method`, the decoder also calls that method to validate the value.
#[doc(hidden)]
#[macro_export]
macro_rules! record {
    ($name:ident { $($field:ident: $format:expr),+ $(,)? } $(where $validate:ident)?) => {
        impl $crate::codec::Encode for $name {
            fn encode<B: bytes::BufMut>(&self, out: &mut B) {
                use $crate::message::format::Format as _;
                $($format.put(&self.$field, out);)+
            }
            #[inline]
            fn encode_shared(&self, out: &mut $crate::rope::Rope) {
                use $crate::message::format::Format as _;
                $($format.share(&self.$field, out);)+
            }
            fn encoded_len(&self) -> usize {
                use $crate::message::format::Format as _;
                0 $(+ $format.len(&self.$field))+
            }
        }

        impl $crate::codec::Decode for $name {
            fn decode(reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                use $crate::message::format::Format as _;
                let value = Self {
                    $($field: $format.get(reader, concat!(stringify!($name), ".", stringify!($field)))?,)+
                };
                $(value.$validate()?;)?
                Ok(value)
            }
        }
    };
}
pub use record;

/// Implements `Encode` and `Decode` for a struct to which later releases may add fields. Each field that differs from its
/// default is a tag byte, a varint length and the value, and a zero byte ends the struct. The decoder skips the fields that
/// it does not know or cannot read.
macro_rules! extensible {
    ($name:ident { $($tag:literal => $field:ident: $format:expr),+ $(,)? }) => {
        impl $crate::codec::Encode for $name {
            fn encode<B: bytes::BufMut>(&self, out: &mut B) {
                use $crate::message::format::Format as _;
                let absent = Self::default();
                $(if self.$field != absent.$field {
                    out.put_u8($tag);
                    $crate::codec::put_varint(out, $format.len(&self.$field) as u64);
                    $format.put(&self.$field, out);
                })+
                out.put_u8(0);
            }
        }

        impl $crate::codec::Decode for $name {
            fn decode(reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                use $crate::message::format::Format as _;
                let name = stringify!($name);
                let mut value = Self::default();
                while let tag @ 1.. = reader.u8(name)? {
                    let len = reader.size($crate::message::MESSAGE_LIMIT, name)?;
                    let mut field = $crate::codec::Reader::new(reader.take(len, name)?);
                    match tag {
                        $($tag => value.$field = $format.get(&mut field, name).unwrap_or_default(),)+
                        _ => {}
                    }
                }
                Ok(value)
            }
        }
    };
}
pub(crate) use extensible;

/// Implements `Encode` and `Decode` for a request to which later releases may add options. The required fields come first.
/// Each option that differs from its default follows as a tag byte and the value, and a zero byte ends the request. The
/// decoder refuses an option that it does not know, since ignoring it could give a wrong result.
macro_rules! request {
    ($name:ident {
        $($required:ident: $required_format:expr),* ;
        $($tag:literal => $option:ident: $format:expr),+ $(,)?
    } $(without $local:ident)?) => {
        impl $crate::codec::Encode for $name {
            fn encode<B: bytes::BufMut>(&self, out: &mut B) {
                use $crate::message::format::{Format as _, is_default};
                $($required_format.put(&self.$required, out);)*
                $(if !is_default(&self.$option) {
                    out.put_u8($tag);
                    $format.put(&self.$option, out);
                })+
                out.put_u8(0);
            }
            fn encoded_len(&self) -> usize {
                use $crate::message::format::{Format as _, is_default};
                1 $(+ $required_format.len(&self.$required))*
                    $(+ if is_default(&self.$option) { 0 } else { 1 + $format.len(&self.$option) })+
            }
        }

        impl $crate::codec::Decode for $name {
            fn decode(reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                use $crate::message::format::Format as _;
                let name = stringify!($name);
                let mut value = Self {
                    $($required: $required_format.get(reader, name)?,)*
                    $($option: Default::default(),)+
                    $($local: Default::default(),)?
                };
                loop {
                    match reader.u8(name)? {
                        0 => return Ok(value),
                        $($tag => value.$option = $format.get(reader, name)?,)+
                        tag => return Err($crate::codec::DecodeError::UnknownOption(name, tag)),
                    }
                }
            }
        }
    };
}
pub(crate) use request;

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Implements `Encode` and `Decode` for an enum. The encoding is a tag byte, then the variant's fields in the listed
/// order.
///
/// Two variants may share a tag. The first then names a function that recognizes the bytes of its fields.
#[doc(hidden)]
#[macro_export]
macro_rules! tagged {
    ($name:ident {
        $($tag:literal $(if $follows:path)? => $variant:ident
            $({ $($field:ident: $format:expr),+ $(,)? })?
            $(($($inner:ident: $inner_format:expr),+))?
        ),+ $(,)?
    }) => {
        impl $crate::codec::Encode for $name {
            fn encode<B: bytes::BufMut>(&self, out: &mut B) {
                #[allow(unused_imports, reason = "an enum may have no fields")]
                use $crate::message::format::Format as _;
                match self {
                    $(Self::$variant $({ $($field),+ })? $(($($inner),+))? => {
                        out.put_u8($tag);
                        $($($format.put($field, out);)+)?
                        $($($inner_format.put($inner, out);)+)?
                    })+
                }
            }
            #[inline]
            fn encode_shared(&self, out: &mut $crate::rope::Rope) {
                #[allow(unused_imports, reason = "an enum may have no fields")]
                use $crate::message::format::Format as _;
                match self {
                    $(Self::$variant $({ $($field),+ })? $(($($inner),+))? => {
                        out.own().push($tag);
                        $($($format.share($field, out);)+)?
                        $($($inner_format.share($inner, out);)+)?
                    })+
                }
            }
            fn encoded_len(&self) -> usize {
                #[allow(unused_imports, reason = "an enum may have no fields")]
                use $crate::message::format::Format as _;
                match self {
                    $(Self::$variant $({ $($field),+ })? $(($($inner),+))? => {
                        1 $($(+ $format.len($field))+)? $($(+ $inner_format.len($inner))+)?
                    })+
                }
            }
        }

        impl $crate::codec::Decode for $name {
            fn decode(reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                #[allow(unused_imports, reason = "an enum may have no fields")]
                use $crate::message::format::Format as _;
                Ok(match reader.u8(stringify!($name))? {
                    $($tag $(if $follows(reader.rest()))? => Self::$variant
                        $({ $($field: $format.get(
                            reader,
                            concat!(stringify!($name), "::", stringify!($variant), ".", stringify!($field)),
                        )?),+ })?
                        $(($($inner_format.get(
                            reader,
                            concat!(stringify!($name), "::", stringify!($variant), ".", stringify!($inner)),
                        )?),+))?,
                    )+
                    _ => return Err($crate::codec::DecodeError::Invalid(stringify!($name))),
                })
            }
        }
    };
}
pub use tagged;

/// Implements `Encode` and `Decode` for newtypes, each in its given format.
macro_rules! wrapped {
    ($($name:ident: $format:expr),+ $(,)?) => {
        $(impl $crate::codec::Encode for $name {
            fn encode<B: bytes::BufMut>(&self, out: &mut B) {
                $format.put(&self.0, out);
            }
            fn encoded_len(&self) -> usize {
                $format.len(&self.0)
            }
        }

        impl $crate::codec::Decode for $name {
            fn decode(reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                $format.get(reader, stringify!($name)).map(Self)
            }
        })+
    };
}
pub(crate) use wrapped;

wrapped! {
    GroupId: Amount,
    ViewId: Amount,
    Epoch: Counter,
    HistoryId: Counter,
    LogIndex: Counter,
    ForwardToken: Fixed,
    Slot: Checked(Fixed, |slot: &u16| *slot < SLOTS),
}

record!(Ballot { n: Counter, priority: Amount, node: Plain });
record!(SessionId { group: Plain, index: Plain });
record!(Version { group: Plain, index: Plain });

#[cfg(test)]
mod tests;
