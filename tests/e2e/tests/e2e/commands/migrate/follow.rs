//! `import --follow`.

mod beside;
mod deadlines;
mod faults;
mod random;
mod readiness;

use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;

use super::round_trip::contents::{Contents, Detail};
use super::*;

/// A running `import --follow`.
pub(super) struct Follower(Process);

impl Follower {
    /// Starts to follow, and waits until the copy has caught up.
    fn start(cluster: &Cluster, rest: &str) -> Self {
        let follower = Self::spawn(cluster, rest);
        follower.until("ready:");
        follower
    }

    /// The follower does not wait for the test's own connections to close.
    pub(super) fn spawn(cluster: &Cluster, rest: &str) -> Self {
        Self::spawn_strict(cluster, &format!("{rest} --ignore-clients"))
    }

    fn spawn_strict(cluster: &Cluster, rest: &str) -> Self {
        Self(spawn(&mut command(cluster, &format!("import --json --follow redis://{rest}"))))
    }

    pub(super) fn until(&self, text: &str) -> String {
        self.0.logs_until(text).join("\n")
    }

    /// Gives the cue, and returns the report.
    #[track_caller]
    pub(super) fn finish(self, status: i32) -> Value {
        self.0.signal(Signal::USR1);
        self.end(status)
    }

    #[track_caller]
    fn end(self, status: i32) -> Value {
        serde_json::from_str(&self.0.expect_exit(status).0).unwrap()
    }

    /// Runs `action` while the follower is stopped, so that it cannot see the steps in between.
    fn unnoticed(&self, action: impl FnOnce()) {
        self.0.signal(Signal::STOP);
        action();
        self.0.signal(Signal::CONT);
    }
}

impl Redis {
    fn connect(&self) -> redis::Connection {
        redis::Client::open(format!("redis://{}", self.address)).unwrap().get_connection().unwrap()
    }

    #[track_caller]
    fn assert_copied_to(&self, ours: &mut redis::Connection) {
        Contents::read(&mut self.connect()).assert_equal(&Contents::read(ours), Detail::Portable, "follow");
        call::<()>(ours, "SELECT 0");
    }
}

/// Repeats `write` on another thread while `action` runs.
fn while_writing<T>(mut write: impl FnMut() + Send, action: impl FnOnce() -> T) -> T {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let is_stopped = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Stop(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(Ordering::SeqCst) {
                write();
            }
        });
        action()
    })
}

fn until_reply(ours: &mut redis::Connection, line: &str, reply: Option<&str>) {
    poll(line, || (call::<Option<String>>(ours, line).as_deref() == reply).then_some(()));
}

fn message(report: &Value) -> &str {
    report["error"]["message"].as_str().unwrap()
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_user_with_the_documented_rights_follows_changes_until_enter() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("ACL SETUSER reader on >secret ~* +@read +info +select; SET a 1; SET b 1; SET brief 1 PX 1");
    let source = format!("reader:secret@{}", redis.address);
    let rights = "+client|id +client|tracking +subscribe +ping &__redis__:invalidate";
    fails(&cluster, &format!("import --follow redis://{source}"), 3, rights);
    redis.run(&format!("ACL SETUSER reader {rights}"));
    [3, 4096].into_iter().for_each(|elements| redis.fill(elements));

    let mut follower = Follower::spawn(&cluster, &source);
    assert!(follower.until("ready:").contains("expected pause"));
    redis.run("DEL b; LPOP list4096; SELECT 7; SET a other EX 9000; SELECT 0; SET a 2");
    redis.run(&format!("SET long {}", "y".repeat(5 << 20)));
    until_reply(&mut ours, "GET a", Some("2"));
    follower.0.child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    assert!(follower.end(0)["pause_seconds"].is_number());
    redis.assert_copied_to(&mut ours);
    assert_eq!(drafts(&cluster), 0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_mirror_writes_only_the_differences() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.fill(3);
    redis.run("SET renewed v EX 9000; SET old v; SELECT 2; SET two v");
    import(&cluster, &redis.address, 0);
    redis.run("FLUSHDB; SELECT 0; DEL old; HSET hash3 f1 new; EXPIRE renewed 9002");
    let report = Follower::start(&cluster, &format!("{} --mirror --yes", redis.address)).finish(0);
    assert_eq!([&report["copied"], &report["deleted"]], [2, 2]);
    redis.assert_copied_to(&mut ours);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn changes_of_streams_that_name_no_key_are_found() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    for key in ["acked", "claimed", "renumbered", "read"] {
        redis.run(&format!("XADD {key} 1-1 f v; XADD {key} 2-1 f v; XGROUP CREATE {key} g 0"));
        redis.run(&format!("XREADGROUP GROUP g c COUNT 1 STREAMS {key} >"));
    }
    let follower = Follower::start(&cluster, &redis.address);
    follower.unnoticed(|| {
        redis.run("XACK acked g 1-1; XCLAIM claimed g c 0 1-1; XSETID renumbered 9-9");
        redis.run("XREADGROUP GROUP g c STREAMS read >; SELECT 4; XGROUP CREATE new g $ MKSTREAM");
        follower.0.signal(Signal::USR1);
    });
    follower.end(0);
    redis.assert_copied_to(&mut ours);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn other_applications_may_keep_using_what_is_not_selected() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("SET app:n mine; SET other 0; SELECT 1; SET app:n 0");
    let mut theirs = redis.connect();
    let mut live =
        redis::Client::open(format!("redis://{}", port_of(&mut ours))).unwrap().get_connection().unwrap();
    let write = || {
        ["SELECT 1", "INCR app:n", "SELECT 0", "INCR other"]
            .into_iter()
            .for_each(|line| call::<()>(&mut theirs, line));
        ["SELECT 0", "INCR app:n", "SELECT 3", "INCR other"]
            .into_iter()
            .for_each(|line| call::<()>(&mut live, line));
    };
    while_writing(write, || {
        Follower::start(&cluster, &format!("{}/0 --db 3 --prefix app:", redis.address)).finish(0)
    });
    assert_eq!([ok(&cluster, "list --db 3"), ok(&cluster, "get app:n --db 3")], ["app:n\nother\n", "mine"]);
}

fn port_of(ours: &mut redis::Connection) -> String {
    format!("127.0.0.1:{}", call::<redis::InfoDict>(ours, "INFO").get::<u16>("tcp_port").unwrap())
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn keys_that_cannot_be_copied_are_told_before_the_pause_and_count_only_if_they_remain() {
    let cluster = Cluster::found(1, &["--value-limit=1MiB"]);
    let mut redis = Redis::start(&["--databases", "20"]);
    redis.run("SETRANGE long 2000000 x; SET {haystack.db01.fa}k v; SELECT 17; SET high v");
    let follower = Follower::spawn(&cluster, &redis.address);
    let said = follower.until("would end with status 1");
    assert!(!said.contains("ready:"), "{said}");
    assert!(["too large", "reserved", "databases 0 to 15"].iter().all(|it| said.contains(it)), "{said}");
    redis.run("SELECT 0; SET long short; DEL {haystack.db01.fa}k");
    assert_eq!(problems(&follower.finish(1)), json!({ "database": 1 }));
    assert_eq!(ok(&cluster, "get long"), "short");
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_source_that_cannot_be_followed_is_refused_before_any_write() {
    let (cluster, _) = with_redis_port(&[]);
    let mut redis = Redis::start(&[]);
    redis.run("SET k v");
    let hosted = proxy(&redis.address, |words| (words[0] == "CLIENT").then_some("-ERR unknown command\r\n"));
    fails(&cluster, &format!("import --follow redis://{hosted}"), 3, "--mirror alone");
    let (_other, mut port) = with_redis_port(&[]);
    fails(&cluster, &format!("import --follow redis://{}", port_of(&mut port)), 3, "--mirror alone");
    let replica = redis.replica();
    fails(&cluster, &format!("import --follow redis://{}", replica.address), 3, "name the primary");
    assert_eq!(ok(&cluster, "list"), "");
}

impl Redis {
    /// Starts a replica, and waits until it has the data.
    fn replica(&mut self) -> Self {
        self.run("CONFIG SET repl-diskless-sync-delay 0");
        let mut replica = Self::start(&[]);
        replica.run(&format!("REPLICAOF {}", self.address.replace(':', " ")));
        replica.until_info("master_link_status:up");
        replica
    }

    pub(super) fn until_info(&mut self, text: &str) {
        poll(text, || call::<String>(&mut self.connection, "INFO").contains(text).then_some(()));
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_cache_that_is_too_small_for_the_source_is_followed() {
    let (cluster, mut ours) = caches::small_cache(&[]);
    let mut redis = Redis::start(&[]);
    caches::write_pages(&mut redis.connection, "old", 300);
    redis.run("SELECT 1; RPUSH queue a; SELECT 0");
    let follower = Follower::start(&cluster, &redis.address);
    caches::write_pages(&mut redis.connection, "new", 100);
    redis.run("SELECT 1; RPUSH queue b");
    follower.finish(0);
    assert!((20..200).contains(&call::<u64>(&mut ours, "DBSIZE")));
    call::<()>(&mut ours, "SELECT 1");
    assert_eq!(call::<Vec<String>>(&mut ours, "LRANGE queue 0 -1"), ["a", "b"]);
}
