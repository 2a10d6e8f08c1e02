//! A pool of in-flight datagrams, and samples of past ones for replay faults.

use std::collections::VecDeque;

use haystack_kit::{Damage, Dice};

use super::host::Socket;
use crate::scenario::faults::Fault;

/// The size of the sample of past datagrams.
const KEPT_MAX: usize = 256;
/// The number of recent handshake datagrams that are kept.
const HANDSHAKES_MAX: usize = 32;
/// The size in bytes to which the first datagram of a handshake is padded.
const HANDSHAKE_MIN: usize = 1_200;
/// The bit in a datagram's first byte that marks a long header, as handshakes use.
const LONG: u8 = 0x80;

/// A datagram.
#[derive(Clone, Debug, Default)]
pub(crate) struct Packet {
    pub(crate) from: u16,
    /// The sender's and the receiver's socket.
    pub(crate) sockets: (Socket, Socket),
    /// The fault that forged or replayed this datagram, if any.
    pub(crate) foreign: Option<Fault>,
    pub(crate) bytes: Vec<u8>,
}

/// A datagram recorded for replay.
#[derive(Clone, Debug)]
pub(crate) struct Old {
    pub(crate) from: u16,
    pub(crate) to: u16,
    pub(crate) bytes: Vec<u8>,
}

/// All in-flight datagrams, addressed by packet number, and records of past traffic.
#[derive(Debug)]
pub(crate) struct Packets {
    slots: Vec<Packet>,
    free: Vec<u32>,
    pub(crate) kept: Vec<Old>,
    pub(crate) calls: VecDeque<Old>,
    /// A reusable buffer for outgoing datagrams.
    pub(super) buf: Vec<u8>,
    /// If set, records every datagram that is sent.
    pub(crate) tap: Option<Vec<Sent>>,
    /// Bytes received from the spoofed address, minus bytes sent to it.
    pub(super) spoofed_credit: i64,
    /// The peak excess of bytes sent to the spoofed address over bytes received from it.
    pub(crate) amplified: i64,
    seen: u64,
    dice: Dice,
}

impl Packets {
    pub(crate) fn new(dice: Dice) -> Self {
        let slots = Vec::new();
        let free = Vec::new();
        let kept = Vec::new();
        let calls = VecDeque::new();
        Self {
            slots,
            free,
            kept,
            calls,
            buf: Vec::new(),
            tap: None,
            spoofed_credit: 0,
            amplified: 0,
            seen: 0,
            dice,
        }
    }

    /// Stores a copy of a datagram with `damage` applied, and returns its packet number.
    pub(crate) fn put(&mut self, from: usize, bytes: &[u8], damage: Damage) -> u32 {
        let number = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Packet::default());
            self.slots.len() as u32 - 1
        });
        let packet = &mut self.slots[number as usize];
        packet.from = from as u16;
        packet.sockets = Default::default();
        packet.foreign = None;
        packet.bytes.clear();
        packet.bytes.extend_from_slice(bytes);
        damage.apply(&mut packet.bytes, &mut self.dice);
        number
    }

    /// Records a uniform sample of all datagrams (reservoir sampling), and the latest handshakes.
    pub(crate) fn keep(&mut self, from: usize, to: usize, bytes: &[u8]) {
        self.seen += 1;
        let from = from as u16;
        let to = to as u16;
        if bytes.len() >= HANDSHAKE_MIN && bytes[0] & LONG != 0 {
            self.calls.truncate(HANDSHAKES_MAX - 1);
            self.calls.push_front(Old { from, to, bytes: bytes.to_vec() });
        }
        if self.kept.len() < KEPT_MAX {
            self.kept.push(Old { from, to, bytes: bytes.to_vec() });
            return;
        }
        let at = self.dice.below(self.seen) as usize;
        if let Some(old) = self.kept.get_mut(at) {
            old.from = from;
            old.to = to;
            old.bytes.clear();
            old.bytes.extend_from_slice(bytes);
        }
    }

    pub(crate) fn len(&self, number: u32) -> u64 {
        self.slots[number as usize].bytes.len() as u64
    }

    pub(crate) fn get_mut(&mut self, number: u32) -> &mut Packet {
        &mut self.slots[number as usize]
    }

    /// Frees a datagram's buffer for reuse.
    pub(crate) fn drop(&mut self, number: u32) {
        self.free.push(number);
    }
}

/// A datagram as it was sent.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    pub(crate) at: u64,
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) bytes: Vec<u8>,
    pub(crate) lost: bool,
}
