//! Forwards the signals of `haystackctl` to the command, unless the command has received them too.
//!
//! The two share a process group, and the receiver of a signal cannot tell whether it was sent to one process, the
//! process group or the whole service. The relay therefore adds an idle process to the group, the *witness*. If the
//! witness receives a signal too, then so did the command. The witness is a shell, so that `pidof haystackctl` and the
//! like do not select it. Without a witness, the relay forwards every signal that did not come from the terminal.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_signals::{DUPLICATE_WINDOW, TERMINATING};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid, getpgrp};

use crate::clock::uptime;

/// Longest wait for the witness, which may have been suspended.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a signal reported by the witness is kept for matching with a signal that `haystackctl` received.
const REPORT_AGE_MAX: Duration = Duration::from_secs(2);
/// The maximum number of unread signal reports from the witness process.
const REPORTS_MAX: usize = 64;

/// A signal that `haystackctl` has received.
struct Pending {
    signal: i32,
    /// How often the signal arrived within [`DUPLICATE_WINDOW`].
    count: usize,
    is_from_terminal: bool,
    /// The [`uptime`] at which to decide whether to forward the signal. The delay gives a sender that signals processes
    /// one by one time to reach the witness.
    due: Duration,
}

pub(crate) struct Relay {
    command: Pid,
    group: Pid,
    witness: Option<Witness>,
    /// The signals that may need forwarding, oldest first, with at most one entry per signal number.
    pending: Vec<Pending>,
}

impl Relay {
    /// Starts the relay and its witness. The caller must still be in the command's process group. Returns by the
    /// [`uptime`] `deadline`.
    pub(crate) fn start(command: i32, deadline: Duration) -> Self {
        let witness = Witness::start(deadline).ok();
        Self { command: Pid::from_raw(command), group: getpgrp(), witness, pending: Vec::new() }
    }

    pub(crate) fn push(&mut self, signal: i32, is_from_terminal: bool) {
        match self.pending.iter_mut().find(|pending| pending.signal == signal) {
            Some(pending) => pending.count += 1,
            None => self.pending.push(Pending {
                signal,
                count: 1,
                is_from_terminal,
                due: uptime() + DUPLICATE_WINDOW,
            }),
        }
    }

    /// The [`uptime`] at which to call [`Self::forward`], if a signal is pending.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.pending.first().map(|pending| pending.due)
    }

    /// Forwards the signals that are due. The command must not have been reaped. Returns by the [`uptime`] `deadline`.
    pub(crate) fn forward(&mut self, deadline: Duration) {
        for pending in self.pending.extract_if(.., |pending| pending.due <= uptime()) {
            let was_witnessed = self.witness.as_mut().is_some_and(|witness| witness.take(&pending, deadline));
            // The command received the signal only if it is still in this process group. Programs such as `timeout`
            // leave the group.
            let was_received =
                (was_witnessed || pending.is_from_terminal) && getpgid(Some(self.command)) == Ok(self.group);
            if !was_received {
                let _ = Signal::try_from(pending.signal).and_then(|signal| kill(self.command, signal));
            }
        }
    }
}

/// A shell that prints the number of each signal that it receives, and answers each line of input with 0.
struct Witness {
    process: Child,
    socket: UnixStream,
    /// The signal numbers from the witness, with the [`uptime`] at which they were printed.
    reports: Receiver<(i32, Duration)>,
    unmatched: Vec<(i32, Duration)>,
    unanswered: usize,
}

impl Witness {
    fn start(deadline: Duration) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_write_timeout(Some(Duration::from_millis(1)))?;
        let lines = BufReader::new(socket.try_clone()?).lines();
        let (sender, reports) = sync_channel(REPORTS_MAX);
        thread::Builder::new().spawn(move || {
            lines
                .map_while(|line| line.ok()?.parse().ok())
                .try_for_each(|number| sender.send((number, uptime())))
        })?;
        let traps = TERMINATING.map(|signal| format!("trap 'hit=1; echo {signal}' {signal}; ")).concat();
        // `read` fails both after a trap and at the end of the input. `hit` marks a trap, so that only the end of the
        // input ends the loop.
        let script = traps + r#"while hit=; read -r line && echo 0 || [ -n "$hit" ]; do :; done"#;
        let process = Command::new("/bin/sh")
            .args(["-c", &script])
            .env_clear()
            .stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::null())
            .spawn()?;
        let mut witness = Self { process, socket, reports, unmatched: Vec::new(), unanswered: 0 };
        witness.synchronize(deadline);
        Ok(witness)
    }

    /// Collects the reports of all signals so far by sending the shell a line and awaiting its answer. The shell runs
    /// its pending traps before it answers.
    fn synchronize(&mut self, deadline: Duration) {
        let deadline = deadline.min(uptime() + ANSWER_WAIT_MAX);
        self.unanswered += usize::from(self.socket.write_all(b"\n").is_ok());
        while self.unanswered > 0 && uptime() < deadline {
            match self.reports.recv_timeout(deadline.saturating_sub(uptime())) {
                Ok((0, _)) => self.unanswered -= 1,
                Ok(report) => self.unmatched.push(report),
                Err(_) => break,
            }
        }
    }

    /// Returns whether the witness also received the pending signal, and consumes up to `pending.count` matching
    /// reports.
    fn take(&mut self, pending: &Pending, deadline: Duration) -> bool {
        self.synchronize(deadline);
        self.unmatched.retain(|(_, at)| *at + REPORT_AGE_MAX > pending.due);
        self.unmatched.extract_if(.., |(signal, _)| *signal == pending.signal).take(pending.count).count() > 0
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        // Kill the witness only if it is still running. The supervisor may have reaped it, and its process ID may have
        // been reused.
        if let Ok(None) = self.process.try_wait() {
            let _ = self.process.kill().and_then(|()| self.process.wait());
        }
    }
}
