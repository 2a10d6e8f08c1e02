//! The eventually perfect failure detector (EPFD) among nodes that share a group.
//!
//! # What it promises
//! In the terms of Cachin, Guerraoui, Rodrigues (2nd edition, 2.6.4), among processes that watch each other:
//!
//! - **EPFD1, strong completeness:** a crashed process is suspected permanently. After its last packet, this takes at
//!   most [`DetectorTiming::floor_limit`], or 20 heartbeats plus the path delay (itself below 10 s).
//! - **EPFD2, eventual strong accuracy:** if delays and loss bursts eventually stay below 10 s, false suspicions
//!   eventually stop. Each one raises the peer's minimum timeout (its *floor*) by a step. The floor never falls while
//!   this process runs, even if the peer is unmonitored, so a peer is falsely suspected at most (`floor_limit` -
//!   `floor`) / `step` times. A decaying floor would remove that bound.
//!
//! A silence over 10 s counts as an outage and raises no floor, so a network partition does not slow later detection.
//!
//! # Algorithm
//! Each node sends each peer a numbered heartbeat ([`Beat`]) every 100 ms. Any packet shows that its sender is alive.
//! The timeout is `max(floor, n * heartbeat + srtt + 4 * rttvar)`, where `n` is the length of a loss burst that is
//! expected only once a year at the measured loss rate. For example, `n` is 5, 7, 9, 12 and 16 at 1, 5, 10, 20 and 30 %
//! loss. It is at most 20.
//!
//! Loss is measured only when a heartbeat arrives, from sequence gaps that span no suspicion or local stall. Silence
//! therefore never raises the timeout, and cannot delay the detection of a crash. Deadlines are updated lazily: an
//! expired check is rescheduled if the peer was heard meanwhile.
//!
//! # One-way network failures
//! A heartbeat says how long ago its sender last heard the receiver. If A's packets do not reach B, B suspects A, and
//! A learns from B's heartbeats that B does not hear it: [`Output::OneWay`].
//!
//! # Local stalls
//! A local stall must not cause suspicions. The caller drains its sockets before handling timeouts. If the heartbeat
//! timer fires over half an interval late, the detector subtracts the delay from its internal clock, called *waking
//! time*.
//!
//! # Use
//! The election uses suspicions as hints. Safety must never depend on them.

mod loss;
mod peer;
mod stats;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};

use haystack_instrument::Counter;
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::membership::Beat;
use haystack_wire::sorted::{SortedMap, SortedSet};
use haystack_wire::time::Duration;

use loss::{Arrival, ROW_MAX};
use peer::Peer;
pub use stats::Stats;

/// Maximum number of monitored peers, matching the cluster size limit (docs/reference/limits.md).
pub const PEERS_LIMIT: usize = 1_024;
/// Maximum number of former peers whose raised minimum timeout is remembered.
pub const FLOORS_LIMIT: usize = 1_024;
/// The longest assumed delay. Longer silences count as outages (docs/internals/membership.md#failure-detection).
pub const DELAY_LIMIT: Duration = Duration::from_secs(10);
/// Minimum heartbeat interval. Heartbeats may be as little as half an interval apart, so this keeps them within the 20
/// datagrams per second and peer that links exempt from congestion control.
pub const HEARTBEAT_MIN: Duration = Duration::from_millis(100);
/// The largest value of a heartbeat's echo, which is the time since its sender last heard the receiver. After a longer
/// silence, the echo is omitted.
pub const ECHO_LIMIT: Duration = Duration::from_secs(60);

/// Intervals and timeouts of the detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DetectorTiming {
    /// The heartbeat interval h, at least [`HEARTBEAT_MIN`].
    pub heartbeat: Duration,
    /// The initial minimum timeout.
    pub floor: Duration,
    /// How much each false suspicion raises the peer's minimum timeout. With the default, one step barely slows crash
    /// detection, and fewer than ten steps suffice to tolerate 2 s stalls.
    pub step: Duration,
    /// The cap on a peer's minimum timeout.
    pub floor_limit: Duration,
}

impl Default for DetectorTiming {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            floor: Duration::from_millis(500),
            step: Duration::from_millis(200),
            floor_limit: DELAY_LIMIT,
        }
    }
}

/// Actions and events for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a heartbeat, as a fair-loss datagram of class 0.
    Send {
        /// The receiver.
        to: NodeId,
        /// The heartbeat.
        beat: Beat,
    },
    /// The peer is suspected to have crashed.
    Suspect(NodeId),
    /// The suspicion is withdrawn.
    Restore(NodeId),
    /// The peer reports that it has stopped or resumed hearing this node. A suspicion leaves this state unchanged.
    OneWay {
        /// The peer.
        node: NodeId,
        /// Whether packets from this node fail to reach the peer, although the reverse direction works.
        deaf: bool,
    },
}

/// The failure detector of one node. See the module's documentation.
///
/// After every call the outputs must be taken by [`Detector::poll_output`] until there are none: a call produces at
/// most three per peer.
#[derive(Debug, Default)]
pub struct Detector {
    timing: DetectorTiming,
    peers: SortedMap<NodeId, Peer>,
    /// The next timeout check of each unsuspected peer, in waking time.
    checks: BTreeSet<(Instant, NodeId)>,
    /// Raised minimum timeouts of former peers.
    floors: SortedMap<NodeId, Duration>,
    outputs: VecDeque<Output>,
    stats: Stats,
    /// When the next heartbeats are due. `None` without peers.
    next_beat: Option<Instant>,
    /// The total duration of local stalls.
    stalled: Duration,
    /// The time up to which stalls have been added to `stalled`, so that none is counted twice.
    credited: Instant,
    /// The waking time at the latest call: the caller's time minus `stalled`. Never decreases.
    awake: Instant,
    /// Waking time at the end of the last stall.
    woken: Instant,
}

impl Detector {
    /// Creates a detector without peers.
    ///
    /// # Panics
    /// If the heartbeat interval is below [`HEARTBEAT_MIN`], or unless `floor` <= `floor_limit` <= [`DELAY_LIMIT`].
    pub fn new(timing: DetectorTiming, now: Instant) -> Self {
        assert!(
            timing.heartbeat >= HEARTBEAT_MIN,
            "heartbeats bypass congestion control and must not be too frequent"
        );
        assert!(
            timing.floor <= timing.floor_limit && timing.floor_limit <= DELAY_LIMIT,
            "floor <= floor_limit <= DELAY_LIMIT"
        );
        assert!(timing.step > Duration::ZERO, "the timeout step must be positive");
        Self { timing, credited: now, awake: now, woken: now, ..Self::default() }
    }

    /// Replaces the monitored peers, which must not include this node. A new peer starts with a full timeout and keeps
    /// any previously raised minimum. Peers beyond [`PEERS_LIMIT`] are ignored.
    pub fn set_peers(&mut self, now: Instant, peers: impl Iterator<Item = NodeId>) {
        let awake = self.wake(now);
        let mut wanted: SortedSet<NodeId> = peers.collect();
        while wanted.len() > PEERS_LIMIT {
            wanted.pop_last();
            self.stats.drop_too_many_peers += 1;
        }
        let unwanted = self.peers.keys().filter(|node| !wanted.contains(node));
        for node in unwanted.copied().collect::<Vec<_>>() {
            self.unwatch(node);
        }
        for node in wanted {
            if !self.peers.contains_key(&node) {
                self.watch(awake, node);
            }
        }
        if self.peers.is_empty() {
            self.next_beat = None;
        } else if self.next_beat.is_none() {
            self.next_beat = Some(next_tick(now, self.timing.heartbeat));
            self.credited = now;
        }
    }

    /// Records that the peer is alive. Call it for any valid packet that is newer than the peer's earlier ones.
    pub fn heard(&mut self, now: Instant, from: NodeId) {
        let awake = self.wake(now);
        self.alive(awake, from);
    }

    /// Handles a heartbeat, whether or not its packet was reported to [`Detector::heard`].
    pub fn handle(&mut self, now: Instant, from: NodeId, beat: Beat) {
        let awake = self.wake(now);
        let woken = self.woken + self.timing.heartbeat;
        let Some(peer) = self.peers.get_mut(&from) else {
            self.stats.drop_not_watched += 1;
            return;
        };
        self.stats.beats_heard += 1;
        // A gap after a local stall is socket buffer overflow, not path loss.
        let excused = peer.excused || peer.suspected || peer.beat_at <= woken;
        let arrival = peer.loss.arrive(beat.sequence, excused);
        peer.set_timeout(self.timing.heartbeat);
        match arrival {
            Arrival::Newest { excused } => {
                self.stats.gaps_excused += u64::from(excused);
                peer.excused = false;
                peer.beat_at = awake;
                self.alive(awake, from);
                self.take_echo(awake, from, beat.heard_ms);
            }
            Arrival::Old => {
                self.stats.drop_stale_beat += 1;
                self.advance_check(from);
            }
        }
    }

    /// Records the link's round-trip estimate.
    pub fn path(&mut self, node: NodeId, srtt: Duration, rttvar: Duration) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.path = srtt.saturating_add(rttvar.saturating_mul(4)).min(DELAY_LIMIT);
        peer.set_timeout(self.timing.heartbeat);
        self.advance_check(node);
    }

    /// Resets the heartbeat sequence of a restarted durable peer. The minimum timeout and loss describe the path, and
    /// are kept.
    pub fn restarted(&mut self, now: Instant, node: NodeId) {
        let awake = self.wake(now);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.loss.restart();
        peer.since = awake;
    }

    /// Runs the expired timers. Spurious calls do nothing.
    ///
    /// A caller that is over half a heartbeat late must first drain its sockets into [`Detector::heard`] and
    /// [`Detector::handle`]. The delay extends every peer's deadline.
    pub fn handle_timeout(&mut self, now: Instant) {
        let awake = self.wake(now);
        while let Some(&(check, node)) = self.checks.first()
            && check <= awake
        {
            self.checks.pop_first();
            self.judge(awake, node);
        }
        if self.next_beat.is_some_and(|due| due <= now) {
            self.send_beats(awake);
            self.next_beat = Some(next_tick(now, self.timing.heartbeat));
        }
    }

    /// When [`Detector::handle_timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let check = self.checks.first().map(|(check, _)| *check + self.stalled);
        self.next_beat.into_iter().chain(check).min()
    }

    /// The next action or event.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Whether the peer is monitored.
    pub fn watches(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Whether the peer is suspected. False for unmonitored peers.
    pub fn suspects(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.suspected)
    }

    /// How long a suspected peer has been silent, excluding local stalls. Zero for other peers.
    pub fn silence(&self, node: NodeId) -> Duration {
        let peer = self.peers.get(&node).filter(|peer| peer.suspected);
        peer.map_or(Duration::ZERO, |peer| self.awake.saturating_since(peer.heard))
    }

    /// The silence after which the peer is suspected. Zero for unmonitored peers.
    pub fn timeout(&self, node: NodeId) -> Duration {
        self.peers.get(&node).map_or(Duration::ZERO, |peer| peer.timeout)
    }

    /// The peer's heartbeat loss rate, in parts per million.
    pub fn loss_ppm(&self, node: NodeId) -> u32 {
        self.peers.get(&node).map_or(0, |peer| peer.loss.ppm())
    }

    /// The monitored peers, sorted by ID.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// The counters by name, in a fixed order.
    pub fn counters(&self) -> impl Iterator<Item = Counter> {
        self.stats.iter()
    }

    /// The counters.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the waking time, after subtracting any stall that an overdue heartbeat timer reveals.
    fn wake(&mut self, now: Instant) -> Instant {
        let late = self.next_beat.map_or(Duration::ZERO, |due| now - due.max(self.credited));
        if late > self.timing.heartbeat / 2 {
            self.stats.stalls += 1;
            self.stalled = self.stalled.saturating_add(late);
            self.credited = now;
            self.awake = self.awake.max(now - self.stalled);
            self.woken = self.awake;
        } else {
            self.awake = self.awake.max(now - self.stalled);
        }
        self.awake
    }

    fn watch(&mut self, awake: Instant, node: NodeId) {
        let floor = self.floors.remove(&node).unwrap_or(self.timing.floor);
        let mut peer = Peer::new(awake, floor);
        peer.set_timeout(self.timing.heartbeat);
        peer.check = peer.deadline();
        self.checks.insert((peer.check, node));
        self.peers.insert(node, peer);
    }

    fn unwatch(&mut self, node: NodeId) {
        let Some(peer) = self.peers.remove(&node) else { return };
        self.checks.remove(&(peer.check, node));
        if peer.floor > self.timing.floor {
            self.floors.insert(node, peer.floor);
        }
        if self.floors.len() > FLOORS_LIMIT
            && let Some(lowest) = self.floors.iter().min_by_key(|(_, floor)| **floor).map(|(node, _)| *node)
        {
            self.floors.remove(&lowest);
            self.stats.floors_forgotten += 1;
        }
    }

    fn alive(&mut self, awake: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else {
            self.stats.drop_not_watched += 1;
            return;
        };
        let silence = awake - peer.heard;
        let first = !std::mem::replace(&mut peer.ever, true);
        peer.heard = awake;
        if !std::mem::replace(&mut peer.suspected, false) {
            self.advance_check(node);
            return;
        }
        self.stats.restores += 1;
        if first {
            self.stats.late_starts += 1;
        } else if silence > DELAY_LIMIT {
            self.stats.cuts += 1;
        } else {
            self.stats.mistakes += 1;
            peer.floor = (peer.floor + self.timing.step).min(self.timing.floor_limit);
        }
        peer.set_timeout(self.timing.heartbeat);
        peer.since = awake;
        peer.check = peer.deadline();
        self.checks.insert((peer.check, node));
        self.outputs.push_back(Output::Restore(node));
    }

    /// Moves the peer's timeout check earlier if its timeout shrank. Checks are only moved later by
    /// [`Detector::judge`], when they expire, so that an ordinary packet needs no timer update.
    fn advance_check(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let deadline = peer.deadline();
        if !peer.suspected && deadline < peer.check {
            self.checks.remove(&(peer.check, node));
            self.checks.insert((deadline, node));
            peer.check = deadline;
        }
    }

    fn judge(&mut self, awake: Instant, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let deadline = peer.deadline();
        if deadline > awake {
            peer.check = deadline;
            self.checks.insert((deadline, node));
            return;
        }
        peer.suspected = true;
        peer.excused = true;
        self.stats.suspicions += 1;
        self.outputs.push_back(Output::Suspect(node));
    }

    fn take_echo(&mut self, awake: Instant, node: NodeId, heard_ms: Option<u32>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        // The loss rate towards the peer is unknown, so allow for the longest tolerated loss burst. This keeps the
        // one-way report from flapping.
        let timeout = peer.timeout.max(self.timing.heartbeat * ROW_MAX + peer.path);
        let hears = heard_ms.is_some_and(|age| Duration::from_millis(u64::from(age)) <= timeout);
        let deaf = !hears && (peer.deaf || awake - peer.since.max(self.woken) > timeout);
        if deaf != peer.deaf {
            peer.deaf = deaf;
            self.stats.one_ways += u64::from(deaf);
            self.outputs.push_back(Output::OneWay { node, deaf });
        }
    }

    fn send_beats(&mut self, awake: Instant) {
        for (node, peer) in &mut self.peers {
            peer.sent += 1;
            let age = Some(awake - peer.heard).filter(|age| peer.ever && *age <= ECHO_LIMIT);
            let heard_ms = age.and_then(|age| u32::try_from(age.as_millis()).ok());
            self.outputs.push_back(Output::Send { to: *node, beat: Beat { sequence: peer.sent, heard_ms } });
        }
        self.stats.beats_sent += self.peers.len() as u64;
    }
}

/// The first multiple of `heartbeat` more than half an interval after `now`. Election rounds use the same alignment, so
/// their messages share datagrams with heartbeats.
pub(crate) fn next_tick(now: Instant, heartbeat: Duration) -> Instant {
    let step = u64::try_from(heartbeat.as_nanos()).unwrap_or(u64::MAX).max(1);
    let count = now.as_nanos().saturating_add(step / 2) / step;
    Instant::from_nanos(count.saturating_add(1).saturating_mul(step))
}
