//! Commits that build on others whose outcome their client does not know yet (docs/internals/redis.md#pipelined-commits).

use bytes::BufMut;

use super::format::{Amount, Counter, Format, Many, Plain, record};
use crate::codec::{DecodeError, Reader};
use crate::ids::{GroupId, LogIndex, SessionId, Version};

/// The most predecessors of one commit.
pub const PREDECESSORS_MAX: usize = 64;

/// Precedes a list of predecessors. No list of receipts begins with it, so earlier releases cannot decode the call.
pub(super) const MARK: u8 = u8::MAX;
const LIST: Many<Plain> = Many::of(PREDECESSORS_MAX, 4, Plain);

/// A transaction that must have been applied, with the verdict `Then`, before the one that names it.
///
/// A `Call::ExecuteFor` with predecessors begins with the byte 255 and their list. Without any, it has neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Predecessor {
    /// The client's name for the transaction, above 0. See [`placeholder`].
    pub label: u64,
    /// The session of the transaction.
    pub session: SessionId,
    /// Its sequence number.
    pub seq: u64,
}

impl Predecessor {
    /// Names the transaction with this number.
    pub const fn new(label: u64, (session, seq): (SessionId, u64)) -> Self {
        Self { label, session, seq }
    }
}

/// Stands for the version that the predecessor with this label gives the keys that it writes. No stored value has it.
pub const fn placeholder(label: u64) -> Version {
    Version { group: GroupId::DIRECTORY, index: LogIndex(label) }
}

/// The format of a commit's predecessors: nothing if there are none.
pub(super) struct Predecessors;

impl Format<Vec<Predecessor>> for Predecessors {
    fn len(&self, all: &Vec<Predecessor>) -> usize {
        if all.is_empty() { 0 } else { 1 + LIST.len(all) }
    }
    fn put<B: BufMut>(&self, all: &Vec<Predecessor>, out: &mut B) {
        if !all.is_empty() {
            out.put_u8(MARK);
            LIST.put(all, out);
        }
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Vec<Predecessor>, DecodeError> {
        if reader.rest().first() != Some(&MARK) {
            return Ok(Vec::new());
        }
        reader.u8(field)?;
        Some(LIST.get(reader, field)?).filter(|all| !all.is_empty()).ok_or(DecodeError::Invalid(field))
    }
}

record!(Predecessor { label: Amount, session: Plain, seq: Counter });
