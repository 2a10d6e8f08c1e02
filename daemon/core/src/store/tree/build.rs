//! Bulk loading: builds a tree with full leaves from sorted records, without searches or splits.
//!
//! A *run* holds the records of one key range. Runs are filled independently and joined at the end.

use haystack_wire::ids::{GroupId, Version};

use super::inner::Inner;
use super::leaf::{Filling, Leaf};
use super::{Contents, Context, Node, Shape, Tree, common};

/// A node with its lower key bound; `None` for the first node.
type Placed = (Option<Box<[u8]>>, Node);

/// The leaves being built for one key range.
#[derive(Debug)]
pub(in crate::store) struct Run {
    home: GroupId,
    shape: Shape,
    /// The lower key bound of the leaf being filled.
    low: Option<Box<[u8]>>,
    filling: Filling,
    nodes: Vec<Placed>,
    len: u64,
    bytes: u64,
    ended: bool,
}

/// A key did not come in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct Disorder;

impl Run {
    /// Starts a run at the key `low`, or at the start of the key space if `None`.
    pub(in crate::store) fn new(home: GroupId, low: Option<&[u8]>) -> Self {
        Self::with_shape(home, Shape::DEFAULT, low)
    }

    pub(super) fn with_shape(home: GroupId, shape: Shape, low: Option<&[u8]>) -> Self {
        Self {
            home,
            shape,
            low: low.map(Into::into),
            filling: Filling::default(),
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
    pub(in crate::store) fn push(
        &mut self,
        key: &[u8],
        version: Version,
        contents: Contents<'_>,
    ) -> Result<(), Disorder> {
        let late = match self.filling.last() {
            Some(last) => key <= last,
            // The current leaf is empty only before the run's first record.
            None => self.low.as_deref().is_some_and(|low| key < low),
        };
        if late || self.ended {
            return Err(Disorder);
        }
        let size = contents.size(key);
        if let Some(last) = self.filling.last()
            && self.filling.is_full(size, self.shape)
        {
            let separator: Box<[u8]> = key[..=common(last, key)].into();
            self.close_leaf(Some(&separator));
            self.low = Some(separator);
        }
        self.filling.push(key, version, contents, self.home, self.shape);
        self.len += 1;
        self.bytes += size as u64;
        Ok(())
    }

    fn close_leaf(&mut self, high: Option<&[u8]>) {
        let leaf = self.filling.finish((self.low.as_deref(), high), self.home);
        self.nodes.push((self.low.take(), Node::Leaf(leaf)));
    }

    /// Ends the run at the exclusive bound `high`, or unbounded if `None`. Idempotent.
    pub(in crate::store) fn end(&mut self, high: Option<&[u8]>) {
        if self.ended {
            return;
        }
        self.ended = true;
        self.close_leaf(high);
        self.filling = Filling::default();
        self.nodes = level(core::mem::take(&mut self.nodes), high, self.shape.fanout);
    }

    /// The number of records pushed.
    pub(in crate::store) const fn len(&self) -> u64 {
        self.len
    }
}

/// Builds the next tree level, with as few parent nodes as possible.
fn level(nodes: Vec<Placed>, high: Option<&[u8]>, fanout: usize) -> Vec<Placed> {
    let mut above = Vec::with_capacity(nodes.len().div_ceil(fanout));
    let mut nodes = nodes.into_iter().peekable();
    while let Some((low, first)) = nodes.next() {
        let (mut separators, mut children) = (Vec::with_capacity(fanout), Vec::with_capacity(fanout + 1));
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
    pub(in crate::store) fn join(home: GroupId, runs: impl IntoIterator<Item = Run>) -> Self {
        let mut tree = Self::new(home, Shape::DEFAULT);
        let mut nodes = Vec::new();
        for mut run in runs {
            run.end(None);
            tree.context = Context { shape: run.shape, ..tree.context };
            tree.context.len += run.len;
            tree.context.bytes += run.bytes;
            nodes.append(&mut run.nodes);
        }
        while nodes.len() > 1 {
            nodes = level(nodes, None, tree.context.shape.fanout);
        }
        tree.root = nodes.pop().map_or_else(|| Node::Leaf(Leaf::default()), |(_, node)| node);
        tree.root.collapse();
        tree
    }

    /// Keys that divide the map into parts of similar size, at most `most` of them and none longer than `longest`.
    pub(in crate::store) fn dividers(&self, most: usize, longest: usize) -> Vec<&[u8]> {
        let Node::Inner(root) = &self.root else { return Vec::new() };
        let mut nodes = vec![&**root];
        let mut keys: Vec<&[u8]> = Vec::new();
        loop {
            // Descend one level, but not to the leaves, which are too small to be snapshot parts.
            let below = nodes.iter().flat_map(|node| node.children());
            let below: Option<Vec<&Inner>> = below
                .map(|node| match node {
                    Node::Inner(inner) => Some(&**inner),
                    Node::Leaf(_) => None,
                })
                .collect();
            let Some(below) = below.filter(|below| below.len() <= most) else { break };
            let mut between = keys.into_iter();
            keys = nodes
                .iter()
                .flat_map(|node| node.separators().map(Some).chain([None]))
                .filter_map(|key| key.or_else(|| between.next()))
                .collect();
            nodes = below;
        }
        keys.retain(|key| key.len() <= longest);
        keys
    }
}

/// The nodes of discarded trees, to be freed incrementally.
#[derive(Debug, Default)]
pub(in crate::store) struct Remains(Vec<Node>);

impl Remains {
    pub(in crate::store) fn of(trees: impl IntoIterator<Item = Tree>) -> Self {
        Self(trees.into_iter().map(|tree| tree.root).collect())
    }

    /// Takes the nodes of an unfinished bulk load.
    pub(in crate::store) fn of_runs(runs: impl IntoIterator<Item = Run>) -> Self {
        Self(runs.into_iter().flat_map(|run| run.nodes).map(|(_, node)| node).collect())
    }

    /// Adds more trees to free.
    pub(in crate::store) fn and(mut self, trees: impl IntoIterator<Item = Tree>) -> Self {
        self.0.extend(Self::of(trees).0);
        self
    }

    /// Frees about `budget` records or leaves. Returns whether more remain.
    pub(in crate::store) fn free(&mut self, budget: usize) -> bool {
        let mut left = budget;
        while left > 0 {
            match self.0.pop() {
                None => return false,
                Some(Node::Inner(inner)) => self.0.extend(inner.into_children()),
                // A leaf costs one deallocation for all its packed records, plus one per out-of-line record.
                Some(Node::Leaf(leaf)) => left = left.saturating_sub(1 + leaf.out_of_line()),
            }
        }
        !self.0.is_empty()
    }
}
