//! Decides which reservation may grow, which must give way, and when a wait ends.
//!
//! Holders grow step by step, and their final sizes are unknown. The ledger therefore grants optimistically, and breaks a
//! deadlock in favor of the oldest waiter.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_memory::{Budget, Share, Use};
use haystack_wire::Instant;

/// A wait ends if the holders ahead of it make no progress for this long.
pub(super) const STALL_MAX: Duration = Duration::from_secs(6);
/// A wait ends after this time in any case.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// Slow clients are closed for a holder that has waited this long.
pub(super) const URGENT_AFTER: Duration = Duration::from_millis(500);
/// A request fails only for a deadlock that has lasted this long, since other uses may free memory too.
const DEADLOCK_TIME: Duration = Duration::from_secs(1);
/// A holder is *modest* up to this size, which covers one read and a few MiB, or up to this part of the memory.
const MODEST_BYTES: usize = 24 << 20;
const MODEST_DIVISOR: usize = 32;

/// What a waiting holder must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Continues,
    /// It must free all but its request, and may then wait on.
    Yields,
    /// It must fail without effect.
    Ends,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Plan {
    pub(super) kept: usize,
    pub(super) expected: usize,
    pub(super) is_committing: bool,
}

#[derive(Debug, Default)]
struct Waiter {
    /// The size that the holder needs, and the size that it waits for, which includes what it expects to need.
    least: usize,
    wanted: usize,
    /// When the wait began, and when others last made progress. The holder's next review sets them.
    since: Option<Instant>,
    progress_at: Option<Instant>,
    is_urgent: bool,
}

#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) memory: Budget,
    share: Share,
    /// The sum of `held`.
    total: usize,
    /// The sizes of the reservations that are not empty.
    held: BTreeMap<u64, usize>,
    plans: BTreeMap<u64, Plan>,
    waiters: BTreeMap<u64, Waiter>,
    /// The bytes that slow clients hold, by gateway.
    slow: BTreeMap<usize, usize>,
    last_number: u64,
}

impl Ledger {
    pub(super) fn new(memory: &Budget) -> Self {
        Self {
            memory: memory.clone(),
            share: memory.share(Use::Commands),
            total: 0,
            held: BTreeMap::new(),
            plans: BTreeMap::new(),
            waiters: BTreeMap::new(),
            slow: BTreeMap::new(),
            last_number: 0,
        }
    }

    pub(super) const fn open(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn usage(&self) -> (usize, usize) {
        (self.total, self.waiters.len())
    }

    pub(super) fn held(&self, number: u64) -> usize {
        self.held.get(&number).copied().unwrap_or(0)
    }

    pub(super) fn plan(&mut self, number: u64) -> &mut Plan {
        self.plans.entry(number).or_default()
    }

    fn plan_of(&self, number: u64) -> Plan {
        self.plans.get(&number).copied().unwrap_or_default()
    }

    fn available(&self) -> usize {
        self.memory.available(Use::Commands) as usize
    }

    fn modest_bytes(&self) -> usize {
        MODEST_BYTES.max(self.memory.attainable() as usize / MODEST_DIVISOR)
    }

    /// The bytes of the holders that do not wait, and so will free them without help.
    fn passing(&self) -> usize {
        self.held
            .iter()
            .filter(|(number, _)| !self.waiters.contains_key(number))
            .map(|(_, bytes)| bytes)
            .sum()
    }

    fn committing(&self) -> impl Iterator<Item = (u64, usize)> {
        self.held
            .iter()
            .map(|(number, bytes)| (*number, *bytes))
            .filter(|it| self.plan_of(it.0).is_committing)
    }

    /// Commits stage their data among the records for a moment. That must delay other commands, and not refuse them.
    pub(super) fn limit(&self) -> usize {
        self.memory.attainable() as usize + self.committing().map(|(_, bytes)| bytes).sum::<usize>()
    }

    fn set(&mut self, number: u64, bytes: usize) {
        let old = if bytes == 0 { self.held.remove(&number) } else { self.held.insert(number, bytes) };
        let old = old.unwrap_or(0);
        self.total = self.total - old + bytes;
        self.share.set(self.total as u64);
        if bytes != old && !self.waiters.is_empty() {
            // Modest holders that overtake a waiter bring it no closer to its memory.
            let first = if bytes.max(old) > self.modest_bytes() { 0 } else { number };
            self.waiters.range_mut(first..).for_each(|(_, waiter)| waiter.progress_at = None);
        }
    }

    pub(super) fn settle(&mut self, number: u64, bytes: usize) {
        self.waiters.remove(&number);
        self.plans.remove(&number);
        self.set(number, bytes);
    }

    pub(super) fn release_spare(&mut self, number: u64) {
        self.set(number, self.held(number).min(self.plan_of(number).kept));
    }

    pub(super) fn try_set(&mut self, number: u64, bytes: usize) -> bool {
        self.plan(number).is_committing = false;
        let Plan { kept, expected, .. } = self.plan_of(number);
        let least = bytes.max(kept);
        let held = self.held(number);
        let mut wanted = least.max(expected.min(held));
        if least > held {
            // A mere expectation leaves room for modest commands, but not for a second one of its size.
            wanted = least.max(expected.min((self.available() + self.total) / 3 * 2));
            if !self.may_grow(number, wanted) || !self.share.try_set((self.total - held + wanted) as u64) {
                let waiter = self.waiters.entry(number).or_default();
                waiter.least = least;
                waiter.wanted = wanted;
                return false;
            }
        }
        self.waiters.remove(&number);
        self.set(number, wanted);
        true
    }

    /// Whether a holder begins something by growing to this size. One that has begun must be able to finish, since only
    /// that frees its memory. But every read begins as a modest one, so a read that becomes large counts as new.
    fn is_new(&self, number: u64, wanted: usize, modest_bytes: usize) -> bool {
        let held = self.held(number);
        held == 0 || wanted > modest_bytes && held <= modest_bytes && self.plan_of(number).kept == 0
    }

    /// Returns the test whether a holder may compete for this size. While a large request waits, no other large command
    /// begins, however old it is. Two requests could leave neither enough to finish.
    fn competes(&self) -> impl Fn(u64, usize) -> bool {
        let modest_bytes = self.modest_bytes();
        let is_closed = self.held.keys().any(|number| {
            self.waiters.get(number).is_some_and(|it| it.wanted > modest_bytes)
                && self.plan_of(*number).kept > 0
        });
        move |number, wanted| {
            !is_closed || wanted <= modest_bytes || !self.is_new(number, wanted, modest_bytes)
        }
    }

    /// Whether a holder can grow to this size, and still leave the older waiters what is due to them.
    fn may_grow(&self, number: u64, wanted: usize) -> bool {
        let held = self.held(number);
        let mut available = self.available();
        if wanted - held > available {
            self.memory.note_refusal();
            return false;
        }
        let modest_bytes = self.modest_bytes();
        let is_modest = wanted <= modest_bytes;
        let is_new = self.is_new(number, wanted, modest_bytes);
        let competes = self.competes();
        if !competes(number, wanted) {
            return false;
        }
        // A new holder must not overtake a waiter that is kept waiting only by earlier overtakers of its kind. A waiter
        // is thus overtaken only while it would have to wait anyway.
        let mut peers = self
            .held
            .iter()
            .filter(|(_, bytes)| is_new && (!is_modest || **bytes <= modest_bytes))
            .peekable();
        let mut overtakers: usize = peers.clone().map(|(_, bytes)| bytes).sum();
        for (older, waiter) in self.waiters.range(..number).filter(|(older, it)| competes(**older, it.wanted))
        {
            while let Some((_, bytes)) = peers.next_if(|(peer, _)| *peer <= older) {
                overtakers -= bytes;
            }
            let growth = waiter.wanted - self.held(*older);
            if growth <= available + overtakers {
                available = available.saturating_sub(growth);
            }
            if wanted - held > available {
                return false;
            }
        }
        true
    }

    pub(super) fn note_progress(&mut self) {
        self.waiters.values_mut().for_each(|waiter| waiter.progress_at = None);
    }

    pub(super) fn review(&mut self, now: Instant, number: u64) -> Wait {
        let modest_bytes = self.modest_bytes();
        // A commit changes no reservation for long, but it ends by itself if it stalls.
        let awaits_commit = self.committing().any(|(other, bytes)| other < number || bytes > modest_bytes);
        let Some(waiter) = self.waiters.get_mut(&number) else { return Wait::Continues };
        waiter.progress_at = waiter.progress_at.filter(|_| !awaits_commit);
        let waited = now.saturating_since(*waiter.since.get_or_insert(now));
        let stalled = now.saturating_since(*waiter.progress_at.get_or_insert(now));
        waiter.is_urgent = waited >= URGENT_AFTER;
        if stalled >= STALL_MAX || waited >= WAIT_MAX {
            return Wait::Ends;
        }
        if self.held(number) == 0 {
            return Wait::Continues;
        }
        match self.break_deadlock() {
            Some((victim, wait))
                if victim == number && (wait == Wait::Yields || stalled >= DEADLOCK_TIME) =>
            {
                wait
            }
            _ => Wait::Continues,
        }
    }

    /// If other waiters hold memory that the oldest needs, takes the cheapest step to free it. Returns that step if it
    /// is up to a holder.
    fn break_deadlock(&mut self) -> Option<(u64, Wait)> {
        let available = self.available();
        let room = available + self.passing();
        let is_stuck = |number: &u64| self.waiters[number].wanted - self.held(*number) > room;
        // No holder can help a waiter whose memory other uses have taken.
        let (oldest, _) = {
            let competes = self.competes();
            self.waiters
                .iter()
                .find(|(number, it)| it.wanted <= available + self.total && competes(**number, it.wanted))?
        };
        if !is_stuck(oldest) {
            return None;
        }
        let mut others =
            self.held.keys().filter(|other| *other != oldest && self.waiters.contains_key(other));
        if let Some(youngest) = others.clone().rfind(|it| self.held(**it) > self.plan_of(**it).kept) {
            return Some((*youngest, Wait::Yields));
        }
        // Only requests are left. One that can continue will finish, or wait for more.
        if !others.clone().all(is_stuck) {
            return None;
        }
        let expects = |number: &&u64| self.waiters[*number].wanted > self.waiters[*number].least;
        let Some(&number) = std::iter::once(oldest).chain(others.clone()).find(expects) else {
            // Repeating the oldest holder's work is better than failing a request.
            if self.held(*oldest) > self.plan_of(*oldest).kept {
                return Some((*oldest, Wait::Yields));
            }
            return others.next_back().map(|youngest| (*youngest, Wait::Ends));
        };
        self.plan(number).expected = 0;
        self.waiters.entry(number).and_modify(|waiter| waiter.wanted = waiter.least);
        None
    }

    pub(super) fn reclaim(&mut self, gateway: usize, slow_bytes: usize) -> usize {
        self.slow.insert(gateway, slow_bytes);
        let slow: usize = self.slow.values().sum();
        let available = self.available();
        let brisk = self.passing().saturating_sub(slow);
        let buffers =
            self.memory.held(Use::Connections).saturating_sub(self.memory.guaranteed(Use::Connections));
        let reachable = available + self.total + buffers as usize;
        let lacks = self.waiters.iter().filter(|(_, waiter)| waiter.is_urgent && waiter.wanted <= reachable);
        let lacks =
            lacks.map(|(number, waiter)| (waiter.wanted - self.held(*number)).saturating_sub(available));
        // Closing slow clients is in vain if the waiter must wait for other holders anyway, and those will suffice.
        let lack = lacks.filter(|lack| *lack <= slow || *lack > brisk).max().unwrap_or(0);
        lack.max(self.memory.deficit() as usize).min(slow_bytes)
    }
}
