//! Round-trip time (RFC 9002, section 5).

use haystack_base::time::{Duration, NAP, nanos, span};

/// The RTT assumed before the first sample (docs/internals/links.md#loss-recovery).
pub(super) const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Timers are not finer than this (RFC 9002, section 6.1.2).
pub(super) const GRANULARITY: Duration = Duration::from_millis(1);
/// How long an ACK is delayed so that a reply can carry it. The sender's probe timeout allows for this.
pub(super) const ACK_HOLD: Duration = Duration::from_millis(5);
/// The ACK delay of a client on a loss-free path (the default of RFC 9000, section 18.2). Clients spread requests over
/// daemons, so the next request that could carry the ACK is often more than [`ACK_HOLD`] away.
pub(super) const LAZY_ACK_HOLD: Duration = Duration::from_millis(25);

/// The longest assumed packet delay (docs/internals/links.md#lifetime). Longer samples mean that this process was
/// paused. They are ignored, since they would inflate the probe timeout to minutes.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// The RTT estimate of one path, in plain nanoseconds because it is read for every packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rtt {
    latest: u64,
    /// The lowest RTT seen; `u64::MAX` before the first sample.
    min: u64,
    /// The same since the last [`Self::take_recent_min`], without the remote's ACK delay.
    recent_min: u64,
    smoothed: u64,
    variation: u64,
    /// How long the other end holds acknowledgements back.
    ack_hold: u64,
}

impl Default for Rtt {
    fn default() -> Self {
        let initial = nanos(INITIAL_RTT);
        Self {
            latest: initial,
            min: u64::MAX,
            recent_min: u64::MAX,
            smoothed: initial,
            variation: initial / 2,
            ack_hold: nanos(ACK_HOLD),
        }
    }
}

impl Rtt {
    /// Updates the estimate with an RTT sample. `ack_delay` is the delay that the remote reported in its ACK.
    pub(super) fn sample(&mut self, latest: Duration, ack_delay: Duration) {
        if latest > DELAY_MAX {
            return;
        }
        let latest = nanos(latest);
        let ack_delay = nanos(ack_delay);
        self.latest = latest;
        self.recent_min = self.recent_min.min(latest.checked_sub(ack_delay).unwrap_or(latest));
        if self.min == u64::MAX {
            self.min = latest;
            self.smoothed = latest;
            self.variation = latest / 2;
            return;
        }
        self.min = self.min.min(latest);
        // Subtract the ACK delay only if the result is at least the minimum RTT (RFC 9002, section 5.3). With lazy
        // ACKs, fall back to the minimum rather than the raw sample, because the delay can be far longer than the RTT.
        let adjusted = match latest.saturating_sub(ack_delay) {
            adjusted if adjusted >= self.min => adjusted,
            _ if self.ack_hold > nanos(ACK_HOLD) => self.min,
            _ => latest,
        };
        let deviation = self.smoothed.abs_diff(adjusted);
        self.variation = self.variation * 3 / 4 + deviation / 4;
        self.smoothed = self.smoothed * 7 / 8 + adjusted / 8;
    }

    /// The smoothed RTT, or [`INITIAL_RTT`] before the first sample.
    pub(super) const fn smoothed(&self) -> Duration {
        span(self.smoothed)
    }

    /// The RTT variation, or half of [`INITIAL_RTT`] before the first sample.
    pub(super) const fn variation(&self) -> Duration {
        span(self.variation)
    }

    /// The shortest round trip seen.
    pub(super) fn min(&self) -> Option<Duration> {
        (self.min < u64::MAX).then(|| span(self.min))
    }

    /// Whether the smoothed RTT exceeds the shortest by more than an eighth, plus the noise of event loops.
    pub(super) fn shows_queue(&self) -> bool {
        // A switch in a data center overflows within less than a timer's tick, so a doubled RTT is never noise.
        let noise = self.min.min(nanos(GRANULARITY));
        self.smoothed.saturating_sub(self.min) > self.min / 8 + noise
    }

    /// The shortest round trip since the last call.
    pub(super) fn take_recent_min(&mut self) -> Option<Duration> {
        let min = core::mem::replace(&mut self.recent_min, u64::MAX);
        (min < u64::MAX).then(|| span(min))
    }

    /// The time threshold: a packet sent this long ago is lost if a later packet was acknowledged (RFC 9002, section
    /// 6.1.2).
    pub(super) fn loss_delay(&self) -> Duration {
        let rtt = self.smoothed.max(self.latest);
        span((rtt * 9 / 8).max(nanos(GRANULARITY)))
    }

    /// The probe timeout before backoff (RFC 9002, section 6.2.1).
    pub(super) fn probe_timeout(&self) -> Duration {
        let variation = (self.variation * 4).max(nanos(GRANULARITY));
        span(self.smoothed + variation + self.ack_hold + nanos(NAP))
    }

    /// The maximum ACK delay: the remote's intentional delay plus the time by which its timer may fire late.
    pub(super) fn ack_delay_max(&self) -> Duration {
        span(self.ack_hold + nanos(NAP))
    }

    pub(super) fn set_ack_hold(&mut self, hold: Duration) {
        self.ack_hold = nanos(hold);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn rtt_estimate_follows_rfc_9002() {
        let mut rtt = Rtt::default();
        assert_eq!((rtt.smoothed(), rtt.probe_timeout()), (100 * MS, 309 * MS));
        rtt.sample(80 * MS, 20 * MS);
        assert_eq!((rtt.smoothed(), rtt.variation(), rtt.min()), (80 * MS, 40 * MS, Some(80 * MS)));
        rtt.sample(168 * MS, 8 * MS);
        assert_eq!((rtt.smoothed(), rtt.variation()), (90 * MS, 50 * MS));
        // A claimed delay that would put the sample below the minimum is not believed.
        rtt.sample(90 * MS, 50 * MS);
        assert_eq!(rtt.smoothed(), 90 * MS);
    }

    #[test]
    fn sample_spanning_a_process_pause_is_ignored() {
        let mut rtt = Rtt::default();
        rtt.sample(MS, Duration::ZERO);
        let timeout = rtt.probe_timeout();
        rtt.sample(Duration::from_secs(3600), ACK_HOLD);
        assert_eq!(rtt.probe_timeout(), timeout);
    }
}
