//! Linearizable reads without an entry in the log.
//!
//! A read waits for a heartbeat round that started after the read arrived. If a majority replies that it has promised
//! this leader's ballot, no newer leader can have decided anything before the round began. Many reads share a round. A
//! leader with a lease skips the round, and serves pending reads at the end of the loop iteration.
//!
//! A forwarded read needs no round if its forwarder's vote and the leader are a majority.
//!
//! Rounds overlap if the majority is far away, so that a read need not wait for the end of the previous round.

mod mutations;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::Wanted;
use haystack_wire::message::fetch::{Fetch, Selector};
use haystack_wire::message::reservation::Check;

use super::ReplyTo;
use crate::store::PAGE_LIMIT;

/// Maximum pending reads per group: 16 each for 4,096 clients.
const READS_LIMIT: usize = 65_536;
/// Maximum bytes of keys and requested pages in a group's pending reads. A round's reads are answered together, so this
/// matches the link window of one busy client.
const READS_BYTES: usize = 8 << 20;
/// The bytes charged for a count query, which costs about as much as a page of this size.
const COUNT_BYTES: usize = 16 << 10;

/// The shortest round trip at which rounds overlap. Below it, processors limit the rate of reads, and one round at a
/// time makes the largest batches.
const OVERLAP_RTT_MIN: Duration = Duration::from_micros(250);
/// The number of rounds in flight that may begin without a pause.
const BURST_ROUNDS: usize = 8;
/// The number of further rounds. They are spread over a round trip, so that a burst of reads cannot use them all up.
const PACED_ROUNDS: u32 = 8;
/// Maximum rounds in flight per group.
const ROUNDS_LIMIT: usize = BURST_ROUNDS + PACED_ROUNDS as usize;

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
    Fetch(Fetch),
    /// Nothing: a backup only needs to know that this replica still leads.
    Leadership,
    /// Nothing: a `Wait` or a tracker's poll has timed out. A deposed leader must not answer it, or the client would keep waiting there.
    WaitTimeout,
    /// Nothing: the request for this latch waits elsewhere, and only needs the confirmation. This read gets no reply.
    Latch(u64),
    /// Whether reservations are intact.
    Check(Box<Check>),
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
    pub(super) omits_locks: bool,
    pub(super) is_of_emptied: bool,
}

impl Target {
    /// The keys that the read names.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (key, keys) = match self {
            Self::Get(key) => (Some(key), &[][..]),
            Self::Items(keys) | Self::Fetch(Fetch { keys, .. }) => (None, &keys[..]),
            _ => (None, &[][..]),
        };
        key.into_iter().chain(keys.iter().map(|wanted| &wanted.key))
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Get(key) => key.len(),
            Self::Leadership | Self::WaitTimeout | Self::Latch(_) => 0,
            Self::Check(check) => {
                let scopes = check.scopes.iter().map(|it| size_of_val(it) + it.scope.prefix.len());
                check.keys.iter().map(|it| size_of_val(it) + it.0.len()).chain(scopes).sum()
            }
            Self::Count(..) | Self::Census(..) => COUNT_BYTES,
            Self::Items(keys) => key_bytes(keys),
            Self::Fetch(Fetch { keys, selections, .. }) => key_bytes(keys) + selection_bytes(selections),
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
pub(super) fn selection_bytes(selections: &[Selector]) -> usize {
    selections.iter().map(|selection| size_of::<Selector>() + selection.encoded_len()).sum()
}

/// A pending read.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) reply_to: ReplyTo,
    /// The client's request ID.
    pub(super) id: u64,
    pub(super) target: Target,
}

/// Reads that are confirmed together.
#[derive(Debug)]
pub(super) struct Asked {
    /// The decided index when the round began.
    pub(super) at: LogIndex,
    pub(super) reads: VecDeque<Read>,
}

#[derive(Debug)]
struct Round {
    nonce: u64,
    began: Instant,
    asked: Asked,
}

/// The reads of one group at its leader.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Reads that arrived after the latest round began, and need the next one.
    waiting: VecDeque<Read>,
    /// Reads that a vote has confirmed.
    voted: VecDeque<Read>,
    /// The rounds in flight, oldest first.
    rounds: VecDeque<Round>,
    /// An empty queue, kept for its allocation.
    spare: VecDeque<Read>,
    /// The number of reads in all queues together.
    count: usize,
    /// Bytes charged for those reads.
    bytes: usize,
    /// The shortest round trip to a majority.
    min_rtt: Duration,
}

impl Reads {
    /// Queues a read for the next round.
    ///
    /// # Errors
    /// If the queue is full.
    pub(super) fn push(&mut self, read: Read) -> Result<(), Refusal> {
        let bytes = self.bytes + read.target.bytes();
        if self.count >= READS_LIMIT || bytes > READS_BYTES {
            return Err(Refusal::Overloaded);
        }
        self.bytes = bytes;
        self.count += 1;
        self.waiting.push_back(read);
        Ok(())
    }

    pub(super) const fn min_rtt(&self) -> Duration {
        self.min_rtt
    }

    pub(super) const fn set_min_rtt(&mut self, min_rtt: Duration) {
        self.min_rtt = min_rtt;
    }

    /// Whether reads wait for a round that has not begun.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Confirms the latest read, if that is this request. Other reads may have begun after its vote was taken.
    pub(super) fn confirm_latest(&mut self, reply_to: ReplyTo, id: u64) -> bool {
        let read = self.waiting.pop_back_if(|read| read.id == id && read.reply_to.handle == reply_to.handle);
        let Some(read) = read else { return false };
        self.voted.push_back(read);
        true
    }

    pub(super) fn has_voted(&self) -> bool {
        !self.voted.is_empty()
    }

    pub(super) fn take_voted(&mut self, at: LogIndex) -> Asked {
        let reads = core::mem::take(&mut self.voted);
        self.taken(Asked { at, reads })
    }

    /// Whether the round with this nonce is in flight.
    pub(super) fn has_round(&self, nonce: u64) -> bool {
        self.rounds.iter().any(|round| round.nonce == nonce)
    }

    /// The reads that the oldest round covers.
    pub(super) fn asked(&self) -> &VecDeque<Read> {
        self.rounds.front().map_or(&self.spare, |round| &round.asked.reads)
    }

    /// Takes the waiting reads without a round, for a leader that has a lease.
    pub(super) fn take_waiting(&mut self, at: LogIndex) -> Asked {
        let reads = core::mem::take(&mut self.waiting);
        self.taken(Asked { at, reads })
    }

    fn taken(&mut self, asked: Asked) -> Asked {
        self.count -= asked.reads.len();
        self.bytes -= asked.reads.iter().map(|read| read.target.bytes()).sum::<usize>();
        asked
    }

    /// Whether reads are waiting and another round may begin. A refusal needs no timer, because the end of a round in
    /// flight flushes the group. A round with lost replies is not repeated, because replies to any later heartbeat
    /// confirm it too.
    pub(super) fn wants_round(&self, now: Instant) -> bool {
        let may_follow = |latest: &Round| {
            self.min_rtt >= OVERLAP_RTT_MIN
                && self.rounds.len() < ROUNDS_LIMIT
                && (self.rounds.len() < BURST_ROUNDS || now >= latest.began + self.min_rtt / PACED_ROUNDS)
        };
        self.has_waiting() && self.rounds.back().is_none_or(may_follow)
    }

    /// Starts a round that covers the waiting reads.
    pub(super) fn begin(&mut self, now: Instant, nonce: u64, at: LogIndex) {
        let reads = core::mem::replace(&mut self.waiting, core::mem::take(&mut self.spare));
        self.rounds.push_back(Round { nonce, began: now, asked: Asked { at, reads } });
    }

    /// Ends the oldest round, and returns its reads.
    pub(super) fn take_oldest_round(&mut self) -> Option<Asked> {
        self.rounds.pop_front().map(|round| self.taken(round.asked))
    }

    /// Keeps the allocation of a queue whose reads have been served.
    pub(super) fn reuse(&mut self, empty: VecDeque<Read>) {
        let unallocated =
            [&mut self.waiting, &mut self.spare].into_iter().find(|queue| queue.capacity() == 0);
        if let Some(queue) = unallocated.filter(|_| empty.capacity() <= REUSED_MAX) {
            *queue = empty;
        }
    }

    /// Removes all pending reads, when this replica stops leading.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Read> + use<> {
        self.count = 0;
        self.bytes = 0;
        let asked = core::mem::take(&mut self.rounds).into_iter().flat_map(|round| round.asked.reads);
        asked.chain(core::mem::take(&mut self.waiting)).chain(core::mem::take(&mut self.voted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(id: u64, bytes: usize) -> Read {
        let reply_to = ReplyTo { handle: [1, 0], ..ReplyTo::default() };
        Read { reply_to, id, target: Target::Get(Bytes::from(vec![b'k'; bytes])) }
    }

    #[test]
    fn rounds_are_paced_after_a_burst_and_bounded() {
        let mut reads = Reads::default();
        let pause = Duration::from_millis(1);
        reads.set_min_rtt(pause * PACED_ROUNDS);
        let mut now = Instant::ZERO;
        for (step, rounds) in
            [(Duration::ZERO, BURST_ROUNDS), (pause / 50, BURST_ROUNDS + 2), (pause, ROUNDS_LIMIT)]
        {
            for id in 0..100 {
                now += step;
                reads.push(read(id, 1)).unwrap();
                if reads.wants_round(now) {
                    reads.begin(now, id, LogIndex(0));
                }
            }
            assert_eq!(reads.rounds.len(), rounds);
        }
        assert_eq!(reads.drain().count(), 300);
    }

    #[test]
    fn reads_beyond_the_byte_limit_are_refused_until_pending_reads_are_removed() {
        let mut reads = Reads::default();
        let long = READS_BYTES / 4;
        (0..4).for_each(|id| reads.push(read(id, long)).unwrap());
        assert_eq!(reads.push(read(4, 1)), Err(Refusal::Overloaded));
        reads.begin(Instant::ZERO, 1, LogIndex(0));
        assert_eq!(reads.take_oldest_round().unwrap().reads.len(), 4);
        reads.push(read(5, long)).unwrap();
        assert_eq!(reads.drain().count(), 1);
        (0..4).for_each(|id| reads.push(read(id, long)).unwrap());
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
        (0..most).for_each(|id| reads.push(scan(id, u32::MAX)).unwrap());
        assert!(reads.push(scan(most, 1)).is_err());
    }
}
