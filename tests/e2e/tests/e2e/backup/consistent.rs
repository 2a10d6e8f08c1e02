//! Point-in-time backups.
//!
//! With `HAYSTACK_BACKUPS=N`, each transfer test takes N backups, with more clients, partitions and data. The test
//! without faults then requires every write to finish within 200 ms, which needs a release build and an idle host.
#![expect(clippy::disallowed_methods, reason = "pauses are measured, and faults scattered, in real time")]

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use haystack_client::{BlockingClient, Op, Options, Txn};
use haystack_e2e::{Cluster, binary, ctl_command, feed, is_whole, json, poll, signal, text};
use haystack_wire::keys::Rights;
use haystack_wire::rng::Rng;

use super::{assert_fails, contents, fill, path};

const ACCOUNTS: u64 = 1000;
const BALANCE: i64 = 1000;
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[derive(Default)]
struct Load {
    is_over: AtomicBool,
    transfers: AtomicU64,
    /// The highest transfer latency since the last reset.
    longest_us: AtomicU64,
}

impl Load {
    fn run(&self, options: Options, seed: u64) {
        let client = BlockingClient::connect(options.timeout(Duration::from_secs(60))).unwrap();
        let mut rng = Rng::from_u64(seed);
        while !self.is_over.load(Relaxed) {
            let amount = 1 + rng.below(50).cast_signed();
            let transfer: Txn = [-amount, amount]
                .into_iter()
                .map(|by| Op::incr(format!("account/{}", rng.below(ACCOUNTS)), by))
                .collect();
            let start = Instant::now();
            client.txn(transfer).unwrap();
            self.longest_us.fetch_max(start.elapsed().as_micros() as u64, Relaxed);
            self.transfers.fetch_add(1, Relaxed);
        }
    }

    /// Waits for `more` transfers to complete, and returns the highest latency since the previous call.
    fn longest_after(&self, more: u64) -> Duration {
        let goal = self.transfers.load(Relaxed) + more;
        poll("transfers", || (self.transfers.load(Relaxed) >= goal).then_some(()));
        Duration::from_micros(self.longest_us.swap(0, Relaxed))
    }
}

fn back_up_transfers(has_faults: bool) {
    let asked =
        env::var("HAYSTACK_BACKUPS").ok().map(|count| count.parse().expect("HAYSTACK_BACKUPS is a number"));
    let (backups, clients, partitions, filler) =
        asked.map_or((2, 4, 8, 500), |count| (count, 16, 64, 20_000));
    let mut cluster = Cluster::durable(3, &[&format!("--partitions={partitions}")]);
    fill(&cluster, filler);
    let accounts: String = (0..ACCOUNTS).map(|n| format!("account/{n}\t{BALANCE}\n")).collect();
    assert!(
        feed(&mut cluster.ctl_command(&["load", "-", "--timeout", "60"]), accounts.as_bytes())
            .status
            .success()
    );
    let load = Arc::new(Load::default());
    let spawn = |seed| {
        let load = Arc::clone(&load);
        let options = cluster.client();
        thread::spawn(move || load.run(options, seed))
    };
    let writers: Vec<_> = (0..clients).map(spawn).collect();
    // Discard the first latencies, which include opening the clients' sessions.
    load.longest_after(2 * clients * partitions);

    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng::from_u64(1);
    let mut files = Vec::new();
    let mut between = Duration::ZERO;
    let mut during = Duration::ZERO;
    for round in 0..backups {
        between = between.max(load.longest_after(clients * partitions));
        let file = path(&dir, &round.to_string());
        let mut command = cluster.ctl_command(&["backup", &file, "--json", "--timeout", "60"]);
        let backup = command.stdout(Stdio::piped()).spawn().unwrap();
        if has_faults {
            // Vary the phase of the backup that the fault hits. The test must pass with any delay.
            thread::sleep(Duration::from_millis(rng.below(80)));
            if round % 2 == 0 {
                cluster.order(&["split", &(1 + round / 2).to_string(), "--wait", "--timeout", "60"]);
            } else {
                let name = format!("n{}", 1 + round % 3);
                cluster.kill(&name);
                cluster.start(&name);
            }
            cluster.poll_json(&["status"], is_whole);
        }
        let output = backup.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stdout));
        during = during.max(load.longest_after(4 * clients));
        assert_eq!(json(&output)["consistent"], true);
        files.push(file);
    }
    load.is_over.store(true, Relaxed);
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    drop(cluster);

    for file in &files {
        let target = Cluster::found(1, &["--partitions=1"]);
        target.order(&["restore", file, "--timeout", "60"]);
        let restored = contents(&target);
        let balances = restored.iter().filter(|(key, _)| key.starts_with("account/"));
        let total: i64 = balances.map(|(_, balance)| balance.parse::<i64>().unwrap()).sum();
        assert_eq!(
            (total, restored.len()),
            (BALANCE * ACCOUNTS.cast_signed(), filler + ACCOUNTS as usize),
            "{file}"
        );
    }
    println!(
        "faults: {has_faults}; all {backups} backups are consistent and restore the total; {} transfers; the longest took \
         {during:.1?} during backups and {between:.1?} between them",
        load.transfers.load(Relaxed)
    );
    if asked.is_some() && !has_faults {
        assert!(during <= PAUSE_MAX);
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn backups_keep_transfers_atomic_without_faults() {
    back_up_transfers(false);
}

#[test]
#[ignore = "tests/run e2e"]
fn backups_keep_transfers_atomic_under_kills_and_splits() {
    back_up_transfers(true);
}

#[test]
fn backup_at_the_memory_limit_is_consistent_and_an_impossible_one_replaces_nothing() {
    let cluster =
        Cluster::bootstrap_keyed(binary("haystackd"), 1, &["--partitions=4", "--memory-limit=1MiB"]);
    let lines: String = (0..2000).map(|n| format!("{n}\t{n:01000}\n")).collect();
    let load = feed(&mut cluster.ctl_command(&["load", "-", "--timeout", "60"]), lines.as_bytes());
    assert!(text(&load.stderr).contains("memory limit"), "{}", text(&load.stderr));
    let dir = tempfile::tempdir().unwrap();
    let file = path(&dir, "backup");
    let key = path(&dir, "key");
    let back_up = |admin, args: &[&str]| {
        fs::write(&key, cluster.client_key(Rights { read: true, write: false, admin })).unwrap();
        ctl_command(&cluster.address("n1"), &["backup", "--key-file", &key, "--timeout", "60"])
            .args(args)
            .output()
            .unwrap()
    };
    let keys = contents(&cluster).len();
    let taken = back_up(true, &["-", "--consistent"]).stdout;
    fs::write(&file, &taken).unwrap();
    let found = cluster.ask(&["backup", "--verify", "--consistent", &file]);
    assert_eq!((&found["consistent"], &found["keys"]), (&true.into(), &keys.into()));

    assert_fails(&back_up(false, &[&file]), 3, &["was not written", "`r` and `a`", "dump"]);
    fs::write(&key, cluster.client_key(Rights { read: false, write: true, admin: true })).unwrap();
    let refused =
        ctl_command(&cluster.address("n1"), &["backup", &file, "--key-file", &key]).output().unwrap();
    assert_fails(&refused, 3, &["was not written", "`r` and `a`"]);
    assert!(fs::read(&file).unwrap() == taken);

    let unbuffered = cluster.ctl_command(&["backup", "-"]).env("TMPDIR", "/dev/null").output().unwrap();
    assert_fails(&unbuffered, 2, &["NOT a complete backup", "TMPDIR"]);
    assert!(unbuffered.stdout.is_empty());
}

#[test]
fn inconsistent_backup_of_an_earlier_release_restores_with_a_warning() {
    let backup = include_bytes!("../../../../fuzz/seeds/backup/format-1");
    let cluster = Cluster::found(1, &["--partitions=1"]);
    let run = |args: &[&str]| feed(&mut cluster.ctl_command(args), backup);
    assert_fails(&run(&["backup", "--verify", "-"]), 0, &["intact", "NOT consistent"]);
    assert_fails(&run(&["backup", "--verify", "--consistent", "-"]), 3, &["intact", "NOT consistent"]);
    assert_fails(&run(&["restore", "-", "--timeout", "60"]), 0, &["warning", "NOT consistent", "restored"]);
    assert_ne!(cluster.ask(&["backup", "/dev/null"])["keys"], 0);
}

#[test]
fn backup_interrupted_by_a_signal_leaves_no_temporary_file() {
    let cluster = Cluster::found(1, &["--partitions=2"]);
    cluster.signal("n1", "STOP");
    let backups = ["INT", "HUP", "QUIT", "TERM"].map(|name| {
        let dir = tempfile::tempdir().unwrap();
        // Restore the default signal actions, in case the tests run under `nohup`.
        let mut command = std::process::Command::new("env");
        command
            .arg("--default-signal")
            .arg(binary("haystackctl"))
            .args(["--connect", &cluster.address("n1")]);
        let backup = command.args(["backup", &path(&dir, "backup"), "--timeout", "60"]).spawn().unwrap();
        poll("the temporary file", || fs::read_dir(dir.path()).unwrap().next()).unwrap();
        (0..2).for_each(|_| signal(backup.id(), name));
        (backup, dir, name)
    });
    for (mut backup, dir, name) in backups {
        assert_eq!(backup.wait().unwrap().code(), Some(1), "{name}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{name}");
    }
}
