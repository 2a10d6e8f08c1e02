//! The `haystackctl` commands of feature levels 3 and 4 against real daemons.

mod access;
mod collections;
mod data;
mod files;
mod lock;
mod long_values;
mod migrate;
mod register;
mod restore;
mod tokens;
mod undo_flush;
mod watch;
mod watch_gaps;

use std::process::{Command, Output, Stdio};

use haystack_e2e::process::{Lines, Process, TIMEOUT};
use haystack_e2e::{Cluster, feed, text};

/// One node with several partitions. Faults are the subject of other tests.
fn cluster() -> Cluster {
    Cluster::found(1, &["--partitions=4"])
}

/// Builds a `haystackctl` command from `line`, split at spaces, with a timeout long enough for a busy host.
fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = cluster.ctl_command(&["--timeout", "120"]);
    command.args(line.split(' '));
    command
}

/// Runs a command line with some input, checks its exit status, and returns its standard output and error.
#[track_caller]
fn run(cluster: &Cluster, line: &str, input: impl AsRef<[u8]>, status: i32) -> (String, String) {
    checked(&feed(&mut command(cluster, line), input.as_ref()), status)
}

#[track_caller]
fn checked(output: &Output, status: i32) -> (String, String) {
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{out}{err}");
    (out, err)
}

#[track_caller]
fn ok(cluster: &Cluster, line: &str) -> String {
    run(cluster, line, "", 0).0
}

#[track_caller]
fn fails(cluster: &Cluster, line: &str, status: i32, phrase: &str) {
    let (_, said) = run(cluster, line, "", status);
    assert!(said.contains(phrase), "{line}: {said}");
}

/// The remaining time to live of a key in seconds.
fn ttl(cluster: &Cluster, key: &str) -> f64 {
    ok(cluster, &format!("ttl {key}")).strip_suffix("s\n").unwrap().parse().unwrap()
}

/// Starts a command in the background, with all three standard streams piped.
fn spawn(command: &mut Command) -> Process {
    Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()))
}
