//! Requires a healed cluster to back up over long round trips, while transfers run.

use std::cell::Cell;
use std::rc::Rc;

use haystack_client::core::data::BackupError;
use haystack_kit::LinkFault;

use super::workloads::{IDLE_WITHIN, are_users_idle, user_at};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::operations::{backups, bank};
use crate::quorum::{are_all_live, has_leaders};
use crate::scenario::operations::Workload;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// The range of round trips. All are longer than the shortest limit of a hold.
const ROUND_TRIPS: (u64, u64) = (200 * MILLIS, 800 * MILLIS);
/// The default timeout of `haystackctl`.
const TIMEOUT: u64 = 10 * SECONDS;
/// The number of concurrent transfers.
const TELLERS: usize = 2;

/// Adds `round_trip` to all links of the `hosts`.
pub(crate) fn set_distance(world: &mut World, hosts: impl Iterator<Item = usize>, round_trip: u64) {
    for host in hosts {
        for other in (0..world.unused_host()).filter(|other| *other != host) {
            world.net.inject(host, other, LinkFault::Slow(round_trip / 2));
            world.net.inject(other, host, LinkFault::Slow(round_trip / 2));
        }
    }
}

/// Moves the auditor, and in some seeds one daemon, far away from all other hosts. The auditor then takes a backup.
pub(super) fn back_up_from_afar(sim: &mut Cluster) -> Check {
    let scenario = &sim.world.scenario;
    let takes_backups = scenario.operations.is_some_and(|mix| mix.workloads[Workload::Backups as usize]);
    // A store that stays full has no room for transfers, or for their old values.
    if !takes_backups || scenario.memory_limit.is_some() || !are_all_live(&sim.world) {
        return Ok(());
    }
    let world = &mut sim.world;
    let round_trip = world.dice.range(ROUND_TRIPS.0, ROUND_TRIPS.1);
    let auditor = world.auditor();
    let daemon = world.dice.index(2 * world.daemons().len());
    let hosts = Vec::from_iter([auditor].into_iter().chain(world.daemons().nth(daemon)));
    set_distance(world, hosts.iter().copied(), round_trip);
    // The failure detectors and the clients adapt to the distance.
    sim.pass(3 * SECONDS)?;
    sim.await_state("all groups have leaders", has_leaders)?;

    let is_over = Rc::new(Cell::new(false));
    let near = sim.world.clients().start;
    for _ in 0..TELLERS {
        let is_over = Rc::clone(&is_over);
        user_at(sim, near).spawn(false, |mut io| async move {
            io.mix.timeout = (TIMEOUT, TIMEOUT);
            while !is_over.get() {
                bank::act(&mut io).await?;
                io.sleep(round_trip / 2).await;
            }
            Ok(())
        });
    }
    user_at(sim, auditor).spawn(false, |mut io| async move {
        io.mix.timeout = (TIMEOUT, TIMEOUT);
        let result = backups::take(&mut io, 16 << 10, 0, Rc::default()).await?;
        is_over.set(true);
        ensure!(
            result != Err(BackupError::TooSlow),
            Progress,
            "no hold outlasts a round trip of {round_trip} ns"
        );
        ensure!(result.is_ok(), Live, "a backup over a round trip of {round_trip} ns fails: {result:?}");
        io.count("distant_backups");
        Ok(())
    });
    // Small link windows pass only a few kilobytes in each round trip.
    sim.require(5 * IDLE_WITHIN, "the distant backup ends", are_users_idle)?;
    set_distance(&mut sim.world, hosts.into_iter(), 0);
    Ok(())
}
