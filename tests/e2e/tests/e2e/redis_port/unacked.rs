//! Which popped jobs return, with the default redelivery.

use std::net::Shutdown;

use haystack_e2e::poll;
use serde_json::Value;

use super::Store;
use super::raw::{Raw, ask, send};

/// A worker of the first daemon that has been sent a job, and has not read it.
fn hold(store: &Store, database: u8, pop: &str) -> Raw {
    let mut worker = store.raw(0);
    assert_eq!(ask(&mut worker, &format!("SELECT {database}")), "+OK");
    send(&mut worker, pop);
    let mut first = [0];
    worker.0.get_ref().peek(&mut first).unwrap();
    assert_eq!(&first, b"*");
    worker
}

fn ctl(store: &Store, line: &str) -> String {
    let output = store.cluster.ctl(&line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn unacked(store: &Store) -> Vec<Value> {
    ctl(store, "--json list {haystack.claims.")
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Disconnects workers, and waits until nothing can return any more.
fn settle<T>(store: &Store, workers: T) {
    drop(workers);
    poll("the end of all deliveries", || unacked(store).is_empty().then_some(()));
}

#[test]
fn a_close_consumes_a_job_only_if_its_reply_was_read() {
    let store = Store::start(&[]);
    let mut observer = store.raw(1);
    for (reads, shutdown) in [(true, false), (true, true), (false, false), (false, true)] {
        assert_eq!(ask(&mut observer, "DEL q;RPUSH q job"), ":1");
        let mut worker = hold(&store, 0, "BLPOP q 0");
        assert!(!reads || worker.next().is_some());
        assert!(!shutdown || worker.0.get_ref().shutdown(Shutdown::Both).is_ok());
        settle(&store, worker);
        assert_eq!(ask(&mut observer, "LLEN q"), if reads { ":0" } else { ":1" }, "shutdown: {shutdown}");
    }
    // This client has closed its socket before the reply is written.
    send(&mut store.raw(0), "BLPOP q 0");
    poll("the pop", || ask(&mut store.raw(0), "INFO commandstats").contains("blpop:calls=5").then_some(()));
    settle(&store, ());
    assert_eq!(ask(&mut observer, "LLEN q"), ":1");
}

#[test]
fn a_job_that_no_worker_has_read_returns_after_its_daemon_crashes() {
    let mut store = Store::start(&[]);
    let mut producer = store.raw(1);
    assert_eq!(ask(&mut producer, "LPUSH jobs mail"), ":1");
    let _worker = hold(&store, 0, "BRPOP jobs 0");
    store.cluster.kill("n1");
    poll("the job's return", || (ask(&mut producer, "LLEN jobs") == ":1").then_some(()));
}

#[test]
fn the_jobs_of_a_queue_that_haystackctl_has_deleted_do_not_return() {
    let store = Store::start(&[]);
    let mut admin = store.raw(1);
    // A queue whose only job is popped is an absent key.
    let cases = ["delete z --db 3", "delete --prefix z --db 3"].map(|it| [(it, "1 a 2 b"), (it, "1 a")]);
    for (removal, jobs) in cases.concat() {
        let added = if jobs == "1 a" { ":1" } else { ":2" };
        assert_eq!(ask(&mut admin, &format!("SELECT 3;ZADD z {jobs}")), added);
        let worker = hold(&store, 3, "BZPOPMIN z 0");
        let output = store.cluster.ctl(&Vec::from_iter(removal.split(' ')));
        // Deleting one absent key has the exit status 1.
        let is_absent = jobs == "1 a" && !removal.contains("--prefix");
        assert_eq!(output.status.code(), Some(is_absent.into()), "{removal} of {jobs}: {output:?}");
        settle(&store, worker);
        assert_eq!(ask(&mut admin, "EXISTS z"), ":0", "{removal} of {jobs}");
    }
}

#[test]
#[ignore = "tests/run redis"]
fn restored_and_loaded_deliveries_return_although_their_daemon_still_uses_the_queue() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start(&[]);
    let dir = dir.path().display();
    let mut admin = store.raw(1);
    let mut fill = |database, jobs: &str| {
        ask(&mut admin, &format!("SELECT {database};DEL q;RPUSH q {jobs}"));
        hold(&store, database, "BLPOP q 0")
    };
    let _old = [0, 1, 2, 3].map(|database| fill(database, "claimed waiting"));
    ctl(&store, &format!("backup {dir}/backup"));
    std::fs::write(format!("{dir}/dump"), ctl(&store, "dump --db 3")).unwrap();
    let _live = [0, 1].map(|database| fill(database, "live"));
    let replaced = [2, 3, 4].map(|database| fill(database, "replaced too"));
    for restore in ["--prefix q", "--prefix q --db 1", "--prefix q --db 2 --overwrite"] {
        ctl(&store, &format!("restore {dir}/backup {restore}"));
    }
    ctl(&store, &format!("load {dir}/dump"));
    ctl(&store, &format!("load {dir}/dump --db 4"));
    drop(replaced);
    poll("only the live deliveries to remain", || (unacked(&store).len() == 2).then_some(()));
    for database in 0..5 {
        let jobs = ask(&mut admin, &format!("SELECT {database};LRANGE q 0 -1"));
        assert_eq!(jobs, "*2 $7 claimed $7 waiting", "database {database}");
    }
}

#[test]
#[ignore = "tests/run redis"]
fn a_restore_skips_the_unacked_deliveries_of_kept_queues() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start(&[]);
    let file = format!("{}/backup", dir.path().display());
    let mut admin = store.raw(1);
    let announces_jobs = |args: &[&str]| {
        let output = store.cluster.ctl(args);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("within 15 s")
    };
    // The backup has only the unacknowledged deliveries of `q2`, because the pop empties it.
    ask(&mut admin, "RPUSH q1 j1 j2;RPUSH q2 j1");
    let workers = ["BLPOP q1 0", "BLPOP q2 0"].map(|pop| hold(&store, 0, pop));
    ctl(&store, &format!("backup {file}"));
    let dump = ctl(&store, "dump");
    let restore = ["restore", &file, "--prefix", "q"];
    settle(&store, workers);
    assert!(!announces_jobs(&restore) && unacked(&store).is_empty());

    assert_eq!(ask(&mut admin, "DEL q1 q2"), ":2");
    assert!(announces_jobs(&restore));
    settle(&store, ());
    assert!(!announces_jobs(&restore) && unacked(&store).is_empty());
    assert_eq!(ask(&mut admin, "LRANGE q1 0 -1"), "*2 $2 j1 $2 j2");
    assert_eq!(ask(&mut admin, "LRANGE q2 0 -1"), "*1 $2 j1");

    std::fs::write(&file, dump).unwrap();
    assert!(announces_jobs(&["load", &file]));
}

#[test]
#[ignore = "tests/run redis"]
fn the_unacked_jobs_of_a_recreated_queue_return_to_its_copy() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start(&[]);
    let file = format!("{}/backup", dir.path().display());
    let mut admin = store.raw(1);
    // The backup has only the deliveries of `{q}2`. The copy of `q1` lies in another slot.
    ask(&mut admin, "RPUSH q1 j1 j2;RPUSH {q}2 j1");
    let workers = ["BLPOP q1 0", "BLPOP {q}2 0"].map(|pop| hold(&store, 0, pop));
    ctl(&store, &format!("backup {file}"));
    settle(&store, workers);
    ask(&mut admin, "FLUSHALL;RPUSH q1 j3;RPUSH {q}2 j3");
    ctl(&store, &format!("restore {file} --db 0 --suffix :old"));
    settle(&store, ());
    let jobs = ["q1", "{q}2", "q1:old", "{q}2:old"].map(|key| ask(&mut admin, &format!("LRANGE {key} 0 -1")));
    assert_eq!(jobs, ["*1 $2 j3", "*1 $2 j3", "*2 $2 j1 $2 j2", "*1 $2 j1"]);
}
