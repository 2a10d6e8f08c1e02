//! Databases 1 to 15 are separate from each other and from database 0.

use haystack_e2e::process::outcome;

use super::raw::Raw;
use super::{Store, reserve_address};

/// Starts a cluster with the unrestricted user `root`, and the user `web`, who has all rights on the prefix `web/`.
/// Returns a connection of each.
pub(super) fn start_with_users() -> (Store, [Raw; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users").display().to_string();
    let logins = [&["root"][..], &["web", "--prefix=web/"]].map(|user| {
        let (code, token, error) =
            outcome(&[&["user", "add", "--rights=read,write,admin", "--file", &file], user].concat());
        assert_eq!(code, 0, "{error}");
        format!("AUTH {} {}", user[0], token.trim())
    });
    let store = Store::start(&["--resp-users", &file]);
    let connections = logins.map(|login| {
        let mut redis = store.raw(0);
        assert_eq!(redis.pipeline(&login), "+OK");
        redis
    });
    (store, connections)
}

#[test]
#[ignore = "slow with unoptimized daemons"]
fn listings_cover_one_database_across_daemons_splits_and_restarts() {
    let mut store = Store::start(&["--durable=true"]);
    let mut clients = [0, 1, 2].map(|daemon| store.raw(daemon));
    // The names of database 0 sort both before and after the stored keys of the other databases.
    let names = |database| -> Vec<String> {
        ["a", "~"].iter().flat_map(|start| (10..60).map(move |n| format!("{start}{database}-{n}"))).collect()
    };
    for database in 0..16 {
        let pairs = names(database).join(" v ");
        assert_eq!(clients[0].pipeline(&format!("SELECT {database}; MSET {pairs} v")), "+OK; +OK");
    }
    assert!(clients[0].ask(&["SCRIPT", "LOAD", "return 1"]).starts_with("$40"));
    for database in [4, 0, 15] {
        for redis in &mut clients {
            assert_eq!(redis.pipeline(&format!("SELECT {database}; DBSIZE")), "+OK; :100");
        }
        let mut pages = 0;
        let found = Raw::scan(|cursor| {
            pages += 1;
            if (database, pages) == (4, 3) {
                store.cluster.order(&["split", "1", "--wait"]);
            }
            clients[pages % 3].call(&["SCAN", cursor])
        });
        assert_eq!(found, names(database));
        let random = [(); 20].map(|()| clients[0].call(&["RANDOMKEY"]).body);
        assert!(random.iter().all(|key| found.contains(key)) && random.iter().any(|key| *key != random[0]));
    }
    assert_eq!(
        clients[0].pipeline("FLUSHDB; RESET; FLUSHDB; DBSIZE; RANDOMKEY"),
        "+OK; +RESET; +OK; :0; $-1"
    );

    store.cluster.kill_all();
    store.cluster.start_all();
    let mut redis = store.raw(1);
    assert_eq!(redis.pipeline("SELECT 15; DBSIZE; SELECT 4; DBSIZE; FLUSHALL"), "+OK; :0; +OK; :100; +OK");
    let left = store.cluster.order(&["list", ""]);
    assert!(left.starts_with("{haystack}.script.") && left.lines().count() == 1, "{left}");
}

#[test]
fn prefixes_of_a_user_apply_in_every_database() {
    let (_store, [mut root, mut web]) = start_with_users();
    assert_eq!(root.pipeline("MSET web/a 0 b 0; SELECT 1; MSET web/c 1 d 1"), "+OK; +OK; +OK");
    assert_eq!(web.pipeline("SELECT 1; DBSIZE; KEYS *; RANDOMKEY"), "+OK; :1; *1 $5 web/c; $5 web/c");
    for command in ["GET d", "MOVE d 2", "COPY web/c b DB 0", "MEMORY USAGE d", "OBJECT ENCODING d"] {
        assert!(web.pipeline(command).starts_with("-NOPERM"), "{command}");
    }
    assert_eq!(web.pipeline("COPY web/c web/c DB 9; FLUSHALL"), ":1; +OK");
    assert_eq!(root.pipeline("KEYS *; SELECT 9; DBSIZE; SELECT 0; KEYS *"), "*1 $1 d; +OK; :0; +OK; *1 $1 b");
    assert_eq!(
        web.pipeline("SET web/e 1; MULTI; FLUSHALL; DBSIZE; EXEC"),
        "+OK; +OK; +QUEUED; +QUEUED; *2 +OK :0"
    );
    assert_eq!(root.pipeline("KEYS *; SELECT 1; KEYS *; SELECT 0"), "*1 $1 b; +OK; *1 $1 d; +OK");
    assert!(root.pipeline("GET {haystack.db01.fa}d").contains("reserved"));
    assert_eq!(root.pipeline("KEYS {haystack.db01.fa}*"), "*0");
    assert!(root.pipeline("SWAPDB 0 1").contains("use MOVE"));
}

#[test]
fn cluster_port_has_only_database_0() {
    let port = reserve_address();
    let store =
        Store::start_with(3, &[], |cluster| cluster.add_flags("n1", &["--resp-cluster", &port.to_string()]));
    let mut standalone = store.raw(0);
    let mut cluster = Raw::connect(port);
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
fn transaction_that_fails_keeps_the_selected_database() {
    let store = Store::start(&[]);
    let mut redis = store.raw(0);
    assert_eq!(redis.pipeline("SELECT 2; MULTI; SELECT 3"), "+OK; +OK; +QUEUED");
    assert_eq!(redis.ask(&["SETRANGE", "k", "100000000", "x"]), "+QUEUED");
    assert!(redis.pipeline("EXEC").starts_with("-ERR"));
    assert!(redis.pipeline("CLIENT INFO").contains(" db=2 "));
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
