//! Runs the [`Coordinator`] while this node leads the directory.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};
use haystack_wire::message::admin::{AdminReply, AdminRequest, ClusterEvent};
use haystack_wire::message::directory::{NodeInfo, NodeState};
use haystack_wire::message::maintenance::{ClusterMode, Maintenance};
use haystack_wire::message::membership::MemberState;
use haystack_wire::message::plan::{Order, PlanId, Plans};
use haystack_wire::message::shared::Change;
use haystack_wire::message::splitting::{LoadReport, ModeSetting, Oversized, SplitReason};
use haystack_wire::message::view::{GroupReport, ViewMessage};
use haystack_wire::sorted::{SortedMap, SortedSet};
use haystack_wire::unlisted_variant;

use super::Context;
use super::cluster::{Cluster, node_info};
use crate::config::Config;
use crate::directory::admin::{Action, action_for};
use crate::directory::health::{Health, MemberStatus};
use crate::directory::machine::{DirectoryCommand, DirectoryMachine, Effect, News};
use crate::directory::mode::{mode_with_setting, mode_without_restore, next_mode};
use crate::directory::placement::preferred_leaders;
use crate::directory::shared::{Holder, Situation, command_for, takeover};
use crate::directory::{Coordinator, removed_members};
use crate::group::{Group, Machine};
use crate::mutation::mutate;

/// How often the coordinator reviews the cluster. Detecting a failure takes seconds, so this adds little delay.
const REVIEW_PERIOD: Duration = Duration::from_millis(200);

/// A request for the coordinator.
#[derive(Clone, Copy)]
pub(in crate::node) enum Request<'a> {
    Admin(&'a AdminRequest),
    /// A maintenance request, with the ID of the client that sent it.
    Maintain(NodeId, Maintenance),
    SetMode(ModeSetting),
    Configure(&'a Change),
}

impl Request<'_> {
    /// Whether the request may change the cluster.
    pub(super) const fn is_change(self) -> bool {
        match self {
            Self::Admin(request) => matches!(request, AdminRequest::Order { dry: false, .. }),
            Self::Maintain(..) | Self::SetMode(_) | Self::Configure(_) => true,
        }
    }
}

/// How the coordinator handles an admin request.
pub(super) enum Decision {
    Reply(AdminReply),
    /// Propose the command, and reply with `done` once it is applied.
    Propose {
        command: DirectoryCommand,
        done: String,
    },
    /// Reply once this withdrawn plan has ended.
    Abort(PlanId),
}

#[derive(Debug)]
pub(super) struct CoordinatorRole {
    coordinator: Coordinator,
    /// When to review the cluster next. `None` while the node has no replica of the directory.
    next_review: Option<Instant>,
    /// The orders that this coordinator has proposed lie below this index of the directory's log.
    orders_end: LogIndex,
}

impl CoordinatorRole {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            coordinator: Coordinator::new(config.repair_after)
                .with_split_limits(config.splits, config.mutations)
                .with_durable_hold_down(config.repair_after_durable),
            next_review: None,
            orders_end: LogIndex::ZERO,
        }
    }

    /// Schedules an immediate review.
    pub(super) const fn wake(&mut self, now: Instant) {
        self.next_review = Some(now);
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_review
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>, cluster: &mut Cluster) {
        if self.next_review.is_none_or(|at| at > cx.now) {
            return;
        }
        self.next_review = cx.worker.group(GroupId::DIRECTORY).map(|_| cx.now + REVIEW_PERIOD);
        let Some((_, directory)) = cx.worker.as_coordinator() else { return self.coordinator.resign() };
        let members = member_statuses(cx, cluster, directory);
        self.coordinator.set_primary(cluster.advertised_primary());
        let mut commands = self.coordinator.judge(cx.now, directory, &members);
        // A plan that is made now would not know the order, and the order would not find the plan to withdraw it.
        // Nor would an admission know whether its node inherits a drain. Both are proposed again later.
        let (applied, end) = log_range(cx);
        if applied < self.orders_end.min(end) {
            use DirectoryCommand::{Admit, AdmitDrained, Open};
            commands.retain(|command| !matches!(command, Open(_) | Admit(_) | AdmitDrained(_)));
        }
        let mut commands = DirectoryCommand::together(commands);
        if is_settled(cx) {
            commands.extend(takeover(directory, cluster.shared().config(), &cluster.config().caches));
        }
        let leaders = self.coordinator.poll_leaders(cx.now, directory, &members);
        let removed = removed_members(directory, &members, cluster.latest_history());
        for (to, message) in self.coordinator.messages(directory) {
            cx.worker.send_view(to, message);
        }
        for command in &commands {
            cx.worker.propose_directory(command);
        }
        for node in removed {
            cx.transport.drop_peer(node);
            cluster.declare_gone(cx, node);
        }
        request_leaders(cx, cluster, leaders);
        cluster.update_beacon(cx);
    }

    pub(super) fn handle_report(&mut self, cx: &Context<'_>, cluster: &Cluster, report: GroupReport) {
        if cx.worker.as_coordinator().is_none() {
            return;
        }
        let mapped = cluster.map().and_then(|map| map.partition(report.group));
        if mapped.is_none_or(|part| (part.view, Some(part.slots())) != (report.view, report.slots)) {
            // The report differs from the map, so review at once: after a split, clients wait for the new map, and
            // further plans may be waiting for this group's plan to finish.
            self.wake(cx.now);
        }
        self.coordinator.on_report(cx.now, report);
    }

    pub(super) fn handle_load_report(&mut self, cx: &Context<'_>, from: NodeId, report: LoadReport) {
        if let Some(map) = cx.worker.as_coordinator().and_then(|(_, directory)| directory.map()) {
            self.coordinator.on_load_report(cx.now, map, from, report);
        }
    }

    /// The partitions that are too large but cannot be split. Empty unless this node is the coordinator.
    pub(super) fn oversized(&self) -> &[Oversized] {
        self.coordinator.oversized()
    }

    /// Withdraws the plans that an applied entry contradicts, and returns those that its acknowledgement must await. That
    /// does not depend on a waiting caller, which may have timed out.
    pub(super) fn overrule(
        &mut self,
        cx: &Context<'_>,
        cluster: &Cluster,
        body: &Bytes,
        effect: &Effect,
    ) -> Vec<PlanId> {
        mutate!(cluster.config(), OrderKeepsPlans => return Vec::new());
        // The proposer may have ceased to be the coordinator, and must still wait for the plans.
        let Some(Machine::Directory { machine: directory, .. }) =
            cx.worker.group(GroupId::DIRECTORY).map(Group::machine)
        else {
            return Vec::new();
        };
        let command = decode_whole::<DirectoryCommand>(body, "directory command");
        let Some(command) = command.ok().filter(|command| effect.fulfils(command)) else { return Vec::new() };
        let plans = self.coordinator.overrule(directory, &command);
        if !plans.is_empty() {
            self.wake(cx.now);
        }
        plans
    }

    /// Publishes plan events and schedules a review, after the local replica of the directory has applied a command.
    pub(super) fn handle_applied(&mut self, now: Instant, cluster: &mut Cluster, effect: Effect) {
        if effect.map || !effect.news.is_empty() {
            self.wake(now);
        }
        for news in effect.news {
            if let News::Opened(plan) = &news
                && plan.split.is_some()
            {
                let reason = effect.split_reasons.get(&plan.id).copied();
                cluster.events().note_split(plan.id, reason.unwrap_or(SplitReason::Manual));
            }
            let event = match news {
                News::Opened(plan) => ClusterEvent::Planned {
                    plan: plan.id,
                    group: plan.group,
                    purpose: plan.purpose,
                    replicas: plan.replicas,
                },
                News::Done(plan) => ClusterEvent::Done { plan: plan.id, group: plan.group },
                News::Aborted(plan) => ClusterEvent::Aborted { plan: plan.id, group: plan.group },
            };
            cluster.events().publish(now, event);
        }
    }

    /// Decides how to handle an admin request. Returns `None` if this node is not the coordinator.
    pub(super) fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        request: Request<'_>,
    ) -> Option<Decision> {
        let (_, directory) = cx.worker.as_coordinator()?;
        let (order, dry) = match request {
            Request::Maintain(client, request) => {
                let map = directory.map()?;
                let supported = |node| {
                    mutate!(cluster.config(), LevelRaisedEarly => return cluster.config().feature_level);
                    cluster.profiles().supported_by(node)
                };
                return decide_mode(directory, next_mode(map, directory.mode(), request, client, supported));
            }
            Request::SetMode(setting) => {
                mutate!(cluster.config(), NeedlessChangeUnlogged if directory.mode().with(setting) == directory.mode() => return Some(Decision::Reply(AdminReply::Done(String::new()))));
                return decide_mode(directory, mode_with_setting(directory.mode(), setting));
            }
            Request::Configure(Change::SkipRestore) => {
                return decide_mode(directory, mode_without_restore(directory.mode()));
            }
            Request::Configure(change) => return Some(decide_shared(cx, cluster, directory, change)),
            Request::Admin(AdminRequest::Order { order, dry }) => (order, *dry),
            Request::Admin(AdminRequest::Settings) => {
                return Some(Decision::Reply(AdminReply::Settings(directory.map()?.settings)));
            }
            _ => return Some(Decision::Reply(AdminReply::Plans(self.coordinator.plans(cx.now, directory)))),
        };
        let members = member_statuses(cx, cluster, directory);
        let mut health: SortedMap<_, _> =
            members.iter().map(|(node, member)| (*node, member.health)).collect();
        // `status` shows a crash seconds before gossip confirms it. A removal waits for that, instead of being refused.
        if let Order::Remove { node, .. } = order
            && health.get(node) == Some(&Health::Alive)
            && !cluster.liveness(cx.now, cx.transport).is_live(*node)
        {
            health.insert(*node, Health::Doubtful);
        }
        let preview = |command| match self.coordinator.foresee(directory, &health, command) {
            Ok(plans) => AdminReply::Plans(plans),
            Err(rejection) => AdminReply::Refused(rejection.to_string()),
        };
        let reply = match action_for(order, directory, &health, self.coordinator.eligibility()) {
            Err(reason) => AdminReply::Refused(reason),
            Ok(Action::Wait(reason)) => AdminReply::Again(reason),
            Ok(Action::Lead { .. })
                if let Order::Lead { node, .. } = order
                    && cluster.checkups().fitness_of(*node).is_avoided() =>
            {
                AdminReply::Refused(format!(
                    "{} is impaired, or has repeatedly been, and would give the leadership away again: see `haystackctl status`",
                    cluster.name_of(*node)
                ))
            }
            Ok(Action::Lead { .. })
                if let Order::Lead { group, node } = order
                    && let Some(better) = directory.map()?.replicas_of(*group)?.iter().find(|other| {
                        health.get(other) == Some(&Health::Alive) && cx.worker.should_yield(*node, **other)
                    }) =>
            {
                AdminReply::Refused(format!(
                    "{} would give the leadership to {}, whose zone is preferred: change `preferred_zones` with `haystackctl config set` instead",
                    cluster.name_of(*node),
                    cluster.name_of(*better)
                ))
            }
            Ok(Action::Decide { command, .. }) if dry => preview(Some(&command)),
            Ok(Action::Lead { .. }) if dry && *order == Order::Rebalance => preview(None),
            // These need no plan, so their dry runs list none.
            Ok(Action::Lead { .. } | Action::Withdraw(_)) if dry => AdminReply::Plans(Plans::default()),
            Ok(Action::Withdraw(plan)) => {
                self.coordinator.give_up(cx.now, directory, plan);
                self.wake(cx.now);
                return Some(Decision::Abort(plan));
            }
            Ok(Action::Decide { command, done }) => {
                self.orders_end = log_range(cx).1 + 1;
                return Some(Decision::Propose { command, done });
            }
            Ok(Action::Lead { mut leaders, done }) => {
                if *order == Order::Rebalance && self.coordinator.balances_leaders_by_load() {
                    leaders = preferred_leaders(directory.map()?, self.coordinator.eligibility());
                }
                match order {
                    Order::Lead { group, node } => self.coordinator.pin_leader(cx.now, *group, *node),
                    _ => self.coordinator.hurry(),
                }
                request_leaders(cx, cluster, leaders);
                AdminReply::Done(done)
            }
        };
        Some(Decision::Reply(reply))
    }
}

/// Proposes the cluster mode that a request leads to, unless the request was refused. Even an unchanged mode is proposed,
/// since an unapplied entry may change it. The epoch has then passed, and the caller asks again.
fn decide_mode(
    directory: &DirectoryMachine,
    next: Result<(ClusterMode, String), String>,
) -> Option<Decision> {
    let epoch = directory.map()?.epoch;
    Some(match next {
        Ok((mode, done)) => Decision::Propose { command: DirectoryCommand::SetMode { epoch, mode }, done },
        Err(reason) => Decision::Reply(AdminReply::Refused(reason)),
    })
}

fn decide_shared(
    cx: &Context<'_>,
    cluster: &Cluster,
    directory: &DirectoryMachine,
    change: &Change,
) -> Decision {
    let peers = cluster.liveness(cx.now, cx.transport);
    let records = directory.map().into_iter().flat_map(|map| &map.nodes);
    let admitted = records.filter(|record| record.state != NodeState::Gone).map(|record| record.info.node);
    let joining = cluster.membership().members().filter(|member| member.state == MemberState::Alive);
    let nodes: SortedSet<NodeId> = admitted.chain(joining.map(|member| member.node)).collect();
    let holder = |node| Holder {
        name: cluster.name_of(node),
        holding: cluster.shared().holding_of(node).filter(|_| peers.responds(node)),
        is_alive: cluster.membership().member(node).is_some_and(|it| it.state == MemberState::Alive),
    };
    let situation = Situation {
        directory,
        is_settled: is_settled(cx),
        newest: std::cmp::max_by_key(cluster.shared().config(), directory.shared(), |it| it.version),
        keys: cluster.shared().keys(),
        nodes: nodes.into_iter().map(holder).collect(),
        unix_ms: cx.worker.wall_clock.unix_ms(cx.now),
        mutations: cluster.config().mutations,
    };
    match command_for(change, &situation) {
        Ok(command) => Decision::Propose { command, done: "the change is in effect".to_owned() },
        Err(reply) => Decision::Reply(reply),
    }
}

/// Whether the local replica of the directory has applied its whole log.
pub(super) fn is_settled(cx: &Context<'_>) -> bool {
    cx.worker.group(GroupId::DIRECTORY).is_some_and(|own| own.broadcast().applied() == own.broadcast().len())
}

/// The applied index and the end of the local replica's log of the directory.
fn log_range(cx: &Context<'_>) -> (LogIndex, LogIndex) {
    let log = cx.worker.group(GroupId::DIRECTORY).map(Group::broadcast);
    log.map_or((LogIndex::ZERO, LogIndex::ZERO), |log| (log.applied(), log.len()))
}

fn request_leaders(cx: &mut Context<'_>, cluster: &Cluster, leaders: Vec<(GroupId, NodeId)>) {
    for (group, node) in leaders {
        let replicas = cluster.map().and_then(|map| map.replicas_of(group)).unwrap_or_default();
        cx.worker.send_view(replicas.to_vec(), ViewMessage::Lead { group, node });
    }
}

/// The health of every node that gossip or the directory knows.
fn member_statuses(
    cx: &Context<'_>,
    cluster: &Cluster,
    directory: &DirectoryMachine,
) -> SortedMap<NodeId, MemberStatus> {
    let membership = cluster.membership();
    let versions = cluster.config().links.versions;
    // An unapplied entry may raise the feature level before a new node's admission is applied. So while any entry is
    // unapplied, require the highest level that this node supports.
    let level = if is_settled(cx) { directory.mode().level } else { cluster.config().feature_level };
    let status = |info: NodeInfo, health, silence| {
        let fitness = cluster.checkups().fitness_of(info.node);
        let predecessors = cluster.predecessors_of(info.node);
        mutate!(cluster.config(), DrainForgotten => let predecessors = Some(Vec::new()));
        MemberStatus {
            is_namesake: cluster.is_namesake(info.node),
            info,
            health,
            fitness,
            silence,
            predecessors,
        }
    };
    let mut statuses = SortedMap::new();
    for member in membership.members() {
        let is_compatible = member.versions.0 <= versions.max
            && versions.min <= member.versions.1
            && cluster.profiles().reported_by(member.node).is_some_and(|it| it.includes(level));
        let is_admitted = directory.map().is_some_and(|map| map.record(member.node).is_some());
        let is_shut_out = Cluster::is_shut_out(cx.now, cx.transport, member.addr);
        let health = match member.state {
            // Only this node can be in the state `Left`: other members are forgotten when they leave.
            MemberState::Left => Health::Ended,
            MemberState::Alive if is_compatible || is_admitted && !is_shut_out => Health::Alive,
            MemberState::Alive | MemberState::Suspect => Health::Doubtful,
            MemberState::Dead => Health::Silent,
            _ => unlisted_variant(),
        };
        statuses.insert(member.node, status(node_info(member), health, membership.silence(member.node)));
    }
    let peers = cluster.liveness(cx.now, cx.transport);
    for record in directory.map().into_iter().flat_map(|map| &map.nodes) {
        let node = record.info.node;
        let health = if membership.has_ended(node) {
            Health::Ended
        } else if record.state == NodeState::Up && !statuses.contains_key(&node) && peers.reaches(node) {
            // The node responds on its link, although gossip has not reported it yet.
            Health::Doubtful
        } else {
            continue;
        };
        statuses.insert(node, status(record.info.clone(), health, Duration::ZERO));
    }
    statuses
}
