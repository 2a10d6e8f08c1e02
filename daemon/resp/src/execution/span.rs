//! The partitions that some commands use, which decide whether they may share a commit.

use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::slot::slot_of;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Span<'a> {
    /// The partition of the latest key.
    pub(crate) last: Option<&'a Partition>,
    /// How often a key lay in another partition than the key before it.
    pub(crate) switches: usize,
    /// Whether the partitions have different replicas, so that one can lose its majority while another keeps it.
    pub(crate) can_fail_separately: bool,
}

impl<'a> Span<'a> {
    pub(crate) fn add(&mut self, map: &'a PartitionMap, key: &[u8]) {
        let Some(next) = map.partition_of(slot_of(key)) else { return };
        if let Some(last) = self.last.replace(next).filter(|last| last.group != next.group) {
            self.switches += 1;
            self.can_fail_separately |= last.replicas.len() != next.replicas.len()
                || !last.replicas.iter().all(|node| next.replicas.contains(node));
        }
    }
}
