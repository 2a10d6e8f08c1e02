//! Collects the status of the whole cluster. Any node can do so, by asking every reachable peer about its replicas.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::history::{CLOCK_COUNTER, MAJORITY_CLOCK_COUNTER};
use haystack_wire::ids::{Ballot, GroupId, HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::{
    AdminReply, GroupStatus, NodeStatus, ReplicaReport, ReplicaStatus, SlotRange, Status,
};
use haystack_wire::message::details::{Details, NodeDetails, PORT_TAGS};
use haystack_wire::message::directory::{NodeInfo, Standing};
use haystack_wire::message::inspection::{KeyRate, RedisLoad};
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::plan::Settings;
use haystack_wire::message::report::NodeReport;
use haystack_wire::message::shared::{Extension, Summary};
use haystack_wire::message::{PeerMessage, ServerMessage};
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::cluster::{Cluster, Liveness, node_info};
use super::coordinator::CoordinatorRole;
use super::{Context, cross_partition};
use crate::group::Group;
use crate::node::accounts::Access;
use crate::node::transport::Transport;
use crate::node::worker::{Worker, apply_ages};
use crate::store::Store;

/// How long peers have to report: long enough for several round trips, and short enough for an interactive command.
const REPORT_TIMEOUT: Duration = Duration::from_millis(400);
/// The maximum number of clients that share one round of peer reports. Further clients get a status without peer
/// reports.
const CLIENTS_MAX: usize = 64;

type Reports = SortedMap<NodeId, NodeReport>;

/// A status and the requests that it answers.
#[derive(Debug)]
pub(in crate::node) struct StatusReply {
    pub(in crate::node) status: Status,
    details: Details,
    requests: Vec<(LinkId, u64)>,
}

impl StatusReply {
    pub(in crate::node) fn send(self, transport: &mut Transport) {
        for (link, id) in self.requests {
            let mut details = Box::new(self.details.clone());
            // Any client may ask for the status, but only a reader may see the names of keys.
            let access = transport.access_of(link);
            if !access.is_some_and(|access| access.cluster_rights().read) {
                details.omit_key_names();
            }
            if let Some(grant) = access.and_then(Access::confinement) {
                details.confine_to(grant);
            }
            transport.reply_to_client(link, &ServerMessage::Details(details));
            let reply = AdminReply::Status(Box::new(self.status.clone()));
            transport.reply_to_client(link, &ServerMessage::Admin { id, reply });
        }
    }
}

#[derive(Debug)]
struct Round {
    deadline: Instant,
    requests: Vec<(LinkId, u64)>,
    /// The peers that have yet to report.
    awaited: SortedSet<NodeId>,
    reports: Reports,
}

#[derive(Debug, Default)]
pub(super) struct StatusCollector {
    /// Identifies the current round. Reports for earlier ones are ignored.
    mark: u64,
    round: Option<Round>,
    replies: VecDeque<StatusReply>,
    /// The load on this daemon's Redis port.
    pub(super) redis_load: Option<RedisLoad>,
    pub(super) cross_partition: Vec<KeyRate>,
}

impl StatusCollector {
    pub(super) fn own_report(
        &self,
        cx: &Context<'_>,
        cluster: &Cluster,
        coordinator: &CoordinatorRole,
    ) -> NodeReport {
        NodeReport {
            replicas: replica_reports(cx.worker, cluster.liveness(cx.now, cx.transport)),
            oversized: coordinator.oversized().to_vec(),
            redis_load: self.redis_load,
            footprint: cx.worker.limiter.footprint(),
            caches: cx.worker.cache_usage(),
            evictable_bytes: cx.worker.evictable_bytes(),
            ages: cx.worker.ages(cx.now),
            cross_partition: self.cross_partition.clone(),
        }
    }

    pub(super) fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        coordinator: &CoordinatorRole,
        link: LinkId,
        id: u64,
    ) {
        let request = (link, id);
        match &mut self.round {
            Some(round) if round.requests.len() < CLIENTS_MAX => round.requests.push(request),
            // Without any report, not even the node's own, the client knows that it must ask again.
            Some(_) => self.reply(cx, cluster, vec![request], &Reports::new()),
            None => self.begin_round(cx, cluster, self.own_report(cx, cluster, coordinator), request),
        }
    }

    pub(super) fn handle_report(
        &mut self,
        cx: &Context<'_>,
        cluster: &Cluster,
        from: NodeId,
        mark: u64,
        report: NodeReport,
    ) {
        if let Some(round) = &mut self.round
            && mark == self.mark
            && round.awaited.remove(&from)
        {
            round.reports.insert(from, report);
            self.handle_timeout(cx, cluster);
        }
    }

    /// Ends the round if it is complete or overdue.
    pub(super) fn handle_timeout(&mut self, cx: &Context<'_>, cluster: &Cluster) {
        if let Some(round) = self.round.take_if(|round| round.awaited.is_empty() || round.deadline <= cx.now)
        {
            self.reply(cx, cluster, round.requests, &round.reports);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.round.as_ref().map(|round| round.deadline)
    }

    pub(super) fn poll_reply(&mut self) -> Option<StatusReply> {
        self.replies.pop_front()
    }

    fn begin_round(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        own: NodeReport,
        request: (LinkId, u64),
    ) {
        self.mark += 1;
        let liveness = cluster.liveness(cx.now, cx.transport);
        let reports = Reports::from([(cluster.me(), own)]);
        let mut peers: Vec<_> = cx.transport.peers().filter(|(_, node)| liveness.responds(*node)).collect();
        let pull = PeerMessage::ReportPull { mark: self.mark };
        peers.retain(|(link, _)| cx.transport.try_send(cx.now, *link, Class::Client, &pull));
        let awaited = peers.into_iter().map(|(_, node)| node).collect();
        self.round =
            Some(Round { deadline: cx.now + REPORT_TIMEOUT, requests: vec![request], awaited, reports });
        self.handle_timeout(cx, cluster);
    }

    fn reply(
        &mut self,
        cx: &Context<'_>,
        cluster: &Cluster,
        requests: Vec<(LinkId, u64)>,
        reports: &Reports,
    ) {
        let mut status = assemble(cx.now, cx.transport, cx.worker, cluster, reports);
        status.counters.push(("limits.value_bytes".to_owned(), cluster.config().value_limit as u64));
        status
            .counters
            .extend(cx.worker.wall_clock.unix_ms(cx.now).map(|time| (CLOCK_COUNTER.to_owned(), time)));
        let majority = cx.worker.wall_clock.majority_unix_ms(cx.now);
        status.counters.extend(majority.map(|time| (MAJORITY_CLOCK_COUNTER.to_owned(), time)));
        status.counters.extend(cx.worker.mode().settings_to_counters());
        status.counters.extend(min_replicas_counter(cluster));
        let backups = cluster.backup_verdict(cx.now, cx.transport);
        let summary = Summary {
            backup_good_ms: backups.good_ms,
            backup_overdue_ms: backups.overdue_ms,
            ..cluster.shared().config().summary()
        };
        status.counters.extend(summary.to_counters());
        // A deposed coordinator may report the same partitions as its successor.
        let oversized = reports.values().map(|report| &report.oversized).find(|list| !list.is_empty());
        status.counters.extend(oversized.into_iter().flatten().map(|partition| partition.to_counter()));
        status.counters.extend(cluster.split_counters());
        let restore = cx.worker.mode().restore;
        status.counters.extend(restore.map(|restore| ("restore.history".to_owned(), restore.history.0)));
        let Extension { settings, ledger, preferred_zones, .. } = cluster.shared().config().extension.clone();
        let about =
            |row: &NodeStatus| Some((row.node?, details_of(cx, cluster, row.node?, row.addr, reports)));
        let has_other_key =
            |addr: &SocketAddr| cx.transport.endpoint().other_keys(cx.now).any(|it| it.0 == *addr);
        let mut caches = cx.worker.cache_usage();
        let peers = reports.iter().filter(|(node, _)| **node != cluster.me());
        for usage in peers.filter_map(|(_, report)| report.caches.as_ref()) {
            caches.iter_mut().for_each(|sum| sum.add(usage));
        }
        let mut details = Details {
            nodes: status.nodes.iter().filter_map(about).collect(),
            sentinel_primary: cluster.primary().named,
            other_keys: status.nodes.iter().map(|row| row.addr).filter(has_other_key).collect(),
            settings: Some(settings),
            backups: Some(backups),
            ledger,
            caches,
            preferred_zones,
            awaits_site: cluster.awaits_site(),
            cross_partition: cross_partition::frequent(reports.values().flat_map(|it| &it.cross_partition)),
        };
        apply_ages(reports, &mut details);
        for node in cluster.misaddressed(cx.now) {
            details.nodes.entry(node).or_default().is_misaddressed = true;
        }
        // `restore` reads the memory limit here. This node comes first, since the list is cut.
        let mut usages =
            Vec::from_iter(details.nodes.iter().filter_map(|(node, it)| Some((*node, it.memory?))));
        usages.sort_by_key(|(node, _)| *node != status.node);
        status.counters.extend(usages.into_iter().flat_map(|(node, usage)| usage.to_counters(node)));
        self.replies.push_back(StatusReply { status, details, requests });
    }
}

fn details_of(
    cx: &Context<'_>,
    cluster: &Cluster,
    node: NodeId,
    addr: SocketAddr,
    reports: &Reports,
) -> NodeDetails {
    let mut details = NodeDetails::default();
    if cluster.liveness(cx.now, cx.transport).reaches(node) {
        // These need no report, which an impaired node may not deliver in time.
        details.findings = cluster.checkups().findings_of(cx.now, node).collect();
    } else {
        let silence = cx.transport.silence(cx.now, node, addr);
        details.silence_ms = silence.map(|time| time.as_millis().min(u32::MAX.into()) as u64);
    }
    if let Some(report) = reports.get(&node) {
        details.footprint = report.footprint;
        details.redis_load = report.redis_load;
        details.evictable_bytes = report.evictable_bytes;
        let used = report.replicas.iter().map(|replica| replica.bytes).fold(0, u64::saturating_add);
        details.memory = cx.worker.limiter.limit_of(node).map(|limit| MemoryUsage { used, limit });
        details.disk_shortfall = cx.worker.limiter.disk_of(node).shortfall;
        details.condition = cluster.profiles().condition_of(cx.worker, node);
        let member = cluster.membership().member_or_me(node);
        let port = |tag: &str| Some((tag.to_owned(), member?.meta.address(tag)?.port().into()));
        details.ports = PORT_TAGS.into_iter().filter_map(port).collect();
    }
    details
}

fn min_replicas_counter(cluster: &Cluster) -> Option<(String, u64)> {
    Some((Settings::MIN_REPLICAS_COUNTER.to_owned(), cluster.map()?.settings.min_replicas_for_writes.into()))
}

/// A status with only what the peers tell unasked, so that a scrape of the metrics sends nothing and never waits.
pub(super) fn without_reports(
    now: Instant,
    transport: &Transport,
    worker: &Worker,
    cluster: &Cluster,
) -> (Status, Details) {
    let mut status = assemble(now, transport, worker, cluster, &Reports::new());
    status.counters.extend(min_replicas_counter(cluster));
    let known = status.nodes.iter().filter_map(|row| Some((row.node?, NodeDetails::default())));
    let mut details = Details { nodes: known.collect(), ..Details::default() };
    for node in status.nodes.iter().filter(|row| row.up).filter_map(|row| row.node) {
        let about = details.nodes.entry(node).or_default();
        about.findings = cluster.checkups().findings_of(now, node).collect();
        about.condition = cluster.profiles().condition_of(worker, node);
    }
    for node in cluster.misaddressed(now) {
        details.nodes.entry(node).or_default().is_misaddressed = true;
    }
    (status, details)
}

/// The state of the local replicas, in the order of their groups.
pub(super) fn replica_reports(worker: &Worker, peers: Liveness<'_>) -> Vec<ReplicaReport> {
    let report = |group: &Group| ReplicaReport {
        group: group.id(),
        history: group.history(),
        view: group.view(),
        accepted: group.broadcast().accepted_round(),
        leader: group.leader(),
        live: group.live() as u32,
        len: group.broadcast().len(),
        decided: group.broadcast().decided(),
        // A replica that has installed a snapshot cannot vote until the snapshot is on disk, so report it as not caught
        // up.
        applied: if group.broadcast().is_backed() { group.broadcast().applied() } else { LogIndex::ZERO },
        keys: group.store().map_or(0, Store::len),
        bytes: group.stored_bytes(),
        sessions: group.store().map_or(0, Store::sessions),
        stuck: group.is_stuck(|node| peers.responds(node)),
    };
    let adjust = |group: &Group| match report(group) {
        report if !group.is_emptied() => report,
        // A durable replica can read its state from disk again.
        report if worker.journal().is_some() => {
            ReplicaReport { applied: LogIndex::ZERO, bytes: group.expected_bytes(), ..report }
        }
        // Forced recovery must prefer any survivor that has its state. A size without a log tells it that this one has none.
        report => ReplicaReport {
            accepted: Ballot::default(),
            len: LogIndex::ZERO,
            decided: LogIndex::ZERO,
            applied: LogIndex::ZERO,
            bytes: group.expected_bytes(),
            ..report
        },
    };
    worker.groups().map(adjust).collect()
}

/// Builds the cluster status from the peers' reports. The counters are added later.
pub(super) fn assemble(
    now: Instant,
    transport: &Transport,
    worker: &Worker,
    cluster: &Cluster,
    reports: &Reports,
) -> Status {
    Status {
        node: cluster.me(),
        name: cluster.config().name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        standing: cluster.phase(),
        waits_for: cluster.waits_for(transport),
        cluster: cluster.id(),
        history: cluster.map().map_or(HistoryId(0), |map| map.history),
        epoch: cluster.epoch(),
        degree: cluster.map().map_or(0, |map| map.degree),
        coordinator: cluster.coordinator(),
        founders: cluster.config().founder_names.clone(),
        nodes: node_statuses(now, transport, cluster, reports),
        groups: group_statuses(worker, cluster, reports),
        counters: Vec::new(),
    }
}

/// All known nodes sorted by name, followed by the addresses of initial members that have not been seen.
fn node_statuses(
    now: Instant,
    transport: &Transport,
    cluster: &Cluster,
    reports: &Reports,
) -> Vec<NodeStatus> {
    let me = cluster.me();
    let bootstrap = cluster.bootstrap();
    let mut known: SortedMap<NodeId, NodeInfo> = SortedMap::new();
    // List the configured initial members only until there is a map. After that, an absent one may have left on
    // purpose.
    let mut founders: &[SocketAddr] = &[];
    if cluster.map().is_none() {
        founders = &cluster.config().founders;
        known.extend(bootstrap.known_peers().map(|info| (info.node, info.clone())));
    }
    for addr in founders {
        if let Some((info, _)) = bootstrap.process_at(*addr) {
            known.insert(info.node, NodeInfo { addr: *addr, ..info.clone() });
        }
    }
    known.extend(cluster.membership().members().map(|member| (member.node, node_info(member))));
    let records = cluster.map().into_iter().flat_map(|map| &map.nodes);
    known.extend(records.map(|record| (record.info.node, record.info.clone())));
    known.insert(me, cluster.config().info(me));
    let status = |info: &NodeInfo| {
        let node = info.node;
        let path = transport.path_to(node);
        let state = cluster.state_of(node);
        NodeStatus {
            node: Some(node),
            name: info.name.clone(),
            addr: if cluster.is_concealed(info.addr) { NodeInfo::UNLOCATED } else { info.addr },
            up: cluster.liveness(now, transport).responds(node),
            standing: match state {
                _ if node == me => Some(cluster.phase()),
                Some(_) => Some(Standing::Member),
                None => bootstrap.standing_of(node),
            },
            state,
            member: cluster
                .membership()
                .members()
                .find(|member| member.node == node)
                .map(|member| member.state),
            reported: reports.contains_key(&node),
            zone: info.zone.clone(),
            host: info.host.clone(),
            rtt_us: path.as_ref().map_or(0, |path| path.srtt.as_micros() as u64),
            loss_ppm: path.as_ref().map_or(0, |path| path.loss_ppm),
        }
    };
    let unseen = founders.iter().filter(|addr| known.values().all(|info| info.addr != **addr));
    let mut nodes: Vec<NodeStatus> =
        known.values().map(status).chain(unseen.map(|addr| unseen_node(*addr))).collect();
    nodes.sort_by(|a, b| (a.name.is_empty(), &a.name, a.addr).cmp(&(b.name.is_empty(), &b.name, b.addr)));
    nodes
}

const fn unseen_node(addr: SocketAddr) -> NodeStatus {
    NodeStatus {
        node: None,
        name: String::new(),
        addr,
        up: false,
        standing: None,
        state: None,
        member: None,
        reported: false,
        zone: String::new(),
        host: String::new(),
        rtt_us: 0,
        loss_ppm: 0,
    }
}

fn group_statuses(worker: &Worker, cluster: &Cluster, reports: &Reports) -> Vec<GroupStatus> {
    let Some(map) = cluster.map() else {
        // Only the directory can exist before the first map.
        let status =
            |own: &Group| group_status(own.id(), None, (own.history(), own.view()), own.replicas(), reports);
        return worker.groups().map(status).collect();
    };
    let directory = group_status(
        GroupId::DIRECTORY,
        None,
        (map.history, map.directory.view),
        &map.directory.replicas,
        reports,
    );
    let partitions = map.partitions.iter().map(|part| {
        group_status(part.group, Some(part.slots()), (part.history, part.view), &part.replicas, reports)
    });
    std::iter::once(directory).chain(partitions).collect()
}

fn group_status(
    group: GroupId,
    slots: Option<SlotRange>,
    (history, view): (HistoryId, ViewId),
    replicas: &[NodeId],
    reports: &Reports,
) -> GroupStatus {
    let report = |node: &NodeId| {
        let of_node = &reports.get(node)?.replicas;
        let at = of_node.binary_search_by_key(&group, |report| report.group).ok()?;
        of_node.get(at).copied()
    };
    let status = |node: &NodeId| ReplicaStatus { node: *node, report: report(node) };
    let mut all: Vec<ReplicaStatus> = replicas.iter().map(status).collect();
    // The leader is the node that reports itself as leader, even in a view that the map does not have yet. If several
    // do, the latest view and ballot win.
    let leadership = |node: &NodeId| -> Option<(HistoryId, ViewId, Ballot)> {
        let report = report(node)?;
        let ballot = report.leader.filter(|ballot| ballot.node == *node && !report.stuck)?;
        Some((report.history, report.view, ballot))
    };
    let leader = reports.keys().filter_map(leadership).max().map(|(_, _, ballot)| ballot);
    if leader.is_none() {
        // Also list the voters of views newer than the map's. A leaderless view is never reported to the coordinator,
        // yet its voters may hold the only surviving data. Skip voters with an empty log, which hold no data at all.
        let is_ahead = |node: &&NodeId| {
            let voter = report(node).filter(|report| report.live > 0 && report.len > LogIndex::ZERO);
            voter.is_some_and(|report| (report.history, report.view) > (history, view))
        };
        all.extend(reports.keys().filter(|node| !replicas.contains(node)).filter(is_ahead).map(status));
    }
    GroupStatus { group, slots, history, view, leader, replicas: all }
}
