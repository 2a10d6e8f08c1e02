//! Adds the clients' user to the directory.
//!
//! The nodes start with this user, so that it exists before any majority does. But the directory's first version of the
//! configuration replaces theirs, so a run that causes such a version must store the user there.

use crate::check::Check;
use crate::cluster::Cluster;
use crate::scenario::MILLIS;
use crate::world::World;
use crate::world::host::Process;
use crate::world::setup::{replaces_first_config, user_entry};

/// The pause between two attempts.
const PAUSE: u64 = 100 * MILLIS;

pub(super) fn is_user_missing(world: &World) -> bool {
    world.setup.has_user
        && replaces_first_config(&world.scenario)
        && world.record.references.directory().shared().users.is_empty()
}

/// Tries until the directory has the user, or until the time `ends`.
pub(super) fn store_user(sim: &mut Cluster, ends: u64) -> Check {
    while is_user_missing(&sim.world) && sim.world.now() < ends {
        let world = &mut sim.world;
        let admin = world.administrators().start;
        let now = world.hosts[admin].clock.at(world.now());
        if let Process::Admin(administrator) = &mut world.hosts[admin].process {
            administrator.add_user(now, user_entry());
            world.schedule_turn(admin);
        }
        sim.run(ends.min(sim.world.now() + PAUSE))?;
    }
    Ok(())
}
