//! Many workers behind one address, of which some give up during a stall. The guard against resends must spare the others.

use super::*;
use crate::scenario::{MILLIS, SECONDS};

const WORKERS: usize = 12;

/// The commands of a pipeline, for the job with a name.
type Shape = fn(&str) -> Vec<Vec<String>>;

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(String::from).collect()
}

/// Enqueues a job with a script of `len` bytes.
fn enqueue(len: usize, job: &str) -> Vec<String> {
    let source = format!("--{}\nreturn redis.call('rpush', KEYS[1], ARGV[1])", "x".repeat(len));
    ["EVAL", &source, "1", "jobs", job].map(String::from).into()
}

/// Pipelines that differ only in their last bytes.
const NEARLY_EQUAL: [Shape; 5] = [
    |job| vec![enqueue(1200, job)],
    |job| vec![enqueue(100_000, job)],
    |job| vec![words("INCR hits"), words(&format!("RPUSH jobs {job}"))],
    |job| ["MULTI", "INCR hits", &format!("RPUSH jobs {job}"), "EXEC"].map(words).into(),
    |job| [vec![enqueue(1200, "same"); 80], vec![enqueue(1200, job)]].concat(),
];

fn workers(store: &Store, library: &str) -> Vec<Raw> {
    let worker = |_| {
        let mut redis = store.raw(0);
        if !library.is_empty() {
            check(&mut redis, &format!("CLIENT SETINFO LIB-NAME {library}"), "+OK");
        }
        redis
    };
    (0..WORKERS).map(worker).collect()
}

fn send_all(redis: &mut Raw, commands: &[Vec<String>]) {
    assert!(redis.send(&commands.iter().flat_map(|words| encode(words)).collect::<Vec<u8>>()));
}

/// Lets workers give up on their jobs during a stall. Returns how many other workers then get an error for the job that
/// `later` names.
fn refused_after_stall(store: &Store, library: &str, shape: Shape, later: &str) -> usize {
    let mut hasty = workers(store, library);
    let mut others = workers(store, library);
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, true));
    for (number, redis) in hasty.iter_mut().enumerate() {
        send_all(redis, &shape(&format!("early-{number}")));
    }
    store.pass(600 * MILLIS);
    drop(hasty);
    store.pass(300 * MILLIS);
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, false));
    store.until("a healthy cluster", || ask(&mut store.raw(0), "SET healthy 1") == "+OK");
    let pipelines = Vec::from_iter((0..WORKERS).map(|number| shape(&format!("{later}-{number}"))));
    others.iter_mut().zip(&pipelines).for_each(|(redis, commands)| send_all(redis, commands));
    let is_refused = |(redis, commands): (&mut Raw, &Vec<Vec<String>>)| {
        Vec::from_iter(commands.iter().map(|_| read(redis))).iter().any(|reply| reply.starts_with('-'))
    };
    let refused = others.iter_mut().zip(&pipelines).map(is_refused).filter(|it| *it).count();
    store.pass(4 * SECONDS);
    store.lead("jobs", 0);
    refused
}

fn start() -> Store {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    store.lead("jobs", 0);
    store
}

#[test]
#[ignore = "tests/run simulations"]
fn different_bytes_are_never_a_resend() {
    let store = start();
    // The names are as long as the earlier ones, shorter, and longer.
    for (library, later) in [("", "other"), ("redis-py", "late"), ("go-redis", "belated")] {
        for (at, shape) in NEARLY_EQUAL.into_iter().enumerate() {
            assert_eq!(refused_after_stall(&store, library, shape, later), 0, "{library}, shape {at}");
        }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn the_same_bytes_are_refused_only_from_a_library_that_may_resend_on_an_older_connection() {
    let store = start();
    let count: Shape = |_| vec![words("INCR hits")];
    for library in ["node-redis", "SE.Redis", "phpredis"] {
        for (at, shape) in [count].into_iter().chain(NEARLY_EQUAL).enumerate() {
            assert_eq!(refused_after_stall(&store, library, shape, "early"), 0, "{library}, shape {at}");
        }
    }
    // The last of these pipelines arrives in several reads.
    for (at, shape) in [count].into_iter().chain(NEARLY_EQUAL).enumerate() {
        assert!(refused_after_stall(&store, "", shape, "early") > 0, "shape {at}");
    }
}

/// Lets a worker give up on the `first` pieces during a stall. Returns the first reply to the `second` pieces, which another
/// connection sends afterwards. A `gap` follows each piece.
fn reply_to_resend(library: &str, first: &[&[u8]], second: &[&[u8]], gap: u64) -> String {
    let store = start();
    let send = |redis: &mut Raw, pieces: &[&[u8]]| {
        for piece in pieces {
            assert!(redis.send(piece));
            store.pass(gap);
        }
    };
    let mut connections = workers(&store, library);
    // Without a session, no write would be sent during the stall.
    send_all(&mut connections[0], &[enqueue(5000, "first")]);
    assert_eq!(read(&mut connections[0]), ":1");
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, true));
    send(&mut connections[0], first);
    store.pass(600 * MILLIS);
    connections.remove(0);
    store.pass(100 * MILLIS);
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, false));
    send(&mut connections[0], second);
    read(&mut connections[0])
}

#[test]
#[ignore = "tests/run simulations"]
fn a_resend_is_refused_despite_pauses_and_other_commands() {
    let job = encode(&enqueue(5000, "job"));
    let batch = job.repeat(3);
    let ping = encode(&words("PING"));
    let replies = [
        reply_to_resend("", &[&batch], &[&job, &job, &job], 400 * MILLIS),
        // TCP retransmits a segment several times.
        reply_to_resend("", &[&batch], &[&batch[..6000], &batch[6000..]], 900 * MILLIS),
        reply_to_resend("", &[&job, &ping], &[&job], 100 * MILLIS),
        reply_to_resend("Lettuce", &[&job], &[&[&job[..], &ping].concat()], 100 * MILLIS),
    ];
    assert!(replies.iter().all(|reply| reply.starts_with("-UNCERTAIN")), "{replies:?}");
}

#[test]
fn node_redis_is_refused_only_on_a_connection_that_may_replace_the_lost_one() {
    let store = start();
    let mut older = workers(&store, "node-redis");
    check(&mut older[0], "SET hits 0", "+OK");
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, true));
    send_all(&mut older[0], &[words("INCR hits")]);
    store.pass(600 * MILLIS);
    older.remove(0);
    store.pass(100 * MILLIS);
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, false));
    assert_eq!(older[0].ask(&["INCR", "hits"]), ":2");
    let reply = workers(&store, "node-redis")[0].ask(&["INCR", "hits"]);
    assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
}

/// Sends a write of go-redis during a `stall`, and closes the connection after `closed_after`, when the write has been answered.
/// Returns the reply to the same write on another connection.
fn reply_after_close(stall: u64, closed_after: u64) -> String {
    let store = start();
    let mut connections = workers(&store, "go-redis");
    check(&mut connections[0], "INCR hits", ":1");
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, stall > 0));
    send_all(&mut connections[0], &[words("INCR hits")]);
    store.pass(stall);
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, false));
    store.pass(closed_after - stall);
    connections.remove(0);
    store.pass(10 * MILLIS);
    send_all(&mut connections[0], &[words("INCR hits")]);
    read(&mut connections[0])
}

#[test]
#[ignore = "tests/run simulations"]
fn a_resend_is_refused_if_go_redis_gives_up_before_it_has_read_a_late_reply() {
    let reply = reply_after_close(2050 * MILLIS, 3 * SECONDS);
    assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
    // A prompt reply was read, and a pool closes an idle connection much later.
    assert_eq!(reply_after_close(0, 3 * SECONDS), ":3");
    assert_eq!(reply_after_close(2050 * MILLIS, 10 * SECONDS), ":3");
}
