//! Mutations: switches that each break one rule, to prove that the tests detect it.
//!
//! Without the feature `mutations` no switch can be set and `mutated!` is the constant `false`.

/// Declares each mutation once, so that none can be missing from [`Mutation::all`].
macro_rules! mutations {
    ($(#[$about:meta] $area:ident { $($(#[$doc:meta])+ $name:ident,)+ })+) => {
        /// One broken rule (docs/internals/testing.md#mutations).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Mutation {
            $($($(#[$doc])+ $name,)+)+
        }

        impl Mutation {
            $(#[$about] pub const $area: &[Self] = &[$(Self::$name),+];)+

            /// All mutations.
            pub fn all() -> impl Iterator<Item = Self> {
                [$(Self::$area),+].into_iter().flatten().copied()
            }
        }
    };
}

mutations! {
    /// Mutations of log replication.
    BROADCAST {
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
    }
    /// Mutations of reads, sessions and outcomes.
    GROUP {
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
    }
    /// Mutations of view changes.
    VIEWS {
        /// A replica entering a view drops its undecided entries, although the view's start proves them decided.
        ViewDropsTail,
        /// A view is closed before a majority of the next has the log, and a replica without the log may lead.
        LeadWithoutState,
        /// A view is closed as soon as its stop-sign is decided, before a majority of the next has the log.
        ClosedTooEarly,
        /// A leader serves reads after the stop-sign is decided.
        ReadAfterStop,
        /// A view is closed before its stop-sign is decided.
        ClosedUndecided,
        /// A replica entering a view keeps undecided entries from a deposed leader.
        ViewKeepsTail,
        /// What a learner has accepted counts as a vote.
        LearnerCounts,
    }
    /// Mutations of leases.
    LEASES {
        /// A replica promises another ballot during a lease that it granted.
        PromiseWhileLent,
        /// The leader times its lease from the reply instead of from the request.
        LeaseFromAnswer,
        /// The leader ignores clock drift.
        LeaseWithoutDrift,
        /// A leader keeps using a lease that it released for a leader transfer.
        LeaseGivenBackKept,
        /// The lease is checked against a time from before the read arrived.
        LeaseCheckedEarly,
    }
    /// Mutations of durable mode and feature levels.
    DURABILITY {
        /// A node sends messages before its boot number is in the manifest.
        BootUnsynced,
        /// A candidate sends Prepare and counts itself before its own promise is on disk.
        PrepareUnsynced,
        /// Promise is sent before it is on disk.
        PromiseUnsynced,
        /// A voter acknowledges entries that are not on disk.
        AcceptUnsynced,
        /// A learner acknowledges entries that are not on disk.
        LearnerUnsynced,
        /// A leader counts its unsynced entries towards a decision.
        OwnVoteUnsynced,
        /// A leader counts its unsynced entries when it closes or reports a view.
        OwnCopyUnsynced,
        /// An installed snapshot is acknowledged before its checkpoint is committed.
        SnapshotUnsynced,
        /// A checkpoint is committed without syncing its file.
        CheckpointUnsynced,
        /// The ballots of a Sync reach the disk one transaction before its entries.
        SyncNotAtomic,
        /// Entering a view is not logged.
        ViewUnlogged,
        /// A split is logged without the child's replica.
        SplitUnlogged,
        /// Tombstones are not logged.
        TombstoneUnlogged,
        /// A forced recovery is announced before it is on disk.
        RecoveryUnsynced,
        /// A completed sync counts for the current view and round, whichever it was for.
        StaleCompletion,
        /// A restarted node promises at once, although it may have granted a lease.
        NoLeaseWait,
        /// The map creates empty replicas before the stored ones are in place.
        LoadingSeatedEmpty,
        /// A split's child does not keep its parent's checkpoint and log.
        ParentUnpinned,
        /// Segments are released when a checkpoint begins.
        SegmentFreedEarly,
        /// A checkpoint claims one entry more than it holds.
        CheckpointOffByOne,
        /// New and renamed files are used without syncing the directory.
        NoDirectorySync,
        /// Damage in the last extent is treated as a torn write.
        DamageCutAsTorn,
        /// Only a transaction's last batch is synced.
        TwoBatchesUnsynced,
        /// A start trusts the last batch, which may exist only in the page cache.
        LastBatchNotCopied,
        /// A failed sync is retried.
        SyncRetried,
        /// A node ignores a peer's evidence that its disk was rolled back.
        WitnessIgnored,
        /// A node contacts the peers that it remembers without checking that it is no copy.
        CopyUnvetted,
        /// The feature level is raised although a node does not support it.
        LevelRaisedEarly,
    }
    /// Mutations of expiry, transactions, prefixes and watches.
    OPERATIONS {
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
    }
    /// Mutations of point-in-time backups.
    BACKUPS {
        /// A partition resumes as soon as it is frozen, without waiting for the others.
        ReleasedEarly,
        /// A replica confirms a release without checking that it still leads.
        ReleaseUnconfirmed,
        /// A release succeeds although the hold ran out and more was decided.
        HoldExpiryIgnored,
        /// A locked key keeps its old value although its transaction has committed.
        DecisionsIgnored,
        /// An update is applied again under the lock of a duplicate Prepare.
        BackupIgnoresLockVersion,
        /// Old values are dropped when their page is sent, before it has arrived.
        OverlayDroppedEarly,
        /// A partition that has lost its frozen state freezes a newer one and continues.
        OnePartitionRetried,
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
