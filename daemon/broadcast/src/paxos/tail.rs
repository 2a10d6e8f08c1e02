//! Log compaction. A replica keeps a *tail* of applied entries, from which lagging peers catch up without a snapshot.

use haystack_wire::Instant;
use haystack_wire::ids::{LogIndex, NodeId};

use super::leader::Peer;
use super::stream::Flow;
use super::{Broadcast, Limits, Part};

/// The weights of applied entries that one replica keeps. They exceed the [`Limits`] in a large partition, and are lower
/// when memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tails {
    /// Replaces [`Limits::tail_min`] while the group takes writes.
    pub busy: u64,
    /// Replaces [`Limits::tail_lagging`].
    pub lagging: u64,
    /// Replaces [`Limits::tail_transfer`].
    pub transfer: u64,
}

impl Tails {
    /// The tails of a small partition.
    pub const fn unscaled(limits: &Limits) -> Self {
        Self { busy: limits.tail_min, lagging: limits.tail_lagging, transfer: limits.tail_transfer }
    }
}

/// How far a follower or learner is behind its leader.
#[derive(Clone, Copy, Debug)]
pub struct Lag {
    /// The peer.
    pub node: NodeId,
    /// False for a learner.
    pub is_voter: bool,
    /// Whether the peer must first install the snapshot at `from`.
    pub needs_snapshot: bool,
    /// The first entry that the peer still needs.
    pub from: LogIndex,
    /// The value that [`Broadcast::appended_bytes`] had when the log ended at `from`.
    pub position: u64,
    /// The weight of the decided entries that the peer lacks.
    pub bytes: u64,
}

impl Broadcast {
    /// The configured bounds.
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// How much of the applied log is kept for lagging peers.
    pub const fn tails(&self) -> Tails {
        self.tails
    }

    /// Changes how much of the applied log is kept, from the next applied entry on.
    pub const fn set_tails(&mut self, tails: Tails) {
        self.tails = tails;
    }

    /// Enforces the tails at once. Between two leaders, nobody knows which entries the peers need, so this is only for a
    /// lack of memory.
    pub fn cut_tail(&mut self) {
        self.compact(self.tails.busy);
    }

    /// Whether the log is kept for a copy, and therefore bounded by [`Tails::transfer`].
    pub fn serves_copy(&self) -> bool {
        let peers = if let Part::Leader(leader) = &self.part { &leader.peers[..] } else { &[] };
        let is_copying = |peer: &Peer| {
            self.clock.saturating_since(peer.heard) <= self.limits.timeout
                && matches!(&peer.flow, Flow::Open(stream) if stream.on_snapshot() || peer.copies.is_some())
        };
        self.snapshots.hold().is_some() || peers.iter().any(is_copying)
    }

    /// Whether the partition is large enough to have longer tails than the [`Limits`] give.
    pub const fn has_long_tails(&self) -> bool {
        self.tails.busy > self.limits.tail_min
    }

    /// Keeps the entries from `from` on for a lagging voter, which would need them if the leader failed. The request
    /// expires after [`Limits::timeout`].
    pub fn retain(&mut self, now: Instant, from: Option<LogIndex>) {
        self.retained = from.map(|from| (from, now + self.limits.timeout));
    }

    /// The cumulative weight of the log. Only differences are meaningful.
    pub fn appended_bytes(&self) -> u64 {
        self.log.end_weight()
    }

    /// The lags of the peers that this leader has heard recently and can still serve from its log.
    pub fn lags(&self, now: Instant) -> impl Iterator<Item = Lag> {
        let peers = if let Part::Leader(leader) = &self.part { &leader.peers[..] } else { &[] };
        peers.iter().enumerate().filter_map(move |(at, peer)| {
            let Flow::Open(stream) = &peer.flow else { return None };
            let from = stream.snapshot().map_or(stream.confirmed, |snapshot| snapshot.index);
            (from >= self.log.start() && now.saturating_since(peer.heard) <= self.limits.timeout).then(|| {
                Lag {
                    node: self.peers[at],
                    is_voter: at < self.voters,
                    needs_snapshot: stream.on_snapshot(),
                    from,
                    position: self.log.weight_below(from),
                    bytes: self.log.weight_between(from, self.decided),
                }
            })
        })
    }

    /// Shrinks an idle group's tail to [`Limits::tail_min`], except for the entries that a peer still needs.
    pub fn shrink_tail(&mut self, now: Instant) {
        self.clock = self.clock.max(now);
        self.compact(self.limits.tail_min.min(self.tails.busy));
    }

    /// Drops the applied entries that no peer needs, except for the newest `least` bytes.
    pub(super) fn compact(&mut self, least: u64) {
        // Compact in batches, since reading the oldest entry is a cache miss.
        if self.log_bytes() < least.saturating_add(self.limits.tail_min / 16) {
            return;
        }
        let now = self.clock;
        let start = self.log.start();
        let mut hold = self.applied;
        let mut most = least;
        let mut keep = |from: LogIndex, bytes: u64| {
            hold = hold.min(from);
            most = most.max(bytes);
        };
        if let Some(from) = self.snapshots.hold() {
            keep(from, self.tails.transfer);
        }
        if let Some((from, _)) = self.retained.filter(|(_, until)| now < *until) {
            keep(from, self.tails.lagging);
        }
        if let Part::Leader(leader) = &self.part {
            for (at, peer) in leader.peers.iter().enumerate() {
                let is_voter = at < self.voters;
                match &peer.flow {
                    _ if now.saturating_since(peer.heard) > self.limits.timeout => {}
                    Flow::Open(stream) if stream.on_snapshot() || peer.copies.is_some() => {
                        keep(stream.confirmed, self.tails.transfer);
                    }
                    Flow::Open(stream) => keep(stream.confirmed, self.tails.lagging),
                    // The voter's position is unknown. It may still be preparing the split that began this view.
                    Flow::Unpromised if is_voter && self.has_long_tails() => keep(start, self.tails.lagging),
                    Flow::Unpromised | Flow::Waiting => {}
                }
                // A durable voter restarts with its log intact. Retain the entries that it has not acknowledged, so
                // that it needs no snapshot.
                if let Some(durability) =
                    self.durability.as_ref().filter(|_| is_voter && self.peers[at].is_durable())
                {
                    keep(peer.acked.unwrap_or_default(), durability.retention);
                }
            }
        }
        let end = self.log.weight_below(self.applied);
        // After a change of leader or view, a peer may resume from its decided index, which trails the entries that it
        // has acknowledged. A long tail therefore counts back from the first entry that is held.
        let tail_end = if self.has_long_tails() { self.log.weight_below(hold) } else { end };
        // The write-ahead log takes its entries from this log, so those that it has not taken yet must stay.
        let unlogged = self.durability.as_ref().map_or(self.applied, |durability| durability.unlogged);
        // Keep the stop-sign, so that a snapshot's receiver learns that the view has ended.
        let most_index = self.freezable().min(unlogged);
        // The size limit overrides the peers' needs. That is safe, since a snapshot can replace any applied entries.
        self.log.compact_while(|index, weights| {
            index < most_index
                && (index < hold && tail_end - weights.end >= least || end - weights.start > most)
        });
        self.counters.compacted += self.log.start() - start;
    }
}
