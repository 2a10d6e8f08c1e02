//! Drives a sans-IO client on the survey thread, for admin requests.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use haystack_client_core::data::Request;
use haystack_client_core::{AdminTarget, Client, Completion, Config, Error, OpId};
use haystack_socket::{Socket, is_family_unsupported};
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::details::Details;
use haystack_wire::rng::Rng;
use mio::{Events, Interest, Poll, Token};

use crate::clock;
use crate::random;

/// The longest UDP datagram, in bytes.
const DATAGRAM_MAX: usize = 65_536;
/// The most datagrams read from a socket before the client sends again.
const READ_BUDGET: usize = 256;
/// Errors after which a socket still works. The kernel reports ICMP errors about earlier sends on receive.
const TRANSIENT: [ErrorKind; 5] = [
    ErrorKind::Interrupted,
    ErrorKind::ConnectionRefused,
    ErrorKind::ConnectionReset,
    ErrorKind::HostUnreachable,
    ErrorKind::NetworkUnreachable,
];

/// A client and its sockets. Dropping it closes the links.
pub(super) struct Connection {
    client: Client,
    poll: Poll,
    /// One each for IPv4 and IPv6, opened on first use.
    sockets: [Option<Socket>; 2],
    buffer: Vec<u8>,
}

impl Connection {
    pub(super) fn open(config: Config) -> Result<Self, Error> {
        let poll = Poll::new().map_err(|error| Error::io("opening the event queue", &error))?;
        let seed = random::bytes()
            .map_err(|error| Error::io("generating random bytes", &io::Error::other(error.to_string())))?;
        let client = Client::new(config, clock::now(), Rng::from_seed(seed))?;
        Ok(Self { client, poll, sockets: [None, None], buffer: vec![0; DATAGRAM_MAX] })
    }

    pub(super) fn submit(
        &mut self,
        target: AdminTarget,
        request: AdminRequest,
        timeout: Duration,
    ) -> Result<OpId, Error> {
        let now = clock::now();
        self.client.submit(now, Request::admin(target, request), now + timeout)
    }

    pub(super) fn details_of(&self, node: NodeId) -> Option<Details> {
        self.client.details_of(node)
    }

    /// Waits for the next result. Returns `None` if no request is outstanding.
    pub(super) fn completion(&mut self) -> Result<Option<Completion>, Error> {
        loop {
            let has_more = self.serve()?;
            let completion = self.client.poll_completion();
            if completion.is_some() || self.client.outstanding() == 0 {
                return Ok(completion);
            }
            if !has_more {
                let wait = self.time_to_next_timer();
                match self.poll.poll(&mut Events::with_capacity(self.sockets.len()), wait) {
                    Err(error) if error.kind() != ErrorKind::Interrupted => {
                        return Err(Error::io("waiting for datagrams", &error));
                    }
                    _ => {}
                }
            }
        }
    }

    /// The time until [`serve`](Self::serve) is due, if no datagram arrives.
    pub(super) fn time_to_next_timer(&self) -> Option<Duration> {
        let now = clock::now();
        self.client.poll_wakeup(now).map(|due| due.saturating_since(now))
    }

    /// Handles datagrams and timers, and sends what is due, without waiting. Returns whether datagrams may be left.
    pub(super) fn serve(&mut self) -> Result<bool, Error> {
        let now = clock::now();
        let mut has_more = false;
        for socket in self.sockets.iter().flatten() {
            let mut budget = READ_BUDGET;
            while budget > 0 {
                match socket.recv(&mut self.buffer) {
                    Ok((len, from)) => self.client.handle_datagram(now, from, &mut self.buffer[..len]),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) if TRANSIENT.contains(&error.kind()) => {}
                    Err(error) => return Err(Error::io("receiving", &error)),
                }
                budget -= 1;
            }
            has_more |= budget == 0;
        }
        if self.client.poll_timeout().is_some_and(|due| due <= now) {
            self.client.handle_timeout(now);
        }
        self.flush(now)?;
        Ok(has_more)
    }

    /// Sends the pending datagrams. The links treat one that the kernel refuses as lost.
    fn flush(&mut self, now: Instant) -> Result<(), Error> {
        let mut datagram = Vec::new();
        while let Some(to) = self.client.poll_transmit(now, &mut datagram).map(|transmit| transmit.to) {
            let family = usize::from(to.is_ipv6());
            if self.sockets[family].is_none() {
                match self.bind(to) {
                    Ok(socket) => self.sockets[family] = Some(socket),
                    // The daemon itself may be reachable over the other family.
                    Err(error) if is_family_unsupported(&error) || self.sockets[1 - family].is_some() => {}
                    Err(error) => return Err(Error::io("opening a socket", &error)),
                }
            }
            if let Some(socket) = &self.sockets[family] {
                let _ = socket.send(&datagram, to);
            }
        }
        Ok(())
    }

    /// Opens a socket in the address family of `to`.
    fn bind(&self, to: SocketAddr) -> io::Result<Socket> {
        let any = if to.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let mut socket = Socket::bind(SocketAddr::new(any, 0))?;
        self.poll.registry().register(&mut socket, Token(0), Interest::READABLE)?;
        Ok(socket)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let now = clock::now();
        self.client.close(now);
        // If this fails, the daemons time the links out.
        drop(self.flush(now));
    }
}
