//! Stores the scripts of `SCRIPT LOAD`, up to a limit. Clients load a forgotten script again after `NOSCRIPT`.
//!
//! Each script has a key. One more key, the *index*, lists the scripts from the oldest to the newest, each as its hash and
//! its length in four big-endian bytes. Scripts that the index lacks, such as those of 0.7.0, stay until `SCRIPT FLUSH`.

use bytes::Bytes;
use haystack_wire::database::{Database, SCRIPT_PREFIX};
use haystack_wire::grant::Grant;
use haystack_wire::message::data::Expiry;
use ring::digest::SHA1_OUTPUT_LEN;
use serde::{Deserialize, Serialize};

use super::Hash;
use crate::buffer::WriteBuffer;
use crate::limits::{LOADED_BYTES_MAX, LOADED_SCRIPTS_MAX};
use crate::protocol::Reply;

/// Follows [`SCRIPT_PREFIX`] in the names of a database's own scripts.
const OF_DATABASE: &str = "own.";
const INDEX: &str = "index";
const ENTRY_BYTES: usize = SHA1_OUTPUT_LEN + size_of::<u32>();

/// A set of loaded scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ScriptStore {
    /// The scripts of all databases, as in Redis.
    Shared,
    /// The same below feature level 10, where they have no index and no limit.
    Unindexed,
    /// The scripts of one database.
    Database(Database),
}

fn parse_entry(entry: &[u8; ENTRY_BYTES]) -> (Hash, usize) {
    let [hash @ .., a, b, c, d] = *entry;
    (Hash(hash), u32::from_be_bytes([a, b, c, d]) as usize)
}

impl ScriptStore {
    /// The store of the scripts that a user loads in a database. Only the hash of a source finds it, so users with
    /// different prefixes can share one.
    pub fn of_loads(grant: &Grant, database: Database) -> Self {
        if grant.is_confined() { Self::Database(database) } else { Self::Shared }
    }

    /// The store to which a stored key belongs, if any.
    pub fn of_key(key: &[u8]) -> Option<Self> {
        let (database, name) = Database::split(key);
        let rest = name.strip_prefix(SCRIPT_PREFIX.as_bytes())?;
        Some(if rest.starts_with(OF_DATABASE.as_bytes()) { Self::Database(database) } else { Self::Shared })
    }

    /// Whether a key of some store is its index.
    pub fn is_index(key: &[u8]) -> bool {
        key.ends_with(INDEX.as_bytes())
    }

    /// The store whose keys this one uses.
    #[must_use]
    pub const fn place(self) -> Self {
        if let Self::Unindexed = self { Self::Shared } else { self }
    }

    /// The key of a script.
    pub fn key(self, hash: Hash) -> Bytes {
        self.key_named(&hash.to_string())
    }

    /// The start of all the store's keys.
    pub fn prefix(self) -> Bytes {
        self.key_named("")
    }

    /// The keys that the load of a script reads first.
    pub fn keys_of_load(self, hash: Hash) -> impl Iterator<Item = Bytes> {
        [self.key(hash)].into_iter().chain(self.index_key())
    }

    pub(super) fn has_key(self, key: &[u8]) -> bool {
        Self::of_key(key) == Some(self.place())
    }

    fn index_key(self) -> Option<Bytes> {
        (self != Self::Unindexed).then(|| self.key_named(INDEX))
    }

    fn key_named(self, name: &str) -> Bytes {
        match self {
            Self::Shared | Self::Unindexed => format!("{SCRIPT_PREFIX}{name}").into(),
            Self::Database(database) => database.key(&format!("{SCRIPT_PREFIX}{OF_DATABASE}{name}").into()),
        }
    }

    /// Stores a script unless it is there, and deletes the oldest ones that exceed the limits.
    pub(super) fn add(self, buffer: &mut WriteBuffer, hash: Hash, source: Bytes) -> Result<(), Reply> {
        let key = self.key(hash);
        if buffer.get(&key).is_some_and(|stored| stored.value == source) {
            return Ok(());
        }
        let len = source.len();
        buffer.put(&key, source, Expiry::Never)?;
        let Some(index_key) = self.index_key() else { return Ok(()) };
        let index = buffer.get(&index_key).map(|index| index.value.clone()).unwrap_or_default();
        let mut kept = Vec::from_iter(index.as_chunks().0.iter().map(parse_entry).filter(|it| it.0 != hash));
        let mut bytes = len + kept.iter().map(|(_, len)| len).sum::<usize>();
        // The new script stays whatever its size, since its client is about to call it.
        let mut forgotten = 0;
        while let Some((oldest, len)) = kept.get(forgotten)
            && (bytes > LOADED_BYTES_MAX || kept.len() - forgotten >= LOADED_SCRIPTS_MAX)
        {
            let oldest = self.key(*oldest);
            buffer.require(&oldest, false)?;
            buffer.delete(&oldest);
            bytes -= len;
            forgotten += 1;
        }
        kept.push((hash, len));
        let entries = kept[forgotten..]
            .iter()
            .flat_map(|(hash, len)| hash.0.into_iter().chain((*len as u32).to_be_bytes()));
        buffer.put(&index_key, entries.collect(), Expiry::Never)
    }
}
