//! Checks that Redis's keys have stayed on the servers where a pass looks for them.
//!
//! A pass reads the primaries that were known at its start. That finds every key only if those processes have kept their
//! roles and their slots, and if no slot is partly on another node. Every import and export therefore begins with a
//! [`Topology`] that is at rest, and [confirms](Topology::confirm) it before it succeeds.

use std::rc::Rc;
use std::time::Duration;

use redis::{InfoDict, RedisResult, Value, cmd};

use super::encode::tag;
use super::link::Link;
use super::remote::Remote;
use super::server::{Server, command};
use super::survey::{Sample, Survey};
use super::url::Address;
use crate::clock::{Limit, pause};
use crate::context::say;
use crate::failure::{Exit, Failure};
use crate::signals::has_stop_signal;

/// How long a Redis Cluster may take to come to rest before the first pass. Its nodes agree within a few pings.
const FIRST_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two attempts to find the primaries again.
const REOPEN_PERIOD: Duration = Duration::from_millis(250);
/// How long a Redis Cluster must stay as it is after a change. A resharding pauses more briefly between two slots.
const REST_MIN: Duration = Duration::from_secs(1);
/// How long a former replica may take to answer. The applications wait meanwhile.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);
/// The most former replicas to remember.
const REPLICAS_MAX: usize = 8;
/// The number of slots that one pipeline probes.
const PROBED_SLOTS: usize = 2048;

pub(super) struct Topology {
    pub(super) remote: Rc<Remote>,
    /// The latest sample of each primary that showed no change.
    pub(super) survey: Survey,
    /// Whether a process of the previous topology is gone, so that keys may have been lost.
    pub(super) has_lost_process: bool,
    /// The replicas that any survey has shown, with the latest last.
    replicas: Vec<Address>,
    /// The replicas whose loss the operator has been told of.
    lost: Vec<Address>,
    /// The change that has failed a check.
    change: Option<String>,
    has_restarted: bool,
}

impl Topology {
    /// Fails if a Redis Cluster does not come to rest.
    pub(super) fn open(remote: Remote) -> Result<Self, Failure> {
        let mut topology = Self::sample(remote.into())?;
        match topology.check_slots() {
            Err(_) if topology.change.is_some() => topology.reopen(FIRST_TIMEOUT, Ok),
            result => result.map(|()| topology),
        }
    }

    fn sample(remote: Rc<Remote>) -> Result<Self, Failure> {
        let samples = remote.endpoints().map(|endpoint| Sample::ask(&mut Server::connect(endpoint, 0)?));
        let survey = Survey(samples.collect::<Result<_, _>>()?);
        let replicas = survey.0[0].replicas.clone();
        Ok(Self {
            remote,
            survey,
            has_lost_process: false,
            replicas,
            lost: Vec::new(),
            change: None,
            has_restarted: false,
        })
    }

    /// Finds the primaries anew, until they are at rest and `attach` succeeds. `retry_timeout` limits the wait for a
    /// restart, a failover, or the next step of a resharding.
    pub(super) fn reopen<T>(
        &self,
        retry_timeout: Duration,
        mut attach: impl FnMut(Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut limit = Limit::of(retry_timeout);
        let mut known = Rc::clone(&self.remote);
        let mut has_waited = false;
        loop {
            let found = known.reopen().and_then(|remote| {
                if !remote.has_layout_of(&known) {
                    limit = Limit::of(retry_timeout);
                }
                known = remote.into();
                self.successor(Rc::clone(&known))
            });
            let failure = match found.and_then(&mut attach) {
                Ok(attached) => return Ok(attached),
                Err(failure) => failure,
            };
            if has_stop_signal() {
                return Err(Failure::new(Exit::No, "interrupted"));
            } else if limit.left().is_zero() {
                return Err(failure);
            } else if !std::mem::replace(&mut has_waited, true) {
                say(&format!("waiting for {} to recover, or to finish resharding", self.remote.name));
            }
            pause(REOPEN_PERIOD);
        }
    }

    fn successor(&self, remote: Rc<Remote>) -> Result<Self, Failure> {
        let mut later = Self::sample(remote)?;
        if later.remote.is_cluster {
            pause(REST_MIN);
            later.check_slots()?;
        }
        later.remember_replicas(&self.replicas);
        later.has_lost_process =
            self.has_restarted || self.survey.0.iter().any(|it| !later.has_process_of(it));
        Ok(later)
    }

    /// Whether the process that gave `sample` is still here, in the same role.
    pub(super) fn has_process_of(&self, sample: &Sample) -> bool {
        self.survey.0.iter().any(|own| own.continues(sample))
    }

    /// Fails unless every key has stayed where it was when this topology was found.
    pub(super) fn confirm(&mut self) -> Result<(), Failure> {
        if self.remote.is_cluster {
            return self.check_slots();
        }
        self.renew(0, &mut self.remote.shard(0, 0).connect()?)?;
        self.check_replicas()
    }

    /// The cheap part of [`Self::confirm`], for one primary. It also renews the primary's sample.
    pub(super) fn renew(&mut self, node: usize, server: &mut Server) -> Result<(), Failure> {
        let sample = Sample::ask(server)?;
        // The samples of a proxy may come from different servers. A follower refuses such a source.
        let is_comparable = self.remote.access().follows || !server.endpoint.alternates.get();
        if let Some(change) = sample.break_since(&self.survey.0[node]).filter(|_| is_comparable) {
            return Err(self.changed(server, change));
        } else if !self.remote.is_confirmed_by(node, server)? {
            return Err(self.changed(server, "names another primary for some slots"));
        }
        self.remember_replicas(&sample.replicas);
        self.survey.0[node] = sample;
        Ok(())
    }

    /// Why the pass must begin again, if it has failed because the servers have changed.
    pub(super) fn interruption(&mut self) -> Option<String> {
        let Self { remote, change, has_restarted, .. } = self;
        *has_restarted = remote.take_restart();
        let was_lost = remote.endpoints().filter(|endpoint| endpoint.was_lost.take()).count() > 0;
        let reason = if *has_restarted {
            "has restarted or failed over"
        } else if change.is_some() {
            return change.take();
        } else if was_lost && remote.access().follows {
            // Only a follower's sessions give up early.
            "has stopped serving"
        } else if remote.is_cluster && remote.reopen().is_ok_and(|found| !found.has_layout_of(remote)) {
            "has failed over or moved slots"
        } else {
            return None;
        };
        Some(format!("{} {reason}", remote.name))
    }

    fn changed(&mut self, server: &Server, change: &str) -> Failure {
        self.change = Some(format!("{} {change}", server.endpoint.address));
        let remedy = if self.remote.is_cluster {
            ". Let any resharding or failover finish, or repair the cluster with `redis-cli --cluster fix`"
        } else {
            ""
        };
        server.endpoint.refusal(format!("it {change}{remedy}"))
    }

    /// Fails unless each primary of a Redis Cluster serves the whole of its slots.
    fn check_slots(&mut self) -> Result<(), Failure> {
        let remote = Rc::clone(&self.remote);
        for (node, endpoint) in remote.endpoints().enumerate().filter(|_| remote.is_cluster) {
            let mut server = Server::connect(endpoint, 0)?;
            let is_migrating = is_migrating(&mut server, &Vec::from_iter(remote.slots(node)))?;
            // This comes last, to reveal a migration that has ended just before that question.
            self.renew(node, &mut server)?;
            if is_migrating {
                return Err(self.changed(&server, "is migrating a slot"));
            }
        }
        Ok(())
    }

    /// Fails if a former replica has become a primary. The old primary does not learn of that at once, and its silence
    /// then only shows that the writers have moved on. A Redis Cluster reports a failover itself.
    fn check_replicas(&mut self) -> Result<(), Failure> {
        let primary = &self.survey.0[0];
        let name = &self.remote.name;
        self.lost.retain(|it| self.replicas.contains(it) && !primary.replicas.contains(it));
        for address in self.replicas.iter().filter(|it| !primary.replicas.contains(it)) {
            match self.ask_replica(address) {
                Ok(info) if info.get::<String>("run_id") == primary.run_id => {}
                Ok(info) if info.get::<String>("role").is_some_and(|role| role == "master") => {
                    let message = format!(
                        "the replica {address} of {name} has become a primary. If the applications have failed over to \
                         it, name it instead"
                    );
                    return Err(Failure::new(Exit::No, message));
                }
                Ok(_) => {}
                Err(error) if error.code() == Some("NOAUTH") => {
                    let message = format!(
                        "{name} has lost its replica {address}, and the import cannot tell whether that has become a \
                         primary: it logs in there only with `+client|list` and without a tunnel. Check that no \
                         application has failed over to it, and start again"
                    );
                    return Err(Failure::new(Exit::No, message));
                }
                Err(_) if self.lost.contains(address) => {}
                Err(_) => {
                    self.lost.push(address.clone());
                    say(&format!(
                        "warning: {name} has lost its replica {address}. Check that no application has failed over to it"
                    ));
                }
            }
        }
        Ok(())
    }

    /// The `INFO` of the server at an address that the primary has announced. Behind a tunnel, that address may belong
    /// to an unrelated server, which must not get the password.
    fn ask_replica(&self, address: &Address) -> RedisResult<InfoDict> {
        let access = self.remote.access();
        let open = |address| Link::anonymous(address, access, REPLICA_TIMEOUT);
        let mut replica = open(address)?;
        if !access.logins.is_empty() {
            let mut primary = open(&access.address)?;
            primary.log_in(&access.logins)?;
            if primary.is_direct() {
                replica.log_in(&access.logins)?;
            }
        }
        replica.info()
    }

    fn remember_replicas(&mut self, replicas: &[Address]) {
        for replica in replicas {
            self.replicas.retain(|it| it != replica);
            self.replicas.push(replica.clone());
        }
        self.replicas.drain(..self.replicas.len().saturating_sub(REPLICAS_MAX));
    }
}

/// Whether some keys of a primary's `slots` may be on another node. `CLUSTER SLOTS` shows neither that, nor a node that
/// is receiving its first slot.
fn is_migrating(server: &mut Server, slots: &[u16]) -> Result<bool, Failure> {
    let probe = |slot: &u16| command("EXISTS", format!("{}haystack-probe", tag(*slot)).as_bytes(), &[]);
    // The probe makes the session wait while the cluster is down.
    if let [Value::BulkString(nodes), _] =
        &server.run([cmd("CLUSTER").arg("NODES").clone(), probe(&slots[0])])?[..]
    {
        // A node lists each slot that it is giving away as `[SLOT->-NODE]`.
        return Ok(String::from_utf8_lossy(nodes).contains("->-"));
    }
    // This needs no further right: a node redirects the lookup of a missing key if it is giving away the key's slot.
    for slots in slots.chunks(PROBED_SLOTS) {
        let replies = server.run(slots.iter().map(probe))?;
        if replies.iter().any(|reply| matches!(reply, Value::ServerError(error) if error.code() == "ASK")) {
            return Ok(true);
        }
    }
    Ok(false)
}
