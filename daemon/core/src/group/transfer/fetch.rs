//! The receiver of a snapshot: decides which parts to request from which source.
//!
//! Each source has a window (a limit on outstanding requests) that shrinks when its replies slow down. Nearby, idle
//! sources therefore send the most, and pieces do not queue up in front of other messages. An overdue part is also
//! requested from another source, and the first reply wins.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::snapshot::Part;
use haystack_wire::message::{PeerMessage, SnapshotId};

use super::super::machine::{Collected, Machine, Shape};
use super::super::{Out, Sink};
use super::frozen_id;
use crate::store::Remains;

/// Maximum number of parts that are requested, or received but not yet restored. Together they take up to 8 MiB, the
/// size of a socket's receive buffer, or 32 MiB in an urgent transfer.
pub(super) const IN_FLIGHT_MAX: usize = 64;
/// The number of parts that may be in flight however little memory is free.
const IN_FLIGHT_MIN: usize = 4;
/// The memory that a part in flight is charged: the size of a piece in an urgent transfer.
const PART_BYTES: u64 = 512 << 10;
/// Maximum outstanding requests per source.
const WINDOW_MAX: usize = 32;
/// After this many bytes, a source that answers within [`LATE`] keeps a window of at least [`LONG_WINDOW_MIN`]. A busy
/// source answers slowly whatever its window is, and a long transfer must not be outrun by writes.
const LONG_TRANSFER: u64 = 32 << 20;
const LONG_WINDOW_MIN: usize = 4;
/// The receiver restores without pauses while at least this many pieces wait.
const BACKLOG_MIN: usize = 4;
/// Every other source gets this many times as many requests as the source that offered the snapshot, which is usually
/// the busy leader.
const LEADER_WEIGHT: usize = 4;
/// The tolerance added when a source's response time is compared with its fastest one to resize its window. A tolerance
/// of 1 ms cut throughput by a third and did not improve client latency.
const SLACK: Duration = Duration::from_millis(3);
/// Initial delay before a request to the offering source is repeated; it doubles each time. Links are reliable, so this
/// only covers a crash or a discarded request.
const RETRY: Duration = Duration::from_secs(3);
/// Near the end of a transfer, parts outstanding for this long are also requested from idle sources. This is also the
/// interval between checks for overdue parts.
const LATE: Duration = Duration::from_millis(100);
/// How long a source is skipped after it was silent or lacked the snapshot.
const BACKOFF: Duration = Duration::from_secs(1);
/// The same for the offering source. It learns the progress only from requests, and takes a second without any for a stall.
const OFFERING_BACKOFF: Duration = Duration::from_millis(100);
/// The fetch fails after this long without any piece. One piece can take two seconds on a slow link.
const GIVE_UP: Duration = Duration::from_secs(10);

/// A replica that may have the snapshot.
#[derive(Clone, Copy, Debug)]
struct Source {
    node: NodeId,
    /// Maximum outstanding requests.
    window: usize,
    /// The shortest response time so far.
    best: Option<Duration>,
    /// The source is skipped until this time.
    skipped_until: Instant,
}

/// An outstanding request for a part.
#[derive(Debug)]
struct Asked {
    part: Part,
    /// The sources asked, with the time of each request.
    of: Vec<(NodeId, Instant)>,
    /// Retries sent to the offering source.
    tries: u32,
    again: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Under,
    Whole,
    /// The received data is invalid.
    Unusable,
}

/// A snapshot that is being fetched.
#[derive(Debug)]
pub(super) struct Fetch {
    group: GroupId,
    snapshot: SnapshotId,
    collected: Collected,
    /// The replica that offered the snapshot.
    source: NodeId,
    sources: Vec<Source>,
    /// Parts not yet requested, in order. Bounded by the snapshot's table of contents.
    waiting: VecDeque<Part>,
    asked: BTreeMap<u64, Asked>,
    next_mark: u64,
    in_flight_limit: usize,
    /// Received pieces waiting to be restored. The flag is true if more pieces of the same part follow.
    arrived: VecDeque<(Part, Bytes, bool)>,
    /// When the last piece arrived.
    heard: Instant,
    /// When to check for overdue requests.
    look: Instant,
    /// When the offering source last got a request, from which it learns the progress of the fetch.
    reported: Instant,
}

impl Fetch {
    pub(super) fn new(
        now: Instant,
        shape: &Shape,
        source: NodeId,
        others: &[NodeId],
        snapshot: SnapshotId,
    ) -> Self {
        let peer = |node| Source { node, window: 2, best: None, skipped_until: now };
        let mut fetch = Self {
            group: shape.group,
            snapshot,
            collected: Collected::new(shape, frozen_id(snapshot)),
            source,
            sources: others.iter().copied().map(peer).collect(),
            waiting: VecDeque::from([Part::Contents]),
            asked: BTreeMap::new(),
            next_mark: 0,
            in_flight_limit: IN_FLIGHT_MAX,
            arrived: VecDeque::new(),
            heard: now,
            look: now + LATE,
            reported: now,
        };
        fetch.set_source(source);
        fetch
    }

    pub(super) const fn snapshot(&self) -> SnapshotId {
        self.snapshot
    }

    /// Switches to another replica that offers the same snapshot.
    pub(super) fn set_source(&mut self, source: NodeId) {
        self.source = source;
        if !self.sources.iter().any(|peer| peer.node == source) {
            self.sources.push(Source { node: source, window: 2, best: None, skipped_until: self.heard });
        }
    }

    /// The number of outstanding requests to `node`.
    fn outstanding(&self, node: NodeId) -> usize {
        let owed = |asked: &&Asked| asked.of.iter().any(|(of, _)| *of == node);
        self.asked.values().filter(owed).count()
    }

    /// The number of parts that are requested, or received but not yet restored.
    pub(super) fn in_flight(&self) -> usize {
        self.asked.len() + self.arrived.len()
    }

    /// The memory that the parts in flight may take.
    pub(super) fn in_flight_bytes(&self) -> u64 {
        self.in_flight() as u64 * PART_BYTES
    }

    /// Limits the parts in flight to about `bytes`.
    pub(super) fn limit_in_flight(&mut self, bytes: u64) {
        self.in_flight_limit =
            (bytes / PART_BYTES).clamp(IN_FLIGHT_MIN as u64, IN_FLIGHT_MAX as u64) as usize;
    }

    /// The memory of the state that is restored so far.
    pub(super) fn restored_bytes(&self) -> u64 {
        self.collected.bytes()
    }

    /// Notes that pieces wait here for memory, which does not count as silence of the sources.
    pub(super) fn note_waiting(&mut self, now: Instant) {
        if self.has_arrived() {
            self.heard = now;
        }
    }

    /// Sends requests until the windows are full.
    pub(super) fn ask(&mut self, now: Instant, sink: &mut Sink) {
        while !self.waiting.is_empty() && self.in_flight() < self.in_flight_limit {
            let Some(peer) = self.idlest(now) else { break };
            let Some(part) = self.waiting.pop_front() else { break };
            self.next_mark += 1;
            self.asked.insert(self.next_mark, Asked { part, of: Vec::new(), tries: 0, again: now + RETRY });
            self.pull(now, self.next_mark, peer, sink);
        }
        if self.look <= now {
            self.look = now + LATE;
            self.ask_again(now, sink);
        }
    }

    /// The sources that may get another request, each with its number of outstanding ones.
    fn free_sources(&self, now: Instant) -> impl Iterator<Item = (usize, &Source)> {
        let usable = self.sources.iter().filter(move |peer| peer.skipped_until <= now);
        usable.map(|peer| (self.outstanding(peer.node), peer)).filter(|(owed, peer)| *owed < peer.window)
    }

    /// The least loaded source with room in its window. The table of contents comes only from the offering source.
    fn idlest(&self, now: Instant) -> Option<NodeId> {
        let begun = self.next_mark > 0;
        let free = self.free_sources(now).filter(|(_, peer)| begun || peer.node == self.source);
        let weight = |peer: &Source| match peer.node == self.source {
            // The leader paces writes by the progress that requests report, so it must get some of them.
            true if now >= self.reported + LATE => 0,
            true => LEADER_WEIGHT,
            false => 1,
        };
        free.min_by_key(|(outstanding, peer)| (outstanding + 1) * weight(peer)).map(|(_, peer)| peer.node)
    }

    /// Requests each overdue part from an additional source, or from the offering source once the part's retry delay
    /// has passed.
    fn ask_again(&mut self, now: Instant, sink: &mut Sink) {
        let idle = self.waiting.is_empty();
        let late = |asked: &Asked| idle && asked.of.iter().all(|(_, at)| now.saturating_since(*at) >= LATE);
        let due: Vec<u64> = self
            .asked
            .iter()
            .filter(|(_, asked)| asked.again <= now || late(asked))
            .map(|(mark, _)| *mark)
            .collect();
        for mark in due {
            let Some(asked) = self.asked.get_mut(&mark) else { continue };
            if asked.again <= now {
                asked.tries += 1;
                asked.again = now + RETRY * (1 << asked.tries.min(4));
                self.pull(now, mark, self.source, sink);
            } else if let Some(other) = self.another(now, mark) {
                self.pull(now, mark, other, sink);
            }
        }
    }

    /// The least loaded source that has not been asked for this part.
    fn another(&self, now: Instant, mark: u64) -> Option<NodeId> {
        let asked = self.asked.get(&mark)?;
        self.free_sources(now)
            .filter(|(_, peer)| !asked.of.iter().any(|(of, _)| *of == peer.node))
            .min_by_key(|(outstanding, _)| *outstanding)
            .map(|(_, peer)| peer.node)
    }

    fn pull(&mut self, now: Instant, mark: u64, node: NodeId, sink: &mut Sink) {
        let Some(asked) = self.asked.get_mut(&mark) else { return };
        asked.of.retain(|(of, _)| *of != node);
        asked.of.push((node, now));
        if node == self.source {
            self.reported = now;
        }
        let Self { group, snapshot, .. } = *self;
        let part = asked.part.clone();
        let have = self.collected.received();
        let message = PeerMessage::SnapshotPull { group, snapshot, mark, part, have };
        sink.push_back(Out::Bulk { to: node, message });
    }

    pub(super) fn on_piece(
        &mut self,
        now: Instant,
        from: NodeId,
        mark: u64,
        rest: Option<Part>,
        bytes: Bytes,
    ) {
        self.heard = now;
        // A part may be requested from several sources. Only the first reply is restored, so none is added twice.
        let Some(asked) = self.asked.remove(&mark) else { return };
        let since = asked.of.iter().find(|(of, _)| *of == from).map(|(_, at)| *at);
        if let (Some(since), Some(peer)) = (since, self.sources.iter_mut().find(|peer| peer.node == from)) {
            peer.answered(now.saturating_since(since));
            if self.collected.received() > LONG_TRANSFER && now < since + LATE {
                peer.window = peer.window.max(LONG_WINDOW_MIN);
            }
        }
        // A source that was asked much earlier and still has not replied is slow or dead.
        for (slow, at) in asked.of.iter().filter(|(of, _)| *of != from) {
            if now.saturating_since(*at) >= LATE {
                self.leave_out(now, *slow);
            }
        }
        let left = rest.is_some();
        // A part's pieces are sequential, so request its remainder first.
        rest.into_iter().for_each(|rest| self.waiting.push_front(rest));
        self.arrived.push_back((asked.part, bytes, left));
    }

    /// Stops requesting parts from a source for a while, and shrinks its window.
    fn leave_out(&mut self, now: Instant, node: NodeId) {
        let backoff = if node == self.source { OFFERING_BACKOFF } else { BACKOFF };
        for peer in self.sources.iter_mut().filter(|peer| peer.node == node) {
            peer.skipped_until = now + backoff;
            peer.window = 1;
        }
    }

    /// Handles a reply that `from` lacks the snapshot. Returns false if the fetch must be abandoned.
    pub(super) fn on_gone(&mut self, now: Instant, from: NodeId) -> bool {
        if from == self.source {
            return false;
        }
        self.leave_out(now, from);
        for asked in self.asked.values_mut() {
            asked.of.retain(|(of, _)| *of != from);
        }
        let unasked = self.asked.extract_if(.., |_, asked| asked.of.is_empty());
        self.waiting.extend(unasked.map(|(_, asked)| asked.part));
        true
    }

    pub(super) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    pub(super) fn is_backlogged(&self) -> bool {
        self.arrived.len() >= BACKLOG_MIN
    }

    /// Restores one received piece.
    pub(super) fn restore_piece(&mut self) -> Progress {
        if let Some((part, bytes, left)) = self.arrived.pop_front() {
            match self.collected.push(&part, &bytes, left) {
                Ok(parts) => self.waiting.extend(parts),
                Err(_) => return Progress::Unusable,
            }
        }
        // Restoring a piece can reveal further parts, so the snapshot is whole only when all three queues are empty.
        let whole = self.waiting.is_empty() && self.asked.is_empty() && self.arrived.is_empty();
        if whole { Progress::Whole } else { Progress::Under }
    }

    /// The restored state, if it matches the announced digest.
    pub(super) fn finish(self) -> Option<Machine> {
        self.collected.finish().ok()
    }

    /// The partly restored state, to be freed incrementally.
    pub(super) fn into_remains(self) -> Option<Remains> {
        self.collected.into_remains()
    }

    /// Whether no piece has arrived for [`GIVE_UP`].
    pub(super) fn has_timed_out(&self, now: Instant) -> bool {
        self.arrived.is_empty() && now.saturating_since(self.heard) >= GIVE_UP
    }

    /// When to check next for overdue requests and for a timeout of the whole fetch.
    pub(super) const fn poll_timeout(&self) -> Instant {
        self.look
    }
}

impl Source {
    /// Adapts the window to a response time.
    fn answered(&mut self, took: Duration) {
        let best = self.best.map_or(took, |best| best.min(took));
        self.best = Some(best);
        if took <= best * 2 + SLACK {
            self.window = (self.window + 1).min(WINDOW_MAX);
        } else if took > best * 4 + 2 * SLACK {
            self.window = (self.window - 1).max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_source_gets_a_smaller_window() {
        let mut peer = Source { node: NodeId([1; 16]), window: 2, best: None, skipped_until: Instant::ZERO };
        let mut room = |answers, millis| {
            (0..answers).for_each(|_| peer.answered(Duration::from_millis(millis)));
            peer.window
        };
        assert_eq!((room(10, 1), room(10, 8), room(5, 11), room(10, 11)), (12, 12, 7, 1));
        assert_eq!(room(100, 1), WINDOW_MAX);
    }
}
