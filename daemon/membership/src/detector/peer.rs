//! A watched peer.

use haystack_wire::Instant;
use haystack_wire::time::Duration;

use super::loss::Loss;

/// The state of a monitored peer. Instants use the detector's waking time, which excludes local stalls.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// When the peer's last packet arrived, or when monitoring began if none has.
    pub(super) heard: Instant,
    /// Whether any packet has arrived from the peer.
    pub(super) ever: bool,
    pub(super) suspected: bool,
    /// The next timeout check, no later than the deadline. Unused while the peer is suspected.
    pub(super) check: Instant,
    /// The silence after which the peer is suspected.
    pub(super) timeout: Duration,
    /// The minimum timeout. Never decreases.
    pub(super) floor: Duration,
    /// The allowance for path delay: srtt + 4 rttvar.
    pub(super) path: Duration,
    /// Sequence number of the last heartbeat sent to the peer.
    pub(super) sent: u64,
    /// The peer's heartbeat loss estimate.
    pub(super) loss: Loss,
    /// Whether the next sequence gap spans a suspicion, and so does not count as loss.
    pub(super) excused: bool,
    /// When the peer's newest heartbeat arrived.
    pub(super) beat_at: Instant,
    /// When the peer was last added, restarted or cleared of suspicion. Its reports that it does not hear this node are
    /// ignored for a grace period after this time.
    pub(super) since: Instant,
    /// Whether the peer reports that it does not hear this node.
    pub(super) deaf: bool,
}

impl Peer {
    pub(super) fn new(awake: Instant, floor: Duration) -> Self {
        Self {
            heard: awake,
            check: awake,
            timeout: floor,
            floor,
            beat_at: awake,
            since: awake,
            ..Self::default()
        }
    }

    /// Recomputes the timeout from the minimum, the loss rate and the path delay.
    pub(super) fn set_timeout(&mut self, heartbeat: Duration) {
        self.timeout = self.floor.max(heartbeat * self.loss.row() + self.path);
    }

    /// When the peer becomes suspected if it stays silent.
    pub(super) fn deadline(&self) -> Instant {
        self.heard + self.timeout
    }
}
