//! Commands run in their leader's daemon, exactly once.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;

use haystack_e2e::{metrics, poll, ports};

use super::Store;

#[test]
fn forwarded_commands_apply_once_and_succeed_while_their_executor_dies() {
    let address = ports::address();
    let mut store = Store::start_with(3, &[], |cluster| cluster.add_flags("n1", &["--metrics", &address]));
    let forwarded =
        || metrics::value(&metrics::get(&address, "/metrics").1, "haystack_resp_forwarded_total", "");
    // The comment makes the script too long to travel with each call.
    let script = format!("return redis.call('hincrby', KEYS[1], 'n', 1) --{}", "x".repeat(1000));
    let commands: [&[&str]; 2] = [&["HINCRBY", "hash", "n", "1"], &["EVAL", &script, "1", "hash"]];
    let answered = &AtomicU64::new(0);
    let stop = &AtomicBool::new(false);
    store.lead("hash", "n3");
    let mut counts: Vec<u64> = thread::scope(|scope| {
        let clients = [0, 1, 2, 3].map(|client| {
            let mut redis = store.raw(client % 2);
            scope.spawn(move || {
                let replies =
                    (0..100_000).take_while(|_| !stop.load(Relaxed)).map(|_| redis.ask(commands[client / 2]));
                replies
                    .inspect(|_| _ = answered.fetch_add(1, Relaxed))
                    .map(|reply| reply[1..].parse().expect(&reply))
                    .collect::<Vec<u64>>()
            })
        });
        poll("forwarded commands", || (forwarded() > 100.0).then_some(()));
        store.cluster.kill("n3");
        let before = answered.load(Relaxed);
        poll("replies from the next leader", || (answered.load(Relaxed) > before + 100).then_some(()));
        stop.store(true, Relaxed);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    counts.sort_unstable();
    assert!(counts.iter().copied().eq(1..=counts.len() as u64), "{counts:?}");
    assert_eq!(store.raw(0).ask(&["HINCRBY", "hash", "n", "0"]), format!(":{}", counts.len()));
}

#[test]
fn a_forwarded_transaction_keeps_its_database_protocol_and_local_replies() {
    let store = Store::start(&[]);
    for daemon in 0..3 {
        let mut redis = store.raw(daemon);
        redis.pipeline("HELLO 3; SELECT 2; DEL z; MULTI; ZADD z 1.5 a; PING; ZSCORE z a; LPUSH z a");
        assert!(redis.pipeline("EXEC").starts_with("*4 :1 +PONG ,1.5 -WRONGTYPE"));
        assert_eq!(redis.pipeline("EXISTS z; SELECT 0; EXISTS z"), ":1; +OK; :0");
    }
}
