//! Decides when the follower is *ready*: it has done the work of `finish.rs` once, and has found no reason to fail.
//!
//! The writers still run, so the rehearsal leaves out only what depends on their silence, and a mirror's deletions.

use std::collections::BTreeSet;
use std::time::Duration;

use super::super::super::report::{Cause, Report};
use super::Follower;
use super::backlog::Rest;
use crate::clock::{Limit, now};
use crate::failure::Failure;

/// The least time between two rehearsals.
const PERIOD_MIN: Duration = Duration::from_secs(1);
/// The same after one that has succeeded.
const READY_PERIOD_MIN: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Readiness {
    /// Whether the latest rehearsal has succeeded, and no lasting problem has appeared since.
    is_ready: bool,
    /// Both must be over before the next rehearsal.
    rest: Option<(Rest, Limit)>,
    /// The kinds of problem that the operator has been told of since the follower was last ready.
    shown: BTreeSet<Cause>,
}

impl Follower<'_, '_> {
    /// Rehearses from time to time, and tells the operator when the outcome changes.
    pub(super) fn rehearse_if_due(&mut self) -> Result<(), Failure> {
        let start = now();
        let Readiness { is_ready, rest, .. } = self.readiness;
        if rest.is_some_and(|(rest, period)| !rest.is_over(start) || !period.left().is_zero()) {
            return Ok(());
        }
        let report = self.rehearse()?;
        let period = if report.has_problems() { PERIOD_MIN } else { READY_PERIOD_MIN };
        self.readiness.rest = Some((Rest::after(start, now()), Limit::of(period)));
        self.passes = 0;
        self.cue.invite();
        let instruction = format!("stop the source's writers, and {}", self.cue.instruction());
        if report.has_problems() {
            self.warn(&report);
            if rest.is_none() {
                self.transfer.meter.say(&format!(
                    "following the changes, but the import would end with status 1. Fix those keys. To finish without \
                     them, {instruction}"
                ));
            }
            return Ok(());
        } else if is_ready {
            return Ok(());
        }
        self.name_writers()?;
        if self.others.has_equal_keys() {
            self.transfer.warn_once(
                "the cluster already has some of the source's keys, so the import fails if one of them changes. To \
                 replace them then, start again with --overwrite or --mirror"
                    .to_owned(),
            );
        }
        self.readiness.is_ready = true;
        self.readiness.shown.clear();
        let expected = self.expected_pause();
        self.transfer
            .meter
            .say(&format!("ready: following the changes; {expected}. To finish, {instruction}"));
        Ok(())
    }

    /// Returns the problems that would fail the import even if the writers stopped now.
    fn rehearse(&mut self) -> Result<Report, Failure> {
        let before = self.source.look()?.clone();
        self.source.feed.drain()?;
        self.copy_remaining()?;
        let mut report = self.transfer.report.blank();
        self.find_obstacles()?.add_to(&mut report);
        self.audit_cluster()?;
        self.transfer.compare_settings(&self.source.topology)?;
        self.transfer.import_libraries(&self.source.topology.remote, &before)?;
        self.source.topology.confirm()?;
        let after = self.source.survey().clone();
        let miscount = self.compare_counts(&before, &after)?;

        // The feed and the counters now show every write that can have disturbed those copies and counts.
        self.source.feed.drain()?;
        let are_streams_still = before.stream_changes() == after.stream_changes();
        for (database, name, problem) in self.problems.iter() {
            if problem.cause != Cause::Changed || are_streams_still && !self.source.feed.has(name) {
                report.add(database, &database.key(name), problem.clone());
            }
        }
        let is_still = are_streams_still && self.source.feed.len() == 0;
        match miscount.filter(|_| is_still && !report.has_problems()) {
            Some(miscount) => Err(self.source.feed.fail(miscount)),
            None => Ok(report),
        }
    }

    /// Tells of lasting problems and missing commands as they appear, so that they can be fixed before any application
    /// stops.
    pub(super) fn show_problems(&mut self) {
        self.transfer.compare_commands(self.source.survey());
        let mut report = self.transfer.report.blank();
        let is_new = |cause| cause != Cause::Changed && !self.readiness.shown.contains(&cause);
        for (database, name, problem) in self.problems.iter().filter(|it| is_new(it.2.cause)) {
            report.add(database, &database.key(name), problem.clone());
        }
        self.warn(&report);
    }

    /// Prints the report if it has a new kind of problem.
    fn warn(&mut self, report: &Report) {
        if report.causes().any(|cause| !self.readiness.shown.contains(&cause)) {
            if std::mem::take(&mut self.readiness.is_ready) {
                self.transfer.meter.say("no longer ready; keep the source's writers running");
            }
            self.readiness.shown.extend(report.causes());
            let text = report.problems_text();
            self.transfer
                .meter
                .say(&format!("warning: unless this is fixed, the import will end with status 1:{text}"));
        }
    }
}
