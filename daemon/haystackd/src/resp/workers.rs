//! The child processes that run scripts. Each is started on demand, and exits when its standard input closes.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use haystack_resp::limits::{BULK_INTERPRETERS_MAX, Limits};
use haystack_resp::script::BatchId;
use haystack_resp::{Gateway, Limit, LimitError};
use haystack_script::Report;
use haystack_wire::Instant;
use mio::unix::pipe::{Receiver, Sender};
use mio::{Interest, Registry, Token};

/// The most script workers of one thread.
pub(super) const WORKERS_MAX: usize = BULK_INTERPRETERS_MAX;
/// The wall-clock timeout for a stalled worker is at least this, and a multiple of the CPU time limit that it enforces itself.
const STALL_MAX: Duration = Duration::from_secs(5);
const STALL_FACTOR: u32 = 8;
/// An idle worker of the bulk lane ends after this time, which frees its memory.
const BULK_IDLE_MAX: Duration = Duration::from_secs(2);

struct Worker {
    process: Child,
    /// Pipes are used because reading from a Unix socket needlessly wakes the process that wrote to it.
    input: Sender,
    output: Receiver,
    /// The running batch, and the deadline at which it is aborted.
    batch: Option<(BatchId, Instant)>,
    /// The limits of the latest batch.
    limits: Limits,
    /// When the worker ends if it is idle.
    retires_at: Option<Instant>,
    /// Whether the batch waits for a supply.
    is_suspended: bool,
    request: Vec<u8>,
    sent: usize,
    response: Vec<u8>,
}

pub(super) struct Workers {
    registry: Registry,
    first_token: usize,
    slots: Vec<Option<Worker>>,
}

impl Worker {
    fn start(registry: &Registry, token: Token) -> io::Result<Self> {
        let (stdin, input) = io::pipe()?;
        let (output, stdout) = io::pipe()?;
        let mut input = Sender::from(OwnedFd::from(input));
        let mut output = Receiver::from(OwnedFd::from(output));
        input.set_nonblocking(true)?;
        output.set_nonblocking(true)?;
        registry.register(&mut input, token, Interest::WRITABLE)?;
        registry.register(&mut output, token, Interest::READABLE)?;
        // Run the current executable, even if its file has been replaced. Use a separate process group, so that Ctrl-C
        // does not reach the worker.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("haystackd").arg("script-worker").env_clear().process_group(0);
        let process = command.stdin(stdin).stdout(stdout).stderr(Stdio::null()).spawn()?;
        crate::footprint::watch(process.id());
        Ok(Self {
            process,
            input,
            output,
            batch: None,
            limits: Limits::default(),
            retires_at: None,
            is_suspended: false,
            request: Vec::new(),
            sent: 0,
            response: Vec::new(),
        })
    }

    /// Sends the request and, if `reads` is set, reads the response, without blocking. Returns the report once it is
    /// complete. After an error the worker must be discarded.
    fn exchange(&mut self, reads: bool) -> io::Result<Option<Report>> {
        while self.sent < self.request.len() {
            match self.input.write(&self.request[self.sent..]) {
                Ok(len) => self.sent += len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        if !reads {
            return Ok(None);
        }
        let mut buffer = [0; 16 << 10];
        loop {
            match self.output.read(&mut buffer) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(len) => self.response.extend_from_slice(&buffer[..len]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
            if let Some(report) = haystack_script::decode_report(&self.response, &self.limits)? {
                self.request = Vec::new();
                self.sent = 0;
                self.response = Vec::new();
                return Ok(Some(report));
            }
        }
    }

    /// Kills the worker, and explains its exit. A worker that was already dying reports its original signal.
    fn end(&mut self) -> LimitError {
        let status = self.process.kill().and_then(|()| self.process.wait());
        status.map_or_else(
            |error| Limit::Internal.abort(format!("its interpreter is lost: {error}")),
            |status| haystack_script::explain_exit(status, &self.limits),
        )
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.end();
    }
}

impl Workers {
    pub(super) fn new(registry: Registry, first_token: usize, count: usize) -> Self {
        Self { registry, first_token, slots: (0..count).map(|_| None).collect() }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.slots
            .iter()
            .flatten()
            .filter_map(|worker| worker.batch.map(|(_, at)| at).or(worker.retires_at))
            .min()
    }

    pub(super) fn handle_event(&mut self, now: Instant, at: usize, gateway: &mut Gateway) {
        self.serve(now, at, true, gateway);
    }

    fn serve(&mut self, now: Instant, at: usize, reads: bool, gateway: &mut Gateway) {
        let Some(worker) = &mut self.slots[at] else { return };
        let is_stalled = worker.batch.is_some_and(|(_, limit)| limit <= now);
        let (outcomes, has_ended) = match worker.exchange(reads) {
            Ok(Some(Report::Ended(outcomes))) if !worker.is_suspended => (outcomes, false),
            Ok(Some(Report::Suspended(demand))) if !is_stalled => {
                if let Some((id, _)) = worker.batch {
                    worker.is_suspended = true;
                    gateway.handle_demand(now, id, demand);
                }
                return;
            }
            Ok(None) if !is_stalled => return,
            Ok(_) | Err(_) => (Err(worker.end()), true),
        };
        if let Some((id, _)) = worker.batch.take() {
            worker.retires_at = gateway.is_bulk_lane().then(|| now + BULK_IDLE_MAX);
            gateway.handle_scripts(now, id, outcomes);
        }
        self.slots[at].take_if(|_| has_ended);
    }

    /// Assigns waiting scripts to idle workers, resumes suspended ones, and kills stalled workers.
    pub(super) fn run(&mut self, now: Instant, gateway: &mut Gateway) {
        for at in 0..self.slots.len() {
            self.slots[at]
                .take_if(|worker| worker.retires_at.is_some_and(|at| at <= now) && worker.batch.is_none());
            if self.slots[at].as_ref().and_then(|worker| worker.batch).is_some_and(|(_, limit)| limit <= now)
            {
                self.serve(now, at, true, gateway);
            }
            if let Some(worker) = self.slots[at].as_mut().filter(|worker| worker.is_suspended)
                && let Some(supply) = worker.batch.and_then(|(id, _)| gateway.poll_supply(now, id))
            {
                worker.is_suspended = false;
                worker.request = haystack_script::encode_supply(&supply);
                self.serve(now, at, false, gateway);
            }
            while self.slots[at].as_ref().is_none_or(|worker| worker.batch.is_none())
                && let Some((id, batch)) = gateway.poll_scripts()
            {
                let start = || Worker::start(&self.registry, Token(self.first_token + at));
                match self.slots[at].take().map_or_else(start, Ok) {
                    Ok(worker) => {
                        let worker = self.slots[at].insert(worker);
                        worker.limits = *gateway.limits();
                        worker.batch =
                            Some((id, now + STALL_MAX.max(worker.limits.script_time * STALL_FACTOR)));
                        worker.request = haystack_script::encode_batch(&batch);
                        self.serve(now, at, false, gateway);
                    }
                    Err(error) => gateway.handle_scripts(
                        now,
                        id,
                        Err(Limit::Internal.abort(format!("cannot start an interpreter: {error}"))),
                    ),
                }
            }
        }
    }
}
