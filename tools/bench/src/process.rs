//! Finds and runs programs, stops child processes, reads what they use, and waits for them.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use haystack_launcher::text;
use tempfile::TempDir;

use crate::{Fallible, interrupt};

/// The time after which a wait fails. It suffices to restore a large store, or to spread one over new nodes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(600);
/// The pause between two looks at a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The unit of the times in `/proc/PID/stat`.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// The shell command that installs the client libraries, and makes them available to the following commands.
pub(crate) const LIBRARIES: &str = ". tests/clients/setup.sh >&2";

/// The path of an executable in `dir`, or else where the launcher looks for it.
pub(crate) fn program_in(dir: Option<&Path>, name: &str) -> Fallible<PathBuf> {
    let path = dir.map_or_else(|| haystack_launcher::locate(name), |dir| dir.join(name));
    if !path.is_file() {
        return Err(format!("{} does not exist; build it first", path.display()).into());
    }
    Ok(path)
}

/// Where a program is on the `PATH`, if it is installed.
pub(crate) fn installed(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(program)).find(|file| file.is_file())
}

/// A new directory, which is removed when the handle is dropped.
pub(crate) fn temp_dir_in(parent: &Path) -> Fallible<TempDir> {
    let created = tempfile::Builder::new().prefix("haystack-bench-").tempdir_in(parent);
    Ok(created.map_err(|error| format!("{}: {error}", parent.display()))?)
}

/// Runs a program with its arguments and a short `input`, and returns its output. `remedy` says how to make it available.
pub(crate) fn run(words: &[&str], input: &str, remedy: &str) -> Fallible<String> {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("{}: {error}; {remedy}", words[0]))?;
    // The write fails if the child exits early. Its output then shows the reason.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Err(format!("{}: {}: {}", words.join(" "), output.status, text(&output.stderr)).into());
    }
    Ok(text(&output.stdout))
}

/// Runs a shell command after [`LIBRARIES`], and returns its output.
pub(crate) fn with_libraries(command: &str) -> Fallible<String> {
    run(&["bash", "-ec", &format!("{LIBRARIES}; {command}")], "", "install bash")
        .map_err(|error| format!("in the repository's root: {error}").into())
}

/// A child process that is killed when this handle is dropped.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A memory field of `/proc/PID/status`, in MB.
///
/// # Errors
/// If the process has exited.
pub(crate) fn memory(process: u32, field: &str) -> Fallible<f64> {
    let path = format!("/proc/{process}/status");
    let status = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)).ok_or("no such field")?;
    let kib: f64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kib * 1024.0 / 1e6)
}

/// The IDs of a process and its children.
pub(crate) fn family(process: u32) -> Vec<u32> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let children: String =
        tasks.flat_map(|task| std::fs::read_to_string(task.path().join("children"))).collect();
    children.split_whitespace().flat_map(str::parse).chain([process]).collect()
}

/// The resident memory of a process and its children, in MB. A process that has exited has none.
pub(crate) fn family_resident(process: u32) -> f64 {
    family(process).into_iter().flat_map(|pid| memory(pid, "VmRSS:")).sum()
}

/// The CPU time of all threads of a process.
///
/// # Errors
/// If the process has exited.
pub(crate) fn processor_time(process: u32) -> Fallible<Duration> {
    Ok(thread_times(process)?.into_iter().map(|(_, time)| time).sum())
}

/// Like [`processor_time`], but coarser, and with the threads that have ended.
///
/// # Errors
/// If the process has exited.
pub(crate) fn lifetime_processor_time(process: u32) -> Fallible<Duration> {
    let path = format!("/proc/{process}/stat");
    let stat = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    // `utime` and `stime` are the 12th and 13th fields after the program's name (proc_pid_stat(5)).
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    Ok(CLOCK_TICK * fields.skip(11).take(2).flat_map(str::parse::<u32>).sum::<u32>())
}

/// The directory in `/proc` and the CPU time of each thread of a process.
///
/// # Errors
/// If the process has exited.
pub(crate) fn thread_times(process: u32) -> Fallible<Vec<(PathBuf, Duration)>> {
    let tasks = format!("/proc/{process}/task");
    let mut times = Vec::new();
    for task in std::fs::read_dir(&tasks).map_err(|error| format!("{tasks}: {error}"))?.flatten() {
        // The first field is the CPU time in nanoseconds. The thread may have exited since the listing.
        let told = std::fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
        let nanos = told.split(' ').next().and_then(|nanos| nanos.parse().ok());
        times.push((task.path(), Duration::from_nanos(nanos.unwrap_or_default())));
    }
    Ok(times)
}

/// The total time for which the calling thread has been ready to run, but has waited for a core.
pub(crate) fn run_queue_time() -> Duration {
    let fields = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(fields.split(' ').nth(1).and_then(|nanos| nanos.parse().ok()).unwrap_or_default())
}

#[expect(clippy::disallowed_methods, reason = "benchmarks measure real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "what happens meanwhile is what is measured")]
pub(crate) fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

/// Polls a condition. Returns false if `limit` passes first, or a signal arrives.
pub(crate) fn until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let begin = now();
    while !condition() {
        if begin.elapsed() > limit || interrupt::is_requested() {
            return false;
        }
        pause(POLL_INTERVAL);
    }
    true
}

/// Polls a condition. Fails with it, after [`TIMEOUT`], or on a signal.
pub(crate) fn wait(goal: &str, condition: impl FnMut() -> Fallible<bool>) -> Fallible<()> {
    repeat(goal, POLL_INTERVAL, condition)
}

/// Like [`wait`], with a pause of `interval` after each step that returns false.
pub(crate) fn repeat(
    goal: &str,
    interval: Duration,
    mut step: impl FnMut() -> Fallible<bool>,
) -> Fallible<()> {
    let begin = now();
    while !step()? {
        interrupt::check()?;
        if begin.elapsed() > TIMEOUT {
            return Err(format!("timed out after {TIMEOUT:?} while waiting for {goal}").into());
        }
        pause(interval);
    }
    Ok(())
}
