//! How processes begin: what each is configured with.

use std::net::SocketAddr;

use haystack_client::core::Client;
use haystack_core::config::Config;
use haystack_core::node::Node;
use haystack_kit::Dice;
use haystack_wire::Instant;
use haystack_wire::ids::NetworkId;
use haystack_wire::keys::{KeyRing, Rights, new_cluster_key};
use haystack_wire::link::Features;
use haystack_wire::message::maintenance::LEVEL_MIN;
use haystack_wire::rng::Rng;

use crate::actor::Actor;
use crate::admin::Administrator;
use crate::check::Check;
use crate::cluster::Cluster;
use crate::daemon::Daemon;
use crate::host::Process;
use crate::scenario::{Contacts, Scenario};
use crate::shape::Luggage;

impl Cluster {
    /// A new process begins on a host.
    pub(crate) fn start(&mut self, host: usize) -> Check {
        let now = self.queue.now();
        let rng = Rng::from_u64(self.dice.u64());
        let clock = self.hosts[host].clock;
        self.coverage.add("fault", "drift", u64::from(clock.drifts()));
        let process = if self.daemons().contains(&host) {
            let joins = self.hosts[host].life == 0 && self.scenario.joiner(host).is_some();
            self.coverage.add("fault", "joiners", u64::from(joins));
            self.unpack(host);
            let mut config = self.daemon_config(host);
            let later = self.dice.chance(self.scenario.later);
            config.links.versions.max += u8::from(later);
            if self.scenario.later > 0 && !later {
                // Where releases differ, the earlier one can do less.
                config.links.features = Features::NONE;
            }
            let converts = self.dice.chance(self.storage().conversion);
            self.disks[host].is_durable |= converts;
            let mut node = if self.disks[host].is_durable {
                let Some(node) = self.open(host, config, rng)? else { return Ok(()) };
                node
            } else {
                let identity = self.disks[host].begin(&config.name, &mut self.dice);
                Node::new(config, identity, clock.at(now), rng, self.log.clone())
            };
            node.set_fault_rates(self.buggify());
            Process::Daemon(Box::new(Daemon::new(node, later)))
        } else if self.administrators().contains(&host) {
            Process::Admin(Box::new(self.new_administrator(host, now, rng)))
        } else if let Some(settings) = self.gateway_settings(host) {
            Process::Gateway(Box::new(self.new_gateway(host, settings, rng)))
        } else {
            Process::Client(Box::new(self.new_actor(host, now, rng)))
        };
        let this = &mut self.hosts[host];
        this.life += 1;
        this.addr = this.home;
        this.process = process;
        this.timer_at = u64::MAX;
        this.turn_scheduled = false;
        this.free_at = now;
        this.disk_free_at = now;
        let name = this.name.split('.').next().unwrap_or_default().to_owned();
        this.name = if this.life == 1 { name.into() } else { format!("{name}.{}", this.life).into() };
        self.schedule_turn(host);
        Ok(())
    }

    /// What a joiner comes with, when it comes first.
    fn unpack(&mut self, host: usize) {
        let luggage = self.scenario.joiner(host).map(|joiner| joiner.luggage);
        // Not once all is calm: nobody could count on the process that it is taken of any more.
        let comes = self.hosts[host].life == 0 && !self.nemesis.calm;
        let Some(Luggage::CopiedState(from)) = luggage.filter(|_| comes) else { return };
        if self.disks[host].life().is_some() || self.disks[from].life().is_none() {
            return;
        }
        // A copy of a durable node claims no succession.
        self.copied.extend(
            self.hosts[from].daemon().map(|daemon| daemon.node.id()).filter(|node| !node.is_durable()),
        );
        if self.disks[from].ledger.as_ref().is_none_or(|ledger| !ledger.is_damaged) {
            self.disks[host].files = self.disks[from].files.copy();
            self.disks[host].is_durable = self.disks[from].is_durable;
        }
    }

    pub(crate) fn daemon_config(&self, host: usize) -> Config {
        let addrs = |hosts: &[usize]| hosts.iter().map(|at| self.hosts[*at].home).collect::<Vec<_>>();
        let shape = &self.scenario.shape;
        let (founders, seeds) = match self.scenario.joiner(host) {
            Some(joiner) if joiner.seeds.is_empty() => {
                (addrs(&Vec::from_iter(self.copies.clone())), Vec::new())
            }
            Some(joiner) => (Vec::new(), addrs(&joiner.seeds)),
            None => (addrs(&self.founders().collect::<Vec<_>>()), addrs(&self.scenario.founder_seeds)),
        };
        let mut config = Config::new(&self.scenario.name(host), self.hosts[host].home, founders);
        config.seed_names = seeds.iter().map(ToString::to_string).collect();
        config.seeds = seeds;
        config.bootstrap_delay = self.scenario.bootstrap_delay;
        if shape.zones > 0 {
            config.zone = format!("z{}", host % shape.zones);
        }
        config.repair_after = shape.repair_after;
        config.repair_after_durable = shape.repair_after;
        config.storage = self.storage().limits;
        config.network = NetworkId::of_cluster("sim");
        config.keys = self.cluster_keys.clone();
        config.partitions = shape.partitions;
        config.replicas = shape.degree;
        config.limits = self.scenario.limits;
        config.links = self.scenario.links;
        config.read_lease = self.scenario.lease;
        config.session_ttl = self.scenario.session_ttl;
        if let Some(limit) = self.scenario.memory_limit {
            config.memory_limit = limit << (host % 3);
        }
        if self.scenario.first_release.contains(&host) {
            config.feature_level = LEVEL_MIN;
        }
        config.observe = true;
        config.mutations = self.mutations;
        config
    }

    fn new_administrator(&mut self, host: usize, now: u64, rng: Rng) -> Administrator {
        let contacts: Vec<_> = self.daemons().map(|at| self.hosts[at].home).collect();
        let core = self.new_client(contacts, self.hosts[host].clock.at(now), rng);
        let mut admin = Administrator::new(core, self.scenario.admins.clone(), self.dice.fork(), now);
        admin.active = !self.nemesis.calm;
        admin
    }

    pub(crate) fn client_config(&self, contacts: Vec<SocketAddr>) -> haystack_client::core::Config {
        let mut config = haystack_client::core::Config::new(contacts);
        config.keys = self.client_keys.clone();
        config.network = NetworkId::of_cluster("sim");
        config
    }

    pub(crate) fn new_client(&self, contacts: Vec<SocketAddr>, now: Instant, rng: Rng) -> Client {
        Client::new(self.client_config(contacts), now, rng).expect("there are addresses")
    }

    fn new_actor(&mut self, host: usize, now: u64, rng: Rng) -> Actor {
        let mut contacts: Vec<_> = self.founders().map(|at| self.hosts[at].home).collect();
        let number = host - self.clients().start;
        match self.scenario.load.contacts {
            // Founders may all have left.
            _ if self.scenario.churn => contacts = self.daemons().map(|at| self.hosts[at].home).collect(),
            _ if host == self.auditor() => self.dice.shuffle(&mut contacts),
            Contacts::Some => {
                self.dice.shuffle(&mut contacts);
                contacts.truncate(self.dice.range(1, contacts.len() as u64) as usize);
            }
            Contacts::All => {}
            Contacts::Own => contacts = vec![contacts[number]],
        }
        let core = self.new_client(contacts, self.hosts[host].clock.at(now), rng);
        let dice = self.dice.fork();
        let mut load = self.scenario.load.clone();
        if host == self.auditor() {
            // More than a thousand writes may be unknown, each to be settled by a round of a group on a slow network.
            (load.depth, load.think) = ((64, 64), 1);
        }
        let mut actor = Actor::new(core, load, dice, &mut self.record.history, now);
        actor.user = self.new_user(host);
        actor.active = host != self.auditor() && !self.nemesis.calm;
        actor
    }
}

/// The keys of daemons and of clients.
pub(crate) fn keys(scenario: &Scenario, dice: &mut Dice) -> (KeyRing, KeyRing) {
    if !scenario.sealed {
        return (KeyRing::empty(), KeyRing::empty());
    }
    let mut random = [0; 32];
    random.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&dice.u64().to_be_bytes()));
    let read = |text: &str| KeyRing::from_file_text(text).expect("a key file that was just written");
    let cluster = read(&new_cluster_key(random));
    let client = cluster.client_key(Rights::ALL).expect("a cluster key gives client keys");
    let client = read(&client);
    (cluster, client)
}
