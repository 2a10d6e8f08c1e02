//! The Redis port keeps its old behavior until the upgrade is finalized.

use std::net::SocketAddr;
use std::process::Stdio;

use haystack_e2e::ports;
use haystack_e2e::process::Process;
use haystack_wire::level::Level;

use super::*;
use crate::redis_port::raw::{self, Raw};

/// An ordinary key below feature level 4.
const RESERVED: &str = "{haystack.db01.fa}old";

/// Restarts a daemon with the new release and a Redis port.
fn upgrade(cluster: &mut Cluster, ctl: &Ctl, name: &str) -> Raw {
    let port: SocketAddr = ports::address().parse().unwrap();
    ctl.ok("rolling-check --wait");
    cluster.stop(name);
    cluster.use_haystackd(binary("haystackd"));
    cluster.add_flags(name, &["--resp", &port.to_string(), "--resp-threads=2"]);
    cluster.start(name);
    raw::open(port)
}

fn check_new_commands_are_refused(redis: &mut Raw) {
    for command in [
        "SELECT 1",
        "HSET h f v",
        "MOVE empty 1",
        "COPY empty b DB 1",
        r#"EVAL "return redis.call('lpush', 'l', 1)" 0"#,
        "PUBLISH c m",
        "SPUBLISH c m",
        "SUBSCRIBE c",
        "PSUBSCRIBE *",
        "SSUBSCRIBE c",
        "PUBSUB NUMPAT",
        "CONFIG SET notify-keyspace-events Ex",
        r#"EVAL "return redis.call('publish', 'c', 'm')" 0"#,
    ] {
        let reply = redis.pipeline(command);
        assert!(
            reply.starts_with("-ERR") && reply.contains("`haystackctl upgrade finalize`"),
            "{command}: {reply}"
        );
    }
}

/// Upgrades each daemon and calls `check` with a connection to it. Then finalizes the upgrade.
fn check_upgrade(from: &Release, check: impl Fn(&mut Raw)) {
    let mut cluster = Cluster::bootstrap_keyed(from.binary("haystackd"), 3, from.flags);
    let ctl = &Ctl::new(binary("haystackctl"), &cluster);
    ctl.run("load -", &format!("empty\t\n{RESERVED}\tv\n{{haystack.app}}old\tv\n"), 0);
    let mut clients = ["n1", "n2", "n3"].map(|name| {
        let mut redis = upgrade(&mut cluster, ctl, name);
        let first = poll("the daemon to join", || {
            Some(redis.pipeline("GET empty")).filter(|it| !it.starts_with("-TRYAGAIN"))
        });
        assert_eq!((&*first, &*redis.ask(&["GET", RESERVED])), ("$0", "$1 v"));
        ctl.ok("rolling-check --wait");
        check_new_commands_are_refused(&mut redis);
        check(&mut redis);
        redis
    });

    let refused = ctl.command("upgrade finalize").output().unwrap();
    let said = text(&refused.stderr);
    assert!(refused.status.code() == Some(3) && said.contains(RESERVED) && said.contains("Rename"), "{said}");
    ctl.ok(&format!("delete {RESERVED}"));
    assert_eq!(ctl.json("upgrade finalize")["level"], Level::LATEST.number());
    for redis in &mut clients {
        poll("the level to reach the daemon", || redis.pipeline("HSET h f v").starts_with(':').then_some(()));
        assert!(redis.pipeline("GET h").starts_with("-WRONGTYPE"));
        assert_eq!(redis.pipeline("GET {haystack.app}old; SELECT 1; GET empty"), "$1 v; +OK; $-1");
    }
    let [subscriber, publisher, _] = &mut clients;
    assert_eq!(subscriber.pipeline("SUBSCRIBE c"), "*3 $9 subscribe $1 c :1");
    assert!(publisher.pipeline("PUBLISH c m").starts_with(':'));
    assert_eq!(subscriber.next().unwrap().to_string(), "*3 $7 message $1 c $1 m");
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn get_and_set_work_throughout_an_upgrade_from_the_first_release() {
    check_upgrade(&FIRST, |redis| assert_eq!(redis.pipeline("SET a 1"), "+OK"));
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn string_commands_work_throughout_an_upgrade_from_the_second_release() {
    check_upgrade(&SECOND, |redis| {
        for key in ["a", "b", "c", "d"] {
            let commands =
                format!("SET {key} '' GET; GETSET {key} 1; TYPE {key}; APPEND {key} 2; GETDEL {key}");
            assert_eq!(redis.pipeline(&commands), "$-1; $0; +string; :2; $2 12");
            // An old leader does not understand the guard of an absent key.
            let replies = redis.pipeline(&format!("WATCH {key}; MULTI; INCR {key}; EXEC; DEL {key}"));
            assert_eq!(replies, "+OK; +OK; +QUEUED; *1 :1; :1");
        }
        // This transaction has the most operations that level 3 allows.
        let absent: String = (0..9_996).map(|key| format!(" {key}")).collect();
        let replies =
            redis.pipeline(&format!("SET a ''; SET b 1; MULTI; GETDEL a; DEL b{absent}; GET empty; EXEC"));
        assert!(replies.ends_with("*3 $0 :1 $0"), "{replies}");
        assert_eq!(redis.pipeline("DBSIZE; CONFIG GET databases"), ":3; *2 $9 databases $1 1");
        assert_eq!(
            raw::scan(|at| redis.call(&["SCAN", at, "TYPE", "string"])),
            ["empty", "{haystack.app}old", RESERVED]
        );
        assert_eq!(redis.ask(&["EVAL", "return redis.call('get', KEYS[1])", "1", RESERVED]), "$1 v");
    });
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn a_watch_shows_an_empty_string_on_daemons_that_cannot_tell_its_type() {
    let cluster = Cluster::bootstrap_keyed(SECOND.binary("haystackd"), 1, SECOND.flags);
    let ctl = Ctl::new(binary("haystackctl"), &cluster);
    let watch = Process::start(ctl.command("watch k").stdout(Stdio::piped()).stderr(Stdio::piped()));
    watch.logs_until("watching");
    for value in ["", "v"] {
        ctl.run("load -", &format!("k\t{value}\n"), 0);
        assert_eq!(watch.out.next(), format!("put\tk\t{value}").trim_end());
    }
}
