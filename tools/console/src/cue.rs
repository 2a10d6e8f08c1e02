//! The operator's request that a long-running command take its last step: a line on standard input, or SIGUSR1.

use std::io::{self, BufRead as _, IsTerminal as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use signal_hook::consts::SIGUSR1;

use crate::clock::now;
use crate::failure::Failure;

/// Waits for the request without blocking.
pub struct Cue {
    has_signal: Arc<AtomicBool>,
    /// False once standard input has ended, which is no request.
    has_input: bool,
    given: Option<Instant>,
}

impl Cue {
    /// From now on, SIGUSR1 no longer ends the process.
    ///
    /// # Errors
    /// If the handler cannot be installed.
    pub fn install() -> Result<Self, Failure> {
        let has_signal = Arc::default();
        signal_hook::flag::register(SIGUSR1, Arc::clone(&has_signal)).map_err(crate::signals::failure)?;
        haystack_signals::take_over(&[SIGUSR1]);
        Ok(Self { has_signal, has_input: true, given: None })
    }

    /// How to give the cue, as a clause.
    pub fn instruction(&self) -> String {
        let enter = if io::stdin().is_terminal() && is_readable() { "press Enter or " } else { "" };
        format!("{enter}run `kill -USR1 {}`", std::process::id())
    }

    /// When a call first noticed the cue, if it has been given.
    pub fn given(&mut self) -> Option<Instant> {
        if self.given.is_none() && (self.has_signal.load(Ordering::SeqCst) || self.take_line()) {
            self.given = Some(now());
        }
        self.given
    }

    /// Consumes the available input, and returns whether it ends a line.
    fn take_line(&mut self) -> bool {
        let stdin = io::stdin();
        let is_waiting =
            || poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&Timespec::default())) == Ok(1);
        if !self.has_input || !is_readable() || !is_waiting() {
            return false;
        }
        let mut stdin = stdin.lock();
        let input = stdin.fill_buf().unwrap_or_default();
        let has_line = input.contains(&b'\n');
        let length = input.len();
        stdin.consume(length);
        self.has_input = length > 0;
        has_line
    }
}

/// False for a background job of a terminal, which a read would stop with SIGTTIN.
fn is_readable() -> bool {
    !tcgetpgrp(io::stdin()).is_ok_and(|foreground| foreground != getpgrp())
}
