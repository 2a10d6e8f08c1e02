//! A clean stop: what this node leads is taken over by others first, and everybody learns that it ends.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::keys::Role;
use haystack_wire::message::PeerMessage;
use slog::warn;

use super::quorum_guard::{PeerState, QuorumGuard, REPAIR_WAIT_MAX, Verdict};
use super::timers::Source;
use super::{Event, Node, Outlook};
use crate::group::Group;

/// A stopping node waits so long for others to take its leadership over.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(2);
/// Who was asked to take over and has not after this time, or twice the longest round trip, is not waited for: another
/// replica is asked (judgement: some turns of a busy event loop).
const HAND_OVER_PATIENCE: Duration = Duration::from_millis(20);

/// How often a guarded shutdown checks whether it may proceed.
const GUARD_PERIOD: Duration = Duration::from_millis(20);

/// The progress of a shutdown.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shutdown {
    Running,
    /// The node serves as usual until the quorum guard releases it.
    Guarded {
        since: Instant,
        reported: bool,
    },
    HandingOver {
        since: Instant,
        attempts: usize,
    },
    Stopped,
}

impl Node {
    pub(super) fn begin_shutdown(&mut self, now: Instant) {
        self.shutdown = Shutdown::Guarded { since: now, reported: false };
        self.announce_shutdown(now, false);
        self.advance_shutdown(now);
    }

    pub(super) fn begin_hand_over(&mut self, now: Instant) {
        self.shutdown = Shutdown::HandingOver { since: now, attempts: 0 };
        self.events.push_back(Event::HandingOver);
        self.announce_shutdown(now, true);
        self.advance_shutdown(now);
    }

    /// The link's acknowledgement of this message also confirms that the peer is alive.
    fn announce_shutdown(&mut self, now: Instant, exiting: bool) {
        let bytes = self.outbox.encode(&PeerMessage::Stopping { exiting });
        for link in self.peer_links().collect::<Vec<_>>() {
            let _ = self.endpoint.send(now, link, Class::Membership, bytes.clone());
        }
    }

    pub(super) fn advance_shutdown(&mut self, now: Instant) {
        match self.shutdown {
            Shutdown::Guarded { since, reported } => match self.guard_verdict(now, since) {
                Verdict::Proceed => self.begin_hand_over(now),
                _ if now.saturating_since(since) >= REPAIR_WAIT_MAX => {
                    warn!(self.log, "repair did not finish in time; stopping anyway");
                    self.begin_hand_over(now);
                }
                verdict => {
                    if verdict == Verdict::AwaitRepair && !reported {
                        self.shutdown = Shutdown::Guarded { since, reported: true };
                        self.events.push_back(Event::AwaitingRepair);
                    }
                    self.timers.set(Source::Stop, Some(now + GUARD_PERIOD));
                }
            },
            Shutdown::HandingOver { since, attempts } => {
                self.shutdown = Shutdown::HandingOver { since, attempts: attempts + 1 };
                self.hand_over(now, attempts);
            }
            Shutdown::Running | Shutdown::Stopped => {}
        }
    }

    fn guard_verdict(&self, now: Instant, since: Instant) -> Verdict {
        let Some(map) = &self.map else { return Verdict::Proceed };
        let state = |node| {
            let link = self.endpoint.link_to(node)?;
            let confirmed = self.endpoint.remote(link)?.last_heard > since;
            self.links.get(&link)?.stopping.or(confirmed.then_some(PeerState::Running))
        };
        let recorded = map.nodes.iter().map(|record| record.info.node);
        let known = self.members().map(|member| member.node).chain(recorded);
        let live = known.filter(|node| *node != self.id() && self.is_live(now, *node));
        let peers = live.map(|node| (node, state(node).unwrap_or(PeerState::Unconfirmed))).collect();
        let guard = QuorumGuard { me: self.id(), map, peers, elapsed: now.saturating_since(since) };
        let voting = self.groups.values().filter(|group| group.votes());
        voting.map(|group| guard.verdict(group.id(), group.replicas())).max().unwrap_or(Verdict::Proceed)
    }

    /// Asks others to take over what this node leads: every time the next replica that answers, as one may be unable to.
    fn hand_over(&mut self, now: Instant, attempt: usize) {
        for (id, group) in &mut self.groups {
            group.hand_over(now, attempt, &mut self.sink);
            self.dirty.insert(*id);
        }
        let trips = self.peer_links().filter_map(|link| self.endpoint.remote(link)).map(|remote| remote.srtt);
        let patience = HAND_OVER_PATIENCE.max(2 * trips.max().unwrap_or_default());
        self.timers.set(Source::Stop, Some(now + patience.min(HAND_OVER_LIMIT)));
    }

    pub(super) fn check_stopped(&mut self, now: Instant) {
        let Shutdown::HandingOver { since, .. } = self.shutdown else { return };
        let leads = self.groups.values().any(|group| {
            group.replicas().len() > 1 && group.leader().is_some_and(|leader| leader.node == self.id())
        });
        if leads && now.saturating_since(since) < HAND_OVER_LIMIT {
            return;
        }
        self.shutdown = Shutdown::Stopped;
        self.timers.set(Source::Stop, None);
        // Leadership is handed over: from now on the others need not find out that nobody is here.
        if let Some(swim) = &mut self.swim {
            swim.leave(now);
        }
        self.settle(now);
        // And clients turn to others at once, instead of waiting for answers that will not come.
        let clients = self.links.iter().filter(|(_, remote)| remote.role != Role::Peer);
        for link in clients.map(|(link, _)| *link).collect::<Vec<_>>() {
            self.endpoint.close(now, link);
        }
        let outlook = |group: &Group| Outlook::of(group.replicas().len(), group.live());
        let groups = self.groups.iter().map(|(id, group)| (*id, outlook(group))).collect();
        self.events.push_back(Event::Stopped { groups });
    }
}
