//! Tests of the store against a simple reference model, and of individual client guarantees.

mod admission;
mod digests;
mod idle;
mod model;
mod operations;
mod outcomes;
mod snapshots;
mod splits;

use bytes::Bytes;
use haystack_wire::ids::{Epoch, GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::client::{
    Command, Effect, Expect, KEY_LIMIT, Outcome, Pair, Refusal, RequestBody, Versioned, Write,
};
use haystack_wire::slot::slot_of;

use super::digest::Digest;
use super::tables::Table;
use super::tree::Shape;
use super::*;

const GROUP: GroupId = GroupId(3);
/// The test group owns half of the slots, so half of all keys belong to another group.
const FIRST: Slot = Slot(4096);
const LAST: Slot = Slot(12287);

fn store() -> Store {
    Store::new(GROUP, FIRST, LAST, Limits::default())
}

fn id(index: u64) -> SessionId {
    SessionId { group: GROUP, index: LogIndex(index) }
}

fn version(index: u64) -> Version {
    Version { group: GROUP, index: LogIndex(index) }
}

fn body(command: &Command) -> Bytes {
    RequestBody::command(command)
}

fn bytes(string: &str) -> Bytes {
    Bytes::copy_from_slice(string.as_bytes())
}

/// The `n`th key inside the test group's slots if `own` is set, or else the `n`th key outside them.
fn key(own: bool, n: usize) -> Bytes {
    let is_own = |key: &String| (FIRST..=LAST).contains(&slot_of(key.as_bytes()));
    let key = (0..).map(|n| format!("key-{n}")).filter(|key| is_own(key) == own).nth(n);
    Bytes::from(key.expect("there are many keys"))
}

fn put(key: &Bytes, value: &str) -> Write {
    Write::Put { key: key.clone(), value: bytes(value) }
}

fn cas(key: &Bytes, expect: Expect, value: &str) -> Write {
    Write::Cas { key: key.clone(), expect, value: bytes(value) }
}

fn write(session: u64, seq: u64, ack_below: u64, write: Write) -> Command {
    Command::Write { session: id(session), seq, ack_below, write }
}

fn applied(at: u64, effect: Effect) -> Outcome {
    Outcome::Applied { at: version(at), effect }
}

fn found(value: &str, index: u64) -> Option<Versioned> {
    Some(Versioned { value: bytes(value), version: version(index) })
}

/// A store that entries are applied to one after another.
struct Log {
    store: Store,
    next: u64,
}

impl Log {
    /// Creates a store in which entry 0 has opened a session.
    fn new() -> Self {
        let mut log = Self { store: store(), next: 0 };
        log.apply(&Command::OpenSession);
        log
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        self.next += 1;
        self.store.apply(LogIndex(self.next - 1), &body(command))
    }
}

/// All pairs, read page by page.
fn pairs(store: &Store, limit: usize) -> Vec<Pair> {
    let mut all: Vec<Pair> = Vec::new();
    loop {
        let (page, more) = store.keys().scan(all.last().map(|pair| &*pair.key), limit);
        assert!(!page.is_empty() || !more, "only the last page may be empty");
        all.extend(page);
        if !more {
            return all;
        }
    }
}

/// A deterministic proptest configuration that writes no regression files.
pub(super) fn seeded(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(0x6861_7973);
    let cases = haystack_kit::scaled(cases);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
