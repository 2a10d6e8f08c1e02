//! Bulk loading: builds a tree with full leaves from sorted records, without searches or splits.
//!
//! A *run* holds the records of one key range. Runs are filled independently, over one heap, and joined at the end.

use haystack_wire::ids::Version;
use haystack_wire::layout::size::Size;

use super::block::Address;
use super::entry::{Header, Stamp, write_head};
use super::inner::Inner;
use super::leaf::Leaf;
use super::slab::Slab;
use super::{ByColumn, Column, Contents, Heap, Name, Node, Separator, Tree, View, common};

/// [`View::dividers`] cuts between leaves only if the parts then have at least about this many bytes.
const PART_BYTES: u64 = 256 << 10;

/// A node with its lower key bound; `None` for the first node.
type Placed = (Option<Separator>, Node);

/// The leaves being built for one key range of [`Column::Main`].
#[derive(Debug, Default)]
pub(crate) struct Run {
    /// The lower bound of the leaf being filled.
    low: Option<Separator>,
    /// The complete blocks of the leaf being filled.
    filling: Vec<(Address, ByColumn<u8>)>,
    /// The block being filled, the number of its records, and the version of the last one.
    block: Vec<u8>,
    block_records: u8,
    version: Option<Version>,
    last_key: Vec<u8>,
    nodes: Vec<Placed>,
    size: Size,
    ended: bool,
}

/// A key did not come in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Disorder;

impl Run {
    /// Starts a run at the key `low`, or at the start of the key space if `None`.
    pub(crate) fn new(low: Option<&[u8]>) -> Self {
        Self { low: low.map(|key| Separator { key: key.into(), column: Column::Main }), ..Self::default() }
    }

    /// Appends a record.
    ///
    /// # Errors
    /// If its key is not greater than the last, or below the start of the run, or if the run has ended.
    pub(crate) fn push(
        &mut self,
        heap: &mut Heap,
        key: &[u8],
        version: Version,
        contents: Contents<'_>,
    ) -> Result<(), Disorder> {
        let shared = common(&self.last_key, key);
        let is_late = match self.size.records {
            0 => self.low.as_ref().is_some_and(|low| key < &*low.key),
            _ => key.get(shared) <= self.last_key.get(shared),
        };
        if is_late || self.ended {
            return Err(Disorder);
        }
        // Other runs may be filling blocks that the heap does not have yet.
        if !heap.has_origin {
            heap.begin_at(version);
        }
        let name = Name::first(key);
        let value = contents.value();
        let is_large = heap.is_large(name, version, value);
        let stamp = Stamp::after(self.version, version, value.len(), heap.origin);
        let len = self.block.len()
            + Header::new(name.column, shared, key.len() - shared, stamp.len, value.len()).len;
        if is_large || !heap.shape.allows(len, usize::from(self.block_records) + 1, || false) {
            self.close_block(heap);
        }
        if self.block.is_empty() && self.filling.len() + 1 == heap.shape.slots {
            let separator = Separator::before(name, shared);
            self.close_leaf(heap, Some(&separator.key));
            self.low = Some(separator);
        }
        if is_large {
            self.filling.push((heap.store_large(name, version, contents), [1, 0, 0]));
        } else {
            let (shared, stamp) =
                if self.block.is_empty() { (0, Stamp::new(version, heap.origin)) } else { (shared, stamp) };
            write_head(&mut self.block, name.column, (shared, &key[shared..]), &stamp, value.len());
            self.block.extend_from_slice(value);
            self.block_records += 1;
            self.version = Some(version);
        }
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(&key[shared..]);
        self.size += Size::of_record(key.len(), value.len());
        Ok(())
    }

    fn close_block(&mut self, heap: &mut Heap) {
        if !self.block.is_empty() {
            self.filling.push((heap.store(&self.block), [core::mem::take(&mut self.block_records), 0, 0]));
            self.block.clear();
        }
    }

    fn close_leaf(&mut self, heap: &Heap, high: Option<&[u8]>) {
        let leaf = Leaf::of(&self.filling, (self.low.as_ref().map(|low| &*low.key), high), heap);
        self.filling.clear();
        self.nodes.push((self.low.take(), Node::Leaf(leaf)));
    }

    /// Ends the run at the exclusive bound `high`, or unbounded if `None`. Idempotent.
    pub(crate) fn end(&mut self, heap: &mut Heap, high: Option<&[u8]>) {
        if self.ended {
            return;
        }
        self.close_block(heap);
        self.close_leaf(heap, high);
        let nodes = level(core::mem::take(&mut self.nodes), high, heap.shape.fanout);
        *self = Self { nodes, size: self.size, ended: true, ..Self::default() };
    }

    /// The records that were pushed.
    pub(crate) const fn size(&self) -> Size {
        self.size
    }
}

/// Builds the next tree level, with as few parent nodes as possible.
fn level(nodes: Vec<Placed>, high: Option<&[u8]>, fanout: usize) -> Vec<Placed> {
    let mut above = Vec::with_capacity(nodes.len().div_ceil(fanout));
    let mut nodes = nodes.into_iter().peekable();
    while let Some((low, first)) = nodes.next() {
        let mut separators = Vec::with_capacity(fanout);
        let mut children = Vec::with_capacity(fanout + 1);
        children.push(first);
        while children.len() < fanout
            && let Some((separator, node)) = nodes.next()
        {
            separators.push(separator.expect("only the first node of a map has no least key"));
            children.push(node);
        }
        let next = nodes.peek().and_then(|(low, _)| Some(&*low.as_ref()?.key));
        let inner = Inner::over(separators, children, (low.as_ref().map(|low| &*low.key), next.or(high)));
        above.push((low, Node::Inner(Box::new(inner))));
    }
    above
}

impl Tree {
    /// Joins adjacent runs into one tree, and leaves them ended and empty. Each must end where the next begins.
    pub(crate) fn join<'r>(mut heap: Heap, runs: impl IntoIterator<Item = &'r mut Run>) -> Self {
        let mut nodes = Vec::new();
        let mut size = Size::default();
        for run in runs {
            run.end(&mut heap, None);
            size += core::mem::take(&mut run.size);
            nodes.extend(core::mem::take(&mut run.nodes));
        }
        while nodes.len() > 1 {
            nodes = level(nodes, None, heap.shape.fanout);
        }
        let root = nodes.pop().map_or_else(|| Node::Leaf(Leaf::default()), |(_, node)| node);
        let mut tree = Self::over(root, heap);
        tree.sizes[Column::Main as usize] = size;
        tree.hints.grow_for(size.records);
        tree.root.collapse();
        tree
    }
}

impl<'a> View<'a> {
    /// Keys that divide the map into parts of similar size, at most `most` of them and none longer than `longest`.
    pub(crate) fn dividers(self, most: usize, longest: usize) -> Vec<&'a [u8]> {
        let Node::Inner(root) = &self.tree.root else { return Vec::new() };
        let mut nodes = vec![&**root];
        let mut keys: Vec<&[u8]> = Vec::new();
        loop {
            // Descend one level, but not to the leaves, which are usually too small to be snapshot parts.
            let below = nodes.iter().flat_map(|node| node.children());
            let below: Option<Vec<&Inner>> = below
                .map(|node| match node {
                    Node::Inner(inner) => Some(&**inner),
                    Node::Leaf(_) => None,
                })
                .collect();
            let wanted = most.min((self.size().bytes / PART_BYTES) as usize);
            match below {
                Some(below) if below.len() <= most => {
                    keys = separators(&nodes, keys);
                    nodes = below;
                }
                None if 2 * nodes.len() <= wanted => {
                    let all = separators(&nodes, keys);
                    let step = (all.len() + 1).div_ceil(wanted);
                    keys = all.into_iter().skip(step - 1).step_by(step).collect();
                    break;
                }
                _ => break,
            }
        }
        // The columns of one key may lie in several leaves, so separators can repeat a key, and can have the empty one.
        keys.retain(|key| (1..=longest).contains(&key.len()));
        keys.dedup();
        keys
    }
}

/// The keys between all children of adjacent `nodes`, given the keys `between` those nodes.
fn separators<'a>(nodes: &[&'a Inner], between: Vec<&'a [u8]>) -> Vec<&'a [u8]> {
    let mut between = between.into_iter();
    let keys = nodes.iter().flat_map(|node| node.separators().map(Some).chain([None]));
    keys.filter_map(|key| key.or_else(|| between.next())).collect()
}

/// The nodes and records of discarded trees, to be freed incrementally.
#[derive(Debug, Default)]
pub(crate) struct Remains {
    nodes: Vec<Node>,
    slabs: Vec<Slab>,
}

impl Remains {
    pub(crate) fn of(trees: impl IntoIterator<Item = Tree>) -> Self {
        Self::default().and(trees)
    }

    /// Adds the nodes and records of an unfinished bulk load.
    pub(crate) fn and_runs(mut self, heap: Heap, runs: impl IntoIterator<Item = Run>) -> Self {
        self.nodes.extend(runs.into_iter().flat_map(|run| run.nodes).map(|(_, node)| node));
        self.slabs.extend(heap.slabs);
        self
    }

    /// Adds more trees to free.
    pub(crate) fn and(mut self, trees: impl IntoIterator<Item = Tree>) -> Self {
        for tree in trees {
            self.nodes.push(tree.root);
            self.slabs.extend(tree.heap.slabs);
        }
        self
    }

    /// Frees about `budget` leaves, large records or chunks of blocks. Returns whether more remain.
    pub(crate) fn free(&mut self, budget: usize) -> bool {
        let mut left = budget;
        while left > 0 {
            match (self.nodes.pop(), self.slabs.last_mut()) {
                (Some(Node::Inner(inner)), _) => self.nodes.extend(inner.into_children()),
                (Some(Node::Leaf(_)), _) => left -= 1,
                (None, Some(slab)) => match slab.free_some() {
                    Some(cost) => left = left.saturating_sub(cost),
                    None => drop(self.slabs.pop()),
                },
                (None, None) => return false,
            }
        }
        !self.nodes.is_empty() || !self.slabs.is_empty()
    }
}
