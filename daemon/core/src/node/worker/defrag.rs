//! Defragments the records of the local replicas.

use super::Worker;
use crate::group::Machine;
use crate::store::Defrag;

impl Worker {
    /// See [`Node::defragment`](crate::node::Node::defragment).
    pub(in crate::node) fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        defrag.each(self.groups.values_mut(), |defrag, group| match group.machine_mut() {
            Machine::Data(store) => store.defragment(defrag),
            Machine::Directory { .. } => true,
        })
    }
}
