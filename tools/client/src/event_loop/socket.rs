//! The sockets of a connection.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use haystack_client_core::Error;
use haystack_wire::Instant;
use mio::{Events, Interest, Poll, Token, Waker};

use crate::core::Client;
use crate::platform::{Socket, is_family_unsupported, is_mtu_probe_failure};
use crate::send_errors::SendErrors;

/// Longest datagram of UDP, in bytes.
const DATAGRAM_MAX: usize = 65_536;
/// The maximum number of datagrams read before the client sends again. It covers the replies to a few full session
/// windows.
const READ_BUDGET: usize = 256;
/// The number of sockets: one each for IPv4 and IPv6, opened on first use.
const FAMILIES: usize = 2;

struct Endpoint {
    socket: Socket,
    is_readable: bool,
}

/// The sockets of a connection, and the system's event queue.
pub(super) struct Sockets {
    poll: Poll,
    events: Events,
    families: [Option<Endpoint>; FAMILIES],
    out: Vec<u8>,
    send_errors: SendErrors,
    inbound: Vec<u8>,
}

impl Sockets {
    pub(super) fn new(send_errors: SendErrors) -> Result<Self, Error> {
        let poll = Poll::new().map_err(|error| Error::io("opening the event queue", &error))?;
        Ok(Self {
            poll,
            events: Events::with_capacity(FAMILIES + 1),
            families: [None, None],
            out: Vec::new(),
            send_errors,
            inbound: vec![0; DATAGRAM_MAX],
        })
    }

    /// Lets other threads interrupt [`wait`](Self::wait). Call it at most once.
    pub(super) fn waker(&self) -> Result<Waker, Error> {
        Waker::new(self.poll.registry(), Token(FAMILIES))
            .map_err(|error| Error::io("opening the event queue", &error))
    }

    /// Sends all that the client has to send. The links treat a datagram that the kernel refuses as lost.
    pub(super) fn flush(&mut self, client: &mut Client, now: Instant) -> Result<(), Error> {
        while let Some(to) = client.poll_transmit(now, &mut self.out).map(|transmit| transmit.to) {
            let family = usize::from(to.is_ipv6());
            if self.families[family].is_none() {
                match self.open(family) {
                    Ok(endpoint) => self.families[family] = Some(endpoint),
                    // Daemons may still be reachable over the other family.
                    Err(error) if is_family_unsupported(&error) || self.families[1 - family].is_some() => {
                        self.send_errors.record(to, &error);
                    }
                    Err(error) => return Err(Error::io("opening a socket", &error)),
                }
            }
            if let Some(endpoint) = &self.families[family]
                && let Err(error) = endpoint.socket.send(&self.out, to)
                && !is_mtu_probe_failure(&error, self.out.len(), to)
            {
                self.send_errors.record(to, &error);
            }
        }
        Ok(())
    }

    /// Waits up to `time` for a datagram. Returns at once if a socket still has unread datagrams.
    pub(super) fn wait(&mut self, time: Duration) -> Result<(), Error> {
        let is_readable = self.families.iter().flatten().any(|endpoint| endpoint.is_readable);
        let time = if is_readable { Duration::ZERO } else { time };
        match self.poll.poll(&mut self.events, Some(time)) {
            Err(error) if error.kind() != ErrorKind::Interrupted => {
                return Err(Error::io("waiting for datagrams", &error));
            }
            _ => {}
        }
        for event in &self.events {
            let family = event.token().0;
            if let Some(Some(endpoint)) = self.families.get_mut(family) {
                endpoint.is_readable |= event.is_readable() || event.is_error();
            }
        }
        Ok(())
    }

    /// Passes up to [`READ_BUDGET`] datagrams to the client. Events are edge-triggered, so readiness is remembered.
    pub(super) fn receive(&mut self, client: &mut Client, now: Instant) -> Result<(), Error> {
        let mut budget = READ_BUDGET;
        for endpoint in self.families.iter_mut().flatten() {
            while endpoint.is_readable && budget > 0 {
                match endpoint.socket.recv(&mut self.inbound) {
                    Ok((len, from)) => {
                        client.handle_datagram(now, from, &mut self.inbound[..len]);
                        budget -= 1;
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => endpoint.is_readable = false,
                    // Ignore ICMP errors caused by earlier sends, which the kernel reports on receive.
                    Err(error) if is_transient(error.kind()) => {}
                    Err(error) => return Err(Error::io("receiving", &error)),
                }
            }
        }
        Ok(())
    }

    fn open(&self, family: usize) -> std::io::Result<Endpoint> {
        let any: SocketAddr = match family {
            0 => (Ipv4Addr::UNSPECIFIED, 0).into(),
            _ => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let mut socket = Socket::bind(any)?;
        self.poll.registry().register(&mut socket, Token(family), Interest::READABLE)?;
        Ok(Endpoint { socket, is_readable: false })
    }
}

const fn is_transient(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::Interrupted
            | ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
    )
}
