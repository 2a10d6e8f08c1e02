//! What the kernel charges for, and limits, beside resident memory.

use std::fs::{self, File};
use std::net::TcpStream;

use haystack_e2e::cgroup::Cgroup;
use haystack_e2e::{Cluster, binary, poll, process};

use super::super::raw::{self, encode};
use super::super::reserve_address;
use super::{MIB, NAMES, in_containers};

#[test]
fn a_daemon_disables_transparent_huge_pages() {
    let store = in_containers(1, 256, &[]);
    let status = fs::read_to_string(format!("/proc/{}/status", store.cluster.pid(NAMES[0]))).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}

/// The bytes that the server's end of a connection has yet to deliver.
fn send_queue(client: &TcpStream) -> u64 {
    let ends = [client.peer_addr(), client.local_addr()].map(|addr| format!(":{:04X}", addr.unwrap().port()));
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let queue = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let is_server = columns[1].ends_with(&ends[0]) && columns[2].ends_with(&ends[1]);
        is_server.then(|| u64::from_str_radix(&columns[4][..8], 16).unwrap())
    };
    table.lines().skip(1).find_map(queue).unwrap_or(0)
}

#[test]
fn the_kernel_holds_little_for_a_client_that_does_not_read() {
    let store = in_containers(1, 256, &[]);
    let redis = &mut store.raw(0);
    assert_eq!(redis.ask(&["SETRANGE", "page", "999999", "x"]), ":1000000");
    let mut stuck = store.raw(0);
    stuck.send(&encode(&["GET", "page"]).repeat(3));
    poll("a full socket", || (send_queue(stuck.0.get_ref()) >= 128 << 10).then_some(()));
    assert_eq!(redis.ask(&["STRLEN", "page"]), ":1000000");
    assert!(send_queue(stuck.0.get_ref()) < MIB / 2);
    (0..3).for_each(|_| assert_eq!(stuck.next().unwrap().line, "$1000000"));
}

#[test]
#[ignore = "tests/run e2e: needs the right to create mount namespaces"]
fn an_lxc_containers_size_reaches_a_daemon_whose_unit_hides_meminfo() {
    let dir = tempfile::tempdir().unwrap();
    let [meminfo, config] = ["meminfo", "config"].map(|name| dir.path().join(name));
    fs::write(&meminfo, "MemTotal:        1048576 kB\n").unwrap();
    fs::write(&config, "listen = '127.0.0.1:7400'\nfounders = ['127.0.0.1:7400']\nmemory_ceiling = 'auto'\n")
        .unwrap();
    let script = r#"mount -t proc -o subset=pid proc /proc && exec "$0" check-config "$1""#;
    let mut command = process::command("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(binary("haystackd")).arg(config);
    let output = command.stdin(File::open(meminfo).unwrap()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("memory_limit = \"496MiB\""), "{output:?}");
}

#[test]
#[ignore = "tests/run e2e: needs the right to create cgroups"]
fn a_limit_that_is_lowered_stops_growth_before_the_kernel_kills() {
    let cgroup = Cgroup::with_memory(None, 100, 1024 * MIB).unwrap();
    let addr = reserve_address();
    let mut cluster = Cluster::for_redis(1, &["--resp", &addr.to_string(), "--memory-ceiling", "auto"]);
    cluster.wrap(NAMES[0], &cgroup.wrapper().iter().map(String::as_str).collect::<Vec<_>>());
    cluster.start_all();
    let redis = &mut raw::open(addr);
    cgroup.limit_memory(200 * MIB).unwrap();
    cluster.until_logged(NAMES[0], "the memory of the host or container has changed");
    assert!(redis.ask(&["INFO", "memory"]).contains(&format!("total_system_memory:{}", 200 * MIB)));
    let value = "x".repeat(50_000);
    let set = |key: u32| redis.ask(&["SET", &key.to_string(), &value]);
    let refusal = (0..5000).map(set).find(|reply| reply != "+OK").unwrap();
    assert!(refusal.starts_with("-OOM"), "{refusal}");
    assert_eq!(cgroup.kills(), 0);
}
