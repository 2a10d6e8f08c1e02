//! Connections to simulated gateways. A read or write that would block runs the cluster instead.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::task::Poll;

use haystack_kit::redis::{Frame, encode};
use haystack_resp::{ConnectionId, Gateway, Port};

use crate::cluster::Cluster;
use crate::redis::Driver;
use crate::scenario::{MICROS, SECONDS};
use crate::world::host::Process;

/// The virtual time after which any wait fails.
pub(super) const LAB_TIMEOUT: u64 = 60 * SECONDS;
/// The bytes that a connection buffers in each direction.
const BUFFER_BYTES: usize = 256 << 10;
/// The bytes that a daemon reads from a connection at once.
const READ_BYTES: usize = 64 << 10;
/// The shortest time between two transfers of bytes.
const STEP_MIN: u64 = 20 * MICROS;

/// A client of a simulated gateway.
pub(super) type Raw = haystack_kit::redis::Raw<Pipe>;

/// Which sides of a connection its client has closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientSide {
    Open,
    SendingClosed,
    Closed,
}

/// What the two kernels hold of a connection.
#[derive(Debug)]
struct Socket {
    /// The gateway's host, and which of its processes has accepted the connection.
    host: usize,
    boot: u32,
    /// `None` once the gateway has closed the connection, or has died.
    id: Option<ConnectionId>,
    unsent: Vec<u8>,
    /// When the client last sent bytes.
    sent_at: u64,
    received: VecDeque<u8>,
    client: ClientSide,
    /// Whether the gateway has read the end of the input.
    has_ended: bool,
}

impl Socket {
    /// Moves bytes as a daemon's Redis thread does, and returns whether the gateway has something new to handle.
    fn exchange(&mut self, gateway: &mut Gateway, sends_receipts: bool) -> bool {
        let Some(id) = self.id else { return false };
        // A closed socket that has or gets unread data resets its connection.
        let is_reset = self.client == ClientSide::Closed && !self.received.is_empty();
        let has_input = !is_reset && self.pass_input(id, gateway);
        let output = gateway.output(id);
        let len = output.len().min(BUFFER_BYTES - self.received.len());
        if len > 0 {
            self.received.extend(&output[..len]);
            gateway.handle_sent(id, len);
        }
        if is_reset || gateway.is_finished(id) {
            let has_read_all = self.client == ClientSide::Closed && self.received.is_empty();
            if sends_receipts && has_read_all {
                gateway.handle_receipt(id);
            }
            gateway.handle_disconnect(id);
            self.id = None;
        }
        has_input || len > 0 || self.id.is_none()
    }

    fn pass_input(&mut self, id: ConnectionId, gateway: &mut Gateway) -> bool {
        let is_ending = self.client != ClientSide::Open && !self.has_ended;
        if is_ending {
            gateway.handle_hangup(id);
        }
        if !gateway.wants_input(id) || self.unsent.is_empty() && !is_ending {
            return false;
        }
        let len = self.unsent.len().min(READ_BYTES);
        self.has_ended = len == 0;
        gateway.handle_input(id, self.unsent.drain(..len).as_slice());
        if gateway.wants_timestamps() {
            gateway.handle_timestamp(id, self.sent_at);
        }
        true
    }
}

/// A cluster, and the connections to its gateways.
#[derive(Debug)]
pub(super) struct Lab {
    pub(super) sim: Cluster,
    /// Whether a clean close tells the gateway that its client has read all replies.
    sends_receipts: bool,
    /// The connections, by their clients' ports.
    sockets: BTreeMap<u16, Socket>,
    last_port: u16,
}

impl Lab {
    pub(super) const fn new(sim: Cluster, sends_receipts: bool) -> Self {
        Self { sim, sends_receipts, sockets: BTreeMap::new(), last_port: 1024 }
    }

    /// The gateway on a host, which must be running.
    pub(super) fn driver(&mut self, host: usize) -> &mut Driver {
        self.sim.world.schedule_turn(host);
        match &mut self.sim.world.hosts[host].process {
            Process::Gateway(driver) => driver,
            _ => panic!("the gateway is not running"),
        }
    }

    /// Moves the bytes of all connections, and runs the cluster through its next event.
    pub(super) fn step(&mut self) {
        self.step_until(u64::MAX);
    }

    /// Like [`Self::step`], but stops at the time `end` if no event comes earlier.
    pub(super) fn step_until(&mut self, end: u64) {
        let world = &mut self.sim.world;
        // Checking votes against the disks would take most of the time, and is the job of the tests of storage.
        world.disks.iter_mut().for_each(|disk| disk.ledger = None);
        let now = world.now();
        let mut is_moving = false;
        for socket in self.sockets.values_mut() {
            let host = &mut world.hosts[socket.host];
            match &mut host.process {
                Process::Gateway(_) if host.pauses > 0 => {}
                Process::Gateway(driver) if host.boot == socket.boot => {
                    // The bytes wait while the connection moves, or its thread stands still.
                    let thread = driver
                        .threads
                        .serving()
                        .position(|it| socket.id.is_some_and(|id| it.has_connection(id)));
                    let Some(thread) = thread.filter(|it| driver.threads.runs_from(*it, now) == now) else {
                        continue;
                    };
                    let gateway = driver.threads.gateway(thread);
                    gateway.set_time(host.clock.at(now));
                    if socket.exchange(gateway, self.sends_receipts) {
                        host.idle_turns = 0;
                        world.schedule_turn(socket.host);
                        is_moving = true;
                    }
                }
                _ => socket.id = None,
            }
        }
        self.sockets.retain(|_, socket| socket.id.is_some() || socket.client != ClientSide::Closed);
        let next = world.queue.next_time().filter(|_| !is_moving).unwrap_or(now);
        self.sim.run(next.max(now + STEP_MIN).min(end)).unwrap_or_else(|violation| panic!("{violation}"));
    }

    /// Runs the cluster until a connection is ready, and returns it.
    fn wait(&mut self, port: u16, is_ready: impl Fn(&Socket) -> bool) -> io::Result<&mut Socket> {
        let deadline = self.sim.world.now() + LAB_TIMEOUT;
        while self.sockets[&port].id.is_some() && !is_ready(&self.sockets[&port]) {
            if self.sim.world.now() >= deadline {
                return Err(ErrorKind::WouldBlock.into());
            }
            self.step();
        }
        Ok(self.socket(port))
    }

    fn socket(&mut self, port: u16) -> &mut Socket {
        self.sockets.get_mut(&port).expect("a socket outlives its pipe")
    }
}

/// The client's end of a connection.
#[derive(Debug)]
pub(super) struct Pipe {
    lab: Rc<RefCell<Lab>>,
    port: u16,
}

impl Pipe {
    /// Connects to a thread of the gateway on a host.
    pub(super) fn open(shared: &Rc<RefCell<Lab>>, host: usize, thread: usize) -> Self {
        let lab = &mut *shared.borrow_mut();
        lab.last_port += 1;
        let port = lab.last_port;
        let [local, remote] = [6379, port].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let boot = lab.sim.world.hosts[host].boot;
        let now = lab.sim.world.hosts[host].clock.at(lab.sim.world.now());
        let gateway = lab.driver(host).threads.gateway(thread);
        gateway.set_time(now);
        let id = Some(gateway.handle_connect(Port::Standalone, local, remote).expect("there is room"));
        let (unsent, received) = Default::default();
        let socket = Socket {
            host,
            boot,
            id,
            unsent,
            sent_at: 0,
            received,
            client: ClientSide::Open,
            has_ended: false,
        };
        lab.sockets.insert(port, socket);
        Self { lab: Rc::clone(shared), port }
    }

    /// Closes the sending side.
    pub(super) fn shutdown(&self) {
        self.lab.borrow_mut().socket(self.port).client = ClientSide::SendingClosed;
    }

    /// Waits for the next byte, and leaves it unread.
    pub(super) fn peek(&self) -> u8 {
        self.lab.borrow_mut().wait(self.port, |socket| !socket.received.is_empty()).unwrap().received[0]
    }

    fn is_readable(&self) -> bool {
        let socket = &self.lab.borrow().sockets[&self.port];
        !socket.received.is_empty() || socket.id.is_none()
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.lab.borrow_mut().wait(self.port, |socket| !socket.received.is_empty())?.received.read(buffer)
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut lab = self.lab.borrow_mut();
        let socket = lab.wait(self.port, |socket| socket.unsent.len() < BUFFER_BYTES)?;
        socket.id.ok_or(ErrorKind::BrokenPipe)?;
        let len = bytes.len().min(BUFFER_BYTES - socket.unsent.len());
        socket.unsent.extend_from_slice(&bytes[..len]);
        lab.socket(self.port).sent_at = lab.sim.world.now();
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.lab.borrow_mut().socket(self.port).client = ClientSide::Closed;
    }
}

/// The next reply, for one of several [concurrent](super::Store::concurrently) clients.
pub(super) async fn reply(redis: &mut Raw) -> Frame {
    let is_readable = || !redis.0.buffer().is_empty() || redis.0.get_ref().is_readable();
    poll_fn(|_| if is_readable() { Poll::Ready(()) } else { Poll::Pending }).await;
    redis.next().expect("the connection was closed")
}

/// Sends a command, and awaits its [`reply`].
pub(super) async fn call(redis: &mut Raw, words: &[&str]) -> Frame {
    redis.send(&encode(words));
    reply(redis).await
}
