//! Bulk loading: builds a tree with full leaves from sorted records, without searches or splits.
//!
//! A *run* holds the records of one key range. Runs are filled independently, over one heap, and joined at the end.

use haystack_wire::ids::Version;

use super::heap::Address;
use super::inner::Inner;
use super::leaf::Leaf;
use super::slab::Slab;
use super::{Contents, Heap, Node, Tree, common};

/// [`Tree::dividers`] cuts between leaves only if the parts then have at least about this many bytes.
const PART_BYTES: u64 = 256 << 10;

/// A node with its lower key bound; `None` for the first node.
type Placed = (Option<Box<[u8]>>, Node);

/// The leaves being built for one key range.
#[derive(Debug)]
pub(crate) struct Run {
    /// The lower key bound of the leaf being filled.
    low: Option<Box<[u8]>>,
    /// The records of the leaf being filled.
    filling: Vec<Address>,
    nodes: Vec<Placed>,
    len: u64,
    bytes: u64,
    ended: bool,
}

/// A key did not come in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Disorder;

impl Run {
    /// Starts a run at the key `low`, or at the start of the key space if `None`.
    pub(crate) fn new(low: Option<&[u8]>) -> Self {
        Self {
            low: low.map(Into::into),
            filling: Vec::new(),
            nodes: Vec::new(),
            len: 0,
            bytes: 0,
            ended: false,
        }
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
        let last = self.filling.last().map(|address| heap.record(*address).key);
        let late = match last {
            Some(last) => key <= last,
            // The current leaf is empty only before the run's first record.
            None => self.low.as_deref().is_some_and(|low| key < low),
        };
        if late || self.ended {
            return Err(Disorder);
        }
        if let Some(last) = last
            && self.filling.len() + 1 == heap.shape.slots
        {
            let separator: Box<[u8]> = key[..=common(last, key)].into();
            self.close_leaf(heap, Some(&separator));
            self.low = Some(separator);
        }
        self.filling.push(heap.store(None, key, version, contents));
        self.len += 1;
        self.bytes += (key.len() + contents.value().len()) as u64;
        Ok(())
    }

    fn close_leaf(&mut self, heap: &Heap, high: Option<&[u8]>) {
        let leaf = Leaf::of(&self.filling, (self.low.as_deref(), high), heap);
        self.filling.clear();
        self.nodes.push((self.low.take(), Node::Leaf(leaf)));
    }

    /// Ends the run at the exclusive bound `high`, or unbounded if `None`. Idempotent.
    pub(crate) fn end(&mut self, heap: &Heap, high: Option<&[u8]>) {
        if self.ended {
            return;
        }
        self.ended = true;
        self.close_leaf(heap, high);
        self.filling = Vec::new();
        self.nodes = level(core::mem::take(&mut self.nodes), high, heap.shape.fanout);
    }

    /// The number of records pushed.
    pub(crate) const fn len(&self) -> u64 {
        self.len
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
        let next = nodes.peek().and_then(|(low, _)| low.as_deref());
        let inner = Inner::over(separators, children, (low.as_deref(), next.or(high)));
        above.push((low, Node::Inner(Box::new(inner))));
    }
    above
}

impl Tree {
    /// Joins adjacent runs into one tree. Each must end where the next begins.
    pub(crate) fn join(heap: Heap, runs: impl IntoIterator<Item = Run>) -> Self {
        let mut nodes = Vec::new();
        let mut len = 0;
        let mut bytes = 0;
        for mut run in runs {
            run.end(&heap, None);
            len += run.len;
            bytes += run.bytes;
            nodes.append(&mut run.nodes);
        }
        while nodes.len() > 1 {
            nodes = level(nodes, None, heap.shape.fanout);
        }
        let root = nodes.pop().map_or_else(|| Node::Leaf(Leaf::default()), |(_, node)| node);
        let mut tree = Self { len, bytes, ..Self::over(root, heap) };
        tree.hints.grow_for(len);
        tree.root.collapse();
        tree
    }

    /// Keys that divide the map into parts of similar size, at most `most` of them and none longer than `longest`.
    pub(crate) fn dividers(&self, most: usize, longest: usize) -> Vec<&[u8]> {
        let Node::Inner(root) = &self.root else { return Vec::new() };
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
            let wanted = most.min((self.bytes / PART_BYTES) as usize);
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
        keys.retain(|key| key.len() <= longest);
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

    /// Frees about `budget` leaves, large records or chunks of small records. Returns whether more remain.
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
