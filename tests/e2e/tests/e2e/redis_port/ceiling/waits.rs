//! Large commands wait for each other, and slow clients cost only themselves.

use std::io::BufRead as _;
use std::thread;

use haystack_e2e::poll;

use super::super::raw::{Raw, encode};
use super::in_containers;

fn has_evicted(redis: &mut Raw) -> bool {
    !redis.ask(&["INFO", "stats"]).contains("evicted_clients:0")
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn clients_that_stop_reading_long_replies_do_not_stop_other_commands() {
    let store = in_containers(1, 256, &[]);
    let redis = &mut store.raw(0);
    let element = "x".repeat(100_000);
    for _ in 0..32 {
        redis.call(&[&["RPUSH", "report"][..], &[element.as_str(); 10]].concat());
    }
    let page = "x".repeat(2_000_000);
    assert_eq!(redis.ask(&["SET", "page", &page]), "+OK");
    // Together, these replies exceed the memory that the records leave.
    let _stuck = [(); 6].map(|()| {
        let mut reader = store.raw(0);
        reader.send(&encode(&["LRANGE", "report", "0", "-1"]));
        let mut header = String::new();
        reader.0.read_line(&mut header).unwrap();
        assert_eq!(header, "*320\r\n");
        assert!(redis.call(&["MGET", "page"]).items[0].body == page);
        reader
    });
    assert_eq!(redis.ask(&["LTRIM", "report", "160", "-1"]), "+OK");
    assert!(has_evicted(redis));
    assert!(store.peak_mib(0) < 256, "{} MiB", store.peak_mib(0));
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn clients_that_stop_sending_long_requests_do_not_stop_other_commands() {
    let store = in_containers(1, 256, &[]);
    let request = encode(&["SET", "k", &"x".repeat(16 << 20)]);
    // Each send returns only once the daemon has admitted the request.
    let _stuck = [(); 5].map(|()| {
        let mut sender = store.raw(0);
        assert!(sender.send(&request[..request.len() - 3]));
        sender
    });
    let redis = &mut store.raw(0);
    redis.send(&request);
    assert_eq!(redis.next().unwrap().line, "+OK");
    assert!(store.peak_mib(0) < 256, "{} MiB", store.peak_mib(0));
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn commands_that_fit_alone_succeed_together_and_one_that_cannot_is_refused_at_its_header() {
    let store = in_containers(1, 256, &[]);
    let long = "x".repeat(16 << 20);
    let members: Vec<_> = (0..60_000).map(|member| member.to_string()).collect();
    thread::scope(|scope| {
        for at in 0..3 {
            let add = encode(&[&["SADD".to_owned(), format!("set{at}")][..], &members].concat());
            for (request, expected) in [(add, ":60000"), (encode(&["SET", &format!("k{at}"), &long]), "+OK")]
            {
                let mut redis = store.raw(0);
                scope.spawn(move || {
                    redis.send(&request);
                    assert_eq!(redis.next().unwrap().line, expected);
                });
            }
        }
    });
    let redis = &mut store.raw(0);
    // Until the node measures itself again, those commits count as passing records. Each of these writes makes it do so.
    for _ in 0..2 {
        assert_eq!(redis.ask(&["SET", "filler", &long[..1 << 20]]), "+OK");
    }
    redis.send(b"*1000002\r\n$4\r\nSADD\r\n$4\r\nhuge\r\n");
    let refusal = redis.next().unwrap().line;
    assert!(refusal.contains("MiB of memory") && refusal.contains("split it"), "{refusal}");
    redis.send(&b"$1\r\nx\r\n".repeat(1_000_000));
    assert_eq!(redis.ask(&["EXISTS", "huge"]), ":0");
    assert!(store.peak_mib(0) < 256, "{} MiB", store.peak_mib(0));
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn pipelines_that_are_never_read_cost_only_their_own_connections() {
    let store = in_containers(1, 256, &[]);
    let redis = &mut store.raw(0);
    let requests = encode(&["ECHO", &"x".repeat(10_000)]).repeat(100);
    // No connection reaches its own limit of 64 MiB before all of them exceed the daemon's memory.
    let mut senders: Vec<_> = (0..8).map(|_| store.raw(0)).collect();
    for round in 1..=50 {
        senders.retain_mut(|sender| sender.send(&requests));
        assert_eq!(redis.ask(&["INCR", "small"]), format!(":{round}"));
    }
    poll("an eviction", || has_evicted(redis).then_some(()));
    assert!(store.peak_mib(0) < 256, "{} MiB", store.peak_mib(0));
}
