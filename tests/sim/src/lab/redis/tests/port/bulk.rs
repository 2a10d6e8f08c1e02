//! The bulk lane: large requests and replies, and their memory.

use super::*;
use crate::scenario::{MILLIS, SECONDS};

fn await_release(store: &Store) {
    store.until("the bulk lane's memory to be released", || store.metric(0, "bulk_bytes") == 0);
}

#[test]
#[ignore = "tests/run simulations"]
fn large_requests_and_replies_keep_their_place_in_a_pipeline() {
    for partitions in [1, 64] {
        let store = Settings::single(partitions).start();
        let redis = &mut store.raw(0);
        let long = "x".repeat(2 << 20);
        check(
            redis,
            &format!("SET k0 old; MSET {} k1 last; MGET k0 k1", each(5000, "k# #")),
            "*2 $1 0 $4 last",
        );
        let values = run(redis, &format!("MGET {}", each(9000, "k#"))).items;
        assert_eq!((values.len(), &*values[4999].body, &*values[5000].line), (9000, "4999", "$-1"));

        let commands =
            [&["SET", "long", &long][..], &["INCR", "n"], &["GET", "long"], &["INCR", "n"], &["ECHO", &long]];
        redis.send(&commands.map(encode).concat());
        let replies = commands.map(|_| redis.next().unwrap());
        assert_eq!(replies.each_ref().map(|it| &*it.line), ["+OK", ":1", "$2097152", ":2", "$2097152"]);
        assert!(replies[2].body == long && replies[4].body == long);

        // The connection parses `SELECT` and `PUBLISH`, and the bulk lane the other commands.
        let transaction = format!(
            "MULTI; SET a {long}; SELECT 1; SET a 1 EX x; INCR a; PUBLISH c m; SELECT 0; GET a; SELECT 1; EXEC"
        );
        let replies = run(redis, &transaction).items;
        let codes: Vec<_> = replies.iter().filter_map(|reply| reply.line.split(' ').next()).collect();
        assert_eq!(codes, ["+OK", "+OK", "-ERR", ":1", ":0", "+OK", "$2097152", "+OK"]);
        check(redis, "GET a", "$1 1");
        await_release(&store);
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_long_step_of_the_bulk_lane_fails_none_of_its_requests() {
    let store = Settings::default().start();
    let redis = &mut store.raw(0);
    let long = "x".repeat(2 << 20);
    check(redis, &format!("SET source {long}"), "+OK");
    // The step falls before, into and after the reading of the source and the commit of the copy.
    for (number, delay) in [0, 1, 2, 4, 8, 16].into_iter().enumerate() {
        let units = store.metric(0, "bulk_units");
        redis.send(&encode(&["COPY", "source", &format!("copy{number}")]));
        while store.metric(0, "bulk_units") == units {
            store.pass(MILLIS / 10);
        }
        store.pass(delay * MILLIS);
        store.with_gateway(0, |driver| driver.threads.prolong_step(4 * SECONDS));
        assert_eq!(redis.next().unwrap().line, ":1", "with a long step after {delay} ms");
        store.pass(4 * SECONDS);
    }
}

/// A transaction that loses its latch starts again, so one whose every evaluation takes this long would never end.
#[test]
#[ignore = "tests/run long"]
fn a_long_step_of_the_bulk_lane_costs_no_latch_that_nobody_contends() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    // The step falls before the latch, into the evaluation, and into the commit.
    for delay in (0..40).map(|count| count * MILLIS / 10) {
        send(redis, "MULTI; DBSIZE; INCR count; EXEC");
        store.pass(delay);
        store.with_gateway(0, |driver| driver.threads.prolong_step(6 * SECONDS));
        let replies = [(); 4].map(|()| redis.next().unwrap().line);
        assert_eq!(replies[3], "*2");
        store.pass(7 * SECONDS);
        let lost: u64 = store.inspect(|world| world.stores().map(|it| it.stats().turns_timed_out).sum());
        assert_eq!(lost, 0, "with a long step after {delay} ns");
    }
}

#[test]
fn blocked_clients_and_subscribers_get_long_values() {
    let store = Settings::single(4).start();
    let [mut writer, mut worker, mut subscriber] = [(); 3].map(|()| store.raw(0));
    let long = "x".repeat(3 << 20);
    subscriber.ask(&["SUBSCRIBE", "news"]);
    worker.send(&encode(&["BLPOP", "jobs", "0"]));
    store.until("a blocked client", || store.metric(0, "blocked_clients") == 1);
    check(&mut writer, &format!("RPUSH jobs {long}; PUBLISH news {long}; PUBLISH news short"), ":1");
    assert!(worker.next().unwrap().items[1].body == long);
    assert!(subscriber.next().unwrap().items[2].body == long);
    assert_eq!(subscriber.next().unwrap().items[2].body, "short");
}

#[test]
fn only_commands_on_data_may_have_more_than_65536_words() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let names = " get".repeat(65_536);
    let refusal = run(redis, &format!("COMMAND INFO{names}")).line;
    assert!(refusal.contains("the maximum for 'command' is 65536"), "{refusal}");
    check(redis, &format!("RPUSH get job; BLPOP{names} 0"), "*2 $3 get $3 job");
    await_release(&store);
}

#[test]
fn a_request_that_announces_its_excess_is_refused_without_reserving_memory() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    let len = 17 << 20;
    redis.send(format!("*4\r\n$5\r\nRPUSH\r\n$1\r\nk\r\n${len}\r\n").as_bytes());
    assert!(redis.next().unwrap().line.contains("value_limit"));
    redis.send(("x".repeat(len) + "\r\n$4\r\nlast\r\n").as_bytes());
    check(redis, "EXISTS k", ":0");

    let refusal = run(redis, "SADD set a; SRANDMEMBER set -2000001").line;
    assert!(refusal.contains("the maximum is 2000000"), "{refusal}");
    assert_eq!(store.metric(0, "bulk_units"), 0);
}

#[test]
#[ignore = "tests/run simulations"]
fn a_command_runs_to_its_end_after_its_client_closes_the_sending_side() {
    let store = Settings::single(64).start();
    let mut redis = store.raw(0);
    let line = format!("DEL {}", each(32_000, "k#"));
    check(&mut redis, "SET k1 1", "+OK");
    redis.send(&encode(&line.split_whitespace().collect::<Vec<_>>()));
    redis.0.get_ref().shutdown();
    assert_eq!(redis.next().unwrap().line, ":1");
}
