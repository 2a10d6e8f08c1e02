//! A start needs the memory of the data that remains. A daemon that has less exits, and loses nothing.

use std::fs;

use haystack_e2e::cgroup::Cgroup;
use haystack_e2e::metrics::{get, value};
use haystack_e2e::{poll, ports};

use super::super::Store;
use super::super::raw::check;
use super::{MIB, process_mib};

const LARGE_MIB: u64 = 384;
const SMALL_MIB: u64 = 80;
/// The keys of 1 MiB, which do not fit in the smaller container.
const PAGES: u64 = 100;

struct Daemon {
    store: Store,
    metrics: String,
}

impl Daemon {
    /// A daemon with the pages in database 1, and one other key.
    fn filled() -> Self {
        let metrics = ports::address();
        let flags = ["--partitions", "auto", "--durable=true", "--metrics", &metrics];
        let ceiling = ["--memory-ceiling", &format!("{LARGE_MIB}MiB")];
        let store = Store::launch(1, &flags, |cluster| cluster.add_flags("n1", &ceiling));
        let redis = &mut store.raw(0);
        check(redis, "SET kept yes;SELECT 1", "+OK");
        for page in 0..PAGES {
            check(redis, &format!("SETRANGE page{page} {} x", MIB - 1), &format!(":{MIB}"));
        }
        Self { store, metrics }
    }

    fn start(&mut self, ceiling_mib: u64) {
        let port = self.store.ports[0].to_string();
        let flags = ["--resp", &port, "--memory-ceiling", &format!("{ceiling_mib}MiB")];
        self.store.cluster.set_flags("n1", &flags);
        self.store.cluster.start("n1");
    }

    fn delete_pages(&self, pages: std::ops::Range<u64>) {
        let redis = &mut self.store.raw(0);
        pages.for_each(|page| check(redis, &format!("SELECT 1;DEL page{page}"), ":1"));
    }

    /// Waits until the checkpoints hold this many pages, and at most what a daemon tolerates beyond them.
    fn await_checkpoints(&self, pages: u64) {
        let dir = self.store.cluster.state_dir("n1").join("data");
        poll("smaller checkpoints", || {
            let files = fs::read_dir(&dir).unwrap().flatten();
            let checkpoints =
                files.filter(|file| file.file_name().to_string_lossy().starts_with("checkpoint"));
            let bytes: u64 = checkpoints.flat_map(|file| file.metadata()).map(|it| it.len()).sum();
            let metrics = get(&self.metrics, "/metrics").1;
            let is_done = bytes > 0 && value(&metrics, "haystack_storage_checkpointing", "") == 0.0;
            (is_done && (pages..=pages / 4 * 5 + 9).contains(&(bytes / MIB))).then_some(())
        });
    }

    fn assert_runs_in_the_smaller_container(&mut self, pages: u64) {
        self.store.cluster.stop("n1");
        self.start(SMALL_MIB);
        let redis = &mut self.store.raw(0);
        check(redis, "GET kept", "$3 yes");
        check(redis, "SELECT 1;DBSIZE", &format!(":{pages}"));
        let code = process_mib(self.store.cluster.pid("n1"), "RssFile:");
        assert!(self.store.peak_mib(0) < SMALL_MIB + code, "{} MiB", self.store.peak_mib(0));
    }

    fn assert_does_not_fit(&mut self) {
        self.store.cluster.kill("n1");
        self.start(SMALL_MIB);
        let (status, message) = self.store.cluster.until_exit("n1");
        assert_eq!(status, Some(78), "{message}");
        assert!(message.contains("memory of 80 MiB") && message.contains("`memory_ceiling`"), "{message}");
        assert!(self.store.cluster.log("n1").contains("loading the state directory"));
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_daemon_whose_data_does_not_fit_exits_and_starts_after_the_remedy() {
    let mut daemon = Daemon::filled();
    // The data is in the log at first, and then in a checkpoint.
    for (before, after) in [(PAGES, 70), (70, 10)] {
        daemon.assert_does_not_fit();
        daemon.start(LARGE_MIB);
        check(&mut daemon.store.raw(0), "SELECT 1;DBSIZE", &format!(":{before}"));
        daemon.delete_pages(after..before);
        daemon.await_checkpoints(after);
    }
    daemon.assert_runs_in_the_smaller_container(10);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_daemon_starts_in_a_smaller_container_after_a_flush() {
    let mut daemon = Daemon::filled();
    check(&mut daemon.store.raw(0), "SELECT 1;FLUSHDB", "+OK");
    daemon.await_checkpoints(0);
    daemon.assert_runs_in_the_smaller_container(0);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_crash_after_a_flush_only_delays_the_smaller_checkpoints() {
    let mut daemon = Daemon::filled();
    check(&mut daemon.store.raw(0), "SELECT 1;FLUSHDB", "+OK");
    daemon.store.cluster.kill("n1");
    daemon.start(LARGE_MIB);
    check(&mut daemon.store.raw(0), "GET kept", "$3 yes");
    daemon.await_checkpoints(0);
    daemon.assert_runs_in_the_smaller_container(0);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_ceiling_that_nothing_enforces_stops_no_start_unless_it_was_lowered() {
    let mut daemon = Daemon::filled();
    daemon.store.cluster.kill("n1");
    // Earlier releases do not write this file.
    fs::remove_file(daemon.store.cluster.state_dir("n1").join("ceiling")).unwrap();
    for pages in [PAGES, PAGES - 1] {
        daemon.start(SMALL_MIB);
        check(&mut daemon.store.raw(0), "SELECT 1;DBSIZE", &format!(":{pages}"));
        daemon.delete_pages(pages - 1..pages);
        daemon.store.cluster.kill("n1");
    }
}

#[test]
#[ignore = "tests/run e2e: needs the right to create cgroups"]
fn a_daemon_exits_if_another_has_taken_the_memory_of_their_container() {
    let cgroup = Cgroup::with_memory(None, 115, 200 * MIB).unwrap();
    let [mut first, mut second] = [(); 2].map(|()| Daemon::filled());
    for daemon in [&mut first, &mut second] {
        daemon.store.cluster.kill("n1");
        daemon.store.cluster.wrap("n1", &cgroup.wrapper().iter().map(String::as_str).collect::<Vec<_>>());
    }
    first.start(200);
    check(&mut first.store.raw(0), "GET kept", "$3 yes");
    second.start(200);
    let (status, message) = second.store.cluster.until_exit("n1");
    // systemd starts it again after this status.
    assert_eq!(status, Some(71), "{message}");
    assert!(message.contains("other processes"), "{message}");
    assert_eq!(cgroup.kills(), 0);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_stop_warns_unless_the_next_start_needs_no_memory_for_deleted_data() {
    let mut daemon = Daemon::filled();
    daemon.delete_pages(0..PAGES);
    // Further signals end the wait for the checkpoints.
    let cluster = &mut daemon.store.cluster;
    poll("the end of the wait", || {
        cluster.signal("n1", "TERM");
        let log = cluster.log("n1");
        (log.contains("second stop signal") || log.contains("INFO stopped")).then_some(())
    });
    cluster.until_exit("n1");
    let has_warned = cluster.log("n1").contains("the memory of the deleted data");
    daemon.start(if has_warned { LARGE_MIB } else { SMALL_MIB });
    check(&mut daemon.store.raw(0), "GET kept", "$3 yes");
    daemon.await_checkpoints(0);
    daemon.assert_runs_in_the_smaller_container(0);
}
