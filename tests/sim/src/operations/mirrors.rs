//! Native watchers that start from the current state, again and again. They write their keys between the pages.

use bytes::Bytes;
use haystack_client::core::data::{TaskError, Update, Watcher};
use haystack_wire::message::data::{Action, EventKind, Pattern};

use super::Workload::Mixed;
use super::calls::{self, op};
use super::io::{Driver, Io};
use super::mixed;
use crate::check::mirrors::{Mirror, NAMES, PREFIX};
use crate::check::{Check, ensure};

/// Keeps copies of the mirrored keys. `syncs_early` enables the mutation `SyncedBeforeReplay`.
pub(crate) async fn work(mut io: Io, syncs_early: bool) -> Check {
    while io.think().await {
        let page_bytes = io.dice.magnitude(1, 400) as u32;
        let mut watcher =
            Watcher::initial(Pattern::Prefix(PREFIX.into())).with_types().with_page_bytes(page_bytes);
        if syncs_early {
            watcher.mutate_to_sync_before_replay();
        }
        follow(&mut io, Driver::new(watcher)).await?;
    }
    Ok(())
}

/// Follows a watcher until some time after it is synced, or until it loses changes.
async fn follow(io: &mut Io, mut driver: Driver<Watcher>) -> Check {
    let number = io.observed().mirrors.len();
    io.observed().mirrors.push(Mirror::new(PREFIX.into(), io.now()));
    let mut until = u64::MAX;
    while io.is_active() && io.now() < until {
        match driver.machine.poll_update(io.dice.magnitude(1, 8) as usize) {
            Ok(Some(Update::Changes(events))) => {
                for (event, _) in events {
                    let value = if let EventKind::Put(value) = event.kind { Some(value) } else { None };
                    io.observed().mirrors[number].apply(event.key, value);
                }
            }
            Ok(Some(Update::Synced)) => {
                io.observed().mirrors[number].sync()?;
                io.count("mirrors_synced");
                until = io.now() + io.dice.wait(2 * io.mix.think);
            }
            Ok(None) => {
                if io.dice.chance(100_000) {
                    write(io).await?;
                }
                let wakes = io.now() + io.mix.think;
                driver.step(io, wakes).await;
                continue;
            }
            Err(TaskError::HistoryLost) => {
                let may_be_lost = io.mix.has_bulk || io.mix.is_short_of_memory;
                io.observed().mirrors[number].reset_at = (!may_be_lost).then(|| io.now());
                io.count("mirrors_reset");
                break;
            }
            Err(error) => ensure!(false, Watch, "a watch from the current state failed: {error}"),
        }
        io.observed().mirrors[number].look(0);
    }
    Ok(())
}

/// Changes a few keys in one transaction.
async fn write(io: &mut Io) -> Check {
    let mut names = NAMES;
    io.dice.shuffle(&mut names);
    let mut ops = Vec::new();
    for name in &names[..io.dice.range(1, 5) as usize] {
        // Redis clients delete these keys too. The first, unique value tells this transaction from theirs in the log.
        let action = if !ops.is_empty() && io.dice.chance(300_000) {
            Action::Delete
        } else {
            Action::Put { value: io.unique().to_string().into(), expiry: mixed::expiry(&mut io.dice) }
        };
        ops.push(op(&Bytes::from(format!("{PREFIX}{name}")), action));
    }
    io.run(Mixed, calls::all(ops)).await.map(drop)
}
