//! The accounts that own this host's UDP sockets, from the kernel's tables (proc_net(5)).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::{fs, io};

/// Unlike `/proc/net` and netlink, these are available under the systemd units' restrictions.
const IPV4_TABLE: &str = "/proc/self/net/udp";
const IPV6_TABLE: &str = "/proc/self/net/udp6";

/// Who may have sent a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// Root or the daemon's account, both of which can read the state directory anyway.
    Trusted,
    /// The account with this ID.
    Other(u32),
    /// No socket has the address.
    Unknown,
}

/// The address and the owner of each socket, by port.
#[derive(Default)]
pub(super) struct Owners(BTreeMap<u16, Vec<(IpAddr, Owner)>>);

impl Owners {
    pub(super) fn read() -> io::Result<Self> {
        let ipv6 = match fs::read_to_string(IPV6_TABLE) {
            // IPv6 is disabled.
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        Ok(Self::parse(&(fs::read_to_string(IPV4_TABLE)? + &ipv6), rustix::process::geteuid().as_raw()))
    }

    fn parse(tables: &str, own_uid: u32) -> Self {
        let mut owners = Self::default();
        for (addr, uid) in tables.lines().filter_map(parse_line) {
            let owner = if uid == 0 || uid == own_uid { Owner::Trusted } else { Owner::Other(uid) };
            owners.0.entry(addr.port()).or_default().push((addr.ip(), owner));
        }
        owners
    }

    /// Several sockets can share an address, which is trusted only if all of them are.
    pub(super) fn of(&self, addr: SocketAddr) -> Owner {
        let sockets = self.0.get(&addr.port()).into_iter().flatten();
        let could_send = sockets.filter(|(ip, _)| *ip == addr.ip() || ip.is_unspecified());
        could_send
            .map(|(_, owner)| *owner)
            .max_by_key(|owner| *owner != Owner::Trusted)
            .unwrap_or(Owner::Unknown)
    }
}

/// The local address and the user ID in a line. The kernel prints an address as 32-bit words in the host's byte order.
fn parse_line(line: &str) -> Option<(SocketAddr, u32)> {
    let mut fields = line.split_whitespace();
    let (words, port) = fields.nth(1)?.split_once(':')?;
    let uid = fields.nth(5)?.parse().ok()?;
    let word = |at| Some(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..words.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), uid))
}

/// Checks that the kernel reports the owners of sockets, which some sandboxes do not.
pub(crate) fn probe() -> io::Result<()> {
    let _socket = UdpSocket::bind("0.0.0.0:0")?;
    if Owners::read()?.0.is_empty() {
        Err(io::Error::other(format!("{IPV4_TABLE} lists no sockets")))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_trusted_only_if_every_socket_that_could_have_it_is() {
        let loopback = format!("{:08X}", u32::from_ne_bytes([127, 0, 0, 1]));
        let mapped = format!("{:016}{:08X}{loopback}", 0, u32::from_ne_bytes([0, 0, 0xff, 0xff]));
        let any = "0".repeat(32);
        let sockets = [(&loopback, 1, 0), (&any, 2, 7), (&mapped, 3, 8), (&loopback, 4, 8), (&any, 4, 0)];
        let line =
            |(ip, port, uid)| format!("9: {ip}:{port:04X} 00000000:0000 07 0:0 00:0 0 {uid} 0 123 2 0 0\n");
        let owners = Owners::parse(&format!("sl local_address\n{}", sockets.map(line).concat()), 7);
        let of = |addr: &str| owners.of(addr.parse().unwrap());
        assert_eq!(["127.0.0.1:1", "127.0.0.1:2", "[::1]:2"].map(of), [Owner::Trusted; 3]);
        assert_eq!(["127.0.0.1:3", "127.0.0.1:4"].map(of), [Owner::Other(8); 2]);
        assert_eq!(["127.0.0.2:1", "127.0.0.1:5"].map(of), [Owner::Unknown; 2]);
    }
}
