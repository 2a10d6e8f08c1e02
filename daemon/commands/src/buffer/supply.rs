//! Adds data to a write buffer while a script runs on it (daemon/resp/src/execution/optimistic/demands.rs).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Cell, Draft, Entry, Misses, Needs, Stored, WriteBuffer};
use crate::protocol::Reply;

/// The keys and rows that were read for a suspended script. The default is empty, and makes the script guess.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Supply(Vec<(Bytes, Cell)>);

impl Supply {
    /// Adds the state that was read for a key.
    pub fn add(&mut self, key: &Bytes, entry: Option<Entry>, stored: Option<&Arc<Stored>>, has_value: bool) {
        self.0.push((key.clone(), Cell::read(key, entry, stored, has_value)));
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Cell {
    /// Whether a read of the stored key can add to this cell. It cannot correct a write that has followed a guess.
    fn is_extensible(&self, key: &Bytes) -> bool {
        if self.is_guess {
            return !self.is_written;
        }
        // A cut has renumbered the rows, so a read would not match them.
        let is_stored = |draft: &Draft| draft.origin.as_ref() == Some(key) && draft.cuts.is_empty();
        // The misses of a long string are read between passes, since one read then serves all of them.
        self.lacks_value && !self.is_sparse() || self.draft.as_deref().is_some_and(is_stored)
    }
}

impl WriteBuffer {
    /// Whether nothing is known of this key.
    pub(crate) fn lacks(&self, key: &Bytes) -> bool {
        self.cells.get(key).is_none_or(|cell| cell.is_guess)
    }

    /// Whether a supply of these keys would be of use to this buffer.
    pub(crate) fn can_take(&self, needs: &Needs) -> bool {
        // Rows that are missed without their key belong to a renamed collection, whose old key must not reappear.
        needs
            .iter()
            .all(|(key, need)| self.cells.get(key).map_or(need.is_guess, |cell| cell.is_extensible(key)))
    }

    /// Whether a read would give a borrower of this buffer what it has missed. For a key that was not lent, it would
    /// omit this buffer's writes. For one that was guessed here, it would hide that the guess is still unconfirmed.
    pub fn can_supply(&self, needs: &Needs) -> bool {
        needs
            .iter()
            .all(|(key, need)| self.cells.get(key).is_none_or(|cell| !cell.is_guess && !need.is_guess))
    }

    /// Adds a supply, which must have the same versions as the keys that were read before.
    pub fn take_supply(&mut self, Supply(cells): Supply) {
        for (key, new) in cells {
            self.read_bytes += size_of::<Cell>() + key.len() + new.bytes();
            let cell = self.cells.get_or_insert(&key, Cell::guess);
            if !cell.is_extensible(&key) {
                continue;
            }
            if cell.is_guess {
                *cell = new;
            } else if let (Some(draft), Some(more)) = (&mut cell.draft, new.draft) {
                Arc::make_mut(&mut draft.stored).merge(Arc::unwrap_or_clone(more.stored));
                draft.implied_names = OnceLock::new();
            } else if let (Some(entry), Some(read)) = (&mut cell.entry, new.entry) {
                entry.value = read.value;
                entry.sparse = read.sparse;
                cell.lacks_value = new.lacks_value;
            }
        }
    }

    /// Runs a command again for as long as it misses data without having written, and `read` adds that data.
    pub(crate) fn run_supplied(
        &mut self,
        command: impl Fn(&mut Self) -> Reply,
        mut read: impl FnMut(&mut Self, &Misses) -> bool,
    ) -> Reply {
        let earlier = std::mem::take(&mut self.misses);
        let writes = self.writes;
        let seed = self.seed;
        let work = self.work;
        loop {
            let reply = command(self);
            let missed = std::mem::take(&mut self.misses);
            if missed.needs.is_empty() || self.writes != writes || !read(self, &missed) {
                self.misses = earlier;
                self.misses.merge(missed);
                return reply;
            }
            self.seed = seed;
            self.work = work;
        }
    }
}
