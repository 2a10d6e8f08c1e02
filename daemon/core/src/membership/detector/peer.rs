//! A watched peer.

use haystack_wire::Instant;
use haystack_wire::time::Duration;

use super::loss::Loss;

/// What is known of a watched peer. Instants are of the detector's waking time, which stands still while this
/// process does.
#[derive(Debug)]
pub(super) struct Peer {
    /// When it was last heard; before that, when it began to be watched.
    pub(super) heard: Instant,
    /// Whether it was ever heard.
    pub(super) ever: bool,
    /// Whether it is suspected.
    pub(super) suspected: bool,
    /// The next timeout check, no later than the deadline. Unused while the peer is suspected.
    pub(super) check: Instant,
    /// The silence after which it is suspected.
    pub(super) timeout: Duration,
    /// Least timeout. Only grows.
    pub(super) floor: Duration,
    /// srtt + 4 rttvar.
    pub(super) path: Duration,
    /// Sequence number of the last heartbeat sent to it.
    pub(super) sent: u64,
    /// The peer's heartbeat loss estimate.
    pub(super) loss: Loss,
    /// Whether the next sequence gap spans a suspicion, and so does not count as loss.
    pub(super) excused: bool,
    /// When its newest heartbeat came.
    pub(super) beat_at: Instant,
    /// The start of the current unsuspected period. The peer's echo is ignored until it has had time to hear this node.
    pub(super) since: Instant,
    /// Whether the peer reports that it does not hear this node.
    pub(super) deaf: bool,
}

impl Peer {
    pub(super) fn new(awake: Instant, floor: Duration) -> Self {
        Self {
            heard: awake,
            ever: false,
            suspected: false,
            check: awake,
            timeout: floor,
            floor,
            path: Duration::ZERO,
            sent: 0,
            loss: Loss::default(),
            excused: false,
            beat_at: awake,
            since: awake,
            deaf: false,
        }
    }

    /// Sets the timeout that floor, loss and path ask for.
    pub(super) fn set_timeout(&mut self, heartbeat: Duration) {
        self.timeout = self.floor.max(heartbeat * self.loss.row() + self.path);
    }

    /// When it is to be suspected, if it stays silent.
    pub(super) fn deadline(&self) -> Instant {
        self.heard + self.timeout
    }
}
