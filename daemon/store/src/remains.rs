//! Frees discarded records in bounded steps.

use crate::tree;

/// The records of a discarded store. Freeing a gigabyte at once would stall the event loop for tens of milliseconds.
#[derive(Debug)]
pub struct Remains {
    pub(super) nodes: tree::Remains,
    /// The mean size of a record in bytes.
    pub(super) record_size: u64,
    pub(super) bytes: u64,
}

impl Remains {
    /// Returning this many bytes to the kernel takes about as long as freeing one short record.
    const BYTES_PER_RECORD: u64 = 4096;

    pub(super) fn of(trees: impl IntoIterator<Item = tree::Tree>) -> Self {
        let mut bytes = 0;
        let mut len = 0;
        let nodes = tree::Remains::of(trees.into_iter().inspect(|tree| {
            bytes += tree.memory();
            len += tree.size().records;
        }));
        Self { nodes, record_size: bytes / len.max(1), bytes }
    }

    /// The memory that the records took when they were discarded.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Frees about `budget` records or nodes, or fewer if the records are large. True while more is left.
    pub fn free(&mut self, budget: usize) -> bool {
        self.nodes.free(budget.div_ceil(1 + (self.record_size / Self::BYTES_PER_RECORD) as usize))
    }
}
