//! Collects the metrics of all components.

use std::collections::BTreeMap;
use std::ops::Add;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, GroupId, LogIndex, NodeId, ViewId};
use haystack_wire::message::admin::{LATENCY_COUNTERS, Status};
use haystack_wire::message::directory::Standing;
use haystack_wire::message::health::Finding;
use haystack_wire::message::maintenance::DiskState;
use haystack_wire::message::membership::Member;
use haystack_wire::message::memory::{Footprint, MemoryUsage};
use haystack_wire::sorted::SortedMap;

use super::control::Control;
use super::router::{Latencies, Router};
use super::transport::Transport;
use super::types::Unready;
use super::worker::Worker;
use crate::group::Group;
use crate::stats::{Counter, Durations, Stats};
use crate::storage::Journal;
use crate::store::Store;

/// A node's metrics at one instant.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// The node's phase.
    pub standing: Standing,
    /// What keeps the node from being a member, or what an administrator must resolve. Empty if nothing does.
    pub waits_for: String,
    /// Why the node is not ready, unless it is.
    pub unready: Option<Unready>,
    /// What the node has found about itself.
    pub findings: Vec<Finding>,
    /// Whether the node is impaired, and another daemon can take its Redis clients.
    pub sheds_clients: bool,
    /// Whether Redis clients may fail on this daemon's certificate, users or use of TLS, and another daemon is better.
    pub is_shunned: bool,
    /// All counters, summed over the current replicas. The entries of the `memory` subsystem are gauges in bytes.
    pub counters: Vec<PartCounter>,
    /// The peers that are linked or being dialed.
    pub peers: Vec<PeerMetrics>,
    /// The local replicas.
    pub replicas: Vec<ReplicaMetrics>,
    /// Stored bytes and their limit.
    pub memory: MemoryUsage,
    /// The part of the stored bytes that caches would give up.
    pub evictable_bytes: u64,
    /// The daemon's memory and its ceiling, if the driver measures it.
    pub footprint: Option<Footprint>,
    /// Request latencies.
    pub latencies: Latencies,
    /// The feature level, the state of storage, and replicas in trouble.
    pub gauges: Vec<PartCounter>,
    /// The time to write and sync a batch of the log. `None` in memory mode.
    pub syncs: Option<Durations>,
}

/// A counter and the subsystem that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartCounter {
    /// The subsystem.
    pub part: &'static str,
    /// The counter.
    pub counter: Counter,
}

/// The link to a peer.
#[derive(Clone, Debug)]
pub struct PeerMetrics {
    /// The peer's id.
    pub node: NodeId,
    /// The peer's name, or empty until gossip reports it.
    pub name: String,
    /// Whether the peer responds.
    pub up: bool,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Inbound loss in parts per million.
    pub loss_ppm: u32,
    /// Datagram bytes received.
    pub bytes_in: u64,
    /// Datagram bytes sent.
    pub bytes_out: u64,
}

/// A local replica.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaMetrics {
    /// The replica's group.
    pub group: GroupId,
    /// `leader`, `follower` or `learner`.
    pub role: &'static str,
    /// The replica's current view.
    pub view: ViewId,
    /// The highest ballot that the replica has promised.
    pub ballot: Ballot,
    /// The number of decided entries in the replica's log.
    pub decided: LogIndex,
    /// How many decided entries this replica is behind the most advanced replica. `None` for a learner.
    pub lag: Option<u64>,
    /// Replicas that respond, this one included.
    pub live: usize,
    /// Stored keys.
    pub keys: u64,
    /// Bytes of keys, values and cached replies.
    pub bytes: u64,
    /// Open sessions.
    pub sessions: u64,
}

/// Read access to everything that is measured.
pub(super) struct Source<'a> {
    pub(super) transport: &'a Transport,
    pub(super) router: &'a Router,
    pub(super) worker: &'a Worker,
    pub(super) control: &'a Control,
    pub(super) driver_bytes: u64,
}

impl Source<'_> {
    pub(super) fn metrics(&self, now: Instant) -> Metrics {
        let cluster = self.control.cluster();
        Metrics {
            standing: cluster.phase(),
            waits_for: cluster.waits_for(self.transport),
            unready: self.control.readiness().err(),
            findings: cluster.checkups().findings_of(now, cluster.me()).collect(),
            sheds_clients: cluster.sheds_clients(),
            is_shunned: cluster.primary().shuns(cluster.me()),
            counters: self.counters(),
            peers: self.peers(now),
            replicas: self.worker.groups().map(replica).collect(),
            memory: self.worker.memory_usage(),
            evictable_bytes: self.worker.evictable_bytes(),
            footprint: self.worker.limiter.footprint(),
            latencies: self.router.latencies(),
            gauges: self.gauges(now),
            syncs: self.worker.journal().map(|journal| journal.metrics().syncs),
        }
    }

    pub(super) fn stats(&self) -> Stats {
        self.transport.stats() + self.router.stats() + self.worker.stats() + self.control.cluster().stats()
    }

    /// Inserts the node's counters at the front of the counter list of `status`.
    pub(super) fn add_counters(&self, now: Instant, status: &mut Status) {
        let named = |of: PartCounter| (format!("{}.{}", of.part, of.counter.name), of.counter.count);
        let Latencies { reads, writes, .. } = self.router.latencies();
        let buckets = LATENCY_COUNTERS.into_iter().zip([reads, writes]).flat_map(|(prefix, durations)| {
            let bounds = Durations::BOUNDS_US.iter().map(u64::to_string).chain(["inf".to_owned()]);
            bounds.map(move |bound| format!("{prefix}{bound}")).zip(durations.counts)
        });
        status
            .counters
            .splice(..0, self.counters().into_iter().chain(self.gauges(now)).map(named).chain(buckets));
    }

    /// All counters, sorted by name.
    fn counters(&self) -> Vec<PartCounter> {
        let mut sums: BTreeMap<(&'static str, &'static str), Counter> = BTreeMap::new();
        let mut add = |part, counter: Counter| {
            sums.entry((part, counter.name)).or_insert(Counter { count: 0, ..counter }).count +=
                counter.count;
        };
        self.stats().iter().for_each(|counter| add("node", counter));
        self.transport.endpoint().stats().iter().for_each(|counter| add("link", counter));
        let groups = || self.worker.groups();
        let broadcast = groups().map(|group| *group.broadcast().counters()).reduce(Add::add);
        let election = groups().filter_map(Group::election).map(|it| *it.stats()).reduce(Add::add);
        let store = groups().filter_map(Group::store).map(|it| *it.stats()).reduce(Add::add);
        broadcast.iter().flat_map(|sum| sum.iter()).for_each(|counter| add("broadcast", counter));
        election.iter().flat_map(|sum| sum.iter()).for_each(|counter| add("election", counter));
        store.iter().flat_map(|sum| sum.iter()).for_each(|counter| add("store", counter));
        self.control.cluster().membership().counters().for_each(|(part, counter)| add(part, counter));
        self.worker
            .journal()
            .iter()
            .flat_map(|journal| journal.metrics().stats.iter())
            .for_each(|counter| add("storage", counter));
        self.memory().into_iter().for_each(|counter| add("memory", counter));
        sums.into_iter().map(|((part, _), counter)| PartCounter { part, counter }).collect()
    }

    fn gauges(&self, now: Instant) -> Vec<PartCounter> {
        let gauge_of =
            |part| move |name, about, count| PartCounter { part, counter: Counter { name, about, count } };
        let [store, cluster, backup, node, storage] =
            ["store", "cluster", "backup", "node", "storage"].map(gauge_of);
        let mode = self.worker.mode();
        let journal = self.worker.journal().map(Journal::metrics);
        let watchers = self.worker.groups().map(Group::watchers).sum::<usize>() as u64;
        let stores =
            |count: fn(&Store) -> u64| self.worker.groups().filter_map(Group::store).map(count).sum();
        let backups = self.control.cluster().backup_verdict(now, self.transport);
        let mut gauges = vec![
            store("expiring_keys", "Keys with a time to live.", stores(|store| store.keys().expiring())),
            store(
                "locked_keys",
                "Keys locked by transactions in progress.",
                stores(|store| store.locks().count()),
            ),
            store(
                "overdue_transactions",
                "Transactions that hold locks beyond their time, in the partitions that this node leads.",
                self.worker.groups().map(Group::overdue_transactions).sum::<usize>() as u64,
            ),
            store(
                "watched_patterns",
                "Watched keys and prefixes, per partition.",
                stores(|store| store.watches().subscriptions()),
            ),
            store("watchers", "Watch requests that wait at this node.", watchers),
            cluster("feature_level", "The cluster's feature level.", mode.level.number().into()),
            cluster(
                "replication_factor",
                "Replicas that each partition should have; 0 before bootstrap, and 1 until a second node joins.",
                self.control.cluster().replicas_wanted().into(),
            ),
            cluster(
                "fenced",
                "1 while this node refuses clients because an older cluster has the same name.",
                self.control.cluster().is_fenced().into(),
            ),
            backup(
                "last_good_seconds",
                "When the last good scheduled backup began, in Unix time, or 0.",
                backups.good_ms / 1000,
            ),
            backup(
                "overdue_seconds",
                "From when the scheduled backup is overdue or lost, in Unix time, or 0 without a schedule.",
                backups.overdue_ms.div_ceil(1000),
            ),
            cluster(
                "repairs_paused",
                "1 while `pause_repairs` is set.",
                self.control.cluster().map().is_some_and(|map| map.settings.pause_repairs).into(),
            ),
            cluster("restoring", "1 while a restore is unfinished.", mode.restore.is_some().into()),
            cluster(
                "awaiting_restore",
                "1 while a cluster that was set up for a restore refuses clients.",
                mode.awaits_restore.into(),
            ),
            node(
                "feature_level_max",
                "The highest feature level of this release.",
                self.control.cluster().config().feature_level.number().into(),
            ),
            node(
                "replicas_halted",
                "Replicas stopped by a command of a newer release.",
                self.worker.groups().filter(|group| group.is_halted()).count() as u64,
            ),
            node(
                "replicas_vacant",
                "Damaged or diverged replicas that wait to be rebuilt.",
                self.worker.vacancies().count() as u64,
            ),
            store("collections", "Keys that hold collections.", stores(|store| store.collections().count())),
            store(
                "rows",
                "Rows of collections, including deleted ones.",
                stores(|store| store.collections().row_count()),
            ),
            store(
                "deleted_collections",
                "Deleted collections whose rows are being freed.",
                stores(|store| store.collections().garbage()),
            ),
            storage("durable", "1 if this node keeps its replicas on disk.", journal.is_some().into()),
        ];
        let Some(journal) = journal else { return gauges };
        let is = |state| u64::from(journal.state == state);
        gauges.extend([
            storage("wal_bytes", "Write-ahead log that a restart would read.", journal.wal_bytes),
            storage("queued_bytes", "Records that wait to be written to the log.", journal.queued_bytes),
            storage("checkpointing", "1 while a checkpoint is being written.", journal.checkpointing.into()),
            storage("quarantined", "Files and directories in quarantine.", journal.quarantined),
            storage("needed_bytes", "Free space below which the disk counts as low.", journal.needed_bytes),
            storage("disk_low", "1 while there is no space for more data.", is(DiskState::Low)),
            storage("disk_full", "1 while there is no space for any write.", is(DiskState::Full)),
            storage(
                "disk_stalled",
                "1 while writes have waited 2 s for the disk, or wait for checkpoints that fail.",
                is(DiskState::Stalled),
            ),
        ]);
        gauges.extend(
            journal.free_bytes.map(|free| storage("free_bytes", "Free space for the state directory.", free)),
        );
        gauges
    }

    /// Memory usage by category. The executable and the allocator's free lists are not included.
    fn memory(&self) -> [Counter; 10] {
        let groups = || self.worker.groups();
        let stores = |size: fn(&Store) -> u64| groups().filter_map(Group::store).map(size).sum();
        let gauge = |name, about, count| Counter { name, about, count };
        [
            gauge(
                "records_bytes",
                "Keys, values, deadlines and collections.",
                stores(|store| store.keys().record_bytes()),
            ),
            gauge("sessions_bytes", "Client sessions and cached replies.", stores(Store::session_bytes)),
            gauge(
                "tables_bytes",
                "The expiry schedule, transaction locks and watch history.",
                stores(|store| store.keys().table_bytes()),
            ),
            gauge(
                "feeds_bytes",
                "Recent pub/sub messages and notifications.",
                stores(|store| store.watches().feed_bytes()),
            ),
            gauge(
                "snapshots_bytes",
                "Copy-on-write data of open snapshots.",
                stores(|store| store.overlays().bytes()),
            ),
            gauge(
                "backups_bytes",
                "Old values kept for backups in progress.",
                stores(|store| store.overlays().backup_bytes()),
            ),
            gauge(
                "log_bytes",
                "Retained log entries.",
                groups().map(|group| group.broadcast().log_bytes()).sum(),
            ),
            gauge(
                "groups_bytes",
                "Fixed overhead of replicas.",
                (groups().count() * Group::FIXED_BYTES) as u64,
            ),
            gauge(
                "links_bytes",
                "Links and their queued messages.",
                self.transport.endpoint().memory() as u64,
            ),
            gauge("driver_bytes", "Buffers for datagrams and log records.", self.driver_bytes),
        ]
    }

    fn peers(&self, now: Instant) -> Vec<PeerMetrics> {
        let cluster = self.control.cluster();
        let names: SortedMap<NodeId, &str> =
            cluster.membership().members().map(|member| (member.node, member.name.as_str())).collect();
        let peers = self.transport.peers().filter_map(|(link, node)| {
            let path = self.transport.endpoint().remote(link)?;
            Some(PeerMetrics {
                node,
                name: names.get(&node).copied().unwrap_or_default().to_owned(),
                up: cluster.liveness(now, self.transport).responds(node),
                rtt: path.srtt,
                loss_ppm: path.loss_ppm,
                bytes_in: path.bytes_in,
                bytes_out: path.bytes_out,
            })
        });
        // Also list dialed peers without a link, such as a peer behind a firewall.
        let is_missing = |member: &&Member| {
            self.transport.dialed().contains(&member.addr)
                && self.transport.link_to(member.node).is_none()
                && !cluster.membership().has_ended(member.node)
        };
        let unlinked = cluster.membership().members().filter(is_missing).map(|member| PeerMetrics {
            node: member.node,
            name: member.name.clone(),
            up: false,
            rtt: Duration::ZERO,
            loss_ppm: 0,
            bytes_in: 0,
            bytes_out: 0,
        });
        peers.chain(unlinked).collect()
    }
}

fn replica(group: &Group) -> ReplicaMetrics {
    let decided = group.broadcast().decided();
    ReplicaMetrics {
        group: group.id(),
        role: match group.votes() {
            _ if group.leads() => "leader",
            true => "follower",
            false => "learner",
        },
        view: group.view(),
        ballot: group.broadcast().promised(),
        decided,
        lag: group.election().map(|election| election.decided_anywhere().0.saturating_sub(decided.0)),
        live: group.live(),
        keys: group.store().map_or(0, Store::len),
        bytes: group.stored_bytes(),
        sessions: group.store().map_or(0, Store::sessions),
    }
}
