//! More connections than Redis allows by default fit beside records that are near their limit.

use haystack_e2e::poll;
use rustix::process::{Resource, getrlimit};

use super::super::raw::{Frame, Raw, check, send};
use super::{MIB, in_containers};

const CLIENTS: usize = 15_000;
const CEILING_MIB: u64 = 576;
/// The default `memory_limit` for that ceiling is 272 MiB.
const RECORDS_MIB: u64 = 250;
/// The kernel's memory for the sockets, which is not resident in the daemon but counts for its container.
const SOCKETS_MIB: u64 = CLIENTS as u64 * 4096 / MIB;

/// Sends each client's commands, in which `#` stands for its number, before any reply is read.
fn send_all(clients: &mut [Raw], commands: &str) {
    for (number, redis) in clients.iter_mut().enumerate() {
        send(redis, &commands.replace('#', &number.to_string()));
    }
}

/// A reply without the lengths of its strings and arrays.
fn words(reply: &Frame) -> String {
    match reply.line.as_bytes()[0] {
        b'*' => Vec::from_iter(reply.items.iter().map(words)).join(" "),
        b'$' => reply.body.clone(),
        _ => reply.line.clone(),
    }
}

#[track_caller]
fn expect_all(clients: &mut [Raw], reply: &str) {
    for (number, redis) in clients.iter_mut().enumerate() {
        assert_eq!(words(&redis.next().unwrap()), reply.replace('#', &number.to_string()));
    }
}

#[test]
#[ignore = "tests/run e2e: needs a hard limit of 16,000 open files"]
fn one_daemon_serves_fifteen_thousand_connections() {
    let files = getrlimit(Resource::Nofile).maximum;
    assert!(files.is_none_or(|files| files >= 16_000), "this test needs `ulimit -Hn` of 16000");
    let store = in_containers(1, CEILING_MIB, &[]);
    let admin = &mut store.raw(0);
    for key in 0..RECORDS_MIB {
        check(admin, &format!("SETRANGE page{key} {} x", MIB - 1), &format!(":{MIB}"));
    }
    let without_clients = store.peak_mib(0);
    let open = |_| {
        let mut redis = store.raw(0);
        check(&mut redis, "PING", "+PONG");
        redis
    };
    let clients = &mut Vec::from_iter((0..CLIENTS).map(open));

    send_all(clients, "SET key# value#;GET key#");
    expect_all(clients, "+OK");
    expect_all(clients, "value#");

    send_all(clients, "BLPOP queue# 0");
    let blocked = format!("blocked_clients:{CLIENTS}");
    poll("all clients to block", || admin.ask(&["INFO", "clients"]).contains(&blocked).then_some(()));
    assert_eq!(admin.call(&["CLIENT", "LIST"]).body.matches(" flags=b ").count(), CLIENTS);
    for first in (0..CLIENTS).step_by(500) {
        let pushes = Vec::from_iter((first..first + 500).map(|n| format!("RPUSH queue{n} job{n}")));
        check(admin, &pushes.join(";"), ":1");
    }
    expect_all(clients, "queue# job#");

    send_all(clients, "SUBSCRIBE news");
    expect_all(clients, "subscribe news :1");
    check(admin, "PUBLISH news hello", &format!(":{CLIENTS}"));
    expect_all(clients, "message news hello");

    let stats = admin.ask(&["INFO", "stats"]);
    assert!(stats.contains("rejected_connections:0") && stats.contains("evicted_clients:0"), "{stats}");
    let peak = store.peak_mib(0);
    println!("peak resident memory: {without_clients} MiB without the clients, {peak} MiB with them");
    assert!(peak + SOCKETS_MIB < CEILING_MIB, "{peak} MiB");
}
