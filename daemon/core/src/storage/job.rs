//! Disk work that a node hands to its driver. Checksums are computed here, off the event loop.

use haystack_wire::ids::ClusterId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::storage::{CheckpointFrame, Manifest};

use super::disk::{Disk, Error, sync_dir};
use super::layout::{self, DATA};
use super::quarantine::{self, Quarantined};
use super::sector::{self, Batch};
use super::{checkpoint, envelope, manifest, stamp};
use crate::config::Config;
use crate::mutation::{Mutations, mutate, mutated};

/// Background writes are synced in steps of this size, so that a sync of the log never waits for more background data
/// than this.
pub(super) const SYNC_STEP: u64 = 512 << 10;

/// A queue for disk jobs. A node has at most one in progress per disk lane, and each lane needs its own thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Writes to the log and the manifest, which clients wait for.
    Log,
    /// Checkpoints, new segments and deletions.
    Background,
}

/// Blocking disk work.
#[derive(Debug)]
pub struct Job {
    pub(super) work: Work,
    pub(super) mutations: Mutations,
}

#[derive(Debug)]
pub(super) enum Work {
    Append {
        file: u64,
        offset: u64,
        batch: Batch,
    },
    Manifest(Manifest),
    /// Creates a segment of blank sectors.
    Prefill {
        file: u64,
        size: u64,
    },
    /// Appends to a checkpoint file. The last part makes the file durable.
    Checkpoint {
        path: String,
        offset: u64,
        frames: Vec<CheckpointFrame>,
        is_last: bool,
    },
    Remove(String),
    /// Rewrites the stamp file, to record that peers have confirmed the restored files as current.
    Stamp,
    ReadQuarantine {
        cluster: ClusterId,
        slots: Vec<SlotRange>,
        config: Box<Config>,
    },
    /// Counts the items in quarantine, optionally after deleting those of one lineage. Also measures the data directory.
    Survey {
        purge: Option<u64>,
    },
}

/// The result of a [`Job`], for `Node::handle_disk`.
#[derive(Debug)]
pub struct Completion {
    pub(super) lane: Lane,
    pub(super) result: Result<(), Error>,
    pub(super) free_bytes: Option<u64>,
    /// The size of the log and the checkpoints. Only this lane changes it, so it matches `free_bytes`.
    pub(super) used_bytes: Option<u64>,
    pub(super) quarantined: Option<u64>,
    replicas: Option<Result<Vec<Quarantined>, Error>>,
}

impl Completion {
    /// Takes the result of reading the quarantine, if that was the job.
    pub(crate) const fn take_quarantine(&mut self) -> Option<Result<Vec<Quarantined>, Error>> {
        self.replicas.take()
    }

    /// The lane that the job ran on.
    pub const fn lane(&self) -> Lane {
        self.lane
    }

    /// Whether the job failed for lack of space.
    pub fn is_out_of_space(&self) -> bool {
        self.result.as_ref().is_err_and(Error::is_full)
    }
}

impl Job {
    /// The lane to run the job on.
    pub const fn lane(&self) -> Lane {
        match self.work {
            Work::Append { .. } | Work::Manifest(_) => Lane::Log,
            _ => Lane::Background,
        }
    }

    /// Whether the job prepares a spare segment for the log.
    pub const fn adds_segment(&self) -> bool {
        matches!(self.work, Work::Prefill { .. })
    }

    /// Runs the job on `disk`, blocking until it is complete.
    pub fn run(self, disk: &mut dyn Disk) -> Completion {
        let lane = self.lane();
        let result = self.run_in(disk, DATA);
        let free_bytes =
            if lane == Lane::Background || result.is_err() { disk.free_bytes().ok() } else { None };
        let names = if matches!(self.work, Work::Survey { .. }) { disk.list("").ok() } else { None };
        let used_bytes = names.as_ref().and_then(|_| used_bytes(disk));
        let quarantined = names
            .map(|names| names.iter().filter(|name| name.starts_with(layout::QUARANTINE)).count() as u64);
        let replicas = match &self.work {
            Work::ReadQuarantine { cluster, slots, config } => {
                Some(quarantine::read(disk, *cluster, Some(slots), config).map(|(replicas, _)| replicas))
            }
            _ => None,
        };
        Completion { lane, result, free_bytes, used_bytes, quarantined, replicas }
    }

    pub(super) fn run_in(&self, disk: &mut dyn Disk, dir: &str) -> Result<(), Error> {
        match &self.work {
            Work::Append { file, offset, batch } => {
                let path = layout::segment(dir, *file);
                let sectors = sector::encode(batch, *file, *offset, sector::padded(batch.header.len));
                disk.write_pages(&path, *offset, &sectors).map_err(Error::io("write", &path))?;
                mutate!(self, TwoBatchesUnsynced if !batch.header.ends => return Ok(()));
                mutate!(self, SyncRetried if disk.sync(&path).is_ok() => return Ok(()));
                disk.sync(&path).map_err(Error::io("sync", &path))
            }
            Work::Manifest(contents) => {
                manifest::write(disk, dir, contents)?;
                self.sync_dir(disk, dir)
            }
            Work::Prefill { file, size } => {
                let path = layout::segment(dir, *file);
                disk.create(&path).map_err(Error::io("create", &path))?;
                for offset in (0..*size).step_by(SYNC_STEP as usize) {
                    let blank =
                        sector::encode(&Batch::default(), *file, offset, SYNC_STEP.min(size - offset));
                    disk.write_pages(&path, offset, &blank)
                        .and_then(|()| disk.sync(&path))
                        .map_err(Error::io("write", &path))?;
                }
                self.sync_dir(disk, dir)
            }
            Work::Checkpoint { path, offset, frames, is_last } => {
                if *offset == 0 {
                    disk.create(path).map_err(Error::io("create", path))?;
                }
                let mut bytes = Vec::new();
                frames.iter().for_each(|frame| envelope::put(checkpoint::MAGIC, frame, &mut bytes));
                disk.write(path, *offset, &bytes).map_err(Error::io("write", path))?;
                if (*is_last || offset % SYNC_STEP + bytes.len() as u64 >= SYNC_STEP)
                    && !mutated!(self, CheckpointUnsynced)
                {
                    disk.sync(path).map_err(Error::io("sync", path))?;
                }
                if *is_last {
                    self.sync_dir(disk, path.rsplit_once('/').map_or("", |(dir, _)| dir))
                } else {
                    Ok(())
                }
            }
            Work::Remove(path) => disk.remove(path).map_err(Error::io("remove", path)),
            Work::Stamp => stamp::write(disk, false),
            Work::Survey { purge: None } | Work::ReadQuarantine { .. } => Ok(()),
            Work::Survey { purge: Some(lineage) } => {
                let names = disk.list("").map_err(Error::io("list", ""))?;
                let prefix = layout::quarantine(*lineage);
                names
                    .iter()
                    .filter(|name| name.starts_with(&prefix))
                    .try_for_each(|name| disk.remove(name).map_err(Error::io("remove", name)))
            }
        }
    }

    fn sync_dir(&self, disk: &mut dyn Disk, dir: &str) -> Result<(), Error> {
        mutate!(self, NoDirectorySync => return Ok(()));
        sync_dir(disk, dir)
    }
}

/// The size of the data directory. A file that vanishes meanwhile is a new manifest, which is small.
fn used_bytes(disk: &mut dyn Disk) -> Option<u64> {
    let names = disk.list(DATA).ok()?;
    Some(names.iter().filter_map(|name| disk.size(&format!("{DATA}/{name}")).ok()).sum())
}
