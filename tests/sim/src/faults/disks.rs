//! What may happen to the power and the disks of durable daemons.

use haystack_core::storage::{IDENTITY, Lane};
use haystack_kit::{CopyOnWrite, Disk, Rot};

use super::{Fault, Ongoing};
use crate::cluster::{Cluster, Event};
use crate::scenario::{MICROS, MILLIS, SECONDS};

/// More modifying calls than most starts make.
const START_CALLS: u64 = 40;

impl Cluster {
    pub(super) fn begin_disk_fault(&mut self, fault: Fault) -> Option<Option<Ongoing>> {
        let at = self.victim().filter(|at| self.disks[*at].is_durable)?;
        let (dice, files) = (&mut self.nemesis.dice, &mut self.disks[at].files);
        match fault {
            Fault::PowerCut => self.cut_power(&[at]),
            Fault::Blackout => self.black_out(),
            Fault::FailedSync => files.fails_sync = true,
            Fault::FullDisk => {
                let free = dice.magnitude(1, 1 << 20) - 1;
                files.copy_on_write =
                    [None, Some(CopyOnWrite::AtWrite), Some(CopyOnWrite::AtSync)][free as usize % 3];
                // Under a snapshot, deleting files frees nothing.
                let has_snapshot = files.copy_on_write.is_some() && free.is_multiple_of(2);
                files.capacity = if has_snapshot { 0 } else { files.used_bytes() + free };
                self.hit(fault);
                return Some(Some(Ongoing::FullDisk(at)));
            }
            Fault::Rot => self.rot(at)?,
            _ => return None,
        }
        self.hit(fault);
        Some(None)
    }

    /// These hosts lose power, and get it back one by one.
    pub(crate) fn cut_power(&mut self, hosts: &[usize]) {
        for at in hosts.iter().copied() {
            if self.hosts[at].daemon().is_some() {
                self.kill(at);
                let returns = self.queue.now() + self.nemesis.dice.magnitude(20 * MILLIS, 3 * SECONDS);
                if !self.retired.contains(&at) {
                    self.start_at(at, returns);
                }
            }
            self.disks[at].files.cut_power();
            self.touch(at);
        }
    }

    pub(crate) fn black_out(&mut self) {
        let durable: Vec<usize> = self.daemons().filter(|at| self.disks[*at].is_durable).collect();
        self.cut_power(&durable);
    }

    /// Damages a file, mostly while the daemon is down. Otherwise the damage waits for a restart.
    fn rot(&mut self, at: usize) -> Option<()> {
        let files = [self.data_files(at), vec![IDENTITY.to_owned()]].concat();
        if !self.may_lose(at) || self.record.canons.map().is_none() || self.is_keeper(at) {
            return None;
        }
        self.write_off(at);
        let dice = &mut self.nemesis.dice;
        let (path, rot) = (&files[dice.index(files.len())], dice.pick(&Rot::ALL)?);
        let offset = dice.below(self.disks[at].files.size(path).ok()?);
        if dice.chance(800_000) {
            self.cut_power(&[at]);
        }
        self.disks[at].files.rot(path, rot, offset).ok()
    }

    /// From now on nothing may depend on a host's durable node, or on its files.
    pub(crate) fn write_off(&mut self, at: usize) {
        if let Some(ledger) = &mut self.disks[at].ledger {
            ledger.is_damaged = true;
            self.expendable.insert(ledger.node);
        }
    }

    /// Empties a host's state directory.
    pub(crate) fn wipe(&mut self, at: usize) {
        self.dead.extend(self.disks[at].ledger.take().map(|ledger| ledger.node));
        self.disks[at].files = Disk::new(self.nemesis.dice.fork());
        self.nemesis.wiped = true;
    }

    /// May interrupt the start that follows, or one of the first jobs.
    pub(crate) fn aim_at_start(&mut self, at: usize) {
        if self.seizes_moment(Fault::AimedCut) {
            self.disks[at].files.fuse = Some(self.nemesis.dice.below(START_CALLS));
        }
    }

    /// May cut the power during a job or just after it. Jobs are many, and checkpoints the rarer ones.
    pub(crate) fn aim_at_job(&mut self, at: usize, lane: Lane, takes: u64) {
        let share = if lane == Lane::Log { 300 } else { 2_000 };
        if self.nemesis.dice.chance(share) {
            self.aim_cut(at, 2 * takes);
        }
    }

    /// May cut the power within this time.
    pub(super) fn aim_cut(&mut self, at: usize, within: u64) {
        if self.disks[at].is_durable && self.seizes_moment(Fault::AimedCut) {
            let when = self.queue.now() + self.nemesis.dice.range(MICROS, within);
            self.queue.push(when, Event::Ambush { host: at as u16, fault: Fault::AimedCut });
        }
    }

    pub(super) fn cut_aimed(&mut self, at: usize) {
        if self.nemesis.dice.coin() {
            self.black_out()
        } else {
            self.cut_power(&[at])
        }
        self.hit(Fault::AimedCut);
    }
}
