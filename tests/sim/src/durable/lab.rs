//! A calm durable cluster under steady load, for scripted faults.

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_client::Error;
use haystack_client::core::{AdminTarget, Answer, Client, Completion, OpId};
use haystack_core::config::StorageLimits;
use haystack_core::mutation::Mutations;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::plan::Order;
use slog::{Logger, o};

use super::Storage;
use crate::check::{Check, Violation, ensure};
use crate::cluster::{Cluster, Setting};
use crate::scenario::{MICROS, MILLIS, SECONDS, Scenario};
use crate::verdict::{self, Looked};

pub(super) const SEGMENT: u64 = 32 << 10;

/// Small files, so that checkpoints and recycling happen within a second.
pub(crate) fn scenario(founders: usize, partitions: u32) -> Scenario {
    let mut scenario = crate::drill::calm(founders, partitions, false);
    let limits = StorageLimits {
        segment: SEGMENT,
        batch: 4 << 10,
        log_min: 4 * SEGMENT,
        piece: 256,
        ..StorageLimits::default()
    };
    scenario.storage = Some(Storage { limits, conversion: 1_000_000, has_clock: true, replays: 2_000 });
    scenario.disk = (50 * MICROS, 2 * MILLIS);
    scenario.shape.repair_after = Duration::from_secs(10);
    scenario.admins.administrators = 1;
    scenario.admins.is_scripted = true;
    let load = &mut scenario.load;
    (load.clients, load.depth, load.think, load.mix) = (2, (2, 2), 40 * MILLIS, [1, 4, 0, 2, 0, 0]);
    load.small = (8, 200);
    scenario
}

pub(super) fn new(seed: u64, scenario: Scenario, mutations: Mutations) -> Cluster {
    Cluster::new(Setting { seed, scenario, mutations, log: Logger::root(slog::Discard, o!()) })
}

/// A cluster that has taken writes for a second.
pub(crate) fn start(seed: u64, scenario: Scenario, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut sim = new(seed, scenario, mutations);
    sim.await_state("the cluster serves", Cluster::serves)?;
    sim.pass(SECONDS)?;
    Ok(sim)
}

impl Cluster {
    pub(crate) fn pass(&mut self, nanos: u64) -> Check {
        self.run(self.queue.now() + nanos)
    }

    pub(crate) fn await_state(&mut self, what: &str, reached: impl Fn(&Self) -> bool) -> Check {
        ensure!(self.reach(90 * SECONDS, reached)?, Live, "it never happens that {what}: {}", self.scene());
        Ok(())
    }

    pub(super) fn id_at(&self, at: usize) -> Option<NodeId> {
        self.hosts[at].daemon().map(|daemon| daemon.node.id())
    }

    /// The host that leads the first partition.
    pub(crate) fn leading_host(&self) -> usize {
        self.daemons().find(|at| self.replica(*at, GroupId(1)).is_some_and(|own| own.leads())).unwrap_or(0)
    }

    pub(super) fn restart(&mut self, at: usize) {
        self.kill(at);
        self.start_at(at, self.queue.now() + 20 * MILLIS);
    }

    /// Repeats an administrator's request until it is done or refused, and says which.
    pub(super) fn administer(
        &mut self,
        submit: impl Fn(&mut Client, Instant, Instant) -> Result<OpId, Error>,
    ) -> Result<bool, Violation> {
        for _ in 0..20 {
            if let Completion { outcome: Ok(Answer::Admin(reply)), .. } =
                self.ask(self.administrators().start, &submit)?
            {
                match *reply {
                    AdminReply::Done(_) => return Ok(true),
                    AdminReply::Refused(_) => break,
                    _ => {}
                }
            }
            self.pass(200 * MILLIS)?;
        }
        Ok(false)
    }

    pub(crate) fn order(&mut self, order: &Order) -> Check {
        let request = AdminRequest::Order { order: order.clone(), dry: false };
        let is_done =
            self.administer(|core, now, due| core.submit_admin(now, AdminTarget::Any, request.clone(), due))?;
        ensure!(is_done, Live, "{order:?} is refused: {}", self.scene());
        Ok(())
    }

    /// Requires every group to be repaired and writable, and checks the history, which ends with a read of every key.
    pub(crate) fn finish(&mut self) -> Check {
        self.restore_power()?;
        self.heal(|_| true);
        self.await_state("all groups have leaders", |sim| {
            sim.lively().len() == sim.parts().len() && sim.has_leaders()
        })?;
        for at in self.clients() {
            self.hosts[at].actor_mut().into_iter().for_each(|actor| actor.active = false);
        }
        let (auditor, keys) = (self.auditor(), 0..self.record.keys.len() as u32);
        self.hosts[auditor].actor_mut().into_iter().for_each(|actor| actor.read_all(keys.clone()));
        self.schedule_turn(auditor);
        let all: BTreeSet<usize> = self.daemons().collect();
        self.await_state("all is answered", |sim| sim.is_answered() && sim.is_equal(&all))?;
        self.order_returns()?;
        verdict::check(&self.record, &mut Looked::default())
    }
}
