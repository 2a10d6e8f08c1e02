//! What `lock` and `register` share: they run a command, pass on its signals, clean up, and exit as it did.

mod relay;

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_signals::{TERMINATING, die_of, is_ignored, take_over};
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, wait};
use signal_hook::consts::{SIGCHLD, SIGINT, SIGTERM};
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use signal_hook::iterator::{Pending, Signals, SignalsInfo};

use crate::clock::uptime;
use crate::context::say;
use crate::platform;
pub(super) use relay::Relay;

/// The interval between checks for a signal while waiting for a cleanup.
const CLEANUP_POLL: Duration = Duration::from_secs(1);

/// The signals that this process catches for its command.
pub(super) struct Caught {
    signals: SignalsInfo<WithRawSiginfo>,
    has_seen_ctrl_c: bool,
}

impl Caught {
    /// Catches the terminating signals, and calls `spawn` to start the process that is to receive them.
    pub(super) fn around<T>(spawn: impl FnOnce() -> io::Result<T>) -> io::Result<(Self, T)> {
        let (ignored, caught): (Vec<i32>, _) = TERMINATING.iter().partition(|signal| is_ignored(**signal));
        let signals = SignalsInfo::<WithRawSiginfo>::new(caught.into_iter().chain([SIGCHLD]))?;
        take_over(&TERMINATING);
        let spawned = spawn()?;
        // Catch ignored signals only after the spawn, so that the command inherits them as ignored. They are still
        // forwarded, since the command may install its own handlers.
        ignored.into_iter().try_for_each(|signal| signals.add_signal(signal))?;
        Ok((Self { signals, has_seen_ctrl_c: false }, spawned))
    }

    /// The signals that have arrived since the last call, each with whether the terminal has sent it.
    pub(super) fn take(&mut self) -> Vec<(i32, bool)> {
        let pending = self.signals.pending();
        self.classify(pending)
    }

    /// Like [`Self::take`], but first waits until a signal arrives or a child exits.
    pub(super) fn wait(&mut self) -> Vec<(i32, bool)> {
        let pending = self.signals.wait();
        self.classify(pending)
    }

    /// Whether Ctrl-C was pressed.
    pub(super) fn was_interrupted(mut self) -> bool {
        self.take();
        self.has_seen_ctrl_c
    }

    fn classify(&mut self, pending: Pending<WithRawSiginfo>) -> Vec<(i32, bool)> {
        let signals = pending.filter(|info| info.si_signo != SIGCHLD).map(|info| {
            let is_from_terminal = Signal::from_named_raw(info.si_signo)
                .is_some_and(|signal| platform::is_from_terminal(signal, info.si_code));
            self.has_seen_ctrl_c |= is_from_terminal;
            (info.si_signo, is_from_terminal)
        });
        signals.collect()
    }
}

/// Collects the children that have exited, and returns the command's status if it is among them.
pub(super) fn reap(command: Pid) -> Option<WaitStatus> {
    std::iter::from_fn(|| wait(WaitOptions::NOHANG).ok()?)
        .find(|(pid, _)| *pid == command)
        .map(|(_, status)| status)
}

/// The status as a shell reports it.
pub(super) fn shell_status(status: WaitStatus) -> i32 {
    status.exit_status().unwrap_or(128 + status.terminating_signal().unwrap_or(0))
}

/// Reports a program that cannot be started, and returns the status that a shell would.
pub(super) fn cannot_run(program: &OsStr, error: &io::Error) -> u8 {
    say(&format!("cannot run `{}`: {error}", program.display()));
    if error.kind() == ErrorKind::NotFound { 127 } else { 126 }
}

/// Runs `delete`, which deletes a key with this time to live. Stops waiting for its result on a signal, or after `ttl`,
/// when the key has expired anyway. `--timeout` alone could make the wait far longer.
pub(super) fn clean_up<T: Send + 'static>(
    ttl: Duration,
    delete: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, deleted) = sync_channel(1);
    thread::spawn(move || drop(sender.send(delete())));
    let start = uptime();
    let mut signals = Signals::new([SIGINT, SIGTERM]).ok();
    loop {
        let result = deleted.recv_timeout(CLEANUP_POLL);
        let is_stopped = signals.as_mut().is_some_and(|signals| signals.pending().count() > 0);
        if !matches!(result, Err(RecvTimeoutError::Timeout)) || is_stopped || uptime() >= start + ttl {
            return result.ok();
        }
    }
}

/// Ends this process as the command has ended.
pub(super) fn exit(status: i32, was_interrupted: bool) -> ! {
    if was_interrupted && status == 128 + SIGINT {
        die_of(SIGINT);
    }
    std::process::exit(status)
}
