//! Inner nodes: separators and children.

use haystack_wire::cache::prefetch;

use super::{ByColumn, Fences, Heap, Name, Node, Separator, Split, common, equal_range};
use crate::defrag::Defrag;

/// Bytes of each separator that are cached for searching.
const HEAD: usize = size_of::<u128>();

/// The sixteen bytes of `key` after `skip`, zero-padded, as a number.
fn head(key: &[u8], skip: usize) -> u128 {
    let rest = key.get(skip..).unwrap_or_default();
    match (rest.first_chunk(), key.last_chunk()) {
        (Some(head), _) => u128::from_be_bytes(*head),
        (None, Some(end)) => u128::from_be_bytes(*end).unbounded_shl(8 * (HEAD - rest.len()) as u32),
        (None, None) => {
            let mut head = [0; HEAD];
            head[..rest.len()].copy_from_slice(rest);
            u128::from_be_bytes(head)
        }
    }
}

/// An inner node. Child `i` holds the names from separator `i - 1`, inclusive, to separator `i`, exclusive.
#[derive(Debug)]
pub(super) struct Inner {
    /// Length of the prefix that all separators and all keys in this node's range share. Heads skip it.
    prefix: usize,
    /// A copy of the common prefix. At the tree's edges a key may lack that prefix, so a search compares it first.
    guard: Option<Box<[u8]>>,
    /// Sixteen bytes of each separator after the prefix, so that a search rarely takes a cache miss to read the
    /// separator itself. Fewer bytes would not distinguish sequential keys, which differ only near their end.
    heads: Vec<u128>,
    separators: Vec<Separator>,
    children: Vec<Node>,
    /// The last child written to: a search hint, since keys are often sequential or repeated.
    last: usize,
    /// The number of records in this subtree.
    pub(super) records: ByColumn<u64>,
}

impl Inner {
    fn with_capacity(fanout: usize) -> Self {
        Self {
            prefix: 0,
            guard: None,
            heads: Vec::with_capacity(fanout),
            separators: Vec::with_capacity(fanout),
            children: Vec::with_capacity(fanout + 1),
            last: 0,
            records: [0; _],
        }
    }

    /// A root over two nodes.
    pub(super) fn root(left: Node, separator: Separator, right: Node, fanout: usize) -> Self {
        let mut root = Self::with_capacity(fanout);
        root.separators.push(separator);
        root.children.extend([left, right]);
        root.recount();
        root.index((None, None));
        root
    }

    /// Builds a node from children of equal height and their separators.
    pub(super) fn over(separators: Vec<Separator>, children: Vec<Node>, fences: Fences<'_>) -> Self {
        let heads = Vec::with_capacity(separators.capacity());
        let mut inner = Self { heads, separators, children, ..Self::with_capacity(0) };
        inner.recount();
        inner.index(fences);
        inner
    }

    #[inline]
    pub(super) fn add_records(&mut self, change: ByColumn<u64>) {
        self.records = core::array::from_fn(|column| self.records[column].wrapping_add(change[column]));
    }

    fn recount(&mut self) {
        self.records = core::array::from_fn(|column| self.children().map(|it| it.records()[column]).sum());
    }

    /// All children, in key order.
    pub(super) fn children(&self) -> impl Iterator<Item = &Node> {
        self.children.iter()
    }

    /// The keys between the children.
    pub(super) fn separators(&self) -> impl Iterator<Item = &[u8]> {
        self.separators.iter().map(|separator| &*separator.key)
    }

    /// How many children there are.
    pub(super) fn len(&self) -> usize {
        self.children.len()
    }

    pub(super) fn child(&self, index: usize) -> &Node {
        &self.children[index]
    }

    /// Prefetches the memory that [`Self::find`] reads.
    pub(super) fn prefetch_heads(&self) {
        prefetch(&*self.heads);
        self.guard.as_deref().into_iter().for_each(prefetch);
    }

    /// The child that `name` belongs to.
    pub(super) fn child_for(&mut self, name: Name<'_>) -> &mut Node {
        self.last = self.find(name);
        &mut self.children[self.last]
    }

    /// The child that [`Self::child_for`] has just returned.
    pub(super) fn last_written(&mut self) -> &mut Node {
        &mut self.children[self.last]
    }

    /// That child, and the separator after it.
    #[inline]
    pub(super) fn last_written_and_limit(&self) -> (&Node, Option<&Separator>) {
        (&self.children[self.last], self.separators.get(self.last))
    }

    /// The children, in key order.
    pub(super) fn into_children(self) -> impl Iterator<Item = Node> {
        self.children.into_iter()
    }

    /// Removes and returns the child if this node has exactly one.
    pub(super) fn take_only(&mut self) -> Option<Node> {
        if self.children.len() == 1 { self.children.pop() } else { None }
    }

    /// Continues a pass over the subtree. Returns whether it has finished.
    pub(super) fn defragment(this: &mut Box<Self>, defrag: &mut Defrag) -> bool {
        if !defrag.each(&mut this.children, |defrag, child| child.defragment(defrag)) {
            return false;
        }
        this.separators.iter_mut().for_each(|separator| defrag.boxed(&mut separator.key));
        defrag.list(&mut this.heads);
        defrag.list(&mut this.separators);
        defrag.list(&mut this.children);
        defrag.relocate((&raw const **this).addr(), size_of::<Self>(), || {
            let new = Box::new(core::mem::replace(&mut **this, Self::with_capacity(0)));
            drop(core::mem::replace(this, new));
            (&raw const **this).addr()
        });
        true
    }

    /// Recomputes the common prefix and the key heads, after any change of the separators or fence keys.
    fn index(&mut self, fences: Fences<'_>) {
        (self.prefix, self.guard) = match (fences, &*self.separators) {
            // Every separator fits in its head, so no prefix is needed.
            (_, all) if all.iter().all(|it| it.key.len() <= HEAD) => (0, None),
            ((Some(low), Some(high)), _) => (common(low, high), None),
            (_, all) => {
                let prefix = &all[0].key[..common(&all[0].key, &all[all.len() - 1].key)];
                (prefix.len(), Some(prefix.into()))
            }
        };
        self.heads.clear();
        self.heads.extend(self.separators.iter().map(|it| head(&it.key, self.prefix)));
    }

    /// The index of the child that covers `name`.
    pub(super) fn find(&self, name @ Name { key, .. }: Name<'_>) -> usize {
        if let Some(guard) = &self.guard {
            match key[..key.len().min(guard.len())].cmp(guard) {
                core::cmp::Ordering::Less => return 0,
                core::cmp::Ordering::Greater => return self.separators.len(),
                core::cmp::Ordering::Equal => {}
            }
        }
        let head = head(key, self.prefix);
        // Try the last written child first. The non-short-circuit `&` yields a single branch, which the CPU predicts
        // well even for random keys.
        if let Some((before, after)) = self.heads.split_at_checked(self.last)
            && before.last().is_none_or(|low| *low < head) & after.first().is_none_or(|high| head < *high)
        {
            return self.last;
        }
        let ties = equal_range(&self.heads, |head| *head, &head);
        ties.start + self.separators[ties].partition_point(|separator| separator.name() <= name)
    }

    /// Splits or merges descendants on the path to `name`. Returns a new right sibling if this node splits.
    pub(super) fn rebalance(
        &mut self,
        name: Name<'_>,
        fences: Fences<'_>,
        heap: &Heap,
        has_shrunk: bool,
    ) -> Option<Split> {
        let at = self.find(name);
        let below = Self::fences(&self.separators, at, at, fences);
        if let Some((separator, right)) = self.children[at].rebalance(name, below, heap, has_shrunk) {
            // Recomputing all heads would read every separator, so avoid that while the prefix cannot change.
            let keeps_prefix = self.guard.is_none() && (self.prefix > 0 || separator.key.len() <= HEAD);
            self.heads.insert(at, head(&separator.key, self.prefix));
            self.separators.insert(at, separator);
            self.children.insert(at + 1, right);
            if keeps_prefix && self.len() <= heap.shape.fanout {
                return None;
            }
            return self.split(fences, heap.shape.fanout);
        }
        if has_shrunk {
            self.merge_while_small(at, fences, heap);
        }
        None
    }

    /// The fence keys of the children from `first` to `last` together.
    fn fences<'k>(separators: &'k [Separator], first: usize, last: usize, fences: Fences<'k>) -> Fences<'k> {
        let low = first.checked_sub(1).map(|index| &*separators[index].key);
        (low.or(fences.0), separators.get(last).map(|it| &*it.key).or(fences.1))
    }

    /// Reindexes after a child was added, and splits the node if it exceeds `fanout`.
    fn split(&mut self, fences: Fences<'_>, fanout: usize) -> Option<Split> {
        if self.children.len() <= fanout {
            self.index(fences);
            return None;
        }
        // At the right edge inserts are usually sequential, so keep the left node full.
        let cut = if fences.1.is_none() { self.children.len() - 1 } else { self.children.len() / 2 };
        let mut right = Self::with_capacity(fanout);
        right.children.extend(self.children.drain(cut..));
        right.recount();
        self.recount();
        right.separators.extend(self.separators.drain(cut..));
        let separator = self.separators.pop().expect("a cut node has two children or more");
        self.index((fences.0, Some(&separator.key)));
        right.index((Some(&separator.key), fences.1));
        Some((separator, Node::Inner(Box::new(right))))
    }

    /// Merges child `at` with its siblings for as long as it is small, since a small sibling may never be written to
    /// again.
    fn merge_while_small(&mut self, mut at: usize, fences: Fences<'_>, heap: &Heap) {
        while self.children.get(at).is_some_and(|child| child.small(heap.shape))
            && let Some(merged) = self.merge(at, fences, heap)
        {
            at = merged;
        }
    }

    /// Merges child `at` with a sibling if the result has room to grow. Returns the merged node's index.
    fn merge(&mut self, at: usize, fences: Fences<'_>, heap: &Heap) -> Option<usize> {
        let shape = heap.shape;
        let fits = |left: usize| match (self.children.get(left), self.children.get(left + 1)) {
            (Some(Node::Leaf(a)), Some(Node::Leaf(b))) => a.len() + b.len() <= shape.slots / 4 * 3,
            (Some(Node::Inner(a)), Some(Node::Inner(b))) => a.len() + b.len() <= shape.fanout / 4 * 3,
            _ => false,
        };
        let left = [Some(at), at.checked_sub(1)].into_iter().flatten().find(|left| fits(*left))?;
        let right = self.children.remove(left + 1);
        let separator = self.separators.remove(left);
        match (&mut self.children[left], right) {
            (Node::Leaf(leaf), Node::Leaf(right)) => {
                leaf.absorb(&right, Self::fences(&self.separators, left, left, fences), heap);
            }
            (Node::Inner(inner), Node::Inner(mut right)) => {
                let seam = inner.len();
                inner.add_records(right.records);
                inner.separators.push(separator);
                inner.separators.append(&mut right.separators);
                inner.children.append(&mut right.children);
                let below = Self::fences(&self.separators, left, left, fences);
                inner.index(below);
                // The left node's last child and the right node's first child are now siblings, and may be mergeable
                // too.
                for child in [seam, seam - 1] {
                    inner.merge_while_small(child, below, heap);
                }
            }
            _ => unreachable!("all children of a node are of one kind"),
        }
        self.index(fences);
        Some(left)
    }
}
