//! `verify`: tests a live cluster for linearizability, with one scratch key per partition.

mod client;
pub(super) mod file;
mod history;
mod layout;
mod plan;
pub(super) mod report;
mod splits;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use haystack_client::{Connection, Error, Operation, Refusal, Ticket};
use haystack_linear::Action;

use crate::cli::Verify;
use crate::clock::{now, wall};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::meter::Meter;
use crate::output::{count, quoted};
use crate::signals::stop_after_cleanup;
use client::Client;
use file::HistoryFile;
use history::{History, Record};
use layout::Layout;
use plan::{CLIENTS, Plan};
use report::Report;

/// The maximum number of operation records queued by the clients. If the history file is slow, the clients wait.
const QUEUED_MAX: usize = 1 << 16;
/// The maximum interval between checks for a stop signal.
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Runs the test, removes its keys, and prints the result.
///
/// # Errors
/// If the test cannot start, the client key lacks the read or write right, or the history file cannot be written.
pub(crate) fn verify(asked: &Verify, context: &Context) -> Result<Exit, Failure> {
    let rate = plan::rate(asked)?;
    let mut connection = context.open()?;
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    let layout = Layout::of_map(&map);
    let plan = Plan::new(asked, rate, &layout)?;
    let connections = (0..CLIENTS).map(|_| context.open()).collect::<Result<Vec<_>, _>>()?;
    let file = asked.history.as_deref().map(HistoryFile::create).transpose()?;
    let interrupt = stop_after_cleanup()?;
    say(&format!(
        "testing {} for {:?}, under the prefix {}. Cause faults now; Ctrl-C ends the test early",
        count(plan.key_count() as u64, "partition"),
        plan.duration,
        quoted(plan.prefix.as_bytes()),
    ));
    if plan.duration > asked.duration {
        say(&format!(
            "--duration is extended, since one turn on every partition takes that long at --rate {rate}"
        ));
    }
    let started = wall();
    let mut run =
        Run { plan: &plan, context, start: now(), history: History::default(), file, failure: None };
    let tickets = run.load(connections, &mut connection, layout, &interrupt);
    let duration = run.start.elapsed();
    if run.history.first_error.is_some() && run.failure.is_none() {
        say(&format!("reading and removing the keys; an unavailable partition gets {:?}", context.timeout));
    }
    let left = run.clean_up(&mut connection, tickets);
    let written = run.file.take().map_or(Ok(()), HistoryFile::finish);
    let report = Report::new(&plan, run.history, started, duration, left, interrupt.load(Ordering::Relaxed));
    let failure = run.failure.or(written.err());
    match failure {
        // If the run both failed and found a violation, print the failure but exit with the violation's status.
        Some(failure) if report.exit() == Exit::No => say(&failure.message),
        Some(failure) if left == 0 => return Err(failure),
        Some(failure) => {
            return Err(Failure::new(failure.exit, format!("{}\n{}", failure.message, report.cleanup())));
        }
        None => {}
    }
    context.print(&report.text(), &report.json())?;
    Ok(report.exit())
}

struct Run<'a> {
    plan: &'a Plan,
    context: &'a Context,
    start: Instant,
    history: History,
    file: Option<HistoryFile>,
    /// Why the run cannot continue.
    failure: Option<Failure>,
}

impl Run<'_> {
    /// Runs the clients to their end, and returns the writes whose outcome is unknown. `observer` looks out for splits.
    fn load(
        &mut self,
        connections: Vec<Connection>,
        observer: &mut Connection,
        layout: Layout,
        interrupt: &AtomicBool,
    ) -> Vec<Ticket> {
        let (sender, records) = mpsc::sync_channel(QUEUED_MAX);
        let plan = self.plan;
        let start = self.start;
        let stop = &AtomicBool::new(false);
        let has_all_keys = &AtomicBool::new(false);
        let mut tickets = Vec::new();
        let mut meter = Meter::new();
        thread::scope(|scope| {
            for (number, connection) in (1..).zip(connections) {
                let client = Client::new(number, plan, start, connection, sender.clone());
                scope.spawn(move || client.run(stop, has_all_keys));
            }
            scope.spawn(move || {
                splits::follow(layout, observer, plan, start, stop);
                has_all_keys.store(true, Ordering::Release);
            });
            drop(sender);
            loop {
                match records.recv_timeout(POLL_PERIOD) {
                    Ok(Ok(record)) => {
                        tickets.extend(record.outcome.as_ref().err().and_then(Error::ticket).cloned());
                        self.write(&record);
                        self.history.add(&record);
                    }
                    Ok(Err(error)) => self.fail(self.context.failure(&error, true)),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                if interrupt.load(Ordering::Relaxed) && !stop.swap(true, Ordering::Relaxed) {
                    say("interrupted: removing the keys. A second Ctrl-C leaves them behind");
                }
                stop.fetch_or(self.failure.is_some(), Ordering::Relaxed);
                meter.show(|| self.history.progress(start.elapsed(), plan));
            }
        });
        tickets
    }

    fn write(&mut self, record: &Record) {
        if let Err(error @ Error::Refused(Refusal::Forbidden | Refusal::Denied(_))) = &record.outcome {
            self.fail(self.context.failure(error, true).prefixed("`verify` needs the rights r and w"));
        }
        if let Some(Err(failure)) = self.file.as_mut().map(|file| file.write(self.plan, record)) {
            self.file = None;
            self.fail(failure);
        }
    }

    fn fail(&mut self, failure: Failure) {
        self.failure.get_or_insert(failure);
    }

    /// Reads the keys a last time and deletes them. Returns how many may remain.
    fn clean_up(&mut self, connection: &mut Connection, tickets: Vec<Ticket>) -> usize {
        let plan = self.plan;
        let mut run_all = |operations: Vec<Operation>| {
            let count = operations.len();
            connection.pipeline(operations).unwrap_or_else(|error| vec![Err(error); count])
        };
        let written: Vec<usize> = (0..plan.key_count()).filter(|key| self.history.may_exist(*key)).collect();
        let name = |key: &usize| plan.key(*key).name;
        // Resolve the writes of unknown outcome first, so that none can recreate its key after the deletion.
        let resolves = tickets.iter().cloned().map(Operation::Resolve);
        let begun = self.start.elapsed();
        let mut reads = run_all(written.iter().map(name).map(Operation::get).chain(resolves).collect());
        let ended = self.start.elapsed();
        let resolved = reads.split_off(written.len());
        let unresolved = tickets.into_iter().zip(resolved).filter(|(_, outcome)| outcome.is_err());
        let mut left: BTreeSet<_> = unresolved.map(|(ticket, _)| ticket.key).collect();
        let mut reachable = Vec::new();
        for (key, outcome) in written.into_iter().zip(reads) {
            // Do not delete a key whose final read failed: the delete would only wait for the same timeout.
            match outcome {
                Ok(_) | Err(Error::Refused(Refusal::Forbidden | Refusal::Denied(_))) => {
                    reachable.push(name(&key))
                }
                Err(_) => left.extend([name(&key)]),
            }
            let outcome =
                outcome.and_then(|answer| client::interpret(&answer, Action::Get)).map(|(answer, _)| answer);
            let partition = plan.key(key).partition;
            let record = Record { client: 0, key, partition, action: Action::Get, begun, ended, outcome };
            self.write(&record);
            self.history.add_final_read(&record);
        }
        let deletes = run_all(reachable.iter().cloned().map(Operation::delete).collect());
        left.extend(
            reachable.into_iter().zip(deletes).filter(|(_, outcome)| outcome.is_err()).map(|(name, _)| name),
        );
        left.len()
    }
}
