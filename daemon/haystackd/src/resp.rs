//! The Redis port: threads that each drive a gateway (docs/internals/redis.md).
//!
//! Each thread is an ordinary client of the cluster, with its own UDP socket. It reaches its own node through the
//! [local channel](crate::local).

mod admission;
mod buffers;
mod date;
mod host_password;
mod inspections;
mod listener;
mod liveness;
mod node_stats;
mod passwords;
mod peers;
mod probing;
mod receipts;
mod refusals;
mod server;
mod stream;
mod terms;
#[cfg(test)]
pub(crate) mod tests;
mod threads;
mod timestamps;
mod workers;

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, SystemTime};

use haystack_core::config::Config;
use haystack_core::node::{Event, Node};
use haystack_resp::limits::{Bulk, CONNECTIONS_USUAL, TIMEOUT};
use haystack_resp::{
    Confirmation, ConnectionLimit, Gateway, Latencies, Limit, Obstacles, Pool, Stats, Users,
};
use haystack_socket::Socket;
use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, Epoch, NodeId};
use haystack_wire::keys::KeyRing;
use haystack_wire::level::Level;
use haystack_wire::message::forward::Forwarded;
use haystack_wire::message::health::{Concern, Finding, Term};
use haystack_wire::message::shared::User;
use haystack_wire::rng::Rng;
use slog::{Logger, crit, info, warn};

use crate::clock::{self, unix_millis};
use crate::config::Redelivery;
use crate::config::resp::Resp;
use crate::connection_limit::{self, Overload};
use crate::error::Failure;
use crate::local::Channel;
use crate::random;
use date::DateObserver;
use host_password::HostPassword;
use inspections::Inspections;
use listener::Listener;
use node_stats::Sampler;
use peers::Observer;
use server::Server;
use threads::{Mailbox, Order, Threads};

/// A gateway that withdraws answers its running writes within this time.
const ANSWER_TIME: Duration = Duration::from_millis(250);
/// A port that refuses clients for this long, although its node is ready, needs attention.
const REFUSAL_MAX: Duration = Duration::from_secs(5);
/// How often the node takes the Redis clients' actions. Equal ones within this time are recorded once.
const ACTIONS_PERIOD: Duration = Duration::from_millis(50);

/// The bound ports, before the threads run.
pub(crate) struct Listeners {
    config: Resp,
    sockets: Vec<Listener>,
}

/// The event loop's handle on the threads.
pub(crate) struct RedisPort {
    threads: Arc<Threads>,
    pool: Pool,
    /// Disconnected when all threads have ended.
    ended: mpsc::Receiver<()>,
    config: Resp,
    /// A digest of the users in effect.
    users: u64,
    host_password: HostPassword,
    /// The most connections that the setting and the file descriptors allow.
    granted: ConnectionLimit,
    overload: Overload,
    /// Since when the port has been seen to refuse clients without a reason.
    refusing_since: Option<Instant>,
    /// The cluster whose newest users this daemon has fetched. That still holds after its node was replaced.
    informed_in: Option<ClusterId>,
    /// For the latest configuration. Each thread applies the earlier ones first.
    configured: Option<Confirmation>,
    actions_at: Instant,
    observer: Observer,
    date: DateObserver,
    logged_primary: Option<NodeId>,
    /// What the node was last told of the port: whether it serves, and whether it may have unanswered writes.
    offer: (bool, bool),
    drain_until: Instant,
    /// The epoch of the partition map and the feature level that were last sent to the Redis threads.
    epoch: Epoch,
    level: Option<Level>,
    obstacles: Obstacles,
    node: Option<NodeId>,
    inspections: Inspections,
    is_stopping: bool,
    /// Whether the threads were told to drain, because this daemon resigns as the Sentinel primary.
    is_resigning: bool,
    sampler: Sampler,
    log: Logger,
}

/// The metrics of the Redis port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    pub(crate) is_serving: bool,
    pub(crate) is_resigning: bool,
    pub(crate) stats: Stats,
    pub(crate) connection_limit: usize,
    pub(crate) latencies: Latencies,
    pub(crate) refusals: [(Limit, u64); Limit::ALL.len()],
    /// When the certificate expires.
    pub(crate) expiry: Option<SystemTime>,
}

/// The channel between the node, which is bound to `udp`, and the threads with these sockets. A thread first dials `own`, and
/// later also the advertised address, which is not one of this host's behind NAT.
fn open_channel(
    own: SocketAddr,
    udp: SocketAddr,
    advertise: SocketAddr,
    sockets: &[Socket],
) -> io::Result<Channel> {
    let is_local = udp.ip().is_unspecified()
        && (udp.is_ipv6() || advertise.is_ipv4())
        && UdpSocket::bind((advertise.ip(), 0)).is_ok();
    let ips = [own.ip()].into_iter().chain(is_local.then_some(advertise.ip())).collect();
    let addresses = sockets.iter().map(Socket::local_addr).collect::<io::Result<Vec<_>>>()?;
    Ok(Channel::new(ips, [own].iter().chain(&addresses).map(SocketAddr::port)))
}

impl Listeners {
    pub(crate) fn bind(config: Resp) -> Result<Self, Failure> {
        let bind = |(port, key, addr)| {
            Listener::bind(port, addr).map_err(|source| Failure::Resp { key, addr, source })
        };
        let sockets = config.ports().map(bind).collect::<Result<_, _>>()?;
        Ok(Self { sockets, config })
    }

    /// Starts serving. `udp` is the address that the node is bound to, and `own` is where this host reaches it.
    pub(crate) fn start(
        self,
        node: &Config,
        keys: &KeyRing,
        udp: SocketAddr,
        own: SocketAddr,
        is_durable: bool,
        log: &Logger,
    ) -> Result<RedisPort, Failure> {
        let Self { config, mut sockets } = self;
        let client = haystack_client_core::Config {
            keys: keys.clone(),
            network: node.network,
            ..haystack_client_core::Config::new(vec![own])
        };
        let settings = haystack_resp::Config {
            timeout: config.timeout,
            value_limit: node.value_limit,
            memory_limit: node.memory_limit,
            is_durable,
            batches: true,
            withdraws: true,
            sentinel_names: config.sentinel.names.clone(),
            sentinel_auth: config.sentinel.needs_auth,
            redelivers: config.redelivery != Redelivery::Off,
            guards_resends: config.guards_resends,
            users: config.users.clone(),
            bulk: Bulk::new(node.memory.ceiling() as usize, config.script_timeout),
        };
        let failure = || Failure::system("start the Redis port");
        let pool = Pool::new(config.threads)
            .with_memory(node.memory.clone())
            .with_random_ids(u64::from_le_bytes(random::bytes()?));
        let granted = connection_limit::grant(config.max_connections, config.threads, log);
        pool.set_capacity(granted, node.memory_limit);
        config.idle.into_iter().for_each(|(setting, seconds)| pool.idle().set(setting, seconds));
        let bind = |_| Socket::bind(SocketAddr::new(udp.ip(), 0));
        let udp_sockets =
            (0..=pool.bulk_lane()).map(bind).collect::<io::Result<Vec<_>>>().map_err(failure())?;
        let channel = open_channel(own, udp, node.advertise, &udp_sockets).map_err(failure())?;
        let mut threads = Threads::new(Arc::new(channel));
        let mut servers = Vec::new();
        for (index, socket) in udp_sockets.into_iter().enumerate() {
            let rng = Rng::from_seed(random::bytes()?);
            let gateway =
                Gateway::in_pool(pool.clone(), index, settings.clone(), client.clone(), clock::now(), rng);
            let gateway = gateway.map_err(io::Error::other).map_err(failure())?;
            let listeners = std::mem::take(&mut sockets);
            let (server, waker) =
                Server::new(gateway, socket, listeners, pool.memory(), &config, log.clone())
                    .map_err(failure())?;
            servers.push((server, threads.add(waker)));
        }
        let threads = Arc::new(threads);
        let (alive, ended) = mpsc::channel::<()>();
        let passwords = passwords::start(pool.clone(), Arc::clone(&threads)).map_err(failure())?;
        for (index, (server, inbox)) in servers.into_iter().enumerate() {
            let mailbox = Mailbox::new(Arc::clone(&threads), inbox, index, passwords.clone());
            let alive = alive.clone();
            let log = log.clone();
            let memory = pool.memory().clone();
            let run = move || {
                let _alive = alive;
                if let Err(error) = server.run(mailbox, memory) {
                    crit!(log, "the Redis port failed; restart the daemon to serve it again"; "error" => %error);
                }
            };
            let name = if index == pool.bulk_lane() { "resp-bulk" } else { "resp" };
            thread::Builder::new().name(name.to_owned()).spawn(run).map_err(failure())?;
        }
        let shown = |addr: Option<SocketAddr>| addr.map_or_else(|| "off".to_owned(), |addr| addr.to_string());
        let limit = pool.connection_limit();
        info!(log, "serving the Redis protocol"; "addr" => shown(config.addr), "cluster_addr" => shown(config.cluster),
            "sentinel_addr" => shown(config.sentinel.addr),
            "login" => config.users.is_some(), "users" => config.users.as_ref().map_or(0, Users::count),
            "tls" => config.tls.is_some(), "threads" => config.threads,
            "max_connections" => limit.count, "limited_by" => connection_limit::explain(limit.bottleneck).1);
        config.warnings(unix_millis()).for_each(|warning| warn!(log, "{}", warning));
        Ok(RedisPort::new(threads, pool, ended, config, granted, log.clone()))
    }
}

impl RedisPort {
    fn new(
        threads: Arc<Threads>,
        pool: Pool,
        ended: mpsc::Receiver<()>,
        config: Resp,
        granted: ConnectionLimit,
        log: Logger,
    ) -> Self {
        Self {
            threads,
            pool,
            ended,
            users: 0,
            host_password: HostPassword::default(),
            granted,
            overload: Overload::default(),
            refusing_since: None,
            config,
            informed_in: None,
            configured: None,
            actions_at: Instant::ZERO,
            observer: Observer::default(),
            date: DateObserver::default(),
            logged_primary: None,
            offer: (false, false),
            drain_until: Instant::ZERO,
            epoch: Epoch(0),
            level: None,
            obstacles: Obstacles::default(),
            node: None,
            inspections: Inspections::default(),
            is_stopping: false,
            is_resigning: false,
            sampler: Sampler::default(),
            log,
        }
    }

    pub(crate) fn report(&self) -> Report {
        let stats = self.pool.stats();
        Report {
            is_serving: self.threads.is_serving() && !self.is_stopping && !self.is_resigning,
            is_resigning: self.is_resigning,
            stats,
            connection_limit: self.pool.connection_limit().count,
            latencies: self.pool.latencies(),
            refusals: self.pool.refusals(),
            expiry: self.config.tls.as_ref().and_then(|tls| tls.expiry),
        }
    }

    /// The settings on which clients depend. There are none if only this host can reach the port.
    pub(crate) fn terms(&self) -> Vec<Term> {
        let host = self.observer.host.as_deref();
        // A higher limit is no reason to report the peers.
        let connections = self.granted.count.min(CONNECTIONS_USUAL);
        host.map(|host| terms::of_port(&self.config, self.users, connections, host)).unwrap_or_default()
    }

    /// What makes clients fail here, whatever the settings of other daemons.
    pub(crate) fn findings(&mut self, now: Instant, node: &Node, is_node_ready: bool) -> Vec<Finding> {
        let is_closed = node.mode().awaits_restore || node.mode().restore.is_some();
        let could_serve =
            is_node_ready && self.observer.sees_majority(node) && !self.is_stopping && !is_closed;
        let is_refusing = could_serve && (!self.threads.is_serving() || self.threads.has_ended());
        self.refusing_since = is_refusing.then(|| self.refusing_since.unwrap_or(now));
        let has_lasted = self.refusing_since.is_some_and(|since| now >= since + REFUSAL_MAX);
        let refusal = has_lasted.then_some(Finding::of(Concern::NotServing));
        let date = Duration::from_millis(unix_millis());
        let overload =
            self.overload.review(now, self.pool.stats().rejected, self.pool.connection_limit(), &self.log);
        refusal
            .into_iter()
            .chain(overload)
            .chain(self.host_password.finding())
            .chain(self.config.tls.as_ref().and_then(|tls| tls.validity(date)))
            .collect()
    }

    /// Takes the reloaded users, certificate and connection limits, for [`Self::configure`]. Turning off authentication or TLS
    /// needs a restart, because the new config may be safe only for its own listen addresses, and the old ones are still bound.
    pub(crate) fn reload(&mut self, new: Option<Resp>) {
        if let Some(new) = new {
            self.granted = connection_limit::grant(new.max_connections, self.config.threads, &self.log);
            // Renewing a certificate also reloads, and must not undo a `CONFIG SET`.
            for (setting, seconds) in new.idle.into_iter().filter(|it| !self.config.idle.contains(it)) {
                self.pool.idle().set(setting, seconds);
            }
            self.config.idle = new.idle;
            if new.users.is_some() {
                self.config.password = new.password;
            }
            self.config.users = new.users.or(self.config.users.take());
            self.config.records = new.records.or(self.config.records.take());
            self.config.tls = self.config.tls.take().map(|old| new.tls.unwrap_or(old));
        }
        self.config
            .users
            .iter()
            .for_each(|users| info!(self.log, "Redis users loaded"; "users" => users.count()));
        self.config.warnings(unix_millis()).for_each(|warning| warn!(self.log, "{}", warning));
    }

    /// The users of the host's own files, if the port requires a login.
    pub(crate) fn file_users(&self) -> Option<Vec<User>> {
        self.config.records.clone()
    }

    /// Gives the threads the keys, users, certificate and limits that are in effect.
    pub(crate) fn configure(&mut self, node: &Node) {
        // With the fast hash of the host's password, the digest is the same on all hosts that have that password.
        let file_users = self.config.users.as_ref().map(Users::to_records);
        let superseded = self.host_password.follow(&self.config, node.shared());
        let records = file_users.as_ref().map(|users| node.shared().users_over(users));
        self.users = terms::digest_of(records.as_deref().unwrap_or_default());
        self.pool.set_capacity(self.granted, node.memory_limit());
        self.pool.set_cache_rules(node.shared().caches());
        if node.is_informed() {
            self.informed_in = node.cluster();
        }
        let (confirmation, ack) = Confirmation::pair();
        self.configured = Some(confirmation);
        self.threads.broadcast(&Order::Configure {
            keys: node.keys().clone(),
            users: records.map(|records| Users::from_records(records).superseding(superseded)),
            tls: self.config.tls.as_ref().map(|tls| Arc::clone(&tls.config)),
            memory_limit: node.memory_limit(),
            is_informed: self.informed_in.is_some() && self.informed_in == node.cluster(),
            ack,
        });
    }

    /// Whether all threads have applied the latest configuration. Each wakes the event loop when it has.
    pub(crate) fn is_configured(&self) -> bool {
        self.configured.as_ref().is_none_or(Confirmation::has_arrived)
    }

    pub(crate) fn channel(&self) -> Arc<Channel> {
        Arc::clone(&self.threads.channel)
    }

    /// Notes that the node was replaced. The new one ends none of the old one's suspicions and questions, and does not know
    /// yet that it has a Redis port.
    pub(crate) fn handle_new_node(&mut self) {
        self.observer.handle_new_node();
        self.sampler.handle_new_node();
        self.inspections = Inspections::default();
        self.node = None;
        self.threads.channel.handle_new_node();
    }

    /// Passes forwarded units and questions from the node to the threads.
    pub(crate) fn exchange(&mut self, now: Instant, node: &mut Node, is_woken: bool) {
        if self.node.replace(node.id()) != self.node {
            node.set_executor(self.may_execute());
            self.threads.broadcast(&Order::Node(node.id()));
            self.offer = (false, false);
        }
        if node.is_resigning() || self.is_resigning {
            self.follow_resignation(node);
        }
        self.offer(now, node);
        if let Some(first) = node.poll_forwarded() {
            let units = std::iter::successors(Some(first), |_| node.poll_forwarded());
            let mark = |unit: Forwarded| Forwarded { handle: self.threads.channel.mark(unit.handle), ..unit };
            self.threads.execute(&self.pool, units.map(mark).collect());
        }
        self.inspections.exchange(now, node, &self.threads, is_woken);
    }

    /// Has the node record the clients' administrative and flushing commands.
    pub(crate) fn pass_actions(&mut self, now: Instant, node: &mut Node) {
        if now >= self.actions_at || self.is_stopping {
            self.actions_at = now + ACTIONS_PERIOD;
            self.pool.take_actions().into_iter().for_each(|action| node.record_action(now, action));
        }
    }

    /// Tells the Redis threads if the node has a new partition map, feature level, obstacles, peers, date or statistics.
    pub(crate) fn update(&mut self, now: Instant, node: &mut Node) {
        if let Some(date) = self.date.poll(now, node) {
            self.threads.broadcast(&Order::Date(date));
        }
        // The threads serve nothing without a level, so they get it only after the date. A level that is too old
        // must reach them at once: no date may ever come, and clients would wait instead of being refused.
        let level = node.level().filter(|level| self.date.is_settled() || !level.is_served());
        if level != self.level {
            self.level = level;
            self.pool.set_level(level.unwrap_or_default());
            node.set_executor(self.may_execute());
            self.threads.broadcast(&Order::Level(self.level));
        }
        let needs_restore = node.mode().awaits_restore || node.mode().restore.is_some();
        if needs_restore != self.obstacles.needs_restore
            || !node.nodes_short_of_space().eq(self.obstacles.short_of_space.iter().copied())
        {
            self.obstacles =
                Obstacles { needs_restore, short_of_space: node.nodes_short_of_space().collect() };
            self.threads.broadcast(&Order::Obstacles(self.obstacles.clone()));
        }
        if let Some(peers) = self.observer.poll(node) {
            if let Some(new) = peers.primary.as_ref().filter(|_| self.config.sentinel.addr.is_some())
                && self.logged_primary.replace(new.node) != Some(new.node)
            {
                info!(self.log, "Sentinel primary chosen"; "primary" => node.name_of(new.node), "host" => &new.host,
                    "port" => new.port, "master_names" => self.config.sentinel.names.join(","));
            }
            self.threads.broadcast(&Order::Peers(peers));
        }
        self.sampler.sample(now, node, &self.pool);
        if let Some(map) = node.map().filter(|map| map.epoch != self.epoch) {
            self.epoch = map.epoch;
            self.threads.broadcast(&Order::Epoch(map.epoch));
        }
    }

    pub(crate) fn handle_event(&mut self, event: &Event) {
        self.observer.handle_event(event);
        if matches!(event, Event::Ready | Event::Leader { leader: Some(_), .. }) && !self.threads.is_serving()
        {
            self.date.note_leader();
            self.threads.broadcast(&Order::ExpectService);
        }
    }

    #[cold]
    fn follow_resignation(&mut self, node: &Node) {
        // Without a Sentinel port, no client follows the primary, so none is disturbed.
        let is_resigning = node.is_resigning()
            && (self.config.sentinel.addr.is_some() || self.observer.has_other_sentinels());
        if std::mem::replace(&mut self.is_resigning, is_resigning) != is_resigning {
            if is_resigning {
                info!(
                    self.log,
                    "resigning as the Sentinel primary; closing Redis connections once they are answered"
                );
            }
            self.threads.broadcast(&Order::Resign(is_resigning));
        }
    }

    /// Tells the node whether Sentinel clients may be sent to this daemon.
    fn offer(&mut self, now: Instant, node: &mut Node) {
        let is_open = self.threads.is_serving() && self.observer.is_reachable();
        let may_write = is_open && !self.is_drained(node);
        let offer = (is_open && !self.is_stopping, may_write);
        if std::mem::replace(&mut self.offer, offer) != offer {
            let grace =
                if may_write { self.config.timeout.max(TIMEOUT) + 2 * ANSWER_TIME } else { ANSWER_TIME };
            node.set_serving(now, offer.0, grace.as_millis() as u32);
        }
    }

    /// Whether other daemons may forward commands to this one.
    fn may_execute(&self) -> bool {
        !self.is_stopping && self.level.is_some_and(Level::is_served)
    }

    fn is_drained(&self, node: &Node) -> bool {
        if self.is_stopping {
            self.pool.stats().connections == 0
        } else {
            node.is_resigning() && !(self.is_resigning && self.pool.has_clients())
        }
    }

    /// Whether the node must keep running, to tell its peers when Sentinel clients can safely move to another daemon.
    pub(crate) fn delays_stop(&mut self, now: Instant, node: &mut Node) -> bool {
        self.offer(now, node);
        self.offer.1 && now < self.drain_until
    }

    /// Refuses new connections, and closes the others once their commands are answered.
    pub(crate) fn stop(&mut self, now: Instant, node: &mut Node) {
        if node.sentinel_primary() == Some(node.id()) && self.observer.has_other_sentinels() {
            self.drain_until = now + TIMEOUT;
        }
        self.is_stopping = true;
        node.set_executor(false);
        self.offer(now, node);
        self.threads.broadcast(&Order::Stop);
    }

    /// Waits for the connections to drain. A client that is cut off would resend its last command.
    pub(crate) fn join(self) {
        self.threads.broadcast(&Order::Stop);
        let _ = self.ended.recv_timeout(2 * self.config.timeout + stream::LINGER);
    }
}
