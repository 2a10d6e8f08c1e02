//! The history of transactions on lists, checked for strict serializability.

use crate::check::cycles::{Edge, Graph};
use crate::check::{Check, ensure};
use crate::redis::call::Call;

#[derive(Debug)]
pub(in crate::redis) struct Unit {
    pub(in crate::redis) call: Call,
    /// The numbers of the lists to which the unit appends.
    pub(in crate::redis) appends: Vec<usize>,
    /// The lengths that the appends returned, each with its list.
    pub(in crate::redis) lengths: Vec<(usize, usize)>,
    pub(in crate::redis) reads: Vec<(usize, Vec<usize>)>,
}

#[derive(Debug, Default)]
pub(in crate::redis) struct History {
    pub(in crate::redis) units: Vec<Unit>,
    /// The final lists, once the audit has read them.
    pub(in crate::redis) lists: Option<Vec<Vec<usize>>>,
}

impl History {
    pub(in crate::redis) fn check(&self) -> Check {
        let Some(lists) = &self.lists else { return Ok(()) };
        let mut graph = Graph::new(self.units.len());
        for (list, writers) in lists.iter().enumerate() {
            let foreign = writers.iter().find(|id| !self.units[**id].appends.contains(&list));
            ensure!(
                foreign.is_none(),
                Integrity,
                "list {list} holds {foreign:?}, which belongs to another list"
            );
            writers.windows(2).for_each(|pair| graph.add(pair[0], pair[1], Edge::WriteWrite));
        }
        for (id, unit) in self.units.iter().enumerate() {
            let times = |list: usize| lists[list].iter().filter(|writer| **writer == id).count();
            for list in &unit.appends {
                unit.call.check_effects(unit, times(*list))?;
                ensure!(times(*list) == times(unit.appends[0]), Cycle, "only a part of {unit:?} took effect");
            }
            for (list, len) in &unit.lengths {
                let writers = &lists[*list];
                ensure!(
                    writers.get(len - 1) == Some(&id),
                    Cycle,
                    "list {list} is {writers:?} after {id}: {unit:?}"
                );
            }
            for (list, seen) in &unit.reads {
                let writers = &lists[*list];
                ensure!(writers.starts_with(seen), Cycle, "list {list} held both {seen:?} and {writers:?}");
                seen.last().into_iter().for_each(|writer| graph.add(*writer, id, Edge::WriteRead));
                writers
                    .get(seen.len())
                    .into_iter()
                    .for_each(|writer| graph.add(id, *writer, Edge::ReadWrite));
            }
        }
        graph.add_real_time(
            self.units.iter().enumerate().map(|(id, unit)| (id, unit.call.start, unit.call.end)),
        );
        let cycle =
            graph.cycle().into_iter().map(|(id, edge)| format!("\n  {id}: {:?}\n  {edge:?}", self.units[id]));
        let cycle: String = cycle.collect();
        ensure!(cycle.is_empty(), Cycle, "Redis transactions depend on each other in a cycle:{cycle}");
        Ok(())
    }
}
