//! The client that keeps the store nearly full while the size of its values changes, and that knows what each key holds.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use haystack_wire::rng::Rng;
use redis::{Commands as _, Connection, FromRedisValue, RedisError};

use super::{Run, is_emulated, pause};

const SIZES: [u64; 8] = [300, 1500, 3000, 4500, 7000, 10_000, 100_000, 1_000_000];
/// What a record counts beside its value.
const OVERHEAD: u64 = 48;
/// The most bytes and keys in one command.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_KEYS: u64 = 500;
const PERIOD: Duration = Duration::from_millis(100);

/// A key and its value. The value starts with the key and a stamp that no other write has.
#[derive(Clone, Copy)]
struct Record {
    key: u64,
    stamp: u64,
    len: u64,
}

impl Record {
    fn key(&self) -> String {
        format!("churn:{}", self.key)
    }

    fn value(&self) -> Vec<u8> {
        let mut value = vec![self.stamp as u8; self.len as usize];
        let head = format!("{}:{}:", self.key, self.stamp);
        value[..head.len()].copy_from_slice(head.as_bytes());
        value
    }
}

fn connect(run: &Run) -> Connection {
    let client = redis::Client::open(format!("redis://{}", run.hosts[0].addr)).unwrap();
    haystack_e2e::poll("a connection", || client.get_connection().ok())
}

pub(super) struct Churn<'a> {
    run: &'a Run,
    connection: Connection,
    rng: Rng,
    /// The bytes that the records should count for, and that they do.
    target: u64,
    bytes: u64,
    records: Vec<Record>,
    last_stamp: u64,
}

impl<'a> Churn<'a> {
    /// Writes `target` bytes, through the daemon that is never stopped.
    pub(super) fn fill(run: &'a Run, target: u64, rng: Rng) -> Self {
        let connection = connect(run);
        let mut churn = Self { run, connection, rng, target, bytes: 0, records: Vec::new(), last_stamp: 0 };
        while churn.add(SIZES[2]) {}
        churn
    }

    /// Replaces random records with those of another size, and overwrites others, until the run is over.
    pub(super) fn run(&mut self) {
        while self.run.goes_on() {
            let len = SIZES[self.rng.below(SIZES.len() as u64) as usize];
            for _ in (0..50).take_while(|_| self.run.goes_on()) {
                let ended = self.take_some();
                // The outcome may be unknown. Repeating a deletion is harmless, and nobody uses these keys again.
                self.repeat::<usize>("DEL", &ended);
                while self.add(len) {}
                let old = self.take_some();
                self.check(&old);
                let new = old.iter().map(|record| Record { stamp: self.stamp(), ..*record }).collect();
                self.write(new, old);
                pause(PERIOD);
            }
        }
    }

    /// Asserts that every key has its last acknowledged value.
    pub(super) fn verify(mut self) {
        let count = self.records.len();
        while !self.records.is_empty() {
            let records = self.take_some();
            self.check(&records);
        }
        eprintln!("{count} keys have their last acknowledged values");
    }

    /// An emulated daemon can stall for so long that it closes its connections. Returns whether that has happened.
    fn reconnects(&mut self, error: &RedisError) -> bool {
        let is_closed = is_emulated() && error.is_io_error();
        if is_closed {
            self.connection = connect(self.run);
        }
        is_closed
    }

    fn stamp(&mut self) -> u64 {
        self.last_stamp += 1;
        self.last_stamp
    }

    /// Removes a batch of random records from the list.
    fn take_some(&mut self) -> Vec<Record> {
        let mut taken = Vec::new();
        let floor = self.bytes.saturating_sub(BATCH_BYTES);
        while self.bytes > floor && taken.len() < BATCH_KEYS as usize {
            let record = self.records.swap_remove(self.rng.below(self.records.len() as u64) as usize);
            self.bytes -= record.len + OVERHEAD;
            taken.push(record);
        }
        taken
    }

    /// Adds a batch of new keys if there is room, and returns whether it did.
    fn add(&mut self, len: u64) -> bool {
        let room = self.target.saturating_sub(self.bytes).min(BATCH_BYTES);
        let record = |_| {
            let stamp = self.stamp();
            Record { key: stamp, stamp, len }
        };
        let new: Vec<Record> = (0..(room / (len + OVERHEAD)).min(BATCH_KEYS)).map(record).collect();
        !new.is_empty() && self.write(new, Vec::new())
    }

    /// Writes records atomically, and lists either them or the `old` ones. Returns whether the write was applied.
    fn write(&mut self, new: Vec<Record>, old: Vec<Record>) -> bool {
        let pairs: Vec<_> = new.iter().map(|record| (record.key(), record.value())).collect();
        let is_applied = match self.connection.mset(&pairs) {
            Ok(()) => true,
            // Large commands may fill the store for a while.
            Err(error) if matches!(error.code(), Some("OOM" | "TRYAGAIN" | "NOTAPPLIED")) => false,
            // The daemon settles such a write before the connection uses its partition again.
            Err(error) if error.code() == Some("UNCERTAIN") || self.reconnects(&error) => {
                self.read(&new[..1])[0] == Some(new[0].value())
            }
            Err(error) => panic!("MSET: {error}"),
        };
        let current = if is_applied { new } else { old };
        let bytes = current.iter().map(|record| record.len + OVERHEAD).sum::<u64>();
        self.bytes += bytes;
        self.run.written.fetch_add(if is_applied { bytes } else { 0 }, Ordering::Relaxed);
        self.records.extend(current);
        is_applied
    }

    fn read(&mut self, records: &[Record]) -> Vec<Option<Vec<u8>>> {
        self.repeat("MGET", records)
    }

    /// Sends a command with the records' keys until it succeeds. Prints each distinct error, to explain a timeout.
    fn repeat<T: FromRedisValue>(&mut self, name: &str, records: &[Record]) -> T {
        let mut command = redis::cmd(name);
        command.arg(records.iter().map(Record::key).collect::<Vec<_>>());
        let mut errors = BTreeSet::new();
        haystack_e2e::poll(name, || match command.query(&mut self.connection) {
            Ok(reply) => Some(reply),
            Err(error) => {
                if errors.insert(error.to_string()) {
                    eprintln!("{name} of {} keys: {error}", records.len());
                }
                self.reconnects(&error);
                None
            }
        })
    }

    fn check(&mut self, records: &[Record]) {
        for (record, found) in records.iter().zip(self.read(records)) {
            assert!(found == Some(record.value()), "{} has lost an acknowledged write", record.key());
        }
    }
}
