//! Mutations: switches that each break one rule, to prove that the tests detect it.
//!
//! Without the feature `mutations` no switch can be set and `mutated!` is the constant `false`.

/// One broken rule (docs/internals/testing.md#mutations).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Mutation {
    /// Rule 5: an Accept that overlaps the log cuts it.
    OverlapTruncates,
    /// Rule 6: a follower acknowledges entries after a gap.
    AckAcrossGap,
    /// Rule 7: a follower adopts the decided index before its log is synchronized.
    DecideUnsynced,
    /// Rule 3: the start of a Sync forgets that the adopted log may be shorter than the follower's.
    SyncStartWithoutMin,
    /// Rule 2: the longest log is adopted, whatever its round.
    AdoptByLength,
    /// Rule 4: `accepted_round` is set, and the log cut, by the first piece of a Sync.
    AcceptedRoundEarly,
    /// Rule 4: a Sync of the same round cuts the log.
    LateSyncTruncates,
    /// Rule 4: a candidate writes pulled pieces into its log as they come.
    AdoptUnstaged,
    /// Rule 4: a snapshot is installed as soon as it is at hand.
    SnapshotOutsideSync,
    /// Rule 1: a candidate does not promise its own ballot.
    LeaderSkipsPromise,
    /// Rule 8: a ballot is used again.
    BallotReused,
    /// Rule 6: an acknowledgement counts whatever its ballot.
    AckWithoutBallot,
    /// Rule 2: when the source of an adoption stalls, the next best log is taken while its promise still counts.
    StalledPromiseCounts,
    /// Rule 9: entries are appended behind a stop-sign.
    AppendPastStop,
    /// Reads: a leader answers without asking whether it still leads.
    ReadUnconfirmed,
    /// Reads: one that arrives while a round is under way is served by it.
    ReadNonceReused,
    /// Reads: a new leader answers before it knows what its predecessors have decided.
    ReadBeforeFloor,
    /// Sessions: an operation that is in the log twice takes effect twice.
    DuplicateApplied,
    /// Outcomes: a deposed leader reports its appended writes as definitely failed.
    AppendedToldFailed,
    /// Views: a replica entering a view drops its undecided entries, although the view's start proves them decided.
    ViewDropsTail,
    /// Views: a view is closed before a majority of the next has the log, and a replica without the log may lead.
    LeadWithoutState,
    /// Views: a view is closed as soon as its stop-sign is decided, before a majority of the next has the log.
    ClosedTooEarly,
    /// Views: a leader serves reads after the stop-sign is decided.
    ReadAfterStop,
    /// Views: a view is closed before its stop-sign is decided.
    ClosedUndecided,
    /// Views: a replica entering a view keeps undecided entries from a deposed leader.
    ViewKeepsTail,
    /// Views: what a learner has accepted counts as a vote.
    LearnerCounts,
    /// Leases: a replica promises another ballot during a lease that it granted.
    PromiseWhileLent,
    /// Leases: the leader times its lease from the reply instead of from the request.
    LeaseFromAnswer,
    /// Leases: the leader ignores clock drift.
    LeaseWithoutDrift,
    /// Leases: a leader keeps using a lease that it released for a leader transfer.
    LeaseGivenBackKept,
    /// Leases: the lease is checked against a time from before the read arrived.
    LeaseCheckedEarly,
    /// Durability: a node sends messages before its boot number is in the manifest.
    BootUnsynced,
    /// Durability: a candidate sends Prepare and counts itself before its own promise is on disk.
    PrepareUnsynced,
    /// Durability: Promise is sent before it is on disk.
    PromiseUnsynced,
    /// Durability: a voter acknowledges entries that are not on disk.
    AcceptUnsynced,
    /// Durability: a learner acknowledges entries that are not on disk.
    LearnerUnsynced,
    /// Durability: a leader counts its unsynced entries towards a decision.
    OwnVoteUnsynced,
    /// Durability: a leader counts its unsynced entries when it closes or reports a view.
    OwnCopyUnsynced,
    /// Durability: an installed snapshot is acknowledged before its checkpoint is committed.
    SnapshotUnsynced,
    /// Durability: a checkpoint is committed without syncing its file.
    CheckpointUnsynced,
    /// Durability: the ballots of a Sync reach the disk one transaction before its entries.
    SyncNotAtomic,
    /// Durability: entering a view is not logged.
    ViewUnlogged,
    /// Durability: a split is logged without the child's replica.
    SplitUnlogged,
    /// Durability: tombstones are not logged.
    TombstoneUnlogged,
    /// Durability: a forced recovery is announced before it is on disk.
    RecoveryUnsynced,
    /// Durability: a completed sync counts for the current view and round, whichever it was for.
    StaleCompletion,
    /// Durability: a restarted node promises at once, although it may have granted a lease.
    NoLeaseWait,
    /// Durability: the map creates empty replicas before the stored ones are in place.
    LoadingSeatedEmpty,
    /// Durability: a split's child does not keep its parent's checkpoint and log.
    ParentUnpinned,
    /// Durability: segments are released when a checkpoint begins.
    SegmentFreedEarly,
    /// Durability: a checkpoint claims one entry more than it holds.
    CheckpointOffByOne,
    /// Durability: new and renamed files are used without syncing the directory.
    NoDirectorySync,
    /// Durability: damage in the last extent is treated as a torn write.
    DamageCutAsTorn,
    /// Durability: only a transaction's last batch is synced.
    TwoBatchesUnsynced,
    /// Durability: a start trusts the last batch, which may exist only in the page cache.
    LastBatchNotCopied,
    /// Durability: a failed sync is retried.
    SyncRetried,
    /// Durability: a node ignores a peer's evidence that its disk was rolled back.
    WitnessIgnored,
    /// Durability: a node contacts the peers that it remembers without checking that it is no copy.
    CopyUnvetted,
    /// Durability: the feature level is raised although a node does not support it.
    LevelRaisedEarly,
    /// Expiry: a leader stamps entries with its own uptime.
    ClockFromUptime,
    /// Expiry: a read treats a key as absent by the leader's time alone.
    ExpiredWithoutTick,
    /// Expiry: a new deadline for an existing key is acknowledged but not set.
    RenewalIgnored,
    /// Transactions: one that is in the log twice takes effect twice.
    ExecutedTwice,
    /// Transactions: a read does not wait for a locked key.
    ReadIgnoresLock,
    /// Transactions: a write does not wait for a locked key.
    WriteIgnoresLock,
    /// Transactions: an undecided one is reported as aborted, but can still commit.
    RecoveredWithoutFence,
    /// Transactions: an update is applied again under the lock of a duplicate Prepare.
    UpdateIgnoresLockVersion,
    /// Transactions: an idle session expires with decisions that other partitions lack.
    DecisionExpires,
    /// Prefixes: a page is served although the partition has given slots away.
    PageIgnoresSplit,
    /// Watches: a split's child starts without the recorded changes.
    SplitDropsHistory,
    /// Watches: a change is dropped without invalidating the positions before it.
    HistoryDroppedSilently,
    /// Backups: a partition resumes as soon as it is frozen, without waiting for the others.
    ReleasedEarly,
    /// Backups: a replica confirms a release without checking that it still leads.
    ReleaseUnconfirmed,
    /// Backups: a release succeeds although the hold ran out and more was decided.
    HoldExpiryIgnored,
    /// Backups: a locked key keeps its old value although its transaction has committed.
    DecisionsIgnored,
    /// Backups: an update is applied again under the lock of a duplicate Prepare.
    BackupIgnoresLockVersion,
    /// Backups: old values are dropped when their page is sent, before it has arrived.
    OverlayDroppedEarly,
    /// Backups: a partition that has lost its frozen state freezes a newer one and continues.
    OnePartitionRetried,
}

impl Mutation {
    /// Mutations of log replication.
    pub const BROADCAST: [Self; 14] = [
        Self::OverlapTruncates,
        Self::AckAcrossGap,
        Self::DecideUnsynced,
        Self::SyncStartWithoutMin,
        Self::AdoptByLength,
        Self::AcceptedRoundEarly,
        Self::LateSyncTruncates,
        Self::AdoptUnstaged,
        Self::SnapshotOutsideSync,
        Self::LeaderSkipsPromise,
        Self::BallotReused,
        Self::AckWithoutBallot,
        Self::StalledPromiseCounts,
        Self::AppendPastStop,
    ];

    /// Mutations of reads, sessions and outcomes.
    pub const GROUP: [Self; 5] = [
        Self::ReadUnconfirmed,
        Self::ReadNonceReused,
        Self::ReadBeforeFloor,
        Self::DuplicateApplied,
        Self::AppendedToldFailed,
    ];

    /// Mutations of view changes.
    pub const VIEWS: [Self; 7] = [
        Self::ViewDropsTail,
        Self::LeadWithoutState,
        Self::ClosedTooEarly,
        Self::ReadAfterStop,
        Self::ClosedUndecided,
        Self::ViewKeepsTail,
        Self::LearnerCounts,
    ];

    /// Mutations of leases.
    pub const LEASES: [Self; 5] = [
        Self::PromiseWhileLent,
        Self::LeaseFromAnswer,
        Self::LeaseWithoutDrift,
        Self::LeaseGivenBackKept,
        Self::LeaseCheckedEarly,
    ];

    /// Mutations of durable mode and feature levels.
    pub const DURABILITY: [Self; 28] = [
        Self::BootUnsynced,
        Self::PrepareUnsynced,
        Self::PromiseUnsynced,
        Self::AcceptUnsynced,
        Self::LearnerUnsynced,
        Self::OwnVoteUnsynced,
        Self::OwnCopyUnsynced,
        Self::SnapshotUnsynced,
        Self::CheckpointUnsynced,
        Self::SyncNotAtomic,
        Self::ViewUnlogged,
        Self::SplitUnlogged,
        Self::TombstoneUnlogged,
        Self::RecoveryUnsynced,
        Self::StaleCompletion,
        Self::NoLeaseWait,
        Self::LoadingSeatedEmpty,
        Self::ParentUnpinned,
        Self::SegmentFreedEarly,
        Self::CheckpointOffByOne,
        Self::NoDirectorySync,
        Self::DamageCutAsTorn,
        Self::TwoBatchesUnsynced,
        Self::LastBatchNotCopied,
        Self::SyncRetried,
        Self::WitnessIgnored,
        Self::CopyUnvetted,
        Self::LevelRaisedEarly,
    ];

    /// Mutations of expiry, transactions, prefixes and watches.
    pub const OPERATIONS: [Self; 12] = [
        Self::ClockFromUptime,
        Self::ExpiredWithoutTick,
        Self::RenewalIgnored,
        Self::ExecutedTwice,
        Self::ReadIgnoresLock,
        Self::WriteIgnoresLock,
        Self::RecoveredWithoutFence,
        Self::UpdateIgnoresLockVersion,
        Self::DecisionExpires,
        Self::PageIgnoresSplit,
        Self::SplitDropsHistory,
        Self::HistoryDroppedSilently,
    ];

    /// Mutations of point-in-time backups.
    pub const BACKUPS: [Self; 7] = [
        Self::ReleasedEarly,
        Self::ReleaseUnconfirmed,
        Self::HoldExpiryIgnored,
        Self::DecisionsIgnored,
        Self::BackupIgnoresLockVersion,
        Self::OverlayDroppedEarly,
        Self::OnePartitionRetried,
    ];

    /// All mutations.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::BROADCAST
            .into_iter()
            .chain(Self::GROUP)
            .chain(Self::VIEWS)
            .chain(Self::LEASES)
            .chain(Self::DURABILITY)
            .chain(Self::OPERATIONS)
            .chain(Self::BACKUPS)
    }
}

/// A set of [`Mutation`]s, empty unless the feature `mutations` is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mutations {
    #[cfg(feature = "mutations")]
    bits: u128,
}

impl Mutations {
    /// Keeps every rule.
    pub fn none() -> Self {
        Self::default()
    }

    /// Breaks the rule of this name. `None` if there is none, or without the feature.
    pub fn named(name: &str) -> Option<Self> {
        let found = Mutation::all().find(|mutation| format!("{mutation:?}") == name);
        #[cfg(feature = "mutations")]
        return found.map(Self::only);
        #[cfg(not(feature = "mutations"))]
        return found.and(None);
    }

    /// Breaks one rule.
    #[cfg(feature = "mutations")]
    pub const fn only(mutation: Mutation) -> Self {
        Self { bits: 1 << mutation as u8 }
    }

    /// Whether the rule is broken.
    #[cfg(feature = "mutations")]
    pub const fn contains(self, mutation: Mutation) -> bool {
        self.bits & (1 << mutation as u8) != 0
    }
}

/// `mutated!(self, OverlapTruncates)`: whether that rule is broken here; the constant `false` without the feature.
#[cfg(feature = "mutations")]
macro_rules! mutated {
    ($of:expr, $mutation:ident) => {
        $of.mutations.contains($crate::mutation::Mutation::$mutation)
    };
}

/// `mutated!(self, OverlapTruncates)`: whether that rule is broken here; the constant `false` without the feature.
#[cfg(not(feature = "mutations"))]
macro_rules! mutated {
    ($of:expr, $mutation:ident) => {{
        let _ = $of.mutations;
        false
    }};
}

pub(crate) use mutated;
