//! Divides the memory that the node may hold beside its records.
//!
//! Writes on their way to the disk come first, then copies, and log tails get the rest. Every figure only lowers a limit
//! that also applies when memory is plentiful.
//!
//! The node's *allowance* is the guarantee for replication, plus half of the memory that nothing else uses (`shares.rs`).
//! Just after the daemon's budget has refused another holder, the allowance is only the guarantee.
//!
//! | Holder | When it exceeds its part |
//! |---|---|
//! | Unapplied entries, and the journal's queue | Leaders delay writes. Followers drop entries, which the leader resends |
//! | Waiting writes and forwarded commands | Clients retry |
//! | Pieces of snapshots | The copy waits |
//! | A checkpoint's old values | The log pauses, so that the checkpoint catches up |
//! | Backups' old values | Leaders slow writes from half of it. Beyond it, the largest backup starts again |
//! | Feeds of published messages | Publishers wait |
//! | *History*: log tails, and snapshots' old values | The longest tails are cut, and the peers that needed them get snapshots |
//!
//! The parts add up to more than the allowance, because they rarely fill together. If they do, the node's share of the
//! budget grows, and large commands wait. Staged entries, links and downloads are charged to that share too, and so
//! shorten the history. A download counts only for values that the store no longer holds.

/// Enough for a few pieces of a snapshot.
const PIECES_MIN: u64 = 512 << 10;

/// What one replica holds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Holding {
    /// Bytes of entries that are not applied yet.
    pub(super) unapplied: u64,
    /// Bytes of applied entries.
    pub(super) tail: u64,
    /// Bytes of old values for a snapshot.
    pub(super) overlay: u64,
    /// Whether the tail and the overlay serve a copy that advances.
    pub(super) is_copying: bool,
}

impl Holding {
    /// The bytes that can be dropped at the price of a snapshot.
    const fn history(&self) -> u64 {
        self.tail + self.overlay
    }

    /// How much of its transfer budget a copy has used. The budget applies to the tail and the overlay separately.
    pub(super) fn transfer(&self) -> u64 {
        self.tail.max(self.overlay)
    }
}

/// The limits in bytes that follow from the node's allowance.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowances {
    /// Writes wait while their partition has more unapplied entries than this.
    pub(super) unapplied: u64,
    /// Followers drop entries while the journal's queue is longer than this. Leaders' writes wait from half of it.
    pub(super) journal: u64,
    /// The writes that wait in each lane of the throttle.
    pub(super) waiting: u64,
    /// The long writes that wait; also the held forwarded commands.
    pub(super) long_waiting: u64,
    /// The pieces of snapshots that wait on the link to one peer.
    pub(super) pieces: u64,
    /// The old values that a checkpoint should stay below.
    pub(super) checkpoint: u64,
    /// The old values of all backups; also the feeds of all partitions.
    pub(super) readers: u64,
    /// The tail of each replica that is not copying.
    pub(super) tail: u64,
    /// The sum of the transfer budgets.
    pub(super) transfers: u64,
    /// The number of copies, and the sum of what they have used of their budgets.
    copies: u64,
    transferred: u64,
}

impl Allowances {
    /// Divides `total` bytes. The node holds `held` in all, which includes `waiting` bytes of writes and the `replicas`.
    pub(super) fn new(total: u64, held: u64, waiting: u64, replicas: &[Holding]) -> Self {
        let copies = || replicas.iter().filter(|replica| replica.is_copying);
        let others = replicas.iter().filter(|replica| !replica.is_copying);
        let essential = held - replicas.iter().map(Holding::history).sum::<u64>();
        // A replica needs some tail whatever the load, or every lost message would cost a snapshot.
        let history_min = total / 4;
        // An eighth stays free for what arrives before the next measurement.
        let history = (total - total / 8).saturating_sub(essential).max(history_min);
        let tails = history.saturating_sub(copies().map(Holding::history).sum()).max(history / 8);
        // A write that finds no room is retried by its client, so waiting writes get only what the rest leaves.
        let room = (total - history_min).saturating_sub(essential - waiting).max(total / 16);
        Self {
            unapplied: fair_limit(replicas.iter().map(|replica| replica.unapplied), total / 16),
            journal: total / 4,
            waiting: room / 8,
            long_waiting: room / 2,
            pieces: (total / 8).max(PIECES_MIN),
            checkpoint: total / 4,
            readers: total / 2,
            tail: fair_limit(others.map(Holding::history), tails),
            // Tails and overlays of copies may thus take two thirds of the history.
            transfers: history / 3,
            copies: copies().count() as u64,
            transferred: copies().map(Holding::transfer).sum(),
        }
    }

    /// The transfer budget of a copy that has `used` bytes of the budget that it had `before`.
    pub(super) fn transfer(&self, used: u64, before: u64) -> u64 {
        // Copies share the unused bytes in proportion to their use, which reflects their partitions' write rates.
        let seed = self.transfers / (64 * self.copies) + 1;
        let unused = u128::from(self.transfers.saturating_sub(self.transferred));
        let part = unused * u128::from(used + seed) / u128::from(self.transferred + self.copies * seed);
        let fair = (used + part as u64).clamp(self.transfers / (2 * self.copies), self.transfers);
        // Taking back what a copy uses would restart it, possibly for ever. It keeps enough to finish at a low write rate.
        fair.max(before.min(used + used / 4))
    }
}

/// The highest common limit at which holders of these `sizes` fit into `total` bytes (max-min fairness).
fn fair_limit(sizes: impl Iterator<Item = u64>, total: u64) -> u64 {
    let mut sizes: Vec<u64> = sizes.collect();
    sizes.sort_unstable();
    let mut left = total;
    for (at, size) in sizes.iter().enumerate() {
        let holders = (sizes.len() - at) as u64;
        if holders == 1 || *size > left / holders {
            return left / holders;
        }
        left -= size;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fair_limit_cuts_only_the_largest_holders() {
        let limit = |sizes: &[u64]| fair_limit(sizes.iter().copied(), 100);
        assert_eq!(
            [limit(&[]), limit(&[0, 10, 5]), limit(&[90, 10, 60]), limit(&[70; 4])],
            [100, 95, 45, 25]
        );
    }

    #[test]
    fn copies_share_their_budget_by_use_and_keep_what_they_need_when_it_shrinks() {
        let copy = |tail| Holding { tail, is_copying: true, ..Holding::default() };
        let replicas = [copy(1000), copy(0)];
        let roomy = Allowances::new(16_000, 1000, 0, &replicas);
        assert!(roomy.transfer(1000, 0) > 3500);
        assert_eq!(roomy.transfer(0, 0), roomy.transfers / 4);
        let tight = Allowances::new(1600, 1000, 0, &replicas);
        assert_eq!([tight.transfer(1000, 5000), tight.transfer(1200, 1250)], [1250, 1250]);
    }
}
