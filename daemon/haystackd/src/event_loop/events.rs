//! Reports the node's events to the log, and to systemd or `haystackd dev`.

use std::path::Path;
use std::thread;

use haystack_core::node::{Event, Node};
use haystack_wire::ids::NodeId;
use haystack_wire::message::actions::Action;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::Standing;
use haystack_wire::message::maintenance::Mandate;
use haystack_wire::message::membership::{Member, MemberState};
use haystack_wire::{Instant, unlisted_variant};
use slog::{Logger, debug, info, o, warn};

use super::{EventLoop, Parts, Phase};
use crate::config::mandate;
use crate::stopped;

impl EventLoop {
    /// Drains and reports the node's events.
    pub(super) fn report_events(&mut self, now: Instant) {
        if let Some(redis) = &mut self.parts.redis {
            redis.pass_actions(now, &mut self.parts.node);
        }
        while let Some(event) = self.parts.node.poll_event() {
            if let Some(redis) = &mut self.parts.redis {
                redis.handle_event(&event);
            }
            if matches!(event, Event::Cluster(_) | Event::Standing { .. } | Event::Ready) {
                self.parts.review_gate();
            }
            let Parts { reporter, log, .. } = &self.parts;
            match event {
                Event::Ready => {
                    self.ready = true;
                    info!(log, "ready: every partition has a leader");
                    reporter.ready("ready");
                }
                Event::NotReady(reason) => {
                    let was_ready = std::mem::take(&mut self.ready);
                    // A stopping node gives up leadership, so its loss of readiness is expected.
                    if self.phase == Phase::Running {
                        if was_ready {
                            warn!(log, "not ready"; "reason" => %reason);
                        } else {
                            info!(log, "not ready yet"; "reason" => %reason);
                        }
                        reporter.waits(&reason.to_string());
                    }
                }
                Event::Configured => self.follow_configuration(now),
                Event::AwaitingRepair => self.on_awaiting_repair(),
                Event::HandingOver => info!(log, "stopping: transferring leadership"),
                Event::Standing { standing, waits_for } => {
                    self.report_phase(standing, &waits_for);
                    if standing == Standing::Member {
                        self.withdraw_mandate();
                    }
                }
                Event::Peer { node, addr, up } => {
                    debug!(log, "peer link changed"; "peer" => self.parts.node.name_of(node), "addr" => %addr, "up" => up);
                }
                Event::Leader { group, leader } => {
                    log_cluster_event(log, &self.parts.node, &ClusterEvent::Leader { group, leader });
                }
                Event::Cluster(event) => {
                    if let (ClusterEvent::Map { .. }, Some(map)) = (&event, self.parts.node.map()) {
                        reporter.replicas(map);
                    }
                    log_cluster_event(log, &self.parts.node, &event);
                }
                Event::Action(Action { actor, addr, description }) => {
                    info!(log, "administrative command"; "action" => description, "actor" => actor, "client" => %addr);
                }
                // Only the simulator's checkers use these. View changes are logged as cluster events.
                Event::Applied { .. } | Event::View(_) | Event::Sent(_) => {}
                Event::Exit(exit) => self.exit = Some(exit),
                Event::Leaves(outcome) => self.on_leaves(now, outcome),
                Event::Stopped { groups } => {
                    self.phase = Phase::Over;
                    let there = |member: &&Member| member.state <= MemberState::Suspect;
                    let others = self.parts.node.members().skip(1).filter(there).count();
                    let alone = self.parts.alone && others == 0;
                    let warning = match self.is_durable() {
                        true => stopped::durable_sentence(alone, &groups),
                        false => stopped::sentence(alone, &groups),
                    };
                    match warning {
                        Some(sentence) => warn!(log, "stopped"; "warning" => sentence),
                        None => info!(log, "stopped"),
                    }
                }
            }
        }
        if let Some(redis) = &mut self.parts.redis {
            redis.update(now, &mut self.parts.node);
        }
    }

    /// Keeps this host from founding a cluster again, unless that is local to it. A failure leaves this to `refresh`.
    fn withdraw_mandate(&self) {
        let Parts { source, config, .. } = &self.parts;
        let may_found = config.mandate != Mandate::Follow && !config.advertise.ip().is_loopback();
        if let Some(dir) = source.file.as_deref().and_then(Path::parent).filter(|_| may_found) {
            let dir = dir.to_owned();
            drop(thread::Builder::new().name("mandate".to_owned()).spawn(move || mandate::withdraw(&dir)));
        }
    }

    fn report_phase(&self, standing: Standing, waits_for: &str) {
        let Parts { reporter, log, .. } = &self.parts;
        match (standing, waits_for) {
            (Standing::Standby, _) => {
                warn!(log, "standby: this daemon has no vote"; "waits_for" => waits_for)
            }
            (_, "") => info!(log, "member of the cluster"),
            (_, waits_for) => info!(log, "waiting"; "reason" => waits_for),
        }
        if !self.ready {
            reporter.waits(if waits_for.is_empty() { "waiting for leaders and replicas" } else { waits_for });
        }
    }
}

/// Logs a cluster event. Peers appear with their name and their node ID, since a restarted peer may have a new ID under
/// the same name.
fn log_cluster_event(log: &Logger, local: &Node, event: &ClusterEvent) {
    let name = |node: &NodeId| local.name_of(*node);
    let about = |node: &NodeId| log.new(o!("peer" => name(node), "peer_id" => node.short()));
    match event {
        ClusterEvent::Alive { info } => info!(about(&info.node), "peer is alive"; "addr" => %info.addr),
        ClusterEvent::Suspect { node } => warn!(about(node), "peer is not responding"),
        ClusterEvent::Restore { node } => info!(about(node), "peer is responding again"),
        ClusterEvent::Dead { node } => warn!(about(node), "peer declared dead"),
        ClusterEvent::Left { node } => info!(about(node), "peer left the cluster"),
        ClusterEvent::Decided { node, state } => info!(about(node), "node state changed"; "state" => ?state),
        ClusterEvent::Leader { group, leader } => {
            debug!(log, "leader changed"; "group" => group.0, "leader" => leader.map(|ballot| name(&ballot.node)));
        }
        ClusterEvent::View { group, view } => {
            info!(log, "entered a new view"; "group" => group.0, "view" => view.0)
        }
        ClusterEvent::Coordinator { leader } => {
            info!(log, "coordinator elected"; "coordinator" => name(&leader.node))
        }
        ClusterEvent::Map { epoch } => debug!(log, "partition map updated"; "epoch" => epoch.0),
        ClusterEvent::Conflict(what) => warn!(log, "conflict detected"; "what" => what),
        ClusterEvent::Planned { plan, group, purpose, replicas } => {
            let replicas: Vec<String> = replicas.iter().map(name).collect();
            info!(log, "plan started"; "plan" => plan.0, "group" => group.0, "purpose" => ?purpose,
                "replicas" => replicas.join(" "));
        }
        ClusterEvent::Done { plan, group } => {
            info!(log, "plan completed"; "plan" => plan.0, "group" => group.0)
        }
        ClusterEvent::Aborted { plan, group } => {
            info!(log, "plan aborted"; "plan" => plan.0, "group" => group.0)
        }
        _ => unlisted_variant(),
    }
}
