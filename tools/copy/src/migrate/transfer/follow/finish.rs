//! Completes the copy after the cue, and checks that the source's writers have stopped.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::database::Database;

use super::super::super::digest::EXPIRY_TOLERANCE_MS;
use super::super::super::feed::Mentions;
use super::super::super::remote::Shard;
use super::super::super::report::{Cause, Report};
use super::super::super::server::Presence;
use super::super::super::survey::Survey;
use super::guard::Origin;
use super::shrinking::Shrinking;
use super::{Follower, ROUND_PERIOD};
use crate::clock::{Limit, now, pause};
use crate::failure::Failure;

/// How often a key is copied again after its copy has met an expiry or an eviction.
const RETRIES_MAX: usize = 3;
const LATE: &str = "written after the request to finish";

/// Reasons for failure that no single copy reveals.
pub(super) struct Obstacles {
    /// The selected databases with keys that the cluster has no database for, and their sizes.
    surplus: Vec<(u32, u64)>,
    /// The queues whose popped elements the cluster may redeliver.
    unacked_queues: Vec<Bytes>,
    /// The number of possibly stale copies in each database.
    leftovers: Vec<(Database, u64)>,
}

impl Obstacles {
    pub(super) fn add_to(self, report: &mut Report) {
        for (number, keys) in self.surplus {
            report.add_database(number, keys, Cause::Database.into());
        }
        for (database, keys) in self.leftovers {
            report.add_database(database.number().into(), keys, Cause::Leftover.into());
        }
        for queue in self.unacked_queues {
            report.add(Database::split(&queue).0, &queue, Cause::Claimed.into());
        }
    }
}

impl Follower<'_, '_> {
    /// Leaves a report without problems only if both sides are equal, and the source has been silent for a while.
    pub(super) fn finish(&mut self) -> Result<(), Failure> {
        self.transfer.status = Some("finishing".to_owned());
        self.transfer.meter.say("finishing: copying the last changes");
        self.await_writers(Self::round)?;
        self.others.may_delete = true;
        self.source.close_sessions();
        let before = self.source.look()?.clone();
        self.source.forget_evictions();
        self.source.feed.drain()?;
        let quiet = Limit::of(self.source.feed.quiet_period());
        // Every write before this point is copied here. Any later one is a late write.
        self.copy_remaining()?;
        if self.problems.iter().all(|(_, _, problem)| problem.cause != Cause::Unreadable) {
            // A key that has moved to another server only seems to be missing.
            self.source.look()?;
            self.delete_obsolete()?;
        }
        (0..RETRIES_MAX).try_for_each(|_| self.copy_unsettled())?;
        self.report_problems();
        self.find_obstacles()?.add_to(&mut self.transfer.report);
        self.audit_cluster()?;
        while !quiet.left().is_zero() {
            // Other applications' writes would displace the changes that the guard has not read.
            self.guard_cluster()?;
            pause(quiet.left().min(ROUND_PERIOD));
        }

        // Once a client that has connected meanwhile is gone, the feed has all its writes.
        self.await_writers(Self::guard_cluster)?;
        self.source.feed.drain()?;
        let late = self.source.feed.take()?;
        self.source.topology.confirm()?;
        let after = self.source.survey().clone();
        self.report_late_writes(late, &before, &after)?;
        self.transfer.import_libraries(&self.source.topology.remote, &after)?;
        self.audit_cluster()?;
        if before.evicted() == after.evicted()
            && !self.transfer.report.has_problems()
            && let Some(miscount) = self.compare_counts(&before, &after)?
        {
            return Err(self.source.feed.fail(miscount));
        }
        if self.guard.may_lack_copies {
            self.audit_cluster()?;
        }
        self.transfer.progress(&[])?;
        self.transfer.report.pause = self.cue.given().map(|cue| now() - cue);
        Ok(())
    }

    /// Copies every key that is not known to be equal: those that are named, have a problem, or are changed streams.
    pub(super) fn copy_remaining(&mut self) -> Result<(), Failure> {
        let mut names = Vec::from_iter(self.source.feed.take()?.into_keys());
        names.extend(self.backlog.take());
        names.extend(self.problems.iter().map(|(_, name, _)| name.clone()));
        names.extend(self.changed_streams()?);
        self.copy_named(names)
    }

    /// Looks for what fails an import although every copy has succeeded.
    pub(super) fn find_obstacles(&mut self) -> Result<Obstacles, Failure> {
        let remote = self.source.remote();
        let mut surplus = Vec::new();
        for (node, sample) in self.source.survey().0.iter().enumerate().filter(|_| remote.has_all_databases())
        {
            for (&number, size) in sample.sizes.range(u32::from(Database::COUNT)..) {
                let shard = Shard { keys: size.keys, ..remote.shard(node, number) };
                surplus.extend(self.transfer.has_keys(&shard)?.then_some((number, size.keys)));
            }
        }
        let databases = Vec::from_iter(self.source.lanes.iter().map(|lane| lane.database));
        let mut unacked_queues = self.transfer.find_unacked(&databases)?;
        if !self.transfer.report.is_mirror {
            // The other queues belong to the cluster's own applications.
            unacked_queues = Vec::from_iter(self.in_source(&unacked_queues)?);
        }
        Ok(Obstacles { surplus, unacked_queues, leftovers: self.others.leftovers() })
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
            let found = server.look_up(outdated)?;
            let emptied = server.emptied(&found)?;
            for (name, presence) in found {
                let key = database.key(&name);
                // The cluster cannot have evicted a key whose name it refuses.
                let is_valid = this.transfer.reader(database).check_name(&name).is_ok();
                let may_be_evicted =
                    counts_messages && is_valid && this.transfer.evictions.covers(&key, true);
                if presence != Presence::Absent && !emptied.contains(&name) && !may_be_evicted {
                    this.transfer.report.add(database, &key, Cause::Changed.with(LATE));
                } else if is_valid {
                    doubtful.push(name);
                }
            }
            // The name may come from another database, and belong to one of the cluster's own keys here.
            let is_mirror = this.transfer.report.is_mirror;
            this.extract_by_origin(database, &mut doubtful, |it| {
                it == Origin::Foreign || it == Origin::Earlier && !is_mirror
            })?;
            // This excuses a copy that is about to expire too, and a key that either side has evicted.
            this.transfer.compare(server, database, doubtful, Cause::Changed).map(drop)
        })?;
        // A write can leave no difference, as when a worker takes a new job at once. Its writer is still running.
        if counts_messages && !self.transfer.report.causes().any(|cause| cause == Cause::Changed) {
            let database = self.used.first().copied().unwrap_or_default();
            for (name, detail) in unexplained(&late, &self.shrinking, before, after) {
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
    /// counted, since each side removes expired keys at its own pace. Returns the discrepancy, if any.
    pub(super) fn compare_counts(
        &mut self,
        before: &Survey,
        survey: &Survey,
    ) -> Result<Option<String>, Failure> {
        if !self.transfer.prefix.is_empty() {
            return Ok(None);
        }
        let counts = self.transfer.cluster_counts()?;
        // These follow the count, so that they know of every key that it has met or missed.
        self.check_cluster()?;
        self.transfer.evictions.update(self.transfer.context)?;
        let mut expected = BTreeMap::<Database, (u64, u64)>::new();
        for lane in
            self.source.lanes.iter().filter(|it| !self.transfer.evictions.has_evicted_in(it.database, b""))
        {
            let size = survey.size(lane.node, lane.number);
            let (permanent, shrinking) = expected.entry(lane.database).or_default();
            *permanent += size.permanent();
            *shrinking += size.shrinking.unwrap_or(0);
        }
        // A hash without a time to live also vanishes with its last field, on either side first.
        let vanished = survey.fields_expired_since(before);
        let soon_ms = self.transfer.elapsed().as_millis() as u64 + EXPIRY_TOLERANCE_MS;
        Ok(counts.into_iter().find_map(|(database, size)| {
            let (theirs, shrinking) = *expected.get(&database)?;
            let ours = size.permanent();
            let is_short =
                ours < theirs && theirs - ours > self.shrinking.emptied_by(database, soon_ms).min(shrinking);
            (is_short || ours > theirs + vanished && !self.others.has_keys()).then(|| {
                format!(
                    "the source counts {theirs} keys without a time to live for database {}, but the cluster has {ours}",
                    database.number()
                )
            })
        }))
    }
}

/// The names whose messages cannot all come from expiry, eviction, or PFCOUNT's update of its cache. Each of those
/// causes one message, and the source counts them.
fn unexplained<'a>(
    late: &'a Mentions,
    shrinking: &Shrinking,
    before: &Survey,
    after: &Survey,
) -> Vec<(&'a Bytes, &'static str)> {
    let harmless = after.harmless_changes().saturating_sub(before.harmless_changes());
    // Without a write, a key is removed only once in each database, but a hash can lose one field at a time.
    let removals = before.databases().max(1) as u64;
    let mentions_max = (removals + u64::from(before.pfcounts() != after.pfcounts())).min(harmless);
    let fields = after.fields_expired_since(before);
    let fields_of = |name: &Bytes| if shrinking.has(name) { fields } else { 0 };
    let mut written =
        Vec::from_iter(late.iter().filter(|(name, mentions)| **mentions > mentions_max + fields_of(name)));
    let mut detail = LATE;
    let of_hashes: u64 = late.iter().filter(|(name, _)| shrinking.has(name)).map(|it| *it.1).sum();
    if written.is_empty() && late.values().sum::<u64>() > harmless + fields.min(of_hashes) {
        written.extend(late);
        detail = "written or expired after the request to finish";
    }
    written.into_iter().map(|(name, _)| (name, detail)).collect()
}
