//! The partitions that some commands use, which decide whether they may share a commit.

use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::slot::slot_of;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Span<'a> {
    /// The partition of the latest key.
    pub(crate) last: Option<&'a Partition>,
    /// How often a key lay in another partition than the key before it.
    pub(crate) switches: usize,
}

impl<'a> Span<'a> {
    pub(crate) fn add(&mut self, map: &'a PartitionMap, key: &[u8]) {
        let Some(next) = map.partition_of(slot_of(key)) else { return };
        self.switches += usize::from(self.last.replace(next).is_some_and(|last| last.group != next.group));
    }
}
