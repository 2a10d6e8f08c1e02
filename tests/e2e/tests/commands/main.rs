//! The `haystackctl` commands of feature level 3 against real daemons.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod data;
mod files;
mod lock;
mod restore;
mod tokens;
mod watch;

use std::io::{BufRead as _, BufReader, Read};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use haystack_e2e::{Cluster, feed, text};

const PATIENCE: Duration = Duration::from_secs(120);

/// One node with several partitions. Faults are the subject of other tests.
fn cluster() -> Cluster {
    Cluster::found(1, &["--partitions=4"])
}

/// A command line, split at spaces, with a timeout that suits a busy host.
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
    let (out, err) = (text(&output.stdout), text(&output.stderr));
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

/// The lines of a pipe as they arrive.
struct Lines(Receiver<String>);

impl Lines {
    fn of(pipe: impl Read + Send + 'static) -> Self {
        let (sender, lines) = channel();
        thread::spawn(move || {
            BufReader::new(pipe).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self(lines)
    }

    #[track_caller]
    fn next(&self) -> String {
        self.0.recv_timeout(PATIENCE).unwrap()
    }

    /// The remaining lines, once every process has closed the pipe.
    #[track_caller]
    fn rest(&self) -> String {
        let mut rest = String::new();
        loop {
            match self.0.recv_timeout(PATIENCE) {
                Ok(line) => rest += &format!("{line}\n"),
                Err(RecvTimeoutError::Disconnected) => return rest,
                Err(RecvTimeoutError::Timeout) => panic!("the pipe is still open after: {rest}"),
            }
        }
    }
}

/// A command that runs beside the test, and ends with it.
struct Running {
    process: Child,
    out: Lines,
    err: Lines,
}

impl Running {
    fn start(command: &mut Command) -> Self {
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (out, err) =
            (Lines::of(process.stdout.take().unwrap()), Lines::of(process.stderr.take().unwrap()));
        Self { process, out, err }
    }

    fn signal(&self, name: &str) {
        haystack_e2e::signal(self.process.id(), name);
    }

    /// Waits for the exit status, and returns the rest of standard output and error.
    #[track_caller]
    fn end(mut self, status: i32) -> (String, String) {
        let (out, err) = (self.out.rest(), self.err.rest());
        assert_eq!(self.process.wait().unwrap().code(), Some(status), "{out}{err}");
        (out, err)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
