//! Keeps all replicas of a partition informed of the use of its cached keys (docs/internals/partitions.md#caches).
//!
//! A replica pushes the reads that it has served to the others. A replica that is new, has restarted or was cut
//! off pulls all that each of its peers knows, one page at a time. Any replica can therefore take over, whether or not
//! that was planned, and a node can compare the ages in all partitions that it stores.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::recency::RecencyMessage;
use haystack_wire::sorted::SortedMap;

use super::Worker;
use crate::group::{Group, Out};
use crate::mutation::{mutate, mutated};

/// Reads are collected for this long, so that they share a message.
const REPORT_DELAY: Duration = Duration::from_millis(20);
/// A pull is repeated after this time.
const PULL_TIMEOUT: Duration = Duration::from_millis(500);
/// How often unfinished pulls are reviewed.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// A replica that has not followed a leader for this long has probably missed reads. An election takes less.
const ABSENCE_MAX: Duration = Duration::from_secs(2);
/// The most unanswered pulls from one peer.
const PULLS_MAX: usize = 8;

/// A copy of what one peer knows about one partition.
#[derive(Debug)]
struct Pull {
    group: GroupId,
    cursor: u32,
    /// When the request is next sent.
    due: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Exchange {
    due: Option<Instant>,
    /// The unfinished pulls from each peer. The first [`PULLS_MAX`] are running.
    pulls: SortedMap<NodeId, VecDeque<Pull>>,
    /// The last tick at which each replica had a leader.
    led_at: SortedMap<GroupId, Instant>,
}

impl Exchange {
    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    fn schedule(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Sends the collected reads at once, because the node is about to stop.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.due = self.due.map(|_| now);
    }

    /// Dates a replica's latest entries and reads, and schedules the messages that it needs.
    pub(super) fn watch(&mut self, now: Instant, me: NodeId, group: &mut Group) {
        let Some(recency) = group.recency(now) else { return };
        if recency.has_unreported() {
            self.schedule(now + REPORT_DELAY);
        }
        if recency.begin_catch_up() {
            for peer in group.replicas().iter().filter(|node| **node != me) {
                let pulls = self.pulls.entry(*peer).or_default();
                pulls.retain(|pull| pull.group != group.id());
                pulls.push_back(Pull { group: group.id(), cursor: 0, due: now });
            }
            self.schedule(now);
        }
    }
}

impl Worker {
    /// Lets the replicas that are back from a network cut or a pause catch up again.
    pub(super) fn review_absences(&mut self, now: Instant) {
        if self.caches.rulebook.is_none() {
            return;
        }
        self.exchange.led_at.retain(|id, _| self.groups.contains_key(id));
        for group in self.groups.values_mut().filter(|group| group.leader().is_some()) {
            if self.exchange.led_at.insert(group.id(), now).is_some_and(|at| now >= at + ABSENCE_MAX)
                && let Some(recency) = group.recency(now)
            {
                recency.repeat_catch_up();
            }
        }
    }

    /// Sends the reports and pulls that are due, or returns false if none is. Nothing queues up for a silent peer.
    pub(in crate::node) fn handle_recency_timeout(
        &mut self,
        now: Instant,
        hears: impl Fn(NodeId) -> bool,
    ) -> bool {
        if self.exchange.due.take_if(|due| *due <= now).is_none() {
            return false;
        }
        self.report_reads(now, &hears);
        self.send_pulls(now, &hears);
        true
    }

    fn report_reads(&mut self, now: Instant, hears: &dyn Fn(NodeId) -> bool) {
        let mut reports: SortedMap<NodeId, Vec<_>> = SortedMap::new();
        for group in self.groups.values_mut() {
            let Some(recency) = group.recency(now).filter(|it| it.has_unreported()) else { continue };
            let reads = recency.take_unreported();
            mutate!(self.config, ReadsUnreported => continue);
            for peer in group.holders().filter(|node| *node != self.me && hears(*node)) {
                reports.entry(peer).or_default().push((group.id(), reads.clone()));
            }
        }
        self.outputs
            .extend(reports.into_iter().map(|(peer, reads)| output(peer, RecencyMessage::Served(reads))));
    }

    fn send_pulls(&mut self, now: Instant, hears: &dyn Fn(NodeId) -> bool) {
        for (peer, pulls) in self.exchange.pulls.iter_mut() {
            pulls.retain(|pull| {
                self.groups.get(&pull.group).is_some_and(|group| group.replicas().contains(peer))
            });
            for Pull { group, cursor, due } in pulls.iter_mut().take(PULLS_MAX).filter(|pull| pull.due <= now)
            {
                if hears(*peer) {
                    *due = now + PULL_TIMEOUT;
                    self.outputs
                        .push_back(output(*peer, RecencyMessage::Pull { group: *group, cursor: *cursor }));
                }
            }
        }
        self.exchange.pulls.retain(|_, pulls| !pulls.is_empty());
        if !self.exchange.pulls.is_empty() {
            self.exchange.schedule(now + POLL_PERIOD);
        }
    }

    pub(in crate::node) fn handle_recency(&mut self, now: Instant, from: NodeId, message: RecencyMessage) {
        match message {
            RecencyMessage::Served(partitions) => {
                for (group, reads) in partitions {
                    if let Some(recency) = self.groups.get_mut(&group).and_then(|group| group.recency(now)) {
                        recency.merge_reads(&reads);
                    }
                }
            }
            RecencyMessage::Pull { group, cursor } => {
                let recency = self.groups.get_mut(&group).and_then(|group| group.recency(now));
                let page =
                    recency.filter(|_| !mutated!(self.config, ReadsUnpulled)).map(|it| it.page(cursor));
                self.outputs.push_back(output(
                    from,
                    RecencyMessage::Page { group, cursor, page: page.unwrap_or_default() },
                ));
            }
            RecencyMessage::Page { group, cursor, page } => {
                if let Some(recency) = self.groups.get_mut(&group).and_then(|group| group.recency(now)) {
                    recency.merge_page(&page);
                }
                let Some(pulls) = self.exchange.pulls.get_mut(&from) else { return };
                let Some(at) = pulls.iter().position(|pull| pull.group == group && pull.cursor == cursor)
                else {
                    return;
                };
                pulls.remove(at);
                // The first page dates all writes, so the partitions take turns.
                pulls.extend(page.next.map(|cursor| Pull { group, cursor, due: now }));
                self.exchange.schedule(now);
            }
        }
    }
}

fn output(to: NodeId, message: RecencyMessage) -> Out {
    Out::Bulk { to, message: PeerMessage::Recency(Box::new(message)) }
}
