//! Shows the progress of `--wait` on standard error: a bar on a terminal, and otherwise a periodic line.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use haystack_wire::message::plan::{PlanId, Plans};
use indicatif::ProgressBar;

use super::Left;
use crate::context::say;
use crate::meter::{LINE_PERIOD, Meter};
use crate::units;

/// The resolution of the progress bar.
const PARTS: u64 = 1000;
/// The minimum elapsed time and completed fraction for a useful estimate of the remaining time.
const FORECAST: (Duration, f64) = (Duration::from_secs(2), 0.01);

/// The progress observed since the wait began.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Tally {
    start: Instant,
    /// The highest number of remaining steps in any poll. It serves as the total for the completed fraction.
    most: usize,
    /// The completed fraction at the first poll.
    first: Option<f64>,
    /// The copied and total bytes of each open plan.
    open: BTreeMap<PlanId, (u64, u64)>,
    /// The number of plans that have ended during this wait.
    ended: usize,
    /// Bytes copied during this wait.
    copied: u64,
}

impl Tally {
    pub(super) const fn new(start: Instant) -> Self {
        Self { start, most: 0, first: None, open: BTreeMap::new(), ended: 0, copied: 0 }
    }

    /// Records a poll. Returns a progress line and the completed fraction, from 0 to 1.
    pub(super) fn update(
        &mut self,
        now: Instant,
        left: &Left,
        plans: &Plans,
        bytes: (u64, u64),
    ) -> (f64, String) {
        let open: BTreeMap<_, _> =
            plans.plans.iter().map(|status| (status.plan.id, (status.copied, status.total))).collect();
        let mut done = 0.0;
        for (id, (copied, total)) in &open {
            // Bytes that a plan had copied when it was first seen do not count towards the rate.
            let before = self.open.get(id).map_or(*copied, |(copied, _)| *copied);
            self.copied += copied.saturating_sub(before);
            done += if *total > 0 { (*copied as f64 / *total as f64).min(1.0) } else { 0.0 };
        }
        for (_, (copied, total)) in self.open.iter().filter(|(id, _)| !open.contains_key(id)) {
            self.ended += 1;
            self.copied += total.saturating_sub(*copied);
        }
        self.open = open;
        self.most = self.most.max(left.steps);
        let steps = left.steps as f64 - done.min(left.steps as f64);
        let part = 1.0 - steps / self.most as f64;
        let first = *self.first.get_or_insert(part);
        let mut line = left.what.join("; ");
        if bytes.1 > 0 {
            line.push_str(&format!("; {} copied", units::part(bytes.0, bytes.1)));
        }
        let time = now.saturating_duration_since(self.start);
        let rate = self.copied as f64 / time.as_secs_f64().max(0.001);
        if self.copied > 0 {
            line.push_str(&format!(", {}/s", units::about(rate as u64)));
        }
        let (soonest, least) = FORECAST;
        // Without an open plan there is no basis for an estimate.
        if time >= soonest && part - first >= least && !self.open.is_empty() {
            let left = time.as_secs_f64() * (1.0 - part) / (part - first);
            line.push_str(&format!(", about {} left", units::about_time(Duration::from_secs_f64(left))));
        }
        if self.ended + self.open.len() > 0 {
            line.push_str(&format!("; {} of {} plans finished", self.ended, self.ended + self.open.len()));
        }
        (part, line)
    }
}

/// How long plans must stay blocked before advice is shown. Repairs are briefly blocked whenever a node restarts.
const BLOCKED_GRACE: Duration = Duration::from_secs(5);

/// The progress display of a wait.
pub(super) struct Progress {
    meter: Meter,
    tally: Tally,
    told: Option<Instant>,
    noted: String,
    held_up: String,
    /// The latest time at which no plan was blocked.
    unblocked: Instant,
}

impl Progress {
    /// The progress of a wait that begins now.
    pub(super) fn new(start: Instant) -> Self {
        Self {
            meter: Meter::with_bar(ProgressBar::new(PARTS), "{bar:16} {wide_msg}"),
            tally: Tally::new(start),
            told: None,
            noted: String::new(),
            held_up: String::new(),
            unblocked: start,
        }
    }

    /// Updates the display.
    pub(super) fn show(&mut self, now: Instant, left: &Left, plans: &Plans, bytes: (u64, u64)) {
        let (part, line) = self.tally.update(now, left, plans, bytes);
        let is_news = !self.noted.is_empty();
        self.noted.clear();
        if let Some(bar) = self.meter.bar() {
            bar.set_position((part * PARTS as f64) as u64);
            bar.set_message(line);
        } else if is_news || self.told.is_none_or(|told| now.saturating_duration_since(told) >= LINE_PERIOD) {
            self.told = Some(now);
            say(&format!("waiting: {line}"));
        }
        if plans.held_up.is_empty() {
            self.unblocked = now;
        }
        let is_brief =
            self.held_up.is_empty() && now.saturating_duration_since(self.unblocked) < BLOCKED_GRACE;
        if self.held_up != plans.held_up && !is_brief {
            plans.held_up.clone_into(&mut self.held_up);
            self.say_held_up();
        }
    }

    /// Prints the reason why plans are blocked. It gets its own line, as the progress bar has no room for the remedy.
    fn say_held_up(&self) {
        let text = match &*self.held_up {
            "" => "no longer blocked".to_owned(),
            why => format!("blocked: {why}"),
        };
        self.meter.say(&text);
    }

    /// Shows why the progress is unknown, unless this reason was the last one shown.
    pub(super) fn note(&mut self, why: &str) {
        if self.noted == why {
            return;
        }
        why.clone_into(&mut self.noted);
        match self.meter.bar() {
            Some(bar) => bar.set_message(why.to_owned()),
            None => say(&format!("waiting: {why}")),
        }
    }
}
