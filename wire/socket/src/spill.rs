//! Keeps one destination from exhausting the send buffer for all others.
//!
//! Linux charges a datagram to its socket until it leaves the host. Datagrams for a dead host on the local subnet wait
//! for ARP or neighbor discovery, up to `unres_qlen_bytes` per host (arp(7)). At default settings two such hosts fill
//! the largest send buffer that an unprivileged process can get, and every send fails with `EAGAIN`.
//!
//! So a full buffer is never waited for. Sending moves to a *spill socket*: a new socket on the same address and port,
//! with an empty buffer. When that fills, it is replaced in turn; the kernel still delivers what a closed socket queued.
//! At most one spill socket is kept. Queued data stays bounded by each link's congestion window, by `unres_qlen_bytes`
//! per neighbor, and by the limit of the device's queue.

use std::io;
use std::net::SocketAddr;

use mio::net::UdpSocket;
use nix::libc::{BPF_K, BPF_RET, sock_filter, sock_fprog};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{AttachReusePortCbpf, ReusePort};

/// Binds `spill` to `addr`, the address of `primary`, which goes on receiving everything.
pub(crate) fn bind(spill: socket2::Socket, addr: SocketAddr, primary: &UdpSocket) -> io::Result<UdpSocket> {
    // A second daemon still cannot take the port: its primary socket binds without this option.
    setsockopt(primary, ReusePort, &true)?;
    spill.set_reuse_port(true)?;
    // The spill socket is never read but gets copies of broadcasts, so minimize its receive buffer.
    spill.set_recv_buffer_size(0)?;
    spill.bind(&addr.into())?;
    // Attach the BPF program `return 0`, which steers every datagram to the socket that was bound first (socket(7)). It
    // needs the `SO_REUSEPORT` group that binding the first spill socket creates. A datagram that arrives between that
    // first bind and the attach can therefore be lost.
    let mut program = [sock_filter { code: (BPF_RET | BPF_K) as u16, jt: 0, jf: 0, k: 0 }];
    setsockopt(primary, AttachReusePortCbpf, &sock_fprog { len: 1, filter: program.as_mut_ptr() })?;
    Ok(UdpSocket::from_std(spill.into()))
}
