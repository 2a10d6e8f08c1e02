//! The conditions under which failure detection is measured.

use std::time::Duration;

use haystack_kit::{Bursts, Faults};

/// A network or process fault that is active throughout a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// Independent datagram loss, in parts per million.
    Loss(u32),
    /// Burst loss (Gilbert-Elliott): on average every 5 s, each one-way link drops 90 % for 0.25 s, or 4.3 % overall.
    Bursts,
    /// One direction of a link drops everything for 30 s. There is one such cut at a time per eight nodes.
    OneWayCuts,
    /// Each process pauses for 2 s, on average every two minutes.
    Pauses,
}

impl Condition {
    /// The network settings for this condition: its packet loss, and the delays of a loaded local network.
    pub(super) fn faults(self) -> Faults {
        let bursts = Some(Bursts::Timed(Duration::from_secs(5), Duration::from_millis(250)));
        let mut faults = match self {
            Self::Loss(ppm) => Faults { loss: f64::from(ppm) / 1e6, ..Faults::NONE },
            Self::Bursts => Faults { bursts, burst_loss: 0.9, ..Faults::NONE },
            Self::OneWayCuts | Self::Pauses => Faults::NONE,
        };
        faults.set_delay(Duration::from_micros(200), Duration::from_millis(1));
        faults
    }
}
