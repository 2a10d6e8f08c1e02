//! Writes checkpoints. Only one is in progress at a time, and at most one piece of it is written per loop iteration.
//!
//! 1. Take a copy-on-write snapshot. Write the replica's view, ballots and unapplied entries to the log. This record, the
//!    *base*, is where replay will start.
//! 2. Write the snapshot to one file in pieces of 64 KiB, with its log index and checksums. Sync the file and its
//!    directory.
//! 3. Log that the checkpoint is complete. Once that record is synced, delete the previous checkpoint and recycle the log
//!    segments that no replica needs.
//!
//! A snapshot, split or removal cancels the replica's checkpoint. A split's child depends on its parent's checkpoint and
//! log until it has its own, even if the parent is removed. The parent then gets a new one too.
//!
//! When the log must shrink, a replica that has not changed gets a new base but keeps its file. Only bases may exceed the
//! limit at which appends stop, by 8 KiB for each checkpoint that is due or has failed.

mod mutations;

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::snapshot::Part;
use haystack_wire::message::view::ViewStart;
use haystack_wire::storage::{CheckpointFrame, Origin, Record};

use super::Groups;
use super::recorder::Recorder;
use super::space::Space;
use crate::config::Config;
use crate::group::{Group, Image, Machine};
use crate::mutation::{Mutations, mutate, mutated};
use crate::storage::envelope;
use crate::storage::job::Work;
use crate::storage::layout::{self, DATA, QUARANTINE};
use crate::store::{Remains, Store};

/// The pause between pieces, which leaves the processor and the disk to clients.
const PAUSE: Duration = Duration::from_millis(1);
/// An urgent checkpoint is written without pauses, in pieces that are this many times larger.
const URGENT_FACTOR: usize = 8;
/// The delay before a retry is the time for which checkpoints have been failing, divided by this number. Retries back
/// off because each attempt adds records to the log.
const BACKOFF_DIVISOR: u32 = 16;
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The state of a replica that a forced recovery has superseded, queued to be written to quarantine.
#[derive(Debug)]
struct Export {
    stream: u64,
    view: ViewStart,
    machine: Machine,
}

#[derive(Clone, Copy, Debug)]
enum Source {
    Replica {
        group: GroupId,
        base: u64,
        pin: u64,
        bytes: u64,
    },
    /// The first export in the queue.
    Export,
}

#[derive(Debug)]
struct Running {
    source: Source,
    path: String,
    header: Option<CheckpointFrame>,
    /// The part of the state to write next. `None` once the last piece is handed out.
    next: Option<Part>,
    offset: u64,
    resume_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Checkpointer {
    running: Option<Running>,
    exports: VecDeque<Export>,
    remains: Vec<Remains>,
    /// A replica whose replay starts below this log batch gets a new base, so that older segments can be freed.
    horizon: u64,
    /// A replica whose replay starts below this log batch gets a new checkpoint file even if it is unchanged.
    refresh_horizon: u64,
    /// When checkpoints began to fail. Cleared when one completes, or when none is due.
    failing_since: Option<Instant>,
    retry_at: Instant,
    piece: usize,
    /// Whether long writes wait for the checkpoint.
    pub(super) is_awaited: bool,
    /// The bytes that the overlay should stay below, if that is less than its limit.
    pub(super) overlay_target: u64,
    /// Whether a checkpoint is due for an emptied replica.
    is_pinned: bool,
    mutations: Mutations,
}

impl Checkpointer {
    pub(super) fn new(config: &Config, mut overruled: BTreeMap<u64, Image>, recorder: &mut Recorder) -> Self {
        let mut exports = VecDeque::new();
        for stream in recorder.catalog().overruled.clone() {
            let Some(mut image) = overruled.remove(&stream) else {
                recorder.push(Record::Exported { stream });
                continue;
            };
            image.apply_all();
            exports.push_back(Export { stream, view: image.view, machine: image.machine });
        }
        Self {
            exports,
            piece: config.storage.piece,
            overlay_target: u64::MAX,
            mutations: config.mutations,
            ..Self::default()
        }
    }

    /// Schedules the checkpoints that allow the log below `batch` to be freed.
    pub(super) fn unpin(&mut self, batch: u64) {
        self.horizon = self.horizon.max(batch);
    }

    /// Schedules the rewriting of every checkpoint file that is older than `batch`.
    pub(super) fn refresh(&mut self, batch: u64) {
        self.unpin(batch);
        self.refresh_horizon = batch;
    }

    /// Whether all scheduled checkpoints are complete.
    pub(super) fn is_idle(&self, recorder: &Recorder) -> bool {
        !self.is_running() && recorder.next_pinning(GroupId::DIRECTORY, self.horizon).is_none()
    }

    fn overlay_max(&self, store: &Store) -> u64 {
        store.limits().overlay.min(self.overlay_target)
    }

    pub(super) fn export(&mut self, stream: u64, view: ViewStart, machine: Machine) {
        self.exports.push_back(Export { stream, view, machine });
    }

    /// The next checkpoint write and its size. The previous write must be complete.
    pub(super) fn poll_work(
        &mut self,
        now: Instant,
        groups: &mut Groups,
        recorder: &mut Recorder,
        space: &Space,
    ) -> Option<(Work, u64)> {
        if self.running.is_none() && now >= self.retry_at {
            self.running = self.start(now, groups, recorder, space);
        }
        let limit = self.piece * if self.is_urgent(groups, recorder, space) { URGENT_FACTOR } else { 1 };
        let running = self.running.as_mut().filter(|running| running.resume_at <= now)?;
        let machine = match running.source {
            Source::Replica { group, .. } => groups.get_mut(&group)?.machine_mut(),
            Source::Export => &mut self.exports[0].machine,
        };
        let mut frames: Vec<CheckpointFrame> = running.header.take().into_iter().collect();
        while let Some(part) = running.next.take() {
            let (bytes, next) = machine
                .checkpoint_piece(&part, limit)
                .expect("replacing or splitting a state cancels its checkpoint");
            let is_long = |part: &Part| matches!(part, Part::Long { .. });
            let more = next.as_ref().is_some_and(|next| {
                discriminant(next) == discriminant(&part) || is_long(next) || is_long(&part)
            });
            frames.push(CheckpointFrame::Piece { part, more, bytes });
            running.next = next;
            if more {
                break;
            }
        }
        let offset = running.offset;
        let bytes = frames.iter().map(|frame| envelope::len(frame) as u64).sum();
        running.offset += bytes;
        Some((
            Work::Checkpoint { path: running.path.clone(), offset, frames, is_last: running.next.is_none() },
            bytes,
        ))
    }

    /// Handles a successful checkpoint write. Returns whether it completed the checkpoint.
    pub(super) fn handle_written(
        &mut self,
        now: Instant,
        groups: &mut Groups,
        recorder: &mut Recorder,
        space: &Space,
    ) -> bool {
        let pause = if self.is_urgent(groups, recorder, space) { Duration::ZERO } else { PAUSE };
        self.running.iter_mut().for_each(|running| running.resume_at = now + pause);
        let Some(running) = self.running.take_if(|running| running.next.is_none()) else { return false };
        self.failing_since = None;
        match running.source {
            Source::Replica { group, base, bytes, .. } => {
                let group = groups.get_mut(&group).expect("removing a replica cancels its checkpoint");
                group.machine_mut().end_checkpoint();
                recorder.commit(group, base, Some(bytes));
            }
            Source::Export => {
                for Export { stream, machine, .. } in self.exports.drain(..1) {
                    recorder.push(Record::Exported { stream });
                    self.remains.extend(machine.into_remains());
                }
            }
        }
        true
    }

    /// Gives up the checkpoint in progress after a failed write, and returns its file.
    pub(super) fn abort(
        &mut self,
        now: Instant,
        groups: &mut Groups,
        recorder: &mut Recorder,
    ) -> Option<String> {
        let failing_for = now.saturating_since(*self.failing_since.get_or_insert(now));
        self.retry_at = now + (failing_for / BACKOFF_DIVISOR).min(BACKOFF_MAX);
        match self.running.as_ref()?.source {
            Source::Replica { group, .. } => self.cancel(groups.get_mut(&group)?, recorder),
            Source::Export => self.running.take().map(|running| running.path),
        }
    }

    /// Gives up this replica's checkpoint, if it is in progress, and returns its file.
    pub(super) fn cancel(&mut self, replica: &mut Group, recorder: &mut Recorder) -> Option<String> {
        let is_writing = self.is_writing(replica.id());
        let running = self.running.take_if(|_| is_writing)?;
        replica.machine_mut().end_checkpoint();
        recorder.abandon(replica.id());
        Some(running.path)
    }

    /// The first log batch that a replay from the checkpoint in progress will need.
    pub(super) fn pin(&self) -> Option<u64> {
        match self.running.as_ref()?.source {
            Source::Replica { pin, .. } => Some(pin),
            Source::Export => None,
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.running.as_ref().map(|running| running.resume_at)
    }

    pub(super) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn is_writing(&self, id: GroupId) -> bool {
        matches!(&self.running, Some(Running { source: Source::Replica { group, .. }, .. }) if *group == id)
    }

    pub(super) const fn is_pinned(&self) -> bool {
        self.is_pinned
    }

    pub(super) const fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    pub(super) fn has_exports(&self) -> bool {
        !self.exports.is_empty()
    }

    pub(super) fn export_bytes(&self, size: fn(&Store) -> u64) -> u64 {
        self.exports.iter().filter_map(|export| export.machine.store()).map(size).sum()
    }

    pub(super) fn take_remains(&mut self) -> Vec<Remains> {
        std::mem::take(&mut self.remains)
    }

    /// The bytes of `id`'s checkpoint that have been handed to the disk, or 0 if that checkpoint is not in progress.
    pub(super) fn written_bytes(&self, id: GroupId) -> u64 {
        self.running.as_ref().filter(|_| self.is_writing(id)).map_or(0, |running| running.offset)
    }

    /// The bytes of the file in progress that have been handed to the disk.
    pub(super) fn running_bytes(&self) -> Option<u64> {
        self.running.as_ref().map(|running| running.offset)
    }

    /// Whether the log or the overlay may reach its limit before the checkpoint in progress is complete.
    pub(super) fn is_behind(&self, groups: &Groups, space: &Space) -> bool {
        let Some(Running { source: Source::Replica { group, .. }, .. }) = &self.running else { return false };
        space.is_log_overgrown()
            || groups[group]
                .store()
                .is_some_and(|store| store.overlays().checkpoint_bytes() > self.overlay_max(store) / 2)
    }

    fn is_urgent(&self, groups: &Groups, recorder: &Recorder, space: &Space) -> bool {
        let Some(Running { source: Source::Replica { group, .. }, .. }) = &self.running else { return true };
        self.is_awaited
            || space.is_pressed()
            || recorder.next_baseless().is_some()
            || groups[group]
                .store()
                .is_some_and(|store| store.overlays().bytes() > self.overlay_max(store) / 4)
    }

    fn start(
        &mut self,
        now: Instant,
        groups: &mut Groups,
        recorder: &mut Recorder,
        space: &Space,
    ) -> Option<Running> {
        recorder.unpin_metadata(self.horizon);
        self.is_pinned = false;
        let running = |source, path, view, snapshot| Running {
            source,
            path,
            header: Some(CheckpointFrame::Header { view, snapshot }),
            next: Some(Part::Contents),
            offset: 0,
            resume_at: now,
        };
        // Exports precede checkpoints: a superseded replica may depend on the old checkpoint of the group that it split
        // from.
        if let Some(Export { view, machine, .. }) = self.exports.front_mut() {
            if !space.fits_checkpoint(machine.store().map_or(0, Store::unpacked_bytes)) {
                return None;
            }
            let snapshot = SnapshotId {
                index: machine.store().map_or(LogIndex::ZERO, Store::applied),
                digest: machine.digest(),
                chain: 0,
            };
            machine.begin_checkpoint(snapshot.index);
            let path =
                format!("{QUARANTINE}overruled-partition-{}-{:08x}", view.group, snapshot.digest as u32);
            return Some(running(Source::Export, path, view.clone(), snapshot));
        }
        // A split's parent comes after all baseless replicas, since its child needs its old checkpoint until then.
        let next = recorder.next_baseless().or_else(|| self.next_changed(groups, recorder)).or_else(|| {
            recorder.divided().find(|id| groups.get(id).is_some_and(|group| !group.is_emptied()))
        });
        let Some(id) = next else {
            self.failing_since = None;
            return None;
        };
        let group = groups.get_mut(&id).filter(|group| space.fits_checkpoint(group.unpacked_bytes()))?;
        let base = recorder.next_number();
        let snapshot = group.position();
        group.machine_mut().begin_checkpoint(snapshot.index);
        mutate!(self, CheckpointOffByOne => let snapshot = mutations::one_later(group, snapshot));
        recorder.begin(group, base, Origin::Checkpoint { file: base }, snapshot);
        let source = Source::Replica { group: id, base, pin: recorder.batch, bytes: group.unpacked_bytes() };
        Some(running(source, layout::checkpoint(DATA, base), group.began(), snapshot))
    }

    /// The next changed replica whose checkpoint would free old segments. Unchanged replicas found during the search
    /// get a new base that reuses their checkpoint file.
    fn next_changed(&mut self, groups: &mut Groups, recorder: &mut Recorder) -> Option<GroupId> {
        let mut from = GroupId::DIRECTORY;
        loop {
            let (id, base) = recorder.next_pinning(from, self.horizon)?;
            from = id;
            let group = groups.get_mut(&id)?;
            let is_emptied = group.is_emptied() && !mutated!(self, EmptiedCheckpointed);
            if group.position() == base.snapshot && (base.pin >= self.refresh_horizon || is_emptied) {
                recorder.rebase(group, base.origin);
            } else if is_emptied {
                // Its old checkpoint and the log since then are the only copy of its state here, so both must stay.
                self.is_pinned = true;
                from = GroupId(id.0.checked_add(1)?);
            } else {
                return Some(id);
            }
        }
    }
}
