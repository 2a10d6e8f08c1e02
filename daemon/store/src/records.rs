//! The records of a store: one tree, or two while a split is prepared.
//!
//! Records are ordered by key but split by slot, so a split touches every leaf and takes seconds per gigabyte. It is
//! therefore prepared incrementally: outgoing records move to a second tree in key order, and a record's key and slot
//! determine which tree holds it. This does not affect the replicated state.

use core::iter::Peekable;

use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::slot::slot_of;

use crate::defrag::Defrag;
use crate::digest::{Digest, KeyHash};
use crate::tree::{Change, Contents, Iter, Lookup, Record, Shape, Tree};

/// Records copied per step before they are removed from the source tree.
const BATCH: usize = 64;
/// Hashing this many bytes costs as much as moving one record.
const COST: usize = 1024;

/// How a key determines its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotRule {
    /// A user's key follows this many bytes.
    UserKeyAt(usize),
    /// The first two bytes are the slot.
    Leading,
    /// The last two bytes are the slot.
    Trailing,
}

impl SlotRule {
    #[inline]
    pub(super) fn slot(self, key: &[u8]) -> Slot {
        match self {
            Self::UserKeyAt(prefix) => slot_of(key.get(prefix..).unwrap_or_default()),
            Self::Leading => Slot(key.first_chunk().map_or(0, |slot| u16::from_be_bytes(*slot))),
            Self::Trailing => Slot(key.last_chunk().map_or(0, |slot| u16::from_be_bytes(*slot))),
        }
    }
}

/// An ordered set of records that can be split by slot.
#[derive(Debug)]
pub(super) struct Records {
    tree: Tree,
    outgoing: Option<Box<Outgoing>>,
    rule: SlotRule,
    /// The units of budget spent so far on moving records between the two trees.
    split_work: u64,
}

/// The records that have been moved so far for a prepared split.
#[derive(Debug)]
struct Outgoing {
    /// The first slot of the new group.
    at: Slot,
    rule: SlotRule,
    tree: Tree,
    /// The digest of the records in `tree`.
    digest: Digest,
    /// Records up to and including this key were moved back, because the split was abandoned.
    from: Option<Box<[u8]>>,
    upto: Upto,
}

/// The progress of split preparation.
#[derive(Debug)]
enum Upto {
    /// The outgoing records up to and including this key have been moved.
    Key(Box<[u8]>),
    End,
}

impl Outgoing {
    fn has(&self, key: &[u8]) -> bool {
        let is_gathered = match &self.upto {
            Upto::Key(upto) => key <= &**upto,
            Upto::End => true,
        };
        is_gathered && self.from.as_deref().is_none_or(|from| key > from) && self.goes(key)
    }

    fn goes(&self, key: &[u8]) -> bool {
        self.rule.slot(key) >= self.at
    }
}

impl Records {
    /// An empty set for the group `home`.
    pub(super) fn new(home: GroupId, shape: Shape) -> Self {
        Self::of(Tree::new(home, shape))
    }

    pub(super) fn with_rule(self, rule: SlotRule) -> Self {
        Self { rule, ..self }
    }

    /// Replaces the records of a new set with those of a restored tree.
    pub(super) fn fill(&mut self, tree: Tree) {
        self.tree = tree;
    }

    const fn of(tree: Tree) -> Self {
        Self { tree, outgoing: None, rule: SlotRule::UserKeyAt(0), split_work: 0 }
    }

    pub(super) fn trees(&self) -> impl Iterator<Item = &Tree> {
        core::iter::once(&self.tree).chain(self.outgoing.as_ref().map(|outgoing| &outgoing.tree))
    }

    pub(super) fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        let outgoing = self.outgoing.as_mut().map(|outgoing| &mut outgoing.tree);
        defrag.each(core::iter::once(&mut self.tree).chain(outgoing), |defrag, tree| tree.defragment(defrag))
    }

    /// Returns the trees, for incremental freeing.
    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        core::iter::once(self.tree).chain(self.outgoing.map(|outgoing| outgoing.tree))
    }

    pub(super) fn len(&self) -> u64 {
        self.tree.len() + self.outgoing.as_ref().map_or(0, |outgoing| outgoing.tree.len())
    }

    /// Bytes of all keys and values.
    pub(super) fn bytes(&self) -> u64 {
        self.tree.bytes() + self.outgoing.as_ref().map_or(0, |outgoing| outgoing.tree.bytes())
    }

    /// The record under `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<Record<'_>> {
        match &self.outgoing {
            Some(outgoing) if outgoing.has(key) => outgoing.tree.get(key),
            _ => self.tree.get(key),
        }
    }

    /// Whether recent writes touched adjacent memory, which is already in the CPU cache.
    pub(super) const fn is_sequential(&self) -> bool {
        self.tree.is_sequential()
    }

    /// Prepares a prefetch. Ignores a split in preparation, which at worst prefetches the wrong memory.
    pub(super) fn lookup<'a>(&'a self, key: &'a [u8]) -> Lookup<'a> {
        self.tree.lookup(key)
    }

    /// Applies the change that `decide` returns for the record under `key`. `decide` must update the digest.
    pub(super) fn update<'v, R>(
        &mut self,
        key: &[u8],
        digest: &mut Digest,
        decide: impl FnOnce(Option<Record<'_>>, &mut Digest) -> (Change<'v>, R),
    ) -> R {
        match &mut self.outgoing {
            Some(outgoing) if outgoing.has(key) => {
                let before = *digest;
                let answer = outgoing.tree.update(key, |old| decide(old, digest));
                outgoing.digest = outgoing.digest.with(digest.without(before));
                answer
            }
            _ => self.tree.update(key, |old| decide(old, digest)),
        }
    }

    /// The records after `after`, or all of them, in key order.
    pub(super) fn iter(&self, after: Option<&[u8]>) -> Walk<'_> {
        let outgoing = self.outgoing.as_ref().map(|outgoing| outgoing.tree.iter(after).peekable());
        Walk { tree: self.tree.iter(after).peekable(), outgoing }
    }

    /// The records from the key `from` on, in key order.
    pub(super) fn iter_from(&self, from: &[u8]) -> Walk<'_> {
        let outgoing = self.outgoing.as_ref().map(|outgoing| outgoing.tree.iter_from(from).peekable());
        Walk { tree: self.tree.iter_from(from).peekable(), outgoing }
    }

    /// The number of records below `key`.
    pub(super) fn rank(&self, key: &[u8]) -> u64 {
        self.trees().map(|tree| tree.rank(key)).sum()
    }

    /// The records from this rank on. Needs [`SlotRule::Leading`], under which the outgoing records are adjacent.
    pub(super) fn iter_at(&self, rank: u64) -> impl Iterator<Item = Record<'_>> {
        let first = if let Some(Outgoing { tree: outgoing, .. }) = self.outgoing.as_deref()
            && let Some(lowest) = outgoing.select(0)
            && let Some(within) = rank.checked_sub(self.tree.rank(lowest.key))
        {
            outgoing.select(within).or_else(|| self.tree.select(rank.checked_sub(outgoing.len())?))
        } else {
            self.tree.select(rank)
        };
        let mut walk = first.map(|first| self.iter_from(first.key));
        core::iter::from_fn(move || walk.as_mut()?.next())
    }

    /// See [`Tree::miscount`].
    pub(super) fn miscount(&mut self, key: &[u8]) {
        self.tree.miscount(key);
    }

    /// The records whose keys start with `prefix` and follow `after`, in key order.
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
        // During split preparation, the larger tree is a good enough sample.
        let outgoing = self
            .outgoing
            .as_ref()
            .map(|outgoing| &outgoing.tree)
            .filter(|outgoing| outgoing.len() > self.tree.len());
        outgoing.unwrap_or(&self.tree).dividers(most, longest)
    }

    /// Moves records of slots `at` and above to the tree for group `new`. Each scanned record and each moved KiB uses
    /// one unit of `budget`. Returns whether all are moved.
    pub(super) fn gather(&mut self, at: Slot, new: GroupId, budget: usize) -> bool {
        let mut left = budget;
        while left > 0 {
            let batch = left.min(BATCH);
            let spent = match &mut self.outgoing {
                Some(outgoing) if outgoing.at != at || outgoing.from.is_some() => self.put_back(batch),
                Some(outgoing) if matches!(outgoing.upto, Upto::End) => return true,
                Some(_) => self.gather_some(batch),
                None => {
                    let shape = self.tree.shape();
                    let tree = Tree::new(new, shape);
                    let digest = Digest::NOTHING;
                    let start: Box<[u8]> = match self.rule {
                        // Starting after the empty key misses nothing: it has slot 0, which never moves.
                        SlotRule::UserKeyAt(_) | SlotRule::Trailing => Box::default(),
                        SlotRule::Leading => at.0.to_be_bytes().into(),
                    };
                    let from = None;
                    let upto = Upto::Key(start);
                    self.outgoing =
                        Some(Box::new(Outgoing { at, rule: self.rule, tree, digest, from, upto }));
                    0
                }
            };
            self.split_work += spent as u64;
            left = left.saturating_sub(spent);
        }
        false
    }

    /// Moves gathered records back, within `budget`. Returns whether all are back.
    pub(super) fn scatter(&mut self, budget: usize) -> bool {
        let mut spent = 0;
        while spent < budget && self.outgoing.is_some() {
            spent += self.put_back((budget - spent).min(BATCH));
        }
        self.split_work += spent as u64;
        self.outgoing.is_none()
    }

    pub(super) fn is_gathered(&self, at: Slot) -> bool {
        self.outgoing.as_ref().is_some_and(|outgoing| {
            outgoing.at == at && outgoing.from.is_none() && matches!(outgoing.upto, Upto::End)
        })
    }

    pub(super) fn split_cost(&self) -> u64 {
        self.len() + self.bytes() / COST as u64
    }

    pub(super) const fn split_work(&self) -> u64 {
        self.split_work
    }

    /// Moves one batch to the outgoing tree and returns its cost.
    fn gather_some(&mut self, batch: usize) -> usize {
        let Some(outgoing) = &mut self.outgoing else { return 0 };
        let Upto::Key(upto) = &outgoing.upto else { return 0 };
        let mut moved = Keys::default();
        let mut last = None;
        let mut cost = 0;
        let after = upto.clone();
        for record in self.tree.iter(Some(&after)) {
            if cost >= batch {
                break;
            }
            cost += 1;
            last = Some(record.key);
            if outgoing.goes(record.key) {
                cost += record.size() / COST;
                outgoing.take(&record);
                moved.push(record.key);
            }
        }
        outgoing.upto = match last {
            Some(last) if cost >= batch => Upto::Key(last.into()),
            _ => Upto::End,
        };
        moved.iter().for_each(|key| self.tree.update(key, |_| (Change::Remove, ())));
        cost
    }

    /// Moves one batch of records back to the main tree after an abandoned split, and returns the cost.
    fn put_back(&mut self, batch: usize) -> usize {
        let Some(outgoing) = &mut self.outgoing else { return 0 };
        let mut moved = Keys::default();
        let mut cost = 0;
        for record in outgoing.tree.iter(None) {
            if cost >= batch {
                break;
            }
            self.tree.put(record.key, record.version, Contents::of(&record));
            outgoing.digest.remove_record(KeyHash::new(record.key), record.fingerprint(), record.version);
            moved.push(record.key);
            cost += 1 + record.size() / COST;
        }
        moved.iter().for_each(|key| outgoing.tree.update(key, |_| (Change::Remove, ())));
        outgoing.from = moved.iter().last().map(Into::into);
        if outgoing.tree.len() == 0 {
            self.outgoing = None;
        }
        cost
    }

    /// Removes and returns the records of slots `at` and above, with their digest. Instant if the split was prepared.
    pub(super) fn split(&mut self, at: Slot, new: GroupId) -> (Self, Digest) {
        while !self.gather(at, new, usize::MAX) {}
        let outgoing = self.outgoing.take().expect("all are gathered");
        (Self::of(outgoing.tree).with_rule(self.rule), outgoing.digest)
    }
}

impl Outgoing {
    fn take(&mut self, record: &Record<'_>) {
        self.tree.put(record.key, record.version, Contents::of(record));
        self.digest.add_record(KeyHash::new(record.key), record.fingerprint(), record.version);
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

/// The records after some key, in key order.
#[derive(Debug)]
pub(super) struct Walk<'a> {
    tree: Peekable<Iter<'a>>,
    outgoing: Option<Peekable<Iter<'a>>>,
}

impl<'a> Iterator for Walk<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        match &mut self.outgoing {
            None => self.tree.next(),
            Some(outgoing) => next_by_key(&mut self.tree, outgoing),
        }
    }
}

/// Merges two iterators over disjoint keys: takes the record with the smaller key.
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
