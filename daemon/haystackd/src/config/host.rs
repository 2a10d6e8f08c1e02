//! What the configuration depends on besides its settings: DNS, routes, memory, cores and the state directory.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::path::Path;

use haystack_input::routes::{is_local, source_for};

use crate::{footprint, identity_file};

/// Queries about the host, which tests replace.
pub(crate) struct Host {
    /// Addresses of a name.
    pub(crate) lookup: fn(&str, u16) -> io::Result<Vec<SocketAddr>>,
    /// Whether an address is one of this host's.
    pub(crate) owns: fn(IpAddr) -> bool,
    /// The address from which this host sends to a peer.
    pub(crate) source_for: fn(SocketAddr) -> Option<IpAddr>,
    /// Bytes of memory that each of this many daemons may use.
    pub(crate) memory: fn(u64) -> u64,
    /// Whether a container or a cgroup limits that memory to less than the host's.
    pub(crate) is_confined: fn() -> bool,
    /// The number of cores that the process may use, within its affinity and the quota of its cgroup.
    pub(crate) cores: fn() -> u64,
    /// The host's name.
    pub(crate) name: fn() -> String,
    /// The members that the daemon with this state directory remembers, if it belongs to a cluster already.
    pub(crate) members: fn(&Path) -> Option<Vec<SocketAddr>>,
    /// Whether this state directory is that of a node in memory mode.
    pub(crate) is_in_memory_mode: fn(&Path) -> bool,
}

impl Host {
    pub(super) fn this() -> Self {
        Self {
            lookup: |name, port| (name, port).to_socket_addrs().map(Iterator::collect),
            owns: is_local,
            source_for,
            memory: footprint::share_of_memory,
            is_confined: footprint::is_confined,
            cores: || std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64),
            name: || rustix::system::uname().nodename().to_string_lossy().into_owned(),
            members: identity_file::members,
            is_in_memory_mode: identity_file::is_in_memory_mode,
        }
    }

    /// The address to advertise if the node's name resolves to `own`. Debian maps a host's name to 127.0.1.1, which
    /// remote `peers` cannot reach. In that case, use the listen address or the source address of the route to them.
    pub(super) fn facing(&self, own: SocketAddr, listen: SocketAddr, peers: &[SocketAddr]) -> SocketAddr {
        let mut remote = peers.iter().filter(|peer| !peer.ip().is_loopback());
        let ip = match listen.ip() {
            ip if ip.is_loopback() || !own.ip().is_loopback() => None,
            ip if ip.is_unspecified() => remote.find_map(|peer| (self.source_for)(*peer)),
            ip => Some(ip),
        };
        ip.map_or(own, |ip| SocketAddr::new(ip, own.port()))
    }

    /// The initial members that a daemon on this host may be, if it listens on all addresses.
    pub(super) fn own_founders(&self, listen: SocketAddr, founders: &[SocketAddr]) -> Vec<SocketAddr> {
        founders
            .iter()
            .copied()
            .filter(|addr| addr.port() == listen.port() && (self.owns)(addr.ip()))
            .collect()
    }

    /// The address of a daemon that listens on all addresses and is no initial member: the one from which it reaches its
    /// `peers`. Remote peers come first, since a loopback address would be useless to them.
    pub(super) fn routed(&self, listen: SocketAddr, peers: &[SocketAddr]) -> Option<SocketAddr> {
        let has_remote = peers.iter().any(|peer| !peer.ip().is_loopback());
        let mut targets = peers.iter().filter(|peer| peer.ip().is_loopback() != has_remote);
        targets.find_map(|peer| (self.source_for)(*peer)).map(|ip| SocketAddr::new(ip, listen.port()))
    }
}
