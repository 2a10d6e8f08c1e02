//! Advertised addresses that are out of date in DNS, resolve to loopback, or lie behind NAT.

use std::fs;

use haystack_launcher::{Cluster, Place, netns};

use super::{bootstrap, isolated};
use crate::network::{Network, batch, run};

const HOSTS: &str = "10.77.0.1 n1.test\n10.77.0.2 n2.test\n10.77.0.3 n3.test\n";
const HOSTS_FILE: &str = "/run/hosts";

/// Replaces DNS with [`HOSTS_FILE`] in this mount namespace.
fn use_hosts(hosts: &str) {
    for (file, target, contents) in
        [(HOSTS_FILE, "/etc/hosts", hosts), ("/run/nss", "/etc/nsswitch.conf", "hosts: files\n")]
    {
        fs::write(file, contents).unwrap();
        run("mount", &["--bind", file, target], "");
    }
}

fn join(cluster: &mut Cluster, host: &str, addr: &str) {
    let within = netns::within(host);
    cluster.join_at(host, Place { addr: addr.to_owned(), listen: "[::]".to_owned(), within });
}

fn until_published(cluster: &Cluster, addr: &str) {
    cluster.poll_json(&["status", "--connect", "10.77.0.1"], |status| {
        status["health"] == "ok" && status["nodes"].to_string().contains(addr)
    });
}

fn until_reported(cluster: &Cluster, entry: &str, node: &str) {
    let problem = format!("{node} runs, but does not answer at this advertised address");
    cluster.poll_json(&["status", "--connect", entry], |status| {
        status["problems"].to_string().contains(&problem)
    });
}

fn follows_late_dns(restarts: bool) {
    let mut network = Network::new(3);
    use_hosts(HOSTS);
    let mut cluster = bootstrap(&["n1.test", "n2.test", "n3.test"], &[]);
    if restarts {
        cluster.stop("n3");
    }
    network.move_address("n3");
    if restarts {
        cluster.start("n3");
    }
    for entry in ["10.77.0.1", "10.77.0.2", "10.77.1.3"] {
        until_reported(&cluster, entry, "n3 (10.77.0.3:7400)");
    }
    assert!(!cluster.ctl(&["rolling-check"]).status.success());
    fs::write(HOSTS_FILE, HOSTS.replace("10.77.0.3", "10.77.1.3")).unwrap();
    until_published(&cluster, "10.77.1.3:7400");
    cluster.order(&["rolling-check", "--wait", "--timeout", "60"]);
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn node_restarted_at_a_new_address_is_reported_unreachable_until_dns_updates() {
    isolated(|| follows_late_dns(true));
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn node_moved_while_running_is_reported_unreachable_until_dns_updates() {
    isolated(|| follows_late_dns(false));
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn wiped_initial_member_at_a_new_address_rejoins_once_dns_updates() {
    isolated(|| {
        let mut network = Network::new(3);
        use_hosts(HOSTS);
        let within = netns::within("n1");
        let place = Place { addr: "n1.test:7400".to_owned(), listen: "[::]".to_owned(), within };
        let mut cluster = Cluster::found_at(vec![place], &["--partitions=2", "--durable=true"]);
        join(&mut cluster, "n2", "10.77.0.2:7400");
        join(&mut cluster, "n3", "10.77.0.3:7400");
        cluster.order(&["rolling-check", "--wait", "--timeout", "60"]);
        cluster.order(&["put", "k", "v"]);
        cluster.kill("n1");
        cluster.lose_disk("n1");
        network.move_address("n1");

        // Like a pod, the host knows its new address before DNS does.
        let moved = HOSTS.replace("10.77.0.1", "10.77.1.1");
        fs::write("/run/moved", &moved).unwrap();
        let script = r#"mount --bind /run/moved /etc/hosts && exec "$0" "$@""#;
        cluster.wrap("n1", &["nsenter", "--net=/run/netns/n1", "unshare", "--mount", "sh", "-c", script]);
        cluster.start("n1");
        cluster.order(&["wait", "--ready", "--connect", "10.77.1.1", "--timeout", "60"]);
        fs::write(HOSTS_FILE, moved).unwrap();
        cluster.poll_json(&["get", "k", "--connect", "10.77.1.1"], |answer| answer["value"] == "v");
    });
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn joiner_whose_host_name_resolves_to_loopback_advertises_its_network_address() {
    isolated(|| {
        Network::new(3);
        use_hosts("127.0.1.1 n2 n3\n");
        let mut cluster = bootstrap(&["10.77.0.1"], &[]);
        for (host, addr) in [("n2", "10.77.0.2:7400"), ("n3", "10.77.0.3:7400")] {
            join(&mut cluster, host, host);
            until_published(&cluster, addr);
        }
    });
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces, iproute2 and nftables"]
fn node_behind_nat_is_reported_unreachable_until_its_address_is_forwarded() {
    isolated(|| {
        Network::new(2);
        let mut cluster = bootstrap(&["10.77.0.1"], &[]);
        batch("ip", "n1", "route add 10.88.0.2 via 10.77.0.2\n");
        join(&mut cluster, "n2", "10.88.0.2:7400");
        cluster.until_logged("n2", "cannot reach this node at its advertised address");
        until_reported(&cluster, "10.77.0.1", "n2 (10.88.0.2:7400)");
        let rules = "table ip nat {
            chain inbound { type nat hook prerouting priority -100; ip daddr 10.88.0.2 dnat to 10.77.0.2; }
            chain outbound { type nat hook postrouting priority 100; ip daddr 10.77.0.1 snat to 10.88.0.2; }
        }\n";
        run("nsenter", &["--net=/run/netns/n2", "nft", rules], "");
        until_published(&cluster, "10.88.0.2:7400");
    });
}
