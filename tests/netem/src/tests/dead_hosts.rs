//! Datagrams for dead hosts occupy the sender's socket buffer while they wait for ARP resolution. That must not block
//! traffic to live hosts.

use std::thread;
use std::time::Duration;

use haystack_client::{Connection, Operation};
use haystack_launcher::{Cluster, metrics, netns};

use super::{bootstrap, isolated, stdout_of};
use crate::network::{CLIENTS, Network, batch};

const IPS: [&str; 5] = ["10.77.0.1", "10.77.0.2", "10.77.0.3", "10.77.0.4", "10.77.0.5"];

/// Deletes the ARP entries of the `dead` hosts on `host`, so that datagrams to them queue up. ARP then keeps probing
/// for the whole test instead of giving up after 3 s, so a sender that blocks on the queue reliably fails the test.
fn await_arp(network: &Network, host: &str, dead: &[&str]) {
    batch("ip", host, "ntable change name arp_cache dev eth0 mcast_probes 1000\n");
    let forget: Vec<_> =
        dead.iter().map(|dead| format!("neigh del {} dev eth0\n", network.address(dead))).collect();
    batch("ip", host, &forget.concat());
}

/// Stops `host` from answering ARP. It can still send.
fn ignore_arp(host: &str) {
    let set = "echo 8 > /proc/sys/net/ipv4/conf/eth0/arp_ignore";
    stdout_of(netns::command(host, "sh").args(["-c", set]));
}

fn connect(cluster: &Cluster) -> Connection {
    Connection::connect(cluster.client().timeout(Duration::from_secs(30))).unwrap()
}

/// Writes to every partition and reads back.
fn assert_serves(connection: &mut Connection, len: usize) {
    for n in 0..16 {
        let key = format!("key{n}");
        let value = vec![n; len];
        connection.put(&key, &value).unwrap();
        assert!(connection.get(&key).unwrap().unwrap().value == value);
    }
}

/// Whether one of the first three daemons has found its send buffer full.
fn a_buffer_filled() -> bool {
    IPS[..3].iter().any(|ip| {
        let page = metrics::get(&format!("{ip}:9742"), "/metrics").1;
        let line = page.lines().find(|line| line.contains("send_blocked") && !line.starts_with('#'));
        !line.unwrap().ends_with(" 0")
    })
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn unplugged_clients_stall_neither_peers_nor_other_clients() {
    isolated(|| {
        let dead = ["n4", "n5", "n6", "n7", "n8", "n9"];
        let mut network = Network::new(9);
        let cluster = bootstrap(&IPS[..3], &[]);
        let mut live = connect(&cluster);
        live.put("large", vec![0; 20_000]).unwrap();
        let readers_on = |host: &str| {
            netns::enter(host).unwrap();
            let mut readers: Vec<_> = (0..32).map(|_| connect(&cluster)).collect();
            readers.iter_mut().for_each(|reader| assert!(reader.get("large").unwrap().is_some()));
            readers
        };
        let mut readers =
            thread::scope(|scope| dead.map(|host| scope.spawn(|| readers_on(host)).join().unwrap()));
        dead.into_iter().for_each(ignore_arp);
        ["n1", "n2", "n3"].into_iter().for_each(|host| await_arp(&network, host, &dead));
        for reader in readers.iter_mut().flatten() {
            reader.submit(Operation::get("large")).unwrap();
        }
        while !a_buffer_filled() {
            assert_serves(&mut live, 10);
        }
        dead.into_iter().for_each(|host| network.unplug(host));
        assert_serves(&mut live, 20_000);
        assert_serves(&mut connect(&cluster), 20_000);
        cluster.poll_json(&["status"], |status| status["health"] == "ok");
    });
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and iproute2"]
fn unplugged_daemons_stall_neither_their_peers_nor_a_client() {
    isolated(|| {
        let dead = ["n4", "n5"];
        let mut network = Network::new(5);
        let cluster = bootstrap(&IPS, &["SMALL_SEND_BUFFER=1"]);
        let mut client = connect(&cluster);
        assert_serves(&mut client, 100_000);
        dead.into_iter().for_each(|host| network.unplug(host));
        ["n1", "n2", "n3", CLIENTS].into_iter().for_each(|host| await_arp(&network, host, &dead));
        while !a_buffer_filled() {
            assert_serves(&mut client, 100_000);
        }
        assert_serves(&mut client, 100_000);
        // The handshakes for the dead addresses fill this client's buffer.
        let addrs =
            "10.77.0.4,10.77.0.5,10.77.0.4:7401,10.77.0.5:7401,10.77.0.4:7402,10.77.0.5:7402,10.77.0.1";
        let mut put = cluster.ctl_command(&["put", "k", "v", "--timeout", "30", "--connect", addrs]);
        stdout_of(put.env("SMALL_SEND_BUFFER", "1"));
    });
}
