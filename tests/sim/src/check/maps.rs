//! Checks each node's partition map: there is one map per epoch, and the epoch never decreases.

use haystack_core::node::Node;
use haystack_wire::ids::Epoch;

use super::references::ReferenceLogs;
use super::{Check, ensure};

/// The last map epoch observed on one node.
#[derive(Debug, Default)]
pub(crate) struct MapWatch {
    epoch: Epoch,
}

impl MapWatch {
    /// Checks a node's map after a loop iteration.
    pub(crate) fn check(&mut self, who: &str, node: &Node, references: &ReferenceLogs) -> Check {
        let Some(map) = node.map().filter(|map| map.epoch != self.epoch) else { return Ok(()) };
        ensure!(
            map.epoch > self.epoch,
            Configuration,
            "{who} went back from map epoch {} to {}",
            self.epoch,
            map.epoch
        );
        self.epoch = map.epoch;
        ensure!(
            references.map_of(map.epoch) == Some(map),
            Configuration,
            "{who} has a map of epoch {} that differs from the directory's",
            map.epoch
        );
        Ok(())
    }
}
