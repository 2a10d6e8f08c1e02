//! A connection's writes of unknown outcome, which its later commands must not overtake.
//!
//! If a write's outcome is unknown after five sixths of the timeout, the gateway fences it with `Resolve`. If that gets
//! no answer either, the reply is `UNCERTAIN`, and the connection keeps the write's ticket.
//!
//! The connection fences that write again before any later write, in whichever partition: the later one may release a lock,
//! or otherwise tell other clients that the first has ended. If the fence gets no answer, the later write fails.
//!
//! A read tells other clients nothing, so it waits only if it could see the uncertain write. A commit has locked its keys
//! outside its primary partition, and reads of those wait for the locks. A forwarded unit may not have locked its keys
//! yet, so the connection also fences it before it reads any of them. If the unit is a script that was expected to span
//! partitions, that holds for all keys. An executor declines any other script that discovers a key outside its partition.

use bytes::Bytes;
use haystack_instrument::mutated;

use crate::connections::work::Work;
use crate::execution::backend::{Backend, UncertainWrite};
use crate::execution::unit::Step;

#[derive(Debug, Default)]
pub(crate) struct UncertainWrites {
    /// At most those of the units that were in flight together.
    writes: Vec<UncertainWrite>,
    /// Whether a script has reached the partition of such a write through an undeclared key.
    pub(crate) blocks_scripts: bool,
}

impl UncertainWrites {
    pub(crate) const fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(crate) fn add(&mut self, uncertain: Option<UncertainWrite>) {
        self.writes.extend(uncertain);
    }

    pub(crate) fn first(&self) -> Option<&UncertainWrite> {
        self.writes.first()
    }

    /// Forgets a write that has been applied, or never will be.
    pub(crate) fn settle(&mut self, id: u64) {
        self.writes.retain(|uncertain| uncertain.id != id);
        self.blocks_scripts &= !self.is_empty();
    }

    pub(crate) fn keys(&self) -> Box<[Bytes]> {
        self.writes.iter().flat_map(UncertainWrite::keys).cloned().collect()
    }

    /// A write of unknown outcome that must be fenced before this work starts.
    pub(crate) fn obstacle(&self, backend: &Backend, work: &Work) -> Option<&UncertainWrite> {
        let group = |key: &Bytes| backend.partition(key);
        self.writes.iter().find(|uncertain| match work {
            // The keys of deferred commands are not known yet.
            Work::Unit(unit, _) if unit.bulk().is_some() => true,
            Work::Unit(unit, _) if unit.writes() && !mutated!(backend, FenceOnlySamePartition) => true,
            Work::Unit(unit, _) => {
                let primary = group(&uncertain.ticket.key);
                let mut is_shared = false;
                unit.for_each_place(|key| is_shared |= group(key) == primary);
                if let Some(reach) = &uncertain.reach {
                    is_shared |= reach.may_stray && unit.steps.iter().any(Step::may_miss);
                    unit.for_each_place(|key| is_shared |= reach.may_stray || reach.keys.contains(key));
                }
                is_shared || self.blocks_scripts && unit.steps.iter().any(Step::may_miss)
            }
            Work::Walk(_) | Work::Change(..) => true,
            Work::Reply(_) | Work::Blocking(_) | Work::Resolve(_) | Work::Map(_) | Work::Libraries(_) => {
                false
            }
        })
    }
}
