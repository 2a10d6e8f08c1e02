//! Zero-copy decoding of writes. The leader decodes every write for admission, and each replica again to apply it.

use crate::codec::{Decode as _, DecodeError, Reader};
use crate::ids::{SessionId, Version};

use super::{KEY_LIMIT, VALUE_LIMIT};

#[cfg(doc)]
use super::{Command, Expect, Write};

/// A [`Command::Write`] that borrows from its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BorrowedWrite<'a> {
    /// See [`Command::Write`].
    pub session: SessionId,
    /// See [`Command::Write`].
    pub seq: u64,
    /// See [`Command::Write`].
    pub ack_below: u64,
    /// What to write.
    pub change: BorrowedChange<'a>,
}

/// A [`Write`] that borrows from its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BorrowedChange<'a> {
    /// Sets the value.
    Put {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
    },
    /// Removes the key.
    Delete {
        /// The key.
        key: &'a [u8],
    },
    /// Compare-and-swap: sets the value if the key is in the expected state.
    Cas {
        /// The key.
        key: &'a [u8],
        /// The expected state of the key.
        expect: BorrowedExpect<'a>,
        /// The new value.
        value: &'a [u8],
    },
}

/// An [`Expect`] that borrows from its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BorrowedExpect<'a> {
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(&'a [u8]),
    /// The key has this version.
    Version(Version),
}

impl<'a> BorrowedWrite<'a> {
    /// Decodes a write. Accepts exactly the inputs that decode as [`Command::Write`].
    pub fn of(command: &'a [u8]) -> Option<Self> {
        if command.first() != Some(&2) {
            return None;
        }
        let mut reader = Reader::new(&command[1..]);
        let write = Self::read(&mut reader).ok()?;
        reader.finish("command").ok().map(|()| write)
    }

    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(Self {
            session: SessionId::decode(reader)?,
            seq: reader.counter("counter")?,
            ack_below: reader.counter("counter")?,
            change: BorrowedChange::read(reader)?,
        })
    }
}

impl<'a> BorrowedChange<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let kind = reader.u8("write")?;
        let key = blob(reader, KEY_LIMIT)?;
        Ok(match kind {
            1 => Self::Put { key, value: blob(reader, VALUE_LIMIT)? },
            2 => Self::Delete { key },
            3 => {
                let expect = match reader.u8("expect")? {
                    1 => BorrowedExpect::Absent,
                    2 => BorrowedExpect::Value(blob(reader, VALUE_LIMIT)?),
                    3 => BorrowedExpect::Version(Version::decode(reader)?),
                    _ => return Err(DecodeError::Invalid("expect")),
                };
                Self::Cas { key, expect, value: blob(reader, VALUE_LIMIT)? }
            }
            _ => return Err(DecodeError::Invalid("write")),
        })
    }

    /// The key that is written.
    pub const fn key(&self) -> &'a [u8] {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Cas { key, .. } => key,
        }
    }
}

#[inline]
fn blob<'a>(reader: &mut Reader<'a>, limit: usize) -> Result<&'a [u8], DecodeError> {
    let len = reader.size(limit, "blob")?;
    reader.take(len, "blob")
}
