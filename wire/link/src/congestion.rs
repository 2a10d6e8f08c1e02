//! Congestion control: how many bytes may be in flight on a path, and how fast they leave.

mod cubic;
mod model;
mod pacer;
mod random_loss;
mod slow_start;

use core::fmt::Debug;

use cubic::Cubic;
use model::Model;
pub(super) use pacer::Pacer;

use haystack_base::time::{Duration, Instant};

use super::config::Congestion;

/// Path measurements from one ACK.
#[derive(Clone, Copy, Debug)]
pub(super) struct AckSample {
    /// Arrival time of the ACK.
    pub(super) now: Instant,
    /// Newly acknowledged bytes.
    pub(super) acked: u64,
    /// Bytes in flight before the ACK.
    pub(super) in_flight: u64,
    /// When the newest packet acknowledged was sent.
    pub(super) largest_sent_at: Instant,
    /// Whether the newest acknowledged packet was sent while the sender was application-limited.
    pub(super) app_limited: bool,
    /// RTT sample, if the largest acknowledged packet number advanced.
    pub(super) rtt: Option<Duration>,
    /// Delivery rate sample in bytes per second, if available.
    pub(super) rate: Option<u64>,
}

/// A loss event.
#[derive(Clone, Copy, Debug)]
pub(super) struct LossSample {
    /// When the loss was detected.
    pub(super) now: Instant,
    /// When the newest lost packet was sent.
    pub(super) newest_sent_at: Instant,
    /// Bytes lost.
    pub(super) lost: u64,
    /// Bytes still in flight.
    pub(super) in_flight: u64,
    /// Whether the smoothed RTT shows a queue on the path.
    pub(super) has_queue: bool,
}

/// Decides how many bytes may be in flight on one path.
pub(super) trait Controller: Debug + Send {
    /// Bytes that may be in flight.
    fn window(&self) -> u64;
    /// The pacing rate in bytes per second, given the smoothed RTT `srtt`.
    fn pacing_rate(&self, srtt: Duration) -> u64;
    /// Bytes that may be sent in one burst without pacing.
    fn burst(&self) -> u64;
    /// Updates the window after an ACK that acknowledged new packets.
    fn on_ack(&mut self, sample: &AckSample);
    /// Handles a loss event. Returns whether the window was reduced.
    fn on_loss(&mut self, sample: &LossSample) -> bool;
    /// Sets the path's maximum datagram size.
    fn set_packet(&mut self, bytes: usize);
    /// Handles persistent congestion, which means that several probe timeouts passed without an ACK.
    fn on_blackout(&mut self);
    /// Undoes the last window reduction, because all its losses were spurious.
    fn on_spurious(&mut self);
}

/// Creates a controller for a new path with a maximum datagram size of `packet` bytes.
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
