//! An error that Redis does not have fails its whole transaction or script, and is counted.

use super::*;

/// A cluster whose limit on values is cheap to reach.
fn start() -> Store {
    Settings { value_limit: 1 << 20, ..Settings::default() }.start()
}

#[test]
fn a_refused_script_fails_alone_in_its_pipeline_and_errors_of_redis_keep_earlier_writes() {
    let store = start();
    let [refused, mistyped] = ["'setbit', '{a}k', 100000000, 1", "'lpush', '{a}', 1"]
        .map(|call| format!("EVAL \"redis.call('incrby', '{{a}}', 10) redis.call({call})\" 0"));
    let commands = [&refused, "INCR {a}", &refused, &refused, "INCR {a}", &mistyped, "INCR {a}"];
    let mut redis = store.raw(0);
    send(&mut redis, &commands.join(";"));
    let codes = commands.map(|_| read(&mut redis).split(' ').take(1).collect::<String>());
    assert_eq!(codes, ["-ERR", ":1", "-ERR", "-ERR", ":2", "-WRONGTYPE", ":13"]);
    assert_eq!(store.refusals("value_size"), 3);
}

#[test]
fn a_script_may_probe_for_a_newer_command_but_has_no_effect_if_it_needs_one() {
    let store = start();
    let redis = &mut store.raw(0);
    let mut refusals = 0;
    for call in ["'bf.add', 'seen', 'token'", "'json.set', 'k', '.', 1"] {
        let script =
            format!("EVAL \"redis.call('incr', 'a') redis.call({call}) redis.call('rpush', 'b', 1)\" 0");
        for commands in [script.clone(), format!("MULTI;INCR c;{script};HSET d f v;EXEC")] {
            let reply = ask(redis, &commands);
            assert!(reply.starts_with("-ERR") || reply.starts_with("-EXECABORT"), "{commands}: {reply}");
            refusals += 1;
            assert_eq!(
                (&*ask(redis, "KEYS *"), store.refusals("unsupported")),
                ("*0", refusals),
                "{commands}"
            );
        }
        assert_eq!(ask(redis, &format!("EVAL \"return redis.pcall({call}).err and 7\" 0")), ":7");
    }
}

#[test]
fn a_transaction_does_not_run_unguarded_after_a_refused_watch() {
    check(&mut start().raw(0), &format!("WATCH k {}; MULTI; INCR k; EXEC", "x".repeat(70_000)), "*-1");
}

#[test]
fn a_request_beyond_the_limits_is_refused_before_it_has_arrived() {
    let store = start();
    for (start, limit) in
        [("*3000000\r\n", "arguments"), ("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$200000000\r\n", "bytes")]
    {
        let mut redis = store.raw(0);
        redis.send(start.as_bytes());
        let reply = read(&mut redis);
        assert!(reply.starts_with("-ERR the request is too large") && reply.contains(limit), "{reply}");
    }
    assert_eq!(store.refusals("request_size"), 2);
}
