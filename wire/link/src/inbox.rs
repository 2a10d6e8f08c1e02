//! The receiving half of one class: deduplicates messages, and orders them if the class is FIFO.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::assembly::Assembly;
use super::config::{ClassLimits, Credit};
use super::ranges::RangeSet;
use crate::arena::Arena;
use crate::frame::{Class, Part, SequenceBits};

/// Estimated overhead per out-of-order message or fragment: two tree entries and an allocation. It counts against the
/// reassembly limit, which one-byte fragments would otherwise evade.
const BOOKKEEPING_BYTES: usize = 128;

/// A protocol violation by an authenticated sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// The sender exceeded its credit.
    OverCredit,
    /// A message is longer than its class allows.
    TooLong,
    /// The pieces of a message contradict each other or its CRC.
    Corrupt,
    /// The fragments are so small that their bookkeeping exceeds the window.
    Scattered,
}

/// The result of receiving a message frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    /// One message or several were delivered.
    Delivered,
    /// The frame is buffered until missing data arrives.
    Kept,
    /// The frame contained no new data.
    Duplicate,
}

#[derive(Debug)]
enum Early {
    Whole(Bytes),
    Pieces(Assembly),
}

/// The receiving half of a class.
#[derive(Debug)]
pub(super) struct RecvClass {
    limits: ClassLimits,
    ordered: bool,
    /// Whether logs and records keep the buffers of long messages.
    is_kept: bool,
    /// The lowest undelivered sequence number.
    next: u64,
    /// Sequences above `next` that were already delivered (unordered classes only).
    delivered: RangeSet,
    /// Messages from `next` on that cannot be delivered yet.
    early: BTreeMap<u64, Early>,
    /// Bytes in `early`.
    buffered: usize,
    /// Number of out-of-order fragments in `early`.
    scattered: usize,
    /// Bytes that `early` has preallocated.
    preallocated: usize,
    /// The length of the last fragmented message, used for preallocation.
    usual: u32,
    /// Whether the current association's last fragments carry their message's CRC.
    pub(super) has_crc: bool,
    /// Message bytes received, each counted once.
    received: u64,
    /// Bytes and messages that the application has polled.
    consumed: Credit,
    announced: Credit,
    announce: bool,
}

impl RecvClass {
    pub(super) fn new(class: Class, limits: ClassLimits) -> Self {
        let announced = Credit::initial(class);
        let announce = announced.bytes < limits.bytes as u64 || announced.messages < limits.messages;
        Self {
            limits,
            ordered: matches!(class, Class::Broadcast | Class::Bulk),
            is_kept: class == Class::Broadcast,
            next: 0,
            delivered: RangeSet::default(),
            early: BTreeMap::new(),
            buffered: 0,
            scattered: 0,
            preallocated: 0,
            usual: 0,
            has_crc: true,
            received: 0,
            consumed: Credit { bytes: 0, messages: 0 },
            announced,
            announce,
        }
    }

    /// Bytes buffered for messages that cannot be delivered yet, including preallocation and bookkeeping overhead.
    pub(super) fn buffered(&self) -> usize {
        // Fast path: this runs for every datagram.
        if self.early.is_empty() {
            return 0;
        }
        self.buffered + self.preallocated + (self.early.len() + self.scattered) * BOOKKEEPING_BYTES
    }

    /// Whether a frame would need buffering because it is a fragment or out of order.
    pub(super) fn keeps(&self, bits: SequenceBits, part: Part) -> bool {
        part != Part::Whole || (self.ordered && bits.nearest(self.next) > self.next)
    }

    /// Processes a message frame and calls `deliver` for every message that becomes deliverable.
    ///
    /// # Errors
    /// If the frame violates the protocol.
    pub(super) fn receive(
        &mut self,
        bits: SequenceBits,
        part: Part,
        payload: &[u8],
        arena: &mut Arena,
        deliver: impl FnMut(Bytes),
    ) -> Result<Taken, Violation> {
        let sequence = bits.nearest(self.next);
        // PL2: sequences outlive associations, so a retransmission is recognized even after a new handshake.
        if sequence < self.next || self.delivered.contains(sequence) {
            return Ok(Taken::Duplicate);
        }
        let offset = match part {
            Part::Whole => 0,
            Part::Piece { offset } | Part::Last { offset, .. } => offset as usize,
        };
        // Bounded memory: these checks limit the length and the number of buffered messages, and `count` limits their
        // total bytes. A correct sender never fails them, because its credit is at most what was announced.
        if offset + payload.len() > self.limits.message_bytes {
            return Err(Violation::TooLong);
        }
        if sequence >= self.announced.messages {
            return Err(Violation::OverCredit);
        }
        if part == Part::Whole {
            return self.receive_whole(sequence, payload, arena, deliver);
        }
        self.receive_piece(sequence, part, payload, deliver)
    }

    #[inline(never)]
    fn receive_piece(
        &mut self,
        sequence: u64,
        part: Part,
        payload: &[u8],
        mut deliver: impl FnMut(Bytes),
    ) -> Result<Taken, Violation> {
        // Clients use an unordered class. Preallocating for one message at a time keeps them from multiplying their window.
        let usual = if self.ordered || self.early.is_empty() { self.usual as usize } else { 0 };
        let early = self.early.entry(sequence).or_insert_with(|| Early::Pieces(Assembly::after(usual)));
        // The whole message may already be waiting for its turn, which makes any fragment of it redundant.
        let Early::Pieces(assembly) = early else { return Ok(Taken::Duplicate) };
        if !self.has_crc {
            assembly.skip_crc();
        }
        let before = assembly.scattered();
        let preallocated = assembly.preallocated();
        let new = assembly.insert(part, payload).map_err(|_| Violation::Corrupt)?;
        let complete = assembly.is_complete();
        self.scattered = self.scattered - before + assembly.scattered();
        self.preallocated = self.preallocated - preallocated + assembly.preallocated();
        self.buffered += new;
        // Credit counts only payload, so it does not limit the overhead of many tiny fragments.
        if self.scattered * BOOKKEEPING_BYTES > self.limits.bytes {
            return Err(Violation::Scattered);
        }
        // The sender charges each byte once, however often it is sent. Charging only new bytes keeps both counts in
        // step.
        self.count(new)?;
        if new == 0 {
            return Ok(Taken::Duplicate);
        }
        // FIFO: a complete message still waits for all earlier ones. Reassembly survives a new handshake, which it
        // must, because the sender never repeats an acknowledged fragment.
        if !complete || (self.ordered && sequence > self.next) {
            return Ok(Taken::Kept);
        }
        if self.ordered {
            self.deliver_ordered(&mut deliver)?;
        } else {
            let message = self.take_early(sequence)?;
            self.deliver_unordered(sequence, message, &mut deliver);
        }
        Ok(Taken::Delivered)
    }

    fn receive_whole(
        &mut self,
        sequence: u64,
        payload: &[u8],
        arena: &mut Arena,
        mut deliver: impl FnMut(Bytes),
    ) -> Result<Taken, Violation> {
        // Fragments of this message exist only if it was sent earlier with a smaller MTU.
        let (known, scattered, preallocated) = if self.early.is_empty() {
            (0, 0, 0)
        } else {
            match self.early.get(&sequence) {
                Some(Early::Whole(_)) => return Ok(Taken::Duplicate),
                Some(Early::Pieces(assembly)) => {
                    (assembly.buffered(), assembly.scattered(), assembly.preallocated())
                }
                None => (0, 0, 0),
            }
        };
        self.count(payload.len().checked_sub(known).ok_or(Violation::Corrupt)?)?;
        if known > 0 {
            self.early.remove(&sequence);
            self.buffered -= known;
            self.scattered -= scattered;
            self.preallocated -= preallocated;
        }
        if !self.ordered {
            self.deliver_unordered(sequence, arena.copy(payload), &mut deliver);
        } else if sequence == self.next {
            // FIFO: an ordered class delivers only sequence `next`. Advancing it also marks the message as delivered
            // (PL2).
            deliver(arena.copy(payload));
            self.next += 1;
            if !self.early.is_empty() {
                self.deliver_ordered(&mut deliver)?;
            }
        } else {
            // Bypass the arena, so that a buffered message does not pin a shared chunk.
            self.early.insert(sequence, Early::Whole(Bytes::copy_from_slice(payload)));
            self.buffered += payload.len();
            return Ok(Taken::Kept);
        }
        Ok(Taken::Delivered)
    }

    /// Charges new bytes against the granted credit.
    fn count(&mut self, new: usize) -> Result<(), Violation> {
        self.received += new as u64;
        if self.received > self.announced.bytes { Err(Violation::OverCredit) } else { Ok(()) }
    }

    /// Delivers buffered messages up to the first gap.
    fn deliver_ordered(&mut self, deliver: &mut impl FnMut(Bytes)) -> Result<(), Violation> {
        while let Some(first) = self.early.first_entry() {
            let ready = match first.get() {
                Early::Whole(_) => true,
                Early::Pieces(assembly) => assembly.is_complete(),
            };
            if *first.key() != self.next || !ready {
                break;
            }
            deliver(self.take_early(self.next)?);
            self.next += 1;
        }
        Ok(())
    }

    fn take_early(&mut self, sequence: u64) -> Result<Bytes, Violation> {
        let message = match self.early.remove(&sequence) {
            Some(Early::Whole(message)) => message,
            Some(Early::Pieces(assembly)) => {
                self.preallocated -= assembly.preallocated();
                let message = assembly.finish(self.is_kept).map_err(|_| Violation::Corrupt)?;
                self.usual = message.len() as u32;
                message
            }
            None => return Err(Violation::Corrupt),
        };
        self.buffered -= message.len();
        Ok(message)
    }

    fn deliver_unordered(&mut self, sequence: u64, message: Bytes, deliver: &mut impl FnMut(Bytes)) {
        deliver(message);
        // PL2: a delivered sequence is either below `next` or in `delivered`, and `receive` checks both.
        if sequence > self.next {
            self.delivered.insert(sequence..sequence + 1, |_| ());
            return;
        }
        self.next += 1;
        if let Some(first) = self.delivered.first()
            && first.start == self.next
        {
            self.next = first.end;
            self.delivered.pop_first();
        }
    }

    /// Frees the credit of a polled message. Returns whether a credit update is due.
    #[inline(always)]
    pub(super) fn on_consumed(&mut self, len: usize) -> bool {
        self.consumed.bytes += len as u64;
        self.consumed.messages += 1;
        let target = self.target();
        // Send a credit update once a quarter of the window is freed. Updates are then infrequent, but still arrive
        // well before the sender blocks.
        if target.bytes - self.announced.bytes >= self.limits.bytes as u64 / 4
            || target.messages - self.announced.messages >= self.limits.messages / 4
        {
            self.announce = true;
        }
        self.announce
    }

    fn target(&self) -> Credit {
        let bytes = self.consumed.bytes + self.limits.bytes as u64;
        // Credit follows what the application has polled, so unpolled events count against the window. It also never
        // runs more than a window ahead of `next`, which bounds `delivered` while one message is missing.
        let messages = self.next.min(self.consumed.messages) + self.limits.messages;
        // Credit is never taken back, because the sender may already have used it.
        Credit { bytes: bytes.max(self.announced.bytes), messages: messages.max(self.announced.messages) }
    }

    /// Schedules a credit update, because the sender is blocked or the last update was lost.
    pub(super) const fn announce_again(&mut self) {
        self.announce = true;
    }

    /// Whether a credit update is due.
    pub(super) const fn wants_announcement(&self) -> bool {
        self.announce
    }

    /// Returns the current credit and records it as announced.
    pub(super) fn announcement(&mut self) -> Credit {
        self.announced = self.target();
        self.announce = false;
        self.announced
    }

    pub(super) fn memory(&self) -> usize {
        self.delivered.memory() + self.early.len() * 64 + self.buffered + self.preallocated
    }

    /// Releases spare capacity.
    pub(super) fn tidy(&mut self) {
        self.delivered.shrink();
    }
}
