//! The connections to a source that is being followed. They last until the [feed](super::feed) has a gap.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use haystack_wire::database::Database;

use super::clients::Writers;
use super::feed::{Feed, cannot_follow};
use super::remote::{Remote, Shard};
use super::server::Server;
use super::survey::{Sample, Survey};
use super::topology::Topology;
use crate::failure::{Exit, Failure};

/// One database of one primary, and the cluster's database that gets its keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) node: usize,
    pub(super) number: u32,
    pub(super) database: Database,
}

pub(super) struct Source {
    pub(super) topology: Topology,
    pub(super) feed: Feed,
    /// The ID of the feed's connection to each primary.
    feed_ids: Vec<u64>,
    /// The databases that are copied.
    pub(super) lanes: Vec<Lane>,
    /// The sessions that are not in use, by node and database.
    idle: BTreeMap<(usize, u32), Server>,
}

impl Source {
    /// Subscribes on every primary. `database` is the cluster's, if it has another number than Redis's.
    pub(super) fn open(
        topology: Topology,
        prefix: &[u8],
        database: Option<Database>,
    ) -> Result<Self, Failure> {
        let feed = Feed::default();
        let mut feed_ids = Vec::new();
        for (endpoint, sample) in topology.remote.endpoints().zip(&topology.survey.0) {
            if topology.remote.cluster_id.is_some() {
                return Err(cannot_follow(endpoint, "it is another stormy-haystack cluster"));
            }
            let (run_id, id) = feed.subscribe(endpoint, prefix)?;
            if !sample.has_counters() {
                return Err(cannot_follow(endpoint, "its INFO has no `commandstats`"));
            } else if sample.run_id != run_id {
                return Err(cannot_follow(endpoint, "its address leads to several servers"));
            }
            feed_ids.push(id);
        }
        let lane = |shard: &Shard<'_>| {
            let database = database.or(Database::new(shard.number)).filter(|_| shard.exists)?;
            Some(Lane { node: shard.node, number: shard.number, database })
        };
        let lanes = topology.remote.shards(true)?.iter().filter_map(lane).collect();
        let mut source = Self { topology, feed, feed_ids, lanes, idle: BTreeMap::new() };
        // This survey counts the feed's SUBSCRIBE, so that no later reset of the statistics goes unnoticed. A failure
        // leaves a gap in the feed, with which the pass starts over.
        drop(source.look());
        Ok(source)
    }

    pub(super) const fn remote(&self) -> &Rc<Remote> {
        &self.topology.remote
    }

    /// The latest result of [`Self::look`].
    pub(super) const fn survey(&self) -> &Survey {
        &self.topology.survey
    }

    /// Fails if a server is a replica, whose silence does not prove that it has all writes.
    pub(super) fn check_primaries(&self) -> Result<(), Failure> {
        let replica = self.remote().endpoints().zip(&self.survey().0).find(|(_, sample)| sample.is_replica);
        replica.map_or(Ok(()), |(it, _)| Err(it.refusal("it is a replica. For --follow, name the primary")))
    }

    /// Finds the primaries anew and subscribes on them. `retry_timeout` is that of [`Topology::reopen`].
    pub(super) fn reopen(
        &self,
        prefix: &[u8],
        database: Option<Database>,
        retry_timeout: Duration,
    ) -> Result<Self, Failure> {
        let source =
            self.topology.reopen(retry_timeout, |topology| Self::open(topology, prefix, database))?;
        source.check_primaries()?;
        self.check_losses(&source).map(|()| source)
    }

    /// Fails if a new process has far fewer keys than the one that it replaces. What remains must not replace or
    /// delete the keys that the cluster has. The margin allows for the writers, which keep running.
    fn check_losses(&self, later: &Self) -> Result<(), Failure> {
        let check = |before: u64, after: u64| {
            if after * 10 < before * 9 { Err(lost_keys(before, after)) } else { Ok(()) }
        };
        let total = |source: &Self| source.survey().0.iter().map(Sample::keys).sum();
        for (node, before) in self.survey().0.iter().enumerate() {
            if later.topology.has_process_of(before) {
                continue;
            }
            match later.remote().successor(self.remote(), node) {
                Some(successor) => check(before.keys(), later.survey().0[successor].keys())?,
                None => check(total(self), total(later))?,
            }
        }
        Ok(())
    }

    /// The number of keys in the selected databases at the latest survey.
    pub(super) fn keys(&self) -> u64 {
        self.lanes.iter().map(|lane| self.survey().size(lane.node, lane.number).keys).sum()
    }

    /// The clients that may still write to the source. No session may be in use.
    pub(super) fn writers(&mut self) -> Result<Writers, Failure> {
        self.idle.retain(|(_, number), _| *number == 0);
        self.look()?;
        let mut writers = Writers::default();
        for node in 0..self.feed_ids.len() {
            let mut server = self.session(node, 0)?;
            writers.add(&mut server, Some(self.feed_ids[node]), self.survey().0[node].clients)?;
            self.release(node, 0, server);
        }
        Ok(writers)
    }

    /// From now on, only the evictions after the latest survey explain a key that the source lacks.
    pub(super) fn forget_evictions(&self) {
        self.remote()
            .endpoints()
            .zip(&self.survey().0)
            .for_each(|(it, sample)| it.first_evictions.set(Some(sample.evicted)));
    }

    /// Renews the survey. Anything that may have changed keys without a message becomes a gap of the feed.
    pub(super) fn look(&mut self) -> Result<&Survey, Failure> {
        for node in 0..self.feed_ids.len() {
            self.renew(node).map_err(|failure| self.feed.fail(failure.message))?;
        }
        Ok(self.survey())
    }

    fn renew(&mut self, node: usize) -> Result<(), Failure> {
        let mut server = self.session(node, 0)?;
        self.topology.renew(node, &mut server)?;
        self.release(node, 0, server);
        Ok(())
    }

    /// A session with the process whose changes the feed reports. Pass it to [`Self::release`] for reuse.
    pub(super) fn session(&mut self, node: usize, number: u32) -> Result<Server, Failure> {
        if let Some(server) = self.idle.remove(&(node, number)) {
            return Ok(server);
        }
        let server = self.remote().shard(node, number).connect()?;
        if server.fact::<String>("run_id") != self.survey().0[node].run_id {
            return Err(self.feed.fail(format!("{} has restarted or failed over", server.endpoint.address)));
        }
        Ok(server)
    }

    pub(super) fn release(&mut self, node: usize, number: u32, server: Server) {
        self.idle.insert((node, number), server);
    }

    /// Makes the next sessions connect anew, which reveals an address that now leads to another server.
    pub(super) fn close_sessions(&mut self) {
        self.idle.clear();
    }

    /// Why all keys must be compared again, if a failure came from losing the source or its changes.
    pub(super) fn interruption(&mut self) -> Option<String> {
        self.topology.interruption().or_else(|| self.feed.drain().err().map(|gap| gap.message))
    }
}

/// The failure for a source that has come back with fewer keys.
pub(super) fn lost_keys(before: u64, after: u64) -> Failure {
    let message = format!(
        "the source had {before} keys before its restart, but now has {after}. Check that it has lost no data. The cluster may \
         now have the only copy, so run `haystackctl backup` first"
    );
    Failure::new(Exit::No, message)
}
