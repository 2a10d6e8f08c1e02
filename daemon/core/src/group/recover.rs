//! What an administrator does when a majority is lost for good: one replica goes on alone, in another history.
//!
//! Nothing of this ever happens by itself. The replica takes all that it has for decided, which may be less than what
//! clients were told, or more. So it begins a new history: its positions are far above all that the old one can have
//! reached, clients of the old one are told that it is over, and whoever still lives in the old one leaves it when it
//! hears of the new one, with everything that it has.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::election::LEASE_MOST;
use haystack_wire::message::view::{Division, ViewMessage, ViewStart};
use haystack_wire::rng::Rng;

use super::{Group, Machine, Out, Sink};
use crate::directory::history;

/// The view in which a process goes on alone after `old`, the newest one that is known.
pub fn alone_after(old: ViewStart, me: NodeId, rng: &mut Rng) -> ViewStart {
    alone_in(history::next(old.history, rng), old, me, rng)
}

/// Like [`alone_after`], in a given history.
pub fn alone_in(history: HistoryId, old: ViewStart, me: NodeId, rng: &mut Rng) -> ViewStart {
    ViewStart {
        history,
        view: history::next_view(old.view, rng),
        replicas: vec![me],
        start: LogIndex(history::first_of(history)),
        chain: rng.u64(),
        ..old
    }
}

/// The map as a recovered directory begins with it: of a later version than any that was lost.
pub fn recovered_map(mut map: PartitionMap, start: &ViewStart) -> PartitionMap {
    map.history = start.history;
    map.epoch.0 = map.epoch.0.max(history::first_of(start.history));
    map.directory.view = start.view;
    map.directory.replicas.clone_from(&start.replicas);
    map
}

impl Group {
    /// Does not lead before the longest lease is over: a leader that is cut off may read by what was lent to it before the
    /// majority was lost.
    pub fn keep_still(&mut self, now: Instant) {
        self.broadcast.keep_still(now + Duration::from_millis(u64::from(LEASE_MOST)));
    }

    /// Goes on alone in the view `next` with what this replica has. Slots that it was to give away, or that by the map
    /// others have since, go to their groups: `given` names these, the last slots first. The caller
    /// [takes](Self::take_half) them.
    pub fn recover(&mut self, now: Instant, next: ViewStart, given: &[Division], sink: &mut Sink) {
        self.pump(now, sink);
        self.broadcast.decide_all(now);
        self.pump(now, sink);
        // The end of this view may be written, and is taken for decided like all else.
        let sign = self.stop_sign().and_then(|(_, sign)| sign.division);
        let end = self.broadcast.len();
        for Division { at, new } in given.iter().copied().chain(sign) {
            let Machine::Data(store) = &mut self.machine else { break };
            self.transfer.free_later(store.end_backups_for_split(at, new));
            let Some(half) = store.divide(end, at, new) else { continue };
            let replicas = self.replicas().to_vec();
            let slots = Some(half.slots());
            let start = ViewStart { group: new, view: ViewId(0), replicas, slots, ..self.began.clone() };
            self.halves.push_back((start, half));
        }
        let next = ViewStart { start: next.start.max(end + 1), slots: self.slots(), ..next };
        self.broadcast.leap(next.start, next.chain);
        self.keep_still(now);
        // It may have given its state to somebody, and says that this is over.
        self.pump(now, sink);
        let others = self.replicas().iter().copied().filter(|node| *node != self.me).collect();
        let message = ViewMessage::Begun { start: next.clone(), leader: Some(self.me) };
        sink.push_back(Out::View { to: others, message });
        self.take_part(now, next, Some(self.me), sink);
    }
}
