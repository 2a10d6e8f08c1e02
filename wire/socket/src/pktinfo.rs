//! `sendmmsg` with a source address (`IP_PKTINFO` in ip(7), `IPV6_PKTINFO` in RFC 3542).

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use mio::net::UdpSocket;
use nix::cmsg_space;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, MsgFlags, MultiHeaders, SockaddrIn, SockaddrIn6, SockaddrLike, sendmmsg,
};

use crate::socket::CALL;

thread_local! {
    // Reusable message headers. They are thread-local because they hold raw pointers, so a struct that owned them would
    // not be `Send`.
    static V4: RefCell<MultiHeaders<SockaddrIn>> = MultiHeaders::preallocate(CALL, Some(cmsg_space!(in_pktinfo))).into();
    static V6: RefCell<MultiHeaders<SockaddrIn6>> = MultiHeaders::preallocate(CALL, Some(cmsg_space!(in6_pktinfo))).into();
}

/// Sends up to [`CALL`] datagrams from `source`, to addresses of its family. Returns how many the kernel took.
pub(crate) fn send_from<'d>(
    socket: &UdpSocket,
    source: IpAddr,
    datagrams: impl Iterator<Item = (&'d [u8], SocketAddr)>,
) -> io::Result<usize> {
    match source {
        // A dual-stack socket accepts IPv4 addresses and control messages too.
        IpAddr::V4(ip) => {
            let ipi_spec_dst = in_addr { s_addr: u32::from_ne_bytes(ip.octets()) };
            let info = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ipi_addr: in_addr { s_addr: 0 } };
            let datagrams = datagrams.map(|(bytes, to)| match to {
                SocketAddr::V4(to) => (bytes, Some(to.into())),
                SocketAddr::V6(_) => (bytes, None),
            });
            V4.with_borrow_mut(|headers| {
                send(socket, headers, ControlMessage::Ipv4PacketInfo(&info), datagrams)
            })
        }
        IpAddr::V6(ip) => {
            let info = in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: in6_addr { s6_addr: ip.octets() } };
            let datagrams = datagrams.map(|(bytes, to)| match to {
                SocketAddr::V4(_) => (bytes, None),
                SocketAddr::V6(to) => (bytes, Some(to.into())),
            });
            V6.with_borrow_mut(|headers| {
                send(socket, headers, ControlMessage::Ipv6PacketInfo(&info), datagrams)
            })
        }
    }
}

fn send<'d, S: SockaddrLike + Copy>(
    socket: &UdpSocket,
    headers: &mut MultiHeaders<S>,
    info: ControlMessage<'_>,
    datagrams: impl Iterator<Item = (&'d [u8], Option<S>)>,
) -> io::Result<usize> {
    let mut slices = [[IoSlice::new(&[])]; CALL];
    let mut addrs = [None; CALL];
    let mut count = 0;
    for (bytes, to) in datagrams.take(CALL) {
        slices[count] = [IoSlice::new(bytes)];
        addrs[count] = to;
        count += 1;
    }
    let slices = &slices[..count];
    let addrs = &addrs[..count];
    Ok(sendmmsg(socket.as_raw_fd(), headers, slices, addrs, [info], MsgFlags::empty())?.count())
}
