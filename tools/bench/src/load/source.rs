//! The keys, values and operations of a load.

use bytes::{Bytes, BytesMut};
use haystack_client::core::Operation;
use haystack_wire::message::client::Expect;
use haystack_wire::message::data::{Action, Expiry, Op, Transaction};
use haystack_wire::rng::Rng;
use haystack_wire::slot::{SLOTS, slot_of};

use super::Load;

/// Bytes of a key.
pub(crate) const KEY: usize = 16;
/// The size of the allocations that keys and values share.
const PIECE: usize = 4 << 10;

/// Generates operations.
pub(super) struct Source {
    pub(super) load: Load,
    rng: Rng,
    pub(super) counter: u64,
    /// The current shared allocation.
    piece: BytesMut,
    /// The value of every PUT.
    usual: Bytes,
}

impl Source {
    pub(super) fn new(load: Load, rng: Rng) -> Self {
        // The value consists of digits, so that it can be incremented if it is short enough.
        Self { load, rng, counter: 0, piece: BytesMut::new(), usual: vec![b'1'; load.value].into() }
    }

    /// Generates the next operation for a pipeline slot. A CAS uses the slot's key `own`, whose current value is
    /// `held`.
    pub(super) fn next(
        &mut self,
        (get, put, cas): (u32, u32, u32),
        (own, held): &mut (Bytes, Option<Bytes>),
    ) -> Operation {
        let all = get + put + cas;
        let pick = if [get, put, cas].contains(&all) { 0 } else { self.rng.below(all.into()) as u32 };
        if pick < get {
            Operation::get(self.key())
        } else if pick < get + put {
            Operation::put(self.key(), self.usual.clone())
        } else {
            let value = self.value();
            let expect = held.replace(value.clone()).map_or(Expect::Absent, Expect::Value);
            Operation::cas(own.clone(), expect, value)
        }
    }

    /// A PUT to one connection's share of the keys, which all start with `tag`.
    pub(super) fn tagged_put(&mut self, tag: &str) -> Operation {
        let keys = self.load.keys / self.load.connections as u64;
        let number = self.load.choice.pick(keys, self.counter, &mut self.rng);
        self.reserve(KEY);
        self.piece.extend_from_slice(tag.as_bytes());
        self.piece.extend_from_slice(&numbered(number)[tag.len()..]);
        Operation::put(self.piece.split().freeze(), self.usual.clone())
    }

    pub(super) fn pair(&mut self) -> Transaction {
        let key = self.key();
        let put = |key| Op { key, action: Action::Put { value: self.usual.clone(), expiry: Expiry::Never } };
        Transaction { then: [partner(&key).into(), key].map(put).into(), ..Transaction::default() }
    }

    pub(super) fn key(&mut self) -> Bytes {
        let number = self.load.choice.pick(self.load.keys, self.counter, &mut self.rng);
        self.reserve(KEY);
        self.piece.extend_from_slice(&numbered(number));
        self.piece.split().freeze()
    }

    fn reserve(&mut self, bytes: usize) {
        if self.piece.capacity() < bytes {
            self.piece.reserve(PIECE.max(bytes));
        }
    }

    /// A unique value.
    fn value(&mut self) -> Bytes {
        self.reserve(self.load.value);
        self.piece.extend_from_slice(&self.counter.to_be_bytes());
        self.piece.resize(self.load.value, b'v');
        self.piece.split().freeze()
    }
}

/// Formats the key `bench-k-NNNNNNNN` for a number of up to eight digits.
pub(crate) fn numbered(mut number: u64) -> [u8; KEY] {
    // Build the digits in a register: bytewise stores would stall the next wide load.
    let mut digits = u64::from_be_bytes(*b"00000000");
    for place in 0..8 {
        if number == 0 {
            break;
        }
        digits |= (number % 10) << (8 * place);
        number /= 10;
    }
    (u128::from_be_bytes(*b"bench-k-00000000") | u128::from(digits)).to_be_bytes()
}

/// Divides the slots evenly among the connections, and finds a hash tag in the range of one connection.
pub(super) fn hash_tag(connection: usize, connections: usize) -> String {
    let ranges = connections.min(SLOTS.into());
    let range_of = |tag: &String| usize::from(slot_of(tag.as_bytes()).0) * ranges / usize::from(SLOTS);
    (0..1 << 24)
        .map(|number| format!("{{{number:06x}}}"))
        .find(|tag| range_of(tag) == connection % ranges)
        .unwrap_or_default()
}

/// Derives a key of the same length as `key` that hashes to the other half of the slot range, and so to another
/// partition.
pub(crate) fn partner(key: &[u8]) -> Vec<u8> {
    let is_low = |key: &[u8]| slot_of(key).0 < SLOTS / 2;
    let mut other = key.to_vec();
    while is_low(&other) == is_low(key) {
        other[0] = other[0].wrapping_add(1);
    }
    other
}
