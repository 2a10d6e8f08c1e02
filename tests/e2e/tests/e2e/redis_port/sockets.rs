//! The addresses and the keepalives of clients' sockets.

use std::fs;
use std::net::{SocketAddr, TcpStream};

use haystack_e2e::metrics::get;
use haystack_e2e::process::TIMEOUT;
use haystack_e2e::{Cluster, poll, ports};
use serde_json::Value;

use super::raw::{Raw, ask, check, read};
use super::{Store, reserve_address};

const PASSWORD: &str = "a-password-for-this-test";

/// A connection that the daemon has accepted, and the client's own address.
fn connect(server: SocketAddr) -> (Raw, SocketAddr) {
    let stream = poll("a Redis port", || TcpStream::connect(server).ok());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let own = stream.local_addr().unwrap();
    let mut redis = Raw::new(stream);
    // Even a refusal shows that the daemon has the connection.
    redis.call(&["PING"]);
    (redis, own)
}

/// The seconds until the kernel probes a client, or `None` if no keepalive timer runs (proc_net(5)).
fn next_probe(server: SocketAddr, client: SocketAddr) -> Option<u64> {
    let table = fs::read_to_string("/proc/self/net/tcp").unwrap();
    let hex = |addr: SocketAddr| {
        let SocketAddr::V4(addr) = addr else { panic!("{addr} is not an IPv4 address") };
        format!("{:08X}:{:04X}", u32::from_ne_bytes(addr.ip().octets()), addr.port())
    };
    let ends = format!("{} {}", hex(server), hex(client));
    let timer = table.lines().find(|line| line.contains(&ends))?.split_whitespace().nth(5)?;
    Some(u64::from_str_radix(timer.strip_prefix("02:")?, 16).unwrap() / 100)
}

#[test]
fn keepalives_follow_the_config_its_reload_and_config_set() {
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, "resp_tcp_keepalive = '2h'").unwrap();
    let flags = ["--partitions=1", "--resp-threads=2", "--config", config.path().to_str().unwrap()];
    let store = Store::launch(1, &flags, |_| {});
    let server = store.ports[0];
    let clients = [connect(server), connect(server)];
    let await_probes = |seconds: u64| {
        let is_set = |client| next_probe(server, client).is_some_and(|it| it > seconds / 2 && it <= seconds);
        poll("the keepalive timers", || clients.iter().all(|(_, client)| is_set(*client)).then_some(()));
    };
    let reload = |text: &str, setting: &str, seconds: &str| {
        fs::write(&config, text).unwrap();
        store.cluster.signal("n1", "HUP");
        let value = || store.raw(0).call(&["CONFIG", "GET", setting]).items[1].body.clone();
        poll("the reload", || (value() == seconds).then_some(()));
    };
    await_probes(7200);
    // This is beyond what Linux accepts.
    check(&mut store.raw(0), "CONFIG SET tcp-keepalive 100000", "+OK");
    await_probes(32_767);

    // A reload that changes another key leaves the value of CONFIG SET.
    reload("resp_tcp_keepalive = '2h'\nresp_idle_timeout = '1d'", "timeout", "86400");
    check(&mut store.raw(0), "CONFIG GET tcp-keepalive", "*2 $13 tcp-keepalive $6 100000");
    assert!(!store.cluster.until_logged("n1", "config reloaded").contains("restart"));
    reload("resp_tcp_keepalive = 3000", "tcp-keepalive", "3000");
    await_probes(3000);

    check(&mut store.raw(0), "CONFIG SET tcp-keepalive 0", "+OK");
    poll("the timers to stop", || clients.iter().all(|it| next_probe(server, it.1).is_none()).then_some(()));
}

#[test]
fn config_set_timeout_closes_idle_connections_on_every_daemon_and_thread() {
    let store = Store::launch(2, &["--partitions=1", "--resp-threads=2"], |_| {});
    let mut clients = [0, 0, 1, 1].map(|daemon| connect(store.ports[daemon]));
    let other = format!(" addr={} ", clients[3].1);
    poll("the other daemon", || ask(&mut store.raw(0), "CLIENT LIST").contains(&other).then_some(()));
    check(&mut store.raw(0), "CONFIG SET timeout 1", "+OK");
    assert!(clients.iter_mut().all(|(redis, _)| redis.next().is_none()));
}

#[test]
fn an_ipv6_socket_shows_and_finds_ipv4_clients_by_their_ipv4_addresses() {
    let server = reserve_address();
    let mapped = |addr: SocketAddr| format!("[::ffff:{}]:{}", addr.ip(), addr.port());
    let mut cluster = Cluster::for_redis(1, &["--replicas=1", "--partitions=1"]);
    // The daemon takes this address for an exposed one.
    let password = tempfile::NamedTempFile::new().unwrap();
    fs::write(&password, PASSWORD).unwrap();
    cluster.add_flags("n1", &["--resp", &mapped(server), "--insecure-resp-without-tls=yes-i-know"]);
    cluster.add_flags("n1", &["--resp-password-file", password.path().to_str().unwrap()]);
    cluster.start_all();

    let log_in = || {
        let (mut redis, own) = connect(server);
        check(&mut redis, &format!("AUTH {PASSWORD}"), "+OK");
        (redis, own)
    };
    let (mut admin, _) = log_in();
    let (mut monitor, _) = log_in();
    check(&mut admin, "CONFIG SET slowlog-log-slower-than 0", "+OK");
    let (mut app, own) = log_in();
    check(&mut monitor, "MONITOR", "+OK");
    check(&mut app, "EXISTS k", ":0");
    let line = read(&mut monitor);
    assert!(line.contains(&format!("[0 {own}]")), "{line}");
    assert!(ask(&mut app, "CLIENT INFO").contains(&format!(" addr={own} laddr={server} ")));
    assert!(ask(&mut admin, "SLOWLOG GET -1").contains(&own.to_string()));
    check(&mut admin, &format!("CLIENT KILL ADDR {own} LADDR {server}"), ":1");
    let (_other, own) = log_in();
    check(&mut admin, &format!("CLIENT KILL {}", mapped(own)), "+OK");
}

#[test]
fn the_status_page_names_the_daemon_to_which_sentinel_sends_clients() {
    let sentinel = reserve_address();
    let page = ports::address();
    let _store = Store::launch(1, &["--partitions=1"], |cluster| {
        cluster.add_flags("n1", &["--resp-sentinel", &sentinel.to_string(), "--metrics", &page]);
    });
    poll("the primary", || {
        let page: Value = serde_json::from_str(&get(&page, "/page.json").1).ok()?;
        (page["sentinel_primary"] == "n1").then_some(())
    });
}
