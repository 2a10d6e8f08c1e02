//! Finds the *conflicts* of a restore: keys that it kept, although the backup has other contents for them.
//!
//! Without the comparison, the keys of an earlier run or of an intact database would hide the few that matter.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use haystack_client::Connection;
use haystack_status::json;
use haystack_wire::database::Database;
use haystack_wire::message::rows::Type;
use schemars::JsonSchema;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_128;

use crate::collections::reader::{self, ReadError};
use crate::lines::Record;
use crate::migrate::digest::Digest;
use crate::output::{count, quoted_key};
use crate::writer::Outcome;

/// The most conflicts that a message names.
const SHOWN_MAX: usize = 20;
/// The most conflicts that the JSON output names, and the most bytes of their keys.
const NAMED_MAX: usize = 10_000;
const NAMED_BYTES_MAX: usize = 16 << 20;

/// A key as the backup has it. The largest collection sorts first, so that counters and sessions do not hide a queue.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Conflict {
    elements: Reverse<Option<u64>>,
    key: Vec<u8>,
    kind: &'static str,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct ConflictJson {
    /// The database.
    db: u8,
    /// The key.
    key: json::Bytes,
    /// Its type in the backup, or `claims` for a queue of which the backup has only claimed jobs.
    r#type: &'static str,
    /// The number of its elements in the backup, or null for a string or claims.
    elements: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Conflicts {
    /// The collections that lack their last record, and whether they were kept.
    open: HashMap<Vec<u8>, (Digest, bool)>,
    /// The kept keys that await [`Self::compare`].
    kept: Vec<(Bytes, Digest)>,
    /// The hashes of all conflicting keys.
    all: HashSet<u128>,
    named: BTreeSet<Conflict>,
    named_bytes: usize,
    /// The read that failed. From then on, every kept key counts as a conflict.
    pub(super) unreadable: Option<ReadError>,
}

impl Conflicts {
    /// Notes what became of a record.
    pub(super) fn note(&mut self, record: &Record, outcome: &Outcome) {
        let (mut digest, was_kept) = self.open.remove(&record.key[..]).unwrap_or_default();
        let is_kept = was_kept || *outcome == Outcome::Kept;
        // A client may create the key between two parts of its draft.
        if Database::showing(&record.key).is_some() && (is_kept || *outcome == Outcome::Drafted) {
            digest.add(record);
            if record.is_last() {
                self.kept.push((record.key.clone(), digest));
            } else {
                self.open.insert(record.key.to_vec(), (digest, is_kept));
            }
        }
    }

    /// Notes a kept queue of which the backup has only unacknowledged jobs.
    pub(super) fn note_unacked(&mut self, queue: &[u8]) {
        self.insert(Conflict { elements: Reverse(None), key: queue.to_vec(), kind: "claims" });
    }

    /// Compares the keys that were kept since the last call. No write may be in flight.
    pub(super) fn compare(&mut self, connection: &mut Connection) {
        let mut live = HashMap::<Vec<u8>, Digest>::new();
        if self.unreadable.is_none() {
            let keys = Vec::from_iter(self.kept.iter().map(|(key, _)| key.clone()));
            let read = reader::read(connection, &keys, &mut |record, _| {
                live.entry(record.key.to_vec()).or_default().add(&record);
                Ok(())
            });
            self.unreadable = read.err();
        }
        for (key, saved) in std::mem::take(&mut self.kept) {
            if !live.get(&key[..]).is_some_and(|live| live.has_contents_of(&saved)) {
                self.insert(Conflict {
                    elements: Reverse(saved.kind.map(|_| saved.length)),
                    key: key.to_vec(),
                    kind: saved.kind.map_or("string", Type::name),
                });
            }
        }
    }

    fn insert(&mut self, conflict: Conflict) {
        if self.all.insert(xxh3_128(&conflict.key)) {
            self.named_bytes += conflict.key.len();
            self.named.insert(conflict);
        }
        while (self.named.len() > NAMED_MAX || self.named_bytes > NAMED_BYTES_MAX)
            && let Some(smallest) = self.named.pop_last()
        {
            self.named_bytes -= smallest.key.len();
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.all.contains(&xxh3_128(key))
    }

    pub(super) fn total(&self) -> u64 {
        self.all.len() as u64
    }

    /// The largest conflicts, one per line.
    pub(super) fn to_text(&self) -> String {
        let line = |Conflict { elements, key, kind }: &Conflict| {
            let size = elements.0.map(|it| format!(" with {}", count(it, "element"))).unwrap_or_default();
            format!("  {}: {kind}{size} in the backup", quoted_key(key))
        };
        let more = self.all.len().saturating_sub(SHOWN_MAX);
        let rest = (more > 0).then(|| format!("  and {more} more; --json lists up to {NAMED_MAX}"));
        Vec::from_iter(self.named.iter().take(SHOWN_MAX).map(line).chain(rest)).join("\n")
    }

    pub(super) fn to_json(&self) -> Vec<ConflictJson> {
        let entry = |Conflict { elements, key, kind }: &Conflict| {
            let (db, name) = Database::split(key);
            ConflictJson { db: db.number(), key: json::Bytes::new(name), r#type: kind, elements: elements.0 }
        };
        self.named.iter().map(entry).collect()
    }
}
