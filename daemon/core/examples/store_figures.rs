//! Measures the store's memory use and time per operation:
//! `cargo run --release -p haystack-core --example store_figures [KEYS [VALUE]]`.
//! `KEYS` is the number of 16-byte keys (default 1,000,000), and `VALUE` is the value size in bytes (default 100).
//!
//! Keys are accessed in random order, the worst case for CPU caches. The "hot" measurements use only 1,000 of the keys.
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::collections::VecDeque;
use std::hint::black_box;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use haystack_core::store::{Chunk, Limits, Pending, Restore, Store};
use haystack_wire::codec::Encode;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot};
use haystack_wire::message::client::{Command, Expect, RequestBody, Write};
use haystack_wire::message::snapshot::Part;
use haystack_wire::rng::Rng;

const GROUP: GroupId = GroupId(1);
const LAST: Slot = Slot(16_383);
/// The number of operations per measurement.
const ROUND: usize = 200_000;
/// Buffer size in bytes for the entries of one loop iteration.
const ARENA: usize = 64 * 1024;
/// The number of sessions opened before a split is measured, which is the most that a store allows.
const SESSIONS: usize = 100_000;
/// The number of operations per loop iteration.
const TURN: usize = 200;

/// Resident memory of this process in bytes (pages of 4 KiB).
fn resident() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap_or(0) * 4096
}

fn key(n: u64) -> Bytes {
    Bytes::from(format!("key:{n:012}"))
}

/// A store, and the state needed to generate its log entries outside the timed sections.
struct Bench {
    store: Store,
    next: u64,
    seq: u64,
    rng: Rng,
    keys: u64,
    value: usize,
    arena: BytesMut,
}

impl Bench {
    fn command(&mut self, write: Write) -> Bytes {
        self.seq += 1;
        let session = SessionId { group: GROUP, index: LogIndex(0) };
        let command = Command::Write { session, seq: self.seq, ack_below: self.seq, write };
        // Return a slice of a larger buffer, as the link layer does.
        command.encode(&mut self.arena);
        self.arena.split().freeze()
    }

    fn put(&mut self, n: u64) -> Bytes {
        self.command(Write::Put { key: key(n), value: Bytes::from(vec![n as u8; self.value]) })
    }

    fn random(&mut self) -> u64 {
        self.rng.below(self.keys)
    }

    fn apply(&mut self, commands: &[Bytes]) -> Duration {
        let start = Instant::now();
        for command in commands {
            black_box(self.store.apply(LogIndex(self.next), command));
            self.next += 1;
        }
        start.elapsed()
    }

    /// Generates and applies commands in small batches, so that they are in the CPU cache like entries that were just
    /// received. Prints the mean time to apply a command.
    fn round(&mut self, what: &str, make: impl Fn(&mut Self) -> Bytes) {
        let mut spent = Duration::ZERO;
        for _ in 0..ROUND / TURN {
            self.arena.reserve(ARENA);
            let commands: Vec<_> = (0..TURN).map(|_| make(self)).collect();
            spent += self.apply(&commands);
        }
        report(what, spent, ROUND);
    }
}

fn report(what: &str, spent: Duration, count: usize) {
    println!("{what:<44} {:>8} ns", spent.as_nanos() / count as u128);
}

fn main() {
    let number = |at| std::env::args().nth(at).and_then(|number| number.parse().ok());
    let (keys, value) = (number(1).unwrap_or(1_000_000), number(2).unwrap_or(100) as usize);
    let store = Store::new(GROUP, Slot(0), LAST, Limits { overlay: u64::MAX, ..Limits::default() });
    let mut bench =
        Bench { store, next: 0, seq: 0, rng: Rng::from_u64(1), keys, value, arena: BytesMut::new() };
    bench.store.apply(LogIndex(0), &RequestBody::command(&Command::OpenSession));
    bench.next = 1;
    load(&mut bench);
    writes(&mut bench);
    reads(&mut bench);
    snapshot(&mut bench);
    split(&mut bench);
}

/// Measures two splits of an idle store with many sessions: a prepared split that moves half of the slots, then an
/// unprepared split that moves half of the rest.
fn split(bench: &mut Bench) {
    for _ in 0..SESSIONS {
        bench.store.apply(LogIndex(bench.next), &RequestBody::command(&Command::OpenSession));
        bench.next += 1;
    }
    let half = Slot(LAST.0 / 2 + 1);
    let (mut calls, mut longest, start) = (0, Duration::ZERO, Instant::now());
    loop {
        let call = Instant::now();
        let ready = bench.store.prepare_split(half, GroupId(2), 4096);
        (calls, longest) = (calls + 1, longest.max(call.elapsed()));
        if ready {
            break;
        }
    }
    report("prepare a split in halves, per record", start.elapsed(), bench.keys as usize);
    println!("{:<44} {:>8} ns (longest of {calls})", "one call of it", longest.as_nanos());
    for (what, at) in
        [("split that is prepared", half), ("split that is not, of half the records", Slot(half.0 / 2))]
    {
        let start = Instant::now();
        let new = bench.store.divide(LogIndex(bench.next), at, GroupId(2));
        report(what, start.elapsed(), 1);
        bench.next += 1;
        let new = new.expect("the group owns these slots");
        println!("{:<44} {:>8}", "records that went", new.len());
    }
}

/// Inserts every key once, in random order. Commands are generated in small batches, so that they do not distort the
/// memory measurement.
fn load(bench: &mut Bench) {
    let mut order: Vec<u32> = (0..bench.keys as u32).collect();
    bench.rng.shuffle(&mut order);
    let before = resident();
    let mut spent = Duration::ZERO;
    for part in order.chunks(TURN) {
        bench.arena.reserve(ARENA);
        let commands: Vec<_> = part.iter().map(|n| bench.put(u64::from(*n))).collect();
        spent += bench.apply(&commands);
    }
    report("apply PUT, new key", spent, order.len());
    let (resident, keys) = (resident().saturating_sub(before), bench.keys);
    println!("{:<44} {:>8} B", "resident memory per record", resident / keys);
    println!("{:<44} {:>8} B", "as the memory limit counts it", bench.store.bytes() / keys);
}

fn writes(bench: &mut Bench) {
    bench.round("apply PUT, random key", |bench| {
        let n = bench.random();
        bench.put(n)
    });
    bench.round("apply PUT, hot keys", |bench| {
        let n = bench.rng.below(1000);
        bench.put(n)
    });
    bench.round("apply CAS that fails, random key", |bench| {
        let write = Write::Cas { key: key(bench.random()), expect: Expect::Absent, value: Bytes::new() };
        bench.command(write)
    });
    let (mut pending, mut spent) = (Pending::default(), Duration::ZERO);
    for _ in 0..ROUND / TURN {
        bench.arena.reserve(ARENA);
        let keys: Vec<_> = (0..TURN).map(|_| bench.random()).collect();
        let commands: Vec<_> = keys.into_iter().map(|n| bench.put(n)).collect();
        let start = Instant::now();
        for command in &commands {
            let _ = black_box(bench.store.admit(command, &mut pending));
        }
        spent += start.elapsed();
    }
    report("admit PUT", spent, ROUND);
}

fn reads(bench: &mut Bench) {
    for (what, among) in [("get, random key", bench.keys), ("get, hot keys", 1000)] {
        let wanted: Vec<_> = (0..ROUND).map(|_| key(bench.rng.below(among))).collect();
        let start = Instant::now();
        for key in &wanted {
            black_box(bench.store.get(key));
        }
        report(what, start.elapsed(), ROUND);
    }
    let (mut after, mut pairs, start) = (None, 0, Instant::now());
    loop {
        let (page, more) = bench.store.scan(after.as_deref(), usize::MAX);
        pairs += page.len();
        after = page.into_iter().last().map(|pair| pair.key);
        if !more {
            break;
        }
    }
    report("scan, per pair", start.elapsed(), pairs);
}

fn snapshot(bench: &mut Bench) {
    let start = Instant::now();
    let id = bench.store.freeze(LogIndex(bench.next));
    report("freeze", start.elapsed(), 1);
    bench.round("apply PUT, random key, frozen", |bench| {
        let n = bench.random();
        bench.put(n)
    });
    println!("{:<44} {:>8} B", "kept aside for the snapshot", bench.store.overlay_bytes());
    let mut restore = Restore::new(GROUP, Slot(0), LAST, Limits::default(), id);
    let (mut reading, mut longest, mut taking, mut pieces) = (0, 0, 0, 0);
    let mut parts = VecDeque::from([Part::Contents]);
    while let Some(part) = parts.pop_front() {
        let start = Instant::now();
        let Chunk::Bytes { bytes, rest } = bench.store.chunk(id, &part, 256 * 1024) else {
            panic!("the snapshot was dropped");
        };
        let nanos = start.elapsed().as_nanos();
        (reading, longest, pieces) = (reading + nanos, longest.max(nanos), pieces + 1);
        let start = Instant::now();
        parts.extend(restore.push(&part, &bytes, rest.is_some()).expect("a snapshot of this very store"));
        taking += start.elapsed().as_nanos();
        parts.extend(rest);
    }
    let bytes = u128::from(restore.received());
    println!("{:<44} {:>8} ns (longest {longest})", "piece of a snapshot", reading / pieces);
    println!("{:<44} {:>8} MB/s", "reading a snapshot", bytes * 1000 / reading);
    println!("{:<44} {:>8} MB/s", "restoring a snapshot", bytes * 1000 / taking);
    let start = Instant::now();
    bench.store.thaw();
    report("thaw", start.elapsed(), 1);
    let start = Instant::now();
    let restored = restore.finish().expect("it has the digest that was announced");
    report("last step of restoring", start.elapsed(), 1);
    assert_eq!(restored.digest(), id.digest);
    let start = Instant::now();
    let (mut remains, mut steps) = (restored.into_remains(), 1);
    while remains.free(2_000) {
        steps += 1;
    }
    report("freeing a store, per step", start.elapsed(), steps);
}
