//! Signal rules that `haystackd` and `haystackctl` share.
//!
//! # Contract
//!
//! Both programs start with [`emulate_defaults`], and a command that handles a signal itself calls [`take_over`].
//!
//! # Invariants
//!
//! A signal has the same effect whether or not the process is PID 1 of a PID namespace, where the kernel would discard
//! a signal that has no handler (pid_namespaces(7)).
//!
//! # Where to start
//!
//! [`emulate_defaults`]. The crate is this one file.

use std::process::{self, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fs, io};

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::{flag, low_level};

/// The signals that terminals, operators and service managers send, and that end a process by default.
pub const TERMINATING: [i32; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];

/// Repeated signals within this time count as a single request. For example, `timeout` signals both its child and its
/// process group, so the child gets the signal twice.
pub const DUPLICATE_WINDOW: Duration = Duration::from_millis(50);

/// Whether each signal still has its default action.
static DEFAULTS: LazyLock<[(i32, Arc<AtomicBool>); TERMINATING.len()]> =
    LazyLock::new(|| TERMINATING.map(|signal| (signal, Arc::new(AtomicBool::new(true)))));

/// Makes the [`TERMINATING`] signals end this process even if it is PID 1.
///
/// # Errors
/// If a handler cannot be installed.
pub fn emulate_defaults() -> io::Result<()> {
    if process::id() == 1 {
        for (signal, is_default) in DEFAULTS.iter().filter(|(signal, _)| !is_ignored(*signal)) {
            flag::register_conditional_shutdown(*signal, 128 + signal, Arc::clone(is_default))?;
        }
    }
    Ok(())
}

/// Undoes [`emulate_defaults`] for these signals. Install their handlers first, or a signal that arrives in between is
/// lost.
pub fn take_over(signals: &[i32]) {
    for (_, is_default) in DEFAULTS.iter().filter(|(signal, _)| signals.contains(signal)) {
        is_default.store(false, Ordering::SeqCst);
    }
}

/// Discards these signals in this process, but not in the programs that it starts.
///
/// # Errors
/// If a handler cannot be installed.
pub fn discard(signals: &[i32]) -> io::Result<()> {
    for &signal in signals {
        flag::register(signal, Arc::new(AtomicBool::new(false)))?;
    }
    take_over(signals);
    Ok(())
}

/// The signals that request an orderly stop: SIGINT, SIGTERM and, except under `nohup`, SIGHUP.
///
/// SIGINT counts even if it is ignored, so that a script can interrupt a command that it started with `&`.
pub fn stop_signals() -> Vec<i32> {
    [SIGINT, SIGTERM].into_iter().chain((!is_ignored(SIGHUP)).then_some(SIGHUP)).collect()
}

/// Terminates this process with `signal` instead of exiting, because a shell aborts its script on Ctrl-C only if its
/// child was killed by the signal. PID 1 cannot kill itself, so it exits with the status that a shell would report.
pub fn die_of(signal: i32) -> ! {
    if process::id() != 1 {
        let _ = low_level::emulate_default_handler(signal);
    }
    low_level::exit(128 + signal)
}

/// Whether this process ignores `signal`, one of [`TERMINATING`]. Always false once a handler for the signal is
/// installed.
pub fn is_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok())
        .map_or_else(|| shell_survives(signal), |mask| mask & (1 << (signal - 1)) != 0)
}

/// Tests whether `signal` is ignored, on systems without procfs. A child process inherits the disposition and sends
/// itself the signal, so it survives only if the signal is ignored.
fn shell_survives(signal: i32) -> bool {
    let script = format!("ulimit -c 0; exec kill -{signal} $$");
    let status = Command::new("sh").args(["-c", &script]).stdin(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "tests/run e2e: needs the kill program of procps"]
    fn shell_probe_and_procfs_agree_on_which_signals_are_ignored() {
        assert_eq!(TERMINATING.map(shell_survives), TERMINATING.map(is_ignored));
    }
}
