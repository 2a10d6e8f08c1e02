//! `import --follow`: copies while the source's writers run, so that they pause only for the last changes.
//!
//! The follower subscribes to the [feed](super::super::feed) of changed names, and then makes a *pass* over all keys.
//! From then on, each key is equal on both sides, or its name is in the feed, in the backlog or among the problems.
//! *Rounds* copy the named keys again until the operator's cue, and `finish.rs` proves that nothing remains. One thread
//! does all the copying, so an older value never overtakes a newer one.
//!
//! Whatever could break that invariant is a gap of the feed, and starts a new pass, which writes only the differences.
//! The exceptions are the consumer groups and IDs of streams (`streams.rs`), and writes to the cluster (`guard.rs`).
//! The invariant does not cover the keys that the cluster has from elsewhere (`others.rs`).

mod backlog;
mod copy;
mod finish;
mod guard;
mod others;
mod register;
mod rehearsal;
mod shrinking;
mod streams;
mod writers;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::database::Database;

use super::super::Migration;
use super::super::report::{Cause, Problem};
use super::super::server::{Presence, Server};
use super::super::source::{Lane, Source};
use super::super::topology::Topology;
use super::{LOOKUP_KEYS, Transfer};
use crate::clock::{Limit, now, pause};
use crate::cue::Cue;
use crate::failure::{Exit, Failure};
use crate::output::count;
use crate::signals::has_stop_signal;
use backlog::{Backlog, Rest};
use guard::Guard;
use others::Others;
use register::Register;
use rehearsal::Readiness;
use shrinking::Shrinking;
use streams::Streams;

/// The pause between two rounds, in which the changes of a busy key merge.
const ROUND_PERIOD: Duration = Duration::from_millis(100);
/// How often the cue is checked in that pause.
const CUE_PERIOD: Duration = Duration::from_millis(10);
/// The most passes in a row that may end without the follower becoming ready, or finishing.
const PASSES_MAX: u32 = 5;
/// The size of a small store can halve in ordinary use.
const FEW_KEYS: u64 = 100;

/// Keys of the source, by their database in the cluster and their name.
type Keys = BTreeSet<(Database, Bytes)>;

pub(in super::super) struct Follower<'t, 'a> {
    transfer: &'t mut Transfer<'a>,
    source: Source,
    /// How long the source may stay away.
    retry_timeout: Duration,
    guard: Guard,
    /// The latest audit of the guard.
    audit: Rest,
    cue: Cue,
    backlog: Backlog,
    streams: Streams,
    shrinking: Shrinking,
    /// The keys whose latest copy has failed. All are tried again when they change, and after the cue.
    problems: Register<Problem>,
    /// The latest call of [`Self::copy_unsettled`].
    retry: Rest,
    others: Others,
    readiness: Readiness,
    /// The databases that may have a key in the cluster, or a problem.
    used: BTreeSet<Database>,
    /// The shorter time of the latest two rounds.
    round_time: Duration,
    /// The passes that have begun since the follower was last ready.
    passes: u32,
}

impl<'t, 'a> Follower<'t, 'a> {
    /// Subscribes to the changes of both sides, and writes nothing.
    pub(in super::super) fn new(
        transfer: &'t mut Transfer<'a>,
        topology: Topology,
        asked: &Migration,
        retry_timeout: Duration,
    ) -> Result<Self, Failure> {
        let cue = Cue::install()?;
        let source = Source::open(topology, transfer.prefix, transfer.database)?;
        source.check_primaries()?;
        let guard = Guard::begin(transfer, source.lanes.iter().map(|lane| lane.database).collect())?;
        let others = Others::new(asked, guard.occupied.clone());
        transfer.report.follows = true;
        Ok(Self {
            transfer,
            source,
            retry_timeout,
            guard,
            audit: Rest::after(now(), now()),
            cue,
            backlog: Backlog::default(),
            streams: Streams::new(),
            shrinking: Shrinking::default(),
            problems: Register::new("keys that cannot be copied"),
            retry: Rest::after(now(), now()),
            others,
            readiness: Readiness::default(),
            used: BTreeSet::new(),
            round_time: Duration::ZERO,
            passes: 0,
        })
    }

    /// A warning if a mirror's source has far fewer keys than the cluster, as after it has lost its data.
    pub(in super::super) fn danger(&mut self) -> Result<Option<String>, Failure> {
        let sizes = self.transfer.cluster_counts()?;
        let databases = BTreeSet::from_iter(self.source.lanes.iter().map(|lane| lane.database));
        let ours: u64 = databases.iter().filter_map(|it| sizes.get(it)).map(|size| size.keys).sum();
        let theirs = self.source.keys();
        // Neither side counts the keys of a prefix.
        Ok((self.transfer.report.is_mirror && self.transfer.prefix.is_empty() && ours > 2 * theirs + FEW_KEYS).then(|| {
            format!(
                "{} has {}, so --mirror would delete most of the cluster's {ours}. Check that it has lost no data",
                self.source.remote().name,
                count(theirs, "key")
            )
        }))
    }

    /// Follows the source until the cue, and then completes the copy.
    pub(in super::super) fn run(mut self) -> Result<(), Failure> {
        loop {
            self.passes += 1;
            let Err(failure) = self.pass().and_then(|()| self.follow()).and_then(|()| self.finish()) else {
                return Ok(());
            };
            // A write of unknown outcome could still be applied behind a new pass.
            let is_final =
                self.transfer.report.may_be_live || failure.exit == Exit::Unknown || has_stop_signal();
            let reason = if is_final { None } else { self.source.interruption() };
            let reason = match reason {
                Some(reason) if self.passes < PASSES_MAX => reason,
                reason => {
                    self.report_problems();
                    return Err(reason.map_or(failure, |reason| too_many_passes(&reason)));
                }
            };
            self.transfer.status = None;
            self.transfer.meter.say(&format!("{reason}; comparing all keys again"));
            self.transfer.writer.discard_drafts(&mut self.transfer.connection);
            // This accounts for the follower's own writes, in case the cluster drops its changes during the wait.
            self.guard.check(self.transfer)?;
            self.source =
                self.source.reopen(self.transfer.prefix, self.transfer.database, self.retry_timeout)?;
            self.transfer.report.start_over();
        }
    }

    /// Makes every key equal that the feed does not name.
    fn pass(&mut self) -> Result<(), Failure> {
        self.source.feed.check()?;
        let lanes = self.source.lanes.clone();
        self.transfer.report.total = self.source.keys();
        let keys = count(self.transfer.report.total, "key");
        let name = &self.source.remote().name;
        if self.transfer.report.restarts == 0 {
            self.transfer
                .meter
                .say(&format!("importing about {keys} from {name}; its writers can keep running"));
        }
        // The pass itself finds any copy that is gone.
        self.audit_writes()?;
        self.others.may_delete = false;
        self.backlog = Backlog::default();
        self.problems.clear();
        self.shrinking = Shrinking::default();
        self.streams.begin_pass(self.source.survey());
        let earlier = self.transfer.occupied_databases()?;
        self.used.extend(&earlier);
        for &lane in &lanes {
            self.with_session(lane, |this, server| {
                server.scan(|server, mut names| {
                    names.retain(|name| name.starts_with(this.transfer.prefix));
                    let outdated = this.uncopied(server, lane.database, names)?;
                    this.copy(server, lane.database, &outdated)?;
                    this.keep_up()
                })
            })?;
        }
        self.find_extra(&Vec::from_iter(lanes.into_iter().filter(|lane| earlier.contains(&lane.database))))?;
        let remote = Rc::clone(self.source.remote());
        for shard in remote.shards(true)?.iter().filter(|shard| !shard.exists) {
            if let Some(database) = Database::new(shard.number).filter(|it| earlier.contains(it)) {
                self.transfer.count_foreign(shard, database)?;
            }
        }
        Ok(())
    }

    /// Keeps the changes of both sides from being dropped during a long pass.
    fn keep_up(&mut self) -> Result<(), Failure> {
        self.source.feed.check()?;
        self.cue.given();
        if self.source.feed.is_filling() { self.round() } else { self.guard_cluster() }
    }

    /// Copies changed keys until the cue.
    fn follow(&mut self) -> Result<(), Failure> {
        let mut has_caught_up = false;
        let mut previous = Duration::MAX;
        self.readiness = Readiness::default();
        while self.cue.given().is_none() {
            let start = now();
            self.round()?;
            let time = now() - start;
            // One slow round, such as one that copies a rested collection, says little about the next.
            self.round_time = time.min(previous);
            self.sweep_if_rested()?;
            if self.retry.is_over(now()) {
                let start = now();
                self.copy_unsettled()?;
                self.retry = Rest::after(start, now());
            }
            // The first rounds copy what has changed during the pass, and get shorter.
            has_caught_up |= time <= ROUND_PERIOD || time >= previous;
            self.show_problems();
            if has_caught_up {
                self.rehearse_if_due()?;
            }
            previous = time;
            let waiting = count((self.source.feed.len() + self.backlog.len()) as u64, "changed key");
            self.transfer.status = Some(format!("following: {waiting} to copy; {}", self.expected_pause()));
            let next = Limit::of(ROUND_PERIOD);
            while self.cue.given().is_none() && !next.left().is_zero() {
                self.transfer.progress(&[])?;
                pause(CUE_PERIOD);
            }
        }
        Ok(())
    }

    fn round(&mut self) -> Result<(), Failure> {
        let changed = Vec::from_iter(self.source.feed.take()?.into_keys());
        let due = self.backlog.admit(changed.clone(), now());
        // A deletion does not rest, since another key may have taken over the contents.
        let mut present = self.delete_named(changed.into_iter().chain(due.iter().cloned()))?;
        present.retain(|(_, name)| !self.backlog.has(name));
        self.copy_present(&present)?;
        self.guard_cluster()
    }

    fn guard_cluster(&mut self) -> Result<(), Failure> {
        self.check_cluster()?;
        let start = now();
        if self.guard.is_audit_urgent() || self.guard.needs_audit() && self.audit.is_over(start) {
            self.audit_cluster()?;
            self.audit = Rest::after(start, now());
        }
        Ok(())
    }

    /// How long [`Self::finish`] would take now, as a phrase.
    fn expected_pause(&self) -> String {
        let audit = if self.guard.needs_audit() { self.audit.cost } else { Duration::ZERO };
        let work = self.round_time + self.backlog.cost() + self.streams.cost(self.source.survey()) + audit;
        let pause = (work + self.others.cost).max(self.source.feed.quiet_period());
        format!("expected pause {:.1} s", pause.as_secs_f64())
    }

    /// Copies the keys with these names, in every database.
    fn copy_named(&mut self, names: impl IntoIterator<Item = Bytes>) -> Result<(), Failure> {
        // All deletions come first, so that a renamed or moved key needs its memory only once.
        let present = self.delete_named(names)?;
        self.copy_present(&present)
    }

    /// Deletes the keys with these names that the source lacks, and returns the others.
    fn delete_named(&mut self, names: impl IntoIterator<Item = Bytes>) -> Result<Keys, Failure> {
        let mut present = Keys::new();
        self.visit_named(names, |this, server, database, names| {
            let mut found = server.look_up(names.to_vec())?;
            let absent = Vec::from_iter(found.extract_if(.., |it| it.1 == Presence::Absent).map(|it| it.0));
            present.extend(found.into_iter().map(|(name, _)| (database, name)));
            this.copy(server, database, &absent)
        })?;
        Ok(present)
    }

    fn copy_present(&mut self, keys: &Keys) -> Result<(), Failure> {
        if keys.is_empty() {
            return Ok(());
        }
        self.visit_named(keys.iter().map(|(_, name)| name.clone()), |this, server, database, names| {
            let names = names.iter().filter(|name| keys.contains(&(database, Bytes::clone(name))));
            this.copy(server, database, &Vec::from_iter(names.cloned()))
        })
    }

    /// Copies the keys again whose copy has met a write, an expiry or an eviction.
    fn copy_unsettled(&mut self) -> Result<(), Failure> {
        let unsettled = self.problems.iter().filter(|it| it.2.cause == Cause::Changed);
        let names = Vec::from_iter(unsettled.map(|(_, name, _)| name.clone()));
        let names = if self.cue.given().is_some() { names } else { self.backlog.admit(names, now()) };
        if names.is_empty() { Ok(()) } else { self.copy_named(names) }
    }

    /// Passes the names to `visit` in batches, for every database that may have such a key on either side.
    fn visit_named(
        &mut self,
        names: impl IntoIterator<Item = Bytes>,
        mut visit: impl FnMut(&mut Self, &mut Server, Database, &[Bytes]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut names = Vec::from_iter(names);
        names.sort_unstable();
        names.dedup();
        // The survey is newer than the names, so it shows the database of each key that still exists.
        self.source.look()?;
        let remote = Rc::clone(self.source.remote());
        for lane in self.source.lanes.clone() {
            if self.source.survey().size(lane.node, lane.number).keys == 0
                && !self.used.contains(&lane.database)
            {
                continue;
            }
            let shard = remote.shard(lane.node, lane.number);
            let owned = Vec::from_iter(names.iter().filter(|name| shard.owns(name)).cloned());
            for batch in owned.chunks(LOOKUP_KEYS) {
                self.with_session(lane, |this, server| visit(this, server, lane.database, batch))?;
                self.source.feed.check()?;
                self.cue.given();
            }
        }
        Ok(())
    }

    /// Moves the problems to the final report.
    fn report_problems(&mut self) {
        for (database, name, problem) in self.problems.iter() {
            self.transfer.report.add(database, &database.key(name), problem.clone());
        }
    }

    fn with_session<T>(
        &mut self,
        lane: Lane,
        work: impl FnOnce(&mut Self, &mut Server) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut server = self.source.session(lane.node, lane.number)?;
        let result = work(self, &mut server)?;
        self.source.release(lane.node, lane.number, server);
        Ok(result)
    }
}

fn too_many_passes(reason: &str) -> Failure {
    let message = format!(
        "the copy was disturbed {PASSES_MAX} times in a row, last because {reason}. Prevent that, or stop the source's \
         writers and import with --mirror alone"
    );
    Failure::new(Exit::No, message)
}
