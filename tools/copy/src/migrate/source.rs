//! The connections to a source that is being followed. They last until the [feed](super::feed) has a gap.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use haystack_wire::database::Database;

use super::feed::{Feed, cannot_follow};
use super::link::Link;
use super::remote::{Remote, Shard};
use super::server::Server;
use super::survey::{Sample, Survey};
use super::url::Address;
use crate::clock::{Limit, pause};
use crate::context::say;
use crate::failure::{Exit, Failure};
use crate::signals::has_stop_signal;

/// The pause between two attempts to find the source again.
const REOPEN_PERIOD: Duration = Duration::from_millis(250);
/// How long a former replica may take to answer. The applications wait meanwhile.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);
/// The most former replicas to remember.
const REPLICAS_MAX: usize = 8;

/// One database of one primary, and the cluster's database that gets its keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) node: usize,
    pub(super) number: u32,
    pub(super) database: Database,
}

pub(super) struct Source {
    pub(super) remote: Rc<Remote>,
    pub(super) feed: Feed,
    /// The databases that are copied.
    pub(super) lanes: Vec<Lane>,
    /// The latest result of [`Self::look`].
    pub(super) survey: Survey,
    /// The replicas that any survey has shown, with the latest last.
    replicas: Vec<Address>,
    /// The sessions that are not in use, by node and database.
    idle: BTreeMap<(usize, u32), Server>,
}

impl Source {
    /// Subscribes on every primary. `database` is the cluster's, if it has another number than Redis's.
    pub(super) fn open(
        remote: Rc<Remote>,
        prefix: &[u8],
        database: Option<Database>,
    ) -> Result<Self, Failure> {
        let feed = Feed::default();
        let mut samples = Vec::new();
        for endpoint in remote.endpoints() {
            if remote.cluster_id.is_some() {
                return Err(cannot_follow(endpoint, "it is another stormy-haystack cluster"));
            }
            let run_id = feed.subscribe(endpoint, prefix)?;
            let sample = Sample::ask(&mut Server::connect(endpoint, 0)?)?;
            if !sample.has_counters() {
                return Err(cannot_follow(endpoint, "its INFO has no `commandstats`"));
            } else if sample.run_id != run_id {
                return Err(cannot_follow(endpoint, "its address leads to several servers"));
            }
            samples.push(sample);
        }
        let lane = |shard: &Shard<'_>| {
            let database = database.or(Database::new(shard.number)).filter(|_| shard.exists)?;
            Some(Lane { node: shard.node, number: shard.number, database })
        };
        let lanes = remote.shards(true)?.iter().filter_map(lane).collect();
        let replicas = samples[0].replicas.clone();
        Ok(Self { remote, feed, lanes, replicas, survey: Survey(samples), idle: BTreeMap::new() })
    }

    /// Fails if a server is a replica, whose silence does not prove that it has all writes.
    pub(super) fn check_primaries(&self) -> Result<(), Failure> {
        let replica = self.remote.endpoints().zip(&self.survey.0).find(|(_, sample)| sample.is_replica);
        replica.map_or(Ok(()), |(it, _)| Err(it.refusal("it is a replica. For --follow, name the primary")))
    }

    /// Finds the primaries anew and subscribes on them, waiting up to `patience` for a restart or a failover.
    pub(super) fn reopen(
        &self,
        prefix: &[u8],
        database: Option<Database>,
        patience: Duration,
    ) -> Result<Self, Failure> {
        let limit = Limit::of(patience);
        let mut has_waited = false;
        loop {
            let opened = self.remote.reopen().and_then(|remote| Self::open(remote.into(), prefix, database));
            let failure = match opened.map(|source| (source.check_primaries(), source)) {
                Ok((Ok(()), mut source)) => {
                    source.remember_replicas(&self.replicas);
                    return self.check_losses(&source).map(|()| source);
                }
                // Only a Redis Cluster tells where its new primary is.
                Ok((Err(failure), _)) if !self.remote.is_cluster => return Err(failure),
                Ok((Err(failure), _)) | Err(failure) => failure,
            };
            if has_stop_signal() {
                return Err(Failure::new(Exit::No, "interrupted"));
            } else if limit.left().is_zero() {
                return Err(failure);
            } else if !std::mem::replace(&mut has_waited, true) {
                say(&format!("waiting up to {} s for {} to recover", patience.as_secs(), self.remote.name));
            }
            pause(REOPEN_PERIOD);
        }
    }

    /// Fails if a new process has far fewer keys than the one that it replaces. What remains must not replace or
    /// delete the keys that the cluster has. The margin allows for the writers, which keep running.
    fn check_losses(&self, later: &Self) -> Result<(), Failure> {
        let check = |before: u64, after: u64| {
            if after * 10 < before * 9 { Err(lost_keys(before, after)) } else { Ok(()) }
        };
        let total = |source: &Self| source.survey.0.iter().map(Sample::keys).sum();
        for (node, before) in self.survey.0.iter().enumerate() {
            if later.survey.0.iter().any(|after| after.run_id == before.run_id) {
                continue;
            }
            match later.remote.successor(&self.remote, node) {
                Some(successor) => check(before.keys(), later.survey.0[successor].keys())?,
                None => check(total(self), total(later))?,
            }
        }
        Ok(())
    }

    /// Fails if a former replica has become a primary. The old primary does not learn of that at once, and its silence
    /// then only shows that the writers have moved on. A Redis Cluster reports a failover itself.
    pub(super) fn check_replicas(&self) -> Result<(), Failure> {
        let Some(endpoint) = self.remote.endpoints().next().filter(|_| !self.remote.is_cluster) else {
            return Ok(());
        };
        for address in self.replicas.iter().filter(|it| !self.survey.0[0].replicas.contains(it)) {
            let info = Link::open_within(address, &endpoint.access, REPLICA_TIMEOUT)
                .and_then(|mut link| link.info());
            match info.ok() {
                Some(info) if info.get::<String>("run_id") == self.survey.0[0].run_id => {}
                Some(info) if info.get::<String>("role").is_some_and(|role| role == "master") => {
                    let message = format!(
                        "the source's replica {address} has become a primary. If the applications have failed over to it, \
                         import from there"
                    );
                    return Err(Failure::new(Exit::No, message));
                }
                Some(_) => {}
                None => say(&format!(
                    "warning: the source has lost its replica {address}. Check that no application has failed over to it"
                )),
            }
        }
        Ok(())
    }

    /// The number of keys in the selected databases at the latest survey.
    pub(super) fn keys(&self) -> u64 {
        self.lanes.iter().map(|lane| self.survey.size(lane.node, lane.number).keys).sum()
    }

    /// The number of the source's other clients at the latest survey.
    pub(super) fn other_clients(&self) -> u64 {
        let own = self.survey.0.len() + self.idle.len();
        self.survey.0.iter().map(|sample| sample.clients).sum::<u64>().saturating_sub(own as u64)
    }

    /// From now on, only the evictions after the latest survey explain a key that the source lacks.
    pub(super) fn forget_evictions(&self) {
        self.remote
            .endpoints()
            .zip(&self.survey.0)
            .for_each(|(it, sample)| it.first_evictions.set(Some(sample.evicted)));
    }

    fn remember_replicas(&mut self, replicas: &[Address]) {
        for replica in replicas {
            self.replicas.retain(|it| it != replica);
            self.replicas.push(replica.clone());
        }
        self.replicas.drain(..self.replicas.len().saturating_sub(REPLICAS_MAX));
    }

    /// Renews the survey. Anything that may have changed keys without a message becomes a gap of the feed.
    pub(super) fn look(&mut self) -> Result<&Survey, Failure> {
        for node in 0..self.survey.0.len() {
            let sample = self.sample(node).map_err(|failure| self.feed.fail(failure.message))?;
            self.remember_replicas(&sample.replicas);
            self.survey.0[node] = sample;
        }
        Ok(&self.survey)
    }

    fn sample(&mut self, node: usize) -> Result<Sample, Failure> {
        let mut server = self.session(node, 0)?;
        let sample = Sample::ask(&mut server)?;
        let reason = match sample.break_since(&self.survey.0[node]) {
            None if !self.remote.has_same_slots(node, &mut server)? => Some("has gained or lost slots"),
            reason => reason,
        };
        if let Some(reason) = reason {
            return Err(Failure::new(Exit::No, format!("{} {reason}", server.endpoint.address)));
        }
        self.release(node, 0, server);
        Ok(sample)
    }

    /// A session with the process whose changes the feed reports. Pass it to [`Self::release`] for reuse.
    pub(super) fn session(&mut self, node: usize, number: u32) -> Result<Server, Failure> {
        if let Some(server) = self.idle.remove(&(node, number)) {
            return Ok(server);
        }
        let server = self.remote.shard(node, number).connect()?;
        if server.fact::<String>("run_id") != self.survey.0[node].run_id {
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
    pub(super) fn interruption(&self) -> Option<String> {
        if self.remote.take_restart() {
            return Some(format!("{} has restarted or failed over", self.remote.name));
        }
        self.feed.drain().err().map(|gap| gap.message)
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
