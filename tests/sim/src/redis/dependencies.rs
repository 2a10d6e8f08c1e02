//! Transactions and scripts that read and append to lists in several databases, checked for strict serializability.
//!
//! Each unit appends its own ID, so the final lists give the order of the writes.

use super::call::Call;
use super::connection::Connection;
use super::histories::dependencies::Unit;
use super::replies::{ids, number};
use super::{rings, units};
use crate::check::Check;

/// The databases of the lists that are in use at any time.
const DATABASES: [u8; 5] = [0, 0, 1, 0, 2];
/// After this many units, the oldest list is replaced by a new one.
const ROTATION: usize = 24;
/// These lists are read in one round, so this many steps in a million use the longer [rings] instead.
const RING_CHANCE: u32 = 300_000;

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
    while io.think().await {
        if io.dice.chance(RING_CHANCE) {
            rings::work(&mut io).await?;
            continue;
        }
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
