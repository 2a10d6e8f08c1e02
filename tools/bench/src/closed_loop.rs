//! Runs a row of the workload table against a system. Each client begins an operation when its previous one has ended.

use std::fmt::Display;
use std::time::{Duration, Instant};

use redis::{Cmd, cmd};

use crate::Fallible;
use crate::client::{self, Connections, Encoder, Replies};
use crate::process::{now, processor_time};
use crate::system::System;
use crate::workloads::{Clients, Workload};

/// The time that the last operations get after the end of a measurement.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The first backlog per client, for workloads that consume one.
const BACKLOG_MIN: u64 = 20;

#[derive(Default)]
pub(crate) struct Outcome {
    /// Successful operations per second.
    pub(crate) rate: f64,
    pub(crate) errors: u64,
    /// The servers' processor time per operation. Only libraries count that of script interpreters.
    pub(crate) cost: Duration,
    /// The median duration of an operation.
    pub(crate) median: Duration,
}

impl Outcome {
    /// Counts an error, and prints it if it is the first.
    pub(crate) fn fail(&mut self, error: impl Display) {
        if self.errors == 0 {
            eprintln!("{error}");
        }
        self.errors += 1;
    }

    /// Returns the rate, unless an operation has failed.
    pub(crate) fn without_errors(self) -> Fallible<f64> {
        if self.errors > 0 { Err(format!("{} errors; see above", self.errors).into()) } else { Ok(self.rate) }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Length {
    /// Measures the operations that begin in this time, after a warm-up of a quarter of it, and at least one per client.
    Time(Duration),
    /// Measures this many operations, without a warm-up.
    Operations(u64),
}

pub(crate) struct Load<'a> {
    pub(crate) system: &'a dyn System,
    pub(crate) workload: &'a Workload,
    /// The number of clients, unless the workload has only one.
    pub(crate) clients: u16,
    /// The numbers with which the connections [enter](System::enter) the system, in rotation.
    pub(crate) places: Vec<usize>,
    /// Whether `WAIT 1` follows each step that may write.
    pub(crate) awaits_replica: bool,
}

#[derive(Clone, Default)]
struct Client {
    /// The start of the current operation, and the index of its step that was sent last.
    began: Option<Instant>,
    step: usize,
    awaits_worker: bool,
    has_failed: bool,
    is_finished: bool,
    /// The duration of the measured operations, and the number of those that succeeded.
    busy: Duration,
    done: u32,
}

impl Load<'_> {
    fn clients(&self) -> usize {
        if self.workload.clients == Clients::All { self.clients.into() } else { 1 }
    }

    /// Stores what the commands read. If they consume elements, there will be at least `backlog`.
    pub(crate) fn prepare(&self, backlog: u64) -> Fallible<()> {
        if let Some(script) = &self.workload.script {
            for &place in &self.places {
                script.load(&mut self.system.connect(place)?)?;
            }
        }
        let server = [self.system.enter(0)?];
        let mut encoder = Encoder::new();
        if let Some((key, commands)) = &self.workload.needs {
            let connection = &mut self.system.connect(0)?;
            for client in 0..if key.contains("<client>") { self.clients() } else { 1 } {
                encoder.client = client;
                if !cmd("EXISTS").arg(encoder.expand(key, 0, 0)?).query::<bool>(connection)? {
                    client::send_all(&server, 1, [encoder.pipeline([commands])])?;
                }
            }
        }
        if let Some((_, refill)) = self.workload.backlog.as_ref().filter(|(_, refill)| !refill.is_empty()) {
            while self.backlog()? < Some(backlog) {
                client::send_all(&server, 1, [encoder.pipeline([refill])])?;
            }
        }
        Ok(())
    }

    /// The number of elements that are left, if the workload consumes them.
    fn backlog(&self) -> Fallible<Option<u64>> {
        let Some((count, _)) = self.workload.backlog else { return Ok(None) };
        Ok(Cmd::new().arg(Vec::from_iter(count.split(' '))).query(&mut self.system.connect(0)?)?)
    }

    /// Prepares and measures. It repeats both with a larger `backlog` until some is left, since empty pops are cheap.
    pub(crate) fn with_backlog(
        &self,
        backlog: &mut u64,
        mut measure: impl FnMut(u64) -> Fallible<Outcome>,
    ) -> Fallible<Outcome> {
        *backlog = (BACKLOG_MIN * self.clients() as u64).max(*backlog);
        let mut errors = 0;
        loop {
            self.prepare(*backlog)?;
            let outcome = measure(*backlog)?;
            errors += outcome.errors;
            match self.backlog()? {
                Some(0) => *backlog *= 3,
                _ => return Ok(Outcome { errors, ..outcome }),
            }
        }
    }

    /// Measures a workload that has been prepared.
    pub(crate) fn run(&self, length: Length) -> Fallible<Outcome> {
        let mut clients = vec![Client::default(); self.clients()];
        // The workers' connections follow those of the clients.
        let count = clients.len() * if self.workload.worker.is_some() { 2 } else { 1 };
        let places = self.places.iter().cycle().take(count);
        let mut connections = Connections::open(places.map(|place| self.system.enter(*place)))?;
        let mut encoder = Encoder::new();
        let (time, mut operations) = match length {
            Length::Time(time) => (Some(time), u64::MAX),
            Length::Operations(operations) => (None, operations),
        };
        let from = now() + time.unwrap_or_default() / 4;
        let until = time.map(|time| from + time);
        let servers_time = || self.system.pids().into_iter().map(processor_time).sum::<Fallible<Duration>>();
        let mut used = None;
        let mut outcome = Outcome::default();
        let mut durations = Vec::new();
        let mut running = clients.len();
        let mut ready = Vec::from_iter((0..count).rev());
        loop {
            let now = now();
            if now >= from && used.is_none() {
                used = Some(servers_time()?);
            }
            for index in ready.drain(..) {
                if connections.is_busy(index) {
                    continue;
                }
                let Some(client) = clients.get_mut(index) else {
                    let take_job = self.workload.worker.unwrap_or_default();
                    self.send(&mut connections, &mut encoder, index, take_job)?;
                    continue;
                };
                if client.is_finished || client.awaits_worker && !client.has_failed {
                    continue;
                }
                if let Some(began) = client.began.filter(|began| *began >= from) {
                    client.busy += now - began;
                    durations.push(now - began);
                    client.done += u32::from(!client.has_failed);
                }
                if operations == 0 || until.is_some_and(|until| now >= until) && !client.busy.is_zero() {
                    client.is_finished = true;
                    running -= 1;
                    continue;
                }
                operations -= 1;
                client.began = Some(now);
                client.step = 0;
                client.awaits_worker = self.workload.worker.is_some();
                client.has_failed = false;
                self.send(&mut connections, &mut encoder, index, &self.workload.steps[0])?;
            }
            if running == 0 {
                break;
            }
            let deadline = until.map_or(now + client::TIMEOUT, |until| until + TIMEOUT);
            for (index, Replies { bytes, error, .. }) in connections.receive(deadline)? {
                ready.push(index);
                if let Some(error) = error {
                    outcome.fail(error);
                    clients.get_mut(index).into_iter().for_each(|client| client.has_failed = true);
                } else if let Some(client) = clients.get_mut(index) {
                    // A null array answers an aborted EXEC, or a blocking read that has timed out.
                    if client.step > 0 && bytes.windows(5).any(|line| line == b"*-1\r\n") {
                        return Err(format!("`{}` had no effect", self.workload.steps[client.step]).into());
                    }
                    client.step += 1;
                    if let Some(step) = self.workload.steps.get(client.step) {
                        encoder.reply = bytes;
                        self.send(&mut connections, &mut encoder, index, step)?;
                    }
                } else {
                    let sender = sender_of(&bytes).ok_or("a worker's job does not name its client")?;
                    clients[sender].awaits_worker = false;
                    ready.push(sender);
                }
            }
        }
        let done: u32 = clients.iter().map(|client| client.done).sum();
        outcome.cost = servers_time()?.saturating_sub(used.unwrap_or_default()) / done.max(1);
        durations.sort_unstable();
        outcome.median = durations.get(durations.len() / 2).copied().unwrap_or_default();
        outcome.rate = clients.iter().map(|client| f64::from(client.done) / client.busy.as_secs_f64()).sum();
        Ok(outcome)
    }

    fn send(
        &self,
        connections: &mut Connections,
        encoder: &mut Encoder,
        index: usize,
        step: &str,
    ) -> Fallible<()> {
        encoder.client = index;
        let mut pipeline = encoder.pipeline(std::iter::repeat_n(step, self.workload.depth))?;
        if self.awaits_replica && !self.workload.is_read {
            pipeline.push(&[b"WAIT", b"1", b"0"]);
        }
        connections.send(index, pipeline)
    }
}

/// The number of the client that has sent the job in a worker's reply.
fn sender_of(reply: &[u8]) -> Option<usize> {
    String::from_utf8_lossy(reply).split('@').nth(1)?.parse().ok()
}
