//! The event loop. It runs on one thread at a time, and waits for input on the UDP socket or for the node's next
//! deadline.
//!
//! Each iteration reads a bounded amount of input, fires the node's timers, submits its disk writes, and sends its
//! output. No output waits for a batching timer, and datagrams need no allocation except during a flood.
//!
//! # Nothing may block the loop
//!
//! | What can stall | What the daemon does | Bound |
//! |---|---|---|
//! | A dead client or peer, whose datagrams fill the send buffer | Continues on a new socket (`socket::spill`) | One extra socket |
//! | A client that sends faster than the loop reads | Queues clients fairly | 8 MiB each for clients and unknown senders |
//! | The disk | Other threads write the data and the identity file. Votes wait; heartbeats and reads do not | 64 MiB queued, then `Overloaded`, or less if memory is short; exit after 60 s |
//! | Logs and systemd's notifications | Each is written by a thread, from a queue that drops when full | 1,024 entries; 2 s each at exit |
//! | HTTP clients | Closes the oldest connection at a limit | 256 connections, 5 s each, 16 MiB of responses |
//!
//! Peers and clients still share the kernel's receive buffer and the network device. The links retransmit what is lost
//! there.
//!
//! The loop resets the systemd watchdog itself, since a separate thread would keep resetting it while the loop hangs.

mod checkup;
mod durable;
mod events;
mod log_writes;
mod rejoins;
mod reload;
mod shared;
mod standby;
mod stop;
mod threads;

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use haystack_core::config::Config;
use haystack_core::node::{Node, Wakeup};
use haystack_core::stats::{Durations, counters};
use haystack_core::storage::{Exit, Job, Once};
use haystack_socket::{Departure, Outflow, Socket, send_error_hint};
use haystack_wire::Instant;
use haystack_wire::time::earliest;
use mio::{Events, Interest, Poll, Token, Waker};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook_mio::v1_0::Signals;
use slog::{Logger, debug, info, warn};

use crate::busy_poll::BusyPoll;
use crate::clock;
use crate::config::memory::Ceilings;
use crate::config::{Names, Source};
use crate::error::Failure;
use crate::footprint;
use crate::gate::{Gate, Gated};
use crate::heap::Janitor;
use crate::identity_file::{IdentityFile, Writer};
use crate::inflow::{BATCH, Inflow};
use crate::local::{Channel, Lendable, NODE};
use crate::logging::QUEUE_BYTES;
use crate::metrics::{self, Questions, Snapshot};
use crate::report::{Reporter, Watchdog};
use crate::resolver::{Resolver, has_moved};
use crate::resp::RedisPort;
use crate::shared_file::SharedWriter;
use crate::storage::Lanes;
use checkup::Checkup;
use log_writes::{LogWrites, Placement};
use rejoins::Rejoins;
use reload::Reload;

const SOCKET: Token = Token(0);
const SIGNALS: Token = Token(1);
/// The poll token of the pipe from `haystackd dev`.
const PARENT: Token = Token(2);
/// The poll token with which other threads wake the loop.
const WAKER: Token = Token(3);

/// Batches that one iteration sends before it reads again: 512 datagrams, about 2 ms.
const SEND_BATCHES: usize = 32;
/// A deadline missed by half a heartbeat means that this process stalled
/// (docs/internals/membership.md#failure-detection). The loop then reads all queued peer datagrams before it fires
/// timers, so that it suspects no healthy peer.
const LATE: Duration = Duration::from_millis(50);
/// The poller rounds timeouts up to this.
const TIMER_PRECISION: Duration = Duration::from_millis(1);
/// How long a clean stop waits for the node, whose own limit is 2 s.
const STOP_LIMIT: Duration = Duration::from_millis(2500);
/// How often a stopping daemon checks whether its Redis connections have closed.
const DRAIN_CHECK_PERIOD: Duration = Duration::from_millis(10);
/// The iterations that may flush output at exit: 8,192 datagrams.
const FLUSH_ITERATIONS: usize = 16;
/// Shortest time between two warnings about send errors.
const SEND_WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// Largest number of event sources that can be ready at once.
const SOURCES: usize = 8;

counters! {
    /// The event loop's own counters.
    struct Counters;

    /// Event loop iterations.
    turns,
    /// Event loop iterations that started late because the process stalled.
    late,
    /// Times busy polling found work and avoided a sleep.
    sleeps_spared,
    /// Datagrams written to the socket.
    sent,
    /// Datagrams delayed by a full socket send buffer.
    send_blocked,
    /// Datagrams that the kernel refused.
    send_failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// Moving replicas to other nodes, with the deadline and the signal that requested the stop.
    Leaving(Instant, i32),
    /// The Redis port answers its last commands, before the node stops.
    Draining,
    /// Transferring leadership, with the deadline.
    Stopping(Instant),
    Over,
}

/// Why the loop ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// A signal stopped the daemon.
    Stopped,
    /// `haystackd dev` is exiting with its whole cluster, so no leader transfer is needed.
    ParentGone,
}

/// The parts that the loop drives.
pub(crate) struct Parts {
    pub(crate) node: Lendable<Node>,
    /// The node's configuration with current keys and addresses, used when it rejoins.
    pub(crate) config: Config,
    /// The `memory_ceiling` that goes with a `memory_limit`.
    pub(crate) ceilings: Ceilings,
    /// The bound socket.
    pub(crate) socket: Lendable<Socket>,
    /// The guard of a socket that has no key.
    pub(crate) gate: Option<Gate>,
    pub(crate) busy_poll: BusyPoll,
    /// The stop and reload signals. Their handlers are installed before the node starts.
    pub(crate) signals: Signals,
    /// The identity file.
    pub(crate) persisted: Arc<IdentityFile>,
    /// What to do with a copied state directory.
    pub(crate) once: Once,
    /// Reports to systemd or `haystackd dev`.
    pub(crate) reporter: Reporter,
    /// The configured host names, as they were at startup.
    pub(crate) names: Names,
    /// Where to serve metrics, if anywhere.
    pub(crate) metrics: Option<(SocketAddr, metrics::Access)>,
    /// The Redis port, if there is one.
    pub(crate) redis: Option<RedisPort>,
    /// Whether this node is the cluster's only initial member.
    pub(crate) alone: bool,
    /// See [`Resolved::inherits_memory_mode`](crate::config::Resolved::inherits_memory_mode).
    pub(crate) inherits_memory_mode: bool,
    /// The time limit for moving replicas away before a stop. `None` unless `leave_on_stop` is set.
    pub(crate) leave_within: Option<Duration>,
    /// The configuration that SIGHUP reloads.
    pub(crate) source: Source,
    /// The configuration at startup, as `check-config` prints it.
    pub(crate) shown: String,
    pub(crate) log: Logger,
}

impl Parts {
    /// Call this when the users or the members may have changed.
    fn review_gate(&mut self) {
        self.gate.iter_mut().for_each(|gate| gate.review(&self.node, self.config.local.users.is_some()));
    }
}

/// The signals to catch: SIGTERM and SIGINT stop the daemon, and SIGHUP reloads its configuration.
pub(crate) const CAUGHT: [i32; 3] = [SIGTERM, SIGINT, SIGHUP];

pub(crate) struct EventLoop {
    parts: Parts,
    poll: Poll,
    events: Events,
    resolver: Option<Resolver>,
    parent: Option<mio::unix::pipe::Receiver>,
    phase: Phase,
    /// When the latest stop signal that took effect was handled.
    stop_signal_at: Option<Instant>,
    end: End,
    inflow: Inflow,
    /// The channel to the Redis threads, if there are any.
    channel: Option<Arc<Channel>>,
    /// Whether output remains because the send budget ran out.
    unsent: bool,
    /// Whether every partition has a leader, according to the node's latest readiness event.
    ready: bool,
    outflow: Outflow,
    /// When the next send error may be logged.
    next_send_warning: Instant,
    writer: Writer,
    shared_writer: SharedWriter,
    /// Whether the node has yet to learn which version of the shared configuration is stored.
    has_unreported_version: bool,
    /// The IDs of the keys in effect, as last logged.
    logged_keys: Vec<String>,
    /// `None` in memory mode.
    lanes: Option<Lanes>,
    log_writes: LogWrites,
    /// Whether one of the loop's two threads is writing to the log.
    is_writing_in_loop: bool,
    /// The node's reason to exit, until the loop handles it.
    exit: Option<Exit>,
    rejoins: Rejoins,
    counters: Counters,
    /// How long iterations took.
    took: Durations,
    /// How long the Redis threads have worked in the loop's place.
    visits_took: Duration,
    /// The sum of `took` at which the loop next asks for a measurement of memory.
    measure_at: Duration,
    /// How long the loop has had work but no processor between iterations, as under a CPU quota.
    starved: Duration,
    questions: Option<Questions>,
    /// Lets other threads wake the loop.
    waker: Arc<Waker>,
    reload: Reload,
    checkup: Checkup,
    watchdog: Option<Watchdog>,
    /// When the janitor of the loop's present thread must run.
    janitor_at: Instant,
    /// When the last iteration ended.
    now: Instant,
}

impl EventLoop {
    /// Prepares the loop.
    ///
    /// # Errors
    /// If the poller or a helper thread cannot be created.
    pub(crate) fn new(mut parts: Parts) -> Result<Self, Failure> {
        let poll = Poll::new().map_err(Failure::system("create an event poller"))?;
        let registry = poll.registry();
        registry
            .register(&mut *parts.socket, SOCKET, Interest::READABLE)
            .and_then(|()| registry.register(&mut parts.signals, SIGNALS, Interest::READABLE))
            .map_err(Failure::system("watch the socket and the signals"))?;
        let mut parent = None;
        if parts.reporter.to_dev {
            let mut pipe = stdin_pipe().map_err(Failure::system("read standard input"))?;
            registry
                .register(&mut pipe, PARENT, Interest::READABLE)
                .map_err(Failure::system("watch standard input, which must be a pipe"))?;
            parent = Some(pipe);
        }
        let waker = Arc::new(Waker::new(registry, WAKER).map_err(Failure::system("create a waker"))?);
        let now = clock::now();
        let resolver = Resolver::start(parts.names.clone(), Arc::clone(&waker), now)
            .map_err(Failure::system("start the resolver thread"))?;
        let metrics = |(addr, access)| {
            let started =
                metrics::start(addr, access, &parts.config.memory, Arc::clone(&waker), parts.log.clone());
            started.map_err(|source| Failure::Metrics { addr, source })
        };
        let questions = parts.metrics.take().map(metrics).transpose()?;
        let channel = parts.redis.as_ref().map(RedisPort::channel);
        channel.iter().for_each(|channel| channel.connect(NODE, Arc::clone(&waker)));
        let writer = start_writer(&parts, &waker)?;
        let lanes = start_lanes(&parts, &waker)?;
        let shared_writer = start_shared_writer(&parts, &waker)?;
        parts.node.handle_shared_stored(now, shared_writer.stored.version);
        parts.review_gate();
        Ok(Self {
            parts,
            poll,
            resolver,
            events: Events::with_capacity(SOURCES),
            parent,
            phase: Phase::Running,
            stop_signal_at: None,
            end: End::Stopped,
            inflow: Inflow::default(),
            channel,
            unsent: false,
            ready: false,
            outflow: Outflow::default(),
            next_send_warning: now,
            writer,
            shared_writer,
            has_unreported_version: false,
            logged_keys: Vec::new(),
            lanes,
            log_writes: LogWrites::default(),
            is_writing_in_loop: false,
            exit: None,
            rejoins: Rejoins::default(),
            counters: Counters::default(),
            took: Durations::default(),
            visits_took: Duration::ZERO,
            measure_at: Duration::ZERO,
            starved: Duration::ZERO,
            questions,
            waker,
            reload: Reload::default(),
            checkup: Checkup::default(),
            watchdog: Watchdog::start(now),
            janitor_at: now,
            now,
        })
    }

    /// Runs until the daemon is told to stop.
    ///
    /// # Errors
    /// If a system call or a write of persistent state fails.
    pub(crate) fn run(mut self) -> Result<End, Failure> {
        if self.is_durable() {
            return self.run_durable();
        }
        let mut janitor = Janitor::new(self.parts.config.memory.clone(), self.now).with_records();
        while self.phase != Phase::Over {
            self.iterate(false, &mut janitor)?;
        }
        self.finish()
    }

    /// Runs one iteration, first waiting for events unless `has_work`. Returns a log write that the caller must start.
    fn iterate(
        &mut self,
        has_work: bool,
        janitor: &mut Janitor,
    ) -> Result<Option<(Job, Placement)>, Failure> {
        self.janitor_at = janitor.run(self.now, Some(&mut *self.parts.node));
        let next = self.parts.node.poll_wakeup(self.now);
        if next.is_some_and(|(_, why)| why == Wakeup::Snapshots) {
            // Snapshot work keeps the loop from sleeping, so yield to other daemons and clients that share this core.
            std::thread::yield_now();
        }
        let due = next.map(|(at, _)| at);
        if self.log_writes.is_gathering() {
            self.gather()?;
        } else {
            self.wait(if has_work { Duration::ZERO } else { self.timeout(due) })?;
        }
        self.step(due)
    }

    /// Flushes pending datagrams and disk writes before exit.
    fn finish(mut self) -> Result<End, Failure> {
        // Flush the node's final messages. The kernel delivers them even after the process exits.
        self.unsent = true;
        for _ in 0..FLUSH_ITERATIONS {
            if self.unsent {
                self.transmit();
            }
        }
        self.flush_disk();
        debug!(self.parts.log, "driver counters"; "counters" => ?self.counters, "arrivals" => ?self.inflow.arrivals);
        self.writer.flush(self.now)?;
        self.parts.redis.take().filter(|_| self.end == End::Stopped).into_iter().for_each(RedisPort::join);
        Ok(self.end)
    }

    /// How long the loop may sleep, given the node's next deadline.
    fn timeout(&self, due: Option<Instant>) -> Duration {
        let stop = match self.phase {
            Phase::Leaving(limit, _) | Phase::Stopping(limit) => Some(limit),
            Phase::Draining => Some(self.now + DRAIN_CHECK_PERIOD),
            Phase::Running | Phase::Over => None,
        };
        let feed = self.watchdog.as_ref().map(Watchdog::next);
        let more = self.inflow.is_waiting() || self.unsent;
        let at = earliest([due, stop, feed]).map_or(self.janitor_at, |at| at.min(self.janitor_at));
        if more { Duration::ZERO } else { at.saturating_since(self.now) }
    }

    /// Sleeps until an event or the timeout. The poller rounds up to milliseconds, so it never wakes before a deadline.
    fn wait(&mut self, timeout: Duration) -> Result<(), Failure> {
        let spin_time = self.parts.busy_poll.spin_time().min(timeout);
        if !spin_time.is_zero() {
            let until = self.now + spin_time;
            while clock::now() < until {
                self.poll_events(Duration::ZERO)?;
                if !self.events.is_empty() {
                    self.counters.sleeps_spared += 1;
                    return Ok(());
                }
                // Busy polling must not starve other processes.
                std::thread::yield_now();
            }
        }
        let left = timeout - spin_time;
        let Some(channel) = self.channel.as_ref().filter(|_| !left.is_zero()) else {
            return self.poll_events(left);
        };
        let Parts { node, socket, .. } = &mut self.parts;
        let sleep = || poll_events(&mut self.poll, &mut self.events, Some(left));
        let (result, visits) = channel.lend_during((node, socket), self.now + timeout, sleep);
        self.inflow.arrivals.received += visits.received;
        self.visits_took += visits.took;
        self.note(self.now, &visits.departure);
        result
    }

    /// Polls for events for up to `timeout`.
    fn poll_events(&mut self, timeout: Duration) -> Result<(), Failure> {
        poll_events(&mut self.poll, &mut self.events, Some(timeout))
    }

    /// Handles input and timers, submits disk writes, and sends output.
    fn step(&mut self, due: Option<Instant>) -> Result<Option<(Job, Placement)>, Failure> {
        self.counters.turns += 1;
        let mut signalled = false;
        let mut orphaned = false;
        let mut woken = false;
        for event in &self.events {
            match event.token() {
                SOCKET => self.inflow.intake.set_readable(),
                SIGNALS => signalled = true,
                WAKER => woken = true,
                _ => orphaned = true,
            }
        }
        let begun = clock::now();
        let late = due.is_some_and(|due| begun.saturating_since(due) > LATE);
        // Datagrams have no arrival times, so only a missed deadline shows since when there has been work.
        self.starved += begun.saturating_since(due.unwrap_or(begun).max(self.now) + TIMER_PRECISION);
        self.counters.late += u64::from(late);
        let Parts { node, socket, gate, .. } = &mut self.parts;
        let mut gated = Gated { node, gate: gate.as_mut() };
        let mut now = self.inflow.receive(socket, &clock::now, begun, late, &mut gated)?;
        if let Some(channel) = &self.channel {
            let (received, arrival) = channel.deliver(node);
            self.inflow.arrivals.received += received;
            now = arrival;
        }
        if signalled {
            self.on_signals(now);
        }
        if orphaned {
            self.on_parent();
        }
        if self.parts.node.poll_timeout().is_some_and(|(at, _)| at <= now) {
            self.note_memory();
            self.note_health(now);
            let (read_at, unix_ms) = clock::read_wall_clock();
            self.parts.node.note_wall_clock(read_at, unix_ms);
            self.parts.node.handle_timeout(now);
        }
        self.ask_for_names(now);
        if woken {
            self.take_names(now);
            self.take_reload(now);
            self.store_shared(now);
        }
        if let Some(redis) = &mut self.parts.redis {
            redis.exchange(now, &mut self.parts.node, woken);
        }
        self.persist(now)?;
        let jobs = self.poll_disk(self.phase != Phase::Over);
        let now = self.transmit();
        // Start disk jobs only after sending. A disk thread may preempt this one, which would delay the Accept messages
        // and hence the followers' syncs.
        let log_job = self.start_background_jobs(jobs);
        // Report events after sending, to keep logging off the request path.
        self.report_events(now);
        let now = clock::now();
        self.check_stop(now);
        let took = now.saturating_since(begun);
        self.took.note(took);
        if self.took.sum >= self.measure_at {
            self.measure_at = self.took.sum + footprint::WORK_MIN;
            footprint::note_work();
        }
        self.parts.busy_poll.note(begun.saturating_since(self.now), took);
        if let (true, Some(questions)) = (woken, &self.questions) {
            questions.answer(|| self.snapshot(now));
        }
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.feed(now);
        }
        self.now = now;
        Ok(log_job)
    }

    fn snapshot(&self, now: Instant) -> Snapshot {
        Snapshot {
            ready: self.ready && self.phase == Phase::Running,
            is_stopping: matches!(self.phase, Phase::Draining | Phase::Stopping(_) | Phase::Over),
            mode: *self.parts.node.mode(),
            measures: self.parts.node.metrics(now),
            zoned_status: self.parts.node.zoned_status(now),
            memory: self.parts.config.memory.clone(),
            counters: self.counters.iter().chain(self.inflow.arrivals.iter()).collect(),
            turns: self.took,
            reload_failed: self.reload.has_failed,
            redis: self.parts.redis.as_ref().map(RedisPort::report),
        }
    }

    fn ask_for_names(&mut self, now: Instant) {
        if let Some(resolver) = &mut self.resolver {
            resolver.ask(now, || self.parts.node.wants_seeds(now));
        }
    }

    /// Passes new DNS results to the node.
    fn take_names(&mut self, now: Instant) {
        let Some(looked) = self.resolver.as_mut().and_then(Resolver::answer) else { return };
        debug!(self.parts.log, "peer names resolved again"; "seeds" => looked.seeds.len());
        // Update the node's own address first, since that decides whether it is one of the initial members.
        let before = self.parts.config.advertise;
        if let Some(addr) = looked.advertise.filter(|found| has_moved(before, *found)) {
            info!(self.parts.log, "advertised address changed"; "from" => %before, "to" => %addr);
            self.parts.config.advertise = addr;
            self.parts.node.set_addr(now, addr);
            if let Err(error) = self.parts.socket.set_advertised(addr.ip()) {
                warn!(self.parts.log, "cannot change the source address"; "addr" => %addr, "error" => %error);
            }
        }
        self.set_seeds(now, looked.founders, looked.seeds);
    }

    fn set_seeds(&mut self, now: Instant, founders: Vec<SocketAddr>, seeds: Vec<SocketAddr>) {
        let Parts { node, config, .. } = &mut self.parts;
        for (kept, found) in [(&mut config.founders, &founders), (&mut config.seeds, &seeds)] {
            if !found.is_empty() {
                kept.clone_from(found);
            }
        }
        node.set_seeds(now, founders, seeds);
    }

    fn note_memory(&mut self) {
        let buffers = self.inflow.intake.memory() + self.outflow.memory() + QUEUE_BYTES;
        self.parts.node.note_driver_memory(buffers as u64);
    }

    /// Tells the node which records are durable, and submits its new ones.
    fn persist(&mut self, now: Instant) -> Result<(), Failure> {
        if let Some(lsn) = self.writer.poll_persisted(now)? {
            self.parts.node.handle_persisted(now, lsn);
        }
        while let Some(record) = self.parts.node.poll_persist(clock::now()) {
            self.writer.submit(now, record);
        }
        Ok(())
    }

    /// Sends the node's pending datagrams, up to the budget of one iteration. Returns the latest time that the node has seen.
    fn transmit(&mut self) -> Instant {
        let Parts { node, socket, .. } = &mut self.parts;
        let mut now = clock::now();
        let mut count = 0;
        let write = |out: &mut Vec<u8>| {
            if count == BATCH {
                now = clock::now();
                count = 0;
            }
            count += 1;
            let datagram = node.append_transmit(now, out);
            self.unsent = datagram.is_some();
            datagram.map(|datagram| datagram.to)
        };
        let departure = if let Some(channel) = &self.channel {
            let (departure, to_wake) =
                channel.send(NODE, (&mut self.outflow, socket), SEND_BATCHES * BATCH, write);
            to_wake.into_iter().for_each(|inbox| channel.wake(inbox));
            departure
        } else {
            self.outflow.send(socket, SEND_BATCHES * BATCH, write)
        };
        self.note(now, &departure);
        now
    }

    /// Counts sent and refused datagrams. The links treat refused ones as lost.
    fn note(&mut self, now: Instant, departure: &Departure) {
        self.counters.sent += departure.sent;
        self.counters.send_failed += departure.refused;
        self.counters.send_blocked = self.parts.socket.spills();
        if let Some((to, error)) = &departure.error
            && now >= self.next_send_warning
        {
            self.next_send_warning = now + SEND_WARNING_INTERVAL;
            warn!(self.parts.log, "cannot send datagrams"; "to" => %to, "error" => %error,
                "hint" => send_error_hint(error), "failed_total" => self.counters.send_failed);
        }
    }
}

fn poll_events(poll: &mut Poll, events: &mut Events, timeout: Option<Duration>) -> Result<(), Failure> {
    match poll.poll(events, timeout) {
        // An interrupted poll leaves `events` empty.
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
        other => other.map_err(Failure::system("wait for events")),
    }
}

fn start_writer(parts: &Parts, waker: &Arc<Waker>) -> Result<Writer, Failure> {
    let persisted = Arc::clone(&parts.persisted);
    let waker = Arc::clone(waker);
    Writer::start(move |bytes| persisted.store(bytes), move || drop(waker.wake()), parts.log.clone())
        .map_err(Failure::system("start the identity file thread"))
}

fn start_shared_writer(parts: &Parts, waker: &Arc<Waker>) -> Result<SharedWriter, Failure> {
    let waker = Arc::clone(waker);
    let dir = parts.persisted.dir().to_owned();
    SharedWriter::start(dir, Arc::clone(&parts.config.shared), move || drop(waker.wake()), parts.log.clone())
        .map_err(Failure::system("start the thread that stores the shared configuration"))
}

fn start_lanes(parts: &Parts, waker: &Arc<Waker>) -> Result<Option<Lanes>, Failure> {
    let lanes = parts.node.id().is_durable().then(|| Lanes::start(parts.persisted.dir(), waker));
    lanes.transpose().map_err(Failure::system("start the storage threads"))
}

/// Standard input as a pipe to wait on.
fn stdin_pipe() -> io::Result<mio::unix::pipe::Receiver> {
    let fd: OwnedFd = io::stdin().as_fd().try_clone_to_owned()?;
    let pipe = mio::unix::pipe::Receiver::from(fd);
    pipe.set_nonblocking(true)?;
    Ok(pipe)
}
