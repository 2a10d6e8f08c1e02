//! Disks that fill up, fail or stall under a running node.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use haystack_e2e::metrics::{get, value};
use haystack_e2e::{Cluster, feed, poll, ports, signal, text};

use crate::{FIRST_SEGMENT, FLAGS, assert_holds, assert_refuses, load, until_repaired};

/// Gives the next start of `n1` an empty file system of this size, in a mount namespace of its own.
fn use_tmpfs(cluster: &mut Cluster, size: &str) {
    let script = format!("mount -t tmpfs -o size={size} tmpfs \"$0\" && HAYSTACK_DUMPABLE=1 exec \"$@\"");
    let dir = cluster.state_dir("n1");
    cluster
        .wrap("n1", &["unshare", "--map-root-user", "--mount", "sh", "-c", &script, dir.to_str().unwrap()]);
}

/// Restarts `n1` with a fault in each sync of its log after the 50th.
fn inject(cluster: &mut Cluster, fault: &str) {
    cluster.stop("n1");
    let (segment, fault) =
        (cluster.state_dir("n1").join(FIRST_SEGMENT), format!("inject=fdatasync:{fault}:when=50+"));
    cluster.wrap(
        "n1",
        &["strace", "-D", "-f", "-o", "/dev/null", "-e", &fault, "-P", segment.to_str().unwrap()],
    );
    cluster.start("n1");
}

/// Writes one record at a time until `n1` has logged `text`.
fn write_until_logged(cluster: &Cluster, text: &str) -> crate::Records {
    let mut records = crate::Records::new();
    poll(text, || {
        records.extend(load(cluster, &records.len().to_string(), 1));
        cluster.log("n1").contains(text).then_some(())
    });
    records
}

/// The strace of [`inject`]. Dropping it ends a stall.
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
fn a_full_disk_refuses_new_data_and_recovers_by_itself() {
    let mut cluster = Cluster::durable(1, FLAGS);
    cluster.stop("n1");
    use_tmpfs(&mut cluster, "4m");
    assert_refuses(&mut cluster, "n1", 74, &["No space left", "Free up space"]);

    use_tmpfs(&mut cluster, "100m");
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
    cluster.until_logged("n1", "refusing");
    assert_eq!(cluster.ctl(&["put", "data-refused", "x"]).status.code(), Some(3));
    assert_holds(&cluster, &records);
    // Deleting keys would not help: they are not what fills the disk.
    for advice in [text(&cluster.ctl(&["status"]).stdout), cluster.log("n1")] {
        assert!(advice.contains("or enlarge it") && !advice.contains("delete keys"), "{advice}");
    }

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
fn a_log_that_cannot_be_overwritten_serves_reads_and_resumes() {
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
fn a_stalled_sync_holds_up_neither_the_cluster_nor_a_stop() {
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
