//! Transactions and scripts that read and append to lists in several databases, checked for strict serializability.
//!
//! Each unit appends its own ID, so the final lists give the order of the writes.

use super::connection::Connection;
use super::replies::{ids, number};
use super::units::{self, Call};
use crate::check::cycles::{Edge, Graph};
use crate::check::{Check, ensure};

/// The databases of the lists that are in use at any time.
const DATABASES: [u8; 5] = [0, 0, 1, 0, 2];
/// After this many units, the oldest list is replaced by a new one.
const ROTATION: usize = 24;

#[derive(Debug)]
struct Unit {
    call: Call,
    /// The numbers of the lists to which the unit appends.
    appends: Vec<usize>,
    /// The lengths that the appends returned, each with its list.
    lengths: Vec<(usize, usize)>,
    reads: Vec<(usize, Vec<usize>)>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    units: Vec<Unit>,
    /// The final lists, once the audit has read them.
    lists: Option<Vec<Vec<usize>>>,
}

/// The commands that select a list's database, and then append an ID or read the list. Names repeat across databases.
fn access(list: usize, append: Option<usize>) -> [String; 2] {
    let database = DATABASES[list % DATABASES.len()];
    let key = format!("d/{}", if database == 0 { list } else { list - list % DATABASES.len() });
    [
        format!("SELECT {database}"),
        append.map_or(format!("LRANGE {key} 0 -1"), |id| format!("RPUSH {key} {id}")),
    ]
}

pub(super) async fn work(mut io: Connection) -> Check {
    io.select(0).await?;
    while io.think().await {
        let id = io.ledger().dependencies.units.len();
        let mut lists: Vec<usize> = (id / ROTATION..).take(DATABASES.len()).collect();
        io.dice.shuffle(&mut lists);
        lists.truncate(io.dice.range(1, 3) as usize);
        let appends: Vec<usize> = lists.iter().copied().filter(|_| io.dice.coin()).collect();
        let lines: Vec<_> =
            lists.iter().flat_map(|list| access(*list, appends.contains(list).then_some(id))).collect();
        let unit = Unit { call: Call::new(io.now()), appends, lengths: Vec::new(), reads: Vec::new() };
        io.ledger().dependencies.units.push(unit);

        let (outcome, replies) = units::run(&mut io, &lines).await?;
        let mut ledger = io.ledger();
        let unit = &mut ledger.dependencies.units[id];
        unit.call.finish(io.now(), outcome);
        for (list, replies) in lists.into_iter().zip(replies.chunks(2)) {
            if unit.appends.contains(&list) {
                unit.lengths.push((list, number(&replies[1])? as usize));
            } else {
                unit.reads.push((list, ids(&replies[1])?));
            }
        }
        if unit.call.is_acknowledged() {
            ledger.count("dependent_units");
        }
    }
    Ok(())
}

pub(super) async fn audit(mut io: Connection) -> Check {
    let count = io.ledger().dependencies.units.len() / ROTATION + DATABASES.len();
    let lines: Vec<_> = (0..count).flat_map(|list| access(list, None)).collect();
    let replies = units::read(&mut io, &lines).await?;
    io.ledger().dependencies.lists =
        Some(replies.chunks(2).map(|pair| ids(&pair[1])).collect::<Result<_, _>>()?);
    Ok(())
}

impl History {
    pub(super) fn check(&self) -> Check {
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
