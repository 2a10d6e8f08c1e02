//! Which commands a cache counts as uses of its keys. Without `CLIENT NO-TOUCH`, the tables agree with Valkey 9.1.

use super::*;
use crate::scenario::{MILLIS, SECONDS};

const KEYS: &str = "SET v 1; SET {v}2 1; PFADD p a; PFCOUNT p; HSET h f 1; RPUSH l v; SADD s a; ZADD z 1 a; \
    XADD x 1-1 f v; XGROUP CREATE x g 0; MSET {a} 1 {b} 1 {c} 1 {d} 1";

const LOOKS: &str = "\
    exists v; exists h {a} {b}; type v; type h; ttl v; pttl h; expiretime v; pexpiretime h; object encoding v;
    object idletime v; object idletime h;
    object refcount h; memory usage v; memory usage z; scan 0 type hash; keys *; dbsize; randomkey";

const READS: &str = "\
    get v; mget {a} {b}; strlen v; getrange v 0 0; substr v 0 0; getbit v 0; bitcount v; bitpos v 1; bitfield_ro v get u8 0;
    haystack.token v 1; pfcount p; hexists h f; hget h f; hgetall h; hkeys h; hlen h; hmget h f; hrandfield h; hscan h 0;
    hstrlen h f; hvals h; lindex l 0; llen l; lpos l v; lrange l 0 -1; sort_ro z alpha; scard s; sdiff s; sinter s;
    sintercard 1 s; sismember s a; smembers s; smismember s a; srandmember s; sscan s 0; sunion s; zcard z; zcount z 0 1;
    zdiff 1 z; zinter 1 z; zintercard 1 z; zlexcount z - +; zmscore z a; zrandmember z; zrange z 0 1; zrangebylex z - +;
    zrangebyscore z 0 1; zrank z a; zrevrange z 0 1; zrevrangebylex z + -; zrevrangebyscore z 1 0; zrevrank z a; zscan z 0;
    zscore z a; zunion 1 z; xinfo stream x; xlen x; xpending x g; xrange x - +; xread streams x 0; xrevrange x + -;
    geodist z a a; geohash z a; geopos z a; georadius_ro z 0 0 1 m; georadiusbymember_ro z a 1 m;
    geosearch z frommember a byradius 1 m; lcs {a} {b}; httl h fields 1 f; hpttl h fields 1 f; hexpiretime h fields 1 f;
    hpexpiretime h fields 1 f";

/// These count even under `CLIENT NO-TOUCH`. The writes leave the cached key as it is.
const TOUCHES: &str = "\
    touch v; touch h {a} {b}; setnx v 2; persist v; getex v; sadd s a; hsetnx h f 2; srem s none; copy v {v}2";

fn listed(table: &str) -> impl Iterator<Item = &str> {
    table.split(';').map(str::trim)
}

fn start(settings: Settings) -> Store {
    let store = settings.start();
    check(&mut store.raw(0), &format!("{KEYS}; CONFIG SET maxmemory-policy allkeys-lru"), "+OK");
    store.until("the leaders to note reads", || uses(&store, &mut store.raw(0), "MGET {a} {b} {c} {d}") == 4);
    store
}

fn count(store: &Store) -> u64 {
    store.inspect(|world| world.stores().map(|it| it.stats().cache_uses).sum())
}

/// The uses that a pipeline causes, including those that are reported after its replies.
fn uses(store: &Store, redis: &mut Raw, commands: &str) -> u64 {
    let before = count(store);
    let replies = redis.pipeline(commands);
    assert!(!replies.contains("ERR"), "{commands}: {replies}");
    store.pass(20 * MILLIS);
    count(store) - before
}

/// The ways to run a command, beside others that use no key.
fn forms(command: &str) -> Vec<String> {
    let mut forms = vec![command.to_owned(), format!("GET none; {command}; TTL v")];
    if command != "randomkey" {
        forms.extend([
            format!("MULTI; {command}; EXEC"),
            format!("MULTI; DEL {{a}}none {{b}}none; {command}; EXEC"),
            format!("EVAL 'return redis.call(unpack(ARGV))' 2 v h {command}"),
        ]);
    }
    forms
}

#[test]
fn every_read_only_command_is_listed() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let commands = [LOOKS, READS, TOUCHES, "eval_ro; evalsha_ro; fcall_ro; haystack.changes; pfselftest"]
        .into_iter()
        .flat_map(listed);
    let names = Vec::from_iter(commands.filter_map(|command| command.split(' ').next()));
    let is_read = |name: &&str| redis.ask(&["COMMAND", "INFO", name]).contains("+readonly");
    let mut reads = Vec::from_iter(haystack_resp::command_names().filter(is_read));
    assert!(reads.contains(&"get"));
    reads.retain(|name| !names.contains(name));
    assert_eq!(reads, [""; 0]);
}

#[test]
#[ignore = "tests/run long"]
fn a_command_counts_the_same_however_it_is_sent() {
    let store = start(Settings::single(4));
    let redis = &mut store.raw(0);
    let mut wrong = Vec::new();
    for mode in ["ON", "OFF"] {
        check(redis, &format!("CLIENT NO-TOUCH {mode}"), "+OK");
        for (table, counts) in [(LOOKS, false), (READS, mode == "OFF"), (TOUCHES, true)] {
            let all = listed(table).flat_map(forms);
            wrong.extend(
                all.filter(|form| (uses(&store, redis, form) > 0) != counts).map(|form| (mode, form)),
            );
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn only_the_used_keys_of_a_request_count_on_every_daemon() {
    let store = start(Settings::default());
    for daemon in 0..3 {
        let redis = &mut store.raw(daemon);
        for (commands, expected) in [
            ("TYPE v; GET {v}2; TTL v", 1),
            ("TYPE {a}; GET {b}; EXISTS {c}; TTL {d}", 1),
            ("WATCH v h; MULTI; LLEN l; DEL none; EXEC", 1),
            ("MULTI; MGET {a} {b} {c} {d}; DEL none; EXEC", 4),
            ("MULTI; EXISTS {a} {b} {c} {d}; DEL none; EXEC", 0),
            ("MULTI; TYPE h; SORT_RO l BY nosort GET *; EXEC", 2),
            ("EVAL 'return 1' 1 v", 0),
            ("EVAL 'return redis.call(unpack(ARGV))' 2 v {v}2 GET v", 1),
            ("MULTI; GET v; CLIENT NO-TOUCH ON; HLEN h; LLEN l; EXEC", 1),
            ("EVAL 'return redis.call(unpack(ARGV))' 1 v GET v", 0),
            ("MULTI; GET v; SPOP {v}none; EXEC", 0),
        ] {
            assert_eq!(uses(&store, redis, commands), expected, "daemon {daemon}: {commands}");
        }
    }
}

#[test]
fn connections_that_share_a_read_keep_their_own_modes() {
    let store = start(Settings::single(4));
    let mut clients = [(); 3].map(|()| store.raw(0));
    clients[1..].iter_mut().for_each(|redis| check(redis, "CLIENT NO-TOUCH ON", "+OK"));
    let before = count(&store);
    clients.iter_mut().for_each(|redis| send(redis, "GET {a}; GET {b}"));
    clients.iter_mut().for_each(|redis| assert_eq!([read(redis), read(redis)], ["$1 1"; 2]));
    store.pass(SECONDS);
    assert_eq!(count(&store) - before, 2);
}

#[test]
fn the_bulk_lane_counts_like_any_other() {
    let store = start(Settings::single(4));
    let redis = &mut store.raw(0);
    for (command, expected) in [("EXISTS", 0), ("TOUCH", 1)] {
        let before = count(&store);
        check(redis, &format!("{command} v {}", each(20_000, "none#")), ":1");
        store.pass(SECONDS);
        assert_eq!(count(&store) - before, expected, "{command}");
    }
}

#[test]
fn no_touch_is_shown_as_a_flag_until_a_reset() {
    let store = start(Settings::single(1));
    let redis = &mut store.raw(0);
    assert!(ask(redis, "CLIENT NO-TOUCH on; CLIENT NO-TOUCH maybe; CLIENT INFO").contains(" flags=T "));
    assert!(ask(redis, "RESET; CLIENT INFO").contains(" flags=N "));
    assert_eq!(uses(&store, redis, "GET v"), 1);
}

#[test]
#[ignore = "tests/run long"]
fn a_key_that_is_only_inspected_is_evicted_while_one_that_is_read_stays() {
    let store = start(Settings { memory_limit: Some(2 << 20), ..Settings::single(1) });
    let redis = &mut store.raw(0);
    let value = "x".repeat(20_000);
    for n in 0..300 {
        check(redis, &format!("SET filler{n} {value}"), "+OK");
        check(redis, "TYPE v; MEMORY USAGE v; HLEN h", ":1");
    }
    check(redis, "EXISTS v", ":0");
}
