//! No reply or confirmation overtakes a Redis thread that stands still. These are the cases that involve the kernel, the
//! node or another daemon. The others run in virtual time.

use std::fs;
use std::process::{Child, Command};

use haystack_e2e::process::outcome;
use haystack_e2e::{poll, text};

use super::Store;
use super::raw::Raw;

/// Holds a Redis thread of `n1` between two iterations, until this is dropped.
struct Stall(Child);

impl Stall {
    fn begin(store: &Store, thread: usize) -> Self {
        let tasks = fs::read_dir(format!("/proc/{}/task", store.cluster.pid("n1"))).unwrap().flatten();
        let mut threads =
            tasks.filter(|task| fs::read(task.path().join("comm")).is_ok_and(|name| name == b"resp\n"));
        let trace = tempfile::NamedTempFile::new().unwrap();
        let mut strace = Command::new("strace");
        strace.args(["-q", "-e", "trace=/epoll_p?wait", "-e", "inject=/epoll_p?wait:delay_enter=1000s"]);
        strace.arg("-o").arg(trace.path()).arg("-p").arg(threads.nth(thread).unwrap().file_name());
        let stall = Self(strace.spawn().unwrap());
        poll("the stall", || fs::read_to_string(&trace).unwrap().contains("epoll").then_some(()));
        stall
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Connections to `n1`, which go to its threads in turn.
fn connect<const COUNT: usize>(store: &Store) -> [Raw; COUNT] {
    [(); COUNT].map(|()| {
        let mut redis = store.raw(0);
        redis.ask(&["PING"]);
        redis
    })
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn blocked_clients_are_ordered_by_their_arrival_at_the_host() {
    let store = Store::start_with(1, &["--resp-threads", "2"], |_| {});
    let [mut admin, mut workers @ ..] = connect::<7>(&store);
    let mut await_blocked = |count: usize| {
        let field = format!("blocked_clients:{count}");
        poll(&field, || admin.pipeline("INFO clients").contains(&field).then_some(()));
    };
    let stall = Stall::begin(&store, 1);
    assert!(workers.iter_mut().all(|worker| worker.send(b"BLPOP jobs 0\r\n")));
    await_blocked(3);
    drop(stall);
    await_blocked(6);
    assert_eq!(admin.pipeline("RPUSH jobs 0 1 2 3 4 5"), ":6");
    assert_eq!(workers.map(|mut worker| worker.next().unwrap().items[1].body.clone()).concat(), "012345");
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn a_kill_from_another_daemon_waits_for_the_thread() {
    let store = Store::start(&["--resp-threads", "2"]);
    let [_, mut worker] = connect(&store);
    let id = worker.pipeline("CLIENT ID").replace(':', "ID ");
    let mut admin = store.raw(1);
    poll("the worker", || admin.pipeline(&format!("CLIENT LIST {id}")).contains("laddr").then_some(()));
    let stall = Stall::begin(&store, 1);
    let reply = admin.pipeline(&format!("CLIENT KILL {id}"));
    assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
    drop(stall);
    assert!(worker.next().is_none());
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn no_change_succeeds_while_another_daemon_cannot_confirm_it() {
    let store = Store::start(&[]);
    let _remote = connect::<1>(&store);
    let mut subscriber = store.raw(1);
    subscriber.ask(&["SUBSCRIBE", "news"]);
    let changes = [
        "CLIENT KILL TYPE pubsub",
        "SLOWLOG RESET",
        "SCRIPT FLUSH",
        "CONFIG SET slowlog-max-len 5",
        "CONFIG SET notify-keyspace-events Ex",
    ];
    let mut admins = changes.map(|_| store.raw(1));
    let remote = format!("laddr={}", store.ports[0]);
    poll("the other daemon", || admins[0].pipeline("CLIENT LIST").contains(&remote).then_some(()));
    let _stall = Stall::begin(&store, 0);
    for (admin, change) in admins.iter_mut().zip(changes) {
        admin.send(format!("{change}\r\n").as_bytes());
    }
    for (admin, change) in admins.iter_mut().zip(changes) {
        let reply = admin.next().unwrap().line;
        assert!(reply.starts_with("-UNCERTAIN a daemon"), "{change}: {reply}");
    }
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn a_revocation_and_a_reload_are_confirmed_only_once_all_threads_follow_them() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users").display().to_string();
    let (_, token, _) = outcome(&["user", "add", "app", "--file", &file]);
    assert_eq!(outcome(&["user", "add", "other", "--file", &file]).0, 0);
    let store = Store::start_with(1, &["--resp-threads", "2", "--resp-users", &file], |_| {});
    let [_, mut worker] = connect(&store);
    assert_eq!(worker.ask(&["AUTH", "app", token.trim()]), "+OK");

    let stall = Stall::begin(&store, 1);
    store.cluster.signal("n1", "HUP");
    store.cluster.until_logged("n1", "Redis users loaded");
    let warning = text(&store.cluster.ctl(&["user", "remove", "app"]).stderr);
    assert!(warning.contains("may not have reached every node"), "{warning}");
    assert!(!store.cluster.log("n1").contains("config reloaded"));

    drop(stall);
    store.cluster.until_logged("n1", "config reloaded");
    assert!(worker.next().unwrap().line.contains("revoked"));
    let added = store.cluster.ctl(&["user", "add", "new"]);
    assert!(added.status.success() && !text(&added.stderr).contains("may not have reached"), "{added:?}");
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn repeating_an_unconfirmed_policy_does_not_confirm_it() {
    let store = Store::start_with(1, &["--resp-threads", "2", "--resp-timeout", "5s"], |_| {});
    let [mut admin, _idle] = connect(&store);
    let _stall = Stall::begin(&store, 1);
    for _ in 0..2 {
        let reply = admin.pipeline("CONFIG SET maxmemory-policy allkeys-lru");
        assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
    }
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn repeating_unconfirmed_event_classes_does_not_confirm_them() {
    let store = Store::start_with(3, &["--resp-threads", "2", "--resp-timeout", "5s"], |_| {});
    let mut other = store.raw(0);
    other.pipeline("CLIENT SETNAME remote");
    let mut admin = store.raw(1);
    poll("an answer of n1", || admin.pipeline("CLIENT LIST").contains("name=remote").then_some(()));
    let set = "CONFIG SET notify-keyspace-events Ex";
    let stall = Stall::begin(&store, 0);
    for _ in 0..2 {
        let reply = admin.pipeline(set);
        assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
    }
    drop(stall);
    assert_eq!(admin.pipeline(set), "+OK");
}
