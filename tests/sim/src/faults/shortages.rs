//! Recurring shortages of disks, threads and memory. Each kind has its own timer, so a run that has it is sure to meet it.

use haystack_wire::message::directory::PartitionMap;

use super::Injector;
use crate::scenario::faults::Shortage;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::host::Process;
use crate::world::setup::daemon_config;
use crate::world::{Event, World};

impl Injector {
    /// Ends a shortage, and schedules its return.
    pub(crate) fn relieve(&mut self, world: &mut World, shortage: Shortage) {
        if shortage == Shortage::LowMemory {
            reload_memory_limits(world);
        }
        let returns = world.now() + self.dice.range(500 * MILLIS, 5 * SECONDS);
        world.queue.push(returns, Event::Shortage(shortage));
    }

    /// Starts a shortage, and schedules its end.
    pub(crate) fn begin_shortage(&mut self, world: &mut World, shortage: Shortage) {
        if self.calm {
            return;
        }
        // Stalls of disks often outlast a command's timeout.
        let longest = if shortage == Shortage::StalledDisks { 4 * SECONDS } else { 2 * SECONDS };
        let until = world.now() + self.dice.range(100 * MILLIS, longest);
        match shortage {
            Shortage::StalledDisks => {
                for at in self.affected_hosts(world) {
                    world.hosts[at].disk_stalled_until = until;
                }
            }
            Shortage::StalledThread => {
                if let Some(at) = self.dice.pick(&Vec::from_iter(world.gateway_hosts()))
                    && let Process::Gateway(driver) = &mut world.hosts[at].process
                {
                    let thread = self.dice.index(driver.threads.count());
                    driver.threads.stall(thread, until);
                    world.schedule_turn(at);
                }
            }
            Shortage::SmallDisks => {
                restore_disks(world);
                for at in self.affected_hosts(world) {
                    let stores = world.hosts[at].daemon().into_iter().flat_map(|daemon| daemon.node.groups());
                    let data: u64 =
                        stores.filter_map(|group| group.store()).map(|it| it.unpacked_bytes()).sum();
                    let segment = world.scenario.storage.map_or(0, |storage| storage.limits.segment);
                    let files = &mut world.disks[at].files;
                    // The shortest log takes six segments, and data needs three times its size.
                    let capacity = 6 * segment + self.dice.range(2 * data, 4 * data);
                    files.capacity = capacity.max(files.used_bytes() + segment);
                }
            }
            Shortage::LowMemory => {
                for at in self.affected_hosts(world) {
                    let stores = world.hosts[at].daemon().into_iter().flat_map(|daemon| daemon.node.groups());
                    let used: u64 = stores.filter_map(|group| group.store()).map(|store| store.bytes()).sum();
                    world.hosts[at].reloaded_limit = Some(1 + self.dice.range(0, used));
                    world.schedule_turn(at);
                }
            }
        }
        world.queue.push(until, Event::Relief(shortage));
    }

    /// Picks either random hosts, or the followers of one partition, whose leader then serves reads but commits nothing.
    fn affected_hosts(&mut self, world: &World) -> Vec<usize> {
        let pick = |map: &PartitionMap| map.partitions[self.dice.index(map.partitions.len())].group;
        match world.record.references.map().map(pick).filter(|_| self.dice.coin()) {
            Some(group) => {
                world.daemons().filter(|at| world.replica(*at, group).is_some_and(|it| !it.leads())).collect()
            }
            None => world.daemons().filter(|_| self.dice.coin()).collect(),
        }
    }
}

/// Enlarges the disks of a run that has small ones.
pub(super) fn restore_disks(world: &mut World) {
    if world.scenario.shortages.contains(&Shortage::SmallDisks) {
        world.daemons().for_each(|at| world.disks[at].files.capacity = u64::MAX / 2);
    }
}

/// Makes every daemon reload the memory limit of its config.
fn reload_memory_limits(world: &mut World) {
    for at in world.daemons() {
        world.hosts[at].reloaded_limit = Some(daemon_config(world, at).memory_limit);
        world.schedule_turn(at);
    }
}

/// Raises the memory limits after the fault phase, as an operator would. All checks of progress then apply.
pub(super) fn restore_memory(world: &mut World) {
    if world.scenario.storm_memory_limit.take().is_some()
        || world.scenario.shortages.contains(&Shortage::LowMemory)
    {
        reload_memory_limits(world);
    }
}
