//! Everything that exists once per daemon and is off the data path.
//!
//! [`Cluster`] holds what the node knows about the cluster. The other parts read it and own their own state. Every input
//! ends in [`Control::settle`], which carries out what the parts have queued and computes the next deadline.

mod actions;
mod admin;
mod cluster;
mod coordinator;
mod cross_partition;
mod leave;
mod load_reporter;
mod quorum_guard;
mod readiness;
mod shutdown;
mod status;
mod upgrade;

use std::net::SocketAddr;

use haystack_wire::Instant;
use haystack_wire::ids::{Epoch, GroupId, NodeId};
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::{AdminReply, AdminRequest, ClusterEvent, ReplicaStatus, Status};
use haystack_wire::message::details::Details;
use haystack_wire::message::health::{Finding, Term};
use haystack_wire::message::inspection::{KeyRate, RedisLoad};
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::report::NodeReport;
use haystack_wire::message::view::{GroupReport, ViewMessage};
use haystack_wire::message::{PeerMessage, ServerMessage};
use haystack_wire::rng::Rng;
use haystack_wire::unlisted_variant;
use slog::Logger;

use super::transport::{PeerEvent, Transport};
use super::types::{Command, Event, Identity, Lsn, Rejected, Unready};
use super::worker::Worker;
use crate::config::Config;
use crate::directory::identity_file::Intent;
use crate::group::{Out, Trouble};
use crate::membership::health::Processor;
use admin::{AdminRequests, Caller};
pub(super) use cluster::Cluster;
use coordinator::CoordinatorRole;
pub(super) use coordinator::Request;
use leave::Leave;
use load_reporter::LoadReporter;
pub use quorum_guard::REPAIR_WAIT_MAX;
use readiness::Readiness;
use shutdown::Shutdown;
use status::{StatusCollector, StatusReply};
use upgrade::Upgrade;

/// The current time and the components that an input may act on.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) transport: &'a mut Transport,
    pub(super) worker: &'a mut Worker,
}

#[derive(Debug)]
pub(super) struct Control {
    cluster: Cluster,
    coordinator: CoordinatorRole,
    admin: AdminRequests,
    status: StatusCollector,
    readiness: Readiness,
    leave: Leave,
    upgrade: Upgrade,
    load_reporter: LoadReporter,
    shutdown: Shutdown,
    /// The earliest deadline of control's components. It is cached because the driver asks in every loop iteration.
    deadline: Instant,
}

impl Control {
    pub(super) fn new(
        config: Config,
        identity: Identity,
        intent: Intent,
        now: Instant,
        rng: &mut Rng,
        log: Logger,
    ) -> Self {
        Self {
            coordinator: CoordinatorRole::new(&config),
            admin: AdminRequests::default(),
            status: StatusCollector::default(),
            readiness: Readiness::default(),
            leave: Leave::default(),
            upgrade: Upgrade::new(&config, log.clone()),
            load_reporter: LoadReporter::new(now),
            shutdown: Shutdown::new(log.clone()),
            cluster: Cluster::new(config, identity, intent, now, rng, log),
            deadline: now,
        }
    }

    pub(super) fn start(&mut self, cx: &mut Context<'_>) {
        self.cluster.start(cx);
        self.settle(cx);
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        self.cluster.handle_timeout(cx);
        if let Some(report) = self.load_reporter.handle_timeout(cx, &self.cluster) {
            self.coordinator.handle_load_report(cx, self.cluster.me(), report);
        }
        self.coordinator.handle_timeout(cx, &mut self.cluster);
        self.admin.handle_timeout(cx);
        self.status.handle_timeout(cx, &self.cluster);
        if let Some(drain) = self.leave.handle_timeout(cx, &mut self.cluster) {
            self.submit(cx, Caller::Local, Request::Admin(&drain));
        }
        if let Some(raise) = self.upgrade.handle_timeout(cx, &self.cluster) {
            self.submit(cx, Caller::Unattended, Request::Maintain(self.cluster.me(), raise));
        }
        if let Some(state) = self.readiness.handle_timeout(cx, &self.cluster) {
            self.cluster.events().emit(state.map_or_else(Event::NotReady, |()| Event::Ready));
        }
        self.shutdown.handle_timeout(cx, &mut self.cluster);
        self.settle(cx);
    }

    pub(super) fn handle_command(&mut self, cx: &mut Context<'_>, command: Command) -> Result<(), Rejected> {
        match command {
            Command::Leave if self.shutdown.has_begun() => return Err(Rejected::Stopping),
            Command::Leave => self.leave.begin(cx.now),
            Command::Stop => self.shutdown.request(cx, &mut self.cluster)?,
            Command::Resume => drop(self.cluster.resume_site(cx)),
        }
        self.handle_timeout(cx);
        Ok(())
    }

    pub(super) fn handle_peer_event(&mut self, cx: &mut Context<'_>, event: PeerEvent) {
        match event {
            PeerEvent::Up { link, node, addr } => {
                self.cluster.handle_link_up(cx, link, node, addr);
                self.shutdown.forget_peer(node);
            }
            PeerEvent::Down { link, node, addr } => {
                self.cluster.handle_link_down(cx, link, node, addr);
                self.shutdown.forget_peer(node);
            }
            PeerEvent::Gossip { from, sender, gossip } => {
                self.cluster.handle_bare_gossip(cx, from, sender, *gossip)
            }
            PeerEvent::Reference { node, reference } => self.cluster.handle_reference(cx, node, &reference),
        }
        self.settle(cx);
    }

    pub(super) fn handle_peer_message(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        from: NodeId,
        message: PeerMessage,
    ) {
        match message {
            PeerMessage::Order { mark, request } => {
                self.submit(cx, Caller::Peer { link, mark }, Request::Admin(&request));
            }
            PeerMessage::Maintain { mark, client, request } => {
                self.submit(cx, Caller::Peer { link, mark }, Request::Maintain(client, request));
            }
            PeerMessage::SetMode { mark, setting } => {
                self.submit(cx, Caller::Peer { link, mark }, Request::SetMode(setting));
            }
            PeerMessage::Configure { mark, change } => {
                self.submit(cx, Caller::Peer { link, mark }, Request::Configure(&change));
            }
            PeerMessage::Load(report) => self.coordinator.handle_load_report(cx, from, *report),
            PeerMessage::Ordered { mark, reply } => self.admin.handle_reply(cx, mark, reply),
            PeerMessage::ReportPull { mark } => {
                let report = self.status.own_report(cx, &self.cluster, &self.coordinator);
                let message = PeerMessage::NodeReport { mark, report: Box::new(report) };
                cx.transport.reply_to_peer(cx.now, link, &message);
            }
            PeerMessage::NodeReport { mark, report } => {
                self.status.handle_report(cx, &self.cluster, from, mark, *report);
            }
            PeerMessage::Stopping { exiting } => self.shutdown.handle_peer_stopping(from, exiting),
            other => self.cluster.handle_peer_message(cx, link, from, other),
        }
        self.settle(cx);
    }

    /// Submits a request that the coordinator decides.
    fn submit(&mut self, cx: &mut Context<'_>, caller: Caller, request: Request<'_>) {
        self.admin.handle_request(cx, &self.cluster, &mut self.coordinator, caller, request);
    }

    /// Sends the map if it may tell the client something new. An epoch does not say which unpublished splits the client knows.
    pub(super) fn handle_map_request(
        &self,
        transport: &mut Transport,
        worker: &Worker,
        link: LinkId,
        id: u64,
        held: Epoch,
    ) {
        let divided = worker.splits.map();
        let has_news = self.cluster.epoch() > held || divided.is_some();
        let mut map = if has_news { self.cluster.map_for_clients() } else { None };
        if let Some((map, divided)) = map.as_mut().zip(divided) {
            map.add_splits_of(divided);
        }
        transport.reply_to_client(link, &ServerMessage::Map { id, map });
    }

    /// Handles a client's admin request, whose rights the router has checked. Returns the reply unless it is sent later.
    pub(super) fn handle_admin(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        id: u64,
        request: &AdminRequest,
    ) -> Option<AdminReply> {
        let to_reply =
            |result: Result<String, String>| Some(result.map_or_else(AdminReply::Refused, AdminReply::Done));
        let reply = match request {
            AdminRequest::Status => {
                self.status.handle_request(cx, &self.cluster, &self.coordinator, link, id);
                None
            }
            AdminRequest::AbandonOldData => to_reply(self.cluster.abandon(cx)),
            AdminRequest::Order { .. }
            | AdminRequest::Confirm
            | AdminRequest::Plans
            | AdminRequest::Settings => {
                self.submit(cx, Caller::Client { link, id }, Request::Admin(request));
                None
            }
            AdminRequest::Events { from } => {
                Some(AdminReply::Events(self.cluster.events().since(cx.now, *from)))
            }
            AdminRequest::Resume => to_reply(self.cluster.resume_site(cx)),
            AdminRequest::Recover { .. } if cx.worker.durability.is_held() || self.cluster.awaits_site() => {
                Some(AdminReply::Refused(self.cluster.waits_for(cx.transport)))
            }
            AdminRequest::Recover { group, history } => {
                let peers = self.cluster.liveness(cx.now, cx.transport);
                to_reply(cx.worker.recover(cx.now, *group, *history, &|node| peers.responds(node)))
            }
            _ => unlisted_variant(),
        };
        if matches!(reply, Some(AdminReply::Done(_)))
            && let Some(description) = actions::describe(&self.cluster, Request::Admin(request))
        {
            self.record_client_action(cx, link, &description);
        }
        self.settle(cx);
        reply
    }

    /// Records what the native client on `link` has done.
    pub(super) fn record_client_action(&mut self, cx: &mut Context<'_>, link: LinkId, description: &str) {
        if let Some(action) = actions::of_client(cx.transport, link, description) {
            self.cluster.record_action(cx, action);
        }
    }

    /// Replies to an administrator with the actions from number `from` on.
    pub(super) fn handle_read_actions(&mut self, cx: &mut Context<'_>, link: LinkId, id: u64, from: u64) {
        let records = self.cluster.events().actions_since(cx.now, from);
        cx.transport.reply_to_client(link, &ServerMessage::Actions { id, records });
    }

    /// Handles a client's maintenance request, whose rights the router has checked.
    pub(super) fn handle_maintenance(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        id: u64,
        request: Maintenance,
    ) {
        let Some(client) = cx.transport.id_of(link) else { return };
        if let Maintenance::NewHistory { group } = request {
            let restore = cx.worker.mode().restore.filter(|restore| restore.client == client);
            let reply = match restore.map(|restore| cx.worker.begin_history(cx.now, group, restore.history)) {
                None => AdminReply::Again("this daemon knows of no restore by this client".to_owned()),
                Some(Ok(false)) => {
                    AdminReply::Again(format!("this daemon does not lead partition {group} now"))
                }
                Some(Ok(true)) => AdminReply::Done(format!("partition {group} is in a new history")),
                Some(Err(reason)) => AdminReply::Refused(reason),
            };
            cx.transport.reply_to_client(link, &ServerMessage::Admin { id, reply });
        } else {
            self.submit(cx, Caller::Client { link, id }, Request::Maintain(client, request));
        }
        self.settle(cx);
    }

    /// Handles a client's change of a mode setting or the shared configuration, whose rights the router has checked.
    pub(super) fn handle_change(&mut self, cx: &mut Context<'_>, link: LinkId, id: u64, change: Request<'_>) {
        self.submit(cx, Caller::Client { link, id }, change);
        self.settle(cx);
    }

    pub(super) fn note_redis_load(&mut self, load: RedisLoad, cross_partition: Vec<KeyRate>) {
        self.status.redis_load = Some(load);
        self.status.cross_partition = cross_partition;
    }

    pub(super) const fn note_processor(&mut self, processor: Processor) {
        self.load_reporter.note_busy_time(processor.wanted);
        self.cluster.checkups_mut().health.note_processor(processor);
    }

    pub(super) fn note_driver(&mut self, terms: Vec<Term>, mut findings: Vec<Finding>) {
        findings.extend(self.cluster.shared().findings());
        self.cluster.checkups_mut().note_driver(terms, findings);
    }

    /// Replies to an administrator with a status that lists only this node's quarantined replicas.
    pub(super) fn handle_read_quarantine(&self, cx: &mut Context<'_>, link: LinkId, id: u64) {
        let reply = match cx.worker.read_quarantine(cx.now) {
            Err(error) => AdminReply::Refused(error.to_string()),
            Ok(None) => AdminReply::Again("the quarantine is being read".to_owned()),
            Ok(Some(reports)) => {
                let mut status = self.local_status(cx.now, cx.transport, cx.worker);
                status.groups.retain_mut(|group| {
                    let report = reports.iter().find(|report| report.group == group.group).copied();
                    group.replicas = vec![ReplicaStatus { node: status.node, report }];
                    report.is_some()
                });
                AdminReply::Status(Box::new(status))
            }
        };
        cx.transport.reply_to_client(link, &ServerMessage::Admin { id, reply });
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.cluster.events().emit(event);
    }

    /// Handles a leader's report to the coordinator, and relays it once if this node is not the coordinator.
    pub(super) fn handle_group_report(&mut self, cx: &mut Context<'_>, report: GroupReport, relayed: bool) {
        if let Some(ballot) =
            self.cluster.coordinator().filter(|ballot| !relayed && ballot.node != self.cluster.me())
        {
            cx.worker
                .send_view(vec![ballot.node], ViewMessage::Report { report: report.clone(), relayed: true });
        }
        self.coordinator.handle_report(cx, &self.cluster, report);
        self.settle(cx);
    }

    /// Handles a worker output that is neither a message nor a reply.
    pub(super) fn handle_group_output(&mut self, cx: &mut Context<'_>, output: Out) {
        let now = cx.now;
        match output {
            Out::Leader(group, leader) => {
                self.cluster.events().leader_changed(now, group, leader);
                self.readiness.set_leaderless(now, group, leader.is_none());
            }
            Out::Created { group } | Out::Retired { group, .. } => {
                let is_leaderless = cx.worker.voter(group).is_some_and(|own| own.leader().is_none());
                self.readiness.set_leaderless(now, group, is_leaderless);
                if group == GroupId::DIRECTORY {
                    self.coordinator.wake(now);
                }
                self.cluster.update_links(cx);
            }
            Out::Entered(start) => {
                let event = ClusterEvent::View { group: start.group, view: start.view };
                self.cluster.events().emit(Event::View(start));
                self.cluster.events().publish(now, event);
                self.cluster.update_links(cx);
            }
            Out::Map => self.cluster.follow_directory(cx),
            Out::Trouble { group, index, trouble } => {
                let problem = match trouble {
                    Trouble::UnknownCommand => {
                        "has halted on a command that this release does not know. Upgrade this daemon"
                    }
                    Trouble::Diverged => {
                        "differs from the majority and is being rebuilt. Check this host's memory, or report a bug"
                    }
                    Trouble::Contradicted => {
                        "has acknowledged writes that its peers have lost, as after a revert to older snapshots. It is \
                         saved in quarantine for `haystackd storage salvage`, and rebuilt"
                    }
                    Trouble::Disagreement => {
                        "differs from the others, and no state has a majority. Take a backup, and report a bug"
                    }
                };
                let text = format!(
                    "at index {index}, the replica of partition {group} on {} {problem}",
                    self.cluster.config().name
                );
                self.cluster.events().publish(now, ClusterEvent::Conflict(text));
            }
            Out::Report(report) => self.cluster.send_to_coordinator(cx, report),
            Out::Directory { index, body, effect } => {
                self.cluster.review_shared(cx);
                let withdrawn = self.coordinator.overrule(cx, &self.cluster, &body, &effect);
                self.admin.handle_applied(cx, index, &body, &effect, withdrawn);
                self.coordinator.handle_applied(now, &mut self.cluster, effect);
            }
            Out::Applied(group, entry) => return self.cluster.events().emit(Event::Applied(group, entry)),
            Out::Split { .. }
            | Out::Broadcast { .. }
            | Out::Bulk { .. }
            | Out::Heartbeat { .. }
            | Out::Reply { .. }
            | Out::Retry { .. }
            | Out::Call { .. }
            | Out::View { .. } => return,
        }
        self.settle(cx);
    }

    pub(super) fn handle_persisted(&mut self, cx: &mut Context<'_>, upto: Lsn) {
        self.cluster.handle_persisted(upto);
        self.settle(cx);
    }

    pub(super) fn set_seeds(
        &mut self,
        cx: &mut Context<'_>,
        founders: Vec<SocketAddr>,
        seeds: Vec<SocketAddr>,
    ) {
        self.cluster.set_seeds(cx, founders, seeds);
        self.settle(cx);
    }

    pub(super) fn set_addr(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        self.cluster.set_addr(cx.now, addr);
        self.settle(cx);
    }

    pub(super) fn poll_event(&mut self) -> Option<Event> {
        self.cluster.events().poll()
    }

    /// The next completed status reply. The caller adds the node's counters.
    pub(super) fn poll_status(&mut self) -> Option<StatusReply> {
        let mut reply = self.status.poll_reply()?;
        // A durable node stops without leaving the cluster, so the failure detector may not have noticed its exit yet.
        for row in reply.status.nodes.iter_mut().filter(|row| !row.reported) {
            row.up &= !row.node.is_some_and(|node| self.shutdown.is_exiting(node));
        }
        Some(reply)
    }

    pub(super) const fn poll_timeout(&self) -> Instant {
        self.deadline
    }

    pub(super) const fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) const fn cluster_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    pub(super) const fn readiness(&self) -> Result<(), Unready> {
        self.readiness.state()
    }

    pub(super) fn local_status(&self, now: Instant, transport: &Transport, worker: &Worker) -> Status {
        let replicas = status::replica_reports(worker, self.cluster.liveness(now, transport));
        let own = NodeReport { replicas, ..NodeReport::default() };
        status::assemble(now, transport, worker, &self.cluster, &[(self.cluster.me(), own)].into())
    }

    pub(super) fn zoned_status(
        &self,
        now: Instant,
        transport: &Transport,
        worker: &Worker,
    ) -> Option<(Status, Details)> {
        let has_zones = self.cluster.map()?.nodes.iter().any(|record| !record.info.zone.is_empty());
        has_zones.then(|| status::without_reports(now, transport, worker, &self.cluster))
    }

    fn settle(&mut self, cx: &mut Context<'_>) {
        self.cluster.settle(cx);
        while let Some(reply) = self.admin.poll_local_reply() {
            self.leave.handle_reply(reply);
        }
        while let Some(action) = self.admin.poll_action() {
            self.cluster.record_action(cx, action);
        }
        self.readiness.observe(cx.now, &self.cluster);
        let deadlines = [
            self.coordinator.poll_timeout(),
            self.admin.poll_timeout(),
            self.status.poll_timeout(),
            self.readiness.poll_timeout(),
            self.leave.poll_timeout(),
            self.shutdown.poll_timeout(),
        ];
        self.deadline = deadlines.into_iter().flatten().fold(self.cluster.poll_timeout(), Instant::min);
    }
}
