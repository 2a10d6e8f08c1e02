//! Drives [`Vetting`]: sends and answers inquiries, and withholds unvetted addresses from links, gossip and clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use haystack_wire::ids::{LinkEnd, NodeId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::copies::{Inquiry, Reference};
use haystack_wire::message::directory::{NodeInfo, NodeState, PartitionMap};
use haystack_wire::message::maintenance::SyncMark;
use haystack_wire::message::membership::Gossip;
use haystack_wire::storage::{BOOTS_MAX, Revocation};
use slog::warn;

use super::Cluster;
use crate::membership::vetting::{Evidence, Finding, Situation, Source, Verdict, Vetting};
use crate::mutation::mutated;
use crate::node::control::Context;
use crate::storage::Journal;

impl Cluster {
    /// Starts vetting by comparing the configured addresses with those in the state directory. Must run before any
    /// datagram is sent or handled.
    pub(super) fn begin_vetting(&mut self, cx: &mut Context<'_>) {
        if self.id().is_none() || mutated!(self.config, CopyUnvetted) {
            return;
        }
        let me = self.me();
        let own_addr = self.config.advertise;
        let map = cx.worker.journal().and_then(|journal| journal.metadata().map.as_ref());
        let records = || map.iter().flat_map(|map| &map.nodes).filter(|record| record.info.is_located());
        let founders = self.bootstrap.bootstrap_proposal().map_or(&[][..], |list| &list.founders);
        let known = founders.iter().chain(records().map(|record| &record.info)).map(|info| info.addr);
        let known: BTreeSet<SocketAddr> = known.chain(self.bootstrap.members().iter().copied()).collect();
        // A changed configuration can be detected only if it names other nodes. The sole initial member of a cluster
        // may never have had any configured.
        let is_comparable = self.configured().any(|addr| addr != own_addr)
            || !self.config.founders.is_empty() && founders.len() > 1
            // Without a stored map the node sends no inquiries, so this check is its only protection. Unresolved host
            // names then count as other nodes too.
            || map.is_none() && (self.config.founder_names.len() > 1 || !self.config.unresolved_seeds.is_empty());
        let is_restored = cx.worker.journal().is_some_and(Journal::is_restored);
        self.claim_token = cx.worker.journal().and_then(Journal::claim_token).map(str::to_owned);
        let witnesses = records().filter(|record| {
            is_restored
                && record.info.node != me
                && !matches!(record.state, NodeState::Down | NodeState::Gone)
        });
        let situation = Situation {
            resumes: map.is_some(),
            moved_from: records()
                .find(|record| record.info.node == me)
                .map(|own| own.info.addr)
                .filter(|addr| *addr != own_addr),
            is_reconfigured: is_comparable
                && !self.configured().chain([own_addr]).any(|addr| known.contains(&addr)),
            witnesses: witnesses.map(|record| (record.info.node, record.info.addr)).collect(),
        };
        self.vetting = Vetting::new(me, situation, self.local.boot.0 as u32, cx.now);
        self.update_targets();
    }

    pub(super) fn send_inquiries(&mut self, cx: &mut Context<'_>) {
        for (to, inquiry) in self.vetting.handle_timeout(cx.now) {
            cx.transport.send_inquiry(to, inquiry);
        }
        self.apply_vetting(cx);
    }

    /// Handles gossip that arrives outside any link.
    pub(in crate::node) fn handle_bare_gossip(
        &mut self,
        cx: &mut Context<'_>,
        from: SocketAddr,
        sender: LinkEnd,
        gossip: Gossip,
    ) {
        let inquiry = Inquiry::from_gossip(&gossip);
        self.vetting.locate_witness(inquiry.map_or(sender.node, |inquiry| inquiry.node), from);
        if let Some(inquiry) = inquiry {
            return self.answer_inquiry(cx, from, LinkEnd { node: inquiry.node, ..sender }, inquiry.token);
        }
        let is_duplicate = cx.transport.endpoint().duplicate_of(cx.now, from, sender).is_some();
        // Ignore gossip while vetting holds the node, as well as delayed datagrams from an earlier boot of this node.
        if self.vetting.is_held() || sender.node == self.me() && sender.boot < self.local.boot {
            return;
        }
        // A process whose link was replaced by a later boot cannot reconnect until it has a higher boot number.
        if let Some(path) = cx.transport.path_to(gossip.from).filter(|path| path.addr != from)
            && let Some(swim) = self.membership.swim()
        {
            swim.notify_displaced(from, &gossip, path.end.boot);
        }
        if !is_duplicate {
            self.handle_gossip(cx.now, from, gossip);
        }
    }

    pub(in crate::node) fn handle_reference(
        &mut self,
        cx: &mut Context<'_>,
        peer: NodeId,
        reference: &Reference,
    ) {
        let (Some(inquiry), Some(journal)) = (self.vetting.resolve(reference.token), cx.worker.journal())
        else {
            return;
        };
        let Reference { cluster, addr, ref boots, is_held, known_at, witnessed, duplicate, .. } = *reference;
        let lacks_boot = |boot| !boots.contains(&boot) && (boots.len() < BOOTS_MAX || boots[0] < boot);
        let finding = if cluster != self.id() {
            Finding::Unknown
        } else if peer == self.me() {
            Finding::SameId
        } else if let Some(at) = duplicate {
            Finding::Duplicate(at)
        } else if witnessed.is_some_and(|mark| !journal.covers(mark)) {
            known_at
                .filter(|at| *at != self.config.advertise)
                .map_or(Finding::RolledBack, Finding::ContinuedAt)
        } else if is_held {
            Finding::Held
        } else if self.profiles.mark_of(peer).is_some_and(|mark| lacks_boot(mark.boot))
            && self.addr_of(peer).is_some_and(|known| known != addr)
        {
            Finding::OutdatedPeer
        } else if known_at.is_some() {
            Finding::Confirmed
        } else {
            Finding::Unknown
        };
        self.on_finding(cx, inquiry, peer, finding);
    }

    /// Stops this node if its disk lacks writes that a peer saw it sync. Vetting may have missed that peer, because it
    /// was down.
    pub(super) fn check_witness(&self, cx: &mut Context<'_>, mark: SyncMark) {
        if let Some(journal) = cx.worker.journal_mut().filter(|journal| !journal.covers(mark)) {
            match self.vetting.situation().moved_from {
                Some(original) => journal.mark_as_copy(Evidence::Outdated(original)),
                None => journal.revoke(Revocation::RolledBack),
            }
        }
    }

    /// The map to send to clients, without addresses that could lead them from a copy of the cluster to the original.
    pub(in crate::node) fn map_for_clients(&self) -> Option<PartitionMap> {
        let mut map = self.map().filter(|_| !self.vetting.is_held())?.clone();
        for NodeInfo { node, addr, .. } in map.nodes.iter_mut().map(|record| &mut record.info) {
            let is_unvetted = self.vetting.situation().moved_from.is_some() && self.vetting.withholds(*addr);
            if is_unvetted || self.is_concealed(*addr) {
                *addr = self.membership.member_or_me(*node).map_or(NodeInfo::UNLOCATED, |it| it.addr);
            }
        }
        Some(map)
    }

    /// Whether an address must be hidden from clients because it probably belongs to another copy of the cluster.
    pub(in crate::node) fn is_concealed(&self, addr: SocketAddr) -> bool {
        self.vetting.is_blocked(addr) || self.vetting.is_apart() && self.vetting.withholds(addr)
    }

    /// Why vetting keeps this node from its cluster.
    pub(super) fn vetting_waits_for(&self) -> Option<String> {
        let witnesses = &self.vetting.situation().witnesses;
        if !witnesses.is_empty() {
            let names: Vec<String> = witnesses.keys().map(|node| self.name_of(*node)).collect();
            Some(format!(
                "the files in the state directory were restored from a copy, so this node waits for {} to confirm that \
                 they are current. If those nodes are lost, {}see `haystackd storage claim --help`",
                names.join(", "),
                self.claim_token.as_ref().map_or_else(String::new, |token| format!(
                    "restart with `storage_moved = [\"{token}\"]`, or "
                ))
            ))
        } else if self.vetting.is_held() {
            Some("checking that no other daemon runs on a copy of this state directory".to_owned())
        } else {
            let is_alone = self.map().is_none_or(|map| map.nodes.len() > 1 && !self.vetting.has_linked());
            (self.vetting.is_apart() && is_alone && self.id().is_some()).then(|| {
                "`founders` and `seeds` name no former member, so this node may be a copy and contacts only them. If it \
                 has moved, add a running member to `seeds`. If it is a copy, see `storage_fork` or `haystackd storage \
                 fork --help`"
                    .to_owned()
            })
        }
    }

    /// Tells vetting which addresses the node knows.
    pub(super) fn update_targets(&mut self) {
        if !self.vetting.is_active() {
            return;
        }
        let remembered = self.bootstrap.members().iter().map(|addr| (*addr, Source::Remembered));
        let records = self.map.iter().flat_map(|map| &map.nodes);
        let mapped = records.filter(|record| record.info.is_located() && record.state != NodeState::Gone);
        // Later sources override earlier ones.
        let mut targets: BTreeMap<SocketAddr, Source> = remembered.collect();
        targets.extend(mapped.map(|record| (record.info.addr, Source::Mapped)));
        targets.extend(self.vetting.situation().witnesses.values().map(|addr| (*addr, Source::Mapped)));
        targets.extend(self.configured().map(|addr| (addr, Source::Configured)));
        targets.remove(&self.config.advertise);
        self.vetting.set_targets(targets);
        self.membership.members().for_each(|member| self.vetting.trust(member.addr));
    }

    /// Removes the addresses that the node must not contact.
    pub(super) fn retain_vetted(&self, addrs: &mut BTreeSet<SocketAddr>) {
        let is_held = self.vetting.is_held();
        addrs.retain(|addr| !is_held && !self.vetting.withholds(*addr));
    }

    pub(super) fn apply_vetting(&mut self, cx: &mut Context<'_>) {
        let is_held = self.vetting.is_held();
        cx.transport.set_accepts_peers(!is_held);
        cx.worker.durability.set_held(is_held);
        if let Some(journal) = cx.worker.journal_mut().filter(|_| !is_held) {
            journal.confirm_files();
        }
        self.update_links(cx);
    }

    fn answer_inquiry(&mut self, cx: &mut Context<'_>, from: SocketAddr, inquirer: LinkEnd, token: u64) {
        if inquirer == self.local {
            // This node has received its own inquiry, so the target address is one of its own and needs no vetting.
            return self.vetting.resolve(token).into_iter().for_each(|(addr, _)| self.vetting.trust(addr));
        }
        let reference = Reference {
            token,
            cluster: self.id(),
            addr: self.config.advertise,
            boots: cx.worker.journal().map(Journal::boots).unwrap_or_default(),
            is_held: self.vetting.is_held(),
            known_at: self.addr_of(inquirer.node),
            witnessed: self.profiles.mark_of(inquirer.node),
            duplicate: cx.transport.endpoint().duplicate_of(cx.now, from, inquirer),
        };
        cx.transport.send_gossip(from, None, &PeerMessage::Reference(Box::new(reference)));
    }

    fn on_finding(
        &mut self,
        cx: &mut Context<'_>,
        (addr, round): (SocketAddr, u32),
        peer: NodeId,
        finding: Finding,
    ) {
        let member = self.state_of(peer).map(|_| peer);
        match (self.vetting.handle_answer(addr, round, member, finding), cx.worker.journal_mut()) {
            (Some(Verdict::Copy(evidence)), Some(journal)) => journal.mark_as_copy(evidence),
            (Some(Verdict::RolledBack), Some(journal)) => journal.revoke(Revocation::RolledBack),
            (Some(Verdict::Diverged), _) => {
                warn!(self.log, "ignoring a daemon that belongs to another copy of this cluster; stop it, or separate the copy \
                                 with `haystackd storage fork`"; "addr" => %addr);
            }
            _ => {}
        }
        self.apply_vetting(cx);
    }

    pub(super) fn configured(&self) -> impl Iterator<Item = SocketAddr> {
        self.config.founders.iter().chain(&self.config.seeds).copied()
    }

    /// A node's latest known address.
    fn addr_of(&self, node: NodeId) -> Option<SocketAddr> {
        let mapped = || self.map()?.record(node).map(|record| &record.info).filter(|info| info.is_located());
        self.membership.member_or_me(node).map(|member| member.addr).or_else(|| Some(mapped()?.addr))
    }
}
