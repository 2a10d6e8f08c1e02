//! The sending half of one class: messages waiting, in flight, and to be sent again.
//!
//! A message is kept until it is fully acknowledged, and copied once per transmission. Exactly-once delivery relies on
//! message sequences; packets only record which messages they carried.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use haystack_base::cache::{prefetch_bytes, prefetch_front};
use haystack_base::codec::Encode;
use haystack_base::queue::Queue as _;
use haystack_base::time::Instant;

use super::body::Body;
use super::config::{ClassLimits, Credit};
use super::ranges::RangeSet;
use crate::batch;
use crate::frame::{Class, Extent, Part, message_len, message_room, put_message_header};

/// Minimum free bytes in a datagram to add a fragment.
const PIECE_MIN: usize = 64;
/// Minimum remaining credit, in bytes, to send part of a message.
const CREDIT_PIECE_MIN: u64 = 1024;
/// Largest buffer kept for reuse, in bytes: the capacity that a full batch can reach.
const SPARE_MAX: usize = 2 * batch::LIMIT;
/// The spare buffer is used only below this queue length, so that many small messages cannot each hold a large buffer.
const SPARE_USERS: usize = 3;
/// How many bytes of the spare buffer to prefetch: the size of a typical request or reply.
const PREFETCH_BYTES: usize = 128;

/// Part of a packet's content, recorded to map its ACK or loss back to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Run {
    /// Whole messages with consecutive sequences.
    Whole { class: Class, first: u64, count: u32 },
    /// One fragment of a message.
    Piece { class: Class, sequence: u64, offset: u32, len: u32 },
    /// A CREDIT frame for a class.
    Credit { class: Class },
}

/// The result of trying to append a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Filled {
    /// No data is queued, or no credit is left.
    Nothing,
    /// Data is queued but does not fit in the datagram.
    NoRoom,
    /// A frame was appended.
    Frame {
        /// Whether the payload extends to the end of the datagram, so that no frame may follow.
        full: bool,
        /// The frame's payload length in bytes.
        payload: usize,
    },
}

#[derive(Debug)]
struct Message {
    bytes: Body,
    /// CRC-32 of the whole message, computed when its last fragment first needs it.
    crc: Option<u32>,
    is_fragmented: bool,
    acked: bool,
}

/// Notices a class whose oldest data does not arrive, while other packets do.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The class's frontier, and when it was first seen there.
    seen: Option<((u64, u64), Instant)>,
}

impl Stall {
    /// Call this after each packet from the remote.
    pub(super) fn review(&mut self, now: Instant, class: &SendClass) {
        let frontier = class.frontier();
        if self.seen.map(|(known, _)| known) != frontier {
            self.seen = frontier.map(|frontier| (frontier, now));
        }
    }

    pub(super) fn since(&self) -> Option<Instant> {
        self.seen.map(|(_, since)| since)
    }
}

/// The sending half of a class.
#[derive(Debug)]
pub(super) struct SendClass {
    class: Class,
    limits: ClassLimits,
    /// Sequence of the message at the front of the queue.
    base: u64,
    queue: VecDeque<Message>,
    /// Sequence number for the next queued message.
    end: u64,
    /// Sequence of the first message that is not fully sent. Its first `next_offset` bytes have been sent.
    next: u64,
    next_offset: usize,
    /// Bytes not acknowledged.
    buffered: usize,
    /// Message bytes sent, each counted once.
    sent_bytes: u64,
    credit: Credit,
    resend: VecDeque<Run>,
    /// Acknowledged pieces of messages.
    pieces: BTreeMap<u64, RangeSet>,
    /// The size of the largest refused message, for which the application awaits room.
    refused: Option<u32>,
    /// The buffer of an acknowledged message, kept for reuse.
    spare: Vec<u8>,
    /// Whether the current association's last fragments carry their message's CRC, and not 0.
    pub(super) has_crc: bool,
}

impl SendClass {
    pub(super) fn new(class: Class, limits: ClassLimits) -> Self {
        Self {
            class,
            limits,
            base: 0,
            queue: VecDeque::new(),
            end: 0,
            next: 0,
            next_offset: 0,
            buffered: 0,
            sent_bytes: 0,
            credit: Credit::initial(class),
            resend: VecDeque::new(),
            pieces: BTreeMap::new(),
            refused: None,
            spare: Vec::new(),
            has_crc: true,
        }
    }

    pub(super) fn prefetch(&self) {
        prefetch_front(&self.queue);
        prefetch_bytes(self.spare.as_ptr(), self.spare.capacity().min(PREFETCH_BYTES));
    }

    /// Free bytes in the send window.
    pub(super) fn capacity(&self) -> usize {
        if self.queue.len() >= self.limits.messages as usize {
            return 0;
        }
        self.limits.bytes.saturating_sub(self.buffered)
    }

    /// Messages that were not wholly acknowledged.
    pub(super) fn unacked(&self) -> u64 {
        self.queue.iter().filter(|message| !message.acked).count() as u64
    }

    /// Total messages ever queued; a batch counts as one.
    pub(super) const fn taken(&self) -> u64 {
        self.end
    }

    /// Whether a message of `len` bytes fits. A refusal is recorded for [`Self::take_writable`].
    pub(super) fn admits(&mut self, len: usize) -> bool {
        // Bounded memory: the queue length is limited as well as the bytes, because empty messages take no bytes, and
        // acknowledged ones keep their entries until all earlier ones are acknowledged.
        if len > self.capacity() || self.queue.len() >= self.limits.messages as usize {
            self.refused = self.refused.max(Some(len as u32));
            return false;
        }
        true
    }

    /// Queues a message that passed [`Self::admits`].
    pub(super) fn push(&mut self, message: Bytes) {
        self.push_body(Body::Shared(message));
    }

    /// Queues an admitted message of `len` bytes. It is batched with the previous one if that is unsent and both fit in
    /// `room` bytes.
    pub(super) fn push_batched(&mut self, message: &impl Encode, len: usize, room: usize) {
        let waits = self.end - self.next > u64::from(self.next_offset > 0);
        let more = len + batch::OVERHEAD;
        // A message must not change once any of it was sent, or a retransmission would differ from what the receiver
        // holds. Only the last message grows, and only at its end, so batching keeps the FIFO order.
        if waits
            && self.buffered + more <= self.limits.bytes
            && let Some(Message { bytes: Body::Own(last), is_fragmented: false, .. }) = self.queue.back_mut()
            && last.len() + more <= room.min(self.limits.message_bytes).min(batch::LIMIT)
        {
            let before = last.len();
            batch::push(last, message);
            self.buffered += last.len() - before;
            return;
        }
        if len > batch::LIMIT {
            return self.push_body(Body::long(message, len));
        }
        let mut bytes =
            if self.queue.len() < SPARE_USERS { core::mem::take(&mut self.spare) } else { Vec::new() };
        if bytes.capacity() < len {
            bytes = Vec::with_capacity(len);
        }
        message.encode(&mut bytes);
        self.push_body(Body::Own(bytes));
    }

    /// Queues a message that passed [`Self::admits`].
    #[inline(always)]
    pub(super) fn push_body(&mut self, bytes: Body) {
        self.buffered += bytes.len();
        // The position in the queue is the sequence, so the order of sequences is the order of sending (FIFO), and a
        // retransmission keeps its sequence (PL2).
        self.queue.push_back(Message { bytes, crc: None, is_fragmented: false, acked: false });
        self.end += 1;
    }

    /// Whether the application waits for room after a refusal.
    pub(super) const fn has_refused(&self) -> bool {
        self.refused.is_some()
    }

    /// Whether to notify the application that a refused message can be retried. Returns true once per refusal, as soon
    /// as that message fits and at least an eighth of the window is free.
    pub(super) fn take_writable(&mut self) -> bool {
        let Some(len) = self.refused.map(|len| len as usize) else { return false };
        let room = len.max(self.limits.bytes / 8).min(self.limits.bytes);
        let places = self.limits.messages as usize - self.limits.messages as usize / 8;
        let writable = self.capacity() >= room && self.queue.len() < places.max(1);
        if writable {
            self.refused = None;
        }
        writable
    }

    /// Applies a credit update from the receiver. Credit only grows, so a delayed older update has no effect.
    pub(super) fn on_credit(&mut self, credit: Credit) {
        self.credit.bytes = self.credit.bytes.max(credit.bytes);
        self.credit.messages = self.credit.messages.max(credit.messages);
    }

    /// How many bytes of the next new message may be sent; `None` if there is none, or no credit.
    #[inline(always)]
    fn allowed(&self) -> Option<usize> {
        if self.next == self.end || self.next >= self.credit.messages {
            return None;
        }
        let message = &self.queue[(self.next - self.base) as usize];
        let rest = message.bytes.len() - self.next_offset;
        let credit = self.credit.bytes.saturating_sub(self.sent_bytes);
        if rest as u64 <= credit {
            Some(rest)
        } else {
            (credit >= CREDIT_PIECE_MIN).then_some(credit as usize)
        }
    }

    /// Whether any part of any message has been sent.
    pub(super) const fn has_transmitted(&self) -> bool {
        self.next > 0 || self.next_offset > 0
    }

    /// Whether there is nothing to send or retransmit.
    pub(super) fn is_idle(&self) -> bool {
        self.next == self.end && self.resend.is_empty()
    }

    /// Whether data waits for retransmission, which needs no credit.
    pub(super) fn has_lost(&self) -> bool {
        !self.resend.is_empty()
    }

    /// Whether unsent messages are waiting for more credit from the receiver.
    pub(super) fn is_blocked(&self) -> bool {
        self.next < self.end && self.allowed().is_none()
    }

    /// Appends one message frame of at most `room` bytes, preferring retransmissions. `datagram` is the capacity of an
    /// empty datagram, used to decide whether to fragment a message or leave it for the next datagram.
    #[inline(always)]
    pub(super) fn fill(
        &mut self,
        out: &mut Vec<u8>,
        room: usize,
        datagram: usize,
        runs: &mut Vec<Run>,
    ) -> Filled {
        // Usually nothing was lost, and both the credit and the datagram have room for the whole next message.
        if self.resend.is_empty()
            && let Some(message) = self.queue.get((self.next - self.base) as usize)
            && let payload = message.bytes.len()
            && self.allowed() == Some(payload)
            && message_len(Part::Whole, payload, Extent::Delimited) <= room
        {
            put_message_header(out, self.class, self.next, Part::Whole, payload, Extent::Delimited);
            message.bytes.copy_to(0..payload, out);
            note_whole(runs, self.class, self.next);
            self.sent_bytes += payload as u64;
            self.next += 1;
            return Filled::Frame { full: false, payload };
        }
        self.fill_any(out, room, datagram, runs)
    }

    /// The general case of [`Self::fill`], which also handles retransmissions and fragments.
    #[inline(never)]
    fn fill_any(&mut self, out: &mut Vec<u8>, room: usize, datagram: usize, runs: &mut Vec<Run>) -> Filled {
        // Retransmissions need no credit, because their bytes were charged when first sent. They must not wait for any:
        // the receiver may be unable to free credit until this gap is filled.
        while let Some(run) = self.resend.front().copied() {
            let Some((sequence, offset, end)) = self.missing(run) else {
                // A late ACK or another copy has covered the whole run.
                self.resend.pop_front();
                continue;
            };
            let Some((len, full)) = self.put(out, sequence, offset..end, room, datagram, runs) else {
                return Filled::NoRoom;
            };
            // PL1: `put` recorded what it wrote in `runs`, and the rest of the run returns to the queue below. Every
            // unacknowledged byte that was sent thus stays in a tracked packet or in `resend`.
            self.resend.pop_front();
            if let Run::Whole { class, first, count } = run
                && sequence + 1 < first + u64::from(count)
            {
                let count = (first + u64::from(count) - sequence - 1) as u32;
                self.resend.push_front(Run::Whole { class, first: sequence + 1, count });
            }
            if offset + len < end {
                let rest = offset + len;
                let offset = rest as u32;
                let len = (end - rest) as u32;
                self.resend.push_front(Run::Piece { class: self.class, sequence, offset, len });
            }
            return Filled::Frame { full, payload: len };
        }
        let Some(allowed) = self.allowed() else { return Filled::Nothing };
        let sequence = self.next;
        let start = self.next_offset;
        let Some((len, full)) = self.put(out, sequence, start..start + allowed, room, datagram, runs) else {
            return Filled::NoRoom;
        };
        self.sent_bytes += len as u64;
        self.next_offset += len;
        if self.next_offset == self.queue[(sequence - self.base) as usize].bytes.len() {
            self.next += 1;
            self.next_offset = 0;
        }
        Filled::Frame { full, payload: len }
    }

    /// The first part of `run` that is still unacknowledged, as message sequence, start offset and end offset.
    fn missing(&self, run: Run) -> Option<(u64, usize, usize)> {
        match run {
            Run::Whole { first, count, .. } => {
                let unacked = |sequence: &u64| !self.queue[(sequence - self.base) as usize].acked;
                // Sequences below `base` were acknowledged and freed after this run was queued.
                let sequence = (first.max(self.base)..first + u64::from(count)).find(unacked)?;
                Some((sequence, 0, self.queue[(sequence - self.base) as usize].bytes.len()))
            }
            Run::Piece { sequence, offset, len, .. } => {
                let at = sequence.checked_sub(self.base)? as usize;
                if self.queue[at].acked {
                    return None;
                }
                let mut start = u64::from(offset);
                let end = u64::from(offset) + u64::from(len);
                if let Some(acked) = self.pieces.get(&sequence)
                    && let Some(range) = acked.iter().find(|range| range.start <= start && start < range.end)
                {
                    start = range.end;
                }
                (start < end).then_some((sequence, start as usize, end as usize))
            }
            Run::Credit { .. } => None,
        }
    }

    /// Appends a frame with as much of `range` as fits. Returns the payload length and whether the datagram is full, or
    /// `None` if there is too little room.
    fn put(
        &mut self,
        out: &mut Vec<u8>,
        sequence: u64,
        range: core::ops::Range<usize>,
        room: usize,
        datagram: usize,
        runs: &mut Vec<Run>,
    ) -> Option<(usize, bool)> {
        let class = self.class;
        let message = &mut self.queue[(sequence - self.base) as usize];
        let total = message.bytes.len();
        if range == (0..total) {
            for extent in [Extent::Delimited, Extent::Rest] {
                if message_len(Part::Whole, total, extent) <= room {
                    put_message_header(out, class, sequence, Part::Whole, total, extent);
                    message.bytes.copy_to(range, out);
                    note_whole(runs, class, sequence);
                    return Some((total, extent == Extent::Rest));
                }
            }
            let fits_alone = message_len(Part::Whole, total, Extent::Rest) <= datagram;
            if fits_alone && room < datagram / 4 {
                return None;
            }
        }
        if room < PIECE_MIN {
            return None;
        }
        // Fragments are addressed by offset, so a retransmission may cut the message differently, for example after the
        // MTU has shrunk.
        message.is_fragmented = true;
        let offset = range.start as u32;
        let (part, len) = match message_room(Part::Last { offset, crc: 0 }, room, Extent::Rest) {
            Some(most) if range.end == total && most >= range.len() => {
                let crc =
                    if self.has_crc { *message.crc.get_or_insert_with(|| message.bytes.crc()) } else { 0 };
                (Part::Last { offset, crc }, range.len())
            }
            _ => {
                let piece = Part::Piece { offset };
                // Leave at least one byte for the last fragment, which carries the CRC.
                let most = message_room(piece, room, Extent::Rest)?.min(total - range.start - 1);
                (piece, most.min(range.len()))
            }
        };
        if len == 0 {
            return None;
        }
        let delimited = message_len(part, len, Extent::Delimited) <= room;
        let extent = if delimited { Extent::Delimited } else { Extent::Rest };
        put_message_header(out, class, sequence, part, len, extent);
        message.bytes.copy_to(range.start..range.start + len, out);
        runs.push(Run::Piece { class, sequence, offset, len: len as u32 });
        Some((len, !delimited))
    }

    /// Marks `run` as acknowledged and frees completed messages.
    pub(super) fn on_arrived(&mut self, run: &Run) {
        match *run {
            Run::Whole { first, count, .. } => {
                for sequence in first.max(self.base)..first + u64::from(count) {
                    self.on_message_arrived(sequence);
                }
            }
            Run::Piece { sequence, offset, len, .. } => {
                let Some(at) = sequence.checked_sub(self.base) else { return };
                let message = &self.queue[at as usize];
                if message.acked {
                    return;
                }
                let total = message.bytes.len() as u64;
                let pieces = self.pieces.entry(sequence).or_default();
                pieces.insert(u64::from(offset)..u64::from(offset) + u64::from(len), |_| ());
                // Ranges are merged rather than lengths added, because acknowledged fragments may overlap or repeat.
                if pieces.first().is_some_and(|range| *range == (0..total)) {
                    self.on_message_arrived(sequence);
                }
            }
            Run::Credit { .. } => {}
        }
        // Only a prefix leaves the queue, so `sequence - base` remains the index of every other message.
        while self.queue.front().is_some_and(|message| message.acked) {
            self.queue.pop_oldest();
            self.base += 1;
        }
    }

    #[inline(always)]
    fn on_message_arrived(&mut self, sequence: u64) {
        let message = &mut self.queue[(sequence - self.base) as usize];
        // Two copies of a message may both be acknowledged, and its bytes must leave the window only once.
        if !message.acked {
            message.acked = true;
            self.buffered -= message.bytes.len();
            if let Body::Own(mut bytes) = core::mem::replace(&mut message.bytes, Body::Own(Vec::new()))
                && (self.spare.capacity()..=SPARE_MAX).contains(&bytes.capacity())
            {
                bytes.clear();
                self.spare = bytes;
            }
            if message.is_fragmented {
                self.pieces.remove(&sequence);
            }
        }
    }

    /// Queues a lost `run` for retransmission.
    pub(super) fn on_lost(&mut self, run: &Run) {
        // Merge adjacent runs to keep the queue short after a burst of losses.
        if let (Some(Run::Whole { first, count, .. }), Run::Whole { first: new_first, count: new_count, .. }) =
            (self.resend.back_mut(), run)
            && *first + u64::from(*count) == *new_first
            && let Some(sum) = count.checked_add(*new_count)
        {
            *count = sum;
            return;
        }
        self.resend.push_back(*run);
    }

    /// How far the messages have arrived without a gap: a sequence, and an offset in that message. `None` if all have.
    fn frontier(&self) -> Option<(u64, u64)> {
        let start = self.pieces.get(&self.base).and_then(|pieces| pieces.first()).filter(|it| it.start == 0);
        (!self.queue.is_empty()).then(|| (self.base, start.map_or(0, |range| range.end)))
    }

    /// Bytes of messages that were not wholly acknowledged.
    pub(super) const fn unacknowledged(&self) -> usize {
        self.buffered
    }

    pub(super) fn memory(&self) -> usize {
        let pieces: usize = self.pieces.values().map(|ranges| 64 + ranges.memory()).sum();
        let queues = self.queue.capacity() * size_of::<Message>() + self.resend.capacity() * size_of::<Run>();
        queues + pieces + self.spare.capacity()
    }

    /// Releases spare capacity.
    pub(super) fn tidy(&mut self) {
        self.queue.shrink_to(0);
        self.resend.shrink_to(0);
        self.spare = Vec::new();
    }
}

#[inline(always)]
fn note_whole(runs: &mut Vec<Run>, class: Class, sequence: u64) {
    if let Some(Run::Whole { class: last, first, count }) = runs.last_mut()
        && *last == class
        && *first + u64::from(*count) == sequence
    {
        *count += 1;
    } else {
        runs.push(Run::Whole { class, first: sequence, count: 1 });
    }
}
