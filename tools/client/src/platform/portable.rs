//! The socket and clock for systems other than Linux. They use only calls that `std`, `mio`, `socket2` and `rustix`
//! offer on both Unix and Windows.
//!
//! Unlike on Linux, the system may fragment datagrams, a full send buffer drops them, and the clock may stop during
//! suspend.

use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use haystack_wire::address::canonical;
use haystack_wire::link::base_mtu;
use mio::net::UdpSocket;
use mio::{Interest, Registry, Token};
use rustix::io::Errno;
use socket2::{Domain, Protocol, Type};

/// Socket buffer sizes to try. Some systems refuse a size above their limit instead of reducing it.
const BUFFER_SIZES: [usize; 4] = [8 << 20, 2 << 20, 512 << 10, 128 << 10];

/// A non-blocking UDP socket.
pub(crate) struct Socket(UdpSocket);

impl Socket {
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_nonblocking(true)?;
        // If all sizes are refused, the default stays.
        let _ = BUFFER_SIZES.iter().any(|size| socket.set_recv_buffer_size(*size).is_ok());
        let _ = BUFFER_SIZES.iter().any(|size| socket.set_send_buffer_size(*size).is_ok());
        socket.bind(&addr.into())?;
        Ok(Self(UdpSocket::from_std(socket.into())))
    }

    pub(crate) fn recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.0.recv_from(buf).map(|(len, from)| (len, canonical(from)))
    }

    pub(crate) fn send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.0.send_to(datagram, to).map(|_| ())
    }
}

impl mio::event::Source for Socket {
    fn register(&mut self, registry: &Registry, token: Token, interests: Interest) -> io::Result<()> {
        self.0.register(registry, token, interests)
    }

    fn reregister(&mut self, registry: &Registry, token: Token, interests: Interest) -> io::Result<()> {
        self.0.reregister(registry, token, interests)
    }

    fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
        self.0.deregister(registry)
    }
}

/// Whether the system lacks the address family.
pub(crate) fn is_family_unsupported(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT))
}

/// Whether a datagram of `len` bytes failed in the normal course of path MTU discovery.
pub(crate) fn is_mtu_probe_failure(error: &io::Error, len: usize, to: SocketAddr) -> bool {
    Errno::from_io_error(error) == Some(Errno::MSGSIZE) && len > base_mtu(to)
}

/// What an operator should check after a failed send.
pub(crate) fn send_error_hint(_: &io::Error) -> &'static str {
    "check this host's firewall, addresses and routes"
}

/// Time since the first call.
#[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
pub(crate) fn monotonic_time() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}
