//! Congestion control: how many bytes may be in flight on a path, and how fast they leave.

mod cubic;
mod model;
mod pacer;
mod slow_start;

use core::fmt::Debug;

use cubic::Cubic;
use model::Model;
pub(super) use pacer::Pacer;

use super::config::Congestion;
use crate::time::{Duration, Instant};

/// What one acknowledgement taught about the path.
#[derive(Clone, Copy, Debug)]
pub(super) struct AckSample {
    /// When it came.
    pub(super) now: Instant,
    /// Bytes that it took out of flight.
    pub(super) acked: u64,
    /// Bytes in flight before it came.
    pub(super) in_flight: u64,
    /// When the newest packet acknowledged was sent.
    pub(super) largest_sent_at: Instant,
    /// Whether that packet was sent while there was nothing more to send, so that it says little about the path.
    pub(super) app_limited: bool,
    /// Its round trip, if it is the highest packet so far.
    pub(super) rtt: Option<Duration>,
    /// Bytes per second that were delivered from its sending until now, if that can be told.
    pub(super) rate: Option<u64>,
}

/// What is known when packets are found lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct LossSample {
    /// When that was.
    pub(super) now: Instant,
    /// When the newest of them was sent.
    pub(super) newest_sent_at: Instant,
    /// Their bytes.
    pub(super) lost: u64,
    /// Bytes in flight without them.
    pub(super) in_flight: u64,
}

/// Decides how many bytes may be in flight on one path.
pub(super) trait Controller: Debug + Send {
    /// Bytes that may be in flight.
    fn window(&self) -> u64;
    /// Bytes per second that may leave, at a smoothed round trip of `srtt`.
    fn pacing_rate(&self, srtt: Duration) -> u64;
    /// Bytes that leave at once after a pause, and that may be in flight without any pacing.
    fn burst(&self) -> u64;
    /// New packets were acknowledged.
    fn on_ack(&mut self, sample: &AckSample);
    /// Packets were lost. True if the window was reduced for it.
    fn on_loss(&mut self, sample: &LossSample) -> bool;
    /// The largest datagram of the path has so many bytes from now on.
    fn set_packet(&mut self, bytes: usize);
    /// Nothing came through for several probe timeouts.
    fn on_blackout(&mut self);
    /// Everything that was counted lost since the last reduction had arrived after all.
    fn on_spurious(&mut self);
}

/// A controller for a path of which nothing is known but its largest datagram, in bytes.
pub(super) fn controller(congestion: Congestion, packet: usize) -> Box<dyn Controller> {
    match congestion {
        Congestion::Cubic => Box::new(Cubic::new(packet)),
        Congestion::Model => Box::new(Model::new(packet)),
    }
}

/// Bytes that may be in flight before anything is known of the path (RFC 9002, section 7.2: ten packets).
const fn initial_window(packet: u64) -> u64 {
    10 * packet
}

/// The window never falls below two packets (RFC 9002, section 7.2).
const fn minimum_window(packet: u64) -> u64 {
    2 * packet
}
