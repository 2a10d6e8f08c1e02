//! The ledger of a daemon's memory.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const MIB: u64 = 1 << 20;
/// The memory of an idle daemon: code, stacks and fixed buffers.
const PROGRAM_BYTES: u64 = 24 * MIB;
/// One part in this many of the ceiling is never granted. The kernel charges socket buffers, page tables and dirty pages to
/// the same cgroup, and measurements arrive late.
const MARGIN_DIVISOR: u64 = 16;
/// An overdraft of one part in this many of the ceiling stops the work that is under way.
const OVERDRAFT_DIVISOR: u64 = 64;
/// Records leave this much for commands at most, or as much as the margin if that is less.
const COMMANDS_RESERVE_MAX: u64 = 256 * MIB;
/// A ceiling that nothing reaches, and that leaves room for sums.
const UNLIMITED: u64 = 1 << 60;

/// What memory is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// The state of the replicas, including those that are being copied to this node or freed.
    Records,
    /// What the node holds beside its records: logs, old values, writes that wait for the disk, and messages.
    Replication,
    /// Connections, and the small commands that they run.
    Connections,
    /// Large requests, commands and replies, and the processes that run scripts.
    Commands,
}

impl Use {
    /// Every use.
    pub const ALL: [Self; 4] = [Self::Records, Self::Replication, Self::Connections, Self::Commands];
}

/// What the daemon has measured, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Measurement {
    /// The resident memory of its processes.
    pub resident: u64,
    /// What else brings it closer to being killed: the kernel's buffers, and other processes under the same limit.
    pub beside: u64,
    /// How much further its interpreters may grow without asking.
    pub allowed: u64,
}

#[derive(Debug, Default)]
struct Ledger {
    ceiling: u64,
    /// What the host or the container allows now.
    outer_limit: u64,
    /// The memory that the daemon's processes may use without a share.
    fixed: u64,
    /// The sum of the shares, by use.
    held: [u64; Use::ALL.len()],
    /// The part of the records that will be freed without anybody deleting data.
    passing: u64,
    /// The latest measurement.
    resident: u64,
    /// The part of that measurement which no share covered.
    uncovered: u64,
    /// How often a share could not grow.
    refusals: u64,
    is_near_ceiling: bool,
    /// The bytes by which shares have shrunk so far. It wraps.
    returned: u64,
}

impl Ledger {
    const fn held(&self, purpose: Use) -> u64 {
        self.held[purpose as usize]
    }

    fn guaranteed(&self, purpose: Use) -> u64 {
        match purpose {
            Use::Replication => (self.ceiling / 8).min(512 * MIB),
            Use::Connections => (self.ceiling / 32).min(128 * MIB),
            Use::Records | Use::Commands => 0,
        }
    }

    /// The bytes that can be granted in all.
    const fn usable(&self) -> u64 {
        self.ceiling - self.ceiling / MARGIN_DIVISOR
    }

    /// The bytes that are in use or guaranteed.
    fn committed(&self) -> u64 {
        let shares = Use::ALL.map(|purpose| self.held(purpose).max(self.guaranteed(purpose)));
        shares.iter().sum::<u64>() + self.uncovered.max(self.fixed)
    }

    fn beyond_guarantee(&self, purpose: Use) -> u64 {
        self.held(purpose).saturating_sub(self.guaranteed(purpose))
    }

    fn available(&self, purpose: Use) -> u64 {
        let own = self.guaranteed(purpose).saturating_sub(self.held(purpose));
        own + self.usable().saturating_sub(self.committed())
    }
}

/// The memory that a daemon may use. Clones refer to the same budget, also across threads.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Mutex<Ledger>>);

impl Default for Budget {
    /// A budget that grants everything.
    fn default() -> Self {
        Self::new(UNLIMITED)
    }
}

impl Budget {
    /// A budget for a daemon whose processes must stay below `ceiling` bytes together.
    pub fn new(ceiling: u64) -> Self {
        let ceiling = ceiling.min(UNLIMITED);
        let ledger = Ledger { ceiling, outer_limit: UNLIMITED, fixed: PROGRAM_BYTES, ..Ledger::default() };
        Self(Arc::new(Mutex::new(ledger)))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The bytes that the daemon must stay below.
    pub fn ceiling(&self) -> u64 {
        self.ledger().ceiling
    }

    /// Raises the ceiling to `bytes`, if it is lower. It cannot fall, because holders have sized their buffers by it.
    pub fn raise_ceiling(&self, bytes: u64) {
        let mut ledger = self.ledger();
        ledger.ceiling = ledger.ceiling.max(bytes.min(UNLIMITED));
    }

    /// Notes how much memory the host or the container allows now.
    pub fn set_outer_limit(&self, bytes: u64) {
        self.ledger().outer_limit = bytes;
    }

    /// The ceiling, or the outer limit if that has fallen below it. Operators see this figure.
    pub fn effective_ceiling(&self) -> u64 {
        let ledger = self.ledger();
        ledger.ceiling.min(ledger.outer_limit)
    }

    /// An empty share.
    pub fn share(&self, purpose: Use) -> Share {
        Share { budget: self.clone(), purpose, is_passing: false, bytes: 0 }
    }

    /// An empty share for records that are only [passing](Self::passing).
    pub fn passing_share(&self) -> Share {
        Share { budget: self.clone(), purpose: Use::Records, is_passing: true, bytes: 0 }
    }

    /// The bytes of records that are being copied, staged or freed. A command that lacks only these may fit soon.
    pub fn passing(&self) -> u64 {
        self.ledger().passing
    }

    /// The bytes that commands cannot get now, although no stored data and no guarantee needs them.
    pub fn borrowed(&self) -> u64 {
        let ledger = self.ledger();
        ledger.passing + ledger.beyond_guarantee(Use::Replication) + ledger.beyond_guarantee(Use::Connections)
    }

    /// Withholds memory from all uses for good. It is for a process that must always be able to run.
    pub fn set_aside(&self, bytes: u64) {
        self.ledger().fixed += bytes;
    }

    /// The sum of all shares of a use.
    pub fn held(&self, purpose: Use) -> u64 {
        self.ledger().held(purpose)
    }

    /// The bytes that a use can always get, whatever the others hold.
    pub fn guaranteed(&self, purpose: Use) -> u64 {
        self.ledger().guaranteed(purpose)
    }

    /// The bytes by which the shares of a use can grow now.
    pub fn available(&self, purpose: Use) -> u64 {
        self.ledger().available(purpose)
    }

    /// The bytes that one command could get beside the present records, if it waited for all others to end.
    pub fn attainable(&self) -> u64 {
        let ledger = self.ledger();
        let guarantees: u64 = Use::ALL.map(|purpose| ledger.guaranteed(purpose)).iter().sum();
        ledger.usable().saturating_sub(ledger.fixed + ledger.held(Use::Records) + guarantees)
    }

    /// The bytes that holders must give back. A follower cannot refuse records, so they may outgrow what was granted earlier.
    pub fn deficit(&self) -> u64 {
        let ledger = self.ledger();
        ledger.committed().saturating_sub(ledger.usable())
    }

    /// Whether commands must give back so much that the margin is at risk. Running scripts are then interrupted, and copies
    /// pause. No other use counts, because it may keep its memory for any time.
    pub fn is_overdrawn(&self) -> bool {
        let ledger = self.ledger();
        ledger.committed().saturating_sub(ledger.usable()).min(ledger.held(Use::Commands))
            > ledger.ceiling / OVERDRAFT_DIVISOR
    }

    /// How often a share could not grow. While this number rises, holders of optional memory should give it back.
    pub fn refusals(&self) -> u64 {
        self.ledger().refusals
    }

    /// Counts a refusal for a holder that found too little [available](Self::available), and so did not ask.
    pub fn note_refusal(&self) {
        self.ledger().refusals += 1;
    }

    /// A wrapping count of the bytes that holders have given back. The allocator may still keep them.
    pub fn returned(&self) -> u64 {
        self.ledger().returned
    }

    /// Records a measurement.
    pub fn observe(&self, Measurement { resident, beside, allowed }: Measurement) {
        let mut ledger = self.ledger();
        ledger.resident = resident;
        // An allowance that is not used yet would otherwise hide as much memory without a share, until it is too late.
        ledger.uncovered = (resident + beside + allowed).saturating_sub(ledger.held.iter().sum());
        let usable = ledger.usable();
        let threshold = if ledger.is_near_ceiling { usable } else { usable.midpoint(ledger.ceiling) };
        ledger.is_near_ceiling = resident + beside >= threshold;
    }

    /// The resident memory at the latest measurement.
    pub fn resident(&self) -> u64 {
        self.ledger().resident
    }

    /// The memory that the daemon should need: all shares, and what it may use without one.
    pub fn accounted(&self) -> u64 {
        let ledger = self.ledger();
        ledger.held.iter().sum::<u64>() + ledger.fixed
    }

    /// Whether the measured memory has used up half of the margin, and has not left the margin since. Nothing may grow then.
    pub fn is_near_ceiling(&self) -> bool {
        self.ledger().is_near_ceiling
    }

    /// The largest `memory_limit` that always fits: two thirds of the ceiling. The other guarantees stop growing at 4 GiB, so the
    /// records can have seven tenths of what lies beyond.
    pub fn safe_limit(&self) -> u64 {
        let ceiling = self.effective_ceiling();
        let bytes =
            ceiling.saturating_sub(PROGRAM_BYTES + 8 * MIB) / 3 * 2 + ceiling.saturating_sub(4096 * MIB) / 30;
        (bytes / MIB).max(1) * MIB
    }

    /// The counted size to which the records may grow from `stored`. Beyond the [safe limit](Self::safe_limit), that depends
    /// on what they really take. Commands give way to them, apart from a reserve for reads.
    pub fn records_limit(&self, stored: u64) -> u64 {
        let safe = self.safe_limit();
        let ledger = self.ledger();
        let reserve = (ledger.ceiling / MARGIN_DIVISOR).min(COMMANDS_RESERVE_MAX);
        let taken = ledger.committed() - ledger.held(Use::Commands) + reserve;
        safe.max((stored + ledger.usable()).saturating_sub(taken))
    }
}

/// One holder's part of the budget. Dropping it frees that part.
#[derive(Debug)]
pub struct Share {
    budget: Budget,
    purpose: Use,
    is_passing: bool,
    bytes: u64,
}

impl Share {
    /// The size of the share.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the share to this size if the budget allows it, and returns whether it did. Shrinking always succeeds.
    #[must_use]
    pub fn try_set(&mut self, bytes: u64) -> bool {
        self.change(bytes, |ledger, purpose, growth| growth <= ledger.available(purpose))
    }

    /// Changes the share to cover memory that is in use already, or that cannot be refused.
    pub fn set(&mut self, bytes: u64) {
        self.change(bytes, |_, _, _| true);
    }

    fn change(&mut self, bytes: u64, allows: impl FnOnce(&Ledger, Use, u64) -> bool) -> bool {
        if bytes == self.bytes {
            return true;
        }
        let mut ledger = self.budget.ledger();
        if !allows(&ledger, self.purpose, bytes.saturating_sub(self.bytes)) {
            ledger.refusals += 1;
            return false;
        }
        ledger.returned = ledger.returned.wrapping_add(self.bytes.saturating_sub(bytes));
        let held = &mut ledger.held[self.purpose as usize];
        *held = *held - self.bytes + bytes;
        if self.is_passing {
            ledger.passing = ledger.passing - self.bytes + bytes;
        }
        self.bytes = bytes;
        true
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CEILING: u64 = 1024 * MIB;

    fn resident_only(resident: u64) -> Measurement {
        Measurement { resident, ..Measurement::default() }
    }

    #[test]
    fn the_kernels_charge_counts_like_resident_memory() {
        let budget = Budget::new(CEILING);
        let mut idle_connections = budget.share(Use::Connections);
        idle_connections.set(100 * MIB);
        budget.observe(Measurement { resident: 500 * MIB, beside: 500 * MIB, allowed: 0 });
        assert!(budget.is_near_ceiling() && budget.deficit() > 0);
        assert!(!budget.is_overdrawn(), "no holder has anything to give back");
    }

    #[test]
    fn the_safe_limit_follows_the_outer_limit() {
        let budget = Budget::new(CEILING);
        for (outer, expected) in [(128 * MIB, 128 * MIB), (2 * CEILING, CEILING)] {
            budget.set_outer_limit(outer);
            assert_eq!(budget.effective_ceiling(), expected);
            assert_eq!(budget.safe_limit(), Budget::new(expected).safe_limit());
        }
    }

    #[test]
    fn an_unused_allowance_hides_no_memory() {
        let budget = Budget::new(CEILING);
        let mut script = budget.share(Use::Commands);
        assert!(script.try_set(budget.attainable()));
        budget.observe(Measurement { resident: PROGRAM_BYTES, beside: 0, allowed: script.bytes() });
        assert!(!budget.is_overdrawn());
        budget.observe(Measurement { resident: 100 * MIB, beside: 0, allowed: script.bytes() });
        assert!(budget.is_overdrawn() && !budget.is_near_ceiling());
    }

    #[test]
    fn commands_get_what_the_records_leave_and_no_guarantee() {
        let budget = Budget::new(CEILING);
        let mut records = budget.share(Use::Records);
        records.set(500 * MIB);
        let mut command = budget.share(Use::Commands);
        assert!(!command.try_set(budget.attainable() + 1));
        assert!(command.try_set(budget.attainable()));
        assert_eq!(budget.available(Use::Commands), 0);
        for purpose in [Use::Replication, Use::Connections] {
            let mut share = budget.share(purpose);
            assert!(share.try_set(budget.guaranteed(purpose)));
            assert!(!share.try_set(budget.guaranteed(purpose) + 1));
        }
        drop(command);
        assert_eq!(budget.available(Use::Commands), budget.attainable());
    }

    #[test]
    fn records_that_outgrow_earlier_grants_cause_a_deficit() {
        let budget = Budget::new(CEILING);
        let mut reply = budget.share(Use::Commands);
        assert!(reply.try_set(budget.attainable()));
        let mut records = budget.share(Use::Records);
        records.set(100 * MIB);
        assert_eq!(budget.deficit(), 100 * MIB);
        assert!(reply.try_set(reply.bytes() - 60 * MIB), "shrinking needs no room");
        assert_eq!(budget.deficit(), 40 * MIB);
        assert_eq!(budget.returned(), 60 * MIB);
    }

    #[test]
    fn measured_memory_without_a_share_delays_commands_but_refuses_none() {
        let budget = Budget::new(CEILING);
        let attainable = budget.attainable();
        budget.observe(resident_only(PROGRAM_BYTES + 300 * MIB));
        assert_eq!(budget.available(Use::Commands), attainable - 300 * MIB);
        assert_eq!(budget.attainable(), attainable);
        assert!(!budget.is_near_ceiling());
        budget.observe(resident_only(CEILING - 10 * MIB));
        assert!(budget.is_near_ceiling());
    }

    #[test]
    fn a_daemon_stays_near_its_ceiling_until_the_margin_is_free_again() {
        let budget = Budget::new(CEILING);
        for (resident, is_near) in [(991, false), (992, true), (960, true), (959, false), (991, false)] {
            budget.observe(resident_only(resident * MIB));
            assert_eq!(budget.is_near_ceiling(), is_near, "{resident}");
        }
    }

    #[test]
    fn records_exceed_the_safe_limit_only_as_far_as_measured_memory_allows() {
        let budget = Budget::new(CEILING);
        let stored = 680 * MIB;
        for (resident, limit) in [(600, 816), (740, 676), (900, 661)] {
            budget.observe(resident_only(resident * MIB));
            assert_eq!(budget.records_limit(stored), limit * MIB, "{resident}");
        }
        let mut command = budget.share(Use::Commands);
        command.set(300 * MIB);
        budget.observe(resident_only(900 * MIB));
        assert_eq!(budget.records_limit(stored), 816 * MIB, "a command's memory returns soon");
    }
}
