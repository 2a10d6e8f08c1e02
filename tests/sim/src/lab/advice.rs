//! An operator who reads `status`. Each test provokes a problem, checks its claim, follows its advice, and sees it end.
//!
//! `tests/architecture/problems.toml` lists the problems with their tests.

mod cluster;
mod groups;
mod joining;
mod nodes;
mod storage;

use std::time::Duration;

use bytes::Bytes;
use haystack_client::Error;
use haystack_client::core::data::Request;
use haystack_client::core::{AdminTarget, Answer, Operation};
use haystack_core::mutation::Mutations;
use haystack_status::{Survey, View, judge, show};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::Write;

use super::{scenario, start};
use crate::cluster::Cluster;
use crate::phases::recovery::ask;
use crate::scenario::shape::{Joiner, Provisioning};
use crate::scenario::{MILLIS, SECONDS, Scenario};

/// How long the operator waits. The directory replaces a replica only after a minute, and a probation takes 90 s.
const TIMEOUT: u64 = 150 * SECONDS;

/// A durable cluster with little load. It repairs nothing by itself, so only the advice can end a problem.
fn quiet(founders: usize) -> Scenario {
    let mut scenario = scenario(founders, 1);
    scenario.shape.repair_after = Duration::from_secs(3600);
    scenario.load.clients = 1;
    scenario.load.think = SECONDS;
    scenario
}

/// The same in memory mode, which repairs after the default delay.
fn in_memory(founders: usize) -> Scenario {
    let mut scenario = Scenario { storage: None, ..quiet(founders) };
    scenario.shape.repair_after = Duration::from_secs(10);
    scenario
}

/// Adds a host whose daemon the test starts.
fn with_joiner(mut scenario: Scenario, provisioning: Provisioning) -> Scenario {
    scenario.shape.joiners.push(Joiner { starts: 0, provisioning, seeds: vec![0] });
    scenario
}

fn reply_of(sim: &mut Cluster, target: AdminTarget, request: AdminRequest) -> Option<AdminReply> {
    let admin = sim.world.administrators().start;
    match ask(sim, admin, Request::admin(target, request)).unwrap().outcome {
        Ok(Answer::Admin(reply)) => Some(*reply),
        _ => None,
    }
}

/// The statuses of the daemons on these hosts, as `haystackctl` would interpret them. `None` unless all answer.
pub(super) fn view_from(sim: &mut Cluster, hosts: &[usize]) -> Option<View> {
    let admin = sim.world.administrators().start;
    let mut survey = Survey::default();
    for &at in hosts {
        let address = sim.world.hosts[at].home;
        let AdminReply::Status(status) = reply_of(sim, AdminTarget::Address(address), AdminRequest::Status)?
        else {
            return None;
        };
        let details = sim.world.hosts[admin].client_mut()?.details_of(status.node);
        survey.add(address.to_string(), *status, details);
    }
    View::of(survey).ok()
}

fn put(sim: &mut Cluster, key: &str) -> Result<Answer, Error> {
    put_from(sim, sim.world.administrators().start, key)
}

fn put_from(sim: &mut Cluster, client: usize, key: &str) -> Result<Answer, Error> {
    let put = Operation::Write(Write::Put { key: key.to_owned().into(), value: Bytes::new() });
    ask(sim, client, put).unwrap().outcome
}

/// Whether keys of all partitions can be written, each within a few timeouts.
pub(super) fn takes_writes(sim: &mut Cluster) -> bool {
    (0..8).all(|number| {
        (0..3).any(|_| {
            let is_done = put(sim, &format!("probe {number}")).is_ok();
            sim.pass(if is_done { 0 } else { 3 * SECONDS }).unwrap();
            is_done
        })
    })
}

/// A cluster, and the hosts whose daemons `status` asks.
pub(super) struct Operator {
    pub(super) sim: Cluster,
    pub(super) asked: Vec<usize>,
}

impl Operator {
    fn of(scenario: Scenario) -> Self {
        let mut operator = Self { sim: start(1, scenario, Mutations::none()).unwrap(), asked: vec![0] };
        operator.sees_health();
        operator
    }

    /// What `haystackctl status` prints.
    fn status(&mut self) -> Option<String> {
        let mut view = view_from(&mut self.sim, &self.asked)?;
        if view.coordinator().is_some_and(|it| it.answers)
            && let Some(AdminReply::Plans(plans)) =
                reply_of(&mut self.sim, view.admin_target(), AdminRequest::Plans)
        {
            view.plans = Some(plans);
        }
        Some(show::text(&view, &judge(&view), false))
    }

    /// Repeats `status`, ever less often, until its text is as wanted.
    #[track_caller]
    fn until(&mut self, is_wanted: impl Fn(&str) -> bool) -> String {
        let since = self.sim.world.now();
        let mut seen: Vec<String> = Vec::new();
        loop {
            let said = self.status().unwrap_or_default();
            if is_wanted(&said) {
                return said;
            }
            let verdict = said.split("\n\n").next().unwrap_or_default().to_owned();
            if !seen.contains(&verdict) {
                seen.push(verdict);
            }
            let waited = self.sim.world.now() - since;
            assert!(waited < TIMEOUT, "status has said:\n{}\n\nand at last:\n{said}", seen.join("\n\n"));
            self.sim.pass(50 * MILLIS + waited / 8).unwrap();
        }
    }

    /// Waits until one status has all these phrases, and returns it.
    #[track_caller]
    pub(super) fn reads(&mut self, phrases: &[&str]) -> String {
        self.until(|said| phrases.iter().all(|phrase| said.contains(phrase)))
    }

    /// Waits until the cluster has no problem, and no warning with this phrase.
    #[track_caller]
    pub(super) fn sees_end_of(&mut self, phrase: &str) {
        self.until(|said| said.starts_with("ok:") && !said.contains(phrase));
    }

    /// Waits until the cluster has no problem, and checks that it serves.
    #[track_caller]
    pub(super) fn sees_health(&mut self) {
        self.until(|said| said.starts_with("ok:"));
        assert!(takes_writes(&mut self.sim), "{}", self.sim.world);
    }

    fn can_write(&mut self) -> bool {
        put(&mut self.sim, "probe").is_ok()
    }

    /// A host's daemon, as `status` names it.
    pub(super) fn who(&self, at: usize) -> String {
        format!("{} ({})", self.sim.world.scenario.name(at), self.sim.world.hosts[at].home)
    }

    fn start(&mut self, at: usize) {
        self.sim.world.start_at(at, self.sim.world.now());
    }

    /// Kills a daemon, and empties its state directory.
    fn wipe(&mut self, at: usize) {
        self.sim.world.kill(at);
        self.sim.injector.wipe(&mut self.sim.world, at);
    }

    /// Cuts a host off from all other daemons, but not from the clients.
    fn isolate(&mut self, at: usize) {
        let world = &mut self.sim.world;
        world.daemons().filter(|peer| *peer != at).for_each(|peer| world.net.cut_both(at, peer));
    }

    fn repair_network(&mut self) {
        self.sim.world.net.reset_links(|_| true);
    }
}
