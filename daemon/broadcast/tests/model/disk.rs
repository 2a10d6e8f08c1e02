//! A durable replica's disk. As in the daemon's write-ahead log, each sync is one atomic transaction.

use haystack_broadcast::paxos::{Broadcast, StoredLog, Vote};
use haystack_wire::ids::LogIndex;

use crate::entries;

/// The contents of a disk.
#[derive(Clone, Debug, Default)]
struct Image {
    vote: Vote,
    /// All entries from index 0 on.
    log: Vec<u8>,
    /// How many of the entries are in a checkpoint instead of in the write-ahead log.
    checkpointed: usize,
    decided: LogIndex,
}

#[derive(Debug, Default)]
pub(crate) struct Disk {
    stored: Image,
    /// What the disk will hold when the running sync ends.
    pending: Option<Image>,
}

impl Disk {
    pub(crate) const fn vote(&self) -> Vote {
        self.stored.vote
    }

    pub(crate) const fn is_syncing(&self) -> bool {
        self.pending.is_some()
    }

    /// Whether the replica has changes to write. A new decided index alone causes no sync.
    pub(crate) fn is_behind(&self, core: &Broadcast) -> bool {
        core.vote() != self.stored.vote || !core.is_backed()
    }

    /// Starts a sync. Only the changes that the replica reports are written, so an unreported change is lost.
    pub(crate) fn begin_sync(&mut self, core: &mut Broadcast, state: &[u8]) {
        let mut image = self.stored.clone();
        let first = core.take_unlogged().0 as usize;
        if core.take_replaced() {
            image.log = state.to_vec();
            image.checkpointed = first;
        }
        image.log.truncate(first);
        image.log.extend(entries::read(core, first, core.len()));
        image.vote = core.vote();
        image.decided = core.decided();
        self.pending = Some(image);
    }

    /// Ends the running sync, and returns the vote that it has written.
    pub(crate) fn end_sync(&mut self) -> Vote {
        self.stored = self.pending.take().expect("a sync is running");
        self.stored.vote
    }

    /// Returns the checkpoint's state and the log after a power cut, which loses the running sync.
    ///
    /// A sync that reaches the disk just before the cut needs no case of its own. It equals one that ends, and whose
    /// messages are then lost.
    pub(crate) fn recover(&mut self) -> (Vec<u8>, StoredLog) {
        self.pending = None;
        let Image { vote, log, checkpointed, decided } = &self.stored;
        let (state, rest) = log.split_at(*checkpointed);
        let start = LogIndex(state.len() as u64);
        let chain = entries::chain(state);
        let mut stored = StoredLog::new(start, chain);
        stored.set_ballots(vote.promised, vote.accepted_round);
        let rest = rest.iter().copied().map(entries::entry).collect();
        assert!(stored.append(start, chain, &rest), "the stored entries do not continue the checkpoint");
        stored.decide(*decided);
        (state.to_vec(), stored)
    }
}
