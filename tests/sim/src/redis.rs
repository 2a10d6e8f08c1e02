//! Redis gateways on the clients' hosts, with their workloads and checkers (docs/internals/testing.md#redis-gateways).

mod connection;
mod driver;
mod ledger;
mod workloads;

use std::rc::Rc;
use std::time::Duration;

use haystack_kit::{Dice, Ppm};
use haystack_resp::{Config, Gateway};
use haystack_wire::rng::Rng;

use crate::check::{Check, Violation, ensure};
use crate::cluster::{Cluster, Event};
use crate::faults::Fault;
use crate::host::Process;
use crate::operations::prepare_cluster;
use crate::scenario::{MILLIS, SECONDS, Scenario};
pub(crate) use driver::Driver;
pub(crate) use ledger::Ledger;

/// In a healed cluster, the connections' tasks end within this time.
const IDLE_WITHIN: u64 = 60 * SECONDS;

/// The gateway parameters of one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gateways {
    /// Connections per gateway.
    connections: u64,
    timeout: Duration,
    /// A connection's mean think time, in nanoseconds.
    think: u64,
    /// The relative frequency of each workload.
    weights: [u32; 5],
    /// The share of pipelines during which the gateway crashes, stalls or is cut off.
    interrupts: Ppm,
}

/// The first client stays a native one, and the others become gateways.
pub(crate) fn add_gateways(seed: u64, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let dice = &mut Dice::new(seed, "redis");
    let (gateways, connections) = (dice.range(2, 3), dice.range(2, 6));
    (scenario.load.clients, scenario.load.think) = (1 + gateways as usize, 4 * scenario.load.think);
    // A transaction locks its partitions one after the other, and must be able to succeed.
    let least = 40 * scenario.network.link_delay.1;
    scenario.redis = Some(Gateways {
        connections,
        timeout: least.max(Duration::from_millis(dice.pick(&[300, 1_500, 1_500]).unwrap_or(1_500))),
        think: gateways * connections * SECONDS / dice.magnitude(30, 200),
        weights: [0; 5].map(|_| dice.magnitude(1, 16) as u32),
        interrupts: if dice.coin() & enabled("interrupts") {
            dice.magnitude(1_000, 10_000) as Ppm
        } else {
            0
        },
    });
    prepare_cluster(dice, scenario, enabled);
}

impl Cluster {
    fn gateway_hosts(&self) -> std::ops::Range<usize> {
        self.clients().start + 1..self.administrators().start
    }

    /// The settings of the gateway on this host, if it has one.
    pub(crate) fn gateway_settings(&self, host: usize) -> Option<Gateways> {
        self.scenario.redis.filter(|_| self.gateway_hosts().contains(&host))
    }

    pub(crate) fn new_gateway(&mut self, host: usize, settings: Gateways, rng: Rng) -> Driver {
        let client = self.client_config(self.daemons().map(|at| self.hosts[at].home).collect());
        let config = Config { timeout: settings.timeout, ..Config::default() };
        let local = self.hosts[host].clock.at(self.queue.now());
        let gateway = Gateway::new(config, client, local, rng).expect("there are addresses");
        let mut driver = Driver::new(gateway, settings, self.dice.fork(), Rc::clone(&self.record.observed));
        (0..settings.connections).for_each(|_| driver.connect(workloads::work));
        driver
    }

    pub(crate) fn gateway_turn(
        &mut self,
        at: usize,
        driver: &mut Driver,
    ) -> Result<(u64, Option<u64>), Violation> {
        let (now, clock) = (self.queue.now(), self.hosts[at].clock);
        let local = clock.at(now);
        let mut datagrams =
            self.read(at, |from, bytes| driver.gateway.client().handle_datagram(local, from, bytes));
        let has_begun = driver.turn(now, clock, !self.nemesis.calm)?;
        if has_begun && self.dice.chance(driver.settings.interrupts) {
            let when =
                now + self.dice.range(1, 8 * self.scenario.network.link_delay.1.as_nanos() as u64 + MILLIS);
            let fault = [Fault::CrashClient, Fault::PauseClient, Fault::CutClient][self.dice.index(3)];
            self.queue.push(when, Event::Ambush { host: at as u16, fault });
        }
        let when = now + self.scenario.cpu.turn + self.scenario.cpu.datagram * datagrams;
        datagrams += self.write(at, when, |buf| Some(driver.gateway.client().poll_transmit(local, buf)?.to));
        Ok((datagrams, driver.sleep(now, clock)?))
    }

    fn await_gateways(&mut self, what: &str) -> Check {
        let is_idle =
            |sim: &Self, at: usize| matches!(&sim.hosts[at].process, Process::Gateway(it) if it.is_idle());
        let are_idle = self.reach(IDLE_WITHIN, |sim| sim.gateway_hosts().all(|at| is_idle(sim, at)))?;
        ensure!(are_idle, Live, "{what} do not end in a healed cluster: {}", self.scene());
        Ok(())
    }

    fn for_each_gateway(&mut self, visit: impl Fn(&mut Driver) -> Check) -> Check {
        for at in self.gateway_hosts() {
            self.schedule_turn(at);
            if let Process::Gateway(driver) = &mut self.hosts[at].process {
                visit(driver)?;
            }
        }
        Ok(())
    }

    /// After everything has healed: every gateway serves, reads the final state, and frees its buffers.
    pub(crate) fn settle_gateways(&mut self) -> Check {
        if self.scenario.redis.is_none()
            || self.parts().is_empty()
            || self.lively().len() < self.parts().len()
        {
            return Ok(());
        }
        self.await_gateways("Redis commands")?;
        self.await_unlocked()?;
        self.for_each_gateway(|driver| {
            driver.connect(workloads::audit);
            Ok(())
        })?;
        self.await_gateways("the gateways' audits")?;
        self.coverage.add("redis", "settled", 1);
        self.for_each_gateway(Driver::close)
    }
}
