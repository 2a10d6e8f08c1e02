//! The configuration that all nodes share: users, cluster keys and settings (docs/internals/membership.md#shared-configuration).
//!
//! What it sets takes precedence over a host's own files, and everything else comes from those.
//!
//! A key ID has 4 bytes, and a seed has 32. The declarations of the layouts are in `shared/codec.rs`.

mod codec;
mod isolation;
#[cfg(test)]
mod tests;
mod verdict;

use core::fmt;
use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::admin::Status;
use super::caches::{CacheRules, Policy, Scope};
use super::ledger::Ledger;
use super::plan::Settings;
use crate::codec::{DecodeError, decode_whole, encode_whole};
use crate::grant::{Databases, Grant};
use crate::ids::ClusterId;
use crate::keys::{KEY_BYTES, KeyId, KeyRing, Rights, UserKey};
pub(super) use codec::NAMED_SETTINGS;
pub use isolation::{BACKUP_ISOLATION, is_isolated};
pub use verdict::BackupVerdict;

/// The most bytes of an encoded [`SharedConfig`].
pub const SHARED_BYTES_MAX: usize = 1 << 20;
/// The most bytes of a user's name.
pub const USER_NAME_LIMIT: usize = 64;
/// The most keys that a [`Ring`] remembers as retired.
pub const RETIRED_KEYS_MAX: usize = 4096;
/// The most [named settings](Extension::settings).
pub const SETTINGS_LIMIT: usize = 256;
/// The smallest `memory_limit`.
pub const MEMORY_LIMIT_MIN: u64 = 1 << 20;
/// The name of a node's copy in its state directory.
pub const SHARED_FILE: &str = "shared";
const FILE_HEADER: &[u8] = b"haystack-shared-1\n";

/// One version of the shared configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedConfig {
    /// Higher in each later version, and 0 before the first change.
    pub version: u64,
    /// The users that were added, changed or removed, in the order of their names.
    pub users: Vec<UserEntry>,
    /// The cluster keys, once they have been rotated.
    pub ring: Option<Ring>,
    /// The `memory_limit` of every node.
    pub memory_limit: Option<u64>,
    /// The state of the scheduled backups.
    pub backups: Backups,
    /// The parts that a stored copy of feature level 6 lacks.
    pub extension: Extension,
}

/// The named setting that, if it is 0, keeps the cluster from raising its feature level above the previous release's.
pub const AUTO_FINALIZE: &str = "auto_finalize";

/// The part of a [`SharedConfig`] that is empty below feature level 7.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extension {
    /// The cluster that has decided this version.
    pub cluster: Option<ClusterId>,
    /// The settings that differ from their defaults, in the order of their names.
    pub settings: Vec<(String, u64)>,
    /// The record of the scheduled backups.
    pub ledger: Ledger,
    /// The cache rules. `None` until the cluster has had any.
    pub caches: Option<CacheRules>,
    /// The [fingerprint](CacheRules::fingerprint) of the first rules, if they came from a config file. It tells a file that
    /// is merely outdated from one that was edited in vain.
    pub cache_seed: Option<u64>,
    /// The zones that should hold the [roles](super::roles), best first. Empty below feature level 8.
    pub preferred_zones: Vec<String>,
}

/// A user of the Redis port, and of the native protocol if it has a key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct User {
    /// The name for `AUTH`.
    pub name: String,
    /// The hashes of its passwords as a users file spells them: one, or the old and the new one. A removed user has none.
    pub hashes: Vec<String>,
    /// Its rights.
    pub rights: Rights,
    /// The key prefixes that it may access. Without any, it may access all keys.
    pub prefixes: Vec<Bytes>,
    /// The databases that it may access. All of them below feature level 9.
    pub databases: Databases,
    /// Its key for native clients. A users file has none, and neither has a cluster below feature level 9.
    pub key: Option<UserKey>,
    /// Whether its passwords and its key are refused for now. Never in a users file, or below feature level 10.
    pub is_suspended: bool,
}

/// A user of the shared configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserEntry {
    /// The user.
    pub user: User,
    /// The [fingerprint](User::fingerprint) of the user with this name that the files had when the entry was set. It tells
    /// a file that is merely outdated from one that was edited in vain.
    pub replaces: Option<u64>,
}

/// The cluster keys.
#[derive(Clone, PartialEq, Eq)]
pub struct Ring {
    /// The text of a key file. It is empty in a [`Reading`].
    pub text: String,
    /// The rotation in progress.
    pub rotation: Option<Rotation>,
    /// The keys that rotations have removed, oldest first.
    pub retired: Vec<KeyId>,
}

/// A key rotation that has added its new key, but has not removed the old one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Rotation {
    /// The input of [`KeyRing::next_cluster_key`].
    pub seed: [u8; KEY_BYTES],
    /// Whether the new key is primary.
    pub is_promoted: bool,
}

/// The lease of the scheduled backups, and all that feature level 6 records about them. Times are milliseconds since 1970,
/// and 0 means never.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    /// When the latest good backup began.
    pub good_ms: u64,
    /// The host and the path of that backup.
    pub place: String,
    /// When the lack of a newer good backup needs attention.
    pub overdue_ms: u64,
    /// Until when a running backup keeps other hosts from starting one.
    pub lease_ms: u64,
}

/// A change of the shared configuration. It applies only if the part that it replaces is as `expected`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Sets a user, or with `None` leaves it to the files again.
    User {
        /// The user's name.
        name: String,
        /// The present entry.
        expected: Option<UserEntry>,
        /// The new entry.
        new: Option<UserEntry>,
    },
    /// Sets `memory_limit`, or with `None` leaves it to the files again.
    MemoryLimit(Option<u64>),
    /// Replaces the settings in the partition map.
    Settings {
        /// The present settings.
        expected: Settings,
        /// The new settings.
        new: Settings,
    },
    /// Takes the next step of a key rotation: adds a key, makes it primary, or removes the old key.
    Rotate {
        /// The present keys, primary first.
        expected: Vec<KeyId>,
        /// Random bytes. Only the first step uses them.
        seed: [u8; KEY_BYTES],
        /// Whether to go on without the nodes that do not answer, which may cut them off.
        skips_absent: bool,
    },
    /// Replaces the state of the scheduled backups.
    Backups {
        /// The present state.
        expected: Backups,
        /// The new state.
        new: Backups,
    },
    /// Changes nothing. It is done once every node that answers has stored the newest version, and the reply names the
    /// other nodes.
    Confirm,
    /// Sets a named setting, or with `None` gives it its default.
    Setting {
        /// The setting's name.
        name: String,
        /// The new value.
        value: Option<u64>,
    },
    /// Replaces the record of the scheduled backups.
    Ledger {
        /// The present record.
        expected: Ledger,
        /// The new record.
        new: Ledger,
    },
    /// Sets the cache rule of a scope, or with `None` removes it.
    Cache {
        /// The rule's keys.
        scope: Scope,
        /// The new policy.
        policy: Option<Policy>,
    },
    /// Lets a cluster that awaits a restore serve clients without one. It is refused once a restore has begun.
    SkipRestore,
    /// Sets the preferred zones.
    PreferredZones(Vec<String>),
}

/// What a node's own files, variables and flags say about the parts of a [`SharedConfig`], apart from the keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalConfig {
    /// `None` unless the node has a Redis port that requires a login.
    pub users: Option<Vec<User>>,
    /// `None` if the limit is a default.
    pub memory_limit: Option<u64>,
}

/// A node's configuration, as an administrator may see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The newest version that the node knows, without the keys.
    pub shared: SharedConfig,
    /// The node's own configuration.
    pub local: LocalConfig,
    /// The keys that the node accepts, primary first.
    pub keys: Vec<KeyId>,
}

/// What a node tells its linked peers about its copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The node's cluster. Only its members exchange copies.
    pub cluster: Option<ClusterId>,
    /// The version in effect.
    pub version: u64,
    /// The version on disk. It rises only once the node's evictions under earlier rules are applied.
    pub stored: u64,
    /// The keys that the node accepts, primary first.
    pub keys: Vec<KeyId>,
}

/// A message between peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SharedMessage {
    /// Sent on each new link, and after each change.
    Holding(Holding),
    /// Asks for the receiver's copy.
    Pull,
    /// The reply to [`Self::Pull`].
    Copy(Box<SharedConfig>),
}

impl User {
    /// The user of a client that sends no name.
    pub const DEFAULT_NAME: &str = "default";

    /// Why a cluster below [`Feature::SuspendedUsers`](crate::level::Feature::SuspendedUsers) refuses a suspended user.
    pub const SUSPENSION_NEEDS_LEVEL: &str =
        "suspending a user needs feature level 10: upgrade all nodes, and run `haystackctl upgrade finalize`";

    /// Whether `name` may be a user's name.
    ///
    /// # Errors
    /// The rule that it breaks.
    pub fn check_name(name: &str) -> Result<(), String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
        if (1..=USER_NAME_LIMIT).contains(&name.len()) && name.chars().all(is_allowed) {
            return Ok(());
        }
        Err(format!("invalid user name {name:?}: use 1 to {USER_NAME_LIMIT} letters, digits and -_.@"))
    }

    /// Whether its password comes from a host's variable or password file. The hash of such a password differs between
    /// hosts and between starts, so a comparison says nothing.
    pub fn has_host_password(&self) -> bool {
        self.hashes.iter().any(|hash| has_host_salt(hash))
    }

    /// Whether the user is neither removed nor suspended.
    pub const fn may_log_in(&self) -> bool {
        !self.hashes.is_empty() && !self.is_suspended
    }

    /// What the user may do.
    pub fn grant(&self) -> Grant {
        Grant::new(self.rights, self.databases, self.prefixes.clone())
    }

    /// Whether the user has a key, or is confined to some databases.
    pub fn needs_grants(&self) -> bool {
        self.databases != Databases::ALL || self.key.is_some()
    }

    /// A digest of all fields.
    pub fn fingerprint(&self) -> u64 {
        xxh3_64(&encode_whole(self))
    }
}

/// Whether the salt begins with `host`.
fn has_host_salt(hash: &str) -> bool {
    hash.split(':').nth(2).is_some_and(|salt| salt.starts_with("686f7374"))
}

impl UserEntry {
    /// Whether this hash of the entry was taken over from a host's variable or password file.
    pub fn is_from_host(&self, hash: &str) -> bool {
        // Up to release 0.6.0, such a hash had no salt, and only the user that the entry replaced shows its origin.
        let hashes = vec![hash.to_owned()];
        let own =
            User { name: User::DEFAULT_NAME.to_owned(), hashes, rights: Rights::ALL, ..User::default() };
        has_host_salt(hash) || self.replaces == Some(own.fingerprint())
    }
}

impl SharedConfig {
    /// The value of a named setting, unless it has its default.
    pub fn setting(&self, name: &str) -> Option<u64> {
        self.extension.settings.iter().find(|(other, _)| other == name).map(|(_, value)| *value)
    }

    /// The cache rules.
    pub fn caches(&self) -> CacheRules {
        self.extension.caches.clone().unwrap_or_default()
    }

    /// Whether a host's config has cache rules that the cluster has never taken over.
    pub fn ignores_caches(&self, local: &CacheRules) -> bool {
        !local.is_empty()
            && self.extension.caches.as_ref().is_some_and(|rules| rules != local)
            && self.extension.cache_seed != Some(local.fingerprint())
    }

    /// The configuration with an empty [`Extension`].
    #[must_use]
    pub fn without_extension(self) -> Self {
        Self { extension: Extension::default(), ..self }
    }

    /// The entry of a user, which may be that of its removal.
    pub fn entry(&self, name: &str) -> Option<&UserEntry> {
        self.users.binary_search_by(|entry| entry.user.name.as_str().cmp(name)).ok().map(|at| &self.users[at])
    }

    /// The users in effect on a host whose files have the `local` ones, in the order of their names.
    pub fn users_over<'a>(&'a self, local: &'a [User]) -> Vec<&'a User> {
        let all = local.iter().chain(self.users.iter().map(|entry| &entry.user));
        let mut by_name = BTreeMap::new();
        for user in all {
            by_name.insert(&user.name, user);
        }
        by_name.into_values().filter(|user| !user.hashes.is_empty()).collect()
    }

    /// The keys in effect on a host whose key file has the `local` ones.
    ///
    /// A file with a key that no rotation has seen is newer than the shared keys: the operator rotates by hand, or has
    /// given a node the key that it missed. So is a file that has completed an unfinished rotation. Such a file applies
    /// unless it would bring back a retired key.
    pub fn keys_over(&self, local: &KeyRing) -> KeyRing {
        let is_retired = |key| self.ring.as_ref().is_some_and(|ring| ring.retired.contains(&key));
        let added = self.ring.as_ref().and_then(Ring::added_key);
        let has_completed = added.is_some_and(|key| local.cluster_keys().eq([key]));
        let is_newer = (self.lacks_key_of(local) || has_completed) && !local.cluster_keys().any(is_retired);
        match self.ring.as_ref().and_then(Ring::keys) {
            Some(shared) if !local.is_empty() && !is_newer => shared,
            _ => local.clone(),
        }
    }

    fn lacks_key_of(&self, local: &KeyRing) -> bool {
        let Some(ring) = &self.ring else { return true };
        let shared: Vec<KeyId> = ring.keys().iter().flat_map(KeyRing::cluster_keys).collect();
        local.cluster_keys().any(|key| !shared.contains(&key) && !ring.retired.contains(&key))
    }

    /// Whether a host's key file has a new key that is not in effect.
    pub fn ignores_keys(&self, local: &KeyRing) -> bool {
        self.lacks_key_of(local) && self.keys_over(local).cluster_keys().ne(local.cluster_keys())
    }

    /// Whether a host's files have a change of this user that is not in effect.
    pub fn ignores_user(&self, local: &User) -> bool {
        self.entry(&local.name)
            .filter(|_| !local.has_host_password())
            .is_some_and(|it| it.user != *local && it.replaces != Some(local.fingerprint()))
    }

    /// The contents of a node's [`SHARED_FILE`].
    pub fn to_file(&self) -> Vec<u8> {
        let body = encode_whole(self);
        [FILE_HEADER, &xxh3_64(&body).to_be_bytes(), &body].concat()
    }

    /// Reads what [`Self::to_file`] has written.
    ///
    /// # Errors
    /// If the file is damaged, or has another format.
    pub fn from_file(bytes: &[u8]) -> Result<Self, DecodeError> {
        let rest = bytes.strip_prefix(FILE_HEADER).and_then(<[u8]>::split_first_chunk);
        let (checksum, body) = rest.ok_or(DecodeError::Invalid("header"))?;
        if xxh3_64(body) != u64::from_be_bytes(*checksum) {
            return Err(DecodeError::Invalid("checksum"));
        }
        decode_whole(&Bytes::copy_from_slice(body), "shared configuration")
    }

    /// What anyone may know of this version.
    pub fn summary(&self) -> Summary {
        let count =
            |hashes| self.users.iter().filter(|entry| entry.user.hashes.len() == hashes).count() as u64;
        let rotation = self.ring.as_ref().and_then(|ring| ring.rotation);
        Summary {
            users: self.users.len() as u64,
            changing_users: count(2),
            has_keys: self.ring.is_some(),
            rotation_steps: rotation.map_or(0, |rotation| 1 + u64::from(rotation.is_promoted)),
            memory_limit: self.memory_limit,
            backup_good_ms: self.backups.good_ms,
            backup_overdue_ms: self.backups.overdue_ms,
        }
    }
}

impl Ring {
    /// `None` if the text is not that of cluster keys.
    pub fn keys(&self) -> Option<KeyRing> {
        KeyRing::from_file_text(&self.text).ok().filter(KeyRing::is_cluster)
    }

    /// The new key of the rotation in progress.
    fn added_key(&self) -> Option<KeyId> {
        self.keys()?.cluster_keys().nth((!self.rotation?.is_promoted).into())
    }
}

/// The part of a [`SharedConfig`] that a status shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The users that it sets or removes.
    pub users: u64,
    /// The users with two passwords.
    pub changing_users: u64,
    /// Whether it has the cluster keys.
    pub has_keys: bool,
    /// The steps that an unfinished key rotation has taken, of three.
    pub rotation_steps: u64,
    /// See [`SharedConfig::memory_limit`].
    pub memory_limit: Option<u64>,
    /// See [`Backups::good_ms`].
    pub backup_good_ms: u64,
    /// See [`Backups::overdue_ms`].
    pub backup_overdue_ms: u64,
}

impl Summary {
    const COUNTERS: [&str; 7] = [
        "shared.users",
        "shared.changing_users",
        "shared.keys",
        "shared.rotation_steps",
        "shared.memory_limit",
        "shared.backup_good_ms",
        "shared.backup_overdue_ms",
    ];

    /// Entries for [`Status::counters`].
    pub fn to_counters(self) -> impl Iterator<Item = (String, u64)> {
        let values = [
            self.users,
            self.changing_users,
            self.has_keys.into(),
            self.rotation_steps,
            self.memory_limit.unwrap_or(0),
            self.backup_good_ms,
            self.backup_overdue_ms,
        ];
        Self::COUNTERS.map(str::to_owned).into_iter().zip(values)
    }

    /// The summary in a status, or `None` if the daemon's release has no shared configuration.
    pub fn from_status(status: &Status) -> Option<Self> {
        let find = |wanted| status.counters.iter().find(|(name, _)| name == wanted).map(|(_, value)| *value);
        let [users, changing_users, keys, rotation_steps, memory_limit, good_ms, overdue_ms] =
            Self::COUNTERS.map(find);
        Some(Self {
            users: users?,
            changing_users: changing_users?,
            has_keys: keys? > 0,
            rotation_steps: rotation_steps?,
            memory_limit: Some(memory_limit?).filter(|bytes| *bytes > 0),
            backup_good_ms: good_ms?,
            backup_overdue_ms: overdue_ms?,
        })
    }
}

/// Omits the hashes, against which a reader of a log could try passwords.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User")
            .field("name", &self.name)
            .field("hashes", &self.hashes.len())
            .finish_non_exhaustive()
    }
}

/// Omits the keys.
impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring").field("rotation", &self.rotation).finish_non_exhaustive()
    }
}

/// Omits the seed.
impl fmt::Debug for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rotation").field("is_promoted", &self.is_promoted).finish_non_exhaustive()
    }
}
