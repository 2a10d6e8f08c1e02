//! Databases 1 to 15 are separate from each other and from database 0.

use super::raw;
use super::{Store, reserve_address};

#[test]
fn cluster_port_has_only_database_0() {
    let port = reserve_address();
    let store =
        Store::start_with(3, &[], |cluster| cluster.add_flags("n1", &["--resp-cluster", &port.to_string()]));
    let mut standalone = store.raw(0);
    let mut cluster = raw::open(port);
    assert_eq!(standalone.pipeline("SET a 0; SELECT 1; SET a 1"), "+OK; +OK; +OK");
    for command in ["SELECT 1", "MOVE a 2", "COPY a b DB 1", r#"EVAL "return redis.call('select', 1)" 0"#] {
        assert!(cluster.pipeline(command).contains("only database 0"), "{command}");
    }
    assert!(!cluster.pipeline("INFO keyspace").contains("db1"));
    assert!(cluster.pipeline("MULTI; FLUSHDB; EXEC").contains("send it by itself"));
    assert_eq!(cluster.pipeline("SELECT 0; DBSIZE; FLUSHALL; DBSIZE"), "+OK; :1; +OK; :0");
    assert_eq!(standalone.pipeline("GET a"), "$1 1");
}

#[test]
fn daemon_that_has_not_joined_yet_neither_refuses_databases_nor_misreads_collections() {
    // In memory mode, a restarted daemon knows nothing of its cluster.
    let mut store = Store::start(&["--durable=false"]);
    assert_eq!(store.raw(0).pipeline("RPUSH list a; SELECT 1; RPUSH list a b"), ":1; +OK; :2");
    store.cluster.kill("n1");
    ["n2", "n3"].iter().for_each(|name| store.cluster.signal(name, "STOP"));
    store.cluster.start("n1");
    let mut selecting = store.raw(0);
    selecting.send(b"SELECT 1\r\n");
    let cases =
        [("GET list", "-WRONGTYPE"), ("GETDEL list", "-WRONGTYPE"), ("LLEN list", ":1"), ("DBSIZE", ":1")];
    let clients = cases.map(|(command, _)| {
        let mut redis = store.raw(0);
        redis.send(format!("{command}\r\n").as_bytes());
        redis
    });
    ["n2", "n3"].iter().for_each(|name| store.cluster.signal(name, "CONT"));
    for ((command, expected), mut redis) in cases.into_iter().zip(clients) {
        let mut first = redis.next().map(|reply| reply.line);
        let reply = haystack_e2e::poll("the daemon to join", || {
            Some(first.take().unwrap_or_else(|| redis.pipeline(command)))
                .filter(|reply| !reply.starts_with("-TRYAGAIN"))
        });
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
    assert_eq!(selecting.next().unwrap().line, "+OK");
    assert_eq!(selecting.pipeline("LLEN list"), ":2");
}
