//! A tree that can be split by slot. It is two trees while the split is prepared.
//!
//! Records are ordered by key but split by slot, so a split touches every leaf and takes seconds per gigabyte. It is
//! therefore prepared incrementally: outgoing records move to a second tree in key order, and a record's key and slot
//! determine which tree holds it. This does not affect the replicated state.

mod displaced;
mod mutations;

use std::collections::BTreeSet;

use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::layout::size::Size;
use haystack_wire::slot::slot_of;

use crate::defrag::Defrag;
use crate::digest::{Digest, KeyHash};
use crate::row_keys::CollectionId;
use crate::tree::{Change, Column, Key, Shape, Stored, Tree};
use displaced::Displaced;

/// Records copied per step before they are removed from the source tree.
const BATCH: usize = 64;
/// Hashing this many bytes costs as much as moving one record.
const COST: usize = 1024;

/// How a key determines its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotRule {
    /// A user's key follows this many bytes.
    UserKeyAt(usize),
    /// The first two bytes are the slot, unless the key is that of a [displaced] collection's row.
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

/// The columns of a key always lie in the same tree.
#[derive(Debug)]
pub(super) struct SplitTree {
    tree: Tree,
    outgoing: Option<Box<Outgoing>>,
    rule: SlotRule,
    displaced: Displaced,
    /// The units of budget spent so far on moving records between the two trees.
    split_work: u64,
}

/// The records that have been moved so far for a prepared split.
#[derive(Debug)]
struct Outgoing {
    /// The first slot of the new group.
    at: Slot,
    tree: Tree,
    /// The digest of the records in `tree`.
    digest: Digest,
    /// Records up to and including this key were moved back, because the split was abandoned.
    from: Option<Box<[u8]>>,
    /// The outgoing records up to and including this key have been moved. `None` once all have been.
    upto: Option<Box<[u8]>>,
    /// The collections whose rows may lie in the wrong tree.
    unsettled: BTreeSet<CollectionId>,
}

impl Outgoing {
    /// Whether the preparation has passed this key, and has not been undone there.
    fn has_passed(&self, key: &[u8]) -> bool {
        self.upto.as_deref().is_none_or(|upto| key <= upto)
            && self.from.as_deref().is_none_or(|from| key > from)
    }
}

impl SplitTree {
    /// An empty tree for the group `home`.
    pub(super) fn new(home: GroupId, shape: Shape) -> Self {
        Self::of(Tree::new(home, shape))
    }

    pub(super) fn with_rule(self, rule: SlotRule) -> Self {
        Self { rule, ..self }
    }

    /// Replaces the records of a new tree with those of a restored tree.
    pub(super) fn fill(&mut self, tree: Tree) {
        self.tree = tree;
    }

    const fn of(tree: Tree) -> Self {
        Self {
            tree,
            outgoing: None,
            rule: SlotRule::UserKeyAt(0),
            displaced: Displaced::new(),
            split_work: 0,
        }
    }

    /// The tree of the records that are not gathered for a split.
    #[inline]
    pub(super) const fn staying(&self) -> &Tree {
        &self.tree
    }

    #[inline]
    pub(super) fn outgoing(&self) -> Option<&Tree> {
        Some(&self.outgoing.as_ref()?.tree)
    }

    /// Whether the outgoing tree has this key, or would get it.
    fn is_outgoing(&self, outgoing: &Outgoing, key: &[u8]) -> bool {
        let belongs = outgoing.has_passed(key) && self.slot(key) >= outgoing.at;
        let other = if belongs { &self.tree } else { &outgoing.tree };
        // A row stays where it is, and a new one goes where it belongs. So writes never add to the rows left to move.
        belongs != (outgoing.is_unsettled(key) && other.main().get(key).is_some())
    }

    /// The tree for `key`.
    #[inline]
    pub(super) fn holding(&self, key: &[u8]) -> &Tree {
        self.outgoing.as_ref().filter(|it| self.is_outgoing(it, key)).map_or(&self.tree, |it| &it.tree)
    }

    pub(super) fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        let outgoing = self.outgoing.as_mut().map(|outgoing| &mut outgoing.tree);
        defrag.each(core::iter::once(&mut self.tree).chain(outgoing), |defrag, tree| tree.defragment(defrag))
    }

    /// Returns the trees, for incremental freeing.
    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        core::iter::once(self.tree).chain(self.outgoing.map(|outgoing| outgoing.tree))
    }

    /// See [`Tree::size`].
    #[inline]
    pub(super) fn size(&self) -> Size {
        self.tree.size() + self.outgoing().map(Tree::size).unwrap_or_default()
    }

    /// See [`Tree::memory`].
    #[inline]
    pub(super) fn memory(&self) -> u64 {
        self.tree.memory() + self.outgoing().map_or(0, Tree::memory)
    }

    /// Changes the tree for `key`. `change` must update the digest.
    #[inline]
    pub(super) fn change<R>(
        &mut self,
        key: &[u8],
        digest: &mut Digest,
        change: impl FnOnce(&mut Tree, &mut Digest) -> R,
    ) -> R {
        let before = *digest;
        let is_outgoing = self.outgoing.as_ref().is_some_and(|it| self.is_outgoing(it, key));
        let (tree, part) = match self.outgoing.as_deref_mut().filter(|_| is_outgoing) {
            Some(outgoing) => (&mut outgoing.tree, Some(&mut outgoing.digest)),
            None => (&mut self.tree, None),
        };
        let answer = change(tree, digest);
        if let Some(part) = part {
            *part = part.with(digest.without(before));
        }
        answer
    }

    /// Removes the records from the key `from` on, for as long as `take` accepts them. It must update the digest, and must accept
    /// only keys of one slot.
    pub(super) fn remove_while(
        &mut self,
        from: &[u8],
        digest: &mut Digest,
        mut take: impl FnMut(&[u8], Stored<'_>, &mut Digest) -> bool,
    ) {
        if self.outgoing.is_none() {
            return self.tree.remove_while(from, |key, stored| take(key, stored, digest));
        }
        // The range may continue in the other tree, so each record is found anew.
        loop {
            let trees = [Some(&self.tree), self.outgoing()].into_iter().flatten();
            let Some(key) = trees.filter_map(|tree| Some(tree.main().iter_from(from).next()?.key)).min()
            else {
                return;
            };
            let is_taken = self.change(&key, digest, |tree, digest| {
                tree.update(Column::Main, &key, |old| {
                    let is_taken = old.is_some_and(|old| take(&key, old, digest));
                    (if is_taken { Change::Remove } else { Change::Keep }, is_taken)
                })
            });
            if !is_taken {
                return;
            }
        }
    }

    /// Moves records of slots `at` and above to the tree for group `new`. Each scanned record and each moved KiB uses
    /// one unit of `budget`. Returns whether all are moved.
    pub(super) fn gather(&mut self, at: Slot, new: GroupId, budget: usize) -> bool {
        let mut left = budget;
        while left > 0 {
            let batch = left.min(BATCH);
            let spent = match &mut self.outgoing {
                Some(outgoing) if outgoing.at != at || outgoing.from.is_some() => self.put_back(batch),
                Some(outgoing) if outgoing.upto.is_some() => self.gather_some(batch),
                Some(outgoing) if outgoing.unsettled.is_empty() => return true,
                Some(_) => self.settle_some(batch),
                None => {
                    let tree = Tree::new(new, self.tree.shape());
                    let digest = Digest::NOTHING;
                    let start: Box<[u8]> = match self.rule {
                        SlotRule::Leading if self.displaced.is_empty() => at.0.to_be_bytes().into(),
                        // Starting after the empty key misses nothing: it has slot 0, which never moves.
                        _ => Box::default(),
                    };
                    let from = None;
                    let upto = Some(start);
                    let unsettled = BTreeSet::new();
                    self.outgoing = Some(Box::new(Outgoing { at, tree, digest, from, upto, unsettled }));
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
            outgoing.at == at
                && outgoing.from.is_none()
                && outgoing.upto.is_none()
                && outgoing.unsettled.is_empty()
        })
    }

    pub(super) fn split_cost(&self) -> u64 {
        self.size().records + self.size().bytes / COST as u64
    }

    pub(super) const fn split_work(&self) -> u64 {
        self.split_work
    }

    /// Moves one batch to the outgoing tree and returns its cost.
    fn gather_some(&mut self, batch: usize) -> usize {
        let Some(mut outgoing) = self.outgoing.take() else { return 0 };
        let mut moved = Vec::new();
        let mut records = self.tree.iter_all(outgoing.upto.as_deref());
        let mut last = Key::new();
        let mut cost = 0;
        outgoing.upto = loop {
            let Some((key, column, stored)) = records.step() else { break None };
            if cost >= batch && key != &*last {
                break Some(last[..].into());
            }
            cost += 1;
            last = Key::from(key);
            if self.slot(key) >= outgoing.at {
                cost += (key.len() + stored.value.len()) / COST;
                outgoing.tree.put(column, key, stored.version, stored.contents());
                outgoing.digest.add_record(KeyHash::new(key), stored.fingerprint(), stored.version);
                moved.push((last.clone(), column));
            }
        };
        drop(records);
        moved.iter().for_each(|(key, column)| self.tree.update(*column, key, |_| (Change::Remove, ())));
        self.outgoing = Some(outgoing);
        cost
    }

    /// Moves one batch of records back to the main tree after an abandoned split, and returns the cost.
    fn put_back(&mut self, batch: usize) -> usize {
        let Some(outgoing) = &mut self.outgoing else { return 0 };
        let mut moved: Vec<(Key, Column)> = Vec::new();
        let mut records = outgoing.tree.iter_all(None);
        let mut cost = 0;
        while let Some((key, column, stored)) = records.step()
            && (cost < batch || moved.last().is_some_and(|(last, _)| key == &**last))
        {
            self.tree.put(column, key, stored.version, stored.contents());
            outgoing.digest.remove_record(KeyHash::new(key), stored.fingerprint(), stored.version);
            moved.push((Key::from(key), column));
            cost += 1 + (key.len() + stored.value.len()) / COST;
        }
        drop(records);
        moved.iter().for_each(|(key, column)| outgoing.tree.update(*column, key, |_| (Change::Remove, ())));
        outgoing.from = moved.last().map(|(key, _)| key[..].into());
        if outgoing.tree.size().records == 0 {
            self.outgoing = None;
        }
        cost
    }

    /// Removes and returns the records of slots `at` and above, with their digest. Instant if the split was prepared.
    pub(super) fn split(&mut self, at: Slot, new: GroupId) -> (Self, Digest) {
        while !self.gather(at, new, usize::MAX) {}
        let outgoing = self.outgoing.take().expect("all are gathered");
        let displaced = self.displaced.extract_if(.., |_, slot| *slot >= at).collect();
        (Self { displaced, rule: self.rule, ..Self::of(outgoing.tree) }, outgoing.digest)
    }
}
