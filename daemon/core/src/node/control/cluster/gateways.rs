//! Exchanges reports on the Redis ports with all linked peers, from which follows the Sentinel [`Primary`].

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::gateways::GatewayReport;
use haystack_wire::message::health::Fitness;
use haystack_wire::message::membership::{MemberState, RESP_SENTINEL_TAG};
use haystack_wire::message::roles::Suitability;

use super::checkups::Checkups;
use super::membership::Membership;
use crate::group::Group;
use crate::membership::primary::Primary;
use crate::membership::terms::Acceptance;
use crate::node::control::Context;

/// The shortest time between two periodic reviews. They share the node's other timers.
const REVIEW_PAUSE: Duration = Duration::from_millis(50);
/// How often the report is repeated to a peer that gets it as a datagram.
const REPEAT_PAUSE: Duration = Duration::from_millis(200);
/// A datagram may arrive after a newer report, so all peers get the report again this long after the last datagram.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Gateways {
    me: NodeId,
    pub(super) primary: Primary,
    /// Whether any member has a Sentinel port.
    pub(super) has_sentinels: bool,
    sent: BTreeMap<LinkId, GatewayReport>,
    next_review: Instant,
    next_repeat: Instant,
    confirm_at: Option<Instant>,
}

impl Gateways {
    pub(super) fn new(me: NodeId) -> Self {
        Self { me, primary: Primary::new(me), ..Self::default() }
    }

    pub(super) fn handle_link_down(&mut self, link: LinkId) {
        self.sent.remove(&link);
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_review <= now && !(self.primary.is_unused() && self.sent.is_empty())
    }

    /// Takes a peer's report, and returns whether it may change the named daemon.
    pub(super) fn handle_report(&mut self, from: NodeId, report: GatewayReport) -> bool {
        let is_urgent = report.choice > self.primary.own.choice || self.primary.named == Some(from);
        self.primary.handle_report(from, report);
        is_urgent
    }

    /// Changes what this node reports. The next review tells all peers.
    pub(super) const fn set_serving(&mut self, is_serving: bool, grace_ms: u32) {
        self.primary.is_offered = is_serving;
        self.primary.own.grace_ms = grace_ms;
        self.next_repeat = Instant::ZERO;
    }

    pub(super) fn review(&mut self, cx: &mut Context<'_>, membership: &Membership, checkups: &Checkups) {
        let fitness = |node| checkups.fitness_of(node);
        self.next_review = cx.now + REVIEW_PAUSE;
        let Primary { own, is_offered, .. } = &mut self.primary;
        let partitions = || cx.worker.groups().filter(|group| group.id() != GroupId::DIRECTORY);
        own.operations = if *is_offered { cx.worker.load.led_operations() } else { 0 };
        own.partitions =
            if *is_offered { partitions().filter(|group| group.leads()).count() as u32 } else { 0 };
        // Without a Sentinel port, no client would follow the primary to a better place, so it closes no connection for that.
        self.has_sentinels = membership.members().any(|member| member.meta.tag(RESP_SENTINEL_TAG).is_some());
        self.primary.lacks_replicas = self.has_sentinels && partitions().next().is_none();
        let suitability = |node| Suitability {
            fitness: fitness(node),
            rank: if self.has_sentinels { cx.worker.zone_rank(node) } else { 0 },
        };
        let silence = |node| {
            let Some(member) = membership.members().find(|member| member.node == node) else {
                return Some(Duration::MAX);
            };
            // Only its own link speaks for a dead member. Anything else from its address may come from a successor.
            if member.state > MemberState::Suspect && !cx.transport.hears(cx.now, node) {
                return Some(Duration::MAX);
            }
            cx.transport.silence(cx.now, node, member.addr)
        };
        self.primary.review(
            cx.now,
            cx.worker.group(GroupId::DIRECTORY).is_some_and(Group::leads),
            silence,
            suitability,
            |node| Acceptance::of(checkups.findings_of(cx.now, node)),
        );
        self.send_reports(cx, |node| fitness(node) == Fitness::Impaired);
    }

    fn send_reports(&mut self, cx: &mut Context<'_>, is_impaired: impl Fn(NodeId) -> bool) {
        if self.confirm_at.take_if(|at| *at <= cx.now).is_some() {
            self.sent.clear();
        }
        let report = self.primary.own;
        let message = PeerMessage::Gateway(report);
        // On an impaired node's links, a reliable message may wait behind entries that never arrive.
        let is_doubtful =
            |node| report != GatewayReport::default() && (is_impaired(self.me) || is_impaired(node));
        let lacks_report = |(link, node): &(LinkId, NodeId)| {
            self.sent.get(link).copied().unwrap_or_default() != report || is_doubtful(*node)
        };
        let may_repeat = self.next_repeat <= cx.now;
        for (link, node) in cx.transport.peers().filter(lacks_report).collect::<Vec<_>>() {
            if !is_doubtful(node) && cx.transport.send_if_heard(cx.now, link, &message) {
                self.sent.insert(link, report);
            } else if may_repeat {
                // The peer may still hear this node, and would go on believing its last report. A reliable message
                // could wait for acknowledgements that never arrive. One follows as soon as the peer is heard again.
                cx.transport.send_keepalive(cx.now, node, &message);
                self.sent.remove(&link);
                self.next_repeat = cx.now + REPEAT_PAUSE;
                self.confirm_at = Some(cx.now + CONFIRMATION_DELAY);
            }
        }
    }
}
