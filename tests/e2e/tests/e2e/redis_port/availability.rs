//! The replies that Redis clients get while daemons are killed, paused and stopped.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use haystack_e2e::linear::{self, Action, Answer, Operation};
use haystack_e2e::poll;
use redis::{Commands, Connection};
use rustix::fs::{CWD, Mode, mkfifoat};

use super::raw::encode;
use super::{NAMES, Store, TAGS};

/// A client's operations on one partition.
#[derive(Default)]
struct Seen {
    counts: Vec<u64>,
    history: Vec<Operation>,
    longest: Duration,
}

/// Increments a counter, and reads or writes a register, until `stop`.
fn work(mut redis: Connection, client: u64, start: Instant, rounds: &AtomicU64, stop: &AtomicBool) -> Seen {
    let tag = TAGS[client as usize % 4];
    let mut seen = Seen::default();
    let counter = format!("{tag}counter");
    let register = format!("{tag}register");
    while !stop.load(Relaxed) {
        let round = rounds.fetch_add(1, Relaxed);
        let first = start.elapsed();
        seen.counts.push(redis.incr(&counter, 1).unwrap());
        let begun = start.elapsed();
        let value = round << 8 | client;
        let (action, answer) = if round.is_multiple_of(3) {
            (Action::Put(value), redis.set(&register, value).map(|()| Answer::Written))
        } else {
            (Action::Get, redis.get(&register).map(Answer::Found))
        };
        let ended = start.elapsed();
        seen.history.push(Operation { begun, action, ended: Some((ended, answer.unwrap())) });
        seen.longest = seen.longest.max(begun - first).max(ended - begun);
    }
    seen
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines"]
#[expect(clippy::disallowed_methods, reason = "histories are ordered by real time")]
fn twenty_leader_kills_surface_no_error_and_repeat_no_increment() {
    // Use five replicas, so that two daemons can be killed before each wait for rejoining, which dominates the run
    // time.
    let mut store = Store::with_default_deadlines(5, &[]);
    let start = Instant::now();
    let shared = Arc::new((<[AtomicU64; 8]>::default(), AtomicBool::new(false)));
    let clients = [0, 1, 2, 3, 4, 5, 6, 7].map(|client| {
        let redis = store.connect(0);
        let shared = Arc::clone(&shared);
        thread::spawn(move || work(redis, client, start, &shared.0[client as usize], &shared.1))
    });
    let until_all_advance = || {
        for (rounds, client) in shared.0.iter().zip(&clients) {
            let before = rounds.load(Relaxed);
            poll("a client to advance", || {
                assert!(!client.is_finished(), "a client got an error");
                (rounds.load(Relaxed) > before + 1).then_some(())
            });
        }
    };
    for kill in 0..20 {
        let victim = format!("n{}", 2 + kill % 4);
        store.lead(TAGS[kill / 5], &victim);
        store.cluster.kill(&victim);
        until_all_advance();
        if kill % 2 == 1 {
            store.cluster.start_all();
        }
    }
    shared.1.store(true, Relaxed);
    let seen = clients.map(|client| client.join().unwrap());

    for (tag, (one, other)) in TAGS.iter().zip(seen.iter().zip(&seen[4..])) {
        let mut counts = [&one.counts[..], &other.counts].concat();
        counts.sort_unstable();
        assert!(counts.iter().copied().eq(1..=counts.len() as u64), "an increment was lost or repeated");
        assert_eq!(store.connect(1).get(format!("{tag}counter")), Ok(counts.len()));
        linear::check(&[&one.history[..], &other.history].concat()).unwrap();
    }
    let increments: usize = seen.iter().map(|seen| seen.counts.len()).sum();
    println!(
        "{increments} increments; longest wait {:?}",
        seen.iter().map(|seen| seen.longest).max().unwrap()
    );
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines"]
fn an_uncertain_write_is_answered_before_its_daemon_withdraws_and_can_be_resolved() {
    let store = Store::with_default_deadlines(3, &["--repair-after", "10min", "--resp-threads", "2"]);
    let signal = |signal| NAMES[1..].iter().for_each(|name| store.cluster.signal(name, signal));
    let mut applied = 0;
    // Retry until a write is uncertain. If the daemon has already noticed that its peers are paused, it never sends the
    // write, and closes the connection without a reply.
    let error = poll("an uncertain write", || {
        store.lead("count", "n1");
        let [mut redis, mut idle] = [store.raw(0), store.raw(0)];
        applied += 1;
        assert_eq!(redis.ask(&["INCR", "count"]), format!(":{applied}"));
        signal("STOP");
        redis.send(&encode(&["INCR", "count"]));
        let reply = redis.next().map(|reply| reply.line);
        assert!(redis.next().is_none() && idle.next().is_none());
        signal("CONT");
        applied += u32::from(reply.as_ref().is_some_and(|reply| reply.starts_with(':')));
        reply.filter(|reply| reply.starts_with("-UNCERTAIN"))
    });
    let mut redis = store.raw(0);
    let (_, ticket) = error.split_once("HAYSTACK.RESOLVE ").expect(&error);
    let resolve = ["HAYSTACK.RESOLVE", ticket];
    let mut other_thread = store.raw(0);
    let outcome: u32 = poll("an outcome", || other_thread.ask(&resolve).strip_prefix(':')?.parse().ok());
    assert_eq!(redis.ask(&["INCR", "count"]), format!(":{}", applied + outcome + 1));
    assert_eq!(store.raw(0).ask(&resolve), format!(":{outcome}"));
    assert!(store.raw(1).ask(&resolve).starts_with("-ERR unknown ticket"));
}

#[test]
#[ignore = "tests/run redis"]
fn a_stopping_daemon_answers_every_command_that_it_applies() {
    assert_stop_answers_all(Store::start(&["--resp-threads", "3"]));
}

/// Stops `n1` while its clients increment counters, which must then equal the numbers of their replies.
fn assert_stop_answers_all(mut store: Store) {
    let keys: Vec<String> = (0..12).map(|client| format!("count{client}")).collect();
    let client = |(client, key): (usize, &String)| {
        let (request, replies) = match client % 4 {
            0 => (encode(&["INCR", key]), 1),
            1 => (encode(&["INCR", key]).repeat(50), 50),
            2 => (encode(&["EVAL", "return redis.call('incr', KEYS[1])", "1", key]), 1),
            _ => (format!("MULTI\nINCR {key}\nSET other 1\nEXEC\n").into(), 4),
        };
        let mut redis = store.raw(0);
        let mut answered = 0;
        thread::spawn(move || {
            loop {
                redis.send(&request);
                for _ in 0..replies {
                    let Some(reply) = redis.next() else { return answered };
                    assert!(!reply.line.starts_with("-UNCERTAIN"), "{reply}");
                    answered += u64::from(reply.to_string().trim_start_matches("*2 ").starts_with(':'));
                }
            }
        })
    };
    let clients: Vec<_> = keys.iter().enumerate().map(client).collect();
    let mut other = store.connect(1);
    let mut stored = || other.mget::<_, Vec<Option<u64>>>(&keys).unwrap();
    poll("load", || stored().iter().all(|count| *count > Some(10)).then_some(()));
    store.cluster.stop("n1");
    let answered: Vec<_> = clients.into_iter().map(|client| Some(client.join().unwrap())).collect();
    assert_eq!(stored(), answered);
}

/// A durable cluster that has removed `n1`, which is paused. Once it continues, its process replaces its node.
fn with_removed_node() -> Store {
    let mut store = Store::start(&["--durable=true", "--resp-threads", "2"]);
    store.cluster.join("n4");
    store.cluster.until_logged("n4", "member of the cluster");
    store.cluster.signal("n1", "STOP");
    let peer = store.cluster.address("n2");
    poll("the death of n1", || {
        store.cluster.json_at("n2", &["members"]).to_string().contains("\"dead\"").then_some(())
    });
    store.cluster.order(&["remove", "n1", "--wait", "--connect", &peer]);
    store
}

/// Whether a new connection to `from` sees a new connection to `to`, which needs both daemons' nodes.
fn lists_client(store: &Store, from: usize, to: usize) -> bool {
    let connect = |at: usize| redis::Client::open(format!("redis://{}", store.ports[at]))?.get_connection();
    let list = || -> redis::RedisResult<String> {
        let mut other = connect(to)?;
        let id: u64 = redis::cmd("CLIENT").arg("ID").query(&mut other)?;
        redis::cmd("CLIENT").arg("LIST").arg("ID").arg(id).query(&mut connect(from)?)
    };
    list().is_ok_and(|lines| lines.contains("laddr"))
}

#[test]
#[ignore = "tests/run e2e"]
fn the_redis_port_follows_a_node_that_its_process_has_replaced() {
    let store = with_removed_node();
    store.cluster.signal("n1", "CONT");
    poll("the new node", || {
        let log = store.cluster.log("n1");
        log.split_once("reopening the state directory")?.1.contains("INFO ready:").then_some(())
    });
    poll("the clients of n1", || lists_client(&store, 1, 0).then_some(()));
    poll("the clients of n2", || lists_client(&store, 0, 1).then_some(()));
    assert_stop_answers_all(store);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_daemon_that_stops_while_it_replaces_its_node_answers_every_command_that_it_applies() {
    let store = with_removed_node();
    // Opening the state directory reads this file, and a FIFO waits for a writer.
    let file = store.cluster.state_dir("n1").join("ceiling");
    let _ = fs::remove_file(&file);
    mkfifoat(CWD, &file, Mode::RWXU).unwrap();
    store.cluster.signal("n1", "CONT");
    store.cluster.until_logged("n1", "reopening the state directory");
    // The threads serve through the other daemons, once they have caught up with their pause.
    let client = redis::Client::open(format!("redis://{}", store.ports[0])).unwrap();
    poll("service", || client.get_connection().ok()?.incr::<_, _, u64>("probe", 1).ok());
    assert_stop_answers_all(store);
}
