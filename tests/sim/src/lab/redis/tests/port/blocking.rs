//! Blocking commands and redelivery.

use super::*;

pub(super) fn with_redelivery(redelivery: Redelivery) -> Settings {
    Settings { redelivery, ..Settings::default() }
}

fn blocked_clients(redis: &mut Raw) -> usize {
    let info = ask(redis, "INFO clients");
    info.split_once("blocked_clients:").unwrap().1.split_once('\\').unwrap().0.parse().unwrap()
}

/// Opens a connection to the first daemon, and waits until these commands have blocked it.
pub(super) fn block(store: &Store, lines: &str) -> Raw {
    let mut redis = store.raw(0);
    let mut observer = store.raw(0);
    let before = blocked_clients(&mut observer);
    send(&mut redis, lines);
    store.until("a blocked client", || blocked_clients(&mut observer) == before + 1);
    redis
}

#[test]
#[ignore = "tests/run simulations"]
fn every_kind_of_write_on_any_daemon_wakes_a_blocked_client() {
    let store = Store::start();
    for mut writer in [store.raw(0), store.raw(1)] {
        for (command, writes, expected) in [
            ("BRPOP a b c d 0", "LPUSH c x", "*2 $1 c $1 x"),
            ("BLPOP a 0", "MULTI;LPUSH a x;DEL a;EXEC;MULTI;LPUSH a y;LPUSH a z;EXEC", "*2 $1 a $1 z"),
            ("BLPOP a b 0", "SET a text;RPUSH b x", "*2 $1 b $1 x"),
            ("BLPOP a 0", "SADD a member;RPUSH b x;RENAME b a", "*2 $1 a $1 x"),
            ("BLPOP a 0", "RPUSH {a}2 x;RENAME {a}2 a", "*2 $1 a $1 x"),
            ("BLPOP a 0", "SELECT 1;RPUSH a x;MOVE a 0;SELECT 0", "*2 $1 a $1 x"),
            ("BLPOP a 0", "EVAL \"redis.call('rpush', 'a', 'x')\" 0", "*2 $1 a $1 x"),
            ("BLMPOP 0 1 a LEFT COUNT 5", "RPUSH b 2 1;SORT b STORE a", "*2 $1 a *2 $1 1 $1 2"),
            ("BLMOVE a b LEFT RIGHT 0", "RPUSH a x y", "$1 x"),
            ("BRPOPLPUSH a b 0", "RPUSH a x y", "$1 y"),
            ("BZPOPMIN a 0", "ZADD a 1 x 2 y", "*3 $1 a $1 x $1 1"),
            ("BZPOPMAX a 0", "ZADD a 1 x 2 y", "*3 $1 a $1 y $1 2"),
            ("BZMPOP 0 2 a b MAX", "ZADD b 1 x", "*2 $1 b *1 *2 $1 x $1 1"),
            (
                "XREAD BLOCK 0 STREAMS a s 0 $",
                "SET a text;XADD s 2 f v",
                "*1 *2 $1 s *1 *2 $3 2-0 *2 $1 f $1 v",
            ),
            (
                "XREAD BLOCK 0 STREAMS a +",
                "MULTI;XADD a 2 f v;XDEL a 2;XADD a 3 f v;EXEC",
                "*1 *2 $1 a *1 *2 $3 3-0 *2 $1 f $1 v",
            ),
        ] {
            assert_eq!(ask(&mut writer, "DEL a b s;XADD s 1 old entry"), "$3 1-0");
            let mut client = block(&store, command);
            assert!(!ask(&mut writer, writes).starts_with('-'), "{writes}");
            assert_eq!(read(&mut client), expected, "{command}");
        }
    }
}

#[test]
fn clients_are_served_in_order_and_their_pipelines_continue() {
    let store = Store::start();
    let mut clients = [(); 4].map(|()| block(&store, "SELECT 2;BLPOP q 0;ECHO after"));
    clients.iter_mut().for_each(|client| assert_eq!(read(client), "+OK"));
    let [leaver, served @ ..] = &mut clients;
    leaver.0.get_ref().shutdown();
    assert!(leaver.next().is_none());
    assert_eq!(ask(&mut store.raw(0), "RPUSH q other;SELECT 2;RPUSH q 0 1 2;BLPOP q 0.01"), "*-1");
    for (at, client) in served.iter_mut().enumerate() {
        assert_eq!([read(client), read(client)], [&format!("*2 $1 q $1 {at}"), "$5 after"]);
    }
}

#[test]
fn wait_outlasts_the_timeouts_of_the_daemon_and_the_library() {
    let store = Store::start();
    assert_eq!(ask(&mut store.raw(0), "CLIENT SETINFO LIB-NAME go-redis;BLPOP q 3;LLEN q"), ":0");
}

#[test]
#[ignore = "tests/run simulations"]
fn elements_return_in_order_if_their_reply_was_never_written() {
    let store = with_redelivery(Redelivery::Off).start();
    let mut client = store.raw(0);
    let mut observer = store.raw(1);
    let large = "x".repeat(1 << 20);
    // The reply is too large for the sockets' buffers.
    assert_eq!(ask(&mut observer, "RPUSH q first second"), ":2");
    (3..=14).for_each(|len| assert_eq!(observer.ask(&["RPUSH", "q", &large]), format!(":{len}")));
    send(&mut client, "BLMPOP 0 1 q LEFT COUNT 14");
    store.poll("the pop", || (ask(&mut observer, "LLEN q") == ":0").then_some(()));
    drop(client);
    store.poll("the elements' return", || (ask(&mut observer, "LLEN q") == ":14").then_some(()));
    assert_eq!(ask(&mut observer, "LRANGE q 0 1"), "*2 $5 first $6 second");
}

#[test]
fn redelivery_requeues_only_what_no_later_command_has_confirmed() {
    let store = with_redelivery(Redelivery::On).start();
    let mut client = store.raw(0);
    let mut observer = store.raw(1);
    assert_eq!(ask(&mut observer, "RPUSH q 1 2 3 4;ZADD z 1.5 m;EXPIRE z 1000"), ":1");
    assert_eq!(ask(&mut client, "BRPOP q 0"), "*2 $1 q $1 4");
    assert_eq!(ask(&mut client, "BRPOP q 0;BRPOP q 0;BZPOPMIN z 0"), "*3 $1 z $1 m $3 1.5");
    assert_eq!([ask(&mut observer, "KEYS *"), ask(&mut observer, "DBSIZE")], ["*1 $1 q", ":1"]);
    drop(client);
    for (command, expected) in [("LRANGE q 0 -1", "*3 $1 1 $1 2 $1 3"), ("ZSCORE z m", "$3 1.5")] {
        store.poll(command, || (ask(&mut observer, command) == expected).then_some(()));
    }
    assert_ne!(ask(&mut observer, "TTL z"), ":-1");
}

#[test]
#[ignore = "tests/run simulations"]
fn redelivery_works_on_a_full_store() {
    let store = with_redelivery(Redelivery::On).small().start();
    let mut client = store.raw(0);
    let mut observer = store.raw(1);
    assert_eq!(ask(&mut observer, "RPUSH b 1 2"), ":2");
    for bytes in [256 << 10, 8 << 10, 256, 1] {
        while !observer.ask(&["RPUSH", "{b}ballast", &"x".repeat(bytes)]).starts_with("-OOM") {}
    }
    assert_eq!(ask(&mut client, "BLPOP a b 0"), "*2 $1 b $1 1");
    assert_eq!(ask(&mut observer, "BLPOP a b 0"), "*2 $1 b $1 2");
    drop(client);
    assert_eq!(ask(&mut observer, "BLPOP a b 0"), "*2 $1 b $1 1");
}
