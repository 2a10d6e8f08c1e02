//! The requests of many callers on one connection share commits, and behave as if each had waited for its reply.

use haystack_kit::Dice;

use super::*;
use crate::scenario::SECONDS;

/// What a caller may send. `#` stands for a key. Most entries may join a run, and the others must interrupt it.
const CALLS: [&str; 30] = [
    "INCR #",
    "GET #",
    "DEL #",
    "RPUSH # x",
    "PING",
    "ECHO e",
    "PING a b",
    "WAIT 0 0",
    "SELECT 0",
    "SELECT 1",
    "SELECT x",
    "MULTI; INCR #; INCR #; EXEC",
    "MULTI; SET # 5; SET # 6; EXEC",
    "MULTI; GET #; GET #; EXEC",
    "MULTI; LPOP #; BLPOP # 0; EXEC",
    "MULTI; INCR #; EXEC",
    "MULTI; PING; SET # 1 EX x; ECHO e; EXEC",
    "MULTI; DEL #; EVAL \"return redis.call('INCR', KEYS[1])\" 1 #; GET #; EXEC",
    "MULTI; INCR #; EVALSHA ffffffffffffffffffffffffffffffffffffffff 0; EXEC",
    "MULTI; INCR #; SELECT 1; INCR #; EXEC",
    "MULTI; INCR #; DBSIZE; EXEC",
    "MULTI; INCR #; NONSENSE; INCR #; EXEC",
    "MULTI; INCR #; MULTI; EXEC",
    "MULTI; INCR #; DISCARD",
    "MULTI; INCR #; SETRANGE # 400000000 x; EXEC",
    "MULTI; EXEC",
    "EXEC",
    "WATCH #; INCR #; MULTI; INCR #; EXEC",
    "WATCH #",
    "UNWATCH",
];

fn random_requests(dice: &mut Dice) -> Vec<String> {
    let mut requests = Vec::new();
    for _ in 0..60 {
        for request in dice.pick(&CALLS).unwrap().split("; ") {
            requests.push(request.replace('#', dice.pick(&TAGS).unwrap()));
        }
    }
    requests
}

/// The calls, rejections and failures of each command, without their times.
fn statistics(redis: &mut Raw) -> Vec<String> {
    let text = redis.call(&["INFO", "commandstats", "errorstats"]).body;
    text.split(['\\', ',']).filter(|field| !field.starts_with("usec")).map(str::to_owned).collect()
}

#[test]
#[ignore = "tests/run long"]
fn a_pipeline_has_the_replies_and_statistics_of_requests_that_wait() {
    for partitions in [1, 4] {
        let stores = [(); 2].map(|()| Settings { partitions, ..Settings::default() }.start());
        let mut dice = Dice::new(partitions.into(), "calls");
        for round in 0..9 {
            let [mut pipelined, mut stepwise] = stores.each_ref().map(|store| store.raw(round % 3));
            // Otherwise the daemon would take the second client for phpredis.
            for redis in [&mut pipelined, &mut stepwise] {
                check(redis, "CLIENT SETINFO LIB-NAME ioredis", "+OK");
            }
            let requests = random_requests(&mut dice);
            let bytes = (requests.join("\n") + "\n").into_bytes();
            for piece in bytes.chunks(dice.magnitude(20, 5000) as usize) {
                pipelined.send(piece);
                stores[0].pass(dice.magnitude(1000, 2_000_000));
            }
            for (at, request) in requests.iter().enumerate() {
                let earlier = &requests[at.saturating_sub(8)..at];
                assert_eq!(read(&mut pipelined), stepwise.pipeline(request), "{request} after {earlier:?}");
            }
            assert_eq!(statistics(&mut pipelined), statistics(&mut stepwise));
        }
    }
}

#[test]
fn transactions_and_the_writes_behind_passive_commands_share_log_entries() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let calls =
        ["MULTI; INCR k#; PEXPIRE k# 60000; EXEC", "INCR k#; PING", "SELECT 0; INCR k#", "INCR k#; WAIT 0 0"];
    for (daemon, call) in (0..3).flat_map(|daemon| calls.map(|call| (daemon, call))) {
        let redis = &mut store.raw(daemon);
        check(redis, "SET session open", "+OK");
        let requests = Vec::from_iter((0..48).map(|caller| call.replace('#', &caller.to_string())));
        let work = store.work(|| assert!(!redis.pipeline(&requests.join("; ")).contains('-')));
        assert!(work.entries <= 4, "{call} through daemon {daemon}: {work:?}");
    }
    check(&mut store.raw(0), "GET k47", "$2 12");
}

#[test]
fn a_transaction_of_a_pipeline_may_have_a_large_reply() {
    let store = Store::start();
    let redis = &mut store.raw(0);
    let value = "v".repeat(1 << 20);
    assert_eq!(redis.ask(&["SET", "long", &value]), "+OK");
    send(redis, &format!("INCR n;MULTI;INCR n;{}EXEC;PING;MULTI;INCR n;EXEC", "GET long;".repeat(8)));
    let replies = Vec::from_iter((0..16).map(|_| redis.next().unwrap()));
    assert_eq!(replies[11].items.len(), 9);
    assert!(replies[11].items[0].line == ":2" && replies[11].items[8].body == value);
    assert_eq!([12, 13, 14, 15].map(|at| replies[at].to_string()), ["+PONG", "+OK", "+QUEUED", "*1 :3"]);
}

#[test]
fn a_connection_that_is_killed_still_gets_the_replies_of_the_transactions_in_flight() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let mut redis = store.raw(0);
    let id = redis.ask(&["CLIENT", "ID"]);
    (0..3).for_each(|daemon| store.set_disk_slowness(daemon, 20));
    send(&mut redis, "INCR a;MULTI;INCR a;INCR a;EXEC;PING;MULTI;INCR a;EXEC");
    check(&mut store.raw(0), &format!("CLIENT KILL ID {}", &id[1..]), ":1");
    let replies = Vec::from_iter(std::iter::from_fn(|| redis.next()).map(|reply| reply.to_string()));
    let count = store.raw(0).ask(&["GET", "a"]);
    let has_run = replies.join(" ") == ":1 +OK +QUEUED +QUEUED *2 :2 :3 +PONG +OK +QUEUED *1 :4";
    assert!(if has_run { count == "$1 4" } else { count == "$-1" }, "{replies:?} and {count}");
}

#[test]
fn a_message_behind_another_command_counts_the_subscribers_of_other_daemons() {
    for (requests, replies) in [("PUBLISH c m", ":1"), ("MULTI; PUBLISH c m; EXEC", "+OK; +QUEUED; *1 :1")] {
        let store = Store::start();
        let mut subscriber = store.raw(1);
        subscriber.ask(&["SUBSCRIBE", "c"]);
        store.pass(SECONDS);
        assert_eq!(store.raw(0).pipeline(&format!("SET a 1; {requests}")), format!("+OK; {replies}"));
    }
}
