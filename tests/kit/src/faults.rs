//! Network fault models.

use std::time::Duration;

use crate::{Dice, Ppm};

/// The behaviour of all links. Rates are probabilities per message, and a rate of zero draws no random number.
#[derive(Clone, Copy, Debug)]
pub struct Faults {
    /// Minimum one-way delay.
    pub delay: Duration,
    /// Upper bound of an extra delay that is drawn per message.
    pub jitter: Duration,
    /// Range of an extra delay that is drawn once per link.
    pub link_delay: (Duration, Duration),
    /// Whether a link preserves order despite jitter.
    pub fifo: bool,
    /// Bytes per second of each link.
    pub bandwidth: u64,
    /// A message that would wait longer than this for a busy link is dropped.
    pub queue_max: Duration,
    /// A message of more bytes is dropped.
    pub mtu: usize,
    /// Rate of independent loss.
    pub loss: f64,
    /// The burst loss model, if any.
    pub bursts: Option<Bursts>,
    /// Rate of loss during a burst.
    pub burst_loss: f64,
    /// Rate of messages that arrive twice.
    pub duplication: f64,
    /// Rate of messages that are held back, even on a FIFO link.
    pub reordering: f64,
    /// Upper bound of the extra delay of reordered messages and duplicates.
    pub reorder_window: Duration,
    /// Rate of messages that arrive 0.1 to 10 s late. Half of them also arrive on time.
    pub late: f64,
    /// Rate at which [`crate::Network::send_datagram`] also delivers an earlier datagram, even across a cut.
    pub replay: f64,
    /// Rate of [`Damage::Flipped`].
    pub corruption: f64,
    /// Rate of [`Damage::Truncated`].
    pub truncation: f64,
}

impl Faults {
    /// Every message arrives immediately, once and in order.
    pub const NONE: Self = Self {
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        link_delay: (Duration::ZERO, Duration::ZERO),
        fifo: false,
        bandwidth: u64::MAX,
        queue_max: Duration::MAX,
        mtu: usize::MAX,
        loss: 0.0,
        bursts: None,
        burst_loss: 0.0,
        duplication: 0.0,
        reordering: 0.0,
        reorder_window: Duration::ZERO,
        late: 0.0,
        replay: 0.0,
        corruption: 0.0,
        truncation: 0.0,
    };

    /// The same delays and capacity with all rates at zero.
    pub const fn healthy(self) -> Self {
        let Self { delay, jitter, link_delay, fifo, bandwidth, queue_max, mtu, .. } = self;
        Self { delay, jitter, link_delay, fifo, bandwidth, queue_max, mtu, ..Self::NONE }
    }

    /// Makes the delay of each message uniform in `min..=max`.
    pub fn set_delay(&mut self, min: Duration, max: Duration) {
        self.delay = min;
        self.jitter = max - min + Duration::from_nanos(1);
    }
}

/// How a link switches between the two states of the Gilbert-Elliott loss model.
#[derive(Clone, Copy, Debug)]
pub enum Bursts {
    /// The per-message probabilities that a burst starts and that it ends. A burst lasts at most a second.
    PerMessage(f64, f64),
    /// The mean time between bursts, and their mean length.
    Timed(Duration, Duration),
}

/// A fault of one directed link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// Drops every message. If applied several times, the cut lasts until it has been reverted as many times.
    Cut,
    /// Adds loss.
    Lossy(Ppm),
    /// Adds this many nanoseconds of delay.
    Slow(u64),
    /// Delivers nothing before this time.
    Clogged(u64),
    /// Drops messages of more than 600 bytes. Like `Cut`, it must be reverted as many times as it was applied.
    DropLarge,
}

/// What happened to the bytes of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The datagram is intact.
    None,
    /// Up to three bits are flipped.
    Flipped,
    /// The end is missing.
    Truncated,
}

impl Damage {
    /// Damages `bytes` at random positions.
    pub fn apply(self, bytes: &mut Vec<u8>, dice: &mut Dice) {
        match self {
            Self::Flipped if !bytes.is_empty() => {
                for _ in 0..dice.range(1, 3) {
                    let bit = dice.index(bytes.len() * 8);
                    bytes[bit / 8] ^= 1 << (bit % 8);
                }
            }
            Self::Truncated => bytes.truncate(dice.index(bytes.len())),
            Self::None | Self::Flipped => {}
        }
    }
}

/// How many messages each kind of fault has affected.
#[derive(Clone, Copy, Debug, Default)]
#[expect(missing_docs, reason = "each field is named after its fault")]
pub struct FaultCounts {
    pub lost: u64,
    pub lost_in_burst: u64,
    pub duplicated: u64,
    pub reordered: u64,
    pub flipped: u64,
    pub truncated: u64,
    pub cut: u64,
    pub dropped_large: u64,
    pub over_mtu: u64,
    pub overflowed: u64,
}
