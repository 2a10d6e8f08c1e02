//! A baseline that exchanges the datagrams of a replicated write without doing any other work.
//!
//! Datagrams travel client -> leader -> two followers -> leader -> client on bare sockets, without checksums,
//! retransmission or stored data. The result is a lower bound on the cost of a replicated store on this kernel.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::ops::Range;

use haystack_socket::{Intake, Outflow, Socket};
use mio::event::Source;
use mio::net::UdpSocket;
use mio::{Events, Interest, Poll, Token};

/// The maximum batch size for followers on loopback. It matches the datagram size that real links use there.
const LOOPBACK_BATCH_BYTES: usize = 16_000;
/// The largest batch for any other follower: an MTU of 1,500 bytes, less the IPv4 and UDP headers.
const ETHERNET_BATCH_BYTES: usize = 1_472;
/// The size of a request ID, which the reply echoes.
pub(crate) const MARK: usize = 8;
/// The size of an acknowledgement and of a reply: the minimum for a real protocol.
const ACK_BYTES: usize = 40;
const SOCKET: Token = Token(0);

/// Requests whose acknowledgement is awaited, in the order they were relayed.
#[derive(Debug, Default)]
struct Pending {
    /// Batch number of the front entry.
    first: u64,
    batches: VecDeque<Vec<(SocketAddr, [u8; MARK])>>,
}

impl Pending {
    fn push(&mut self, batch: Vec<(SocketAddr, [u8; MARK])>) -> u64 {
        self.batches.push_back(batch);
        self.first + self.batches.len() as u64 - 1
    }

    /// Removes a batch's requests. A second call returns none.
    fn take(&mut self, number: u64) -> Vec<(SocketAddr, [u8; MARK])> {
        let Some(at) = number.checked_sub(self.first) else { return Vec::new() };
        let taken = self.batches.get_mut(at as usize).map(std::mem::take).unwrap_or_default();
        while self.batches.front().is_some_and(Vec::is_empty) {
            self.batches.pop_front();
            self.first += 1;
        }
        taken
    }
}

/// Binds a socket with the client library's options and buffer sizes.
pub(crate) fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(addr), socket2::Type::DGRAM, None)?;
    socket.set_recv_buffer_size(4 << 20)?;
    socket.set_send_buffer_size(4 << 20)?;
    haystack_socket::keep_whole(&socket, addr)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(UdpSocket::from_std(socket.into()))
}

fn watch(socket: &mut impl Source) -> io::Result<Poll> {
    let poll = Poll::new()?;
    poll.registry().register(socket, SOCKET, Interest::READABLE)?;
    Ok(poll)
}

/// Sends a datagram. One that the kernel refuses is dropped.
pub(crate) fn send(socket: &UdpSocket, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
    match socket.send_to(bytes, to) {
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        _ => Ok(()),
    }
}

/// Receives the next datagram, or returns `None` if there is none waiting.
pub(crate) fn receive(socket: &UdpSocket, buf: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
    if_any(socket.recv_from(buf))
}

/// Maps `WouldBlock` (nothing to read) and `ConnectionRefused` (the peer is not running) to `None`.
pub(crate) fn if_any<T>(received: io::Result<T>) -> io::Result<Option<T>> {
    match received {
        Ok(received) => Ok(Some(received)),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionRefused) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Runs a follower, which acknowledges every datagram.
pub(crate) fn follower(listen: SocketAddr) -> io::Result<()> {
    let mut socket = bind(listen)?;
    let mut poll = watch(&mut socket)?;
    let mut events = Events::with_capacity(4);
    let mut buf = vec![0; 65_536];
    loop {
        poll.poll(&mut events, None)?;
        while let Some((len, from)) = receive(&socket, &mut buf)? {
            let mut ack = [0; ACK_BYTES];
            ack[..MARK.min(len)].copy_from_slice(&buf[..MARK.min(len)]);
            send(&socket, &ack, from)?;
        }
    }
}

/// Runs the leader, which relays requests to the followers and replies after the first acknowledgement. With `batch`,
/// the requests of one iteration share datagrams. It batches system calls as the daemon does.
pub(crate) fn leader(listen: SocketAddr, followers: &[SocketAddr], batch: bool) -> io::Result<()> {
    let mut socket = Socket::bind(listen)?;
    let mut poll = watch(&mut socket)?;
    let mut events = Events::with_capacity(4);
    let (mut intake, mut outflow) = (Intake::default(), Outflow::default());
    let (mut pending, mut mail) = (Pending::default(), Mail::default());
    let limit = if batch { batch_limit(followers) } else { 0 };
    loop {
        poll.poll(&mut events, None)?;
        intake.set_readable();
        while intake.is_waiting() {
            if_any(intake.fill(&socket))?;
            while let Some((datagram, from)) = intake.take() {
                if followers.contains(&from) {
                    let batch = datagram.first_chunk().map(|number| u64::from_be_bytes(*number));
                    mail.answers.extend(batch.into_iter().flat_map(|number| pending.take(number)));
                } else {
                    mail.relay(&mut pending, (datagram, from), followers, limit);
                }
            }
        }
        mail.seal(&mut pending, followers);
        let (mut letters, mut answers) = (mail.letters.drain(..), mail.answers.drain(..));
        outflow.send(&socket, usize::MAX, |out| {
            if let Some((to, letter)) = letters.next() {
                out.extend_from_slice(&mail.bytes[letter]);
                return Some(to);
            }
            let (to, mark) = answers.next()?;
            let start = out.len();
            out.extend_from_slice(&mark);
            out.resize(start + ACK_BYTES, 0);
            Some(to)
        });
        mail.bytes.clear();
        mail.open = 0;
    }
}

fn batch_limit(followers: &[SocketAddr]) -> usize {
    let is_local = followers.iter().all(|follower| follower.ip().is_loopback());
    if is_local { LOOPBACK_BATCH_BYTES } else { ETHERNET_BATCH_BYTES }
}

/// The leader's output of one loop iteration.
#[derive(Default)]
struct Mail {
    /// Replies to clients.
    answers: Vec<(SocketAddr, [u8; MARK])>,
    /// Datagrams to followers, as ranges in the buffer.
    letters: Vec<(SocketAddr, Range<usize>)>,
    bytes: Vec<u8>,
    /// The offset of the datagram that is being filled.
    open: usize,
    gathered: Vec<(SocketAddr, [u8; MARK])>,
}

impl Mail {
    fn relay(
        &mut self,
        pending: &mut Pending,
        (request, from): (&[u8], SocketAddr),
        followers: &[SocketAddr],
        limit: usize,
    ) {
        let Some(mark) = request.first_chunk::<MARK>() else { return };
        if self.bytes.len() - self.open + request.len() > limit {
            self.seal(pending, followers);
        }
        if self.gathered.is_empty() {
            self.open = self.bytes.len();
            self.bytes.extend_from_slice(&[0; MARK]);
        }
        self.gathered.push((from, *mark));
        self.bytes.extend_from_slice(request);
    }

    /// Completes the open batch, and queues it for the followers.
    fn seal(&mut self, pending: &mut Pending, followers: &[SocketAddr]) {
        if self.gathered.is_empty() {
            return;
        }
        let number = pending.push(std::mem::take(&mut self.gathered));
        self.bytes[self.open..][..MARK].copy_from_slice(&number.to_be_bytes());
        let letter = self.open..self.bytes.len();
        self.letters.extend(followers.iter().map(|follower| (*follower, letter.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_for_another_host_fit_its_mtu() {
        let follower = SocketAddr::from(([10, 77, 0, 2], 1));
        let (mut pending, mut mail) = (Pending::default(), Mail::default());
        let limit = batch_limit(&[follower]);
        (0..64).for_each(|_| mail.relay(&mut pending, (&[0; 160], follower), &[follower], limit));
        mail.seal(&mut pending, &[follower]);
        assert_eq!(mail.letters.iter().map(|(_, letter)| letter.len()).max(), Some(MARK + 9 * 160));
    }
}
