//! A fake daemon for tests of clients: real links, scripted answers.
//!
//! [`Server`] is sans-IO, for tests in virtual time. [`Daemon`] runs one on a loopback socket. A
//! [`Cluster`](cluster::Cluster) is a model of the groups, from which a script can take its answers.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a failure here must fail the test")]

pub mod cluster;

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use haystack_wire::ids::{Boot, DEFAULT_CLUSTER_NAME, LinkEnd, NetworkId, NodeId};
use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::level::Level;
use haystack_wire::link::{Endpoint, EndpointConfig, Limits, LinkEvent, LinkId};
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::details::Details;
use haystack_wire::message::{ClientMessage, ServerMessage};
use haystack_wire::rng::Rng;
use haystack_wire::{Instant, batch};

/// The link configuration of a current daemon with the default cluster name and no key.
pub fn config(node: NodeId) -> EndpointConfig {
    EndpointConfig {
        local: LinkEnd { node, boot: Boot(0) },
        role: Role::Peer,
        network: NetworkId::of_cluster(DEFAULT_CLUSTER_NAME),
        keys: KeyRing::empty(),
        accepts: true,
        limits: Limits { levels: Some(Level::LATEST.window()), ..Limits::default() },
    }
}

/// The daemon's end of its links to clients.
#[derive(Debug)]
pub struct Server {
    /// The caller feeds it datagrams and time, and sends answers through it.
    pub endpoint: Endpoint,
}

impl Server {
    /// A server without links.
    pub fn new(config: EndpointConfig, now: Instant, rng: Rng) -> Self {
        Self { endpoint: Endpoint::new(config, now, rng) }
    }

    /// Takes the messages that have arrived.
    pub fn receive(&mut self) -> Vec<(LinkId, ClientMessage)> {
        let mut received = Vec::new();
        while let Some(event) = self.endpoint.poll_event() {
            let LinkEvent::Deliver { link, message, .. } = event else { continue };

            received.extend(batch::messages(&message).map(|message| (link, message.unwrap())));
        }
        received
    }
}

/// Decides a [`Daemon`]'s answers. Several daemons may share a script.
pub trait Script: Send + 'static {
    /// The answer of daemon `node`, or `None` to stay silent.
    fn answer(&mut self, node: NodeId, message: ClientMessage) -> Option<ServerMessage>;

    /// The details that precede each status of daemon `node`.
    fn details(&self, _node: NodeId) -> Details {
        Details::default()
    }
}

/// A server on a real socket. Its thread stops when this is dropped.
#[derive(Debug)]
pub struct Daemon<S> {
    /// The address that the socket is bound to.
    pub addr: SocketAddr,
    script: Arc<Mutex<S>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<S: Script> Daemon<S> {
    /// Starts serving on `socket`.
    pub fn start(socket: UdpSocket, config: EndpointConfig, script: Arc<Mutex<S>>) -> Self {
        // The timeout is long enough to avoid spinning, and short enough for the link timers to fire on time.
        socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        let addr = socket.local_addr().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let answers = Arc::clone(&script);
        let thread = std::thread::spawn(move || serve(&socket, config, &answers, &stopped));
        Self { addr, script, stop, thread: Some(thread) }
    }

    /// Reads or changes the script.
    pub fn script<T>(&self, access: impl FnOnce(&mut S) -> T) -> T {
        access(&mut self.script.lock().unwrap())
    }
}

impl<S> Drop for Daemon<S> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

#[expect(clippy::disallowed_methods, reason = "this drives the links, which take the time as an argument")]
fn serve(socket: &UdpSocket, config: EndpointConfig, script: &Mutex<impl Script>, stop: &AtomicBool) {
    let start = std::time::Instant::now();
    let node = config.local.node;
    let now = || Instant::ZERO + start.elapsed();
    let mut server = Server::new(config, now(), Rng::from_u64(node.0[0].into()));
    let mut inbound = vec![0; 65_536];
    let mut out = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        if let Ok((len, from)) = socket.recv_from(&mut inbound) {
            server.endpoint.handle_datagram(now(), from, &mut inbound[..len]);
        }
        server.endpoint.handle_timeout(now());
        for (link, message) in server.receive() {
            let mut script = script.lock().unwrap();
            let Some(answer) = script.answer(node, message) else { continue };
            if let ServerMessage::Admin { reply: AdminReply::Status(_), .. } = answer {
                let details = ServerMessage::Details(Box::new(script.details(node)));
                server.endpoint.send_batched(link, &details).unwrap();
            }
            drop(script);
            server.endpoint.send_batched(link, &answer).unwrap();
        }
        while let Some(transmit) = server.endpoint.poll_transmit(now(), &mut out) {
            socket.send_to(&out, transmit.to).unwrap();
        }
    }
}
