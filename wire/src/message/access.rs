//! Who makes a request, and who owns a session (daemon/core/src/group/owners.rs).

use bytes::BufMut;

use super::format::{Blob, Fixed, Format, Maybe, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::database::Database;
use crate::grant::{Databases, Denial};
use crate::keys::{Rights, UserKey};

/// A client's key, apart from the cluster key that it derives from. It therefore stays the same through a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Principal {
    /// The key that all clients with these rights share.
    Shared(Rights),
    /// A user's key.
    User(UserKey),
}

impl Principal {
    /// The daemons, and the clients that have all rights and no name.
    pub const TRUSTED: Self = Self::Shared(Rights::ALL);

    /// Whether this is [`Self::TRUSTED`].
    #[inline]
    pub const fn is_trusted(self) -> bool {
        matches!(self, Self::TRUSTED)
    }
}

/// What a leader must know about a request's client. The node that holds the client's link has checked the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The client's key.
    pub principal: Principal,
    /// If a confined user lists or watches a prefix, the only database whose keys the reply may show.
    pub database: Option<Database>,
}

impl Caller {
    /// A daemon, or a client that is as trusted as one.
    pub const TRUSTED: Self = Self { principal: Principal::TRUSTED, database: None };
}

impl Default for Caller {
    fn default() -> Self {
        Self::TRUSTED
    }
}

/// Whom a session belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// The clients with this key.
    Owner(Principal),
    /// Some client without a user's key. A session records no owner below feature level 9, nor does such a client's large
    /// commit.
    Unrecorded,
    /// The partition does not have the session, and never will.
    Absent,
}

/// The encodings of the types that describe access.
pub(super) struct Access;

impl Format<Rights> for Access {
    fn len(&self, _: &Rights) -> usize {
        1
    }
    fn put<B: BufMut>(&self, value: &Rights, out: &mut B) {
        out.put_u8(value.bits());
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Rights, DecodeError> {
        let bits = reader.u8(field)?;
        Some(Rights::from_bits(bits))
            .filter(|rights| rights.bits() == bits)
            .ok_or(DecodeError::Invalid(field))
    }
}

impl Format<UserKey> for Access {
    fn len(&self, _: &UserKey) -> usize {
        size_of::<UserKey>()
    }
    fn put<B: BufMut>(&self, value: &UserKey, out: &mut B) {
        out.put_slice(&value.0);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<UserKey, DecodeError> {
        reader.array(field).map(UserKey::new)
    }
}

impl Format<Database> for Access {
    fn len(&self, _: &Database) -> usize {
        1
    }
    fn put<B: BufMut>(&self, value: &Database, out: &mut B) {
        out.put_u8(value.number());
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Database, DecodeError> {
        Database::new(reader.u8(field)?).ok_or(DecodeError::Invalid(field))
    }
}

/// Two bytes with one bit for each database. An empty set is invalid, since a users file could not express it.
impl Encode for Databases {
    fn encode<B: BufMut>(&self, out: &mut B) {
        Fixed.put(&self.0, out);
    }
}

impl Decode for Databases {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Some(Fixed.get(reader, "Databases")?)
            .filter(|bits| *bits != 0)
            .map(Self)
            .ok_or(DecodeError::Invalid("Databases"))
    }
}

tagged!(Principal { 1 => Shared(rights: Access), 2 => User(key: Access) });
record!(Caller { principal: Plain, database: Maybe(Access) });
tagged!(Ownership { 1 => Owner(owner: Plain), 2 => Unrecorded, 3 => Absent });
tagged!(Denial {
    1 => Rights(rights: Access),
    2 => Database(database: Access),
    3 => Prefix(name: Blob(KEY_LIMIT)),
    4 => AllKeys,
    5 => Session,
});
