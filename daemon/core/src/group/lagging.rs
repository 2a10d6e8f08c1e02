//! Connects a group to the components that help lagging replicas: log retention and write pacing.

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::view::ViewMessage;
use haystack_wire::sorted::SortedMap;

use super::{Group, Machine, Sink};
use crate::broadcast::{Lag, Tails};
use crate::store::Limits;

impl Group {
    /// Sets the memory budgets for lagging peers, and the longest value.
    pub(crate) fn set_budgets(&mut self, tails: Tails, overlay: u64, value_limit: usize) {
        if let Machine::Data(store) = &mut self.replica.machine {
            store.set_limits(Limits { overlay, value: value_limit, ..*store.limits() });
            self.replica.broadcast.set_tails(tails);
        }
    }

    /// Sets the ranks of the holders that are outside the first preferred zone.
    pub(crate) fn set_zone_ranks(&mut self, ranks: SortedMap<NodeId, usize>) {
        self.pacer.ranks = ranks;
    }

    /// Whether this replica keeps entries and old values for a copy that has not stalled.
    pub(crate) fn is_copying(&self) -> bool {
        self.replica.broadcast.serves_copy() && !self.pacer.has_stalled()
    }

    /// Whether a write of `bytes` would restart a paced copy. If memory has reduced the transfer budget, one long write
    /// can exceed the reserve that pacing leaves.
    pub(crate) fn would_outrun_copy(&self, now: Instant, bytes: u64) -> bool {
        let log = &self.replica.broadcast;
        let budget = log.tails().transfer;
        let is_outrun = |lag: Lag| log.appended_bytes() - lag.position + bytes > budget / 8 * 7;
        self.write_rate.is_some()
            && budget < log.limits().tail_transfer
            && log.lags(now).filter(|lag| lag.needs_snapshot).any(is_outrun)
    }

    /// Does the periodic work for lagging peers and long reads. The node calls this a few times a second.
    pub(crate) fn handle_tick(&mut self, now: Instant, sink: &mut Sink) {
        self.review_lags(now, sink);
        self.replica.broadcast.share(self.transfer.serving.helps().map(|snapshot| snapshot.index));
        self.retention.handle_tick(now, &mut self.replica);
        if let Machine::Data(store) = &mut self.replica.machine {
            store.expire_pins();
        }
    }

    /// Updates the write rate, and the followers' knowledge of what they must retain.
    pub(super) fn review_lags(&mut self, now: Instant, sink: &mut Sink) {
        let log = &self.replica.broadcast;
        self.next_lag_review = log.appended_bytes() + log.tails().busy / 4;
        self.write_rate = self.pacer.review(now, &self.replica, &self.transfer);
        if self.leads() {
            self.retention.request(now, &self.replica, sink);
        }
    }

    /// Handles a peer's `Prepared`, `Retain` or `Saving`. They affect only timing, so a late message is harmless.
    pub(crate) fn on_progress(&mut self, now: Instant, peer: NodeId, message: &ViewMessage) {
        match *message {
            _ if !self.replica.takes_part(peer) => {}
            ViewMessage::Prepared { division, .. } => self.splitter.on_prepared(now, peer, division),
            ViewMessage::Retain { from, .. } => self.replica.broadcast.retain(now, from),
            ViewMessage::Saving { bytes, .. } => self.pacer.on_saving(now, peer, bytes),
            _ => {}
        }
    }

    /// The bytes of log per second that this leader may append, if a lagging peer or a backup imposes a limit.
    pub fn write_rate(&self) -> Option<u64> {
        let for_backups = self.backups.as_ref().and_then(|backups| backups.write_rate());
        self.write_rate.into_iter().chain(for_backups).min()
    }

    /// Whether this replica's snapshot work should run without pauses: writes are using up the budget of a snapshot that
    /// it serves, or received pieces are piling up.
    pub(crate) fn is_transfer_urgent(&self) -> bool {
        let log = &self.replica.broadcast;
        let served = self.store().filter(|store| store.frozen().is_some());
        self.transfer.is_backlogged()
            || served.is_some_and(|store| {
                store.overlays().snapshot_bytes().max(log.log_bytes()) > log.tails().transfer / 16
            })
    }
}
