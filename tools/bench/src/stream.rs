//! Link goodput on a real path between two hosts. The sender saturates the link, and both ends use the daemon's I/O
//! pattern.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_socket::{Intake, Outflow, Socket};
use haystack_wire::frame::Class;
use haystack_wire::ids::{Boot, LinkEnd, NetworkId, NodeId};
use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::link::{Congestion, Endpoint, EndpointConfig, Limits, LinkEvent};
use haystack_wire::rng::Rng;
use haystack_wire::time::Instant;
use mio::{Events, Interest, Poll, Token};
use structopt::StructOpt;

use crate::udp;

/// Datagrams received and sent per loop iteration, as in the daemon.
const TURN: usize = 512;
/// The clock is read again after this many datagrams, as in the daemon.
const BATCH: usize = 16;

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Local UDP address, as IP:PORT
    #[structopt(long, default_value = "0.0.0.0:7480")]
    listen: SocketAddr,
    /// Send to the receiver at this IP:PORT
    #[structopt(long)]
    to: Option<SocketAddr>,
    /// Congestion control: cubic or model
    #[structopt(long, default_value)]
    congestion: Congestion,
    /// Message size in bytes; keep it small enough for the path to deliver several per second
    #[structopt(long, default_value = "8192")]
    message: usize,
    /// Duration in seconds, measured from connection
    #[structopt(long, default_value = "10")]
    duration: f64,
}

/// Runs one end. The receiver prints the goodput in Mbit/s.
///
/// # Errors
/// If the socket cannot be bound or an I/O call fails.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
pub(crate) fn run(options: &Options) -> io::Result<()> {
    let duration = Duration::from_secs_f64(options.duration);
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(io::Error::other)?;
    let mut rng = Rng::from_seed(seed);
    let config = EndpointConfig {
        local: LinkEnd { node: NodeId(rng.bytes()), boot: Boot(0) },
        role: Role::Peer,
        network: NetworkId::of_cluster("haystack-bench stream"),
        keys: KeyRing::empty(),
        accepts: true,
        limits: Limits { congestion: options.congestion, ..Limits::default() },
    };
    let clock = std::time::Instant::now();
    let clock = || Instant::from_nanos(clock.elapsed().as_nanos() as u64);
    let mut now = clock();
    let mut endpoint = Endpoint::new(config, now, rng);
    let mut socket = Socket::bind(options.listen)?;
    let mut poll = Poll::new()?;
    poll.registry().register(&mut socket, Token(0), Interest::READABLE)?;
    let mut events = Events::with_capacity(4);
    if let Some(to) = options.to {
        endpoint.connect(now, to);
    }
    let message = Bytes::from(vec![7; options.message]);
    let mut intake = Intake::default();
    let mut outflow = Outflow::default();
    let mut up = None;
    let mut delivered = 0;
    loop {
        // Read the clock again, since the poll may have blocked.
        now = clock();
        for count in 1..=TURN {
            udp::if_any(intake.fill(&socket))?;
            let Some((datagram, from)) = intake.take() else { break };
            endpoint.handle_datagram(now, from, datagram);
            while let Some(event) = endpoint.poll_event() {
                match event {
                    LinkEvent::Up { link, .. } => up = Some((link, now + duration)),
                    LinkEvent::Deliver { message, .. } => delivered += message.len(),
                    _ => {}
                }
            }
            if count % BATCH == 0 {
                now = clock();
            }
        }
        now = clock();
        if endpoint.poll_timeout().is_some_and(|at| at <= now) {
            endpoint.handle_timeout(now);
        }
        if let (Some((link, _)), true) = (up, options.to.is_some()) {
            while endpoint.send(now, link, Class::Bulk, message.clone()).is_ok() {}
        }
        let mut count = 0;
        let mut unsent = true;
        outflow.send(&socket, TURN, |out| {
            count += 1;
            if count % BATCH == 0 {
                now = clock();
            }
            let transmit = endpoint.append_transmit(now, out);
            unsent = transmit.is_some();
            transmit.map(|transmit| transmit.to)
        });
        if up.is_some_and(|(_, end)| end <= now) {
            break;
        }
        let due = endpoint.poll_timeout().into_iter().chain(up.map(|(_, end)| end)).min();
        let wait = if !intake.is_waiting() && !unsent {
            due.map(|at| at.saturating_since(now))
        } else {
            Some(Duration::ZERO)
        };
        poll.poll(&mut events, wait)?;
        if !events.is_empty() {
            intake.set_readable();
        }
    }
    if options.to.is_none() {
        println!("{:.3}", delivered as f64 * 8.0 / 1e6 / duration.as_secs_f64());
    }
    Ok(())
}
