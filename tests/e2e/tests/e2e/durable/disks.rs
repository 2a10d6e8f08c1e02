//! Disks that fill up, fail or stall under a running node.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use haystack_e2e::metrics::{get, value};
use haystack_e2e::{Cluster, feed, poll, ports, signal, text};

use super::{FIRST_SEGMENT, FLAGS, assert_holds, assert_refuses, files, load, until_repaired};
use crate::redis_port::raw;

/// Gives the next start of `n1` an empty file system of this size, in a mount namespace of its own.
fn use_tmpfs(cluster: &mut Cluster, size: &str) {
    let script = format!("mount -t tmpfs -o size={size} tmpfs \"$0\" && HAYSTACK_DUMPABLE=1 exec \"$@\"");
    let dir = cluster.state_dir("n1");
    cluster
        .wrap("n1", &["unshare", "--map-root-user", "--mount", "sh", "-c", &script, dir.to_str().unwrap()]);
}

/// An empty XFS on a loop device. It is mounted in a namespace of its own, so it does not outlive a killed test.
struct Volume {
    /// A process that keeps the mount namespace alive until its standard input closes.
    holder: Child,
    /// The mount point, as seen from outside the namespace.
    root: PathBuf,
}

impl Volume {
    fn mount(dir: &Path) -> Self {
        // 300 MiB is the smallest size that `mkfs.xfs` accepts.
        let script = r#"truncate -s 300M "$0.img"; mkfs.xfs -q -m reflink=1 "$0.img"; mount -o loop "$0.img" "$0"
            rm "$0.img"; echo; exec cat"#;
        let mut holder = Command::new("unshare")
            .args(["--mount", "sh", "-ec", script])
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        holder.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("cannot mount XFS on a loop device");
        Self { root: format!("/proc/{}/root{}", holder.id(), dir.display()).into(), holder }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // `wait` first closes the holder's standard input, which makes it exit.
        let _ = self.holder.wait();
    }
}

/// Restarts `n1` under strace, which injects `fault` into every sync of the log from the 50th on.
fn inject(cluster: &mut Cluster, fault: &str) {
    cluster.stop("n1");
    let segment = cluster.state_dir("n1").join(FIRST_SEGMENT);
    let fault = format!("inject=fdatasync:{fault}:when=50+");
    cluster.wrap(
        "n1",
        &["strace", "-D", "-f", "-o", "/dev/null", "-e", &fault, "-P", segment.to_str().unwrap()],
    );
    cluster.start("n1");
}

/// Writes one record at a time until `n1` has logged `text`.
fn write_until_logged(cluster: &Cluster, text: &str) -> super::Records {
    let mut records = super::Records::new();
    poll(text, || {
        records.extend(load(cluster, &records.len().to_string(), 1));
        cluster.log("n1").contains(text).then_some(())
    });
    records
}

/// The ID of the strace process started by [`inject`]. Dropping this kills strace, which ends the injected fault.
struct Tracer(u32);

impl Drop for Tracer {
    fn drop(&mut self) {
        signal(self.0, "KILL");
    }
}

fn process_status(pid: u32, field: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find_map(|line| line.strip_prefix(field)).unwrap().trim().to_owned()
}

fn enable_metrics(cluster: &mut Cluster) -> String {
    let addr = ports::address();
    cluster.add_flags("n1", &["--metrics", &addr]);
    addr
}

#[test]
#[ignore = "tests/run e2e: needs user namespaces and promtool"]
fn node_with_a_full_disk_refuses_writes_until_space_is_freed() {
    let mut cluster = Cluster::durable(1, FLAGS);
    cluster.stop("n1");
    use_tmpfs(&mut cluster, "4m");
    assert_refuses(&mut cluster, "n1", 74, &["No space left", "Free up space"]);

    use_tmpfs(&mut cluster, "100m");
    let redis = ports::address();
    cluster.add_flags("n1", &["--resp", &redis]);
    let metrics = enable_metrics(&mut cluster);
    cluster.start_all();
    cluster.until_logged("n1", "will not survive a reboot");
    let mut records = load(&cluster, "before", 100);
    let ballast = PathBuf::from(format!(
        "/proc/{}/root{}/ballast",
        cluster.pid("n1"),
        cluster.state_dir("n1").display()
    ));
    let mut file = fs::File::create(&ballast).unwrap();
    while file.write_all(&vec![0; 1 << 20]).is_ok() {}
    drop(file);
    cluster.until_logged("n1", "or enlarge it");
    let put = cluster.ctl(&["put", "data-refused", "x"]);
    assert_eq!(put.status.code(), Some(3));
    let reply = raw::open(redis.parse().unwrap()).ask(&["SET", "data-refused", "x"]);
    assert!(
        reply.starts_with("-OOM command not allowed") && reply.contains("n1 is out of disk space"),
        "{reply}"
    );
    assert_holds(&cluster, &records);
    // The advice must not suggest deleting keys, since an unrelated file fills the disk.
    for advice in [text(&put.stderr), text(&cluster.ctl(&["status"]).stdout), cluster.log("n1")] {
        assert!(advice.contains("or enlarge it") && !advice.contains("delete keys"), "{advice}");
    }
    cluster.order(&["backup", "--consistent", "/dev/null"]);

    let page = get(&metrics, "/metrics").1;
    assert_eq!(
        value(&page, "haystack_storage_disk_low", "") + value(&page, "haystack_storage_disk_full", ""),
        1.0
    );
    for name in ["sync_duration_seconds_count", "wal_bytes", "wal_written_bytes_total", "durable"] {
        assert!(value(&page, &format!("haystack_storage_{name}"), "") > 0.0, "{name}: {page}");
    }
    let checked = feed(Command::new("promtool").args(["check", "metrics"]), page.as_bytes());
    assert!(checked.status.success(), "{}", text(&checked.stderr));

    fs::remove_file(ballast).unwrap();
    cluster.until_logged("n1", "healthy again");
    records.extend(load(&cluster, "after", 100));
    assert_holds(&cluster, &records);
}

#[test]
#[ignore = "tests/run e2e: needs root and xfsprogs"]
fn a_full_copy_on_write_disk_serves_reads_and_loses_nothing() {
    let mut cluster = Cluster::durable(1, FLAGS);
    cluster.stop("n1");
    let volume = Volume::mount(&cluster.state_dir("n1"));
    cluster.wrap("n1", &["nsenter", &format!("--mount=/proc/{}/ns/mnt", volume.holder.id())]);
    cluster.start_all();
    let mut records = load(&cluster, "before", 100);

    // The copy shares the blocks of the log, so each overwrite needs new ones.
    let copy = Command::new("cp")
        .arg("--reflink=always")
        .args([FIRST_SEGMENT, "copy"].map(|name| volume.root.join(name)))
        .status();
    assert!(copy.unwrap().success());
    let mut filler = fs::File::create(volume.root.join("filler")).unwrap();
    poll("the log to run out of space", || {
        // Keep filling the disk, to consume the reserve that the node releases. Use deletes to write to the log, since
        // puts are already refused.
        while filler.write_all(&[0; 4096]).is_ok() {}
        let deleted = cluster.ctl(&["delete", "absent", "--timeout", "1"]);
        (deleted.status.code() == Some(3)).then_some(())
    });
    cluster.until_logged("n1", "disk is full");
    assert_holds(&cluster, &records);

    filler.set_len(0).unwrap();
    poll("a write", || cluster.ctl(&["put", "filler", "x"]).status.success().then_some(()));
    records.extend(load(&cluster, "after", 100));
    cluster.kill("n1");
    cluster.start_all();
    assert_holds(&cluster, &records);
}

#[test]
#[ignore = "tests/run e2e: needs root and xfsprogs"]
fn files_on_xfs_take_no_more_than_their_sizes() {
    const KEPT_BYTES: u64 = 20_000_000;
    let mut cluster = Cluster::durable(1, &["--partitions", "1"]);
    cluster.stop("n1");
    let volume = Volume::mount(&cluster.state_dir("n1"));
    cluster.wrap("n1", &["nsenter", &format!("--mount=/proc/{}/ns/mnt", volume.holder.id())]);
    cluster.start_all();
    let value = "x".repeat(100_000);
    let input: String =
        (0..KEPT_BYTES / 100_000).map(|n| format!("kept{n}\t{value}\ngone{n}\t{value}\n")).collect();
    let loaded = feed(&mut cluster.ctl_command(&["--timeout", "60", "load", "-"]), input.as_bytes());
    assert!(loaded.status.success(), "{}", text(&loaded.stderr));

    // A mass deletion causes a checkpoint. A running daemon samples its size, and could miss the peak. A start measures it.
    cluster.stop("n1");
    cluster.start_all();
    cluster.order(&["--timeout", "60", "delete", "--prefix", "gone", "--yes"]);
    poll("a checkpoint", || {
        let mut largest = 0;
        for file in files(&volume.root.join("data"), "checkpoint").iter().flat_map(fs::metadata) {
            assert!(file.blocks() * 512 < file.len() + (1 << 20), "{file:?}");
            largest = file.len().max(largest);
        }
        (largest >= KEPT_BYTES).then_some(())
    });
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn a_failed_sync_ends_the_daemon_and_loses_nothing() {
    let mut cluster = Cluster::durable(3, FLAGS);
    inject(&mut cluster, "error=EIO");
    let records = write_until_logged(&cluster, "cannot sync");
    let (code, message) = cluster.until_exit("n1");
    assert!(code == Some(74) && message.contains(FIRST_SEGMENT) && message.contains("dmesg"), "{message}");
    cluster.wrap("n1", &[]);
    cluster.start("n1");
    until_repaired(&cluster, "n1");
    cluster.kill("n2");
    assert_holds(&cluster, &records);
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn enospc_on_log_sync_keeps_reads_working_and_writes_resume_when_it_clears() {
    let mut cluster = Cluster::durable(1, FLAGS);
    inject(&mut cluster, "error=ENOSPC");
    let pid = cluster.pid("n1");
    let tracer =
        Tracer(poll("strace", || process_status(pid, "TracerPid:").parse().ok().filter(|id| *id != 0)));
    let mut records = load(&cluster, "before", 5);
    poll("a refusal", || {
        (cluster.ctl(&["put", "filler", "x", "--timeout", "1"]).status.code() == Some(3)).then_some(())
    });
    cluster.until_logged("n1", "disk is full");
    assert_holds(&cluster, &records);

    drop(tracer);
    poll("a write", || cluster.ctl(&["put", "filler", "x"]).status.success().then_some(()));
    records.extend(load(&cluster, "after", 100));
    cluster.kill("n1");
    cluster.wrap("n1", &[]);
    cluster.start_all();
    assert_holds(&cluster, &records);
}

#[test]
#[ignore = "tests/run e2e: needs strace"]
fn stalled_log_sync_blocks_neither_cluster_writes_nor_daemon_shutdown() {
    let mut cluster = Cluster::durable(3, FLAGS);
    let metrics = enable_metrics(&mut cluster);
    inject(&mut cluster, "delay_enter=600s");
    let pid = cluster.pid("n1");
    let tracer =
        Tracer(poll("strace", || process_status(pid, "TracerPid:").parse().ok().filter(|id| *id != 0)));
    let mut records = write_until_logged(&cluster, "has stalled");
    records.extend(load(&cluster, "stalled", 100));
    assert_eq!(value(&get(&metrics, "/metrics").1, "haystack_storage_disk_stalled", ""), 1.0);
    cluster.signal("n1", "TERM");
    // As with a real stall, the process cannot be reaped while one of its threads is stuck.
    poll("the main thread to exit", || process_status(pid, "State:").starts_with('Z').then_some(()));
    drop(tracer);
    assert_eq!(cluster.until_exit("n1").0, Some(0));
    assert_holds(&cluster, &records);
}

#[test]
fn status_warns_of_disks_that_are_too_small_until_the_memory_limit_is_lowered() {
    let cluster = Cluster::durable(3, &["--memory-limit", "1000TiB", "--partitions", "1"]);
    let await_warnings = |count| {
        cluster.poll_json(&["status"], |status| {
            status["health"] == "ok"
                && status["warnings"].to_string().matches("of disk space").count() == count
        })
    };
    await_warnings(3);
    cluster.order(&["config", "set", "memory_limit", "16MiB"]);
    await_warnings(0);
}
