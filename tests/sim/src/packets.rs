//! Datagrams under way, in buffers that are used again, and some that are kept to come again later.

use std::collections::VecDeque;

use haystack_kit::{Damage, Dice};

use crate::faults::Fault;

/// Old datagrams that are kept.
const KEPT_MOST: usize = 256;
/// The newest calls that are kept.
const CALLS_MOST: usize = 32;
/// Every call has at least so many bytes (PROTOCOL, "What all versions share").
const CALL_LEAST: usize = 1_200;

/// The bit of a datagram's first byte that only those outside of associations bear.
const LONG: u8 = 0x80;

/// A datagram.
#[derive(Clone, Debug, Default)]
pub(crate) struct Packet {
    pub(crate) from: u16,
    /// By which fault it came, if its sender did not send it now.
    pub(crate) foreign: Option<Fault>,
    pub(crate) bytes: Vec<u8>,
}

/// A datagram of the past.
#[derive(Clone, Debug)]
pub(crate) struct Old {
    pub(crate) from: u16,
    pub(crate) to: u16,
    pub(crate) bytes: Vec<u8>,
}

/// All datagrams under way.
#[derive(Debug)]
pub(crate) struct Packets {
    slots: Vec<Packet>,
    free: Vec<u32>,
    pub(crate) kept: Vec<Old>,
    pub(crate) calls: VecDeque<Old>,
    seen: u64,
    dice: Dice,
}

impl Packets {
    pub(crate) const fn new(dice: Dice) -> Self {
        let calls = VecDeque::new();
        Self { slots: Vec::new(), free: Vec::new(), kept: Vec::new(), calls, seen: 0, dice }
    }

    /// Puts a copy of a datagram on its way.
    pub(crate) fn put(&mut self, from: usize, bytes: &[u8], damage: Damage) -> u32 {
        let number = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Packet::default());
            self.slots.len() as u32 - 1
        });
        let packet = &mut self.slots[number as usize];
        (packet.from, packet.foreign) = (from as u16, None);
        packet.bytes.clear();
        packet.bytes.extend_from_slice(bytes);
        damage.apply(&mut packet.bytes, &mut self.dice);
        number
    }

    /// Keeps some of what is sent, every datagram of the past with the same chance (reservoir sampling).
    pub(crate) fn keep(&mut self, from: usize, to: usize, bytes: &[u8]) {
        self.seen += 1;
        let (from, to) = (from as u16, to as u16);
        if bytes.len() >= CALL_LEAST && bytes[0] & LONG != 0 {
            self.calls.truncate(CALLS_MOST - 1);
            self.calls.push_front(Old { from, to, bytes: bytes.to_vec() });
        }
        if self.kept.len() < KEPT_MOST {
            self.kept.push(Old { from, to, bytes: bytes.to_vec() });
            return;
        }
        let at = self.dice.below(self.seen) as usize;
        if let Some(old) = self.kept.get_mut(at) {
            (old.from, old.to) = (from, to);
            old.bytes.clear();
            old.bytes.extend_from_slice(bytes);
        }
    }

    /// How long it is.
    pub(crate) fn len(&self, number: u32) -> u64 {
        self.slots[number as usize].bytes.len() as u64
    }

    /// The datagram.
    pub(crate) fn get_mut(&mut self, number: u32) -> &mut Packet {
        &mut self.slots[number as usize]
    }

    /// The datagram is no longer under way.
    pub(crate) fn drop(&mut self, number: u32) {
        self.free.push(number);
    }
}
