//! Persistence off the event loop: the loop submits records and is woken when they are durable.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;

use haystack_core::node::{Lsn, Record};
use haystack_wire::Instant;
use slog::{Logger, warn};

use super::SLOW_DISK;
use crate::background::FLUSH_TIMEOUT;
use crate::error::Failure;

/// The write in progress.
struct InFlight {
    /// The record that the node waits for, if any.
    awaited: Option<Lsn>,
    /// When to warn about it; `None` once that is done.
    warn_at: Option<Instant>,
}

/// The event loop's handle on the writing thread. One write is in progress and one waits, at most: every record holds
/// the whole file, so a newer one replaces the one that waits.
pub(crate) struct Writer {
    requests: SyncSender<Vec<u8>>,
    results: Receiver<Result<(), Failure>>,
    in_flight: Option<InFlight>,
    next: Option<(Vec<u8>, Option<Lsn>)>,
    log: Logger,
}

impl Writer {
    /// Starts a thread that makes contents durable with `store`, and calls `wake` after each attempt.
    ///
    /// # Errors
    /// If no thread can be started.
    pub(crate) fn start(
        store: impl Fn(&[u8]) -> Result<(), Failure> + Send + 'static,
        wake: impl Fn() + Send + 'static,
        log: Logger,
    ) -> io::Result<Self> {
        let (requests, requested) = mpsc::sync_channel::<Vec<u8>>(1);
        let (done, results) = mpsc::sync_channel(1);
        thread::Builder::new().name("life".to_owned()).spawn(move || {
            while requested.recv().is_ok_and(|bytes| done.send(store(&bytes)).is_ok()) {
                wake();
            }
        })?;
        Ok(Self { requests, results, in_flight: None, next: None, log })
    }

    /// Queues a record. Never blocks.
    pub(crate) fn submit(&mut self, now: Instant, Record::Life { lsn, awaited, bytes }: Record) {
        let replaced = self.next.take().and_then(|(_, awaited)| awaited);
        self.next = Some((bytes, awaited.then_some(lsn).or(replaced)));
        self.dispatch(now);
    }

    /// The newest awaited record that became durable since the last call. Never blocks.
    ///
    /// # Errors
    /// If an awaited record could not be written.
    pub(crate) fn poll_persisted(&mut self, now: Instant) -> Result<Option<Lsn>, Failure> {
        let Some(in_flight) = &mut self.in_flight else { return Ok(None) };
        if let Ok(result) = self.results.try_recv() {
            return self.complete(now, result);
        }
        if in_flight.warn_at.take_if(|at| *at <= now).is_some() {
            warn!(self.log, "identity file write is slow; check the state directory's disk";
                "delays_membership" => in_flight.awaited.is_some());
        }
        Ok(None)
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for each remaining write. Giving up is as safe as a crash.
    ///
    /// # Errors
    /// If an awaited record could not be written.
    pub(crate) fn flush(&mut self, now: Instant) -> Result<(), Failure> {
        while self.in_flight.is_some() {
            let Ok(result) = self.results.recv_timeout(FLUSH_TIMEOUT) else {
                warn!(self.log, "exiting before the identity file write has finished");
                break;
            };
            self.complete(now, result)?;
        }
        Ok(())
    }

    /// Waits until the thread has ended, however long that takes. A record that has not reached it is dropped.
    pub(crate) fn join(self) {
        drop(self.requests);
        self.results.iter().for_each(drop);
    }

    fn complete(&mut self, now: Instant, result: Result<(), Failure>) -> Result<Option<Lsn>, Failure> {
        let awaited = self.in_flight.take().and_then(|write| write.awaited);
        match result {
            Err(Failure::LifeWrite { path, source }) if awaited.is_none() => {
                warn!(self.log, "cannot write the identity file; a restart will use older peer addresses";
                    "path" => %path.display(), "error" => %source);
            }
            other => other?,
        }
        self.dispatch(now);
        Ok(awaited)
    }

    fn dispatch(&mut self, now: Instant) {
        if self.in_flight.is_none()
            && let Some((bytes, awaited)) = self.next.take()
        {
            self.requests.try_send(bytes).expect("the thread is idle while no write is in flight");
            self.in_flight = Some(InFlight { awaited, warn_at: Some(now + SLOW_DISK) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant::ZERO;

    fn record(lsn: u64, awaited: bool, text: &str) -> Record {
        Record::Life { lsn: Lsn(lsn), awaited, bytes: text.into() }
    }

    /// A writer on a stalled disk, and a function that lets one write end and returns its contents.
    fn stalled() -> (Writer, impl Fn() -> Vec<u8>) {
        let (write, written) = mpsc::sync_channel(0);
        let (wake, woken) = mpsc::channel();
        let store = move |bytes: &[u8]| {
            write.send(bytes.to_vec()).unwrap();
            let failure =
                Failure::LifeWrite { path: "life".into(), source: io::ErrorKind::StorageFull.into() };
            if bytes == b"fails" { Err(failure) } else { Ok(()) }
        };
        let log = Logger::root(slog::Discard, slog::o!());
        let finish = move || written.recv().inspect(|_| woken.recv().unwrap()).unwrap();
        (Writer::start(store, move || wake.send(()).unwrap(), log).unwrap(), finish)
    }

    #[test]
    fn records_coalesce_behind_a_stalled_write_and_are_confirmed_only_when_durable() {
        let (mut writer, finish) = stalled();
        for record in [record(1, true, "a"), record(2, true, "b"), record(2, false, "c")] {
            writer.submit(NOW, record);
        }
        for (lsn, contents) in [(1, b"a"), (2, b"c")] {
            assert_eq!(writer.poll_persisted(NOW).unwrap(), None);
            assert_eq!(finish(), contents);
            assert_eq!(writer.poll_persisted(NOW).unwrap(), Some(Lsn(lsn)));
        }
    }

    #[test]
    fn a_failed_write_is_fatal_only_if_it_is_awaited() {
        let (mut writer, finish) = stalled();
        for awaited in [false, true] {
            writer.submit(NOW, record(1, awaited, "fails"));
            finish();
            assert_eq!(writer.poll_persisted(NOW).is_err(), awaited);
        }
    }
}
