//! How long datagrams may be on a path: found by probes and given up where long ones vanish (RFC 8899).
//!
//! A probe is padding. It goes while there is more to say than one datagram holds, and counts neither as in flight nor as
//! lost, so that it says nothing of congestion.

use core::ops::RangeInclusive;
use std::net::SocketAddr;

use super::config::base_mtu;
use crate::time::{Duration, Instant};

/// Longest IP packets of usual paths, in bytes: through tunnels, over Ethernet, and with its jumbo frames.
const PACKETS: [usize; 3] = [1400, 1500, 9000];
/// Bytes of the IP and UDP headers.
const IPV4_HEADERS: usize = 28;
const IPV6_HEADERS: usize = 48;
/// The longest of them is rare, and the other end takes a probe that vanishes for a lost datagram: it is tried only after so
/// many packets that three more or less are no loss that anybody sees (judgement).
const RARE: usize = 9000;
const RARE_AFTER: u64 = 10_000;
/// Probes of one length that vanish until it is given up (RFC 8899, section 5.1.2).
const PROBES: u8 = 3;
/// Time until it is tried again (RFC 8899, section 5.1.1).
const RAISE_AFTER: Duration = Duration::from_secs(600);
/// Losses of nothing but long datagrams, one after the other and while only shorter ones arrive, which show that the path
/// has become narrower (docs/internals/links.md#path-mtu). Where one in five is lost by chance, that looks so once in
/// hundreds of lone datagrams, and costs little.
const SWALLOWED: u32 = 4;

/// What is known of a path's limit.
#[derive(Debug)]
pub(super) struct Mtu {
    /// Longest datagram that arrives, in bytes.
    now: usize,
    /// Longest datagram that any path takes.
    base: usize,
    headers: usize,
    /// Whether longer datagrams would be of use.
    wanted: bool,
    /// Probes of the next length that were sent, and number and length of the last one.
    probes: u8,
    under_way: Option<(u64, usize)>,
    /// No probe before this.
    rests_until: Instant,
    /// Losses since a datagram arrived that was as long as the shortest of them, and how long that was.
    swallowed: u32,
    vanishing: usize,
    /// Whether a short one arrived since the first of them.
    short_arrives: bool,
}

impl Mtu {
    pub(super) fn new(now: Instant, addr: SocketAddr) -> Self {
        let base = base_mtu(addr);
        let headers = if addr.ip().to_canonical().is_ipv4() { IPV4_HEADERS } else { IPV6_HEADERS };
        Self {
            now: base,
            base,
            headers,
            wanted: false,
            probes: 0,
            under_way: None,
            rests_until: now,
            swallowed: 0,
            vanishing: usize::MAX,
            short_arrives: false,
        }
    }

    /// What is known of the path, for an association that counts its packets anew.
    pub(super) fn over_new_numbers(self) -> Self {
        Self { under_way: None, ..self }
    }

    /// Longest datagram, in bytes.
    pub(super) const fn get(&self) -> usize {
        self.now
    }

    /// Longest datagram of which no path is known to be too narrow, in bytes.
    pub(super) const fn base(&self) -> usize {
        self.base
    }

    /// There was more to say than one datagram holds.
    pub(super) const fn want(&mut self) {
        self.wanted = true;
    }

    /// Whether [`Mtu::probe`] may have an answer.
    pub(super) const fn is_wanted(&self) -> bool {
        self.wanted
    }

    /// Length of the probe that is to be sent now as packet `number`, if any; the next one follows after `timeout` at the
    /// earliest.
    pub(super) fn probe(&mut self, now: Instant, timeout: Duration, number: u64) -> Option<usize> {
        if !core::mem::take(&mut self.wanted) || now < self.rests_until {
            return None;
        }
        let next = PACKETS.iter().map(|packet| packet - self.headers).find(|bytes| *bytes > self.now)?;
        if next + self.headers >= RARE && number < RARE_AFTER {
            return None;
        }
        if self.probes == PROBES {
            // Else every acknowledgement would be searched for the last one until the next search.
            (self.probes, self.under_way) = (0, None);
            self.rests_until = now + RAISE_AFTER;
            return None;
        }
        self.probes += 1;
        self.rests_until = now + timeout;
        self.under_way = Some((number, next));
        Some(next)
    }

    /// These packets arrived. True if datagrams may be longer now.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        mut ranges: impl Iterator<Item = RangeInclusive<u64>>,
    ) -> bool {
        let Some((number, bytes)) = self.under_way else { return false };
        if !ranges.any(|range| range.contains(&number)) {
            return false;
        }
        (self.now, self.probes, self.under_way, self.rests_until) = (bytes, 0, None, now);
        self.forgive();
        true
    }

    /// Datagrams arrived, the longest of so many bytes. True if the path has become narrower.
    pub(super) const fn on_arrived(&mut self, now: Instant, longest: usize) -> bool {
        if longest >= self.vanishing {
            self.forgive();
        } else if longest > 0 && self.swallowed > 0 {
            self.short_arrives = true;
        }
        self.judge(now)
    }

    /// Datagrams were lost together, the shortest of so many bytes. True if the path has become narrower.
    pub(super) fn on_lost(&mut self, now: Instant, shortest: usize) -> bool {
        // Where short ones vanish too, their length is not the reason.
        if shortest > self.base {
            self.swallowed = self.swallowed.saturating_add(1);
            self.vanishing = self.vanishing.min(shortest);
        }
        self.judge(now)
    }

    /// The same when nothing at all was heard for a probe timeout: if short ones are among them, the path is cut or jammed.
    pub(super) fn on_silence(&mut self, now: Instant, shortest: usize) -> bool {
        if shortest > 0 && shortest <= self.base {
            self.forgive();
        }
        self.on_lost(now, shortest)
    }

    /// Forgets the losses: their length was not the reason.
    const fn forgive(&mut self) {
        (self.swallowed, self.vanishing, self.short_arrives) = (0, usize::MAX, false);
    }

    const fn judge(&mut self, now: Instant) -> bool {
        if self.swallowed < SWALLOWED || !self.short_arrives {
            return false;
        }
        // From here the search begins anew: something between may still fit.
        (self.now, self.probes, self.under_way, self.rests_until) = (self.base, 0, None, now);
        self.forgive();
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

    /// Sends probes over a path that takes datagrams up to `limit`, until it rests; their lengths.
    fn search(mtu: &mut Mtu, now: &mut Instant, limit: usize) -> Vec<usize> {
        let mut probes = Vec::new();
        for number in RARE_AFTER..RARE_AFTER + 20 {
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

    #[test]
    fn the_longest_datagram_that_arrives_is_found_and_tried_again_later() {
        let (mut mtu, mut now) = (mtu("10.0.0.1:7400"), Instant::ZERO);
        assert_eq!(search(&mut mtu, &mut now, 1472), [1372, 1472, 8972, 8972, 8972]);
        assert_eq!(mtu.get(), 1472);
        assert_eq!(search(&mut mtu, &mut now, 8972), [], "it rests");
        now += RAISE_AFTER;
        assert_eq!(search(&mut mtu, &mut now, 8972), [8972]);
        assert_eq!(mtu.get(), 8972);
    }

    #[test]
    fn nobody_probes_who_has_little_to_say_or_talks_to_itself() {
        let mut quiet = mtu("10.0.0.1:7400");
        assert_eq!(quiet.probe(Instant::ZERO, TIMEOUT, 1), None);
        let mut own = mtu("127.0.0.1:7400");
        own.want();
        assert_eq!(own.probe(Instant::ZERO, TIMEOUT, 1), None);
    }

    #[test]
    fn ipv6_leaves_less_room() {
        let (mut mtu, mut now) = (mtu("[fd00::1]:7400"), Instant::ZERO);
        assert_eq!(search(&mut mtu, &mut now, 1452), [1352, 1452, 8952, 8952, 8952]);
    }

    #[test]
    fn only_losses_that_spare_the_short_ones_make_a_path_narrow() {
        let (mut mtu, mut now) = (mtu("10.0.0.1:7400"), Instant::ZERO);
        search(&mut mtu, &mut now, 1472);
        for _ in 0..100 {
            // A cut: nothing arrives at all.
            assert!(!mtu.on_lost(now, 1472));
        }
        assert!(!mtu.on_arrived(now, 1472), "it was one");
        for _ in 0..100 {
            // Losses by chance.
            assert!(!mtu.on_lost(now, 1472) && !mtu.on_arrived(now, 40) && !mtu.on_arrived(now, 1472));
        }
        for _ in 0..100 {
            assert!(!mtu.on_lost(now, 1100) && !mtu.on_arrived(now, 1100), "short ones vanish as well");
        }
        for _ in 0..100 {
            // As many as make a path narrow, but then a cut.
            assert!((0..9).all(|_| !mtu.on_lost(now, 1472)));
            assert!(!mtu.on_silence(now, 1200) && !mtu.on_arrived(now, 1200));
        }
        assert!(!mtu.on_lost(now, 1472) && !mtu.on_arrived(now, 1300));
        assert!(!mtu.on_lost(now, 1472) && !mtu.on_lost(now, 1472));
        assert!(mtu.on_lost(now, 1472));
        assert_eq!(mtu.get(), 1200);
        assert_eq!(search(&mut mtu, &mut now, 1372), [1372, 1472, 1472, 1472]);
        assert_eq!(mtu.get(), 1372, "what fits is found at once");
    }
}
