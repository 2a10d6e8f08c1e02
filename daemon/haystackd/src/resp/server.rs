//! A Redis thread's event loop.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write as _};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use haystack_core::node::Asker;
use haystack_memory::Budget;
use haystack_resp::{ConnectionId, Gateway, Handover, IdMap, PendingFindings, Port, Service};
use haystack_socket::{Intake, Outflow, Socket};
use haystack_wire::Instant;
use haystack_wire::level::Level;
use haystack_wire::time::earliest;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token, Waker};
use rustls::ServerConfig;
use slog::{Logger, info, warn};
use socket2::SockRef;

use super::admission::Admission;
use super::buffers::KernelBuffers;
use super::date::MajorityDate;
use super::listener::Listener;
use super::liveness::Liveness;
use super::receipts::Receipts;
use super::refusals::Refusals;
use super::stream::{Lingering, Stream};
use super::threads::{Accepted, Answer, Mailbox, Message, Order};
use super::timestamps;
use super::workers::{WORKERS_MAX, Workers};
use crate::clock;
use crate::config::Redelivery;
use crate::config::resp::Resp;
use crate::footprint::{self, process_bytes};
use crate::heap::{BufferWatch, Janitor};
use crate::local::NODE;

/// The first reserved poll token. Connections use their IDs as tokens, which stay far below it.
const WORKERS: usize = usize::MAX - WORKERS_MAX;
const WAKER: Token = Token(WORKERS - 1);
const SOCKET: Token = Token(WORKERS - 2);
const LISTENERS: Token = Token(WORKERS - 3);

/// Work budgets per iteration, so that no source starves another.
const DATAGRAMS_BUDGET: usize = 1024;
const ACCEPTS_BUDGET: usize = 64;
const READS_BUDGET: usize = 256;
const HANDSHAKES_BUDGET: usize = 4;
const READ_BYTES: usize = 64 << 10;
/// An estimate of the memory of a TLS session, with its keys and buffers.
const TLS_STREAM_BYTES: usize = 16 << 10;
/// How long to pause after `accept` fails, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long to pause while the other threads have not taken the connections that were dealt to them.
const DEAL_PAUSE: Duration = Duration::from_millis(1);
/// How old the memory figure of `INFO` may be.
const MEASURE_PERIOD: Duration = Duration::from_secs(1);

pub(super) struct Server {
    gateway: Gateway,
    /// The latest reading of the clock, unless the thread has slept since.
    working_since: Option<Instant>,
    poll: Poll,
    socket: Socket,
    intake: Intake,
    outflow: Outflow,
    has_unsent: bool,
    /// Whether the latest iteration has left its output to the next one, which does not sleep first and must send it.
    has_deferred: bool,
    /// Whether a visit to the node has left datagrams for this thread.
    has_local_input: bool,
    /// Whether visits apply writes, which a partition in memory mode does at once if it has one replica.
    stores_records: bool,
    buffer_watch: BufferWatch,
    is_stopping: bool,
    may_exit: bool,
    /// Only the first thread has listeners, until the daemon stops.
    listeners: Vec<Listener>,
    /// When to accept next, if connections may be waiting.
    accept_at: Option<Instant>,
    /// The state of the listeners, and the state that was last logged.
    service: Service,
    is_listening_resigned: bool,
    logged: Service,
    needs_restore: bool,
    admission: Admission,
    date: MajorityDate,
    tls: Option<Arc<ServerConfig>>,
    sentinel_needs_tls: bool,
    streams: IdMap<ConnectionId, Box<Stream>>,
    /// The streams that may have input, without duplicates. Streams in a TLS handshake are queued in `handshaking`,
    /// which has a smaller budget.
    readable: VecDeque<ConnectionId>,
    handshaking: VecDeque<ConnectionId>,
    lingering: Lingering,
    kernel_buffers: KernelBuffers,
    redelivery: Redelivery,
    receipts: Receipts,
    /// The answers to other daemons that wait for confirmations. The node limits its open questions.
    inspections: Vec<(Asker, PendingFindings, mpsc::Sender<Answer>)>,
    liveness: Liveness,
    workers: Workers,
    buffer: Vec<u8>,
    measure_at: Instant,
    refusals: Refusals,
    log: Logger,
}

impl Server {
    pub(super) fn new(
        mut gateway: Gateway,
        mut socket: Socket,
        mut listeners: Vec<Listener>,
        memory: &Budget,
        config: &Resp,
        log: Logger,
    ) -> io::Result<(Self, Waker)> {
        let poll = Poll::new()?;
        poll.registry().register(&mut socket, SOCKET, Interest::READABLE)?;
        for listener in &mut listeners {
            poll.registry().register(&mut listener.socket, LISTENERS, Interest::READABLE)?;
            if gateway.wants_timestamps() {
                timestamps::enable(&listener.socket);
            }
        }
        let waker = Waker::new(poll.registry(), WAKER)?;
        let workers = Workers::new(poll.registry().try_clone()?, WORKERS, &gateway, config.timeout);
        gateway.set_stream_bytes(if config.tls.is_some() { TLS_STREAM_BYTES } else { 0 });
        let server = Self {
            gateway,
            measure_at: clock::now(),
            service: Service::Isolated,
            is_listening_resigned: false,
            logged: Service::Pending,
            needs_restore: false,
            admission: Admission::new(config.timeout),
            date: MajorityDate::default(),
            refusals: Refusals::default(),
            working_since: None,
            poll,
            socket,
            intake: Intake::default(),
            outflow: Outflow::default(),
            has_unsent: true,
            has_deferred: false,
            has_local_input: false,
            stores_records: false,
            buffer_watch: BufferWatch::new(memory.clone()),
            is_stopping: false,
            may_exit: false,
            listeners,
            accept_at: None,
            tls: config.tls.as_ref().map(|tls| Arc::clone(&tls.config)),
            sentinel_needs_tls: config.sentinel.needs_tls,
            streams: IdMap::default(),
            readable: VecDeque::new(),
            handshaking: VecDeque::new(),
            lingering: Lingering::default(),
            kernel_buffers: KernelBuffers::default(),
            redelivery: config.redelivery,
            receipts: Receipts::default(),
            inspections: Vec::new(),
            liveness: Liveness::default(),
            workers,
            buffer: vec![0; READ_BYTES],
            log,
        };
        Ok((server, waker))
    }

    /// Serves until it has been stopped and every connection is closed.
    pub(super) fn run(mut self, mut mailbox: Mailbox, memory: Budget) -> io::Result<()> {
        let mut janitor_at = clock::now();
        let mut janitor = Janitor::new(memory, janitor_at);
        let mut events = Events::with_capacity(1024);
        loop {
            if self.is_stopping
                && self.streams.is_empty()
                && self.lingering.is_empty()
                && !self.gateway.has_undelivered()
            {
                mailbox.set_drained();
                if self.may_exit {
                    break;
                }
            }
            let timeout = self.timeout(janitor_at);
            self.working_since = None;
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            let now = self.now();
            self.gateway.set_time(now);
            for event in &events {
                match event.token() {
                    SOCKET => self.intake.set_readable(),
                    LISTENERS => self.accept_at = self.accept_at.or(Some(now)),
                    WAKER => self.handle_messages(now, &mailbox),
                    Token(token @ WORKERS..) => {
                        self.workers.handle_event(now, token - WORKERS, &mut self.gateway)
                    }
                    Token(id) => self.handle_event(ConnectionId(id as u64), event),
                }
            }
            if self.next_accept().is_some_and(|at| at <= now) {
                self.accept(now, &mut mailbox);
            }
            if !self.readable.is_empty() {
                footprint::note_work();
            }
            self.step(now, &mut mailbox);
            self.gateway.publish_stats();
            if self.stores_records {
                janitor = janitor.with_records();
            }
            janitor_at = janitor.run(now, None);
        }
        let now = self.now();
        self.gateway.client().close_sessions(now, now + Duration::from_secs(1));
        self.transmit(&mailbox);
        self.gateway.client().close(clock::now());
        self.transmit(&mailbox);
        Ok(())
    }

    /// Reads the clock, and tells the gateway for how long this thread has worked since the last reading.
    fn now(&mut self) -> Instant {
        let now = clock::now();
        if let Some(since) = self.working_since.replace(now)
            && let Some(delay) = self.gateway.note_work(since, now)
        {
            self.workers.postpone_deadlines(delay);
        }
        now
    }

    fn next_accept(&self) -> Option<Instant> {
        self.accept_at.filter(|_| self.service == Service::Serving && self.admission.is_informed)
    }

    /// Makes the listeners follow the gateway. After an error, the next iteration tries again.
    #[cold]
    fn update_service(&mut self, service: Service, mailbox: &Mailbox) {
        let is_resigning = self.gateway.is_resigning();
        let is_isolated = service == Service::Isolated;
        let result = self.listeners.iter_mut().try_for_each(|it| {
            let is_closed = is_isolated || is_resigning && it.port != Port::Sentinel;
            it.set_open(!is_closed, is_isolated && self.tls.is_none())
        });
        if result.is_ok() {
            self.is_listening_resigned = is_resigning;
            self.service = service;
            mailbox.set_serving(service == Service::Serving);
        }
        if service == Service::Pending || service == self.logged {
            return;
        }
        match (result, std::mem::replace(&mut self.logged, service), service) {
            (Err(error), ..) => warn!(self.log, "cannot open or close the Redis port"; "error" => %error),
            (_, _, Service::Serving) => info!(self.log, "accepting Redis clients"),
            _ if let Some(reason) = self.admission.level.and_then(Level::obstacle) => {
                warn!(self.log, "refusing Redis and Sentinel clients"; "reason" => reason)
            }
            _ if self.admission.awaits_node() => {
                warn!(self.log, "refusing Redis and Sentinel clients until this node reaches its peers")
            }
            (_, Service::Pending, _) => {
                info!(self.log, "refusing Redis and Sentinel clients until a partition answers")
            }
            _ if self.needs_restore => {
                warn!(
                    self.log,
                    "closing and refusing Redis and Sentinel connections until the restore completes"
                )
            }
            _ => warn!(
                self.log,
                "isolated: cannot reach a majority of any partition; closing and refusing Redis and Sentinel connections"
            ),
        }
    }

    fn is_busy(&self) -> bool {
        self.has_unsent
            || self.intake.is_waiting()
            || !self.readable.is_empty()
            || !self.handshaking.is_empty()
    }

    fn timeout(&mut self, janitor_at: Instant) -> Option<Duration> {
        let now = self.now();
        let has_work = self.has_local_input || self.is_busy();
        let others = [
            self.next_accept(),
            self.workers.poll_timeout(),
            self.lingering.poll_timeout(),
            self.kernel_buffers.poll_timeout(),
            self.receipts.poll_timeout(),
            self.next_liveness_check(),
            self.inspections.iter().map(|(_, pending, _)| pending.poll_timeout(now).unwrap_or(now)).min(),
            Some(janitor_at),
        ];
        earliest([has_work.then_some(now), self.gateway.poll_timeout(now), earliest(others)])
            .map(|at| at.saturating_since(now))
    }

    fn handle_messages(&mut self, now: Instant, mailbox: &Mailbox) {
        while let Some(message) = mailbox.receive() {
            match message {
                Message::Order(order) => self.handle_order(now, order, mailbox),
                Message::Interrupt(interrupt) => self.gateway.handle_interrupt(interrupt),
                Message::Handover(handover, stream) => self.handle_handover(now, handover, stream),
                Message::Forwarded(units) => {
                    units.into_iter().for_each(|unit| self.gateway.handle_forwarded(now, unit))
                }
                Message::Inspection(it, answers) => {
                    self.inspections.push((
                        it.asker,
                        self.gateway.inspect(&it.question, it.is_admin),
                        answers,
                    ));
                }
                Message::Connection(_) if self.is_stopping => {}
                Message::Connection(accepted) => self.offer(accepted, mailbox),
            }
        }
    }

    fn answer_inspections(&mut self, now: Instant, mailbox: &Mailbox) {
        let ended = self.inspections.extract_if(.., |(_, pending, _)| pending.poll_timeout(now).is_none());
        for (asker, pending, answers) in ended {
            // This fails only if the node was replaced.
            let _ = answers.send((asker, pending.finish()));
            mailbox.wake_node();
        }
    }

    fn handle_order(&mut self, now: Instant, order: Order, mailbox: &Mailbox) {
        match order {
            Order::Configure { keys, users, tls, memory_limit, is_informed, ack } => {
                // Ignore an error: the node refuses the same keys, and logs the reason.
                let _ = self.gateway.client().set_keys(now, keys);
                users.into_iter().for_each(|users| self.gateway.set_users(users));
                self.tls = tls;
                self.gateway.set_memory_limit(memory_limit);
                self.admission.is_informed = is_informed;
                drop(ack);
                mailbox.wake_node();
            }
            Order::Peers(peers) => {
                self.gateway.set_peers(peers.cluster, peers.live);
                self.gateway.set_sentinels(peers.primary, peers.daemons);
            }
            Order::Obstacles(obstacles) => {
                self.needs_restore = obstacles.needs_restore;
                self.gateway.set_obstacles(obstacles);
            }
            Order::ExpectService => self.gateway.expect_service(now),
            Order::ResumeLogins => self.gateway.resume_logins(),
            Order::Epoch(epoch) => self.gateway.set_epoch(epoch),
            Order::Level(level) => self.admission.level = level,
            Order::Date(date) => self.date = date,
            Order::Node(node) => self.gateway.set_node(node),
            Order::Resign(is_resigning) => self.gateway.set_resigning(now, is_resigning),
            Order::Exit => self.may_exit = true,
            Order::Stop => {
                self.is_stopping = true;
                self.listeners.clear();
                self.gateway.stop(now);
            }
        }
    }

    fn handle_event(&mut self, id: ConnectionId, event: &mio::event::Event) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return self.lingering.handle_event(id, &mut self.buffer);
        };
        if event.is_error() || event.is_write_closed() && !self.gateway.wants_input(id) {
            return self.close(id, false);
        }
        if event.is_read_closed() {
            self.gateway.handle_hangup(id);
        }
        if stream.handle_event(event) {
            self.flush(id);
        }
        self.schedule_read(id);
    }

    fn step(&mut self, now: Instant, mailbox: &mut Mailbox) {
        self.receive(now, mailbox);
        for _ in 0..self.readable.len().min(READS_BUDGET) {
            self.readable.pop_front().into_iter().for_each(|id| self.read(id));
        }
        for _ in 0..self.handshaking.len().min(HANDSHAKES_BUDGET) {
            self.handshaking.pop_front().into_iter().for_each(|id| self.read(id));
        }
        let now = self.now();
        if self.measure_at <= now {
            self.measure_at = now + MEASURE_PERIOD;
            self.gateway.set_resident_bytes(process_bytes("VmRSS:").unwrap_or(0));
            self.stores_records |= self.gateway.has_sole_volatile_replica() && !self.gateway.is_bulk_lane();
        }
        self.gateway.run(now, self.date.correct(now, clock::unix_millis()));
        // This precedes the closes, since clients reconnect at once.
        let service = self.admission.review(now, self.gateway.service());
        let is_current = service == self.service
            && self.gateway.is_resigning() == self.is_listening_resigned
            // The listeners begin closed, so a refusal from the start changes only the log.
            && (self.service == self.logged || self.service == Service::Pending);
        if !is_current && !self.listeners.is_empty() {
            self.update_service(service, mailbox);
        }
        if self.gateway.poll_has_attempts() {
            mailbox.wake_password_thread();
        }
        if let Some(client) = self.gateway.poll_refused() {
            self.refusals.auth(&self.log, now, client);
        }
        while let Some(refused) = self.gateway.poll_limited() {
            self.refusals.limit(&self.log, now, refused);
        }
        self.workers.run(now, &mut self.gateway);
        self.hand_over(mailbox);
        self.has_deferred = !self.has_deferred && self.gateway.expects_larger_batch();
        if self.has_deferred {
            self.has_unsent = true;
        } else {
            self.transmit(mailbox);
        }
        while let Some(id) = self.gateway.poll_ready() {
            self.flush(id);
            self.schedule_read(id);
        }
        for id in self.kernel_buffers.take_due(now) {
            if let Some(stream) = self.streams.get_mut(&id) {
                self.kernel_buffers.measure(id, stream, &mut self.gateway);
            }
            if self.gateway.is_finished(id) {
                self.flush(id);
            }
        }
        self.answer_inspections(now, mailbox);
        self.lingering.handle_timeout(now);
        self.receipts.handle_timeout(now, &mut self.gateway);
        if self.next_liveness_check().is_some_and(|at| at <= now) {
            self.check_liveness(now);
        }
    }

    /// Sends the gateway's messages to the other threads.
    fn hand_over(&mut self, mailbox: &mut Mailbox) {
        while let Some(interrupt) = self.gateway.poll_interrupt() {
            mailbox.interrupt(interrupt);
        }
        while let Some(handover) = self.gateway.poll_handover() {
            let stream = handover.connection().and_then(|id| {
                self.kernel_buffers.forget(id);
                let mut stream = self.streams.swap_remove(&id)?;
                // This fails only for a socket that is not registered.
                let _ = self.poll.registry().deregister(&mut stream.socket);
                Some(stream)
            });
            mailbox.pass(handover, stream);
        }
        mailbox.wake_recipients();
    }

    fn handle_handover(&mut self, now: Instant, handover: Handover, stream: Option<Box<Stream>>) {
        footprint::note_work();
        let moved = handover.connection();
        self.gateway.handle_handover(now, handover);
        let Some(id) = moved else { return };
        // The registration reports whatever the socket is ready for.
        let interest = Interest::READABLE | Interest::WRITABLE;
        if let Some(mut stream) = stream
            && self.poll.registry().register(&mut stream.socket, Token(id.0 as usize), interest).is_ok()
        {
            stream.is_scheduled = false;
            self.streams.insert(id, stream);
        } else {
            self.gateway.handle_disconnect(id);
        }
    }

    /// The check also wakes an idle thread, whose gateway then notices a change of `timeout`.
    fn next_liveness_check(&self) -> Option<Instant> {
        (!self.streams.is_empty()).then_some(self.liveness.check_at)
    }

    fn check_liveness(&mut self, now: Instant) {
        let sockets = self.streams.iter_mut().map(|(id, stream)| {
            let is_worker = self.redelivery != Redelivery::Off && self.gateway.is_worker(*id);
            (*id, &stream.socket, &mut stream.probing, is_worker)
        });
        for id in self.liveness.check(now, self.gateway.keepalive_seconds(), sockets) {
            self.close(id, false);
        }
    }

    fn receive(&mut self, now: Instant, mailbox: &Mailbox) {
        let (channel, inbox) = mailbox.channel();
        self.has_local_input = false;
        for (from, mut datagram) in channel.receive(inbox) {
            self.gateway.client().handle_datagram(now, from, &mut datagram);
        }
        for _ in 0..DATAGRAMS_BUDGET {
            // Ignore a receive error: it refers to an earlier lost datagram, which the link retransmits.
            if self.intake.fill(&self.socket).is_ok() {
                let Some((datagram, from)) = self.intake.take() else { return };
                self.gateway.client().handle_datagram(now, from, datagram);
            }
        }
    }

    /// Sends the client's datagrams, and the answers to forwarded units.
    fn transmit(&mut self, mailbox: &Mailbox) {
        let (channel, inbox) = mailbox.channel();
        let now = self.now();
        let (_, to_wake) = channel.send(inbox, (&mut self.outflow, &self.socket), DATAGRAMS_BUDGET, |out| {
            let datagram = self.gateway.client().append_transmit(now, out);
            self.has_unsent = datagram.is_some();
            datagram.map(|datagram| datagram.to)
        });
        match self.gateway.poll_report() {
            Some(first) => channel.answer(std::iter::successors(Some(first), |_| self.gateway.poll_report())),
            None if to_wake.is_empty() => return,
            None => {}
        }
        // A thread with other work gains more from the loop's core than from saving its wake-up.
        if self.is_busy() || self.gateway.is_bulk_lane() {
            channel.wake(NODE);
        } else {
            self.has_local_input |= channel.visit(inbox, &mut self.outflow);
        }
    }

    fn accept(&mut self, now: Instant, mailbox: &mut Mailbox) {
        self.accept_at = None;
        for at in 0..self.listeners.len() {
            for count in 1..=ACCEPTS_BUDGET {
                if mailbox.is_congested() {
                    // Start with the other port next time, so that a flood on one port does not starve the other.
                    self.listeners.rotate_left(1);
                    return self.accept_at = Some(now + DEAL_PAUSE);
                }
                let Listener { port, socket: listener, is_open: true } = &self.listeners[at] else { break };
                match listener.accept() {
                    Ok((socket, _)) => {
                        if let Some(accepted) = mailbox.deal(Accepted { port: *port, socket, refusals: 0 }) {
                            self.offer(accepted, mailbox);
                        }
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                    Err(error) => {
                        warn!(self.log, "cannot accept a Redis connection"; "error" => %error);
                        return self.accept_at = Some(now + ACCEPT_PAUSE);
                    }
                }
                self.accept_at = self.accept_at.or((count == ACCEPTS_BUDGET).then_some(now));
            }
        }
    }

    /// At the connection limit, another thread may have an unauthenticated connection that it can close to make room.
    fn offer(&mut self, accepted: Accepted, mailbox: &Mailbox) {
        let kept = if self.gateway.has_room() { Some(accepted) } else { mailbox.pass_on(accepted) };
        if let Some(Accepted { port, socket, .. }) = kept {
            let _ = self.admit(port, socket);
        }
    }

    /// Registers or refuses an accepted connection. An error means that the connection has already ended.
    fn admit(&mut self, port: Port, mut socket: TcpStream) -> io::Result<()> {
        let id = match self.gateway.handle_connect(port, socket.local_addr()?, socket.peer_addr()?) {
            Ok(id) => id,
            Err(refusal) => {
                socket.write_all(refusal)?;
                // Unread input would turn the close into a reset, which may overtake the reply.
                return io::Read::read(&mut socket, &mut self.buffer).map(drop);
            }
        };
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poll.registry().register(&mut socket, Token(id.0 as usize), interest);
        let stream = registered.and_then(|()| {
            let needs_tls = port != Port::Sentinel || self.sentinel_needs_tls;
            Stream::new(socket, self.tls.as_ref(), needs_tls, self.gateway.wants_timestamps())
        });
        let mut stream = Box::new(stream.inspect_err(|_| self.gateway.handle_disconnect(id))?);
        stream.probing.start(&stream.socket, self.gateway.keepalive_seconds());
        self.streams.insert(id, stream);
        Ok(())
    }

    fn schedule_read(&mut self, id: ConnectionId) {
        if let Some(stream) =
            self.streams.get_mut(&id).filter(|stream| stream.is_readable() && !stream.is_scheduled)
            && self.gateway.wants_input(id)
        {
            stream.is_scheduled = true;
            if stream.is_handshaking() { &mut self.handshaking } else { &mut self.readable }.push_back(id);
        }
    }

    fn read(&mut self, id: ConnectionId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.is_scheduled = false;
        match stream.read(&mut self.buffer) {
            Ok(len) => {
                stream.has_ended = len == 0;
                self.gateway.handle_input(id, &self.buffer[..len]);
                if let Some(nanos) = stream.timestamp.unix_nanos {
                    self.gateway.handle_timestamp(id, clock::boottime_of(nanos));
                }
                self.buffer_watch.note_read(len);
                self.kernel_buffers.note_transfer(id, stream, len, &mut self.gateway);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                self.gateway.handle_tls_failure();
                self.refusals.tls(&self.log, clock::now(), stream.socket.peer_addr().ok(), error);
                return self.close(id, true);
            }
            Err(_) => return self.close(id, false),
        }
        self.schedule_read(id);
    }

    fn flush(&mut self, id: ConnectionId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        // The gateway lists the connection again if it has another chunk.
        match stream.write(self.gateway.output(id)) {
            Ok(0) => {}
            Ok(len) => {
                self.gateway.handle_sent(id, len);
                self.kernel_buffers.note_transfer(id, stream, len, &mut self.gateway);
            }
            Err(_) => return self.close(id, false),
        }
        if self.gateway.is_finished(id) {
            let may_wait = !self.is_stopping && !self.gateway.is_resigning();
            let is_sending = !stream.is_flushed()
                || may_wait && self.kernel_buffers.awaits_drain(clock::now(), id, stream);
            if is_sending && !self.gateway.is_abandoned(id) {
                return;
            }
            if self.redelivery == Redelivery::Unread
                && stream.has_ended
                && self.gateway.has_unconfirmed(id)
                && let Some(stream) = self.streams.swap_remove(&id)
            {
                self.kernel_buffers.forget(id);
                return self.receipts.push(clock::now(), id, stream.socket);
            }
            self.close(id, true);
        }
    }

    fn close(&mut self, id: ConnectionId, is_orderly: bool) {
        let is_cut_off = !is_orderly || self.gateway.is_abandoned(id);
        self.gateway.handle_disconnect(id);
        let holds_output = self.kernel_buffers.forget(id).sending > 0;
        let Some(stream) = self.streams.swap_remove(&id) else { return };
        if is_cut_off && holds_output {
            // A reset frees the kernel's buffer at once. This fails only if the connection has ended.
            let _ = SockRef::from(&stream.socket).set_linger(Some(Duration::ZERO));
        } else if is_orderly {
            self.lingering.push(clock::now(), id, *stream, &mut self.buffer);
        }
    }
}
