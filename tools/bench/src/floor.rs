//! Drives the [`crate::relay`] with closed-loop clients, to measure the kernel's cost alone.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use mio::net::UdpSocket;
use mio::{Events, Interest, Poll, Token};

use crate::hosts::{HOSTS, Hosts};
use crate::process::Process;
use crate::relay::{self, MARK};
use crate::report::{Measured, Stopwatch};

/// A request without a reply after this time counts as dropped, and is resent.
const LOST: Duration = Duration::from_millis(200);

/// The relay's child processes, which are terminated on drop.
#[derive(Debug)]
pub(crate) struct Relay {
    processes: Vec<Process>,
    leader: SocketAddr,
}

impl Relay {
    /// Starts the leader and the followers as child processes, on consecutive ports from `port`.
    ///
    /// # Errors
    /// If a process cannot be started or does not answer.
    pub(crate) fn start(hosts: Hosts, port: u16, batch: bool) -> io::Result<Self> {
        let addrs = hosts.addrs(HOSTS, port);
        let mut leads: Vec<String> = addrs[1..].iter().map(|addr| format!("--follower={addr}")).collect();
        leads.extend(batch.then(|| "--batch".to_owned()));
        let relay = |server: u16, more| process(hosts, server, addrs[usize::from(server)], more);
        Self { processes: vec![relay(1, &[])?, relay(2, &[])?, relay(0, &leads)?], leader: addrs[0] }.begin()
    }

    /// Starts one process that acknowledges every datagram: the baseline for bulk transfer and for one round trip.
    ///
    /// # Errors
    /// If it cannot be started or does not answer.
    pub(crate) fn sink(hosts: Hosts, port: u16) -> io::Result<Self> {
        let leader = hosts.addr(0, port);
        Self { processes: vec![process(hosts, 0, leader, &[])?], leader }.begin()
    }

    fn begin(mut self) -> io::Result<Self> {
        self.wait()?;
        Ok(self)
    }

    /// Waits until a request gets through.
    fn wait(&mut self) -> io::Result<()> {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        let mut buf = [0; 2_048];
        for _ in 0..100 {
            // Errors are expected until the relay has bound its sockets.
            let sent = socket.send_to(&[0xff; 128], self.leader);
            if sent.is_ok() && socket.recv_from(&mut buf).is_ok() {
                return Ok(());
            }
            if self.processes.iter_mut().any(Process::has_ended) {
                break;
            }
        }
        Err(io::Error::other(format!("the relay at {} does not answer: is the port free?", self.leader)))
    }
}

fn process(hosts: Hosts, server: u16, addr: SocketAddr, more: &[String]) -> io::Result<Process> {
    hosts.start(server, &std::env::current_exe()?, |command| {
        command.args(["relay", "--listen", &addr.to_string()]).args(more);
    })
}

struct Client {
    socket: UdpSocket,
    number: u64,
    sent: Instant,
}

/// Runs `clients` closed-loop clients, each with one request of `bytes` in flight, for `duration` after `warm_up`.
///
/// # Errors
/// If the sockets fail.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
pub(crate) fn run(
    name: &str,
    relay: &Relay,
    clients: usize,
    bytes: usize,
    warm_up: Duration,
    duration: Duration,
) -> io::Result<Measured> {
    let mut poll = Poll::new()?;
    let mut all = Vec::with_capacity(clients);
    for token in 0..clients {
        let mut socket = relay::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)))?;
        poll.registry().register(&mut socket, Token(token), Interest::READABLE)?;
        all.push(Client { socket, number: 0, sent: Instant::now() });
    }
    let mut request = vec![0x61; bytes.max(MARK)];
    let mut buf = [0; 2_048];
    let mut measured = Measured::new(name);
    let mut watch = Stopwatch::start(warm_up);
    let mut send = |client: &mut Client| {
        client.number += 1;
        client.sent = Instant::now();
        request[..MARK].copy_from_slice(&client.number.to_be_bytes());
        relay::send(&client.socket, &request, relay.leader)
    };
    for client in &mut all {
        send(client)?;
    }
    let (mut events, mut answered) = (Events::with_capacity(1_024), Vec::new());
    while watch.read(&mut measured) < duration {
        poll.poll(&mut events, Some(LOST))?;
        if events.is_empty() {
            for client in all.iter_mut().filter(|client| client.sent.elapsed() >= LOST) {
                measured.failed += 1;
                send(client)?;
            }
        }
        for event in &events {
            let client = &mut all[event.token().0];
            while let Some((len, _)) = relay::receive(&client.socket, &mut buf)? {
                if buf[..len].first_chunk::<MARK>() == Some(&client.number.to_be_bytes()) {
                    measured.record(client.sent.elapsed());
                    // Stop without draining the socket: any later datagram raises a new readiness event.
                    answered.push(event.token().0);
                    break;
                }
            }
        }
        // Send only after all clients have read, as the load generator does.
        answered.drain(..).try_for_each(|client| send(&mut all[client]))?;
    }
    measured.took = watch.read(&mut measured);
    Ok(measured)
}
