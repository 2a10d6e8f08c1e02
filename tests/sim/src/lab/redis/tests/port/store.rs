//! A simulated cluster whose daemons each have a gateway, and what an operator can do to it.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use haystack_client::core::AdminTarget;
use haystack_core::config::StorageLimits;
use haystack_core::mutation::Mutations;
use haystack_resp::limits::TIMEOUT;
use haystack_resp::{Service, Stats, Users};
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::level::Level;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::client::DEFAULT_VALUE_LIMIT;
use haystack_wire::message::plan::Order;

use super::pipe::{LAB_TIMEOUT, Lab, Pipe, Raw};
use crate::cluster::Cluster;
use crate::lab;
use crate::quorum::is_serving;
use crate::redis::Driver;
use crate::scenario::gateways::Gateways;
use crate::scenario::shape::{Joiner, Provisioning};
use crate::scenario::wall_clocks::WallClocks;
use crate::scenario::{Addressing, MILLIS, Scenario};
use crate::world::World;
use crate::world::host::Process;

/// The secret of every [`user`].
pub(super) const TOKEN: &str = "token";
const POLL_PERIOD: u64 = 20 * MILLIS;

/// A line of a users file.
pub(super) fn user(name: &str, grants: &str) -> String {
    let users = Users::default().with_default_password(TOKEN.as_bytes()).unwrap();
    let (_, default) = users.iter().next().unwrap();
    format!("{name} {} {grants}\n", default.credential)
}

/// The values of `resp_redeliver`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redelivery {
    Off,
    Unread,
    On,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) daemons: usize,
    pub(super) threads: usize,
    pub(super) replicas: u32,
    pub(super) partitions: u32,
    pub(super) is_durable: bool,
    pub(super) redelivery: Redelivery,
    pub(super) memory_limit: Option<u64>,
    /// The memory ceiling of each gateway.
    pub(super) ceiling: Option<u64>,
    pub(super) value_limit: usize,
    pub(super) withdraws: bool,
}

impl Default for Settings {
    /// Three daemons that each hold all four partitions. Storage and redelivery are those of `haystackctl init`, or those
    /// of a daemon without a config if `HAYSTACK_IN_MEMORY` is set.
    fn default() -> Self {
        let is_durable = std::env::var_os("HAYSTACK_IN_MEMORY").is_none();
        Self {
            daemons: 3,
            threads: 1,
            replicas: 3,
            partitions: 4,
            is_durable,
            redelivery: if is_durable { Redelivery::Unread } else { Redelivery::Off },
            memory_limit: None,
            ceiling: None,
            value_limit: DEFAULT_VALUE_LIMIT,
            withdraws: true,
        }
    }
}

impl Settings {
    /// A single daemon.
    pub(super) fn single(partitions: u32) -> Self {
        Self { daemons: 1, replicas: 1, partitions, ..Self::default() }
    }

    /// These settings with a store that is quick to fill.
    pub(super) const fn small(self) -> Self {
        Self { memory_limit: Some(16 << 20), ..self }
    }

    pub(super) fn start(self) -> Store {
        let mut sim = Cluster::new(0, self.scenario(), Mutations::none());
        // This also keeps the native client idle.
        sim.injector.calm = true;
        let lab = Lab::new(sim, self.redelivery == Redelivery::Unread);
        let store = Store { lab: Rc::new(RefCell::new(lab)), daemons: self.daemons };
        store.await_service();
        store
    }

    fn scenario(self) -> Scenario {
        let mut scenario = lab::scenario(self.daemons, self.partitions);
        scenario.storage = scenario.storage.filter(|_| self.is_durable);
        if let Some(storage) = &mut scenario.storage {
            // Small segments only save the time to allocate them.
            storage.limits = StorageLimits { segment: 1 << 20, batch: 256 << 10, ..StorageLimits::default() };
        }
        scenario.sealed = self.is_durable;
        scenario.wall_clocks = Some(WallClocks::default());
        scenario.addressing = Addressing::Loopback;
        scenario.network.mtu = usize::MAX;
        scenario.session_ttl = Duration::from_secs(900);
        scenario.memory_limit = self.memory_limit;
        scenario.shape.degree = self.replicas;
        scenario.shape.repair_after = Duration::from_secs(600);
        scenario.shape.joiners.push(Joiner { starts: 0, provisioning: Provisioning::Own, seeds: vec![0] });
        scenario.load.clients = 1 + self.daemons;
        scenario.redis = Some(Gateways {
            timeout: TIMEOUT,
            batches: true,
            executors: self.daemons,
            further_threads: self.threads - 1,
            withdraws: self.withdraws,
            redelivers: self.redelivery != Redelivery::Off,
            value_limit: Some(self.value_limit),
            memory_ceiling: self.ceiling,
            ..Gateways::default()
        });
        scenario
    }
}

/// What commands have cost. Unlike time, these counts are the same on every host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    /// The entries that the partitions have decided.
    pub(super) entries: u64,
    /// The bytes that all processes have sent each other.
    pub(super) bytes: u64,
    /// The evaluations that have missed data, and so were repeated.
    pub(super) passes: u64,
    /// The latches that the leaders have granted.
    pub(super) latches: u64,
}

/// A running cluster. Its daemons are numbered from 0.
pub(super) struct Store {
    lab: Rc<RefCell<Lab>>,
    daemons: usize,
}

impl Store {
    pub(super) fn start() -> Self {
        Settings::default().start()
    }

    /// Looks at the cluster, without letting time pass.
    pub(super) fn inspect<T>(&self, look: impl FnOnce(&World) -> T) -> T {
        look(&self.lab.borrow().sim.world)
    }

    /// Acts on the cluster itself, such as on its disks, clocks or native clients.
    pub(super) fn with_cluster<T>(&self, act: impl FnOnce(&mut Cluster) -> T) -> T {
        act(&mut self.lab.borrow_mut().sim)
    }

    fn gateway_host(&self, daemon: usize) -> usize {
        self.inspect(|world| world.gateway_hosts().start + daemon)
    }

    pub(super) fn with_gateway<T>(&self, daemon: usize, change: impl FnOnce(&mut Driver) -> T) -> T {
        let host = self.gateway_host(daemon);
        change(self.lab.borrow_mut().driver(host))
    }

    fn serves(&self, daemon: usize) -> bool {
        self.inspect(|world| match &world.hosts[self.gateway_host(daemon)].process {
            Process::Gateway(driver) => driver.is(Service::Serving),
            _ => false,
        })
    }

    fn await_service(&self) {
        let is_ready = |world: &World| {
            is_serving(world) && world.record.references.directory().mode().level == Level::LATEST
        };
        self.until("the cluster to serve", || {
            (0..self.daemons).all(|daemon| self.serves(daemon)) && self.inspect(is_ready)
        });
    }

    /// Connects to a daemon, once that accepts clients.
    pub(super) fn raw(&self, daemon: usize) -> Raw {
        self.until("a Redis port", || self.serves(daemon));
        Raw::new(Pipe::open(&self.lab, self.gateway_host(daemon), 0))
    }

    /// Connects to a thread of the first daemon.
    pub(super) fn on_thread(&self, thread: usize) -> Raw {
        Raw::new(Pipe::open(&self.lab, self.gateway_host(0), thread))
    }

    /// Stops a thread of the first daemon for this many nanoseconds from now.
    pub(super) fn stall(&self, thread: usize, nanos: u64) {
        let until = self.now() + nanos;
        self.with_gateway(0, |driver| driver.threads.stall(thread, until));
    }

    /// Connects to the first daemon as a [`user`].
    pub(super) fn login(&self, name: &str) -> Raw {
        let mut redis = self.raw(0);
        assert_eq!(redis.ask(&["AUTH", name, TOKEN]), "+OK");
        redis
    }

    /// Gives all daemons these lines as their users file.
    pub(super) fn set_users(&self, lines: &[String]) {
        let users = Users::parse(&lines.concat()).unwrap();
        for daemon in 0..self.daemons {
            self.with_gateway(daemon, |driver| {
                driver.threads.gateways().for_each(|gateway| gateway.set_users(users.clone()));
            });
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.inspect(World::now)
    }

    /// Lets this many nanoseconds pass.
    pub(super) fn pass(&self, nanos: u64) {
        let end = self.now() + nanos;
        while self.now() < end {
            self.lab.borrow_mut().step_until(end);
        }
    }

    /// Calls `check` until it returns a value.
    #[track_caller]
    pub(super) fn poll<T>(&self, what: &str, mut check: impl FnMut() -> Option<T>) -> T {
        let deadline = self.now() + LAB_TIMEOUT;
        loop {
            if let Some(found) = check() {
                return found;
            }
            assert!(self.now() < deadline, "timed out waiting for {what}");
            self.pass(POLL_PERIOD);
        }
    }

    #[track_caller]
    pub(super) fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        self.poll(what, || holds().then_some(()));
    }

    /// Runs `count` clients at once, and returns their results. They take turns wherever they await a reply.
    pub(super) fn concurrently<T>(&self, count: usize, client: impl AsyncFn(usize) -> T) -> Vec<T> {
        let mut clients: Vec<_> = (0..count).map(|number| (Box::pin(client(number)), None)).collect();
        let deadline = self.now() + LAB_TIMEOUT;
        let mut context = Context::from_waker(Waker::noop());
        while clients.iter().any(|(_, result)| result.is_none()) {
            assert!(self.now() < deadline, "timed out waiting for the clients");
            for (client, result) in clients.iter_mut().filter(|(_, result)| result.is_none()) {
                if let Poll::Ready(value) = client.as_mut().poll(&mut context) {
                    *result = Some(value);
                }
            }
            self.lab.borrow_mut().step();
        }
        clients.into_iter().filter_map(|(_, result)| result).collect()
    }

    /// Runs commands, and counts their work.
    pub(super) fn work(&self, commands: impl FnOnce()) -> Work {
        let entries = |world: &World| -> u64 {
            let references = &world.record.references;
            let partitions = &references.map().unwrap().partitions;
            partitions.iter().filter_map(|it| references.get(it.group)).map(|log| log.own()).sum()
        };
        let latches = |world: &World| world.stores().map(|store| store.stats().turns_granted).sum::<u64>();
        let passes = || (0..self.daemons).map(|daemon| self.stats(daemon).passes).sum::<u64>();
        let before = Work {
            entries: self.inspect(entries),
            bytes: 0,
            passes: passes(),
            latches: self.inspect(latches),
        };
        self.lab.borrow_mut().sim.world.packets.tap = Some(Vec::new());
        commands();
        let sent = self.lab.borrow_mut().sim.world.packets.tap.take().unwrap();
        let bytes = sent.iter().map(|datagram| datagram.bytes.len() as u64).sum();
        Work {
            entries: self.inspect(entries) - before.entries,
            bytes,
            passes: passes() - before.passes,
            latches: self.inspect(latches) - before.latches,
        }
    }

    fn stats(&self, daemon: usize) -> Stats {
        self.with_gateway(daemon, |driver| {
            driver.threads.gateways().for_each(|gateway| gateway.publish_stats());
            driver.pool.stats()
        })
    }

    /// A counter or gauge of a daemon's Redis port, by the name of its metric.
    pub(super) fn metric(&self, daemon: usize, name: &str) -> u64 {
        let stats = self.stats(daemon);
        stats.counters().chain(stats.gauges()).find(|it| it.name == name).expect(name).count
    }

    /// How many requests to the first daemon a limit has refused.
    pub(super) fn refusals(&self, limit: &str) -> u64 {
        let refusals = self.with_gateway(0, |driver| driver.pool.refusals());
        refusals.into_iter().find(|(it, _)| it.name() == limit).expect(limit).1
    }

    /// The keys that any replica stores, reserved ones included, each with whether it expires.
    pub(super) fn stored_keys(&self) -> Vec<(String, bool)> {
        let mut keys = Vec::new();
        self.inspect(|world| {
            for store in world.stores() {
                for pair in store.keys().scan(None, usize::MAX).0 {
                    let Some(item) = store.keys().item(&pair.key, false, store.clock()) else { continue };
                    keys.push((pair.key.escape_ascii().to_string(), item.ttl_ms.is_some()));
                }
            }
        });
        keys.sort();
        keys.dedup();
        keys
    }

    fn group_of(&self, key: &str) -> GroupId {
        self.inspect(|world| world.record.references.group_of(key.as_bytes()).unwrap())
    }

    /// The daemon that leads a key's partition, if any.
    pub(super) fn leader(&self, key: &str) -> Option<usize> {
        let group = self.group_of(key);
        self.inspect(|world| {
            world.daemons().find(|at| world.replica(*at, group).is_some_and(|it| it.leads()))
        })
    }

    pub(super) fn node(&self, daemon: usize) -> NodeId {
        self.inspect(|world| world.id_at(daemon).unwrap())
    }

    /// Sends an order to the coordinator, and returns whether it was accepted.
    pub(super) fn order(&self, order: Order) -> bool {
        let request = AdminRequest::Order { order, dry: false };
        lab::submit_request(&mut self.lab.borrow_mut().sim, AdminTarget::Any, &request).unwrap()
    }

    /// Makes a daemon the leader of a key's partition.
    pub(super) fn lead(&self, key: &str, daemon: usize) {
        self.until("a leader transfer", || {
            let leads = self.leader(key) == Some(daemon);
            if !leads {
                self.order(Order::Lead { group: self.group_of(key), node: self.node(daemon) });
            }
            leads
        });
    }

    pub(super) fn split(&self, partition: u32) {
        let count = || self.inspect(|world| world.record.references.map().unwrap().partitions.len());
        let before = count();
        assert!(self.order(Order::Split { group: GroupId(partition) }));
        self.until("the split", || count() > before);
    }

    /// Kills a daemon: its node and its gateway.
    pub(super) fn kill(&self, daemon: usize) {
        let hosts = [daemon, self.gateway_host(daemon)];
        hosts.into_iter().for_each(|host| self.lab.borrow_mut().sim.world.kill(host));
    }

    /// Kills all daemons, starts them again, and waits until they serve.
    pub(super) fn restart_all(&self) {
        for daemon in 0..self.daemons {
            let hosts = [daemon, self.gateway_host(daemon)];
            hosts.into_iter().for_each(|host| self.lab.borrow_mut().sim.world.restart(host));
        }
        self.await_service();
    }

    /// Stops or resumes a daemon, as SIGSTOP and SIGCONT do.
    pub(super) fn set_paused(&self, daemon: usize, is_paused: bool) {
        let hosts = [daemon, self.gateway_host(daemon)];
        hosts.into_iter().for_each(|host| lab::set_paused(&mut self.lab.borrow_mut().sim, host, is_paused));
    }

    /// The daemons with a replica of a key's partition.
    pub(super) fn replicas(&self, key: &str) -> Vec<usize> {
        let group = self.group_of(key);
        self.inspect(|world| world.daemons().filter(|at| world.replica(*at, group).is_some()).collect())
    }

    /// Multiplies the duration of the disk operations that a daemon starts from now on.
    pub(super) fn set_disk_slowness(&self, daemon: usize, factor: u64) {
        self.lab.borrow_mut().sim.world.hosts[daemon].disk_slowness = factor;
    }

    /// Starts a further node, which has no gateway, and returns its number.
    pub(super) fn join(&self) -> usize {
        let now = self.now();
        self.lab.borrow_mut().sim.world.start_at(self.daemons, now);
        self.daemons
    }
}
