//! Parsing and canonicalization of daemon addresses.

use core::fmt;
use core::str::FromStr;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};

/// The UDP port used when an address has none.
pub const DEFAULT_PORT: u16 = 7400;

/// A daemon address from a config file or command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// An IP address and port.
    Ip(SocketAddr),
    /// A host name to resolve, and a port.
    Name(String, u16),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(addr) => write!(f, "{addr}"),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl FromStr for Address {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(ip) = bare.parse::<IpAddr>() {
            return Ok(Self::Ip(canonical((ip, DEFAULT_PORT).into())));
        }
        let wrong = |why: &str| Err(format!("invalid address `{text}`: {why}"));
        if let Ok(addr) = text.parse::<SocketAddr>() {
            return if addr.port() == 0 {
                wrong("port 0 is not allowed")
            } else {
                Ok(Self::Ip(canonical(addr)))
            };
        }
        let (name, port) = match text.rsplit_once(':') {
            None => (text, DEFAULT_PORT),
            Some((name, port)) => match port.parse::<u16>() {
                Ok(port) if port > 0 => (name, port),
                _ => return wrong("the port must be 1 to 65535, as in `n1.example:7400`"),
            },
        };
        let legal = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        let numeric = name.chars().all(|c| c.is_ascii_digit() || c == '.');
        if name.is_empty() || name.len() > 253 || !name.chars().all(legal) || numeric {
            return wrong("use `n1.example:7400`, `10.0.0.1:7400` or `[fd00::1]:7400`");
        }
        Ok(Self::Name(name.to_owned(), port))
    }
}

/// Normalizes an address for comparison: unmaps IPv4-mapped addresses and clears the IPv6 flow label.
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V4(_) => addr,
        SocketAddr::V6(v6) => match v6.ip().to_ipv4_mapped() {
            Some(v4) => SocketAddr::new(IpAddr::V4(v4), v6.port()),
            None => SocketAddr::V6(SocketAddrV6::new(*v6.ip(), v6.port(), 0, v6.scope_id())),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ips_and_host_names_with_optional_port() {
        let ip = |text: &str| Ok(Address::Ip(text.parse().unwrap()));
        assert_eq!("10.0.0.1".parse(), ip("10.0.0.1:7400"));
        assert_eq!("fd00::1".parse(), ip("[fd00::1]:7400"));
        assert_eq!("[fd00::1]".parse(), ip("[fd00::1]:7400"));
        assert_eq!("[fd00::1]:1".parse(), ip("[fd00::1]:1"));
        assert_eq!("::ffff:10.0.0.1".parse(), ip("10.0.0.1:7400"));
        assert_eq!("a-1.example:9".parse(), Ok(Address::Name("a-1.example".into(), 9)));
        assert_eq!("a".parse(), Ok(Address::Name("a".into(), 7400)));
        for text in ["", ":7400", "a b", "10.0.0.256", "a:", "[::1", "a:-1", "user@host"] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }

    #[test]
    fn canonical_form_unmaps_ipv4_and_clears_the_flow_label() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert_eq!(canonical(addr("[::ffff:10.0.0.1]:7400")), addr("10.0.0.1:7400"));
        let labelled = SocketAddr::V6(SocketAddrV6::new("fe80::1".parse().unwrap(), 1, 77, 3));
        let plain = SocketAddr::V6(SocketAddrV6::new("fe80::1".parse().unwrap(), 1, 0, 3));
        assert_eq!(canonical(labelled), plain);
    }
}
