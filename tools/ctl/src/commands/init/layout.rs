//! The addresses and settings that distinguish the daemons of one host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use haystack_client::DEFAULT_PORT;
use haystack_wire::address::Address;
use haystack_wire::message::directory::FOUNDERS_LIMIT;

use super::files::{TLS, USERS};
use super::host::without_ports;
use crate::cli::Init;
use crate::failure::Failure;
use crate::instances::{MASTER_NAME, split};

/// The TCP ports of a host's first daemon.
pub(super) const RESP_PORT: u16 = 6379;
const RESP_CLUSTER_PORT: u16 = 7379;
pub(super) const RESP_SENTINEL_PORT: u16 = 26379;

/// The hosts' common port, or `None` if their ports differ.
pub(super) fn shared_port(hosts: &[String]) -> Option<u16> {
    let mut ports = hosts.iter().filter_map(|host| split(host)).map(|(_, port)| port);
    ports.next().filter(|first| ports.all(|port| port == *first))
}

/// The addresses of all initial members, if each host runs `count` daemons on consecutive ports.
pub(super) fn founders(hosts: &[String], count: u16) -> Result<Vec<String>, Failure> {
    let first = shared_port(hosts).ok_or_else(|| {
        Failure::usage(
            "with --instances, list each host once and with the same port, which its first daemon uses",
        )
    })?;
    let last = first.checked_add(count - 1).ok_or_else(|| {
        Failure::usage(format!(
            "{count} ports from {first} on exceed 65535: use a lower port, such as {DEFAULT_PORT}"
        ))
    })?;
    let hosts_max = FOUNDERS_LIMIT / usize::from(count);
    if hosts.len() > hosts_max {
        // Fewer than three hosts tolerate no failure.
        let alternative = if hosts_max < 3 {
            String::new()
        } else {
            format!(", or list {hosts_max} hosts and add the others with --join")
        };
        return Err(Failure::usage(format!(
            "a cluster starts with at most {FOUNDERS_LIMIT} daemons: lower --instances{alternative}"
        )));
    }
    let daemons = |host: Address| {
        (first..=last).map(move |port| match &host {
            Address::Name(name, _) => format!("{name}:{port}"),
            Address::Ip(addr) => {
                let mut addr = *addr;
                addr.set_port(port);
                addr.to_string()
            }
        })
    };
    Ok(hosts.iter().filter_map(|host| host.parse().ok()).flat_map(daemons).collect())
}

/// The config lines of `--replicas` and `--partitions`.
pub(super) fn bootstrap_settings(asked: &Init) -> String {
    let settings = [
        ("Replicas per partition", "replicas", asked.replicas),
        ("Number of partitions", "partitions", asked.partitions),
    ];
    let lines = |(what, key, count): (&str, &str, Option<u32>)| {
        Some(format!(
            "# {what} at bootstrap. It must be identical on all initial members.\n{key} = {}\n\n",
            count?
        ))
    };
    settings.into_iter().filter_map(lines).collect()
}

/// The address of the Redis ports, if they are for this host alone. Another name for clients shows that they are not.
pub(super) fn loopback_of(asked: &Init) -> Option<IpAddr> {
    let [host] = &without_ports(&asked.hosts)[..] else { return None };
    let ip = if host == "localhost" { Ipv4Addr::LOCALHOST.into() } else { host.parse::<IpAddr>().ok()? };
    (ip.is_loopback() && asked.announce.is_none() && asked.tls_name.is_empty()).then_some(ip)
}

/// The config lines of `--redis`. `index` counts from 0.
pub(super) fn redis_settings(asked: &Init, index: u16) -> String {
    let ip = loopback_of(asked).unwrap_or(Ipv6Addr::UNSPECIFIED.into());
    let [resp, cluster, sentinel] =
        [RESP_PORT, RESP_CLUSTER_PORT, RESP_SENTINEL_PORT].map(|port| SocketAddr::new(ip, port + index));
    let names =
        if asked.master_name.is_empty() { vec![MASTER_NAME.to_owned()] } else { asked.master_name.clone() };
    // A JSON list of strings without control characters is also valid TOML.
    let names = serde_json::Value::from(names);
    format!(
        "\n# Port for Redis clients, which must log in and use TLS.\n\
         resp = \"{resp}\"\n\
         resp_users = \"{USERS}\"\n\
         resp_tls_cert = \"{TLS}\"\n\
         resp_tls_key = \"{TLS}\"\n\n\
         # Port for Redis Cluster clients.\n\
         # resp_cluster = \"{cluster}\"\n\n\
         # Port for Sentinel clients, which it sends to a working daemon, and the master names that they use.\n\
         resp_sentinel = \"{sentinel}\"\n\
         resp_sentinel_names = {names}\n"
    )
}

/// The disabled Redis ports of a daemon that is alone on its host.
pub(super) fn single_redis_examples() -> String {
    format!(
        "\n# Port for Redis clients. Without `resp_users`, it gives every user of this host access to all data.\n\
         # resp = \"127.0.0.1:{RESP_PORT}\"\n\
         # Port for Sentinel clients, which it sends to a working daemon, and the master names that they use.\n\
         # resp_sentinel = \"127.0.0.1:{RESP_SENTINEL_PORT}\"\n\
         # resp_sentinel_names = [\"mymaster\"]\n"
    )
}

/// The config lines that only instances have. `index` counts from 0.
pub(super) fn instance_settings(index: u16, count: u16) -> String {
    let number = index + 1;
    format!(
        "\n# This is daemon {number} of {count} on its host. Unless they are set here, `host` is the hostname, `name` is\n\
         # HOST-{number}, and the daemon's memory is 1/{count} of the host's.\n\
         instance = \"{number}/{count}\"\n\
         state_dir = \"/var/lib/haystack@instance-{number}\"\n"
    )
}

/// The disabled Redis ports of an instance.
pub(super) fn instance_redis_examples(index: u16) -> String {
    let resp = RESP_PORT + index;
    let resp_cluster = RESP_CLUSTER_PORT + index;
    let resp_sentinel = RESP_SENTINEL_PORT + index;
    format!(
        "\n# Ports for Redis clients. Without `resp_users`, they give every user of this host access to all data.\n\
         # resp = \"127.0.0.1:{resp}\"\n\
         # resp_cluster = \"127.0.0.1:{resp_cluster}\"\n\
         # resp_sentinel = \"127.0.0.1:{resp_sentinel}\"\n\
         # resp_sentinel_names = [\"mymaster\"]\n"
    )
}
