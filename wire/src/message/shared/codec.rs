//! The encodings of the shared configuration.

use bytes::BufMut;

use super::{
    Backups, Change, Extension, Holding, LocalConfig, RETIRED_KEYS_MAX, Reading, Ring, Rotation,
    SETTINGS_LIMIT, SharedConfig, SharedMessage, USER_NAME_LIMIT, User, UserEntry,
};
use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::grant::Databases;
use crate::keys::{KEY_BYTES, KeyId, Rights};
use crate::message::MESSAGE_LIMIT;
use crate::message::access::Access;
use crate::message::admin::NAMED_NUMBER;
use crate::message::directory::NAME_LIMIT;
use crate::message::format::{
    Amount, Blob, Boxed, Counter, Fixed, Flag, Format, Many, Maybe, Pair, Plain, Text, extensible, record,
    tagged,
};
use crate::message::limits::{KEY_LIMIT, TEXT_LIMIT};
use crate::message::roles::ZONES;

/// The most bytes of a password's hash, or of a key file with two keys.
const SECRET_LIMIT: usize = 256;
/// Minimum encoded size of a [`User`].
const USER_MIN: usize = 4;
/// Lists of users and prefixes are limited only by their bytes.
const USERS: Many<Plain> = Many::of(MESSAGE_LIMIT, USER_MIN, Plain);
pub(in crate::message) const NAMED_SETTINGS: Many<Pair<Text, Amount>> =
    Many::of(SETTINGS_LIMIT, 2, NAMED_NUMBER);
const HASHES: Many<Text> = Many::of(2, 1, Text(SECRET_LIMIT));
const PREFIXES: Many<Blob> = Many::of(MESSAGE_LIMIT, 1, Blob(KEY_LIMIT));
/// The bit beside a user's rights which says that its databases and its key follow the prefixes.
const HAS_GRANTS: u8 = 8;
/// The bit beside a user's rights for [`User::is_suspended`].
const IS_SUSPENDED: u8 = 16;
const KEY_IDS: Many<Raw> = Many::of(2, size_of::<KeyId>(), Raw);

/// The fixed-width encoding of the types of key files.
struct Raw;

impl Format<KeyId> for Raw {
    fn len(&self, _: &KeyId) -> usize {
        size_of::<KeyId>()
    }
    fn put<B: BufMut>(&self, value: &KeyId, out: &mut B) {
        out.put_u32(value.0);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<KeyId, DecodeError> {
        reader.array(field).map(u32::from_be_bytes).map(KeyId)
    }
}

impl Format<[u8; KEY_BYTES]> for Raw {
    fn len(&self, _: &[u8; KEY_BYTES]) -> usize {
        KEY_BYTES
    }
    fn put<B: BufMut>(&self, value: &[u8; KEY_BYTES], out: &mut B) {
        out.put_slice(value);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<[u8; KEY_BYTES], DecodeError> {
        reader.array(field)
    }
}

/// The byte after the ring announces the memory limit with bit 0, and the extension with bit 1. Without an extension, this
/// gives the encoding of feature level 6.
impl Encode for SharedConfig {
    fn encode<B: BufMut>(&self, out: &mut B) {
        let has_extension = self.extension != Extension::default();
        Counter.put(&self.version, out);
        USERS.put(&self.users, out);
        Maybe(Plain).put(&self.ring, out);
        out.put_u8(u8::from(self.memory_limit.is_some()) | u8::from(has_extension) << 1);
        self.memory_limit.iter().for_each(|bytes| Amount.put(bytes, out));
        self.backups.encode(out);
        if has_extension {
            self.extension.encode(out);
        }
    }
}

impl Decode for SharedConfig {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let version = Counter.get(reader, "SharedConfig.version")?;
        let users = USERS.get(reader, "SharedConfig.users")?;
        let ring = Maybe(Plain).get(reader, "SharedConfig.ring")?;
        let parts @ ..=3 = reader.u8("SharedConfig")? else {
            return Err(DecodeError::Invalid("SharedConfig"));
        };
        let memory_limit =
            (parts & 1 != 0).then(|| Amount.get(reader, "SharedConfig.memory_limit")).transpose()?;
        let backups = Backups::decode(reader)?;
        let extension = if parts & 2 != 0 { Extension::decode(reader)? } else { Extension::default() };
        Ok(Self { version, users, ring, memory_limit, backups, extension })
    }
}

/// A user's rights, and the bits beside them.
fn bits_of(user: &User) -> u8 {
    let has_grants = if user.needs_grants() { HAS_GRANTS } else { 0 };
    let is_suspended = if user.is_suspended { IS_SUSPENDED } else { 0 };
    user.rights.bits() | has_grants | is_suspended
}

impl Encode for User {
    fn encode<B: BufMut>(&self, out: &mut B) {
        Text(USER_NAME_LIMIT).put(&self.name, out);
        HASHES.put(&self.hashes, out);
        out.put_u8(bits_of(self));
        PREFIXES.put(&self.prefixes, out);
        if self.needs_grants() {
            self.databases.encode(out);
            Maybe(Access).put(&self.key, out);
        }
    }
}

impl Decode for User {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let name = Text(USER_NAME_LIMIT).get(reader, "User.name")?;
        let hashes = HASHES.get(reader, "User.hashes")?;
        let bits = reader.u8("User.rights")?;
        let prefixes = PREFIXES.get(reader, "User.prefixes")?;
        let rights = Rights::from_bits(bits);
        let is_suspended = bits & IS_SUSPENDED != 0;
        let mut user = Self { name, hashes, rights, prefixes, is_suspended, ..Self::default() };
        if bits & HAS_GRANTS != 0 {
            user.databases = Databases::decode(reader)?;
            user.key = Maybe(Access).get(reader, "User.key")?;
        }
        if bits == bits_of(&user) { Ok(user) } else { Err(DecodeError::Invalid("User.rights")) }
    }
}

extensible!(Extension {
    1 => cluster: Maybe(Plain),
    2 => settings: NAMED_SETTINGS,
    3 => ledger: Plain,
    4 => caches: Maybe(Plain),
    5 => cache_seed: Maybe(Fixed),
    6 => preferred_zones: ZONES,
});
record!(UserEntry { user: Plain, replaces: Maybe(Fixed) });
record!(Ring {
    text: Text(SECRET_LIMIT),
    rotation: Maybe(Plain),
    retired: Many::of(RETIRED_KEYS_MAX, size_of::<KeyId>(), Raw),
});
record!(Rotation { seed: Raw, is_promoted: Flag });
record!(Backups { good_ms: Amount, place: Text(TEXT_LIMIT), overdue_ms: Amount, lease_ms: Amount });
record!(LocalConfig { users: Maybe(USERS), memory_limit: Maybe(Amount) });
record!(Reading { shared: Plain, local: Plain, keys: KEY_IDS });
record!(Holding { cluster: Maybe(Plain), version: Counter, stored: Counter, keys: KEY_IDS });
tagged!(SharedMessage { 1 => Holding(holding: Plain), 2 => Pull, 3 => Copy(shared: Boxed) });
tagged!(Change {
    1 => User { name: Text(USER_NAME_LIMIT), expected: Maybe(Plain), new: Maybe(Plain) },
    2 => MemoryLimit(bytes: Maybe(Amount)),
    3 => Settings { expected: Plain, new: Plain },
    4 => Rotate { expected: KEY_IDS, seed: Raw, skips_absent: Flag },
    5 => Backups { expected: Plain, new: Plain },
    6 => Confirm,
    7 => Setting { name: Text(NAME_LIMIT), value: Maybe(Amount) },
    8 => Ledger { expected: Plain, new: Plain },
    9 => Cache { scope: Plain, policy: Maybe(Plain) },
    10 => SkipRestore,
    11 => PreferredZones(zones: ZONES),
});
