//! Rebuilds the replicas from checkpoints and the log, without writing.
//!
//! A first pass over the log finds the base of each live stream. A second one replays those streams, in as many shards as the
//! disk offers threads. Neither holds more than a segment and a transaction in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use haystack_wire::ids::GroupId;
use haystack_wire::message::SnapshotId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::view::ViewStart;
use haystack_wire::storage::{Manifest, Origin, Record};

use super::catalog::{Catalog, Metadata};
use super::checkpoint::read_checkpoint;
use super::disk::{Disk, Error};
use super::scan::{Log, Tail};
use super::{layout, manifest};
use crate::broadcast::StoredLog;
use crate::config::Config;
use crate::group::{Image, Machine, Shape};
use crate::store::Store;

/// Bytes of decided entries that replay buffers, across all replicas, before applying them. Applying many to one store
/// at a time uses the CPU cache better.
const BACKLOG_BYTES: u64 = 128 << 20;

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
    let contents = replay(disk, dir, manifest, slots, config)?.contents;
    Ok(Contents { damage: damage.or(contents.damage), ..contents })
}

pub(super) fn replay(
    disk: &mut dyn Disk,
    dir: &str,
    manifest: Manifest,
    slots: Option<&[SlotRange]>,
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
    let tail = tolerate(log.scan(disk, &mut |_, batch, record| {
        catalog.apply(batch, record);
        Ok(())
    }))?;
    if catalog.metadata.peers.mode.level > config.feature_level {
        return Err(Error::Newer { path: dir.to_owned() });
    }
    slots.into_iter().for_each(|slots| catalog.retain_slots(slots));
    if !catalog.prune() {
        tolerate(Err(Error::damaged(dir, "the log lacks the start of a replica")))?;
    }
    catalog.last_number =
        manifest.extents.iter().map(|extent| extent.file).fold(catalog.last_number, u64::max);

    // A group created by a split gets its state from its parent, so both must be replayed in the same shard.
    let root = |stream: &u64| catalog.ancestry(*stream).last();
    let roots: BTreeSet<Option<u64>> = catalog.bases.keys().map(root).collect();
    let shards = Mutex::new(BTreeMap::new());
    disk.for_each_shard(&|disk, shard| {
        let own: BTreeSet<&Option<u64>> = roots.iter().skip(shard.index).step_by(shard.count).collect();
        let bases = catalog
            .bases
            .iter()
            .filter(|(stream, _)| own.contains(&root(stream)))
            .map(|(_, base)| base.number)
            .collect();
        let backlog = BACKLOG_BYTES.min(config.memory_limit / 8) / catalog.bases.len().max(1) as u64;
        let mut replay = Replay {
            dir,
            config,
            catalog: &catalog,
            bases,
            backlog,
            streams: BTreeMap::new(),
            halves: BTreeMap::new(),
        };
        let result = log.scan(disk, &mut |disk, _, record| replay.take(disk, record));
        catalog.bases.keys().for_each(|stream| replay.apply(*stream));
        shards.lock().unwrap_or_else(PoisonError::into_inner).insert(shard.index, (result, replay.streams));
    });
    let mut streams = BTreeMap::new();
    for (result, mut shard) in shards.into_inner().unwrap_or_else(PoisonError::into_inner).into_values() {
        tolerate(result)?;
        streams.append(&mut shard);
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
    Ok(Replayed { contents, catalog, tail, overruled })
}

/// The state of one shard in the second pass over the log, which rebuilds the replicas.
struct Replay<'a> {
    dir: &'a str,
    config: &'a Config,
    catalog: &'a Catalog,
    /// The numbers of the bases to start from.
    bases: BTreeSet<u64>,
    backlog: u64,
    /// The replica of each stream. For a replica that cannot be rebuilt, holds the error and the latest view, which its
    /// tombstone needs.
    streams: BTreeMap<u64, Result<Image, (ViewStart, Error)>>,
    /// States that were split off, by parent stream and new group.
    halves: BTreeMap<(u64, GroupId), Store>,
}

impl Replay<'_> {
    fn take(&mut self, disk: &mut dyn Disk, record: Record) -> Result<(), Error> {
        match record {
            Record::Begin { stream, base, origin, view, snapshot } if self.bases.remove(&base) => {
                let image = match self.load(disk, origin, &view, snapshot) {
                    Ok(machine) => {
                        let checkpoint =
                            machine.store().filter(|_| matches!(origin, Origin::Checkpoint { .. }));
                        let checkpointed_bytes = checkpoint.map_or(0, Store::bytes);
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
                self.streams.insert(stream, image);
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
                if image.log.backlog() > self.backlog {
                    self.apply(stream);
                }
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

    fn load(
        &mut self,
        disk: &mut dyn Disk,
        origin: Origin,
        view: &ViewStart,
        snapshot: SnapshotId,
    ) -> Result<Machine, Error> {
        let limits = self.config.store_limits();
        match origin {
            Origin::Empty => Ok(Shape { group: view.group, slots: view.slots, limits }.machine()),
            Origin::Checkpoint { file } => {
                let path = layout::checkpoint(self.dir, file);
                let (found, machine) = read_checkpoint(disk, &path, limits)?;
                if found == snapshot {
                    Ok(machine)
                } else {
                    Err(Error::damaged(&path, "it is not the checkpoint that the log names"))
                }
            }
            Origin::Split { parent } => {
                if let Some(Err((_, error))) = self.streams.get(&parent) {
                    return Err(error.clone());
                }
                self.apply(parent);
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

    fn apply(&mut self, stream: u64) {
        let Some(Ok(image)) = self.streams.get_mut(&stream) else { return };
        // After a power cut the replicas' logs end at different positions. Retain recent entries, so that lagging
        // replicas can catch up without a snapshot.
        let tail = self.config.limits.tail_min.max(self.config.retention(self.catalog.bases.len()) / 4);
        image.apply(tail, |group, half| {
            if self.catalog.bases.values().any(|base| base.origin == Origin::Split { parent: stream }) {
                self.halves.insert((stream, group), half);
            }
        });
    }
}
