//! Keeps a change of leaders from setting the partition's clock back.
//!
//! A new leader continues from the last time stamp, and must add its age. The time since applying the entry would omit the wait
//! for its decision, and all the time before a late replica received it. So a replica counts from when the stamp entered its
//! log, and tells that age to a candidate, to each follower that it brings up to date, and on each new link. Each such age is a
//! lower bound, so the highest is safe. A failover then loses only the time that two messages take.

use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, NodeId};
use haystack_wire::level::Feature;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::EntryKind;
use haystack_wire::message::data::unstamp;
use haystack_wire::sorted::SortedMap;

use super::{micros, offset_of};
use crate::group::replica::Replica;
use crate::group::{Group, Out, Sink};
use crate::mutation::{mutate, mutated};

/// A time stamp, and the least [offset](super::Clock::offset) that follows from its age.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    stamp: u64,
    offset: i64,
}

/// The last time stamp in this replica's log, and in those of its peers.
#[derive(Debug, Default)]
pub(super) struct Sightings {
    own: Option<Sighting>,
    told: SortedMap<NodeId, Sighting>,
}

impl Sightings {
    pub(super) const fn note_own(&mut self, stamp: u64, now: Instant) {
        self.own = Some(Sighting { stamp, offset: offset_of(stamp, now) });
    }

    #[inline]
    pub(super) fn offset_by(&self, stamp: u64) -> Option<i64> {
        self.own.iter().chain(self.told.values()).filter(|it| it.stamp == stamp).map(|it| it.offset).max()
    }
}

/// The last time stamp among the entries from `first` on.
#[inline]
fn last_stamp(replica: &Replica, first: LogIndex) -> Option<u64> {
    let entries =
        (first.0..replica.broadcast.len().0).rev().map_while(|at| replica.broadcast.entry(LogIndex(at)));
    entries.filter(|entry| entry.kind == EntryKind::Command).find_map(|entry| Some(unstamp(entry.body)?.0))
}

impl Group {
    /// Notes the arrival of the entries from `first` on.
    #[inline]
    pub(in crate::group) fn note_arrival(&mut self, now: Instant, first: LogIndex) {
        if let Some(stamp) = last_stamp(&self.replica, first) {
            self.clock.sightings.note_own(stamp, now);
        }
    }

    /// The message that tells the age of the last time stamp.
    #[cold]
    pub(in crate::group) fn stamp_age(&self, now: Instant) -> Option<PeerMessage> {
        let store = self.store().filter(|_| self.replica.level.has(Feature::ExactDeadlines))?;
        let stamp = last_stamp(&self.replica, self.replica.broadcast.applied()).unwrap_or(store.clock());
        let offset = self
            .clock
            .sightings
            .offset_by(stamp)
            .max((stamp == store.clock()).then_some(self.clock.offset))?;
        let age = micros(now).saturating_add_signed(offset).saturating_sub(stamp);
        (stamp > 0).then_some(PeerMessage::StampAge { group: self.id(), stamp, age })
    }

    /// Tells the age on a new link. The peer may have restarted with a complete log, which nobody synchronizes.
    pub(crate) fn tell_stamp_age(&self, now: Instant, to: NodeId, sink: &mut Sink) {
        mutate!(self.replica, StampAgeLostInRestart => return);
        if self.replica.peers().contains(&to)
            && let Some(message) = self.stamp_age(now)
        {
            sink.push_back(Out::Broadcast { to: [to].into_iter().collect(), message });
        }
    }

    /// Handles a [`PeerMessage::StampAge`].
    pub fn on_stamp_age(&mut self, now: Instant, from: NodeId, stamp: u64, age: u64) {
        mutate!(self.replica, StampAgedFromApply => return);
        let peers = self.replica.peers();
        self.clock.sightings.told.retain(|node, _| peers.contains(node));
        // A leader that serves must not advance its clock: the keys that it has written would expire early.
        if !peers.contains(&from) || self.replica.is_settled() {
            return;
        }
        let offset = offset_of(stamp + age, now);
        self.clock.sightings.told.insert(from, Sighting { stamp, offset });
        if self.store().is_some_and(|store| store.clock() == stamp) {
            self.clock.offset = self.clock.offset.max(offset);
        }
    }

    /// Continues the clock of the partition from which this one has just split off.
    pub fn inherit_clock(&mut self, parent: &Self) {
        if !mutated!(self.replica, SplitRestartsClock) {
            self.clock.inherit(&parent.clock);
        }
    }
}
