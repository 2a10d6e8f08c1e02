//! The memory of an ordinary gateway's interpreters (daemon/commands/src/script/allowance.rs).

use haystack_commands::script::Allowance;
use haystack_memory::{Share, Use};

use super::Pool;

/// The standing allowance of each interpreter is this part of its gateway's share of the ceiling, within these bounds.
const STANDING_DIVISOR: usize = 128;
const STANDING_BYTES_MIN: usize = 6 << 20;
const STANDING_BYTES_MAX: usize = 64 << 20;
/// Enough for whatever the limits of the ordinary lane permit.
const ALLOWANCE_MAX: Allowance = Allowance(512 << 20);

/// Gives each interpreter a standing allowance, and lends it more while the budget has room.
pub struct Allowances {
    pool: Pool,
    standing: Allowance,
}

/// Memory beyond the standing allowance. Drop it only after the process that has used it has ended.
#[derive(Debug)]
pub struct Loan {
    /// The whole allowance of the interpreter that holds the loan.
    pub allowance: Allowance,
    _share: Share,
}

impl Allowances {
    pub(crate) fn new(pool: Pool) -> Self {
        let bytes = pool.memory.ceiling() as usize / pool.gateways / STANDING_DIVISOR;
        Self { pool, standing: Allowance(bytes.clamp(STANDING_BYTES_MIN, STANDING_BYTES_MAX)) }
    }

    /// What an interpreter may use without a loan.
    pub const fn standing(&self) -> Allowance {
        self.standing
    }

    /// Takes the standing allowance of one more interpreter out of the budget for good, so that small scripts never wait.
    pub fn add_interpreter(&self) {
        self.pool.memory.set_aside(self.standing.0 as u64);
    }

    /// Whether others need the memory of the loans.
    pub fn are_recalled(&self) -> bool {
        let (_, waiting) = self.pool.reservations.usage();
        waiting > 0 || self.pool.memory.deficit() > 0
    }

    /// Whether even running scripts must give back what exceeds the standing allowance.
    pub fn are_overdrawn(&self) -> bool {
        self.pool.memory.is_overdrawn()
    }

    /// A loan that covers an idle interpreter of the bulk lane, which has no standing allowance, if memory is plentiful.
    pub fn keep(&self, allowance: Allowance) -> Option<Loan> {
        if allowance.0 > self.pool.memory.available(Use::Commands) as usize / 4 || self.are_recalled() {
            return None;
        }
        let mut share = self.pool.memory.share(Use::Commands);
        share.try_set(allowance.0 as u64).then_some(Loan { allowance, _share: share })
    }

    /// A loan that raises an allowance to at least `needed`, if that takes no waiting. It is generous, since a script that
    /// exceeds it must start over.
    pub fn lend(&self, needed: Allowance) -> Option<Loan> {
        let free = self.pool.memory.available(Use::Commands) as usize;
        let allowance = Allowance(self.standing.0 + free / 4).min(ALLOWANCE_MAX).max(needed);
        let bytes = allowance.0 - self.standing.0;
        if allowance > ALLOWANCE_MAX || bytes > free / 3 || self.are_recalled() {
            return None;
        }
        let mut share = self.pool.memory.share(Use::Commands);
        share.try_set(bytes as u64).then_some(Loan { allowance, _share: share })
    }
}

#[cfg(test)]
mod tests {
    use haystack_memory::Budget;

    use super::*;

    fn in_container(ceiling_mib: u64) -> (Budget, Allowances) {
        let memory = Budget::new(ceiling_mib << 20);
        (memory.clone(), Allowances::new(Pool::new(1).with_memory(memory)))
    }

    #[test]
    fn no_command_can_take_a_standing_allowance() {
        let (memory, allowances) = in_container(256);
        let before = memory.attainable();
        allowances.add_interpreter();
        assert_eq!(memory.attainable(), before - allowances.standing().0 as u64);
        assert_eq!(memory.available(Use::Commands), memory.attainable());
    }

    #[test]
    fn loans_leave_room_for_commands() {
        let (memory, allowances) = in_container(256);
        let free = memory.available(Use::Commands);
        let loan = allowances.lend(allowances.standing().next()).unwrap();
        assert_eq!(memory.held(Use::Commands), free / 4);
        let larger = loan.allowance.next();
        drop(loan);
        assert!(allowances.lend(larger).is_none());
    }

    #[test]
    fn loans_are_recalled_when_the_records_need_their_memory() {
        let (memory, allowances) = in_container(256);
        let mut records = memory.share(Use::Records);
        let attainable = memory.attainable();
        let _loan = allowances.lend(allowances.standing().next()).unwrap();
        assert!(!allowances.are_recalled());
        records.set(attainable);
        assert!(allowances.are_recalled());
    }

    #[test]
    fn a_large_host_lends_the_maximum_at_once_and_no_more() {
        let (_, allowances) = in_container(16 << 10);
        let loan = allowances.lend(allowances.standing().next()).unwrap();
        assert_eq!(loan.allowance, ALLOWANCE_MAX);
        assert!(allowances.lend(loan.allowance.next()).is_none());
    }
}
