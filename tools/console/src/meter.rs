//! Shows progress on standard error: a bar or a spinner on a terminal, and otherwise a periodic line.

use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;

use crate::clock::now;
use crate::context::say;

const DRAW_PERIOD: Duration = Duration::from_millis(100);
/// The interval between progress lines when standard error is not a terminal.
pub const LINE_PERIOD: Duration = Duration::from_secs(10);

/// Whether the stream is this process's terminal, and another job has it, such as the shell's prompt.
pub(crate) fn is_in_background(stream: impl AsFd) -> bool {
    tcgetpgrp(stream).is_ok_and(|foreground| foreground != getpgrp())
}

/// Shows progress until it is dropped.
pub struct Meter {
    bar: Option<ProgressBar>,
    shown: Instant,
}

impl Meter {
    /// A spinner with a text.
    #[expect(clippy::new_without_default, reason = "it draws on the terminal")]
    pub fn new() -> Self {
        let can_draw = io::stderr().is_terminal() && !is_in_background(io::stderr());
        Self { bar: can_draw.then(ProgressBar::new_spinner), shown: now() }
    }

    /// Draws `bar` with one of indicatif's templates.
    pub fn with_bar(bar: ProgressBar, template: &str) -> Self {
        let bar = io::stderr().is_terminal().then(|| match ProgressStyle::with_template(template) {
            Ok(style) => bar.with_style(style),
            Err(_) => bar,
        });
        Self { bar, shown: now() }
    }

    /// The bar, if standard error is a terminal.
    pub const fn bar(&self) -> Option<&ProgressBar> {
        self.bar.as_ref()
    }

    /// Returns true if an update is due, and then starts the next period.
    pub fn take_due(&mut self) -> bool {
        let time = now();
        let period = if self.bar.is_some() { DRAW_PERIOD } else { LINE_PERIOD };
        let is_due = time - self.shown >= period;
        if is_due {
            self.shown = time;
        }
        is_due
    }

    /// Shows `text` if an update is due.
    pub fn show(&mut self, text: impl FnOnce() -> String) {
        if !self.take_due() {
            return;
        }
        match &self.bar {
            Some(spinner) => {
                spinner.set_message(text());
                spinner.tick();
            }
            None => say(&text()),
        }
    }

    /// Prints a line that stays, above the bar.
    pub fn say(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| say(text)),
            None => say(text),
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
