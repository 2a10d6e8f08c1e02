//! `KEYS`, `SCAN`, `DBSIZE` and the flushes in scripts and transactions (daemon/resp/src/execution/optimistic/lister.rs).
//!
//! A listing is missed and read like a key. The write buffer then corrects it for its own writes.
//!
//! `OBJECT IDLETIME` is a listing of one key, since its answer is no part of the key's state either.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::database::{Database, reserved_prefix};
use haystack_wire::named_lock;
use serde::{Deserialize, Serialize};

use super::{Cell, WriteBuffer, costs};
use crate::glob;
use crate::protocol::{LimitError, OK, Reply, lowercase, size_of_words};

/// Visiting a key costs as much as comparing this many bytes.
const KEY_STEPS: usize = 128;

/// A command that lists keys, and the keys that its caller may see.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Listing {
    /// The command and its arguments.
    pub words: Vec<Bytes>,
    /// The database to list.
    pub database: Database,
    /// The key prefixes that the caller may see.
    pub prefixes: Vec<Bytes>,
}

/// The result of a listing, without any uncommitted writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Listed {
    /// The result of `KEYS`.
    Names(Vec<Bytes>),
    /// The result of `SCAN`.
    Page {
        /// Where the next page starts.
        cursor: Bytes,
        /// The keys of this page.
        names: Vec<Bytes>,
    },
    /// The result of `DBSIZE`.
    Count(i64),
    /// The result of `OBJECT IDLETIME`.
    IdleSeconds(u64),
    /// An error that Redis has too.
    Error(String),
    /// An exceeded limit.
    Refused(LimitError),
}

/// The listings that an optimistic transaction has read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Listings {
    results: BTreeMap<Listing, Arc<Listed>>,
    /// The memory of the listed names.
    pub bytes: usize,
}

impl Listings {
    /// Stores the result of a listing.
    pub fn insert(&mut self, listing: Listing, listed: Listed) {
        if let Listed::Names(names) | Listed::Page { names, .. } = &listed {
            self.bytes += size_of_words(names);
        }
        self.bytes += listing.bytes();
        self.results.insert(listing, Arc::new(listed));
    }

    /// Drops the idle times of the stored keys that have changed.
    pub fn forget_idle_times(&mut self, has_changed: impl Fn(&[u8]) -> bool) {
        let is_stale = |it: &Listing| it.idle_name().is_some_and(|name| has_changed(&it.database.key(name)));
        self.bytes -=
            self.results.extract_if(.., |it, _| is_stale(it)).map(|(it, _)| it.bytes()).sum::<usize>();
    }

    /// Whether no listing has been read.
    pub fn is_empty(&self) -> bool {
        self.results.is_empty()
    }

    /// If a listing continues a scan, the number of pages that were read with the same options.
    pub fn pages_like(&self, listing: &Listing) -> usize {
        let is_page = |it: &Listing| it.words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"scan"));
        if !is_page(listing) || listing.words.get(1).is_none_or(|cursor| cursor == "0") {
            return 0;
        }
        self.results.keys().filter(|it| is_page(it) && it.words.get(2..) == listing.words.get(2..)).count()
    }
}

impl Listing {
    /// The memory of a stored result, without its names.
    fn bytes(&self) -> usize {
        size_of::<(Self, Listed)>() + size_of_words(&self.words) + size_of_words(&self.prefixes)
    }

    /// The listing for `OBJECT IDLETIME`.
    pub(crate) fn of_idle_time(database: Database, name: &Bytes) -> Self {
        Self { words: vec!["object".into(), "idletime".into(), name.clone()], database, prefixes: Vec::new() }
    }

    /// The key's name, if this is such a listing. It then needs the right to that key, instead of prefixes.
    pub fn idle_name(&self) -> Option<&Bytes> {
        match &self.words[..] {
            [command, verb, name] if command == "object" && verb == "idletime" => Some(name),
            _ => None,
        }
    }

    /// The value of an option of `SCAN`.
    fn option(&self, name: &[u8]) -> Option<&Bytes> {
        let (options, _) = self.words.get(2..)?.as_chunks();
        options.iter().rfind(|[option, _]| option.eq_ignore_ascii_case(name)).map(|[_, value]| value)
    }

    fn covers(&self, name: &[u8]) -> bool {
        reserved_prefix(name).is_none() && self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Whether a key exists, and has the type that the listing asks for.
    fn accepts(&self, cell: &Cell) -> bool {
        let found = cell.entry.as_ref().map(|entry| entry.kind.map_or("string", |kind| kind.name()));
        found.is_some_and(|found| {
            self.option(b"type").is_none_or(|wanted| *lowercase(wanted) == *found.as_bytes())
        })
    }
}

impl WriteBuffer {
    /// Runs `KEYS`, `SCAN`, `DBSIZE` or `OBJECT IDLETIME`.
    pub(crate) fn list(&mut self, listing: &Listing) -> Result<Reply, Reply> {
        let Some(listed) = self.listings.results.get(listing).cloned() else {
            self.misses.list(listing.clone());
            return Err(self.interrupt());
        };
        match &*listed {
            Listed::Error(text) => Err(Reply::error(text.clone())),
            Listed::Refused(error) => Err(error.clone().into()),
            Listed::IdleSeconds(seconds) => {
                // The leader has not heard of the uses in this buffer yet.
                let key = listing.idle_name().map(|name| listing.database.key(name));
                let is_used = key.is_some_and(|key| self.is_written(&key) || self.uses.keys.contains(&key));
                Ok(Reply::count(if is_used { 0 } else { *seconds }))
            }
            Listed::Count(count) => {
                let (created, deleted) = self.changed_names(listing, None)?;
                Ok(Reply::Integer((count + created.len() as i64 - deleted).max(0)))
            }
            Listed::Names(names) => {
                let (created, _) = self.changed_names(listing, listing.words.get(1))?;
                self.corrected(listing, names, created)
            }
            Listed::Page { cursor, names } => {
                // A scan need not return the keys that are created after its first page.
                let created = match &listing.words[1][..] {
                    b"0" => self.changed_names(listing, listing.option(b"match"))?.0,
                    _ => BTreeSet::new(),
                };
                Ok(Reply::Array(vec![Reply::Bulk(cursor.clone()), self.corrected(listing, names, created)?]))
            }
        }
    }

    /// Deletes the listed keys, and all others in their scope that the buffer has. The commands that follow thus find none
    /// of their keys, even if another client has created one since the listing. Named locks stay: the listings omit them.
    pub(crate) fn flush(&mut self, listings: &[Listing]) -> Result<Reply, Reply> {
        // Each key, and whether it is listed.
        let mut keys = BTreeMap::new();
        for listing @ Listing { database, .. } in listings {
            match self.listings.results.get(listing).map(|listed| &**listed) {
                Some(Listed::Names(names)) if !self.meter.has_room(names.len() * costs::GUESSED_KEY) => {}
                Some(Listed::Names(names)) => {
                    keys.extend(names.iter().map(|name| (database.key(name), true)))
                }
                _ => self.misses.list(listing.clone()),
            }
            let prefix = database.key(&Bytes::new());
            let present = self.cells.with_prefix(&prefix).filter(|(_, cell)| cell.entry.is_some());
            for (key, _) in present.filter(|(key, _)| listing.covers(&key[prefix.len()..])) {
                keys.entry(key.clone()).or_insert(false);
            }
        }
        self.spend((keys.len() + self.cells.len()) as u64, 0)?;
        if !self.misses.listings.is_empty() {
            return Err(self.interrupt());
        }
        for (key, is_listed) in keys {
            // An earlier command may have read a lock without its value, which alone tells it from data.
            self.require(&key, !is_listed)?;
            if !self.get(&key).is_some_and(|entry| named_lock::is_owner(&entry.value)) {
                self.delete(&key);
            }
        }
        Ok(OK)
    }

    /// The names that the buffer's writes add to a listing, and the number of its keys that they delete.
    fn changed_names(
        &mut self,
        listing: &Listing,
        pattern: Option<&Bytes>,
    ) -> Result<(BTreeSet<Bytes>, i64), Reply> {
        let pattern = pattern.map_or(&b"*"[..], |pattern| pattern);
        let database = listing.database;
        let start = database.key(&glob::prefix(pattern).into());
        let cells = || self.cells.with_prefix(&start);
        let steps: usize = cells().map(|(key, _)| KEY_STEPS + key.len() * pattern.len().max(1)).sum();
        self.spend(0, steps as u64)?;
        let mut created = BTreeSet::new();
        let mut deleted = 0;
        // A stored key may have changed its type. If it has not, the scan returns it twice, which is allowed.
        let is_by_type = listing.option(b"type").is_some();
        for (key, cell) in self.cells.with_prefix(&start) {
            let name = key.slice(database.prefix().len()..);
            if cell.is_written && glob::matches(pattern, &name) && listing.covers(&name) {
                deleted += i64::from(cell.is_stored && cell.entry.is_none());
                created.extend((listing.accepts(cell) && (!cell.is_stored || is_by_type)).then_some(name));
            }
        }
        Ok((created, deleted))
    }

    /// The created names, and the listed ones except those that the buffer knows to be gone.
    fn corrected(
        &mut self,
        listing: &Listing,
        listed: &[Bytes],
        created: BTreeSet<Bytes>,
    ) -> Result<Reply, Reply> {
        self.spend((listed.len() + created.len()) as u64, size_of_words(listed) as u64)?;
        self.allocate((listed.len() + created.len()) * costs::REPLY_ELEMENT)?;
        let remains = |name: &&Bytes| {
            let cell = self.cells.get(&listing.database.key(name));
            !created.contains(*name) && cell.is_none_or(|cell| cell.is_guess || listing.accepts(cell))
        };
        Ok(Reply::Array(listed.iter().filter(remains).chain(&created).cloned().map(Reply::Bulk).collect()))
    }

    /// Copies another buffer's listings, and the written keys that affect them. Returns the bytes added.
    pub(crate) fn borrow_listings(&mut self, lender: &Self) -> usize {
        if lender.listings.is_empty() {
            return 0;
        }
        self.listings = lender.listings.clone();
        self.read_bytes += lender.listings.bytes;
        let written = lender.cells.iter().filter(|(_, cell)| cell.is_written);
        lender.listings.bytes + written.map(|(key, _)| self.borrow_key(lender, key)).sum::<usize>()
    }
}
