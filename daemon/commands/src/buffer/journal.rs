//! Lends part of a write buffer to a script interpreter, and takes the script's effects back.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::database::Database;
use serde::{Deserialize, Serialize};

use super::{Cell, Listing, Misses, Needs, Write, WriteBuffer, costs};
use crate::limits::Limits;
use crate::pubsub::{Party, Publication, Topic};

/// In the bulk lane, a script that has missed more keys always runs again. So many guesses are rarely all right, and
/// carrying their effects to the gateway would take about as long as the next run.
const GUESSED_KEYS_MAX: usize = 1024;

/// What one script did to its buffer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Effects {
    writes: Vec<(Bytes, Write)>,
    misses: Misses,
    pub(crate) publications: Vec<(Database, Publication)>,
    /// The channels whose subscribers it has counted.
    pub(crate) asked: BTreeSet<(Topic, Party)>,
    lacks_token: bool,
    is_exhausted: bool,
}

impl Effects {
    pub(crate) fn bytes(&self) -> usize {
        let publications = self.publications.iter().map(|(_, publication)| publication.bytes());
        let asked = self.asked.iter().map(|(channel, _)| channel.weight());
        self.writes
            .iter()
            .map(|(key, write)| key.len() + write.bytes())
            .chain(publications)
            .chain(asked)
            .sum()
    }

    /// The keys that the script changed, including duplicates.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.writes.iter().flat_map(|(key, write)| {
            std::iter::once(key).chain(if let Write::Take(from) = write { Some(from) } else { None })
        })
    }

    pub(crate) fn missed_listings(&self) -> impl Iterator<Item = &Listing> {
        self.misses.listings.iter()
    }

    pub(crate) fn missed(&self) -> &Needs {
        &self.misses.needs
    }
}

impl WriteBuffer {
    /// An empty buffer that records its writes.
    pub(crate) fn journaled(limits: Limits) -> Self {
        Self { journal: Some(Vec::new()), ..Self::new(limits) }
    }

    /// Whether a script uses this buffer.
    pub(crate) const fn is_journaled(&self) -> bool {
        self.journal.is_some()
    }

    /// Copies a key from another buffer, unless this buffer has it. Returns the bytes added.
    pub(crate) fn borrow_key(&mut self, lender: &Self, key: &Bytes) -> usize {
        let Some(cell) = lender.cells.get(key).filter(|_| !self.has(key)) else { return 0 };
        self.cells.insert(key, cell.clone());
        self.has_removed |= lender.has_removed;
        self.read_bytes += size_of::<Cell>() + key.len() + cell.bytes();
        cell.bytes()
    }

    /// The bytes that were [borrowed](Self::borrow_key).
    pub(crate) const fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// Takes the effects since the last call.
    pub(crate) fn take_effects(&mut self) -> Effects {
        if self.limits.policy().runs_long_scripts && self.misses.needs.len() > GUESSED_KEYS_MAX {
            self.journal = None;
            self.outbox.publications = Vec::new();
            self.misses.has_interrupted = true;
        }
        // An exhausted buffer is never committed, so its many writes need not travel.
        if self.is_exhausted() {
            self.journal = None;
            self.outbox.publications = Vec::new();
        }
        Effects {
            writes: self.journal.replace(Vec::new()).unwrap_or_default(),
            misses: std::mem::take(&mut self.misses),
            publications: std::mem::take(&mut self.outbox.publications),
            asked: std::mem::take(&mut self.outbox.asked),
            lacks_token: self.lacks_token,
            is_exhausted: self.is_exhausted(),
        }
    }

    /// Repeats a script's effects in the buffer that it borrowed from.
    pub fn replay(
        &mut self,
        Effects { writes, mut misses, publications, asked, lacks_token, is_exhausted }: Effects,
    ) {
        self.lacks_token |= lacks_token;
        self.misses.has_interrupted |= misses.has_interrupted;
        self.misses.listings.extend(misses.listings);
        // The pass is void, and no write depends on the guessed keys, so they need no cells.
        if misses.needs.len() > GUESSED_KEYS_MAX
            && misses.has_interrupted
            && writes.is_empty()
            && self.misses.is_empty()
        {
            self.misses.count += misses.needs.len() as u64;
            std::mem::swap(&mut self.misses.needs, &mut misses.needs);
        }
        for (key, need) in misses.needs {
            let cell = self.cells.get_or_insert(&key, || Cell::counted_guess(&key, &mut self.meter));
            // The script may have guessed about a key that this buffer has but did not lend.
            self.misses.has_interrupted |= need.is_guess && !cell.is_guess;
            self.misses.count += need.selects.len() as u64;
            self.meter.hold(need.selects.len() * costs::SELECTION);
            self.misses.of(&key).merge(need);
        }
        writes.into_iter().for_each(|(key, write)| self.apply(&key, write));
        publications
            .into_iter()
            .for_each(|(database, publication)| self.add_publication(database, publication));
        self.meter.hold(asked.iter().map(|(channel, _)| channel.weight()).sum());
        self.outbox.asked.extend(asked);
        self.end_command();
        if is_exhausted {
            self.work += self.limits.work() + 1;
        }
    }
}
