//! The state machine behind a group's log.

use bytes::{Bytes, BytesMut};
use haystack_wire::ids::{GroupId, LogIndex};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::snapshot::Part;
use xxhash_rust::xxh3::xxh3_128;

use crate::directory::machine::DirectoryMachine;
use crate::store::{Chunk, FrozenId, Limits, Remains, Restore, Store};

/// Size limit of a directory snapshot. A map of 1,024 groups and nodes takes less than a tenth of it.
const DIRECTORY_MAX: usize = 4 << 20;

/// A group's state machine: the directory's or a partition's.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "only one group is the small variant")]
pub enum Machine {
    /// Group 0.
    Directory {
        /// The directory's state.
        machine: DirectoryMachine,
        /// An encoded snapshot that other replicas may fetch.
        frozen: Option<(FrozenId, Bytes)>,
    },
    /// A partition.
    Data(Store),
}

/// The parameters needed to create an empty state machine for a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) group: GroupId,
    /// The partition's slots. `None` for the directory.
    pub(crate) slots: Option<SlotRange>,
    /// The limits of a partition's store.
    pub(crate) limits: Limits,
}

impl Shape {
    /// An empty state machine.
    pub(crate) fn machine(&self) -> Machine {
        match self.slots {
            None => Machine::directory(),
            Some(SlotRange { first, last }) => {
                Machine::Data(Store::new(self.group, first, last, self.limits))
            }
        }
    }
}

/// A partly received snapshot.
#[derive(Debug)]
pub(crate) enum Collected {
    Directory { id: FrozenId, bytes: BytesMut },
    Data(Box<Restore>),
}

/// The snapshot cannot be used: damaged, too large, or not what was announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unusable;

impl Machine {
    /// The store, unless this is the directory.
    pub const fn store(&self) -> Option<&Store> {
        match self {
            Self::Directory { .. } => None,
            Self::Data(store) => Some(store),
        }
    }

    /// An empty directory.
    pub fn directory() -> Self {
        Self::Directory { machine: DirectoryMachine::default(), frozen: None }
    }

    /// Freezes the state at the applied index `index`. If a snapshot is already frozen, returns that one.
    pub(super) fn freeze(&mut self, index: LogIndex) -> FrozenId {
        match self {
            Self::Directory { machine, frozen } => {
                let (id, _) = frozen.get_or_insert_with(|| {
                    let bytes = machine.snapshot();
                    (FrozenId { index, digest: xxh3_128(&bytes) }, bytes)
                });
                *id
            }
            Self::Data(store) => store.freeze(index),
        }
    }

    /// Releases the frozen snapshot.
    pub(super) fn thaw(&mut self) {
        match self {
            Self::Directory { frozen, .. } => *frozen = None,
            Self::Data(store) => store.thaw(),
        }
    }

    /// Whether `snapshot` is still frozen in a partition's store, which drops a snapshot once too much data has
    /// changed. Always false for the directory.
    pub(super) fn is_frozen(&self, snapshot: SnapshotId) -> bool {
        self.store().and_then(Store::frozen)
            == Some(FrozenId { index: snapshot.index, digest: snapshot.digest })
    }

    /// Reads about `limit` bytes from the start of `part` of the frozen snapshot.
    pub(super) fn piece(&self, id: FrozenId, part: &Part, limit: usize) -> Chunk {
        match self {
            Self::Directory { frozen: Some((frozen, bytes)), .. } if *frozen == id => {
                Chunk::Bytes { bytes: bytes.clone(), rest: None }
            }
            Self::Directory { .. } => Chunk::Gone,
            Self::Data(store) => store.chunk(id, part, limit),
        }
    }

    /// Freezes the state for a checkpoint. The directory is not frozen: its checkpoint is a single piece, which the
    /// caller must read immediately.
    pub(crate) fn begin_checkpoint(&mut self, index: LogIndex) {
        if let Self::Data(store) = self {
            store.begin_checkpoint(index);
        }
    }

    /// See [`Store::checkpoint_piece`].
    pub(crate) fn checkpoint_piece(&mut self, part: &Part, limit: usize) -> Option<(Bytes, Option<Part>)> {
        match self {
            Self::Directory { machine, .. } => Some((machine.snapshot(), None)),
            Self::Data(store) => store.checkpoint_piece(part, limit),
        }
    }

    pub(crate) fn end_checkpoint(&mut self) {
        if let Self::Data(store) = self {
            store.end_checkpoint();
        }
    }

    /// An exclusive upper bound on the log indexes that have modified the state.
    pub(super) const fn touched(&self) -> LogIndex {
        match self {
            // The maximum keeps followers from helping to serve the directory's snapshot, which is too small to
            // benefit.
            Self::Directory { .. } => LogIndex(u64::MAX),
            Self::Data(store) => store.applied(),
        }
    }

    /// A partition's data, to be freed incrementally.
    pub(crate) fn into_remains(self) -> Option<Remains> {
        match self {
            Self::Directory { .. } => None,
            Self::Data(store) => Some(store.into_remains()),
        }
    }

    /// A digest of the whole state. Replicas with the same applied index have the same digest.
    pub fn digest(&self) -> u128 {
        match self {
            Self::Directory { machine, .. } => machine.digest(),
            Self::Data(store) => store.digest(),
        }
    }
}

impl Collected {
    /// Begins to collect the snapshot `id`.
    pub(crate) fn new(shape: &Shape, id: FrozenId) -> Self {
        match shape.slots {
            None => Self::Directory { id, bytes: BytesMut::new() },
            Some(SlotRange { first, last }) => {
                Self::Data(Box::new(Restore::new(shape.group, first, last, shape.limits, id)))
            }
        }
    }

    /// Bytes received so far.
    pub(super) fn received(&self) -> u64 {
        match self {
            Self::Directory { bytes, .. } => bytes.len() as u64,
            Self::Data(restore) => restore.received(),
        }
    }

    /// Roughly the memory that the pieces received so far take.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Directory { .. } => self.received(),
            Self::Data(restore) => restore.bytes(),
        }
    }

    /// Adds a piece of `part`; `left` says whether more of it follows. Returns further parts to request.
    pub(crate) fn push(&mut self, part: &Part, piece: &[u8], left: bool) -> Result<Vec<Part>, Unusable> {
        match self {
            Self::Directory { bytes, .. } => {
                if bytes.len() + piece.len() > DIRECTORY_MAX {
                    return Err(Unusable);
                }
                bytes.extend_from_slice(piece);
                Ok(Vec::new())
            }
            Self::Data(restore) => restore.push(part, piece, left).map_err(|_| Unusable),
        }
    }

    /// The partition data received so far, to be freed incrementally.
    pub(crate) fn into_remains(self) -> Option<Remains> {
        match self {
            Self::Directory { .. } => None,
            Self::Data(restore) => Some(restore.into_remains()),
        }
    }

    /// Builds the state machine, if the snapshot is complete and matches its digest.
    pub(crate) fn finish(self) -> Result<Machine, Unusable> {
        match self {
            Self::Directory { id, bytes } => {
                let bytes = bytes.freeze();
                if xxh3_128(&bytes) != id.digest {
                    return Err(Unusable);
                }
                let machine = DirectoryMachine::restore(&bytes).map_err(|_| Unusable)?;
                Ok(Machine::Directory { machine, frozen: None })
            }
            Self::Data(restore) => restore.finish().map(Machine::Data).map_err(|_| Unusable),
        }
    }
}
