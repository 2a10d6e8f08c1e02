//! The records of a store: one tree, or two while a split is prepared.
//!
//! Records lie in the order of keys and split by slot, so that every leaf has some of both halves, and a gigabyte takes
//! seconds to divide. So that is done beforehand, a few records at a time: those that will go are moved into a tree of
//! their own, in the order of keys, and where a record is follows from its key and slot alone. Nothing of this shows in
//! the state.

use core::iter::Peekable;

use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::slot::slot_of;

use super::digest::{Digest, KeyHash};
use super::tree::{Change, Contents, Iter, Lookup, Record, Shape, Tree};

/// Records that are moved before their old places are cleared.
const BATCH: usize = 64;
/// Bytes that cost as much to hash as a record to move.
const COST: usize = 1024;

/// The records.
#[derive(Debug)]
pub(super) struct Records {
    tree: Tree,
    going: Option<Box<Going>>,
    /// Bytes at the start of a key that its slot does not depend on.
    prefix: usize,
}

/// Records that will go, as far as they are gathered.
#[derive(Debug)]
struct Going {
    /// The first slot of those that go.
    at: Slot,
    /// As in [`Records`].
    prefix: usize,
    tree: Tree,
    /// Of the records in the tree.
    digest: Digest,
    /// Up to this key, inclusive, records were put back as another split was asked for.
    from: Option<Box<[u8]>>,
    upto: Upto,
}

/// How far records are gathered.
#[derive(Debug)]
enum Upto {
    /// Up to this key, inclusive.
    Key(Box<[u8]>),
    End,
}

impl Going {
    fn has(&self, key: &[u8]) -> bool {
        let is_gathered = match &self.upto {
            Upto::Key(upto) => key <= &**upto,
            Upto::End => true,
        };
        is_gathered && self.from.as_deref().is_none_or(|from| key > from) && self.goes(key)
    }

    fn goes(&self, key: &[u8]) -> bool {
        slot_of(key.get(self.prefix..).unwrap_or_default()) >= self.at
    }
}

impl Records {
    /// No records of the group `home`.
    pub(super) fn new(home: GroupId, shape: Shape) -> Self {
        Self::of(Tree::new(home, shape))
    }

    /// The same, for keys whose first `prefix` bytes do not count for their slots.
    pub(super) fn with_prefix(self, prefix: usize) -> Self {
        Self { prefix, ..self }
    }

    /// These records.
    pub(super) const fn of(tree: Tree) -> Self {
        Self { tree, going: None, prefix: 0 }
    }

    /// The trees, of no use any more.
    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        core::iter::once(self.tree).chain(self.going.map(|going| going.tree))
    }

    /// How many there are.
    pub(super) fn len(&self) -> u64 {
        self.tree.len() + self.going.as_ref().map_or(0, |going| going.tree.len())
    }

    /// Bytes of all keys and values.
    pub(super) fn bytes(&self) -> u64 {
        self.tree.bytes() + self.going.as_ref().map_or(0, |going| going.tree.bytes())
    }

    /// The record under `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<Record<'_>> {
        match &self.going {
            Some(going) if going.has(key) => going.tree.get(key),
            _ => self.tree.get(key),
        }
    }

    /// Whether writes come in key order, and find their leaves in the cache.
    pub(super) const fn is_sequential(&self) -> bool {
        self.tree.is_sequential()
    }

    /// Ignores a split in preparation, which at worst loads the wrong memory.
    pub(super) fn lookup<'a>(&'a self, key: &'a [u8], value_len: usize) -> Lookup<'a> {
        self.tree.lookup(key, value_len)
    }

    /// Shows the record under `key` to `decide`, which keeps the store's digest in step, and does what it says.
    pub(super) fn update<'v, R>(
        &mut self,
        key: &[u8],
        digest: &mut Digest,
        decide: impl FnOnce(Option<Record<'_>>, &mut Digest) -> (Change<'v>, R),
    ) -> R {
        match &mut self.going {
            Some(going) if going.has(key) => {
                let before = *digest;
                let answer = going.tree.update(key, |old| decide(old, digest));
                going.digest = going.digest.with(digest.without(before));
                answer
            }
            _ => self.tree.update(key, |old| decide(old, digest)),
        }
    }

    /// The records after `after`, or all of them, in the order of keys.
    pub(super) fn iter(&self, after: Option<&[u8]>) -> Walk<'_> {
        let going = self.going.as_ref().map(|going| going.tree.iter(after).peekable());
        Walk { tree: self.tree.iter(after).peekable(), going }
    }

    /// The records from the key `from` on, in the order of keys.
    pub(super) fn iter_from(&self, from: &[u8]) -> Walk<'_> {
        let going = self.going.as_ref().map(|going| going.tree.iter_from(from).peekable());
        Walk { tree: self.tree.iter_from(from).peekable(), going }
    }

    /// The records whose keys start with `prefix` and follow `after`, in the order of keys.
    pub(super) fn range(&self, prefix: &[u8], after: Option<&[u8]>) -> impl Iterator<Item = Record<'_>> {
        let walk = if after.is_some_and(|after| after >= prefix) {
            self.iter(after)
        } else {
            self.iter_from(prefix)
        };
        walk.take_while(move |record| record.key.starts_with(prefix))
    }

    /// Keys that divide the records into parts of similar size, at most `most` of them and none longer than `longest`.
    pub(super) fn dividers(&self, most: usize, longest: usize) -> Vec<&[u8]> {
        // Of the larger one: about half of all records lie in the other.
        let going =
            self.going.as_ref().map(|going| &going.tree).filter(|going| going.len() > self.tree.len());
        going.unwrap_or(&self.tree).dividers(most, longest)
    }

    /// Gathers the records of the slots from `at` on, for the group `new`, as far as `budget` goes: a record costs one,
    /// and one more for each KiB. Returns whether all are gathered.
    pub(super) fn gather(&mut self, at: Slot, new: GroupId, budget: usize) -> bool {
        let mut left = budget;
        while left > 0 {
            let batch = left.min(BATCH);
            let spent = match &mut self.going {
                Some(going) if going.at != at || going.from.is_some() => self.put_back(batch),
                Some(going) if matches!(going.upto, Upto::End) => return true,
                Some(_) => self.gather_some(batch),
                None => {
                    let shape = self.tree.shape();
                    let (tree, digest) = (Tree::new(new, shape), Digest::NOTHING);
                    // After the empty key come all others. It has slot 0 itself, the first of all, which never goes.
                    let (from, upto) = (None, Upto::Key(Box::default()));
                    self.going = Some(Box::new(Going { at, prefix: self.prefix, tree, digest, from, upto }));
                    0
                }
            };
            left = left.saturating_sub(spent);
        }
        false
    }

    /// Gathers a batch and returns what it cost.
    fn gather_some(&mut self, batch: usize) -> usize {
        let Some(going) = &mut self.going else { return 0 };
        let Upto::Key(upto) = &going.upto else { return 0 };
        let (mut moved, mut last, mut seen, mut cost) = (Keys::default(), None, 0, 0);
        let after = upto.clone();
        for record in self.tree.iter(Some(&after)).take(batch) {
            seen += 1;
            cost += 1;
            last = Some(record.key);
            if going.goes(record.key) {
                cost += record.size() / COST;
                going.take(&record);
                moved.push(record.key);
            }
        }
        going.upto = match last {
            Some(last) if seen == batch => Upto::Key(last.into()),
            _ => Upto::End,
        };
        moved.iter().for_each(|key| self.tree.update(key, |_| (Change::Remove, ())));
        cost
    }

    /// Puts a batch back that was gathered for another split, and returns what it cost.
    fn put_back(&mut self, batch: usize) -> usize {
        let Some(going) = &mut self.going else { return 0 };
        let (mut moved, mut cost) = (Keys::default(), 0);
        for record in going.tree.iter(None).take(batch) {
            self.tree.put(record.key, record.version, Contents::of(&record));
            going.digest.remove_record(KeyHash::new(record.key), record.value, record.version);
            moved.push(record.key);
            cost += 1 + record.size() / COST;
        }
        moved.iter().for_each(|key| going.tree.update(key, |_| (Change::Remove, ())));
        going.from = moved.iter().last().map(Into::into);
        if going.tree.len() == 0 {
            self.going = None;
        }
        cost
    }

    /// Takes the records of the slots from `at` on out, for the group `new`, with their digest. Takes no time if they are
    /// gathered.
    pub(super) fn split(&mut self, at: Slot, new: GroupId) -> (Self, Digest) {
        while !self.gather(at, new, usize::MAX) {}
        let going = self.going.take().expect("all are gathered");
        (Self::of(going.tree).with_prefix(self.prefix), going.digest)
    }
}

impl Going {
    fn take(&mut self, record: &Record<'_>) {
        self.tree.put(record.key, record.version, Contents::of(record));
        self.digest.add_record(KeyHash::new(record.key), record.value, record.version);
    }
}

/// Keys, one after another in one piece of memory.
#[derive(Debug, Default)]
struct Keys {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl Keys {
    fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let starts = core::iter::once(0).chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, end)| &self.bytes[start..*end])
    }
}

/// The records after some key, in the order of keys.
#[derive(Debug)]
pub(super) struct Walk<'a> {
    tree: Peekable<Iter<'a>>,
    going: Option<Peekable<Iter<'a>>>,
}

impl<'a> Iterator for Walk<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        match &mut self.going {
            None => self.tree.next(),
            Some(going) => next_by_key(&mut self.tree, going),
        }
    }
}

/// The next record of two walks over distinct keys.
pub(super) fn next_by_key<'a>(
    a: &mut Peekable<impl Iterator<Item = Record<'a>>>,
    b: &mut Peekable<impl Iterator<Item = Record<'a>>>,
) -> Option<Record<'a>> {
    match (a.peek(), b.peek()) {
        (Some(first), Some(second)) if first.key > second.key => b.next(),
        (None, _) => b.next(),
        _ => a.next(),
    }
}
