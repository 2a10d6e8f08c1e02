//! A private copy of some keys, on which commands are evaluated.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::data::{Action, Expiry, Item, Op, UNCOMMITTED};
use serde::{Deserialize, Serialize};

use crate::protocol::reply::Reply;

/// Bytes of all values that may be written to one view. This bounds its memory, and the time of repeated appends.
const WRITTEN_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The key's value, or empty if no command needs it.
    pub(crate) value: Bytes,
    pub(crate) ttl_ms: Option<u64>,
    /// The fencing token: the log position of the last write, or `None` if that write is not committed yet.
    pub(crate) token: Option<u64>,
}

impl From<Item> for Entry {
    fn from(item: Item) -> Self {
        let token = (item.version != UNCOMMITTED).then_some(item.version.index.0);
        Self { value: item.value, ttl_ms: item.ttl_ms, token }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Cell {
    entry: Option<Entry>,
    is_written: bool,
    keeps_deadline: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct View {
    cells: BTreeMap<Bytes, Cell>,
    written_bytes: usize,
    writes: u64,
    /// Whether a command has asked for the fencing token of an uncommitted write.
    pub(crate) lacks_token: bool,
}

impl View {
    /// Adds the stored state of a key, unless the view has the key already.
    pub(crate) fn load(&mut self, key: &Bytes, entry: Option<Entry>) {
        self.cells.entry(key.clone()).or_insert(Cell { entry, is_written: false, keeps_deadline: true });
    }

    pub(crate) fn has(&self, key: &Bytes) -> bool {
        self.cells.contains_key(key)
    }

    pub(crate) fn get(&self, key: &Bytes) -> Option<&Entry> {
        self.cells.get(key)?.entry.as_ref()
    }

    pub(crate) fn is_written(&self, key: &Bytes) -> bool {
        self.cells.get(key).is_some_and(|cell| cell.is_written)
    }

    pub(crate) fn put(&mut self, key: &Bytes, value: Bytes, expiry: Expiry) -> Result<(), Reply> {
        self.written_bytes = self.written_bytes.saturating_add(value.len());
        if self.is_exhausted() {
            return Err(Reply::error("ERR the transaction or script writes too much data"));
        }
        self.writes += 1;
        let cell = self.cells.entry(key.clone()).or_default();
        let ttl_ms = match expiry {
            Expiry::Keep => cell.entry.as_ref().and_then(|entry| entry.ttl_ms),
            Expiry::Never => None,
            Expiry::After(ms) => Some(ms),
        };
        let keeps_deadline = cell.keeps_deadline && expiry == Expiry::Keep;
        *cell = Cell { entry: Some(Entry { value, ttl_ms, token: None }), is_written: true, keeps_deadline };
        Ok(())
    }

    /// Returns whether the key existed.
    pub(crate) fn delete(&mut self, key: &Bytes) -> bool {
        let cell = self.cells.get_mut(key).filter(|cell| cell.entry.is_some());
        self.writes += u64::from(cell.is_some());
        cell.map(|cell| *cell = Cell { entry: None, is_written: true, keeps_deadline: false }).is_some()
    }

    pub(crate) const fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    /// The number of changes made to the view so far.
    pub(crate) const fn writes(&self) -> u64 {
        self.writes
    }

    /// Whether a write was refused for its size. The view must not be committed then.
    pub(crate) const fn is_exhausted(&self) -> bool {
        self.written_bytes > WRITTEN_BYTES_MAX
    }

    /// A copy of some keys, in which none counts as written.
    pub(crate) fn part(&self, keys: &[Bytes]) -> Self {
        let mut part = Self::default();
        keys.iter().for_each(|key| part.load(key, self.get(key).cloned()));
        part
    }

    /// Forgets the keys that were not written.
    pub(crate) fn retain_written(&mut self) {
        self.cells.retain(|_, cell| cell.is_written);
    }

    /// Applies the writes to `keys` that were made in a [partial copy](Self::part).
    pub(crate) fn merge(&mut self, mut part: Self, keys: &[Bytes]) {
        self.written_bytes = self.written_bytes.saturating_add(part.written_bytes.min(WRITTEN_BYTES_MAX + 1));
        self.lacks_token |= part.lacks_token;
        for key in keys {
            if let (Some(new), Some(cell)) = (part.cells.remove(key), self.cells.get_mut(key)) {
                self.writes += 1;
                *cell = Cell { keeps_deadline: cell.keeps_deadline && new.keeps_deadline, ..new };
            }
        }
    }

    /// The net changes. A new expiry is written with the value, so that it changes the version.
    pub(crate) fn changes(&self, existed: impl Fn(&Bytes) -> bool) -> Vec<Op> {
        let mut ops = Vec::new();
        for (key, cell) in self.cells.iter().filter(|(_, cell)| cell.is_written) {
            let mut push = |action| ops.push(Op { key: key.clone(), action });
            match &cell.entry {
                Some(Entry { value, ttl_ms, .. }) => {
                    let expiry = if cell.keeps_deadline {
                        Expiry::Keep
                    } else {
                        ttl_ms.map_or(Expiry::Never, Expiry::After)
                    };
                    push(Action::Put { value: value.clone(), expiry });
                }
                None if existed(key) => push(Action::Delete),
                // `WATCH` must notice a key that was created and deleted again.
                None => [Action::Put { value: Bytes::new(), expiry: Expiry::Never }, Action::Delete]
                    .into_iter()
                    .for_each(push),
            }
        }
        ops
    }
}
