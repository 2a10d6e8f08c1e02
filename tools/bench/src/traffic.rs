//! Background load that continues while a scenario changes the cluster, and that checks every value it reads.
#![expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]

mod ledger;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use haystack_client::{Answer, Connection, Error, OpId, Operation};
use haystack_wire::rng::Rng;

use crate::daemons::Daemons;
use crate::keys::Choice;
use crate::load::{KEY, KEYS_MAX};
use crate::process;
use crate::report::Measured;
use crate::samples::{Samples, Unit};
use ledger::{HEADER, Ledger};

/// The number of clients, each with its own thread, connection and keys.
const CLIENTS: u32 = 4;
/// How long a client waits for a reply before it looks for a new [`Pace`].
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The limit on the bytes of values that one client has in flight.
const IN_FLIGHT_BYTES: usize = 4 << 20;

/// The intensity and the mix of the load.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// Operations in flight per client.
    pub(crate) outstanding: usize,
    /// The share of operations that add a record, until all records exist.
    pub(crate) inserts: f64,
    /// The share of the other operations that read a random record. The rest overwrite one.
    pub(crate) reads: f64,
    /// The limit on the operations per second of all clients together.
    pub(crate) rate: Option<u32>,
}

/// The state that the clients share with the scenario.
struct Shared {
    /// `None` tells the clients to stop.
    pace: Option<Pace>,
    inserted: u64,
    wrong_reads: u64,
    last_write: Instant,
    /// The results of the current phase.
    measured: Measured,
    /// The longest time in the current phase during which no client had a write acknowledged.
    longest_gap: Duration,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Traffic {
    shared: Arc<Mutex<Shared>>,
    running: Vec<JoinHandle<Result<Client, Error>>>,
    stopped: Vec<Client>,
    pub(crate) records: u64,
    began: Instant,
    phase_began: Instant,
    /// One row for each phase that has ended.
    pub(crate) phases: Samples,
}

impl Traffic {
    /// Starts clients that store `mib` MiB of keys and values. Every key starts with `tag`, of at most eight bytes.
    pub(crate) fn start(
        daemons: &Daemons,
        mib: u32,
        value: usize,
        tag: &'static [u8],
        pace: Pace,
    ) -> Result<Self, String> {
        if !(HEADER..=1 << 20).contains(&value) {
            return Err(format!("--value {value}: must be from {HEADER} bytes to 1 MiB"));
        }
        let each = (u64::from(mib) << 20).div_ceil((KEY + value) as u64 * u64::from(CLIENTS));
        let records = each * u64::from(CLIENTS);
        if !(1..=KEYS_MAX).contains(&records) {
            return Err(format!(
                "--mib {mib} makes {records} records; choose a size that makes 1 to {KEYS_MAX}"
            ));
        }
        let began = Instant::now();
        let shared = Arc::new(Mutex::new(Shared {
            pace: Some(pace),
            inserted: 0,
            wrong_reads: 0,
            last_write: began,
            measured: Measured::new(""),
            longest_gap: Duration::ZERO,
        }));
        let phases = Samples::new("Phase");
        let mut traffic = Self {
            shared,
            running: Vec::new(),
            stopped: Vec::new(),
            records,
            began,
            phase_began: began,
            phases,
        };
        for number in 0..CLIENTS {
            let client = Client {
                connection: daemons.connect()?,
                ledger: Ledger::new(number * each as u32, each as usize, tag, value),
                rng: Rng::from_u64(number.into()),
                inserted: 0,
                in_flight: BTreeMap::new(),
                in_flight_max: IN_FLIGHT_BYTES / value,
            };
            let shared = Arc::clone(&traffic.shared);
            traffic.running.push(thread::spawn(move || client.run(&shared)));
        }
        Ok(traffic)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Prints a line of progress with the time since the start.
    pub(crate) fn log(&self, text: &str) {
        eprintln!("{:7.1} s  {text}", self.elapsed().as_secs_f64());
    }

    /// Describes the current phase so far.
    pub(crate) fn summary(&self) -> String {
        let Shared { measured, .. } = &*lock(&self.shared);
        let slowest = Unit::Micros.format(measured.percentile(1.0));
        format!("{} operations, {} failed, slowest {slowest}", measured.done, measured.failed)
    }

    /// The number of records whose first write has been sent.
    pub(crate) fn inserted(&self) -> u64 {
        lock(&self.shared).inserted
    }

    pub(crate) fn set_pace(&self, pace: Pace) {
        lock(&self.shared).pace = Some(pace);
    }

    /// Fails if a client has given up.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        if self.running.iter().any(JoinHandle::is_finished) { self.stop() } else { Ok(()) }
    }

    /// Adds a row for the operations that have completed since the previous phase ended.
    pub(crate) fn end_phase(&mut self, name: &str) {
        self.log(&format!("{name}: {}", self.summary()));
        let mut shared = lock(&self.shared);
        shared.measured.took = std::mem::replace(&mut self.phase_began, Instant::now()).elapsed();
        let gap = std::mem::take(&mut shared.longest_gap).max(shared.last_write.elapsed());
        for (column, unit, value) in [
            ("Duration", Unit::Seconds, shared.measured.took.as_secs_f64()),
            ("Throughput", Unit::Rate, shared.measured.rate()),
            ("p99", Unit::Micros, shared.measured.percentile(0.99)),
            ("Slowest operation", Unit::Micros, shared.measured.percentile(1.0)),
            ("Longest gap between writes", Unit::Micros, gap.as_micros() as f64),
            ("Failed", Unit::Total, shared.measured.failed as f64),
        ] {
            self.phases.add(name, column, unit, value);
        }
        shared.measured.clear();
    }

    /// Ends the load, and waits for the operations in flight.
    pub(crate) fn stop(&mut self) -> Result<(), String> {
        lock(&self.shared).pace = None;
        for thread in self.running.drain(..) {
            let client = thread.join().map_err(|_| "a client panicked")?;
            self.stopped.push(client.map_err(|error| format!("a client gave up: {error}"))?);
        }
        Ok(())
    }

    /// Reads every record back. Fails if any read, now or under load, has returned a wrong value.
    pub(crate) fn verify(&mut self) -> Result<(), String> {
        self.stop()?;
        let mut wrong = lock(&self.shared).wrong_reads;
        for client in &mut self.stopped {
            wrong +=
                client.count_wrong_records().map_err(|error| format!("reading the records back: {error}"))?;
        }
        self.log("read all records back");
        println!("\nrecords verified: {}; wrong reads: {wrong}", self.records);
        if wrong == 0 { Ok(()) } else { Err(format!("{wrong} reads did not return the acknowledged value")) }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        lock(&self.shared).pace = None;
    }
}

struct Client {
    connection: Connection,
    ledger: Ledger,
    rng: Rng,
    inserted: u64,
    /// The ledger index and the send time of each operation in flight.
    in_flight: BTreeMap<OpId, (usize, Instant)>,
    in_flight_max: usize,
}

impl Client {
    fn run(mut self, shared: &Mutex<Shared>) -> Result<Self, Error> {
        let mut due = Instant::now();
        loop {
            let pace = lock(shared).pace;
            match pace {
                None if self.in_flight.is_empty() => return Ok(self),
                Some(pace @ Pace { rate: None, .. }) => self.submit(pace, shared)?,
                // A limited client sends in bursts, and sleeps only with nothing in flight. Otherwise its sleep would
                // count as latency.
                Some(pace @ Pace { rate: Some(rate), .. }) if self.in_flight.is_empty() => {
                    process::pause(due.saturating_duration_since(Instant::now()));
                    self.submit(pace, shared)?;
                    due = Instant::now() + Duration::from_secs(self.in_flight.len() as u64) * CLIENTS / rate;
                }
                _ => {}
            }
            self.receive(shared)?;
        }
    }

    /// Fills the pipeline.
    fn submit(&mut self, pace: Pace, shared: &Mutex<Shared>) -> Result<(), Error> {
        let keys = self.ledger.len() as u64;
        for _ in self.in_flight.len()..pace.outstanding.min(self.in_flight_max) {
            let is_insert = self.inserted == 0 || (self.inserted < keys && self.rng.chance(pace.inserts));
            let position = if is_insert { self.inserted } else { self.rng.below(self.inserted) };
            let index = Choice::Permuted.pick(keys, position, &mut self.rng) as usize;
            if self.ledger.is_busy(index) {
                continue;
            }
            let operation = self.ledger.begin(index, is_insert || !self.rng.chance(pace.reads));
            let sent = Instant::now();
            self.in_flight.insert(self.connection.submit(operation)?, (index, sent));
            if is_insert {
                self.inserted += 1;
                lock(shared).inserted += 1;
            }
        }
        Ok(())
    }

    /// Waits for one operation to complete, and records its outcome.
    fn receive(&mut self, shared: &Mutex<Shared>) -> Result<(), Error> {
        let Some(completion) = self.connection.completion(POLL_INTERVAL)? else { return Ok(()) };
        let Some((index, sent)) = self.in_flight.remove(&completion.op) else { return Ok(()) };
        self.ledger.end(index, matches!(completion.outcome, Ok(Answer::Applied { .. })));
        let (mut shared, now) = (lock(shared), Instant::now());
        match completion.outcome {
            Ok(Answer::Applied { .. }) => {
                shared.longest_gap = shared.longest_gap.max(now - shared.last_write);
                shared.last_write = now;
            }
            Ok(answer) => shared.wrong_reads += u64::from(!self.is_correct(index, &answer)),
            Err(error) => {
                if shared.measured.failed == 0 {
                    eprintln!("the first failure of this phase, after {:.1?}: {error}", now - sent);
                }
                shared.measured.failed += 1;
                return Ok(());
            }
        }
        shared.measured.record(now - sent);
        Ok(())
    }

    fn is_correct(&self, index: usize, answer: &Answer) -> bool {
        matches!(answer, Answer::Read { found, .. } if self.ledger.allows(index, found.as_ref().map(|found| &*found.value)))
    }

    fn count_wrong_records(&mut self) -> Result<u64, Error> {
        let mut wrong = 0;
        for first in (0..self.ledger.len()).step_by(self.in_flight_max) {
            let batch = first..self.ledger.len().min(first + self.in_flight_max);
            let reads = batch.clone().map(|index| Operation::get(self.ledger.key(index)));
            for (index, answer) in batch.zip(self.connection.pipeline(reads)?) {
                wrong += u64::from(!self.is_correct(index, &answer?));
            }
        }
        Ok(wrong)
    }
}
