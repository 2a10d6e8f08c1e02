//! Finds this host's names and addresses from its routes. No packet is sent, apart from DNS queries.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use haystack_client::DEFAULT_PORT;
use haystack_input::routes::{is_local, source_for};
use haystack_wire::address::Address;

use crate::failure::Failure;
use crate::instances;

/// This host, as seen from a cluster's members.
pub(super) struct Host {
    /// Its entry among the members, without the port.
    pub(super) entry: Option<String>,
    /// The addresses from which it reaches the members.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) hostname: String,
}

impl Host {
    pub(super) fn among(members: &[String]) -> Self {
        let hostname = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
        let mut entry = None;
        let mut namesakes = Vec::new();
        let mut addresses = Vec::new();
        for member in without_ports(members) {
            let targets = (member.as_str(), DEFAULT_PORT).to_socket_addrs();
            let targets: Vec<SocketAddr> = targets.into_iter().flatten().collect();
            let local = targets.iter().map(SocketAddr::ip).filter(|ip| is_local(*ip));
            let own: Vec<IpAddr> = local.collect();
            if !own.is_empty() {
                entry.get_or_insert(member);
            } else if targets.is_empty() && member.split('.').next() == hostname.split('.').next() {
                namesakes.push(member);
            }
            addresses.extend(own.into_iter().chain(targets.iter().filter_map(|to| source_for(*to))));
        }
        // DNS may learn a new host's name later.
        let entry = entry.or_else(|| namesakes.pop().filter(|_| namesakes.is_empty()));
        Self { entry, addresses, hostname }
    }

    /// Its entry or, if it joins later, the address that its daemon will find.
    pub(super) fn address(&self) -> Result<String, Failure> {
        self.entry.clone().or_else(|| self.addresses.first().map(IpAddr::to_string)).ok_or_else(|| {
            Failure::usage(
                "this host is none of the cluster's hosts, and has no route to any: check DNS and the network, or pass \
                 --announce with the name or address at which applications reach it",
            )
        })
    }
}

/// This host's entry among `members`, without the port. Behind NAT, that is the `announced` address.
pub(super) fn own_entry(members: &[String], announced: Option<&String>) -> Option<String> {
    let announced = without_ports(announced.cloned().as_slice()).pop();
    Host::among(members).entry.or_else(|| announced.filter(|name| without_ports(members).contains(name)))
}

/// The distinct names and IP addresses in a list of `HOST[:PORT]`.
pub(super) fn without_ports(members: &[String]) -> Vec<String> {
    let mut hosts = Vec::new();
    for (host, _) in members.iter().filter_map(|member| instances::split(member)) {
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

/// The local source address for traffic to `host`.
pub(super) fn own_address(host: &str) -> Result<IpAddr, Failure> {
    let (name, port) = match host.parse::<Address>() {
        Ok(Address::Name(name, port)) => (name, port),
        Ok(Address::Ip(addr)) => (addr.ip().to_string(), addr.port()),
        Err(problem) => return Err(Failure::usage(problem)),
    };
    let unreachable = |reason: String| Failure::usage(format!("cannot reach `{host}`: {reason}"));
    let mut targets =
        (name.as_str(), port).to_socket_addrs().map_err(|error| unreachable(error.to_string()))?;
    // All are tried, because this host may lack IPv4 or IPv6.
    targets.find_map(source_for).ok_or_else(|| unreachable("this host has no route to it".to_owned()))
}
