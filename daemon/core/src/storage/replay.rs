//! Rebuilds the replicas from checkpoints and the log, without writing.
//!
//! A first pass over the log finds the base of each live stream. Then the checkpoints are loaded, and a second pass replays
//! the streams. Each step runs in a [`pipeline`], and uses several threads even for a single replica.
//!
//! Checkpoints are of different times, so together they can be larger than the node's state ever was. If they might not fit in
//! memory, a single thread loads each only when the second pass reaches its base. The replay then passes through the states
//! that the node has had, and needs no more memory than the largest. It asks its [`Heap`] for room at every step.
//!
//! A replay uses up to eight threads, and at most two per partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BytesMut;
use haystack_wire::ids::GroupId;
use haystack_wire::message::SnapshotId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::broadcast::Entries;
use haystack_wire::message::view::ViewStart;
use haystack_wire::storage::{Manifest, Origin, Record};

use super::catalog::{Base, Catalog, Metadata};
use super::checkpoint::{Loaded, read_checkpoint, read_checkpoints};
use super::disk::{Disk, Error, Heap};
use super::pipeline::{self, Consumer, Pipeline};
use super::scan::{Log, Tail};
use super::{layout, manifest};
use crate::broadcast::StoredLog;
use crate::config::Config;
use crate::group::{Image, Machine, Shape};
use crate::store::{Defrag, Store};

/// Bytes of records that are replayed together. Applying many entries to one store at a time uses the CPU cache better.
const BATCH_BYTES: u64 = 512 << 10;
/// Bytes of records that may wait in incomplete batches, across all replicas.
const BACKLOG_BYTES: u64 = 8 << 20;
/// The first pass reads the log in up to this many parts. Each part also reads the first segment of the next one.
const PARTS_MAX: usize = 4;
/// The most bytes of a buffer that holds the entries of several records.
const BUFFER_BYTES: usize = 32 << 10;
/// A state of short records takes about this many times the size of its checkpoint in memory.
const EXPANSION: u64 = 2;
/// The free memory that allows one more thread. Each holds a segment, a transaction, and what it has freed.
const THREAD_BYTES: u64 = 128 << 20;

/// What a data directory holds.
#[derive(Debug)]
pub struct Contents {
    /// Its manifest. If the file is damaged, this is inferred from the segments, and its node id is zero.
    pub manifest: Manifest,
    /// The node's metadata.
    pub metadata: Metadata,
    /// The replicas, in the order of their groups.
    pub replicas: Vec<Image>,
    /// The last views of replicas that cannot be rebuilt, and the reasons.
    pub lost: Vec<(ViewStart, Error)>,
    /// Damage to the log or the manifest. Everything else then reflects the readable batches, and must not be served.
    pub damage: Option<Error>,
}

impl Contents {
    /// The lost replicas that were the only voters of their groups.
    pub fn irreplaceable(&self) -> impl Iterator<Item = &(ViewStart, Error)> {
        self.lost.iter().filter(|(view, _)| view.replicas == [self.manifest.node])
    }
}

pub(super) struct Replayed {
    pub(super) contents: Contents,
    pub(super) catalog: Catalog,
    pub(super) tail: Tail,
    /// Replicas that a forced recovery has superseded, by stream number.
    pub(super) overruled: BTreeMap<u64, Image>,
    /// Whether the directory has no replicas, wanted or not.
    pub(super) is_empty: bool,
    /// The sum of the largest sizes that the states had during the replay.
    pub(super) peak_bytes: u64,
}

/// The replicas that a replay rebuilds.
#[derive(Clone, Copy)]
pub(super) enum Wanted<'a> {
    All,
    /// Those that overlap these slots.
    Slots(&'a [SlotRange]),
    /// Those that the node may serve: none if its log is damaged, or it has given up its ID.
    Usable,
}

/// Reads what is readable of the data directory `dir`, and changes nothing.
///
/// # Errors
/// If neither its manifest nor its log is readable, a file is of a newer release, or the disk refuses access.
pub fn inspect(disk: &mut dyn Disk, dir: &str, config: &Config) -> Result<Contents, Error> {
    inspect_slots(disk, dir, None, config)
}

/// Like [`inspect`], but reads only the replicas that overlap `slots`, if given.
pub(super) fn inspect_slots(
    disk: &mut dyn Disk,
    dir: &str,
    slots: Option<&[SlotRange]>,
    config: &Config,
) -> Result<Contents, Error> {
    let (manifest, damage) = match manifest::read(disk, dir) {
        Err(error @ Error::Damaged { .. }) => {
            (manifest::infer(disk, dir)?.ok_or_else(|| error.clone())?, Some(error))
        }
        manifest => (manifest?, None),
    };
    let contents = replay(disk, dir, manifest, slots.map_or(Wanted::All, Wanted::Slots), config)?.contents;
    Ok(Contents { damage: damage.or(contents.damage), ..contents })
}

pub(super) fn replay(
    disk: &mut dyn Disk,
    dir: &str,
    manifest: Manifest,
    wanted: Wanted<'_>,
    config: &Config,
) -> Result<Replayed, Error> {
    let log = Log { dir, manifest: &manifest, mutations: config.mutations };
    let mut catalog = Catalog::new(config.mutations);
    let mut damage = None;
    let mut tolerate = |result| match result {
        Err(error @ Error::Damaged { .. }) => {
            damage.get_or_insert(error);
            Ok(Tail::default())
        }
        other => other,
    };
    disk.limit_threads(config.memory.attainable() / THREAD_BYTES);
    let scanned = read_catalog(disk, log, &mut catalog);
    let is_usable = scanned.is_ok() && manifest.revoked.is_none();
    let tail = tolerate(scanned)?;
    if !config.feature_level.includes(catalog.metadata.peers.mode.level) {
        return Err(Error::Newer { path: dir.to_owned() });
    }
    let is_empty = catalog.current.is_empty() && catalog.overruled.is_empty();
    match wanted {
        Wanted::Slots(slots) => catalog.retain_slots(slots),
        Wanted::Usable if !is_usable => catalog.retain_slots(&[]),
        Wanted::Usable | Wanted::All => {}
    }
    if !catalog.prune() {
        tolerate(Err(Error::damaged(dir, "the log lacks the start of a replica")))?;
    }
    catalog.last_number =
        manifest.extents.iter().map(|extent| extent.file).fold(catalog.last_number, u64::max);

    let sizes = catalog.files().into_iter().filter_map(|file| disk.size(&layout::checkpoint(dir, file)).ok());
    // The log may rebuild records that a later checkpoint holds too, for a parent whose split must be repeated.
    let log_bytes = manifest.extents.len() as u64 * manifest.segment_bytes;
    let loads_late =
        sizes.sum::<u64>().saturating_mul(EXPANSION).saturating_add(log_bytes) > config.memory.attainable();
    if loads_late {
        // Each thread has a heap of its own. If one overwrites the records of another, their memory is not reused.
        disk.limit_threads(1);
    }
    let (mut families, numbers) = families(disk, dir, &catalog, config, loads_late);
    let scans = pipeline::run(disk, &mut families, 1, |disk, _, pipeline| {
        distribute(disk, log, &catalog, &numbers, config, loads_late, pipeline)
    });
    let mut streams = BTreeMap::new();
    let peak_bytes = families.iter().flat_map(|family| family.peaks.values()).sum();
    for mut family in families {
        if let Some(error) = family.error {
            tolerate(Err(error))?;
        }
        streams.append(&mut family.streams);
    }
    for scan in scans {
        tolerate(scan)?;
    }

    let mut contents = Contents {
        manifest,
        metadata: catalog.metadata.clone(),
        replicas: Vec::new(),
        lost: Vec::new(),
        damage,
    };
    for stream in catalog.current.values().filter_map(|stream| streams.remove(stream)) {
        match stream {
            Ok(image) => contents.replicas.push(image),
            Err(lost) => contents.lost.push(lost),
        }
    }
    let overruled = catalog
        .overruled
        .iter()
        .filter_map(|stream| Some((*stream, streams.remove(stream)?.ok()?)))
        .collect();
    Ok(Replayed { contents, catalog, tail, overruled, is_empty, peak_bytes })
}

/// The first pass, which reads parts of the log in parallel.
fn read_catalog(disk: &mut dyn Disk, log: Log<'_>, catalog: &mut Catalog) -> Result<Tail, Error> {
    let extents = log.manifest.extents.len();
    let count = (extents / 2).clamp(1, PARTS_MAX);
    let parts = pipeline::map(disk, count, |disk, number| {
        let part = number * extents / count..(number + 1) * extents / count;
        let mut records = Vec::new();
        let tail = log.scan_part(disk, part, &mut |_, batch, record| {
            if !matches!(record, Record::Append { .. } | Record::Ballots { .. } | Record::View { .. }) {
                records.push((batch, record));
            }
        })?;
        Ok((records, tail))
    });
    let parts: Vec<_> = match parts.into_iter().collect() {
        // Only a scan from the start can tell which records precede the first unreadable batch.
        Err(Error::Damaged { .. }) => {
            return log.scan(disk, &mut |_, batch, record| catalog.apply(batch, record));
        }
        parts => parts?,
    };
    let mut end = Tail::default();
    for (records, tail) in parts {
        records.into_iter().for_each(|(batch, record)| catalog.apply(batch, record));
        end = tail;
    }
    Ok(end)
}

/// Divides the live streams into families, and loads their checkpoints unless that happens late. Also returns the number of
/// each stream's family.
fn families<'a>(
    disk: &mut dyn Disk,
    dir: &'a str,
    catalog: &'a Catalog,
    config: &'a Config,
    loads_late: bool,
) -> (Vec<Family<'a>>, BTreeMap<u64, usize>) {
    let mut families = Vec::new();
    let mut numbers = BTreeMap::new();
    let mut checkpointed = Vec::new();
    let mut paths = Vec::new();
    for (&stream, base) in &catalog.bases {
        let root = catalog.ancestry(stream).last().unwrap_or(stream);
        // States that share one thread's heap can only be defragmented together.
        let number = if loads_late { 0 } else { *numbers.entry(root).or_insert(families.len()) };
        if number == families.len() {
            families.push(Family::new(dir, catalog, config, disk.heap()));
        }
        numbers.insert(stream, number);
        families[number].bases.insert(base.number);
        if let Origin::Checkpoint { file } = base.origin
            && !loads_late
        {
            checkpointed.push((number, file));
            paths.push(layout::checkpoint(dir, file));
        }
    }
    for ((number, file), loaded) in
        checkpointed.into_iter().zip(read_checkpoints(disk, &paths, config.store_limits()))
    {
        families[number].checkpoints.insert(file, loaded);
    }
    (families, numbers)
}

/// Reads the log, and sends the records of the live streams to their families in batches.
fn distribute(
    disk: &mut dyn Disk,
    log: Log<'_>,
    catalog: &Catalog,
    families: &BTreeMap<u64, usize>,
    config: &Config,
    loads_late: bool,
    pipeline: &Pipeline<'_, Family<'_>>,
) -> Result<Tail, Error> {
    let count = families.values().max().map_or(1, |last| last + 1);
    let limit = BATCH_BYTES.min(BACKLOG_BYTES.min(config.memory_limit / 8) / count as u64);
    let mut batches: Vec<Batch> = (0..count).map(|_| Batch::default()).collect();
    // The family of each stream whose base has been read. Earlier records are obsolete.
    let mut begun: BTreeMap<u64, usize> = BTreeMap::new();
    let result = log.scan(disk, &mut |disk, _, record| {
        let family = match &record {
            Record::Begin { stream, base, .. }
                if catalog.bases.get(stream).is_some_and(|live| live.number == *base) =>
            {
                begun.extend(families.get_key_value(stream));
                families.get(stream)
            }
            Record::Append { stream, .. } | Record::Ballots { stream, .. } | Record::View { stream, .. } => {
                begun.get(stream)
            }
            _ => None,
        };
        let Some(&family) = family else { return };
        if loads_late && let Record::Begin { origin: Origin::Checkpoint { file }, .. } = record {
            // Earlier entries may delete the records whose place this state has taken.
            batches[family].send(family, pipeline);
            let path = layout::checkpoint(log.dir, file);
            // The other states are out of reach while this one is loaded, so their gaps must be closed first.
            pipeline.send(family, 0, Input::Expect(disk.size(&path).unwrap_or(0).saturating_mul(EXPANSION)));
            pipeline.drain();
            let loaded = read_checkpoint(disk, &path, config.store_limits());
            pipeline.send(family, 0, Input::Checkpoint(file, Box::new(loaded)));
        }
        let batch = &mut batches[family];
        batch.push(record);
        if batch.bytes >= limit {
            batch.send(family, pipeline);
        }
    });
    // The records before any damage are replayed too, so that an operator can salvage them.
    batches.iter_mut().enumerate().for_each(|(family, batch)| batch.send(family, pipeline));
    result
}

/// Records that wait to be sent to one family.
#[derive(Default)]
struct Batch {
    records: Vec<Record>,
    bytes: u64,
    /// Free space for the next entries.
    buffer: BytesMut,
}

impl Batch {
    fn push(&mut self, mut record: Record) {
        // Copy the entries, so that a quiet replica does not pin the transactions of busy ones.
        if let Record::Append { entries, .. } = &mut record {
            let len = entries.bytes().len();
            if self.buffer.capacity() < len {
                self.buffer = BytesMut::with_capacity((8 * len).min(BUFFER_BYTES).max(len));
            }
            self.buffer.extend_from_slice(entries.bytes());
            *entries = Entries::from_encoded(entries.len(), self.buffer.split().freeze());
            self.bytes += len as u64;
        }
        self.bytes += size_of::<Record>() as u64;
        self.records.push(record);
    }

    fn send(&mut self, family: usize, pipeline: &Pipeline<'_, Family<'_>>) {
        if let bytes @ 1.. = std::mem::take(&mut self.bytes) {
            pipeline.send(family, bytes, Input::Records(std::mem::take(&mut self.records)));
        }
    }
}

/// What the second pass sends to a family.
enum Input {
    Records(Vec<Record>),
    /// A state of about this size will be loaded next.
    Expect(u64),
    /// A checkpoint that was loaded late, with its file number.
    Checkpoint(u64, Box<Loaded>),
}

/// Replicas that must be rebuilt together, because a group created by a split gets its state from its parent.
struct Family<'a> {
    dir: &'a str,
    config: &'a Config,
    catalog: &'a Catalog,
    heap: Option<Arc<dyn Heap>>,
    /// The numbers of the bases to start from.
    bases: BTreeSet<u64>,
    /// The checkpoints of those bases, by file number.
    checkpoints: BTreeMap<u64, Loaded>,
    /// The error that has ended the replay of this family.
    error: Option<Error>,
    /// The replica of each stream. For a replica that cannot be rebuilt, holds the error and the latest view, which its
    /// tombstone needs.
    streams: BTreeMap<u64, Result<Image, (ViewStart, Error)>>,
    /// States that were split off, by parent stream and new group.
    halves: BTreeMap<(u64, GroupId), Store>,
    /// The largest size of each stream's state.
    peaks: BTreeMap<u64, u64>,
}

impl Consumer for Family<'_> {
    type Item = Input;

    fn consume(&mut self, input: Input) {
        match input {
            _ if self.error.is_some() => {}
            Input::Expect(bytes) => {
                if let Some(heap) = self.heap.clone() {
                    heap.prepare(bytes, &mut |defrag| self.defragment(defrag));
                }
            }
            Input::Checkpoint(file, loaded) => drop(self.checkpoints.insert(file, *loaded)),
            Input::Records(records) => {
                let taken = records.into_iter().try_for_each(|record| self.take(record));
                let streams = Vec::from_iter(self.streams.keys().copied());
                let applied = streams.into_iter().try_for_each(|stream| self.apply(stream));
                self.error = applied.and(taken).err();
            }
        }
    }
}

impl<'a> Family<'a> {
    const fn new(
        dir: &'a str,
        catalog: &'a Catalog,
        config: &'a Config,
        heap: Option<Arc<dyn Heap>>,
    ) -> Self {
        Self {
            dir,
            config,
            catalog,
            heap,
            bases: BTreeSet::new(),
            checkpoints: BTreeMap::new(),
            error: None,
            streams: BTreeMap::new(),
            halves: BTreeMap::new(),
            peaks: BTreeMap::new(),
        }
    }

    fn take(&mut self, record: Record) -> Result<(), Error> {
        match record {
            Record::Begin { stream, base, origin, view, snapshot } if self.bases.remove(&base) => {
                let image = match self.load(origin, &view, snapshot) {
                    Ok(machine) => {
                        let checkpoint =
                            machine.store().filter(|_| matches!(origin, Origin::Checkpoint { .. }));
                        let checkpointed_bytes = checkpoint.map_or(0, Store::unpacked_bytes);
                        Ok(Image {
                            view,
                            log: StoredLog::new(snapshot.index, snapshot.chain),
                            machine,
                            checkpointed_bytes,
                        })
                    }
                    Err(error @ Error::Damaged { .. }) => Err((view, error)),
                    Err(error) => return Err(error),
                };
                // A state counts even if no entry follows its checkpoint.
                if let (Ok(image), Origin::Checkpoint { .. }) = (&image, origin) {
                    self.peaks.insert(stream, image.bytes());
                }
                self.streams.insert(stream, image);
                if let Origin::Split { parent } = origin {
                    self.drop_if_spent(parent);
                }
            }
            Record::Append { stream, first, chain, decided, entries } => {
                let Some(Ok(image)) = self.streams.get_mut(&stream) else { return Ok(()) };
                if !image.log.append(first, chain, &entries) {
                    return Err(Error::damaged(
                        self.dir,
                        format_args!("the log of group {} has a gap at {first}", image.view.group),
                    ));
                }
                image.log.decide(decided);
            }
            Record::Ballots { stream, promised, accepted_round } => {
                if let Some(Ok(image)) = self.streams.get_mut(&stream) {
                    image.log.set_ballots(promised, accepted_round);
                }
            }
            Record::View { stream, view: new } => {
                if let Some(Ok(Image { view, .. }) | Err((view, _))) = self.streams.get_mut(&stream) {
                    *view = new;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Frees a stream that was replayed only for its splits, once all groups that start from those have their states.
    fn drop_if_spent(&mut self, stream: u64) {
        let Catalog { current, overruled, bases, .. } = self.catalog;
        let is_live = current.values().chain(overruled).any(|live| *live == stream);
        let waits = |base: &Base| {
            base.origin == Origin::Split { parent: stream } && self.bases.contains(&base.number)
        };
        if !is_live && !bases.values().any(waits) {
            self.streams.remove(&stream);
        }
    }

    fn load(&mut self, origin: Origin, view: &ViewStart, snapshot: SnapshotId) -> Result<Machine, Error> {
        let limits = self.config.store_limits();
        match origin {
            Origin::Empty => Ok(Shape { group: view.group, slots: view.slots, limits }.machine()),
            Origin::Checkpoint { file } => match self.checkpoints.remove(&file).transpose()? {
                Some((found, machine)) if found == snapshot => Ok(machine),
                _ => Err(Error::damaged(
                    &layout::checkpoint(self.dir, file),
                    "it is not the checkpoint that the log names",
                )),
            },
            Origin::Split { parent } => {
                if let Some(Err((_, error))) = self.streams.get(&parent) {
                    return Err(error.clone());
                }
                self.apply(parent)?;
                let half = self
                    .halves
                    .remove(&(parent, view.group))
                    .filter(|half| (half.applied(), half.digest()) == (snapshot.index, snapshot.digest));
                half.map(Machine::Data).ok_or_else(|| {
                    Error::damaged(self.dir, format_args!("the log lacks the split of group {}", view.group))
                })
            }
        }
    }

    /// Applies the decided entries of a stream, as far as they fit in memory.
    fn apply(&mut self, stream: u64) -> Result<(), Error> {
        let mut has_entries =
            matches!(self.streams.get(&stream), Some(Ok(image)) if image.log.unapplied().next().is_some());
        while has_entries {
            if let Some(heap) = self.heap.clone() {
                heap.make_room(&mut |defrag| self.defragment(defrag)).map_err(Error::io("load", self.dir))?;
            }
            has_entries = self.apply_some(stream);
        }
        Ok(())
    }

    fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        defrag.each(self.streams.values_mut().flatten(), |defrag, image| match &mut image.machine {
            Machine::Data(store) => store.defragment(defrag),
            Machine::Directory { .. } => true,
        })
    }

    /// Returns whether further entries may follow.
    fn apply_some(&mut self, stream: u64) -> bool {
        let Some(Ok(image)) = self.streams.get_mut(&stream) else { return false };
        let peak = self.peaks.entry(stream).or_default();
        *peak = image.bytes().max(*peak);
        // After a power cut the replicas' logs end at different positions. Retain recent entries, so that lagging
        // replicas can catch up without a snapshot.
        let tail = self.config.limits.tail_min.max(self.config.retention(self.catalog.bases.len()) / 4);
        image.apply(tail, |group, half| {
            // A group that has a checkpoint of its own does not start from its half.
            let starts_here = |base: &Base| {
                base.origin == Origin::Split { parent: stream } && base.snapshot.index == half.applied()
            };
            if self.catalog.bases.values().any(starts_here) {
                self.halves.insert((stream, group), half);
            }
        })
    }
}
