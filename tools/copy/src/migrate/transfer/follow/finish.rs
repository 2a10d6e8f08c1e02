//! Completes the copy after the cue, and checks that the source's writers have stopped.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::database::Database;

use super::super::super::feed::Mentions;
use super::super::super::report::Cause;
use super::super::super::server::Presence;
use super::super::super::survey::Survey;
use super::Follower;
use crate::clock::{Limit, now, pause};
use crate::failure::Failure;
use crate::output::count;

/// How often a key is copied again after its copy has met an expiry or an eviction.
const RETRIES_MAX: usize = 3;
const LATE: &str = "written after the request to finish";

impl Follower<'_, '_> {
    /// Leaves a report without problems only if both sides are equal, and the source has been silent for a while.
    pub(super) fn finish(&mut self) -> Result<(), Failure> {
        self.transfer.status = Some("finishing".to_owned());
        self.transfer.meter.say("finishing: copying the last changes");
        self.source.close_sessions();
        let before = self.source.look()?.clone();
        self.source.forget_evictions();
        self.source.feed.drain()?;
        let quiet = Limit::of(self.source.feed.quiet_period());
        // Every write before this point is named here, or has changed a stream. Any later one is a late write.
        let mut names = Vec::from_iter(self.source.feed.take()?.into_keys());
        names.extend(self.backlog.take());
        names.extend(self.problems.iter().map(|(_, name, _)| name.clone()));
        names.extend(self.changed_streams()?);
        self.copy_named(names)?;
        (0..RETRIES_MAX).try_for_each(|_| self.copy_unsettled())?;
        self.report_problems();
        for (number, keys) in self.surplus_databases()? {
            self.transfer.report.add_database(number, keys, Cause::Database.into());
        }
        let databases = BTreeSet::from_iter(self.source.lanes.iter().map(|lane| lane.database));
        self.transfer.find_claims(&Vec::from_iter(databases))?;
        self.guard.check(self.transfer)?;
        self.guard.audit(self.transfer)?;
        pause(quiet.left());

        self.source.feed.drain()?;
        let late = self.source.feed.take()?;
        let after = self.source.look()?.clone();
        let others = self.source.other_clients();
        self.source.check_replicas()?;
        self.report_late_writes(late, &before, &after)?;
        self.guard.check(self.transfer)?;
        self.guard.audit(self.transfer)?;
        if before.evicted() == after.evicted() {
            self.compare_counts(&after)?;
        }
        if others > 0 && self.transfer.prefix.is_empty() && self.copies_all_databases(&after) {
            self.transfer.meter.say(&format!(
                "warning: the source still has {}, whose later writes would not be copied. CLIENT LIST shows who",
                count(others, "other client")
            ));
        }
        self.transfer.progress(&[])?;
        self.transfer.report.pause = self.cue.given().map(|cue| now() - cue);
        Ok(())
    }

    /// Reports the keys that were written between two surveys. `late` also names keys that have expired or were evicted,
    /// and keys of the databases that are not copied.
    fn report_late_writes(&mut self, late: Mentions, before: &Survey, after: &Survey) -> Result<(), Failure> {
        let mut names = Vec::from_iter(late.keys().cloned());
        if before.stream_changes() != after.stream_changes() {
            names.extend(self.changed_streams()?);
        }
        // A new key looks like an evicted one. Only the count of messages below tells them apart.
        let counts_messages = self.copies_all_databases(after);
        self.visit_named(names, |this, server, database, names| {
            let outdated = this.outdated(server, database, names)?;
            if counts_messages && !outdated.is_empty() {
                this.transfer.evictions.update(this.transfer.context)?;
            }
            let mut doubtful = Vec::new();
            for (name, presence) in server.look_up(outdated)? {
                let key = database.key(&name);
                // The cluster cannot have evicted a key whose name it refuses.
                let is_valid = this.transfer.reader(database).check_name(&name).is_ok();
                let may_be_evicted =
                    counts_messages && is_valid && this.transfer.evictions.covers(&key, true);
                if presence != Presence::Absent && !may_be_evicted {
                    this.transfer.report.add(database, &key, Cause::Changed.with(LATE));
                } else if is_valid {
                    doubtful.push(name);
                }
            }
            // This excuses a copy that is about to expire too, and a key that either side has evicted.
            this.transfer.compare(server, database, doubtful, Cause::Changed).map(drop)
        })?;
        // A write can leave no difference, as when a worker takes a new job at once. Its writer is still running.
        if counts_messages && !self.transfer.report.causes().any(|cause| cause == Cause::Changed) {
            let database = self.used.first().copied().unwrap_or_default();
            for (name, detail) in unexplained(&late, before, after) {
                self.transfer.report.add(database, &database.key(name), Cause::Changed.with(detail));
            }
        }
        Ok(())
    }

    /// Whether every database with keys is copied. Otherwise other applications may keep using the source.
    fn copies_all_databases(&self, survey: &Survey) -> bool {
        let mut numbers = survey.0.iter().flat_map(|sample| sample.sizes.keys());
        numbers.all(|number| self.source.lanes.iter().any(|lane| lane.number == *number))
    }

    /// Checks the feed and the pass against evidence that depends on neither. Only keys without a time to live are
    /// counted, since each side removes expired keys at its own pace.
    fn compare_counts(&mut self, survey: &Survey) -> Result<(), Failure> {
        self.transfer.evictions.update(self.transfer.context)?;
        let transfer = &mut *self.transfer;
        if !transfer.prefix.is_empty() || transfer.report.has_problems() || transfer.evictions.has_evicted() {
            return Ok(());
        }
        let mut expected = BTreeMap::<Database, u64>::new();
        for lane in &self.source.lanes {
            *expected.entry(lane.database).or_default() += survey.size(lane.node, lane.number).permanent();
        }
        for (database, size) in transfer.cluster_counts()? {
            if let Some(theirs) = expected.get(&database).filter(|theirs| **theirs != size.permanent()) {
                return Err(self.source.feed.fail(format!(
                    "the source counts {theirs} keys without a time to live for database {}, but the cluster has {}",
                    database.number(),
                    size.permanent()
                )));
            }
        }
        Ok(())
    }
}

/// The names whose messages cannot all come from expiry, eviction, or PFCOUNT's update of its cache. Each of those
/// causes one message, and the source counts them.
fn unexplained<'a>(late: &'a Mentions, before: &Survey, after: &Survey) -> Vec<(&'a Bytes, &'static str)> {
    let harmless = after.harmless_changes().saturating_sub(before.harmless_changes());
    // Without a write, a key is removed only once in each database.
    let mentions_max = before.databases().max(1) as u64 + u64::from(before.pfcounts() != after.pfcounts());
    let mut written =
        Vec::from_iter(late.iter().filter(|(_, mentions)| **mentions > mentions_max.min(harmless)));
    let mut detail = LATE;
    if written.is_empty() && late.values().sum::<u64>() > harmless {
        written.extend(late);
        detail = "written or expired after the request to finish";
    }
    written.into_iter().map(|(name, _)| (name, detail)).collect()
}
