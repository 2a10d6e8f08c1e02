//! Finds this host's IP addresses through its routes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Routes do not depend on the port, but `connect` needs one.
const ANY_PORT: u16 = 9;

/// Whether `ip` is a usable address of this host. Sends nothing.
///
/// With `ip_nonlocal_bind` any address can be bound, so this asks for a route from `ip` to itself. Unlike `getifaddrs`,
/// that covers local ranges such as 127.0.0.0/8 and needs no netlink socket, which the systemd units deny.
pub fn is_local(ip: IpAddr) -> bool {
    let source = || -> io::Result<IpAddr> {
        // With IPv4, `connect` fails if the bound address is not local. With IPv6 it succeeds, so let the kernel pick
        // the source instead: it picks `ip` only if `ip` is local (RFC 6724, section 5, rule 1).
        let bound = if ip.is_ipv4() { ip } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((bound, 0))?;
        socket.connect((ip, ANY_PORT))?;
        Ok(socket.local_addr()?.ip())
    };
    source().is_ok_and(|source| source == ip)
}

/// The address from which this host would send to `peer`. Sends nothing.
pub fn source_for(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).and_then(|()| socket.local_addr()).ok().map(|addr| addr.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_address_has_no_source() {
        // A link-local address without an interface is invalid on every host.
        let sources = ["[fe80::1]:7400", "127.0.0.1:7400"].map(|peer| source_for(peer.parse().unwrap()));
        assert_eq!(sources, [None, Some(Ipv4Addr::LOCALHOST.into())]);
    }
}
