//! Tells random loss from congestion, so that a lossy path is not held to a window of a few packets.
//!
//! Congestion ends when the sender backs off. So loss counts as random only if it goes on after the window has fallen
//! below its initial size, and no queue has formed. A path on which this flow's share is larger, or whose queue shows
//! in the RTT, therefore gets plain CUBIC.
//!
//! The verdict can be wrong at a policer or a crowded, shallow queue. Three limits bound the harm: [`WINDOW_PACKETS`],
//! [`VERDICT_PACKETS`] and [`HEAVY_ONE_IN`].

use super::{LossSample, initial_window};

/// Random loss does not reduce the window below this.
const WINDOW_PACKETS: u64 = 64;
/// A verdict expires after this many packets have arrived. The window must then fall again to renew it, which takes
/// only a few round trips if the loss is still random.
const VERDICT_PACKETS: u64 = 10_000;
/// Losing more than one byte in this many is always congestion. So a wrong verdict cannot keep the loss at the tenth
/// at which a host counts as impaired.
const HEAVY_ONE_IN: u64 = 12;
/// The `excess` at which loss is heavy, in packets. Chance alone rarely reaches it.
const EXCESS_PACKETS: u64 = 96;

/// The recent losses of one path. All fields count bytes.
#[derive(Debug, Default)]
pub(super) struct RandomLoss {
    /// A leaky bucket that losses fill and arrivals drain. It is in balance at a loss of one in [`HEAVY_ONE_IN`].
    excess: u64,
    /// What may still arrive before the verdict expires, or 0 if loss counts as congestion.
    verdict_left: u64,
}

impl RandomLoss {
    /// Records acknowledged bytes.
    pub(super) const fn on_ack(&mut self, acked: u64) {
        self.verdict_left = self.verdict_left.saturating_sub(acked);
        self.excess = self.excess.saturating_sub(acked);
    }

    /// Records a loss after earlier ones have reduced the window to `window`. If it is random, returns the window below
    /// which it must cause no reduction.
    pub(super) fn on_loss(&mut self, sample: &LossSample, window: u64, packet: u64) -> Option<u64> {
        let heavy = EXCESS_PACKETS * packet;
        // The cap lets a path recover soon after a long time of heavy loss.
        self.excess = (self.excess + sample.lost * (HEAVY_ONE_IN - 1)).min(2 * heavy);
        if self.excess > heavy {
            self.verdict_left = 0;
            return None;
        }
        if sample.has_queue {
            return None;
        }
        if window < initial_window(packet) {
            self.verdict_left = VERDICT_PACKETS * packet;
        }
        (self.verdict_left > 0).then_some(WINDOW_PACKETS * packet)
    }
}

#[cfg(test)]
mod tests {
    use haystack_base::time::Instant;

    use super::*;

    const PACKET: u64 = 1000;

    /// Twenty packets arrive, and then `lost` packets are lost at a window of `window` packets.
    fn is_random(losses: &mut RandomLoss, lost: u64, window: u64, has_queue: bool) -> bool {
        losses.on_ack(20 * PACKET);
        let now = Instant::ZERO;
        let sample = LossSample { now, newest_sent_at: now, lost: lost * PACKET, in_flight: 0, has_queue };
        losses.on_loss(&sample, window * PACKET, PACKET).is_some()
    }

    #[test]
    fn loss_is_random_only_after_backing_off_has_not_ended_it() {
        let mut losses = RandomLoss::default();
        assert!(!is_random(&mut losses, 1, 10, false));
        assert!(!is_random(&mut losses, 1, 7, true), "a queue explains the loss");
        assert!(is_random(&mut losses, 1, 7, false));
        assert!(is_random(&mut losses, 1, 60, false));
        assert!(!is_random(&mut losses, 1, 60, true));
    }

    #[test]
    fn verdict_expires() {
        let mut losses = RandomLoss::default();
        assert!(is_random(&mut losses, 1, 7, false));
        let rounds = (0..1000).take_while(|_| is_random(&mut losses, 1, 60, false)).count();
        assert_eq!(rounds as u64, VERDICT_PACKETS / 20 - 1);
    }

    #[test]
    fn heavy_loss_ends_the_verdict_and_is_forgotten_later() {
        let mut losses = RandomLoss::default();
        assert!(is_random(&mut losses, 1, 7, false));
        assert!((0..100).all(|_| !is_random(&mut losses, 10, 2, false)));
        assert!((0..20).all(|_| !is_random(&mut losses, 1, 60, false)));
        assert!(is_random(&mut losses, 1, 7, false));
    }
}
