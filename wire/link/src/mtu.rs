//! Path MTU discovery and black hole detection (RFC 8899).
//!
//! Probes are padding, sent only while more than one datagram of data is queued. They count neither as in flight nor as
//! lost, so they do not affect congestion control.

use core::ops::RangeInclusive;
use std::net::SocketAddr;

use haystack_base::time::{Duration, Instant};

use super::config::base_mtu;
use super::rtt::GRANULARITY;

/// The common IP MTUs to probe, in bytes: tunnels, standard Ethernet and jumbo frames.
const PACKETS: [usize; 3] = [1400, 1500, 9000];
/// Bytes of the IP and UDP headers.
const IPV4_HEADERS: u8 = 28;
const IPV6_HEADERS: u8 = 48;
/// Jumbo frames are rare, and failed probes raise the remote's loss estimate. This size is therefore probed only after
/// [`JUMBO_AFTER`] packets, on links so busy that the estimate soon forgets three losses.
const JUMBO: usize = 9000;
const JUMBO_AFTER: u64 = 1_000;
/// Lost probes after which a size is abandoned (RFC 8899, section 5.1.2).
const PROBES: u8 = 3;
/// Delay before an abandoned size is probed again (RFC 8899, section 5.1.1).
const RAISE_AFTER: Duration = Duration::from_secs(600);
/// After the MTU has shrunk, that delay starts at about a second, and doubles this often. Heavy random loss can mimic a
/// black hole and then take all probes. It must not leave the path with small datagrams long after it has ended.
const HALVINGS: u8 = 9;
/// The MTU is assumed to have shrunk after this many consecutive losses of large datagrams while smaller ones arrive
/// (docs/internals/links.md#path-mtu). At 20 % random loss, this misfires once in hundreds of datagrams, which only
/// restarts the search.
const BLACK_HOLE_LOSSES: u8 = 4;

/// The MTU discovery state of a path.
#[derive(Debug, Default)]
pub(super) struct Mtu {
    /// The current path MTU: the longest datagram known to arrive, in bytes.
    now: usize,
    /// The datagram size that every path supports.
    base: usize,
    headers: u8,
    /// Whether a probe was requested because the queued data exceeded one datagram.
    wanted: bool,
    /// Probes sent for the next larger size.
    probes: u8,
    /// The packet number of the last probe, which has the [next size](Self::next_size).
    under_way: Option<u64>,
    /// The earliest time of the next MTU probe.
    next_probe_at: Instant,
    /// How often [`RAISE_AFTER`] is halved for the next size that is abandoned.
    halvings: u8,
    /// Consecutive loss events of large datagrams. Reset when a datagram of at least `smallest_lost` bytes is
    /// acknowledged.
    losses: u8,
    smallest_lost: u16,
    /// The earliest time of the next loss event. The packets of one burst are declared lost one after another, and
    /// reordering alone can cause that.
    next_event_at: Instant,
    /// Whether a smaller datagram arrived since the first counted loss.
    short_arrives: bool,
}

impl Mtu {
    pub(super) fn new(now: Instant, addr: SocketAddr) -> Self {
        let base = base_mtu(addr);
        let headers = if addr.ip().to_canonical().is_ipv4() { IPV4_HEADERS } else { IPV6_HEADERS };
        Self { now: base, base, headers, next_probe_at: now, smallest_lost: u16::MAX, ..Self::default() }
    }

    /// Carries the state over to a new association, whose packet numbers restart.
    pub(super) fn over_new_numbers(self) -> Self {
        Self { under_way: None, ..self }
    }

    /// Longest datagram, in bytes.
    pub(super) const fn get(&self) -> usize {
        self.now
    }

    /// The datagram size that every path supports, in bytes.
    pub(super) const fn base(&self) -> usize {
        self.base
    }

    /// Requests a probe, because the queued data exceeded one datagram.
    pub(super) const fn want(&mut self) {
        self.wanted = true;
    }

    /// Whether a probe has been requested.
    pub(super) const fn is_wanted(&self) -> bool {
        self.wanted
    }

    /// The smallest datagram size to probe above the current one.
    fn next_size(&self) -> Option<usize> {
        PACKETS.iter().map(|packet| packet - usize::from(self.headers)).find(|bytes| *bytes > self.now)
    }

    /// If an MTU probe is due, records it as packet `number` and returns its size. Unless it is acknowledged, the next
    /// probe waits at least `timeout`.
    pub(super) fn probe(&mut self, now: Instant, timeout: Duration, number: u64) -> Option<usize> {
        if !core::mem::take(&mut self.wanted) || now < self.next_probe_at {
            return None;
        }
        let next = self.next_size()?;
        if next + usize::from(self.headers) >= JUMBO && number < JUMBO_AFTER {
            return None;
        }
        if self.probes == PROBES {
            // Forget the last probe, so that ACKs are no longer searched for it.
            self.probes = 0;
            self.under_way = None;
            self.next_probe_at = now + RAISE_AFTER / (1 << self.halvings);
            self.halvings = self.halvings.saturating_sub(1);
            return None;
        }
        self.probes += 1;
        self.next_probe_at = now + timeout;
        self.under_way = Some(number);
        Some(next)
    }

    /// Checks acknowledged ranges for the pending probe. Returns whether the MTU increased.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        mut ranges: impl Iterator<Item = RangeInclusive<u64>>,
    ) -> bool {
        let Some(number) = self.under_way else { return false };
        let Some(bytes) = self.next_size() else { return false };
        if !ranges.any(|range| range.contains(&number)) {
            return false;
        }
        self.now = bytes;
        self.probes = 0;
        self.under_way = None;
        self.next_probe_at = now;
        self.reset_losses();
        true
    }

    /// Records the size of the largest acknowledged datagram. Returns whether the MTU was reduced.
    pub(super) const fn on_arrived(&mut self, now: Instant, longest: usize) -> bool {
        if longest >= self.smallest_lost as usize {
            self.reset_losses();
        } else if longest > 0 && self.losses > 0 {
            self.short_arrives = true;
        }
        self.detect_black_hole(now)
    }

    /// Records the size of the smallest datagram in a loss event. Returns whether the MTU was reduced.
    pub(super) fn on_lost(&mut self, now: Instant, shortest: usize) -> bool {
        // If small datagrams are lost too, size is not the cause.
        if shortest > self.base && now >= self.next_event_at {
            self.next_event_at = now + GRANULARITY;
            self.losses = self.losses.saturating_add(1);
            self.smallest_lost = self.smallest_lost.min(shortest as u16);
        }
        self.detect_black_hole(now)
    }

    /// Like [`Self::on_lost`], for a probe timeout. Lost small datagrams indicate an outage, which resets the count.
    pub(super) fn on_silence(&mut self, now: Instant, shortest: usize) -> bool {
        if shortest > 0 && shortest <= self.base {
            self.reset_losses();
        }
        self.on_lost(now, shortest)
    }

    /// Resets black hole detection.
    const fn reset_losses(&mut self) {
        self.losses = 0;
        self.smallest_lost = u16::MAX;
        self.short_arrives = false;
    }

    const fn detect_black_hole(&mut self, now: Instant) -> bool {
        if self.losses < BLACK_HOLE_LOSSES || !self.short_arrives {
            return false;
        }
        // Restart the search from the base size, since an intermediate size may still fit.
        self.now = self.base;
        self.halvings = HALVINGS;
        self.probes = 0;
        self.under_way = None;
        self.next_probe_at = now;
        self.reset_losses();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn mtu(addr: &str) -> Mtu {
        Mtu::new(Instant::ZERO, addr.parse().unwrap())
    }

    /// Runs the search on a path with MTU `limit` and returns the probe sizes.
    fn search(mtu: &mut Mtu, now: &mut Instant, limit: usize) -> Vec<usize> {
        let mut probes = Vec::new();
        for number in JUMBO_AFTER..JUMBO_AFTER + 20 {
            mtu.want();
            if let Some(bytes) = mtu.probe(*now, TIMEOUT, number) {
                probes.push(bytes);
                assert!(!mtu.on_ack(*now, [0..=number - 1, number + 1..=99].into_iter()));
                assert!(bytes > limit || mtu.on_ack(*now, std::iter::once(number..=number)));
            }
            *now += TIMEOUT;
        }
        probes
    }

    /// Reports a loss event of its own. Returns whether the MTU was reduced.
    fn lose(mtu: &mut Mtu, now: &mut Instant, bytes: usize) -> bool {
        *now += GRANULARITY;
        mtu.on_lost(*now, bytes)
    }

    #[test]
    fn losses_of_one_burst_are_one_event() {
        let mut mtu = mtu("10.0.0.1:7400");
        let mut now = Instant::ZERO;
        search(&mut mtu, &mut now, 1472);
        assert!((0..100).all(|_| !mtu.on_lost(now, 1472) && !mtu.on_arrived(now, 1300)));
    }

    #[test]
    fn search_finds_the_mtu_and_retries_larger_sizes_later() {
        let mut mtu = mtu("10.0.0.1:7400");
        let mut now = Instant::ZERO;
        assert_eq!(search(&mut mtu, &mut now, 1472), [1372, 1472, 8972, 8972, 8972]);
        assert_eq!(mtu.get(), 1472);
        assert_eq!(search(&mut mtu, &mut now, 8972), [], "the search is paused");
        now += RAISE_AFTER;
        assert_eq!(search(&mut mtu, &mut now, 8972), [8972]);
        assert_eq!(mtu.get(), 8972);
    }

    #[test]
    fn size_that_was_lost_is_probed_again_soon_and_then_ever_more_rarely() {
        let mut mtu = mtu("10.0.0.1:7400");
        let mut now = Instant::ZERO;
        search(&mut mtu, &mut now, 8972);
        assert!((0..BLACK_HOLE_LOSSES).all(|_| !lose(&mut mtu, &mut now, 8972)) && mtu.on_arrived(now, 40));
        let end = now + RAISE_AFTER * 5 / 2;
        let mut probes = Vec::new();
        while now < end {
            probes.push(search(&mut mtu, &mut now, 1200).len());
        }
        assert!(probes[..2].iter().sum::<usize>() > usize::from(PROBES), "{probes:?}");
        // The first round, one after each halved pause, and one after the full pause.
        assert_eq!(probes.iter().sum::<usize>(), usize::from((HALVINGS + 2) * PROBES));
    }

    #[test]
    fn idle_and_loopback_paths_are_not_probed() {
        let mut quiet = mtu("10.0.0.1:7400");
        assert_eq!(quiet.probe(Instant::ZERO, TIMEOUT, 1), None);
        let mut own = mtu("127.0.0.1:7400");
        own.want();
        assert_eq!(own.probe(Instant::ZERO, TIMEOUT, 1), None);
    }

    #[test]
    fn ipv6_probes_allow_for_the_larger_header() {
        let mut mtu = mtu("[fd00::1]:7400");
        let mut now = Instant::ZERO;
        assert_eq!(search(&mut mtu, &mut now, 1452), [1352, 1452, 8952, 8952, 8952]);
    }

    #[test]
    fn mtu_is_reduced_only_if_small_datagrams_still_arrive() {
        let mut mtu = mtu("10.0.0.1:7400");
        let mut now = Instant::ZERO;
        search(&mut mtu, &mut now, 1472);
        for _ in 0..100 {
            // An outage: nothing arrives.
            assert!(!lose(&mut mtu, &mut now, 1472));
        }
        assert!(!mtu.on_arrived(now, 1472), "an outage keeps the MTU");
        for _ in 0..100 {
            // Random loss: some large datagrams still arrive, so the MTU must not shrink.
            assert!(
                !lose(&mut mtu, &mut now, 1472) && !mtu.on_arrived(now, 40) && !mtu.on_arrived(now, 1472)
            );
        }
        for _ in 0..100 {
            assert!(
                !lose(&mut mtu, &mut now, 1100) && !mtu.on_arrived(now, 1100),
                "short ones vanish as well"
            );
        }
        for _ in 0..100 {
            // Enough losses to reduce the MTU, but they turn out to be an outage.
            assert!((0..9).all(|_| !lose(&mut mtu, &mut now, 1472)));
            assert!(!mtu.on_silence(now, 1200) && !mtu.on_arrived(now, 1200));
        }
        assert!(!lose(&mut mtu, &mut now, 1472) && !mtu.on_arrived(now, 1300));
        assert!(!lose(&mut mtu, &mut now, 1472) && !lose(&mut mtu, &mut now, 1472));
        assert!(lose(&mut mtu, &mut now, 1472));
        assert_eq!(mtu.get(), 1200);
        // The search lasts long enough to try the lost size twice.
        assert_eq!(search(&mut mtu, &mut now, 1372), [1372, 1472, 1472, 1472, 1472, 1472, 1472]);
        assert_eq!(mtu.get(), 1372, "what fits is found at once");
    }
}
