//! Child processes that end with this process, and whose output is read line by line.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead as _, BufReader, Read};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::binaries::{PREBUILT, binary};
use crate::pauses;
use crate::timing::{self, Timing};

/// The timeout of every wait, long enough for a busy host.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Variables that would change what a daemon logs, whom it notifies, or how long it waits.
const WITHHELD: [&str; 8] = [
    "HAYSTACK_PAUSES",
    "JOURNAL_STREAM",
    "NOTIFY_SOCKET",
    "REDIS_PASSWORD",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    PREBUILT,
    timing::VARIABLE,
];

/// A shell that kills its own process group once its input closes, which happens when this process ends in any way.
static WATCHDOG: LazyLock<Child> = LazyLock::new(|| {
    // If a member is stopped when the group loses its parent, the kernel first sends SIGHUP to all members.
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "trap '' HUP; read -r line; kill -s KILL 0"]).process_group(0);
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
});

/// Builds a command whose process is killed when this one ends, with all descendants that stay in its process group.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    // All tests of a binary share one process, and each child costs it several descriptors.
    raise_open_file_limit();
    pauses::start();
    let mut command = Command::new(program);
    command.process_group(WATCHDOG.id() as i32).stdin(Stdio::null());
    for name in WITHHELD {
        command.env_remove(name);
    }
    command
}

/// Raises this process's soft limit on open files to the hard limit.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
}

/// Calls `check` until it returns a value, for conditions that have no event to wait for.
#[expect(clippy::disallowed_methods, reason = "a test of real daemons ends in real time")]
pub fn poll<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A running process, which is killed when dropped.
#[derive(Debug)]
pub struct Process {
    /// The underlying handle.
    pub child: Child,
    /// Standard output. Empty unless it is piped.
    pub out: Lines,
    /// Standard error. Empty unless it is piped.
    pub err: Lines,
}

/// Builds a `haystackd` command with piped output. Its daemons are [tolerant](Timing::Tolerant), and must be the first
/// at their addresses.
pub fn haystackd(args: &[&str]) -> Command {
    let mut command = command(binary("haystackd"));
    command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
    if matches!(args, ["run" | "dev", ..]) {
        Timing::Tolerant.apply(&mut command, true);
    }
    command
}

/// Runs `haystackd` to completion, and returns its exit status, standard output and standard error.
pub fn outcome(args: &[&str]) -> (i32, String, String) {
    let output = haystackd(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap_or(-1), text(output.stdout), text(output.stderr))
}

impl Process {
    /// Spawns `command`.
    pub fn start(command: &mut Command) -> Self {
        let mut child = command.spawn().unwrap();
        Self { out: Lines::of(child.stdout.take()), err: Lines::of(child.stderr.take()), child }
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        kill(self.child.id(), signal);
    }

    /// Waits for the exit, asserts its status, and returns the remaining standard output and error.
    #[track_caller]
    pub fn expect_exit(self, code: i32) -> (String, String) {
        let (status, out, err) = self.end();
        assert_eq!(status.code(), Some(code), "{status}: {out}{err}");
        (out, err)
    }

    /// Sends SIGTERM, asserts a successful exit, and returns the remaining standard error.
    #[track_caller]
    pub fn stop(self) -> String {
        self.signal(Signal::TERM);
        self.expect_exit(0).1
    }

    /// The lines of standard output up to the first one that contains `text`.
    pub fn until(&self, text: &str) -> Vec<String> {
        self.out.until(text)
    }

    /// The lines of standard error up to the first one that contains `text`.
    pub fn logs_until(&self, text: &str) -> Vec<String> {
        self.err.until(text)
    }

    /// Waits until this process and all its descendants, which share its standard error, are gone.
    pub fn end(mut self) -> (ExitStatus, String, String) {
        let out = self.out.rest();
        let err = self.err.rest();
        (self.child.wait().unwrap(), out, err)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The daemons of `haystackd dev` exit when their parent dies.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The lines of a pipe as they arrive.
#[derive(Debug)]
pub struct Lines(Receiver<String>);

impl Lines {
    /// Reads `pipe` on a new thread. `None` gives no lines.
    pub fn of(pipe: Option<impl Read + Send + 'static>) -> Self {
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(pipe?).lines().try_for_each(|line| sender.send(line.ok()?).ok())
        });
        Self(lines)
    }

    /// Waits for the next line.
    #[track_caller]
    pub fn next(&self) -> String {
        self.0.recv_timeout(TIMEOUT).unwrap()
    }

    fn until(&self, text: &str) -> Vec<String> {
        let mut seen: Vec<String> = Vec::new();
        while !seen.last().is_some_and(|line| line.contains(text)) {
            match self.0.recv_timeout(TIMEOUT) {
                Ok(line) => seen.push(line),
                Err(error) => panic!("waiting for {text:?}: {error}, after\n{}", seen.join("\n")),
            }
        }
        seen
    }

    /// The remaining lines, once every process has closed the pipe.
    #[track_caller]
    pub fn rest(&self) -> String {
        let mut rest = String::new();
        loop {
            match self.0.recv_timeout(TIMEOUT) {
                Ok(line) => rest = rest + &line + "\n",
                Err(RecvTimeoutError::Disconnected) => return rest,
                Err(RecvTimeoutError::Timeout) => panic!("the pipe is still open after\n{rest}"),
            }
        }
    }
}

/// Sends a signal to a process that the test started. After SIGSTOP, waits until it has stopped.
pub fn kill(pid: u32, signal: Signal) {
    pauses::send(pid, signal);
    if signal == Signal::STOP {
        // One thread takes the signal and then stops the others, which can answer requests until then.
        poll("a process to stop", || (!has_live_thread(pid)).then_some(()));
    }
}

/// Whether a thread of this process is running, or sleeps interruptibly (proc_pid_stat(5)).
fn has_live_thread(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    stats.any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'S'])))
}
