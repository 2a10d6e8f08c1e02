//! Linearizable reads without an entry in the log.
//!
//! A read waits for a heartbeat round that started after the read arrived. If a majority replies that it has promised
//! this leader's ballot, no newer leader can have decided anything before the round began. Many reads share a round. A
//! leader with a lease skips the round, and serves pending reads at the end of the loop iteration.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::Wanted;
use haystack_wire::message::rows::Selection;

use super::ReplyTo;
use crate::store::PAGE_LIMIT;

/// Maximum pending reads per group: 16 each for 4,096 clients.
const READS_LIMIT: usize = 65_536;
/// Maximum bytes of keys and requested pages in a group's pending reads. A round's reads are answered together, so this
/// matches the link window of one busy client.
const READS_BYTES: usize = 8 << 20;
/// The bytes charged for a count query, which costs about as much as a page of this size.
const COUNT_BYTES: usize = 16 << 10;

/// The largest capacity, in reads, of a queue that is kept for the next round.
const REUSED_MAX: usize = 64;

/// The data that a read asks for.
#[derive(Clone, Debug)]
pub(super) enum Target {
    /// One key.
    Get(Bytes),
    /// Several keys.
    Items(Vec<Wanted>),
    /// Several keys. For each absent key, the result also gives a log position since which the key has not been set.
    /// For each collection, it gives the summary and the selected rows.
    Fetch(Vec<Wanted>, Vec<Selection>),
    /// Nothing: a backup only needs to know that this replica still leads.
    Leadership,
    /// Nothing: a `Wait` has timed out. A deposed leader must not answer it, or the client would keep waiting there.
    WaitTimeout,
    /// Nothing: the `Take` of this turn waits elsewhere, and only needs the confirmation. This read gets no reply.
    Turn(u64),
    /// The number of keys, once the locks taken below the index are released. The read's round sets the index.
    Count(SlotRange, LogIndex),
    /// Like [`Self::Count`], for each database. The group must own the slot.
    Census(Slot, LogIndex),
    /// A page of keys.
    Page {
        /// Must equal the group's slot range exactly.
        slots: SlotRange,
        /// The page starts after this key.
        after: Option<Bytes>,
        /// Approximate page size in bytes.
        limit: u32,
        /// `None` for a plain scan.
        list: Option<ListOptions>,
    },
}

/// Which keys a listing returns, and whether with their values and their types.
#[derive(Clone, Debug)]
pub(super) struct ListOptions {
    pub(super) prefix: Bytes,
    pub(super) values: bool,
    pub(super) is_typed: bool,
}

impl Target {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Get(key) => key.len(),
            Self::Leadership | Self::WaitTimeout | Self::Turn(_) => 0,
            Self::Count(..) | Self::Census(..) => COUNT_BYTES,
            Self::Items(keys) => key_bytes(keys),
            Self::Fetch(keys, selections) => key_bytes(keys) + selection_bytes(selections),
            Self::Page { after, limit, list, .. } => {
                let prefix = list.as_ref().map_or(0, |list| list.prefix.len());
                prefix + after.as_ref().map_or(0, Bytes::len) + PAGE_LIMIT.min(*limit as usize)
            }
        }
    }
}

fn key_bytes(keys: &[Wanted]) -> usize {
    keys.iter().map(|wanted| size_of::<Wanted>() + wanted.key.len()).sum()
}

/// The memory that a pending request holds for its selections.
pub(super) fn selection_bytes(selections: &[Selection]) -> usize {
    selections.iter().map(|selection| size_of::<Selection>() + selection.encoded_len()).sum()
}

/// A pending read.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) reply_to: ReplyTo,
    /// The client's request ID.
    pub(super) id: u64,
    pub(super) target: Target,
}

/// Reads whose round is confirmed.
#[derive(Debug)]
pub(super) struct Asked {
    /// The decided index when the round began.
    pub(super) at: LogIndex,
    pub(super) reads: VecDeque<Read>,
}

#[derive(Debug)]
struct Round {
    nonce: u64,
    at: LogIndex,
}

/// The reads of one group at its leader.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Reads that arrived after the current round began, and need the next one.
    waiting: VecDeque<Read>,
    /// Reads that the current round will confirm.
    asked: VecDeque<Read>,
    /// Bytes charged for `waiting` and `asked` together.
    bytes: usize,
    round: Option<Round>,
}

impl Reads {
    /// Queues a read. `late` enables a deliberate bug for mutation tests, in which the read joins the round already in
    /// progress.
    ///
    /// # Errors
    /// If the queue is full.
    pub(super) fn push(&mut self, read: Read, late: bool) -> Result<(), Read> {
        let bytes = self.bytes + read.target.bytes();
        if self.waiting.len() + self.asked.len() >= READS_LIMIT || bytes > READS_BYTES {
            return Err(read);
        }
        self.bytes = bytes;
        if late && self.round.is_some() {
            self.asked.push_back(read);
        } else {
            self.waiting.push_back(read);
        }
        Ok(())
    }

    /// Whether reads wait for a round that has not begun.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The nonce of the round in progress.
    pub(super) fn nonce(&self) -> Option<u64> {
        self.round.as_ref().map(|round| round.nonce)
    }

    /// The reads that the current round covers.
    pub(super) const fn asked(&self) -> &VecDeque<Read> {
        &self.asked
    }

    /// Takes the waiting reads without a round, for a leader that has a lease.
    pub(super) fn take_waiting(&mut self, at: LogIndex) -> Asked {
        let reads = core::mem::take(&mut self.waiting);
        self.taken(at, reads)
    }

    fn taken(&mut self, at: LogIndex, reads: VecDeque<Read>) -> Asked {
        self.bytes -= reads.iter().map(|read| read.target.bytes()).sum::<usize>();
        Asked { at, reads }
    }

    /// Whether reads are waiting and no round is in progress. A round with lost replies is not repeated, because
    /// replies to any later heartbeat confirm it too.
    pub(super) fn wants_round(&self) -> bool {
        self.round.is_none() && !self.waiting.is_empty()
    }

    /// Starts a round that covers all reads received so far.
    pub(super) fn begin(&mut self, nonce: u64, at: LogIndex) {
        assert!(self.asked.is_empty(), "only one read round is in progress at a time");
        core::mem::swap(&mut self.asked, &mut self.waiting);
        self.round = Some(Round { nonce, at });
    }

    /// Takes the reads that may be served now that a majority has answered the heartbeat with this nonce.
    pub(super) fn confirmed(&mut self, nonce: u64) -> Option<Asked> {
        let round = self.round.take_if(|round| round.nonce == nonce)?;
        let reads = core::mem::take(&mut self.asked);
        Some(self.taken(round.at, reads))
    }

    /// Keeps the allocation of a queue whose reads have been served.
    pub(super) fn reuse(&mut self, empty: VecDeque<Read>) {
        let unallocated =
            [&mut self.waiting, &mut self.asked].into_iter().find(|queue| queue.capacity() == 0);
        if let Some(queue) = unallocated.filter(|_| empty.capacity() <= REUSED_MAX) {
            *queue = empty;
        }
    }

    /// Removes all pending reads, when this replica stops leading.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Read> + use<> {
        self.round = None;
        self.bytes = 0;
        core::mem::take(&mut self.asked).into_iter().chain(core::mem::take(&mut self.waiting))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(id: u64, bytes: usize) -> Read {
        let reply_to = ReplyTo { handle: [1, 0], forwarded: false, received: haystack_wire::Instant::ZERO };
        Read { reply_to, id, target: Target::Get(Bytes::from(vec![b'k'; bytes])) }
    }

    #[test]
    fn read_round_covers_only_earlier_reads_and_needs_its_own_nonce() {
        let mut reads = Reads::default();
        reads.push(read(1, 1), false).unwrap();
        assert!(reads.wants_round());
        reads.begin(7, LogIndex(3));
        reads.push(read(2, 1), false).unwrap();
        assert!(!reads.wants_round(), "one round at a time");
        assert!(reads.confirmed(6).is_none(), "an earlier round's nonce");
        let asked = reads.confirmed(7).unwrap();
        assert_eq!((asked.at, asked.reads.len(), asked.reads[0].id), (LogIndex(3), 1, 1));
        assert!(reads.wants_round(), "a later read needs its own round");
        assert!(reads.confirmed(7).is_none(), "a round confirms once");
    }

    #[test]
    fn reads_beyond_the_byte_limit_are_refused_until_pending_reads_are_removed() {
        let mut reads = Reads::default();
        let long = READS_BYTES / 4;
        (0..4).for_each(|id| reads.push(read(id, long), false).unwrap());
        assert_eq!(reads.push(read(4, 1), false).unwrap_err().id, 4);
        reads.begin(1, LogIndex(0));
        assert_eq!(reads.confirmed(1).unwrap().reads.len(), 4);
        reads.push(read(5, long), false).unwrap();
        assert_eq!(reads.drain().count(), 1);
        (0..4).for_each(|id| reads.push(read(id, long), false).unwrap());
    }

    #[test]
    fn pending_scans_count_their_page_size_towards_the_byte_limit() {
        let mut reads = Reads::default();
        let slots = SlotRange { first: Slot(0), last: Slot(1) };
        let scan = |id, limit| Read {
            target: Target::Page { slots, after: None, limit, list: None },
            ..read(id, 0)
        };
        let most = (READS_BYTES / PAGE_LIMIT) as u64;
        (0..most).for_each(|id| reads.push(scan(id, u32::MAX), false).unwrap());
        assert!(reads.push(scan(most, 1), false).is_err());
    }
}
