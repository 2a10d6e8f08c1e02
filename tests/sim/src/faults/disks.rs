//! Power cuts and disk faults of durable daemons.

use haystack_core::storage::{IDENTITY, Lane};
use haystack_kit::{CopyOnWrite, Disk, Rot};

use super::{Effect, Injector};
use crate::quorum::may_lose;
use crate::scenario::faults::Fault;
use crate::scenario::{MICROS, MILLIS, SECONDS};
use crate::world::{Event, World};

/// An upper bound on the number of calls that modify the disk during a typical daemon start.
const START_CALLS: u64 = 40;

impl Injector {
    pub(super) fn begin_disk_fault(&mut self, world: &mut World, fault: Fault) -> Option<Option<Effect>> {
        let at = self.victim(world).filter(|at| world.disks[*at].is_durable)?;
        let dice = &mut self.dice;
        let files = &mut world.disks[at].files;
        match fault {
            Fault::PowerCut => self.cut_power(world, &[at]),
            Fault::Blackout => self.black_out(world),
            Fault::FailedSync => files.fails_sync = true,
            Fault::FullDisk => {
                let free = dice.magnitude(1, 1 << 20) - 1;
                files.copy_on_write =
                    [None, Some(CopyOnWrite::AtWrite), Some(CopyOnWrite::AtSync)][free as usize % 3];
                // With a filesystem snapshot, deleting files frees no space.
                let has_snapshot = files.copy_on_write.is_some() && free.is_multiple_of(2);
                files.capacity = if has_snapshot { 0 } else { files.used_bytes() + free };
                world.count_fault(fault);
                return Some(Some(Effect::FullDisk(at)));
            }
            Fault::Rot => self.rot(world, at)?,
            _ => return None,
        }
        world.count_fault(fault);
        Some(None)
    }

    /// Cuts the power of these hosts, and restarts each after a random delay.
    pub(crate) fn cut_power(&mut self, world: &mut World, hosts: &[usize]) {
        for at in hosts.iter().copied() {
            if world.hosts[at].daemon().is_some() {
                world.kill(at);
                let returns = world.now() + self.dice.magnitude(20 * MILLIS, 3 * SECONDS);
                if !world.roster.retired.contains(&at) {
                    world.start_at(at, returns);
                }
            }
            world.disks[at].files.cut_power();
            world.disks[at].touch();
        }
    }

    pub(crate) fn black_out(&mut self, world: &mut World) {
        let durable: Vec<usize> = world.daemons().filter(|at| world.disks[*at].is_durable).collect();
        self.cut_power(world, &durable);
    }

    /// Corrupts a file, usually while the daemon is down.
    fn rot(&mut self, world: &mut World, at: usize) -> Option<()> {
        let files = [world.disks[at].data_files(), vec![IDENTITY.to_owned()]].concat();
        if !may_lose(world, at) || world.record.references.map().is_none() || self.is_keeper(world, at) {
            return None;
        }
        world.mark_damaged(at);
        let dice = &mut self.dice;
        let path = &files[dice.index(files.len())];
        let rot = dice.pick(&Rot::ALL)?;
        let offset = dice.below(world.disks[at].files.size(path).ok()?);
        if dice.chance(800_000) {
            self.cut_power(world, &[at]);
        }
        world.disks[at].files.rot(path, rot, offset).ok()
    }

    /// Empties a host's state directory.
    pub(crate) fn wipe(&mut self, world: &mut World, at: usize) {
        world.roster.dead.extend(world.disks[at].ledger.take().map(|ledger| ledger.node));
        world.disks[at].files = Disk::new(self.dice.fork());
        world.disks[at].shared = Default::default();
        world.roster.wiped = true;
        world.record.journal.forgetful_hosts.insert(at);
    }

    /// Sometimes arms a power cut that interrupts the daemon's start or one of its first disk jobs.
    pub(crate) fn aim_at_start(&mut self, world: &mut World, at: usize) {
        if self.triggers(world, Fault::AimedCut) {
            world.disks[at].files.fuse = Some(self.dice.below(START_CALLS));
        }
    }

    /// Sometimes cuts the power during or just after a disk job. Background jobs are rarer than log writes, so each is
    /// targeted with a higher probability.
    pub(crate) fn aim_at_job(&mut self, world: &mut World, at: usize, lane: Lane, takes: u64) {
        let share = if lane == Lane::Log { 300 } else { 2_000 };
        if self.dice.chance(share) {
            self.aim_cut(world, at, 2 * takes);
        }
    }

    /// Sometimes schedules a power cut in the next `within` nanoseconds.
    pub(super) fn aim_cut(&mut self, world: &mut World, at: usize, within: u64) {
        if world.disks[at].is_durable && self.triggers(world, Fault::AimedCut) {
            let when = world.now() + self.dice.range(MICROS, within);
            world.queue.push(when, Event::Ambush { host: at as u16, fault: Fault::AimedCut });
        }
    }

    pub(super) fn cut_aimed(&mut self, world: &mut World, at: usize) {
        if self.dice.coin() {
            self.black_out(world)
        } else {
            self.cut_power(world, &[at])
        }
        world.count_fault(Fault::AimedCut);
    }
}
