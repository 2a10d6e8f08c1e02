//! A daemon on a real loopback socket that answers administrators as a script says.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::{decode_whole, encode_whole};
use haystack_wire::frame::Class;
use haystack_wire::ids::{Boot, DEFAULT_CLUSTER_NAME, LinkEnd, NetworkId, NodeId};
use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::link::{Endpoint, EndpointConfig, Features, Limits, LinkEvent};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::{ClientMessage, ServerMessage};
use haystack_wire::rng::Rng;

/// What answers an administrator; nothing is silence.
pub(crate) trait Script: Send + 'static {
    fn answer(&mut self, request: &AdminRequest) -> Option<AdminReply>;
}

/// A daemon in a thread of its own, which ends with it.
pub(crate) struct Daemon<S> {
    pub(crate) addr: SocketAddr,
    script: Arc<Mutex<S>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<S: Script> Daemon<S> {
    /// A daemon of this identity at any free port.
    pub(crate) fn start(node: NodeId, script: Arc<Mutex<S>>) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        // Long enough to spare the processor, short enough for the links' timers.
        socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        let addr = socket.local_addr().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, answers) = (Arc::clone(&stop), Arc::clone(&script));
        let thread = std::thread::spawn(move || serve(&socket, node, &answers, &stopped));
        Self { addr, script, stop, thread: Some(thread) }
    }

    /// Looks at the script, or changes it.
    pub(crate) fn script<T>(&self, look: impl FnOnce(&mut S) -> T) -> T {
        look(&mut self.script.lock().unwrap())
    }
}

impl<S> Drop for Daemon<S> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

#[expect(clippy::disallowed_methods, reason = "this drives the links, which take the time as an argument")]
fn clock() -> std::time::Instant {
    std::time::Instant::now()
}

fn serve<S: Script>(socket: &UdpSocket, node: NodeId, script: &Mutex<S>, stop: &AtomicBool) {
    let start = clock();
    let now = || Instant::ZERO + clock().duration_since(start);
    let config = EndpointConfig {
        local: LinkEnd { node, boot: Boot(0) },
        role: Role::Peer,
        network: NetworkId::of_cluster(DEFAULT_CLUSTER_NAME),
        keys: KeyRing::empty(),
        accepts: true,
        // As a release that knows no batches: one that came would fail the test.
        limits: Limits { features: Features::NONE, ..Limits::default() },
    };
    let mut endpoint = Endpoint::new(config, now(), Rng::from_u64(u64::from(node.0[0])));
    let (mut inbound, mut out) = (vec![0; 65_536], Vec::new());
    while !stop.load(Ordering::Relaxed) {
        if let Ok((len, from)) = socket.recv_from(&mut inbound) {
            endpoint.handle_datagram(now(), from, &mut inbound[..len]);
        }
        endpoint.handle_timeout(now());
        while let Some(event) = endpoint.poll_event() {
            let LinkEvent::Deliver { link, message, .. } = event else { continue };
            let answer = match decode_whole(&message, "ClientMessage").unwrap() {
                ClientMessage::Request(_)
                | ClientMessage::Maintain { .. }
                | ClientMessage::ReadQuarantine { .. } => None,
                ClientMessage::MapRequest { id, .. } => Some(ServerMessage::Map { id, map: None }),
                ClientMessage::Admin { id, request } => {
                    let mut reply = script.lock().unwrap().answer(&request);
                    if let Some(AdminReply::Status(status)) = &mut reply {
                        // Whoever answers speaks of itself.
                        status.node = node;
                    }
                    reply.map(|reply| ServerMessage::Admin { id, reply })
                }
            };
            if let Some(answer) = answer {
                endpoint.send(now(), link, Class::Client, encode_whole(&answer)).unwrap();
            }
        }
        while let Some(transmit) = endpoint.poll_transmit(now(), &mut out) {
            socket.send_to(&out, transmit.to).unwrap();
        }
    }
}
