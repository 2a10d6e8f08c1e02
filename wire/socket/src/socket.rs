//! A non-blocking UDP socket: IPv4, IPv6 or both.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

use haystack_wire::address::canonical;
use mio::net::UdpSocket;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo, UdpGroSegment};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::addr::SocketAddrArg as _;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, sendmmsg};
use socket2::{Domain, Protocol, Type};

use crate::errors::exceeds_loopback_mtu;
use crate::sources::Sources;
use crate::spill;

/// The requested size of each socket buffer in bytes: enough to absorb 1 GB/s during a loop iteration of 8 ms.
pub const SOCKET_BUFFER: usize = 8 * 1024 * 1024;
/// The maximum number of datagrams per system call. Larger batches save little.
pub(crate) const CALL: usize = 16;
/// A small batch, enough for one client with one request in flight.
pub(crate) const FEW: usize = 4;

/// The UDP payload size in bytes that every path supports. A longer datagram probably fills the path MTU and is
/// followed by more to the same address, so GSO and GRO pay off.
pub(crate) const FULL: usize = 1200;

/// A UDP socket whose sends never block.
#[derive(Debug)]
pub struct Socket {
    inner: UdpSocket,
    /// Whether IPv4 addresses must be written as IPv6 ones (RFC 4291, section 2.5.5.2).
    mapped: bool,
    /// The socket used for sending once the send buffer of `inner` has filled up.
    spill: RefCell<Option<UdpSocket>>,
    spills: Cell<u64>,
    /// `None` if the kernel chooses all source addresses.
    sources: Option<RefCell<Sources>>,
}

impl Socket {
    /// Binds to `addr`. An unspecified IPv6 address (`[::]`) takes IPv4 as well.
    ///
    /// # Errors
    /// If the socket cannot be created or bound.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        let socket = open(addr)?;
        // Do not set `SO_REUSEADDR`: on Linux it would let two daemons share the port, each receiving only some of the
        // datagrams.
        socket.bind(&addr.into())?;
        let inner = UdpSocket::from_std(socket.into());
        let mapped = addr.is_ipv6() && addr.ip().is_unspecified();
        Ok(Self { inner, mapped, spill: RefCell::new(None), spills: Cell::new(0), sources: None })
    }

    /// Enables source address selection. An [`Outflow`](crate::Outflow) then replies from the local address that the
    /// remote sent to, and sends all other datagrams from `ip` if that is a local address. Has no effect on a socket
    /// that is bound to one address.
    ///
    /// # Errors
    /// If the kernel cannot report the destination addresses of datagrams.
    pub fn set_advertised(&mut self, ip: IpAddr) -> io::Result<()> {
        if let Some(sources) = &mut self.sources {
            sources.get_mut().advertised = ip;
        } else if self.local_addr()?.ip().is_unspecified() {
            if self.mapped {
                // This covers IPv4 datagrams too, as mapped addresses.
                setsockopt(&self.inner, Ipv6RecvPacketInfo, &true)?;
            } else {
                setsockopt(&self.inner, Ipv4PacketInfo, &true)?;
            }
            self.sources = Some(RefCell::new(Sources::new(ip)));
        }
        Ok(())
    }

    /// The source address for datagrams to `remote`; `None` lets the kernel choose.
    pub(crate) fn source_for(&self, remote: SocketAddr) -> Option<IpAddr> {
        self.sources.as_ref()?.borrow().get(remote)
    }

    pub(crate) fn set_source(&self, remote: SocketAddr, source: Option<IpAddr>) {
        if let Some(sources) = &self.sources {
            sources.borrow_mut().set(remote, source);
        }
    }

    /// How often a send found the kernel's buffer full.
    pub fn spills(&self) -> u64 {
        self.spills.get()
    }

    /// Calls `send` with the current sending socket. If that socket's buffer is full, retries once with a new [`spill`]
    /// socket.
    pub(crate) fn with_sender<T>(&self, mut send: impl FnMut(&UdpSocket) -> io::Result<T>) -> io::Result<T> {
        let mut spill = self.spill.borrow_mut();
        match send(spill.as_ref().unwrap_or(&self.inner)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                // Close the old spill socket first, to free a file descriptor for the new one.
                *spill = None;
                send(spill.insert(self.open_spill()?))
            }
            other => other,
        }
    }

    /// As [`Self::with_sender`], but lets the kernel fragment. Only for loopback, where no path MTU is probed.
    #[cold]
    pub(crate) fn with_fragmentation<T>(
        &self,
        mut send: impl FnMut(&UdpSocket) -> io::Result<T>,
    ) -> io::Result<T> {
        let addr = self.local_addr()?;
        self.with_sender(|sender| {
            if addr.is_ipv6() {
                sockopt::set_ipv6_mtu_discover(sender, Ipv6PathMtuDiscovery::DONT)?;
            }
            sockopt::set_ip_mtu_discover(sender, Ipv4PathMtuDiscovery::DONT)?;
            let result = send(sender);
            keep_whole(&socket2::SockRef::from(sender), addr).and(result)
        })
    }

    #[cold]
    fn open_spill(&self) -> io::Result<UdpSocket> {
        self.spills.set(self.spills.get() + 1);
        let addr = self.local_addr()?;
        spill::bind(open(addr)?, addr, &self.inner)
    }

    /// The bound address.
    ///
    /// # Errors
    /// If `getsockname` fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    /// The receive and send buffer sizes that the kernel granted, which may be less than [`SOCKET_BUFFER`].
    ///
    /// # Errors
    /// If `getsockopt` fails.
    pub fn buffers(&self) -> io::Result<(usize, usize)> {
        // The kernel doubles what it is asked for to hold its own bookkeeping too (socket(7)).
        let receive = sockopt::socket_recv_buffer_size(self.inner.as_fd())? / 2;
        let send = sockopt::socket_send_buffer_size(self.inner.as_fd())? / 2;
        Ok((receive, send))
    }

    /// Receives one datagram.
    ///
    /// # Errors
    /// If no datagram is pending, or an earlier send caused an ICMP error.
    pub fn recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (len, from) = self.inner.recv_from(buf)?;
        Ok((len, canonical(from)))
    }

    /// Sends one datagram, from the source address that the kernel chooses.
    ///
    /// # Errors
    /// If the kernel refuses the datagram.
    pub fn send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let send = |sender: &UdpSocket| sender.send_to(datagram, self.spelled(to)).map(|_| ());
        match self.with_sender(send) {
            Err(error) if exceeds_loopback_mtu(&error, to) => self.with_fragmentation(send),
            result => result,
        }
    }

    /// Enables UDP_GRO (udp(7)), and returns whether that worked. Only [`Socket::recv_several`] reports the segment
    /// sizes.
    pub(crate) fn enable_gro(&self) -> bool {
        setsockopt(&self.inner, UdpGroSegment, &true).is_ok()
    }

    /// Receives as many pending datagrams as fit into `buffers`, in one system call.
    pub(crate) fn recv_several(
        &self,
        kernel: &UdpSocketState,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let count = kernel.recv((&self.inner).into(), buffers, meta)?;
        for meta in &mut meta[..count] {
            meta.addr = canonical(meta.addr);
            if let Some(asked) = meta.dst_ip {
                self.set_source(meta.addr, Some(asked.to_canonical()));
            }
        }
        Ok(count)
    }

    /// Sends up to `MAX` datagrams in one call, and returns how many were sent. The setup cost grows with `MAX`.
    ///
    /// # Errors
    /// If the kernel refuses the first datagram.
    pub(crate) fn send_each<'d, const MAX: usize>(
        &self,
        mut datagrams: impl Iterator<Item = (&'d [u8], SocketAddr)>,
    ) -> io::Result<usize> {
        let Some((first, to)) = datagrams.next() else { return Ok(0) };
        let Some(second) = datagrams.next() else { return self.send(first, to).map(|()| 1) };
        let mut count = 0;
        let mut all = [(first, to), second].into_iter().chain(datagrams);
        let all: [_; MAX] = std::array::from_fn(|_| {
            let next = all.next();
            count += usize::from(next.is_some());
            let (bytes, to) = next.unwrap_or((first, to));
            (IoSlice::new(bytes), self.spelled(to).as_any())
        });
        let mut nothing: [_; MAX] = std::array::from_fn(|_| SendAncillaryBuffer::default());
        let mut each = all.iter().zip(&mut nothing);
        let mut messages: [_; MAX] = std::array::from_fn(|_| {
            let ((bytes, to), nothing) = each.next().expect("there are as many");
            MMsgHdr::new_with_addr(to, std::slice::from_ref(bytes), nothing)
        });
        self.with_sender(|sender| Ok(sendmmsg(sender, &mut messages[..count], SendFlags::empty())?))
    }

    /// Sends a GSO batch of datagrams of `segment` bytes each, of which the last may be shorter. The kernel accepts or
    /// refuses the batch as a whole.
    pub(crate) fn send_together(
        &self,
        kernel: &UdpSocketState,
        datagrams: &[u8],
        segment: usize,
        source: Option<IpAddr>,
        to: SocketAddr,
    ) -> io::Result<()> {
        let transmit = Transmit {
            destination: self.spelled(to),
            ecn: None,
            contents: datagrams,
            segment_size: Some(segment),
            src_ip: source,
        };
        self.with_sender(|sender| kernel.try_send(sender.into(), &transmit))
    }

    /// Maps an IPv4 address to IPv6 if the socket is dual-stack.
    fn spelled(&self, to: SocketAddr) -> SocketAddr {
        match to {
            SocketAddr::V4(v4) if self.mapped => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            other => other,
        }
    }
}

impl mio::event::Source for Socket {
    fn register(
        &mut self,
        registry: &mio::Registry,
        token: mio::Token,
        interests: mio::Interest,
    ) -> io::Result<()> {
        self.inner.register(registry, token, interests)
    }
    fn reregister(
        &mut self,
        registry: &mio::Registry,
        token: mio::Token,
        interests: mio::Interest,
    ) -> io::Result<()> {
        self.inner.reregister(registry, token, interests)
    }
    fn deregister(&mut self, registry: &mio::Registry) -> io::Result<()> {
        self.inner.deregister(registry)
    }
}

/// Probes the kernel's batching support on a temporary socket, because quinn-udp sets options that slow down every
/// receive.
pub(crate) fn kernel() -> Option<UdpSocketState> {
    let unbound = |domain| socket2::Socket::new(domain, Type::DGRAM, Some(Protocol::UDP));
    let socket = unbound(Domain::IPV4).or_else(|_| unbound(Domain::IPV6));
    UdpSocketState::new((&socket.ok()?).into()).ok()
}

/// A socket that is ready to be bound to `addr`.
fn open(addr: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }
    socket.set_nonblocking(true)?;
    enlarge(&socket);
    keep_whole(&socket, addr)?;
    Ok(socket)
}

/// Requests socket buffers of [`SOCKET_BUFFER`] bytes. Only a privileged process can exceed limits such as
/// `net.core.rmem_max`. Errors are ignored, because [`Socket::buffers`] reports the sizes that were granted.
fn enlarge(socket: &socket2::Socket) {
    if sockopt::set_socket_recv_buffer_size_force(socket, SOCKET_BUFFER).is_err() {
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    }
    if sockopt::set_socket_send_buffer_size_force(socket, SOCKET_BUFFER).is_err() {
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER);
    }
}

/// Disables IP fragmentation, since the links probe the path MTU themselves (RFC 8899, section 3). Ignores the kernel's
/// estimate, which forged ICMP messages can lower.
///
/// # Errors
/// If a socket option cannot be set.
pub fn keep_whole(socket: &socket2::Socket, addr: SocketAddr) -> io::Result<()> {
    if addr.is_ipv6() {
        sockopt::set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::PROBE)?;
    }
    // The IPv4 option also applies to a dual-stack socket's IPv4 traffic.
    Ok(sockopt::set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::PROBE)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    const NEEDS_IPV6: &str = "this test needs IPv4 and IPv6 on the loopback interface";

    #[test]
    fn dual_stack_socket_serves_both_families_with_canonical_addresses() {
        let both = Socket::bind(addr("[::]:0")).expect(NEEDS_IPV6);
        let port = both.local_addr().unwrap().port();
        for host in ["127.0.0.1", "[::1]"] {
            let other = std::net::UdpSocket::bind(addr(&format!("{host}:0"))).expect(NEEDS_IPV6);
            other.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            both.send(b"to you", other.local_addr().unwrap()).unwrap();
            let mut buf = [0; 16];
            let (len, from) = other.recv_from(&mut buf).unwrap();
            assert_eq!((&buf[..len], from.port()), (&b"to you"[..], port));
            // On loopback a datagram is in the receiver's queue when `send_to` returns.
            other.send_to(b"and back", from).unwrap();
            let (len, from) = both.recv(&mut buf).unwrap();
            assert_eq!((&buf[..len], from), (&b"and back"[..], other.local_addr().unwrap()));
        }
    }

    #[test]
    fn bound_sockets_disable_ip_fragmentation() {
        for host in ["127.0.0.1:0", "[::1]:0", "[::]:0"] {
            let socket = Socket::bind(addr(host)).expect(NEEDS_IPV6);
            let probes = sockopt::ip_mtu_discover(socket.inner.as_fd()).unwrap();
            assert_eq!(probes, Ipv4PathMtuDiscovery::PROBE, "{host}");
        }
    }

    #[test]
    fn spill_sockets_keep_the_port_exclusive_and_receive_nothing() {
        for host in ["127.0.0.1:0", "0.0.0.0:0", "[::]:0"] {
            let socket = crate::bind_with_fallback(addr(host), Socket::bind).unwrap();
            for spills in 1..=32 {
                let other = Socket::bind(addr("127.0.0.1:0")).unwrap();
                let mut results = [Err(io::ErrorKind::WouldBlock.into()), Ok(())].into_iter();
                socket.with_sender(|_| results.next().unwrap()).unwrap();
                assert_eq!(socket.spills(), spills);
                socket.send(b"out", other.local_addr().unwrap()).unwrap();
                let (_, from) = other.recv(&mut [0; 8]).unwrap();
                other.send(b"back", from).unwrap();
                assert_eq!(socket.recv(&mut [0; 8]).unwrap().0, 4, "{host}");
            }
            let second = Socket::bind(socket.local_addr().unwrap());
            assert_eq!(second.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        }
    }

    #[test]
    fn two_daemons_cannot_share_a_port() {
        let first = Socket::bind(addr("127.0.0.1:0")).unwrap();
        let second = Socket::bind(first.local_addr().unwrap());
        assert_eq!(second.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
