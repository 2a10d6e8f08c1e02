//! Ordinary use of the Redis port through redis-rs, and together with `haystackctl`.

use haystack_e2e::text;
use redis::{Commands, Script};

use super::Store;

#[test]
fn redis_rs_works_over_resp2_and_resp3() {
    let store = Store::start(&[]);
    for protocol in ["resp2", "resp3"] {
        let client = redis::Client::open(format!("redis://{}/?protocol={protocol}", store.ports[0])).unwrap();
        let mut redis = client.get_connection().unwrap();
        let () = redis.flushall().unwrap();
        let () = redis.set_ex("a", b"\0\xff", 1000).unwrap();
        assert_eq!(redis.get("a"), Ok(b"\0\xff".to_vec()));
        assert!((900..=1000).contains(&redis.ttl("a").unwrap()));
        assert_eq!(redis.get("b"), Ok(None::<String>));

        let mut pipeline = redis::pipe();
        pipeline.set("b", 1).ignore().incr("b", 2).incr("c", 0.5).mget(&["b", "d"]);
        assert_eq!(pipeline.query(&mut redis), Ok((3, 0.5, (3, None::<i64>))));
        assert_eq!(pipeline.atomic().query(&mut redis), Ok((3, 1.0, (3, None::<i64>))));

        let script = Script::new("return redis.call('incrby', KEYS[1], ARGV[1])");
        assert_eq!(script.key("b").arg(4).invoke(&mut redis), Ok(7));
        assert_eq!(script.key("b").arg(4).invoke(&mut store.connect(1)), Ok(11));

        let mut keys: Vec<String> = redis.scan().unwrap().map(Result::unwrap).collect();
        keys.sort();
        assert_eq!(keys, ["a", "b", "c"]);
        assert_eq!((redis.pfadd("h", &[1, 2, 1]), redis.pfcount("h")), (Ok(true), Ok(2)));
        let refusal = redis::cmd("JSON.GET").arg("a").exec(&mut redis).unwrap_err().to_string();
        assert!(refusal.contains("does not support modules"), "{refusal}");
    }
}

#[test]
fn redis_port_and_haystackctl_see_the_same_keys() {
    let store = Store::start(&[]);
    let mut redis = store.raw(0);
    let ctl = |args: &[&str]| text(&store.cluster.ctl(args).stdout);
    assert_eq!(redis.ask(&["SET", "count", "41", "EX", "1000"]), "+OK");
    assert_eq!(ctl(&["incr", "count"]).trim(), "42");
    assert_ne!(ctl(&["ttl", "count"]).trim(), "none");
    ctl(&["persist", "count"]);
    assert_eq!(redis.ask(&["TTL", "count"]), ":-1");
    ctl(&["put", "greeting", "hello"]);
    assert_eq!(redis.ask(&["MGET", "count", "greeting"]), "*2 $2 42 $5 hello");
    assert_eq!(redis.ask(&["RENAME", "greeting", "renamed"]), "+OK");
    assert_eq!(ctl(&["get", "renamed"]).trim(), "hello");
}
