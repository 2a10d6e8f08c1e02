//! Persistence off the event loop: the loop submits records and is woken when they are durable.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use haystack_core::node::{Lsn, Record};
use haystack_wire::Instant;
use slog::{Logger, warn};

use super::SLOW_DISK;
use crate::background::FLUSH_TIMEOUT;
use crate::error::Failure;

/// The pause after a write that found the disk full.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The write in progress.
struct InFlight {
    bytes: Vec<u8>,
    /// The record that the node waits for, if any.
    awaited: Option<Lsn>,
    /// When to warn that the write is slow; `None` after the warning.
    warn_at: Option<Instant>,
}

/// The event loop's handle on the thread that writes the identity file. At most one write is in progress and one is
/// queued. Every record holds the whole file, so a new record replaces the queued one.
pub(crate) struct Writer {
    requests: SyncSender<Vec<u8>>,
    results: Receiver<Result<(), Failure>>,
    in_flight: Option<InFlight>,
    next: Option<(Vec<u8>, Option<Lsn>)>,
    /// When to retry after a write found the disk full.
    retry_at: Option<Instant>,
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
        Ok(Self { requests, results, in_flight: None, next: None, retry_at: None, log })
    }

    /// Queues a record. Never blocks.
    pub(crate) fn submit(&mut self, now: Instant, Record::Identity { lsn, awaited, bytes }: Record) {
        let replaced = self.next.take().and_then(|(_, awaited)| awaited);
        self.next = Some((bytes, awaited.then_some(lsn).or(replaced)));
        self.dispatch(now);
    }

    /// The newest awaited record that became durable since the last call. Never blocks.
    ///
    /// # Errors
    /// If an awaited record could not be written, except for lack of space.
    pub(crate) fn poll_persisted(&mut self, now: Instant) -> Result<Option<Lsn>, Failure> {
        self.dispatch(now);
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

    /// Waits without a timeout for the writer thread to exit. A queued record whose write has not started is dropped.
    pub(crate) fn join(self) {
        drop(self.requests);
        self.results.iter().for_each(drop);
    }

    fn complete(&mut self, now: Instant, result: Result<(), Failure>) -> Result<Option<Lsn>, Failure> {
        let Some(InFlight { bytes, awaited, .. }) = self.in_flight.take() else { return Ok(None) };
        let was_full = self.retry_at.take().is_some();
        match result {
            Err(Failure::IdentityWrite { path, source })
                if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                if !was_full {
                    warn!(self.log, "cannot write the identity file; retrying until its file system has space";
                        "path" => %path.display(), "error" => %source, "delays_membership" => awaited.is_some());
                }
                let (bytes, newer) = self.next.take().unwrap_or((bytes, None));
                self.next = Some((bytes, newer.or(awaited)));
                self.retry_at = Some(now + RETRY_PAUSE);
                return Ok(None);
            }
            Err(Failure::IdentityWrite { path, source }) if awaited.is_none() => {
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
            && self.retry_at.is_none_or(|at| at <= now)
            && let Some((bytes, awaited)) = self.next.take()
        {
            self.requests.try_send(bytes.clone()).expect("the thread is idle while no write is in flight");
            self.in_flight = Some(InFlight { bytes, awaited, warn_at: Some(now + SLOW_DISK) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant::ZERO;

    fn record(lsn: u64, awaited: bool, text: &str) -> Record {
        Record::Identity { lsn: Lsn(lsn), awaited, bytes: text.into() }
    }

    /// A writer on a stalled disk, and a function that lets one write end and returns its contents.
    fn stalled() -> (Writer, impl Fn() -> Vec<u8>) {
        let (write, written) = mpsc::sync_channel(0);
        let (wake, woken) = mpsc::channel();
        let store = move |bytes: &[u8]| {
            write.send(bytes.to_vec()).unwrap();
            let kind = match bytes {
                b"fails" => io::ErrorKind::Other,
                b"large" => io::ErrorKind::StorageFull,
                _ => return Ok(()),
            };
            Err(Failure::IdentityWrite { path: "life".into(), source: kind.into() })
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
    fn a_write_to_a_full_disk_is_retried_and_confirmed_only_when_durable() {
        let (mut writer, finish) = stalled();
        writer.submit(NOW, record(1, true, "large"));
        finish();
        assert_eq!(writer.poll_persisted(NOW).unwrap(), None);
        assert_eq!(writer.poll_persisted(NOW + RETRY_PAUSE).unwrap(), None);
        writer.submit(NOW + RETRY_PAUSE, record(1, false, "small"));
        assert_eq!(finish(), b"large");
        assert_eq!(writer.poll_persisted(NOW + RETRY_PAUSE).unwrap(), None);
        assert_eq!(writer.poll_persisted(NOW + 2 * RETRY_PAUSE).unwrap(), None);
        assert_eq!(finish(), b"small");
        assert_eq!(writer.poll_persisted(NOW + 2 * RETRY_PAUSE).unwrap(), Some(Lsn(1)));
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
