//! Keeps the main site of a two-site cluster from serving after a restart, until it knows whether the other site was
//! promoted in the meantime (docs/operations/sites.md#two-sites).
//!
//! An operator may force a recovery only while all unreachable daemons are stopped. A daemon that has kept running therefore
//! knows of every recovery, whereas one that has restarted is *in doubt*. Its doubt ends when a member without doubt has told
//! it the newest histories, or when every member of the second site has.
//!
//! A node of the main site sends no consensus messages while it is in doubt, so its old replicas can form no majority. A node
//! of the second site is never held, but its answer counts for itself alone until its own doubt ends.

use std::collections::BTreeSet;

use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::directory::{NodeInfo, NodeState, PartitionMap};
use haystack_wire::message::sites::{Recoveries, SiteMessage};
use haystack_wire::message::view::ViewMessage;
use slog::{info, warn};

use super::Cluster;
use crate::mutation::mutated;
use crate::node::control::Context;

/// The state of a node that may have missed a promotion.
#[derive(Debug)]
pub(super) struct Doubt {
    is_at_main_site: bool,
    /// The other members of the second site that have not answered.
    unheard: BTreeSet<NodeId>,
}

impl Doubt {
    fn after_restart(me: NodeId, map: &PartitionMap, preferred: &[String]) -> Option<Self> {
        let main = main_zone(map, preferred)?;
        let others = members(map).filter(|info| info.zone != main && info.node != me);
        let unheard: BTreeSet<NodeId> = others.map(|info| info.node).collect();
        let is_at_main_site = map.record(me)?.info.zone == main;
        (!unheard.is_empty()).then_some(Self { is_at_main_site, unheard })
    }
}

fn members(map: &PartitionMap) -> impl Iterator<Item = &NodeInfo> {
    map.nodes.iter().filter(|record| record.state != NodeState::Gone).map(|record| &record.info)
}

fn groups(map: &PartitionMap) -> impl Iterator<Item = GroupId> {
    std::iter::once(GroupId::DIRECTORY).chain(map.partitions.iter().map(|part| part.group))
}

/// The main site, if the cluster has exactly two zones. It is the zone that holds a majority of every group, or else the
/// preferred zone, provided that the other has a replica to promote.
///
/// A site that has just been promoted holds all replicas. It is no main site, since it must restart without the lost one.
fn main_zone<'a>(map: &'a PartitionMap, preferred: &'a [String]) -> Option<&'a str> {
    let zones: BTreeSet<&str> = members(map).map(|info| info.zone.as_str()).collect();
    if zones.len() != 2 || zones.contains(&"") {
        return None;
    }
    let is_in = |zone: &str, node: &NodeId| map.record(*node).is_some_and(|record| record.info.zone == zone);
    let placements = || groups(map).filter_map(|group| map.replicas_of(group));
    let dominates = |zone: &&str| {
        placements().all(|nodes| 2 * nodes.iter().filter(|node| is_in(zone, node)).count() > nodes.len())
    };
    let first_preferred = preferred.iter().map(String::as_str).find(|zone| zones.contains(zone));
    let mut candidates = zones.iter().copied().filter(dominates).chain(first_preferred);
    candidates.find(|zone| placements().flatten().any(|node| !is_in(zone, node)))
}

impl Cluster {
    /// Decides from the stored map whether the node is in doubt. Must run before any datagram is sent or handled.
    pub(super) fn begin_doubt(&mut self, cx: &mut Context<'_>) {
        self.is_fresh_from_disk = true;
        if !mutated!(self.config, SiteResumesUnheard) {
            let preferred = &self.shared.config().extension.preferred_zones;
            self.doubt = self.map().and_then(|map| Doubt::after_restart(self.me(), map, preferred));
        }
        cx.worker.durability.set_awaits_site(self.awaits_site());
    }

    pub(super) fn end_doubt(&mut self, cx: &mut Context<'_>) {
        self.doubt = None;
        self.is_fresh_from_disk = false;
        cx.worker.durability.set_awaits_site(false);
    }

    /// Whether this node serves nothing, because the other site may have been promoted.
    pub(in crate::node) fn awaits_site(&self) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| doubt.is_at_main_site)
    }

    /// Asks the linked peers for the newest histories, while the node is in doubt.
    pub(super) fn ask_sites(&mut self, cx: &mut Context<'_>) {
        // Held nodes elect no leader, so a majority that has one includes none of them.
        self.is_fresh_from_disk = self.is_fresh_from_disk
            && !cx.worker.groups().any(|group| group.replicas().len() > 1 && group.leader().is_some());
        if self.doubt.is_some() {
            let peers = cx.transport.peers().map(|(_, node)| node);
            let peers = Vec::from_iter(peers.filter(|node| cx.transport.hears(cx.now, *node)));
            let question = SiteMessage::Ask { held: self.epoch() };
            cx.transport.send_control(cx.now, &peers, &PeerMessage::Site(Box::new(question)));
        }
    }

    pub(super) fn handle_site_message(&mut self, cx: &mut Context<'_>, from: NodeId, message: SiteMessage) {
        match message {
            SiteMessage::Ask { held } => {
                self.on_map_pull(cx, from, held);
                if let Some(recoveries) = self.recoveries(cx) {
                    let answer = PeerMessage::Site(Box::new(SiteMessage::Answer(recoveries)));
                    cx.transport.send_control(cx.now, &[from], &answer);
                }
            }
            SiteMessage::Answer(recoveries) => self.on_recoveries(cx, from, &recoveries),
        }
    }

    /// Ends the hold, because an administrator knows that the other site was not promoted. The node then has no doubt, and so
    /// releases the rest of its site.
    ///
    /// # Errors
    /// If the node is not held.
    pub(in crate::node) fn resume_site(&mut self, cx: &mut Context<'_>) -> Result<String, String> {
        if !self.awaits_site() {
            return Err("this daemon does not wait for another site".to_owned());
        }
        warn!(self.log, "resuming without word from the other site, as requested by an administrator");
        self.end_doubt(cx);
        Ok("resumes without the other site".to_owned())
    }

    /// Why the hold lasts, and how to end it.
    pub(super) fn site_waits_for(&self) -> Option<String> {
        let doubt = self.doubt.as_ref().filter(|doubt| doubt.is_at_main_site)?;
        let names = Vec::from_iter(doubt.unheard.iter().map(|node| self.name_of(*node)));
        Some(format!(
            "this node has restarted, and serves once it hears from a node of its site that has kept running, or from the \
             other site ({}). If that site is unreachable and certainly was not promoted, run `haystackctl recover \
             --not-promoted`",
            names.join(", ")
        ))
    }

    fn recoveries(&self, cx: &Context<'_>) -> Option<Recoveries> {
        let map = self.map()?;
        // The map records a recovery only some time after it has happened.
        let newest = groups(map).filter_map(|group| Some((group, cx.worker.newest_view(group)?.history)));
        Some(Recoveries {
            is_complete: self.doubt.is_none() && !self.is_fresh_from_disk,
            epoch: map.epoch,
            histories: newest.filter(|(_, history)| *history > HistoryId(0)).collect(),
        })
    }

    fn on_recoveries(&mut self, cx: &mut Context<'_>, from: NodeId, recoveries: &Recoveries) {
        // A daemon that was set up after the outage has no doubt either, but is in no map.
        if self.doubt.is_none() || matches!(self.state_of(from), None | Some(NodeState::Gone)) {
            return;
        }
        // The answer counts only once the replicas that it outdates are gone. They could otherwise elect a leader before the
        // news reaches them. The peer's map also retires those of splits that a recovery has undone.
        let mut is_current = self.epoch() >= recoveries.epoch;
        for &(group, history) in &recoveries.histories {
            if cx.worker.voter(group).is_some_and(|own| own.history() < history) {
                is_current = false;
                cx.transport.send_control(cx.now, &[from], &PeerMessage::View(ViewMessage::Ask { group }));
            }
        }
        let is_valid = is_current || mutated!(self.config, SiteResumesOutdated);
        let Some(doubt) = self.doubt.as_mut().filter(|_| is_valid) else { return };
        doubt.unheard.remove(&from);
        if recoveries.is_complete || doubt.unheard.is_empty() {
            info!(self.log, "this node has missed no promotion, or has adopted it"; "peer" => self.name_of(from));
            self.end_doubt(cx);
        }
    }
}
