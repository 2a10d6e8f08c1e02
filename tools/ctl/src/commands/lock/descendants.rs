//! Stops a command and everything that it started.
//!
//! Descendants are found by following parent process IDs. Giving the command its own process group instead would miss
//! programs that create another group, such as `timeout`, and would take the command out of the terminal's foreground.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::clock::{pause, uptime};
use crate::platform;

/// The interval for polling the process list. Only a process's parent is notified of its exit.
const PERIOD: Duration = Duration::from_millis(20);
/// How long killed processes may take to disappear.
const KILL_WAIT: Duration = Duration::from_secs(5);

/// Sends SIGTERM to the descendants of `root`, and SIGKILL at the [`uptime`] `kill_at`. Returns whether all have exited.
///
/// `left` holds descendants found earlier, which are stopped too. `reap` must reap the children that have exited.
pub(super) fn stop(root: Pid, mut left: BTreeSet<i32>, kill_at: Duration, mut reap: impl FnMut()) -> bool {
    let give_up = kill_at.max(uptime()) + KILL_WAIT;
    refresh(root, &mut left);
    signal(&left, Signal::TERM);
    // Resume suspended processes, so that they can handle the SIGTERM.
    signal(&left, Signal::CONT);
    while !left.is_empty() && uptime() < give_up {
        if uptime() >= kill_at {
            signal(&left, Signal::KILL);
        }
        pause(PERIOD);
        reap();
        refresh(root, &mut left);
    }
    left.is_empty()
}

/// Updates `known`: removes the processes that have exited, and adds new descendants. Orphaned processes stay in the
/// set.
pub(super) fn refresh(root: Pid, known: &mut BTreeSet<i32>) {
    let Ok(all) = platform::processes() else { return };
    known.retain(|id| all.iter().any(|process| process.id == *id));
    let is_new = |process: &&platform::Process, known: &BTreeSet<i32>| {
        !known.contains(&process.id)
            && (process.parent == root.as_raw_pid() || known.contains(&process.parent))
    };
    while let Some(process) = all.iter().find(|process| is_new(process, known)) {
        known.insert(process.id);
    }
}

fn signal(processes: &BTreeSet<i32>, signal: Signal) {
    for pid in processes.iter().copied().filter_map(Pid::from_raw) {
        // Signalling fails if the process has exited, or belongs to another user and is later reported as a survivor.
        let _ = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    #[ignore = "tests/run e2e: needs ps"]
    fn a_grandchild_that_ignores_sigterm_is_killed_after_its_parent_has_exited() {
        let script = r#"sh -c '(trap "" TERM; echo ready; exec sleep 600) & wait'; echo "status $?""#;
        let mut root = Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut out = BufReader::new(root.stdout.take().unwrap());
        let mut said = String::new();
        out.read_line(&mut said).unwrap();
        assert!(stop(Pid::from_child(&root), BTreeSet::new(), uptime() + Duration::from_millis(200), || {}));
        // The pipe closes only when `sleep` is gone.
        out.read_to_string(&mut said).unwrap();
        assert_eq!(said, "ready\nstatus 143\n");
        assert!(root.wait().unwrap().success());
    }
}
