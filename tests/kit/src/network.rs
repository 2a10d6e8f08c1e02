//! A simulated network with one directed link per ordered pair of addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::{Bursts, Damage, Dice, FaultCounts, Faults, LinkFault, Ppm, Queue, nanos};

#[cfg(test)]
mod tests;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLISECOND;
/// The size limit of [`LinkFault::DropLarge`].
const SMALL_BYTES_MAX: usize = 600;
/// The maximum duration of a [`Bursts::PerMessage`] burst. Otherwise only further messages could end it, so it would
/// drag on once the sender backs off.
const BURST_MAX: u64 = SECOND;
/// Datagrams kept for [`Faults::replay`].
const RECORDED_MAX: usize = 2_000;

/// A message with its addresses.
#[derive(Clone, Debug)]
pub struct Envelope<M, A = usize> {
    /// The sender.
    pub from: A,
    /// The receiver.
    pub to: A,
    /// The payload.
    pub message: M,
}

/// The arrival of one copy of a message.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// When it arrives.
    pub at: u64,
    /// The damage to apply to this copy.
    pub damage: Damage,
}

#[derive(Debug, Default)]
struct Link {
    delay: u64,
    cuts: u32,
    size_limits: u32,
    loss: Ppm,
    extra_delay: u64,
    clogged_until: u64,
    in_burst: bool,
    /// When `in_burst` expires.
    burst_deadline: u64,
    busy_until: u64,
    last_arrival: u64,
    affected: [u64; 5],
}

impl Link {
    const fn counter(fault: LinkFault) -> usize {
        match fault {
            LinkFault::Cut => 0,
            LinkFault::Lossy(_) => 1,
            LinkFault::Slow(_) => 2,
            LinkFault::Clogged(_) => 3,
            LinkFault::DropLarge => 4,
        }
    }

    fn count(&mut self, fault: LinkFault, hit: bool) -> bool {
        count(&mut self.affected[Self::counter(fault)], hit)
    }

    fn advance_burst(&mut self, now: u64, bursts: Bursts, dice: &mut Dice) -> bool {
        match bursts {
            Bursts::PerMessage(_, end) if self.in_burst && now < self.burst_deadline => {
                self.in_burst = !dice.bernoulli(end);
            }
            Bursts::PerMessage(start, _) => {
                self.in_burst = dice.bernoulli(start);
                self.burst_deadline = now + BURST_MAX;
            }
            Bursts::Timed(gap, length) => {
                while self.burst_deadline <= now {
                    self.in_burst = !self.in_burst;
                    self.burst_deadline += dice.exponential(nanos(if self.in_burst { length } else { gap }));
                }
            }
        }
        self.in_burst
    }
}

/// Increments `counter` if `hit`, and returns `hit`.
fn count(counter: &mut u64, hit: bool) -> bool {
    *counter += u64::from(hit);
    hit
}

/// Carries messages `M` between addresses `A`. Faults apply when a message is sent, so a cut does not drop messages
/// already in flight.
#[derive(Debug)]
pub struct Network<M = (), A = usize> {
    /// The behaviour of all links.
    pub faults: Faults,
    /// One side of a partition: these addresses reach only each other.
    pub isolated: BTreeSet<A>,
    /// The faults so far.
    pub counts: FaultCounts,
    /// Per-link state. Links that need none are omitted, so that large clusters stay cheap to simulate.
    links: BTreeMap<(A, A), Link>,
    in_flight: Queue<Envelope<M, A>>,
    recorded: Vec<Envelope<M, A>>,
    dice: Dice,
}

impl<M: Clone, A: Copy + Ord> Network<M, A> {
    /// A network that connects all addresses.
    pub fn new(seed: u64, faults: Faults) -> Self {
        Self::with_dice(Dice::new(seed, "net"), faults)
    }

    /// Like [`Self::new`], with a given random stream.
    pub fn with_dice(dice: Dice, faults: Faults) -> Self {
        let (isolated, counts, links, in_flight, recorded) = Default::default();
        Self { faults, isolated, counts, links, in_flight, recorded, dice }
    }

    /// Sends a message that has no size and cannot be damaged.
    pub fn send(&mut self, now: u64, from: A, to: A, message: M) {
        let [first, second] = self.route(now, from, to, 0);
        let copy = second.map(|arrival| (arrival, message.clone()));
        for (arrival, message) in first.map(|arrival| (arrival, message)).into_iter().chain(copy) {
            self.deliver_at(arrival.at, from, to, message);
        }
    }

    /// Delivers a message exactly once after the link's delay, even across a cut.
    pub fn deliver(&mut self, now: u64, from: A, to: A, message: M) {
        let at = self.arrival_time(now, from, to);
        self.deliver_at(at, from, to, message);
    }

    /// Delivers a message at a given time, bypassing all faults.
    pub fn deliver_at(&mut self, at: u64, from: A, to: A, message: M) {
        self.in_flight.push(at, Envelope { from, to, message });
    }

    /// When the next message arrives.
    pub fn next_arrival(&self) -> Option<u64> {
        self.in_flight.next_time()
    }

    /// Takes the next message that has arrived by `now`.
    pub fn receive(&mut self, now: u64) -> Option<Envelope<M, A>> {
        self.in_flight.pop(now)
    }

    /// Drops all messages in flight.
    pub fn drop_in_flight(&mut self) {
        self.in_flight = Queue::default();
    }

    /// Decides whether and when a message and its possible duplicate arrive. The caller must queue them itself.
    pub fn route(&mut self, now: u64, from: A, to: A, bytes: usize) -> [Option<Arrival>; 2] {
        if !self.transmit(now, from, to, bytes) {
            return [None, None];
        }
        let at = self.arrival_time(now, from, to);
        let Self { faults, counts, dice, .. } = self;
        let intact = |at| Arrival { at, damage: Damage::None };
        if dice.bernoulli(faults.late) {
            let late = now + dice.magnitude(100, 10_000) * MILLISECOND;
            return [Some(intact(late)), dice.coin().then_some(intact(at))];
        }
        let damage = if count(&mut counts.flipped, dice.bernoulli(faults.corruption)) {
            Damage::Flipped
        } else if count(&mut counts.truncated, dice.bernoulli(faults.truncation)) {
            Damage::Truncated
        } else {
            Damage::None
        };
        let duplicate = count(&mut counts.duplicated, dice.bernoulli(faults.duplication)).then(|| {
            let at = if self.faults.fifo { at } else { self.arrival_time(now, from, to) };
            intact(at + self.dice.range(0, nanos(self.faults.reorder_window)))
        });
        [Some(Arrival { at, damage }), duplicate]
    }

    /// Whether one transmission gets through. With [`Self::deliver`], this models a retransmitting sender.
    pub fn transmit(&mut self, now: u64, from: A, to: A, bytes: usize) -> bool {
        let partitioned = self.is_partitioned(from, to);
        self.with_link(from, to, |link, faults, counts, dice| {
            let large = link.size_limits > 0 && bytes > SMALL_BYTES_MAX;
            let wait = link.busy_until.saturating_sub(now);
            if count(&mut counts.cut, partitioned || link.count(LinkFault::Cut, link.cuts > 0))
                || count(&mut counts.dropped_large, link.count(LinkFault::DropLarge, large))
                || count(&mut counts.over_mtu, bytes > faults.mtu)
                || count(&mut counts.overflowed, Duration::from_nanos(wait) > faults.queue_max)
            {
                return false;
            }
            if faults.bandwidth < u64::MAX {
                link.busy_until = now + wait + bytes as u64 * SECOND / faults.bandwidth;
            }
            let in_burst = faults.bursts.is_some_and(|bursts| link.advance_burst(now, bursts, dice));
            !(count(&mut counts.lost_in_burst, in_burst && dice.bernoulli(faults.burst_loss))
                || count(&mut counts.lost, dice.bernoulli(faults.loss))
                || link.count(LinkFault::Lossy(0), dice.chance(link.loss)))
        })
    }

    fn arrival_time(&mut self, now: u64, from: A, to: A) -> u64 {
        self.with_link(from, to, |link, faults, counts, dice| {
            let earliest = now.max(link.busy_until) + nanos(faults.delay) + link.delay + link.extra_delay;
            link.count(LinkFault::Slow(0), link.extra_delay > 0);
            link.count(LinkFault::Clogged(0), earliest < link.clogged_until);
            let jitter = if faults.jitter.is_zero() { 0 } else { dice.below(nanos(faults.jitter)) };
            let mut at = earliest.max(link.clogged_until) + jitter;
            if count(&mut counts.reordered, dice.bernoulli(faults.reordering)) {
                at += dice.range(0, nanos(faults.reorder_window));
            } else if faults.fifo {
                at = at.max(link.last_arrival);
                link.last_arrival = at;
            }
            at
        })
    }

    /// Calls `call` with a link, which is stored only if the faults need state per link.
    fn with_link<T>(
        &mut self,
        from: A,
        to: A,
        call: impl FnOnce(&mut Link, &Faults, &mut FaultCounts, &mut Dice) -> T,
    ) -> T {
        let Self { faults, counts, dice, links, .. } = self;
        if let Some(link) = links.get_mut(&(from, to)) {
            return call(link, faults, counts, dice);
        }
        let mut link = new_link(faults, dice);
        let result = call(&mut link, faults, counts, dice);
        if faults.fifo || faults.bursts.is_some() || link.delay > 0 || link.busy_until > 0 {
            links.insert((from, to), link);
        }
        result
    }

    fn link(&mut self, from: A, to: A) -> &mut Link {
        self.links.entry((from, to)).or_insert_with(|| new_link(&self.faults, &mut self.dice))
    }

    /// When a link will have transmitted everything that waits for it.
    pub fn busy_until(&self, from: A, to: A) -> u64 {
        self.links.get(&(from, to)).map_or(0, |link| link.busy_until)
    }

    /// Starts a fault on one link.
    pub fn inject(&mut self, from: A, to: A, fault: LinkFault) {
        let link = self.link(from, to);
        match fault {
            LinkFault::Cut => link.cuts += 1,
            LinkFault::DropLarge => link.size_limits += 1,
            LinkFault::Lossy(ppm) => link.loss = ppm,
            LinkFault::Slow(delay) => link.extra_delay = delay,
            LinkFault::Clogged(until) => link.clogged_until = until,
        }
    }

    /// Ends a fault on one link.
    pub fn revert(&mut self, from: A, to: A, fault: LinkFault) {
        let link = self.link(from, to);
        match fault {
            LinkFault::Cut => link.cuts = link.cuts.saturating_sub(1),
            LinkFault::DropLarge => link.size_limits = link.size_limits.saturating_sub(1),
            LinkFault::Lossy(_) => link.loss = 0,
            LinkFault::Slow(_) => link.extra_delay = 0,
            LinkFault::Clogged(_) => link.clogged_until = 0,
        }
    }

    /// How many messages this kind of fault has affected on one link.
    pub fn affected(&self, from: A, to: A, fault: LinkFault) -> u64 {
        self.links.get(&(from, to)).map_or(0, |link| link.affected[Link::counter(fault)])
    }

    /// Cuts one direction.
    pub fn cut(&mut self, from: A, to: A) {
        self.inject(from, to, LinkFault::Cut);
    }

    /// Cuts both directions.
    pub fn cut_both(&mut self, a: A, b: A) {
        self.cut(a, b);
        self.cut(b, a);
    }

    /// Cuts or restores one direction, however often it was cut before.
    pub fn set_cut(&mut self, from: A, to: A, cut: bool) {
        self.link(from, to).cuts = cut.into();
    }

    /// Whether a cut or the partition blocks this direction.
    pub fn is_cut(&self, from: A, to: A) -> bool {
        self.is_partitioned(from, to) || self.links.get(&(from, to)).is_some_and(|link| link.cuts > 0)
    }

    fn is_partitioned(&self, from: A, to: A) -> bool {
        self.isolated.contains(&from) != self.isolated.contains(&to)
    }

    /// Ends all cuts and the partition.
    pub fn heal(&mut self) {
        self.isolated.clear();
        self.links.values_mut().for_each(|link| link.cuts = 0);
    }

    /// Ends every [`LinkFault`], burst and backlog on the links among the selected addresses.
    pub fn reset_links(&mut self, selected: impl Fn(A) -> bool) {
        for (_, link) in self.links.iter_mut().filter(|((from, to), _)| selected(*from) && selected(*to)) {
            *link = Link { delay: link.delay, affected: link.affected, ..Link::default() };
        }
    }
}

fn new_link(faults: &Faults, dice: &mut Dice) -> Link {
    let (min, max) = faults.link_delay;
    Link { delay: if max.is_zero() { 0 } else { dice.magnitude(nanos(min), nanos(max)) }, ..Link::default() }
}

impl<M: Clone> Network<M> {
    /// Sets up all links among the addresses `0..hosts`: those where `works(from, to)` is false are cut.
    pub fn connect(&mut self, hosts: usize, works: impl Fn(usize, usize) -> bool) {
        for from in 0..hosts {
            (0..hosts).for_each(|to| self.set_cut(from, to, !works(from, to)));
        }
    }
}

impl<A: Copy + Ord> Network<Vec<u8>, A> {
    /// Sends bytes, which are also subject to size limits, bandwidth, damage and replay.
    pub fn send_datagram(&mut self, now: u64, from: A, to: A, bytes: &[u8]) {
        if self.faults.replay > 0.0 {
            if self.recorded.len() == RECORDED_MAX {
                self.recorded.swap_remove(self.dice.index(RECORDED_MAX));
            }
            self.recorded.push(Envelope { from, to, message: bytes.to_vec() });
            if self.dice.bernoulli(self.faults.replay) {
                let old = self.recorded[self.dice.index(self.recorded.len())].clone();
                self.deliver(now, old.from, old.to, old.message);
            }
        }
        for arrival in self.route(now, from, to, bytes.len()).into_iter().flatten() {
            let mut bytes = bytes.to_vec();
            arrival.damage.apply(&mut bytes, &mut self.dice);
            self.deliver_at(arrival.at, from, to, bytes);
        }
    }
}
