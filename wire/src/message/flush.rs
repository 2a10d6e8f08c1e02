//! Deletes whole databases, or prefixes in them, with one log entry per partition (docs/internals/partitions.md#flushes).

use bytes::{BufMut, Bytes};

use super::caches::{PREFIX_BYTES_MAX, Scope};
use super::format::{Format as _, Many, Plain};
use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::database::{Database, reserved_prefix};
use crate::ids::Slot;
use crate::internal::unacked_queue;
use crate::slot::SLOTS;

/// The most scopes of one flush.
const SCOPES_MAX: usize = 1024;
const SCOPES: Many<Plain> = Many::of(SCOPES_MAX, 2, Plain);
/// The bit of the encoded slot that holds [`Flush::spares_locks`]. Without it, a flush has the bytes of feature level 8.
const SPARES_LOCKS: u16 = 1 << 15;

/// What a `Call::Flush` deletes: the keys of some scopes in one partition, and the unacknowledged deliveries of those keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Flush {
    /// The partition's first slot, which no split takes from it.
    pub slot: Slot,
    /// The keys.
    pub scopes: Vec<Scope>,
    /// Whether [named locks](crate::named_lock) stay. This needs feature level 9.
    pub spares_locks: bool,
}

impl Flush {
    /// A flush of the names with these prefixes. `None` if the prefixes are too many or too long for one.
    pub fn new(slot: Slot, prefixes: impl IntoIterator<Item = (Database, Bytes)>) -> Option<Self> {
        let scopes: Vec<_> =
            prefixes.into_iter().map(|(database, prefix)| Scope { database, prefix }).collect();
        let fits =
            scopes.len() <= SCOPES_MAX && scopes.iter().all(|scope| scope.prefix.len() <= PREFIX_BYTES_MAX);
        fits.then_some(Self { slot, scopes, spares_locks: false })
    }

    /// Whether the flush deletes a stored key, unless it spares that as a lock.
    pub fn covers(&self, key: &[u8]) -> bool {
        covers(&self.scopes, key)
    }
}

/// Whether a stored key lies in one of the scopes, or holds the deliveries of a key that does.
pub fn covers(scopes: &[Scope], key: &[u8]) -> bool {
    let key = unacked_queue(key).unwrap_or(key);
    scopes.iter().any(|scope| is_in_scope(scope, key))
}

/// Whether Redis clients see a stored key in a scope.
pub fn is_in_scope(scope: &Scope, key: &[u8]) -> bool {
    key.strip_prefix(scope.database.prefix())
        .is_some_and(|name| name.starts_with(&scope.prefix) && reserved_prefix(name).is_none())
}

impl Encode for Flush {
    fn encode<B: BufMut>(&self, out: &mut B) {
        out.put_u16(self.slot.0 | if self.spares_locks { SPARES_LOCKS } else { 0 });
        SCOPES.put(&self.scopes, out);
    }

    fn encoded_len(&self) -> usize {
        self.slot.encoded_len() + SCOPES.len(&self.scopes)
    }
}

impl Decode for Flush {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let marked = reader.u16("Flush.slot")?;
        let slot = Slot(marked & !SPARES_LOCKS);
        if slot.0 >= SLOTS {
            return Err(DecodeError::Invalid("Flush.slot"));
        }
        let scopes = SCOPES.get(reader, "Flush.scopes")?;
        Ok(Self { slot, scopes, spares_locks: marked & SPARES_LOCKS != 0 })
    }
}
