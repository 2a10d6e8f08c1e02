//! Faults of the first partition's leader, for schedules whose zones are 20 ms apart.

use super::separate;
use crate::check::Check;
use crate::cluster::Cluster;
use crate::lab::{keep_links, split};
use crate::phases::restore_power;
use crate::scenario::{MILLIS, SECONDS};

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    None,
    Crash,
    /// The leader loses its peers, but not its gateways.
    Isolation,
    Split,
    Blackout,
}

pub(super) fn suffer(sim: &mut Cluster, fault: Fault) -> Check {
    let leader = sim.world.leading_host();
    match fault {
        Fault::None => return Ok(()),
        Fault::Split => return split(sim).map(drop),
        Fault::Crash => {
            sim.cut_power(&[leader]);
            sim.pass(2 * SECONDS)?;
            return restore_power(sim);
        }
        Fault::Isolation => keep_links(sim, |from, to| from != leader && to != leader),
        Fault::Blackout => sim.black_out(),
    }
    sim.pass(4 * SECONDS)?;
    sim.heal(|_| false);
    separate(sim, 20 * MILLIS);
    Ok(())
}
