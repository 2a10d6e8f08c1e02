//! Simulates a gateway process: moves bytes between the gateway and its clients, runs scripts, and checks that replies
//! meet their deadlines.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use haystack_kit::{Dice, Ppm};
use haystack_resp::{ConnectionId, Gateway, Pool, Port, Reply, Service};
use haystack_wire::Instant;
use haystack_wire::message::forward::Forwarded;

use super::connection::{Connection, decode};
use super::flushes;
use super::health::{may_block, reply_within};
use super::roles::{self, Role, Task};
use super::socket::{Life, Socket};
use super::threads::Threads;
use super::{Gateways, Ledger};
use crate::check::{Check, Violation, ensure};
use crate::clock::Clock;
use crate::coverage::Coverage;
use crate::scenario::{MICROS, MILLIS};

/// The time by which a reply may exceed its deadline, because the gateway checks some deadlines only every 50 ms.
const LATENESS: Duration = Duration::from_millis(60);
/// If the process wakes up more than this long after its requested time, it was paused or its clock jumped, and reply
/// timing starts over.
const OVERSLEEP: Duration = Duration::from_millis(3);
/// The memory that an idle connection may keep: two buffers and a request's argument list.
const IDLE_BYTES: u64 = 9 << 10;
/// The probability that the client disconnects after a chunk of input.
const DISCONNECTS: Ppm = 2_000;

/// The forwarded units that a gateway has received.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pub(crate) unread: Vec<Forwarded>,
    pub(crate) unanswered: BTreeSet<u64>,
}

struct Link {
    /// The thread that serves the connection, unless it is moving to another.
    thread: Option<usize>,
    task: Option<Task>,
    /// The role of the connection that replaces this one after a disconnect.
    role: Option<Role>,
    socket: Rc<RefCell<Socket>>,
    /// The time at which the client's next chunk of input arrives.
    sends_at: u64,
    received: Vec<u8>,
    /// When the oldest unanswered command reached the head of the pipeline.
    turn: Option<Instant>,
    /// The same in true time. Nothing that the gateway reports restarts it.
    waits_since: u64,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.socket.borrow_mut().closed = Some(crate::clock::time());
    }
}

pub(crate) struct Driver {
    pub(crate) threads: Threads,
    pub(crate) pool: Pool,
    pub(crate) settings: Gateways,
    pub(crate) inbox: Inbox,
    dice: Dice,
    ledger: Rc<RefCell<Ledger>>,
    links: BTreeMap<ConnectionId, Link>,
    /// The clients that connect again once the gateway serves.
    refused: Vec<Role>,
    /// The number of connections that the gateway has closed.
    pub(crate) withdrawn: usize,
    /// The number of connections that were dealt out to the threads.
    accepted: usize,
    /// The wake-up time that the gateway last requested.
    alarm: Option<Instant>,
    life: Life,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.links.values().filter(|link| link.task.is_some()).map(|link| &link.socket))
            .finish()
    }
}

impl Driver {
    pub(crate) fn new(
        pool: Pool,
        mut gateways: Vec<Gateway>,
        settings: Gateways,
        dice: Dice,
        ledger: Rc<RefCell<Ledger>>,
    ) -> Self {
        if settings.flushes {
            gateways.iter_mut().for_each(|gateway| gateway.set_users(flushes::users()));
        }
        let links = BTreeMap::new();
        Self {
            threads: Threads::new(gateways, &settings),
            pool,
            settings,
            inbox: Inbox::default(),
            dice,
            ledger,
            links,
            accepted: 0,
            refused: Vec::new(),
            withdrawn: 0,
            alarm: None,
            life: Life::default(),
        }
    }

    /// Opens the connections of the enabled workloads.
    pub(crate) fn start_clients(&mut self) {
        let mut clients: Vec<Role> = roles::clients(&self.settings).collect();
        self.dice.shuffle(&mut clients);
        clients.into_iter().for_each(|role| self.start(role));
    }

    pub(crate) fn start_audits(&mut self, is_first: bool) {
        roles::audits(&self.settings, is_first).for_each(|role| self.open(None, |io| roles::start(role, io)));
    }

    fn start(&mut self, role: Role) {
        self.ledger.borrow_mut().count("connections");
        self.open(Some(role), |io| roles::start(role, io));
    }

    fn reconnect(&mut self, id: ConnectionId) {
        if let Some(role) = self.disconnect(id).and_then(|link| link.role) {
            self.start(role);
        }
    }

    /// Ends a connection, unless it is between two threads.
    fn disconnect(&mut self, id: ConnectionId) -> Option<Link> {
        self.threads.gateway(self.links.get(&id)?.thread?).handle_disconnect(id);
        self.links.remove(&id)
    }

    /// Opens a connection, whose task starts in the next loop iteration.
    pub(crate) fn connect<F: Future<Output = Check> + 'static>(
        &mut self,
        task: impl FnOnce(Connection) -> F,
    ) {
        self.open(None, |io| Box::pin(task(io)));
    }

    fn open(&mut self, role: Option<Role>, task: impl FnOnce(Connection) -> Task) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 6379));
        let thread = self.accepted % self.threads.count();
        self.accepted += 1;
        let id = self.threads.gateway(thread).handle_connect(Port::Standalone, address, address);
        let id = id.expect("there is room");
        let socket = Rc::default();
        let ledger = Rc::clone(&self.ledger);
        let connection = Connection {
            dice: self.dice.fork(),
            settings: self.settings,
            socket: Rc::clone(&socket),
            ledger,
            gateway_death: Rc::clone(&self.life.0),
        };
        let task = Some(task(connection));
        self.links.insert(
            id,
            Link {
                thread: Some(thread),
                task,
                role,
                socket,
                sends_at: 0,
                received: Vec::new(),
                turn: None,
                waits_since: 0,
            },
        );
    }

    /// Whether all threads are in this state.
    pub(crate) fn is(&self, service: Service) -> bool {
        self.threads.serving().all(|gateway| gateway.service() == service)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.is(Service::Serving)
            && self.refused.is_empty()
            && self.links.values().all(|link| link.task.is_none())
    }

    /// Runs one iteration of the gateway's event loop. Returns whether a client has started a new pipeline.
    pub(crate) fn turn(&mut self, now: u64, clock: Clock, is_active: bool) -> Result<bool, Violation> {
        let local = clock.at(now);
        if self.alarm.is_some_and(|alarm| alarm + OVERSLEEP < local) {
            self.links.values_mut().for_each(|link| link.turn = None);
        }
        let has_faults = self.settings.has_faults && !self.ledger.borrow().health.time.contains(&now);
        self.threads.report_scripts((now, local), &mut self.dice, has_faults);
        if self.is(Service::Serving) {
            std::mem::take(&mut self.refused).into_iter().for_each(|role| self.start(role));
        }
        let has_begun = self.poll_tasks(now, is_active)?;
        for (id, thread) in self.threads.deliver((now, local)) {
            // The connections of tests that move their own bytes have no link.
            self.links.entry(id).and_modify(|link| link.thread = Some(thread));
        }
        self.send(now, is_active && has_faults);
        self.threads.run((now, local), &mut self.dice, has_faults);
        for id in self.threads.collect(now, &mut self.dice, has_faults) {
            self.links.entry(id).and_modify(|link| link.thread = None);
        }
        for thread in self.threads.running(now) {
            while let Some(id) = self.threads.gateway(thread).poll_ready() {
                self.receive(id, thread)?;
            }
        }
        Ok(has_begun)
    }

    fn poll_tasks(&mut self, now: u64, is_active: bool) -> Result<bool, Violation> {
        let mut has_begun = false;
        for link in self.links.values_mut().filter(|link| link.socket.borrow().wakes <= now) {
            let mut socket = link.socket.borrow_mut();
            socket.now = now;
            socket.is_active = is_active;
            if socket.pending.is_empty() {
                link.waits_since = now;
            }
            socket.wakes = u64::MAX;
            drop(socket);
            let mut context = Context::from_waker(Waker::noop());
            if let Some(Poll::Ready(result)) = link.task.as_mut().map(|task| task.as_mut().poll(&mut context))
            {
                link.task = None;
                link.socket.borrow_mut().wakes = u64::MAX;
                result?;
            }
            has_begun |= is_active && !link.socket.borrow().unsent.is_empty();
        }
        Ok(has_begun)
    }

    fn send(&mut self, now: u64, may_disconnect: bool) {
        let mut leaver = None;
        for (id, link) in &mut self.links {
            let Some(thread) = link.thread.filter(|it| self.threads.runs_from(*it, now) == now) else {
                continue;
            };
            let gateway = self.threads.gateway(thread);
            if std::mem::take(&mut link.socket.borrow_mut().is_closing) {
                gateway.handle_hangup(*id);
                gateway.handle_input(*id, &[]);
            }
            let unsent = &mut link.socket.borrow_mut().unsent;
            if !unsent.is_empty() && link.sends_at <= now {
                let len = if !self.settings.has_faults || self.dice.chance(600_000) {
                    unsent.len()
                } else {
                    1 + self.dice.index(unsent.len())
                };
                gateway.handle_input(*id, unsent.drain(..len).as_slice());
                link.sends_at =
                    if unsent.is_empty() { 0 } else { now + self.dice.magnitude(MICROS, 20 * MILLIS) };
                leaver = leaver.or((may_disconnect && self.dice.chance(DISCONNECTS)).then_some(*id));
            }
        }
        // Disconnect the oldest connection rather than the one that just sent, so that the disconnect can hit a command
        // in progress.
        if leaver.is_some()
            && let Some(id) = self.links.keys().next()
        {
            self.reconnect(*id);
        }
    }

    fn receive(&mut self, id: ConnectionId, thread: usize) -> Check {
        let Some(link) = self.links.get_mut(&id).filter(|link| link.thread == Some(thread)) else {
            return Ok(());
        };
        let gateway = self.threads.gateway(thread);
        let now = crate::clock::time();
        if gateway.is_finished(id) {
            self.ledger.borrow().health.check_close(now)?;
        }
        // A gateway closes a subscriber for which it may have missed messages.
        if gateway.is_finished(id)
            && self.settings.has_faults
            && !self.settings.withdraws
            && link.socket.borrow().messages.is_some()
        {
            self.ledger.borrow_mut().count("subscribers_closed");
            self.reconnect(id);
            return Ok(());
        }
        ensure!(
            self.settings.withdraws || !gateway.is_finished(id),
            Integrity,
            "a gateway closed {:?}",
            link.socket
        );
        while let output @ [_, ..] = gateway.output(id) {
            let len = 1 + self.dice.index(output.len());
            link.received.extend_from_slice(&output[..len]);
            gateway.handle_sent(id, len);
        }
        let mut socket = link.socket.borrow_mut();
        let mut rest = &link.received[..];
        while !rest.is_empty() {
            let is_push = rest[0] == b'>';
            let reply = decode(&mut rest);
            if let Some(push) = reply.as_ref().filter(|_| is_push) {
                let next = socket.pending.front().map(|(command, _)| command.clone());
                socket.pushes.push((push.clone(), next));
                continue;
            }
            if let (Some(messages), Some(Reply::Array(items))) = (&mut socket.messages, &reply)
                && let [_, _, Reply::Bulk(channel), Reply::Bulk(payload)] = &items[..]
            {
                messages.push((channel.clone(), payload.clone()));
                continue;
            }
            let command = socket.pending.pop_front();
            let is_due = command.as_ref().is_some_and(|(_, following)| socket.unsent.len() <= *following);
            ensure!(
                reply.is_some() && is_due,
                Integrity,
                "a reply is malformed or answers no command: {}",
                link.received.escape_ascii()
            );
            if let (Some(Reply::Bulk(text)), Some((last, _))) = (&reply, socket.pending.back()) {
                let is_early = last[0] == "ECHO" && *text == last[1];
                ensure!(
                    !is_early,
                    Integrity,
                    "{} commands before {last:?} got no reply",
                    socket.pending.len()
                );
            }
            if let (Some((command, _)), Some(reply)) = (&command, &reply) {
                let health = &self.ledger.borrow().health;
                health.check_reply(now, command, reply)?;
                let turn = std::mem::replace(&mut link.waits_since, now)..now;
                // With faults, the client itself delays its input.
                if !self.settings.has_faults && !self.settings.has_large_commands() {
                    health.check_delay(&turn, command, self.settings.timeout)?;
                }
            }
            socket.replies.extend(reply);
            if thread > 0 {
                self.ledger.borrow_mut().count("replies_of_further_threads");
            }
            link.turn = None;
            if socket.pending.is_empty() {
                socket.wakes = 0;
            }
        }
        link.received.clear();
        drop(socket);
        if gateway.is_finished(id) { self.handle_withdrawal(id) } else { Ok(()) }
    }

    /// Ends a connection that the gateway has closed. Its task still gets the replies that preceded the close.
    fn handle_withdrawal(&mut self, id: ConnectionId) -> Check {
        let Some(mut link) = self.disconnect(id) else { return Ok(()) };
        self.ledger.borrow_mut().count("connections_withdrawn");
        self.refused.extend(link.role);
        let is_answered = link.socket.borrow().wakes == 0;
        let mut socket = link.socket.borrow_mut();
        let mut context = Context::from_waker(Waker::noop());
        socket.now = crate::clock::time();
        socket.is_active = false;
        socket.is_withdrawn = true;
        self.withdrawn += 1;
        drop(socket);
        match link.task.as_mut().filter(|_| is_answered).map(|task| task.as_mut().poll(&mut context)) {
            Some(Poll::Ready(result)) => result,
            _ => Ok(()),
        }
    }

    /// Returns the time of the next loop iteration, and checks that the gateway does not sleep past a reply's deadline.
    pub(crate) fn sleep(&mut self, now: u64, clock: Clock) -> Result<Option<u64>, Violation> {
        let local = clock.at(now);
        let due = self.threads.deadline(now, clock);
        let mut wakes = self.threads.wakes(now, clock);
        // Any command may need the stalled thread, and deadlines hold only while the daemon keeps running.
        let stalled = self.threads.stalled(now);
        let is_lifted = self.threads.lifts_deadlines() || stalled.is_some() && self.settings.has_faults;
        if stalled.is_some()
            && self.links.values().any(|it| it.thread == stalled && !it.socket.borrow().pending.is_empty())
        {
            self.ledger.borrow_mut().count("stalled_commands");
        }
        for link in self.links.values_mut() {
            link.turn.take_if(|_| is_lifted);
            let socket = link.socket.borrow();
            let sends_at =
                link.thread.map_or(u64::MAX, |it| self.threads.runs_from(it, link.sends_at.max(now)));
            wakes = wakes.min(if socket.unsent.is_empty() { socket.wakes } else { sends_at });
            if let Some((command, following)) = socket.pending.front()
                && socket.unsent.len() <= *following
                && !may_block(command)
                && !is_lifted
            {
                let limit = reply_within(command, self.settings.timeout) + LATENESS;
                let turn = *link.turn.get_or_insert(local);
                ensure!(
                    due.is_some_and(|due| due <= turn + limit),
                    Live,
                    "{command:?} is not answered within {limit:?}: its turn came at {turn:?}, and the gateway sleeps \
                     from {local:?} until {due:?}"
                );
            }
        }
        let wakes = (wakes < u64::MAX).then_some(wakes.max(now));
        self.alarm = wakes.map(|wakes| clock.at(wakes));
        Ok(wakes)
    }

    /// Closes the idle connections, and checks that their memory was within its limit and is freed.
    pub(crate) fn close(&mut self) -> Check {
        let usage = |threads: &Threads| {
            let gauges = threads.serving().map(|gateway| gateway.stats().gauges());
            gauges.fold([0, 0], |[connections, bytes], it| [connections + it[0].count, bytes + it[1].count])
        };
        let [connections, bytes] = usage(&self.threads);
        ensure!(
            bytes <= connections * IDLE_BYTES,
            Memory,
            "{connections} idle connections hold {bytes} bytes"
        );
        Vec::from_iter(self.links.keys().copied()).into_iter().for_each(|id| drop(self.disconnect(id)));
        let left = usage(&self.threads);
        ensure!(
            left == [0, 0],
            Memory,
            "connections and bytes remain in a gateway without clients: {left:?}"
        );
        let reserved = self
            .pool
            .stats()
            .gauges()
            .into_iter()
            .find(|gauge| gauge.name == "bulk_bytes")
            .map(|it| it.count);
        ensure!(reserved == Some(0), Memory, "an idle bulk lane has reserved {reserved:?} bytes");
        Ok(())
    }

    pub(crate) fn report(&self, coverage: &mut Coverage) {
        let reachable = [
            "commands",
            "unavailable",
            "uncertain",
            "conflicts",
            "forwarded",
            "scripts_aborted",
            "bulk_units",
            "timeouts_extended",
        ];
        let counters = self.threads.serving().flat_map(|gateway| gateway.stats().counters());
        coverage.add_all("redis", counters.filter(|it| reachable.contains(&it.name)));
    }
}
