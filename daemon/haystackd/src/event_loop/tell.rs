//! What the node has to tell, in the words of the log and of whoever started the daemon.

use haystack_core::node::Event;
use haystack_wire::ids::NodeId;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::Standing;
use haystack_wire::message::membership::{Member, MemberState};
use slog::{Logger, debug, info, warn};

use super::{EventLoop, Parts, Phase};
use crate::stopped;

impl EventLoop {
    /// Passes on what the node has to tell.
    pub(super) fn tell(&mut self) {
        while let Some(event) = self.parts.node.poll_event() {
            let Parts { reporter, log, .. } = &self.parts;
            match event {
                Event::Ready => {
                    self.ready = true;
                    info!(log, "ready: every partition has a leader");
                    reporter.ready("ready");
                }
                Event::NotReady(reason) => {
                    let was_ready = std::mem::take(&mut self.ready);
                    // A stop gives leadership away: that is no news.
                    if self.phase == Phase::Running {
                        if was_ready {
                            warn!(log, "not ready"; "reason" => %reason);
                        } else {
                            info!(log, "not ready yet"; "reason" => %reason);
                        }
                        reporter.waits(&reason.to_string());
                    }
                }
                Event::AwaitingRepair => self.on_awaiting_repair(),
                Event::HandingOver => info!(log, "stopping: handing leadership over first"),
                Event::Standing { standing, waits_for } => self.tell_standing(standing, &waits_for),
                Event::Peer { node, addr, up } => {
                    debug!(log, "peer"; "peer" => node.short(), "addr" => %addr, "up" => up);
                }
                Event::Leader { group, leader } => {
                    let leader = leader.map(|ballot| ballot.node.short());
                    debug!(log, "leader"; "group" => group.0, "leader" => leader);
                }
                Event::Cluster(event) => {
                    if let (ClusterEvent::Map { .. }, Some(map)) = (&event, self.parts.node.map()) {
                        reporter.replicas(map);
                    }
                    tell_cluster(log, &event);
                }
                // For checkers; what people want to know of views is told as an event of the cluster.
                Event::Applied { .. } | Event::View(_) => {}
                Event::Leaves(outcome) => self.on_leaves(outcome),
                Event::Stopped { groups } => {
                    self.phase = Phase::Over;
                    let there = |member: &&Member| member.state <= MemberState::Suspect;
                    let others = self.parts.node.members().skip(1).filter(there).count();
                    match stopped::sentence(self.parts.alone && others == 0, &groups) {
                        Some(sentence) => warn!(log, "{sentence}"),
                        None => info!(log, "stopped"),
                    }
                }
            }
        }
    }

    fn tell_standing(&self, standing: Standing, waits_for: &str) {
        let Parts { reporter, log, .. } = &self.parts;
        match (standing, waits_for) {
            (Standing::Standby, _) => {
                warn!(log, "standby: this daemon has no vote"; "waits_for" => waits_for)
            }
            (_, "") => info!(log, "member of the cluster"),
            (_, waits_for) => info!(log, "waiting"; "for" => waits_for),
        }
        if !self.ready {
            reporter.waits(if waits_for.is_empty() { "leaders of all partitions" } else { waits_for });
        }
    }
}

/// Logs what happened in the cluster.
fn tell_cluster(log: &Logger, event: &ClusterEvent) {
    match event {
        ClusterEvent::Alive { info } => {
            info!(log, "alive"; "peer" => info.node.short(), "name" => &info.name, "addr" => %info.addr);
        }
        ClusterEvent::Suspect { node } => warn!(log, "suspected"; "peer" => node.short()),
        ClusterEvent::Restore { node } => info!(log, "restored"; "peer" => node.short()),
        ClusterEvent::Dead { node } => warn!(log, "dead, as the members agree"; "peer" => node.short()),
        ClusterEvent::Left { node } => info!(log, "left"; "peer" => node.short()),
        ClusterEvent::Decided { node, state } => {
            info!(log, "decided by the directory"; "peer" => node.short(), "state" => ?state);
        }
        ClusterEvent::Leader { group, leader } => {
            let leader = leader.map(|ballot| ballot.node.short());
            debug!(log, "leader"; "group" => group.0, "leader" => leader);
        }
        ClusterEvent::View { group, view } => info!(log, "view"; "group" => group.0, "view" => view.0),
        ClusterEvent::Coordinator { leader } => {
            info!(log, "coordinator"; "node" => leader.node.short());
        }
        ClusterEvent::Map { epoch } => debug!(log, "map"; "epoch" => epoch.0),
        ClusterEvent::Conflict(what) => warn!(log, "conflict: {what}"),
        ClusterEvent::Planned { plan, group, purpose, replicas } => {
            let replicas: Vec<String> = replicas.iter().map(NodeId::short).collect();
            info!(log, "planned"; "plan" => plan.0, "group" => group.0, "purpose" => ?purpose,
                "replicas" => replicas.join(" "));
        }
        ClusterEvent::Done { plan, group } => info!(log, "plan done"; "plan" => plan.0, "group" => group.0),
        ClusterEvent::Aborted { plan, group } => {
            info!(log, "plan given up"; "plan" => plan.0, "group" => group.0);
        }
    }
}
