//! Source addresses, address families and firewalls.

use haystack_launcher::{Cluster, Place, metrics, text};

use super::{bootstrap, isolated, stdout_of};
use crate::network::{CLIENTS, Network, batch, run};

/// Bootstraps a cluster on the `advertised` addresses, and checks a write and a read with each of `entries` as
/// `--connect`.
fn serves_at(advertised: &[&str], entries: &[&str]) {
    let cluster = bootstrap(advertised, &[]);
    // The value is long enough to be sent as a GSO batch.
    let value = "x".repeat(20_000);
    for entry in entries {
        cluster.order(&["put", entry, &value, "--connect", entry]);
        assert!(cluster.order(&["get", entry, "--connect", entry]).contains(&value));
    }
    assert!(!cluster.log("n1").contains("cannot send"), "{}", cluster.log("n1"));
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn hosts_with_two_ipv4_addresses_form_a_cluster_and_serve_at_both() {
    isolated(|| {
        Network::new(3);
        (1..=3)
            .for_each(|n| batch("ip", &format!("n{n}"), &format!("address add 10.77.1.{n}/16 dev eth0\n")));
        serves_at(
            &["10.77.1.1", "10.77.1.2", "10.77.1.3"],
            &["10.77.0.1", "10.77.1.1", "10.77.0.2,10.77.1.2"],
        );
    });
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn hosts_with_two_ipv6_addresses_form_a_cluster_and_serve_at_both() {
    isolated(|| {
        Network::new(3);
        for (host, n) in ["n1", "n2", "n3", CLIENTS].into_iter().zip(1..) {
            batch("ip", host, &format!("address add fd77::{n}/64 dev eth0 nodad\n"));
            // Mark the advertised address as deprecated, so that the kernel does not choose it as the default source.
            batch("ip", host, &format!("address add fd77::1:{n}/64 dev eth0 nodad preferred_lft 0\n"));
        }
        serves_at(&["[fd77::1:1]", "[fd77::1:2]", "[fd77::1:3]"], &["fd77::1", "fd77::1:1", "10.77.0.1"]);
    });
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn a_loopback_interface_with_a_small_mtu_carries_large_values() {
    isolated(|| {
        run("ip", &["link", "set", "lo", "up", "mtu", "1500"], "");
        let value = "x".repeat(100_000);
        for (ip, listen) in [("127.0.0.1", "127.0.0.1"), ("127.0.0.2", "[::]"), ("[::1]", "[::]")] {
            let place = Place { addr: format!("{ip}:7400"), listen: listen.to_owned(), within: Vec::new() };
            let cluster = Cluster::found_at(vec![place], &["--replicas=1"]);
            cluster.order(&["put", "k", &value]);
            assert!(cluster.order(&["get", "k"]).contains(&value));
        }
    });
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn daemon_metrics_and_client_work_without_ipv6() {
    isolated(|| {
        Network::new(1);
        let cluster = bootstrap(&["10.77.0.1"], &["NO_IPV6=1"]);
        assert!(cluster.log("n1").contains("0.0.0.0:7400"));
        assert_eq!(metrics::get("10.77.0.1:9742", "/healthz").0, 200);
        stdout_of(cluster.ctl_command(&["put", "k", "v", "--connect", "::1,10.77.0.1"]).env("NO_IPV6", "1"));
        let mut only_ipv6 = cluster.ctl_command(&["get", "k", "--connect", "::1", "--timeout", "1"]);
        let error = text(&only_ipv6.env("NO_IPV6", "1").output().unwrap().stderr);
        assert!(error.contains("IP version is not available"), "{error}");
    });
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces, iproute2 and nftables"]
fn daemon_and_client_report_sends_blocked_by_a_firewall() {
    isolated(|| {
        Network::new(1);
        let mut cluster = bootstrap(&["10.77.0.1"], &[]);
        let block = |host: &str| {
            let rules =
                "table ip test { chain output { type filter hook output priority 0; policy drop; }; }\n";
            run("nsenter", &[&format!("--net=/run/netns/{host}"), "nft", rules], "");
        };
        let names_it = |text: &str| text.contains("Operation not permitted") && text.contains("firewall");
        block("n1");
        while !names_it(&cluster.log("n1")) {
            cluster.ctl(&["get", "k", "--timeout", "1"]);
        }
        block(CLIENTS);
        for command in [&["put", "k", "v"][..], &["status"]] {
            let output = cluster.ctl(&[command, &["--timeout", "1"]].concat());
            assert!(names_it(&text(&output.stderr)) && output.status.code() == Some(5), "{output:?}");
        }
        cluster.stop("n1");
        assert_eq!(
            cluster.log("n1").matches("cannot send datagrams").count(),
            1,
            "warnings are rate limited"
        );
    });
}
