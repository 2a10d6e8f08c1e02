//! Shows the progress of a backup or restore on standard error: a spinner on a terminal, and otherwise a periodic line.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use crate::clock::now;
use crate::context::say;

const DRAW_PERIOD: Duration = Duration::from_millis(100);
const LINE_PERIOD: Duration = Duration::from_secs(10);

/// Shows progress until it is dropped.
pub(crate) struct Meter {
    spinner: Option<ProgressBar>,
    shown: Instant,
}

impl Meter {
    pub(crate) fn new() -> Self {
        Self { spinner: io::stderr().is_terminal().then(ProgressBar::new_spinner), shown: now() }
    }

    /// Shows `text` if an update is due.
    pub(crate) fn show(&mut self, text: impl FnOnce() -> String) {
        let time = now();
        match &self.spinner {
            Some(spinner) if time - self.shown >= DRAW_PERIOD => {
                spinner.set_message(text());
                spinner.tick();
            }
            None if time - self.shown >= LINE_PERIOD => say(&text()),
            _ => return,
        }
        self.shown = time;
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if let Some(spinner) = &self.spinner {
            spinner.finish_and_clear();
        }
    }
}
