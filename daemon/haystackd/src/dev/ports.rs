//! The Redis ports of a local cluster.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use haystack_wire::address::DEFAULT_PORT;

use crate::cli::Dev;
use crate::config::resp;
use crate::error::Failure;

/// By daemon. Empty if the cluster serves no Redis clients.
#[derive(Debug, Default)]
pub(super) struct RedisPorts {
    pub(super) standalone: Vec<SocketAddr>,
    pub(super) cluster: Vec<SocketAddr>,
}

/// Binds consecutive ports, or free ones if `first` is 0.
fn reserve(first: u16, count: u16) -> Result<Vec<TcpListener>, Failure> {
    if first.checked_add(count - 1).is_none() {
        return Err(Failure::Usage(format!(
            "--resp-port {first}: {count} consecutive ports would go beyond 65535"
        )));
    }
    let bind = |position| {
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, if first == 0 { 0 } else { first + position }));
        TcpListener::bind(addr).map_err(|source| Failure::Resp { key: "--resp-port", addr, source })
    };
    (0..count).map(bind).collect()
}

impl RedisPorts {
    /// Only a port that was asked for must be free, since this host may run Redis too. The Redis port does not check the
    /// cluster key, so a cluster with a key has one only on request.
    pub(super) fn of(options: &Dev, udp: &[SocketAddr]) -> Result<Self, Failure> {
        if options.key_file.is_some() && options.resp_port.is_none() {
            return Ok(Self::default());
        }
        let (count, is_default) = (udp.len() as u16, udp[0].port() == DEFAULT_PORT);
        let preferred =
            |port, is_wanted| reserve(if is_wanted { port } else { 0 }, count).or_else(|_| reserve(0, count));
        let standalone = options
            .resp_port
            .map_or_else(|| preferred(resp::DEFAULT_PORT, is_default), |port| reserve(port, count))?;
        let cluster = preferred(resp::DEFAULT_CLUSTER_PORT, is_default)?;
        let addrs = |listeners: &[TcpListener]| {
            listeners
                .iter()
                .map(TcpListener::local_addr)
                .collect::<Result<_, _>>()
                .map_err(Failure::system("reserve a port"))
        };
        Ok(Self { standalone: addrs(&standalone)?, cluster: addrs(&cluster)? })
    }

    /// The lines that tell how to use them.
    pub(super) fn advice(&self) -> String {
        let Some(first) = self.standalone.first() else { return String::new() };
        let ports = |addrs: &[SocketAddr]| {
            addrs.iter().map(|addr| addr.port().to_string()).collect::<Vec<_>>().join(", ")
        };
        format!(
            "  redis-cli -p {} get greeting\nRedis clients can use any of the ports {}; Redis Cluster clients use {}.\n",
            first.port(),
            ports(&self.standalone),
            ports(&self.cluster)
        )
    }
}
