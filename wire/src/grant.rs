//! What a user may do, over either protocol (docs/operations/access.md#users).
//!
//! [`Grant::check_name`] is the one test of a key. The Redis port calls it with a database and a name, and the native
//! protocol reaches it through [`Grant::check`] with a stored key.

use core::fmt;
use core::str::FromStr;

use bytes::Bytes;

use crate::database::{Database, reserved_prefix};
use crate::keys::Rights;

/// Precedes a database in the rights of a users file. A release without databases rejects it as an unknown right, whereas
/// it would take a separate word for a prefix.
const DATABASE_WORD: &str = "db=";

/// A set of databases. The default is all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Databases(pub(crate) u16);

/// A user's rights, and the keys to which they apply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Grant {
    /// The rights.
    #[cfg_attr(feature = "serde", serde(with = "SerdeRights"))]
    pub rights: Rights,
    /// The databases.
    pub databases: Databases,
    /// The prefixes of the names, in each of the databases. They are sorted and do not overlap, and the empty prefix
    /// matches all names.
    pub prefixes: Vec<Bytes>,
}

#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(remote = "Rights")]
struct SerdeRights {
    read: bool,
    write: bool,
    admin: bool,
}

/// What a client lacks for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Denial {
    /// These rights.
    Rights(Rights),
    /// This database.
    Database(Database),
    /// A prefix that covers this name, or all names that begin with it.
    Prefix(Bytes),
    /// A grant of all databases and prefixes: the request is not limited to named keys, or it names an internal key.
    AllKeys,
    /// The key with which the request's session or transaction was opened.
    Session,
}

impl Databases {
    /// Every database.
    pub const ALL: Self = Self(u16::MAX);

    /// The set of one database.
    pub const fn only(database: Database) -> Self {
        Self(1 << database.number())
    }

    /// Whether the sets have a database in common.
    pub const fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Whether the set has this database.
    #[inline]
    pub const fn contains(self, database: Database) -> bool {
        self.0 & 1 << database.number() != 0
    }

    /// The databases, in order.
    pub fn iter(self) -> impl Iterator<Item = Database> {
        Database::all().filter(move |database| self.contains(*database))
    }
}

impl Default for Databases {
    fn default() -> Self {
        Self::ALL
    }
}

/// Reads a list such as `1,2`, or `all`.
impl FromStr for Databases {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "all" {
            return Ok(Self::ALL);
        }
        text.split(',').try_fold(Self(0), |set, word| {
            let database = word.parse::<u8>().ok().and_then(Database::new).ok_or_else(|| {
                format!("invalid database {word:?}: list numbers from 0 to 15, with commas and no spaces")
            })?;
            Ok(Self(set.0 | 1 << database.number()))
        })
    }
}

impl fmt::Display for Databases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL {
            return f.write_str("all");
        }
        f.write_str(&Vec::from_iter(self.iter().map(|database| database.number().to_string())).join(","))
    }
}

impl Grant {
    /// A grant. Without prefixes, it covers all names.
    pub fn new(rights: Rights, databases: Databases, mut prefixes: Vec<Bytes>) -> Self {
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        if prefixes.is_empty() {
            prefixes.push(Bytes::new());
        }
        Self { rights, databases, prefixes }
    }

    /// All rights on all keys.
    pub fn unrestricted() -> Self {
        Self::new(Rights::ALL, Databases::ALL, Vec::new())
    }

    /// Reads rights and databases such as `read,write,db=1,db=2`.
    ///
    /// # Errors
    /// If the list has no right, or an unknown right or database.
    pub fn from_words(text: &str, prefixes: Vec<Bytes>) -> Result<Self, String> {
        let numbers = Vec::from_iter(text.split(',').filter_map(|word| word.strip_prefix(DATABASE_WORD)));
        let rights = Vec::from_iter(text.split(',').filter(|word| !word.starts_with(DATABASE_WORD)));
        let databases = if numbers.is_empty() { Databases::ALL } else { numbers.join(",").parse()? };
        Ok(Self::new(Rights::from_words(&rights.join(","))?, databases, prefixes))
    }

    /// The rights and databases as [`Self::from_words`] reads them.
    pub fn to_words(&self) -> String {
        let listed = self.databases.iter().filter(|_| self.databases != Databases::ALL);
        listed.fold(self.rights.to_words(), |words, it| format!("{words},{DATABASE_WORD}{}", it.number()))
    }

    /// Whether the grant covers every name in its databases.
    pub fn has_all_names(&self) -> bool {
        self.prefixes == [Bytes::new()]
    }

    /// Whether some database or name lies outside the grant.
    pub fn is_confined(&self) -> bool {
        self.databases != Databases::ALL || !self.has_all_names()
    }

    /// Whether the user may flush. A flush deletes only the keys of the grant, so it needs `admin` only if those are all keys.
    pub fn may_flush(&self) -> bool {
        self.rights.write && (self.rights.admin || self.is_confined())
    }

    /// Whether one of the prefixes covers a name.
    #[inline]
    pub fn has_prefix_of(&self, name: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| prefix.is_empty() || name.starts_with(prefix))
    }

    /// Checks a name in a database. If it passes, so do all longer names that begin with it, except reserved ones.
    ///
    /// # Errors
    /// What the grant lacks. Only a refusal allocates.
    #[inline]
    pub fn check_name(&self, database: Database, name: &[u8]) -> Result<(), Denial> {
        if reserved_prefix(name).is_some() {
            Err(Denial::AllKeys)
        } else if !self.databases.contains(database) {
            Err(Denial::Database(database))
        } else if !self.has_prefix_of(name) {
            Err(Denial::Prefix(Bytes::copy_from_slice(name)))
        } else {
            Ok(())
        }
    }

    /// Checks a stored key, and returns its database.
    ///
    /// # Errors
    /// As [`Self::check_name`].
    #[inline]
    pub fn check(&self, key: &[u8]) -> Result<Database, Denial> {
        let (database, name) = Database::split(key);
        self.check_name(database, name).map(|()| database)
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// The most bytes of a name that a message repeats.
        const SHOWN_BYTES_MAX: usize = 128;
        const REMEDY: &str = "`haystackctl user rights` changes that";
        match self {
            Self::Rights(rights) => write!(f, "the user lacks the right `{}`; {REMEDY}", rights.to_words()),
            Self::Database(it) => write!(f, "the user has no access to database {}; {REMEDY}", it.number()),
            Self::Prefix(name) => {
                let shown = String::from_utf8_lossy(&name[..name.len().min(SHOWN_BYTES_MAX)]);
                write!(f, "none of the user's prefixes covers {shown:?}; {REMEDY}")
            }
            Self::AllKeys => write!(f, "this needs a user with all databases and prefixes; {REMEDY}"),
            Self::Session => {
                f.write_str("the session was opened with another key: use that key, or the cluster key")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database(number: u8) -> Database {
        Database::new(number).unwrap()
    }

    #[test]
    fn a_stored_key_needs_its_database_and_a_prefix() {
        let grant = Grant::from_words("read,db=0,db=5", vec!["{".into(), "a/".into(), "a/b".into()]).unwrap();
        let check = |number, name: &'static str| grant.check(&database(number).key(&name.into()));
        assert_eq!(check(5, "a/x"), Ok(database(5)));
        assert_eq!(check(0, "{tag}x"), Ok(database(0)));
        // The stored key begins with `{`, but the name does not.
        assert_eq!(check(5, "x"), Err(Denial::Prefix("x".into())));
        assert_eq!(check(4, "a/x"), Err(Denial::Database(database(4))));
        for reserved in ["{haystack.db", "{haystack.claims.a}x", "{haystack}.script.1"] {
            assert_eq!(
                [check(0, reserved), check(5, reserved)],
                [Err(Denial::AllKeys), Err(Denial::AllKeys)]
            );
        }
    }

    #[test]
    fn words_round_trip_and_a_mistake_never_widens_a_grant() {
        for words in ["read,write", "admin,db=0,db=15"] {
            assert_eq!(Grant::from_words(words, Vec::new()).unwrap().to_words(), words);
        }
        for words in ["db=1", "read,db=", "read,db=16", "read,db=1,2", "read,db=all,db=1", "read,db"] {
            assert!(Grant::from_words(words, Vec::new()).is_err(), "{words}");
        }
        assert_eq!("2,1".parse::<Databases>().unwrap().to_string(), "1,2");
    }
}
