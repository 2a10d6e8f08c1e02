//! Forced recovery: after the permanent loss of a majority, one replica continues alone in a new history.
//!
//! Only an administrator starts it. The replica treats its whole log as decided, which may be less or more than clients
//! saw acknowledged. The new history's log indexes are therefore far above any of the old one. Clients of the old
//! history are refused, and its surviving replicas retire when they learn of the new one.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::election::LEASE_MOST;
use haystack_wire::message::view::{Division, ViewMessage, ViewStart};
use haystack_wire::rng::Rng;

use super::{Group, Machine, Out, Sink};
use crate::directory::history;

/// The first view of a new history, with `me` as the only voter. `old` is the newest known view.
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

/// The initial map of a recovered directory. Its epoch exceeds that of any lost map.
pub fn recovered_map(mut map: PartitionMap, start: &ViewStart) -> PartitionMap {
    map.history = start.history;
    map.epoch.0 = map.epoch.0.max(history::first_of(start.history));
    map.directory.view = start.view;
    map.directory.replicas.clone_from(&start.replicas);
    map
}

impl Group {
    /// Refrains from leading for the maximum lease duration, because an isolated old leader may still serve reads under
    /// a lease.
    pub fn keep_still(&mut self, now: Instant) {
        self.broadcast.keep_still(now + Duration::from_millis(u64::from(LEASE_MOST)));
    }

    /// Continues alone in the view `next` with this replica's data. First performs the splits in `given`, which the map
    /// already has (highest slots first), and any split in the log. The caller collects the new groups with
    /// [`Self::take_half`].
    pub fn recover(&mut self, now: Instant, next: ViewStart, given: &[Division], sink: &mut Sink) {
        self.pump(now, sink);
        self.broadcast.decide_all(now);
        self.pump(now, sink);
        // A stop-sign in the log now counts as decided, like every other entry.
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
        // Release any snapshot that this replica was serving.
        self.pump(now, sink);
        let others = self.replicas().iter().copied().filter(|node| *node != self.me).collect();
        let message = ViewMessage::Begun { start: next.clone(), leader: Some(self.me) };
        sink.push_back(Out::View { to: others, message });
        self.take_part(now, next, Some(self.me), sink);
    }
}
