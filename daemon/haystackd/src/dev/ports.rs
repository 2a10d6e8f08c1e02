//! The TCP ports of a local cluster.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use haystack_wire::address::DEFAULT_PORT;
use socket2::{Domain, Socket, Type};

use crate::cli::Dev;
use crate::config::{METRICS_PORT, resp};
use crate::error::Failure;

/// TCP ports, indexed by daemon. The Redis lists are empty if the cluster serves no Redis clients.
#[derive(Debug)]
pub(super) struct Ports {
    pub(super) standalone: Vec<SocketAddr>,
    pub(super) cluster: Vec<SocketAddr>,
    pub(super) metrics: Vec<SocketAddr>,
    _held: Vec<Socket>,
}

/// Binds consecutive ports, or free ones if `first` is 0.
fn reserve(flag: &'static str, first: u16, count: u16) -> Result<Vec<TcpListener>, Failure> {
    if first.checked_add(count - 1).is_none() {
        return Err(Failure::Usage(format!(
            "{flag} {first}: {count} consecutive ports would go beyond 65535"
        )));
    }
    let bind = |position| {
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, if first == 0 { 0 } else { first + position }));
        TcpListener::bind(addr).map_err(|source| match flag {
            METRICS_FLAG => Failure::Metrics { addr, source },
            key => Failure::Resp { key, addr, source },
        })
    };
    (0..count).map(bind).collect()
}

/// Binds a port so that the kernel does not assign it to another program while its daemon starts or restarts. The
/// daemon can still bind the port, since both sockets set `SO_REUSEADDR` and this one does not listen (socket(7)).
fn hold(addr: &SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&(*addr).into()).map(|()| socket)
}

const RESP_FLAG: &str = "--resp-port";
const CLUSTER_FLAG: &str = "--resp-cluster-port";
const METRICS_FLAG: &str = "--metrics-port";

impl Ports {
    /// Reserves the cluster's TCP ports. An explicitly requested port must be free. A default port that is in use, for
    /// example by a Redis server, is replaced by a free one. A cluster with a key gets Redis ports only on request,
    /// because they do not check the key.
    pub(super) fn of(options: &Dev, udp: &[SocketAddr]) -> Result<Self, Failure> {
        let count = udp.len() as u16;
        let is_default = udp[0].port() == DEFAULT_PORT;
        // Keep all listeners open, so that the ports differ. Bind requested ports first, since one may equal a default.
        let request = |flag, port: Option<u16>| port.map(|port| reserve(flag, port, count)).transpose();
        let standalone = request(RESP_FLAG, options.resp_port)?;
        let cluster = request(CLUSTER_FLAG, options.resp_cluster_port)?;
        let metrics = request(METRICS_FLAG, options.metrics_port)?;
        let has_redis = options.key_file.is_none() || standalone.is_some() || cluster.is_some();
        let or_default = |requested, flag, usual| match requested {
            Some(listeners) => Ok(listeners),
            None if flag != METRICS_FLAG && !has_redis => Ok(Vec::new()),
            None => {
                reserve(flag, if is_default { usual } else { 0 }, count).or_else(|_| reserve(flag, 0, count))
            }
        };
        let standalone = or_default(standalone, RESP_FLAG, resp::DEFAULT_PORT)?;
        let cluster = or_default(cluster, CLUSTER_FLAG, resp::DEFAULT_CLUSTER_PORT)?;
        let metrics = or_default(metrics, METRICS_FLAG, METRICS_PORT)?;
        let failure = || Failure::system("reserve a port");
        let addrs = |listeners: Vec<TcpListener>| {
            listeners.iter().map(TcpListener::local_addr).collect::<io::Result<Vec<_>>>().map_err(failure())
        };
        let standalone = addrs(standalone)?;
        let cluster = addrs(cluster)?;
        let metrics = addrs(metrics)?;
        let held = standalone.iter().chain(&cluster).chain(&metrics).map(hold);
        Ok(Self { _held: held.collect::<io::Result<_>>().map_err(failure())?, standalone, cluster, metrics })
    }

    /// Instructions for connecting to these ports.
    pub(super) fn advice(&self) -> String {
        let ports = |addrs: &[SocketAddr]| {
            addrs.iter().map(|addr| addr.port().to_string()).collect::<Vec<_>>().join(", ")
        };
        let redis = self.standalone.first().map(|first| {
            format!(
                "  redis-cli -p {} get greeting\nRedis clients can use any of the ports {}; Redis Cluster clients use {}.\n",
                first.port(),
                ports(&self.standalone),
                ports(&self.cluster)
            )
        });
        let others = match &self.metrics[1..] {
            [] => String::new(),
            others => format!(" (also on {})", ports(others)),
        };
        format!("{}Status page: http://{}/{others}\n", redis.unwrap_or_default(), self.metrics[0])
    }
}

#[cfg(test)]
mod tests {
    use structopt::StructOpt as _;

    use super::*;

    #[test]
    fn explicitly_requested_port_that_is_in_use_is_an_error() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port().to_string();
        for flag in [RESP_FLAG, CLUSTER_FLAG, METRICS_FLAG] {
            let refused =
                Ports::of(&Dev::from_iter(["dev", flag, &port]), &[(Ipv4Addr::LOCALHOST, 1).into()]);
            assert!(refused.unwrap_err().to_string().contains(&port), "{flag}");
        }
    }

    #[test]
    fn a_port_stays_bound_while_its_daemon_is_not_running() {
        let ports = Ports::of(&Dev::from_iter(["dev"]), &[(Ipv4Addr::LOCALHOST, 1).into()]).unwrap();
        for addr in [ports.standalone[0], ports.cluster[0], ports.metrics[0]] {
            drop(TcpListener::bind(addr).expect("a daemon can listen"));
            let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            assert_eq!(other.bind(&addr.into()).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        }
    }
}
