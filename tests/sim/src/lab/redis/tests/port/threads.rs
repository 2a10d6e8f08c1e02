//! No reply overtakes an effect on another thread, however long that thread stands still.

use super::*;
use crate::scenario::{MILLIS, SECONDS};

const THREADS: usize = 3;

fn start(daemons: usize) -> Store {
    Settings { threads: THREADS, daemons, replicas: daemons as u32, ..Settings::single(1) }.start()
}

fn id_of(redis: &mut Raw) -> String {
    ask(redis, "CLIENT ID").replace(':', "")
}

/// A client that has connected to this thread, and has then moved to the first one to block.
fn blocked_worker(store: &Store, thread: usize) -> (Raw, String) {
    let mut worker = store.on_thread(thread);
    let id = id_of(&mut worker);
    worker.send(b"BLPOP jobs 0\r\n");
    store.until("a blocked client", || store.metric(0, "blocked_clients") == 1);
    (worker, id)
}

#[track_caller]
fn assert_uncertain(reply: &str) {
    assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
}

#[test]
fn kill_and_unblock_are_in_effect_at_their_reply_whichever_thread_stalls() {
    let store = start(1);
    for [home, caller, stalled] in
        (0..THREADS.pow(3)).map(|at| [1, THREADS, THREADS * THREADS].map(|it| at / it % THREADS))
    {
        let (mut worker, id) = blocked_worker(&store, home);
        store.stall(stalled, 50 * MILLIS);
        let unblock = format!("CLIENT UNBLOCK {id}; RPUSH jobs a; LPOP jobs");
        assert_eq!(store.on_thread(caller).pipeline(&unblock), ":1; :1; $1 a");
        assert_eq!(read(&mut worker), "*-1");

        let mut admin = store.on_thread(caller);
        store.stall(stalled, 50 * MILLIS);
        worker.send(b"SET owner running\r\n");
        assert_eq!(admin.pipeline(&format!("CLIENT KILL ID {id}; SET owner admin")), ":1; +OK");
        worker.send(b"SET owner late\r\n");
        while worker.next().is_some() {}
        check(&mut admin, "GET owner", "$5 admin");
    }
}

#[test]
fn a_thread_that_does_not_confirm_makes_each_attempt_uncertain() {
    let store = start(1);
    let mut admin = store.on_thread(2);
    for verb in ["UNBLOCK", "KILL ID"] {
        let (mut worker, id) = blocked_worker(&store, 1);
        let command = format!("CLIENT {verb} {id}");
        store.stall(0, 5 * SECONDS);
        assert_uncertain(&ask(&mut admin, &command));
        assert_uncertain(&ask(&mut admin, &command));
        let replies = admin.pipeline(&format!("MULTI; PING; {command}; EXEC"));
        assert!(replies.contains("*2 +PONG -UNCERTAIN"), "{replies}");
        // The stall ends during this attempt.
        check(&mut admin, &command, ":0");
        assert_eq!(store.metric(0, "blocked_clients"), 0);
        assert_eq!(worker.next().is_some(), verb == "UNBLOCK");
    }
}

#[test]
fn unblock_counts_only_a_client_that_gets_no_element() {
    let store = start(1);
    let mut admin = store.on_thread(2);
    let mut pusher = store.on_thread(0);
    for delay in 0..20 {
        let (mut worker, id) = blocked_worker(&store, 1);
        pusher.send(b"RPUSH jobs a\r\n");
        store.pass(delay * MILLIS / 5);
        let count = ask(&mut admin, &format!("CLIENT UNBLOCK {id}"));
        assert_eq!(read(&mut worker), if count == ":1" { "*-1" } else { "*2 $4 jobs $1 a" });
        check(&mut worker, "PING", "+PONG");
        assert_eq!(read(&mut pusher), ":1");
        check(&mut pusher, "DEL jobs", &count);
    }
}

#[test]
fn a_kill_is_uncertain_while_a_write_of_its_victim_is_undecided() {
    let store = start(3);
    let [mut worker, mut admin] = [1, 2].map(|thread| store.on_thread(thread));
    let kill = format!("CLIENT KILL ID {}", id_of(&mut worker));
    check(&mut worker, "INCR hits", ":1");
    [1, 2].into_iter().for_each(|daemon| store.set_paused(daemon, true));
    worker.send(b"INCR hits\r\n");
    store.pass(10 * MILLIS);
    assert_uncertain(&ask(&mut admin, &kill));
}

#[test]
fn connections_can_kill_each_other_and_themselves() {
    let store = start(1);
    let mut clients = [1, 2].map(|thread| store.on_thread(thread));
    assert!(clients.iter_mut().all(|redis| redis.send(b"CLIENT KILL TYPE normal\r\n")));
    for redis in &mut clients {
        assert_eq!(read(redis), ":1");
        assert!(redis.next().is_none());
    }
    let [mut last, mut other] = [1, 2].map(|thread| store.on_thread(thread));
    last.send(b"MULTI\r\nCLIENT KILL TYPE normal SKIPME no\r\nINCR hits\r\nEXEC\r\nINCR hits\r\n");
    assert_eq!(std::iter::from_fn(|| last.next()).last().unwrap().to_string(), "*2 :2 :1");
    assert!(other.next().is_none());
    check(&mut store.raw(0), "GET hits", "$1 1");
}

#[test]
fn blocked_clients_keep_their_order_whichever_thread_stalls() {
    let store = start(1);
    for stalled in 0..THREADS {
        store.stall(stalled, 100 * MILLIS);
        let workers = [2, 1, 0, 1, 2, 0].map(|thread| {
            let mut worker = store.on_thread(thread);
            worker.send(b"BLPOP jobs 0\r\n");
            store.pass(MILLIS);
            worker
        });
        store.until("the blocked clients", || store.metric(0, "blocked_clients") == 6);
        check(&mut store.raw(0), "RPUSH jobs 0 1 2 3 4 5", ":6");
        for (job, mut worker) in workers.into_iter().enumerate() {
            assert_eq!(read(&mut worker), format!("*2 $4 jobs $1 {job}"), "thread {stalled} stalled");
        }
    }
}

#[test]
fn changes_precede_the_next_command_of_a_stalled_thread() {
    let store = start(1);
    let [mut admin, mut observer] = [1, 2].map(|thread| store.on_thread(thread));
    ask(&mut observer, "HELLO 3");
    let exists = "SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let redirect = format!("CLIENT TRACKING on REDIRECT {}; GET k; SET k 1", id_of(&mut observer));
    for (change, question, expected) in [
        ("SCRIPT LOAD \"return 1\"", exists, "*1 :1"),
        ("SCRIPT FLUSH", exists, "*1 :0"),
        ("CONFIG SET notify-keyspace-events Ex", "CONFIG GET notify-keyspace-events", "xE"),
        ("CONFIG SET slowlog-log-slower-than 0", "SLOWLOG GET 1", "slower-than"),
        ("CONFIG SET slowlog-log-slower-than -1; SLOWLOG RESET", "SLOWLOG LEN", ":0"),
        ("CONFIG RESETSTAT", "INFO stats", r"total_commands_processed:1\r"),
        (&redirect, "PING", "invalidate"),
    ] {
        store.stall(2, 100 * MILLIS);
        admin.pipeline(change);
        let reply = ask(&mut observer, question);
        assert!(reply.contains(expected), "after {change}: {reply}");
    }
}

#[test]
fn only_a_possible_resend_waits_for_a_stalled_thread_and_is_refused_in_doubt() {
    let store = start(1);
    for (stall, has_closed, is_refused) in [(4, true, true), (4, false, true), (2, false, false)] {
        let [mut first, mut second] = [1, 2].map(|thread| store.on_thread(thread));
        check(&mut first, "SET hits 0", "+OK");
        let commands = store.metric(0, "commands");
        first.send(&encode(&["INCR", "hits"]));
        while store.metric(0, "commands") == commands {
            store.pass(1);
        }
        store.stall(1, stall * SECONDS);
        store.pass(600 * MILLIS);
        let _first = (!has_closed).then_some(first);

        let began = store.now();
        check(&mut second, "SET other 1", "+OK");
        assert!(store.now() < began + 100 * MILLIS);
        let reply = second.ask(&["INCR", "hits"]);
        assert!(reply.starts_with(if is_refused { "-UNCERTAIN" } else { ":2" }), "{reply}");
        store.pass(6 * SECONDS);
        check(&mut second, "GET hits", if is_refused { "$1 1" } else { "$1 2" });
    }
}
