//! Shows a load's progress and its bad lines.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget};

use super::loader::Watcher;
use super::report::{BAD_LINES_LISTED, Report};
use crate::clock::now;
use crate::meter::Meter;

/// The progress display reports a stall once no write has succeeded for this long.
const SILENCE: Duration = Duration::from_millis(500);
/// The maximum number of times per second that the progress bar is redrawn.
const DRAWINGS: u8 = 10;

pub(crate) struct Progress {
    meter: Meter,
    start: Instant,
    bad: usize,
}

impl Progress {
    /// Creates the progress display for an input of `size` bytes, if the size is known.
    pub(crate) fn new(size: Option<u64>) -> Self {
        let (bar, template) = match size {
            Some(size) => (ProgressBar::new(size), "{bar:30} {bytes}/{total_bytes} {msg} {eta}"),
            None => (ProgressBar::new_spinner(), "{spinner} {bytes} {msg}"),
        };
        bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(DRAWINGS));
        Self { meter: Meter::with_bar(bar, template), start: now(), bad: 0 }
    }
}

impl Watcher for Progress {
    fn bad(&mut self, number: u64, problem: &str) {
        self.bad += 1;
        if self.bad < BAD_LINES_LISTED {
            self.meter.say(&format!("line {number}: {problem}"));
        } else if self.bad == BAD_LINES_LISTED {
            self.meter.say(&format!("line {number}: {problem}\nfurther bad lines are counted but not shown"));
        }
    }

    fn progress(&mut self, report: &Report, silence: Duration) {
        if !self.meter.take_due() {
            return;
        }
        let waits = if silence >= SILENCE {
            format!(", no answer for {:.1} s", silence.as_secs_f64())
        } else {
            String::new()
        };
        if let Some(bar) = self.meter.bar() {
            bar.set_position(report.input_bytes);
            let rate = report.lines as f64 / (now() - self.start).as_secs_f64().max(0.001);
            bar.set_message(format!("{} lines, {rate:.0}/s{waits}", report.lines));
        } else {
            self.meter.say(&format!("{} lines loaded so far{waits}", report.lines));
        }
    }
}
