//! Mutations: switches that each break one rule, to prove that the tests detect it.
//!
//! Without the feature `mutations` no switch can be set and `mutated!` is the constant `false`.
//!
//! Each mutation has a *hook* of one line in the algorithm:
//!
//! | Hook | Purpose |
//! |---|---|
//! | `is_used && !mutated!(self, BallotReused)` | Switches off a check |
//! | `mutate!(self, NoDirectorySync => return Ok(()));` | Takes a wrong step |
//! | `mutate!(self, OwnVoteUnsynced => let own = self.len());` | Replaces a value |
//!
//! Deleting the hook must leave the correct algorithm. Longer wrong code goes in a `mutations.rs` beside it. An
//! optimization gets no mutation: a schedule asserts its effect, such as the number of log entries or round trips.

/// Declares each mutation once, so that none can be missing from [`Mutation::all`].
macro_rules! mutations {
    ($(#[$about:meta] $area:ident { $($(#[$doc:meta])+ $name:ident,)+ })+) => {
        /// One broken rule (docs/internals/testing.md#mutations).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u16)]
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
        /// Rule 5: a follower truncates its log when an Accept overlaps it.
        OverlapTruncates,
        /// Rule 6: a follower acknowledges entries after a gap.
        AckAcrossGap,
        /// Rule 7: a follower adopts the decided index before its log is synchronized.
        DecideUnsynced,
        /// Rule 3: the leader picks a Sync's start index without considering that its adopted log may be shorter than
        /// the follower's.
        SyncStartWithoutMin,
        /// Rule 2: the longest log is adopted, whatever its round.
        AdoptByLength,
        /// Rule 4: a follower sets `accepted_round` and truncates its log on the first piece of a Sync instead of the
        /// last.
        AcceptedRoundEarly,
        /// Rule 4: a follower truncates its log on a late Sync of the round that it has already accepted.
        LateSyncTruncates,
        /// Rule 4: a candidate writes each fetched piece of the adopted log into its own log, instead of waiting for
        /// all pieces.
        AdoptUnstaged,
        /// Rule 4: a follower installs a snapshot as soon as it is fetched, without waiting for the Sync to complete.
        SnapshotOutsideSync,
        /// Rule 1: a candidate does not promise its own ballot.
        LeaderSkipsPromise,
        /// Rule 8: a ballot is used again.
        BallotReused,
        /// Rule 6: an acknowledgement counts whatever its ballot.
        AckWithoutBallot,
        /// Rule 2: when the replica with the best log stalls, the candidate adopts the next best log but still counts
        /// the stalled replica's promise.
        StalledPromiseCounts,
        /// Rule 9: entries are appended after a stop-sign.
        AppendPastStop,
    }
    /// Mutations of reads, sessions and outcomes.
    GROUP {
        /// Reads: a leader answers without asking whether it still leads.
        ReadUnconfirmed,
        /// Reads: a read is confirmed by a heartbeat round that started before the read arrived.
        ReadNonceReused,
        /// Reads: the confirmation of a round also serves the rounds that began after it.
        LaterRoundsConfirmed,
        /// Reads: a voter confirms a leader check although it has promised a newer ballot.
        CheckIgnoresBallot,
        /// Reads: a new leader answers before it knows what its predecessors have decided.
        ReadBeforeFloor,
        /// Votes: a forwarded read counts as confirmed although its voter has promised a newer ballot.
        VoteIgnoresBallot,
        /// Votes: a voter and the leader count as a majority of five.
        VoteOfMinority,
        /// Votes: a node that is no voter of the leader's view confirms a read.
        LearnerVotes,
        /// Votes: a vote confirms all waiting reads, and not only its own.
        VoteServesOthers,
        /// Votes: a new leader serves a confirmed read before it knows what its predecessors have decided.
        VoteBeforeFloor,
        /// Sessions: an operation that is in the log twice takes effect twice.
        DuplicateApplied,
        /// Outcomes: a deposed leader reports its appended writes as definitely failed.
        AppendedToldFailed,
    }
    /// Mutations of view changes.
    VIEWS {
        /// A replica entering a view drops its undecided entries, although the view's start proves them decided.
        ViewDropsTail,
        /// A view is closed before a majority of the next view has the log, and a replica without the log may lead.
        LeadWithoutState,
        /// A view is closed as soon as its stop-sign is decided, before a majority of the next view has the log.
        ClosedTooEarly,
        /// A leader serves reads after the stop-sign is decided.
        ReadAfterStop,
        /// A view is closed before its stop-sign is decided.
        ClosedUndecided,
        /// A replica entering a view keeps undecided entries from a deposed leader.
        ViewKeepsTail,
        /// A learner's acknowledgement counts towards a majority.
        LearnerCounts,
    }
    /// Mutations of replica placement.
    PLACEMENT {
        /// A repair gives one host a majority of a group's replicas while another host is down.
        RepairIgnoresHost,
        /// Rebalancing acts on every difference between nodes, however small.
        NoHysteresis,
    }
    /// Mutations of the rule that the last order holds.
    ORDERS {
        /// An order leaves the plans that it contradicts to the planner.
        OrderKeepsPlans,
        /// An abort is acknowledged before its plan has ended.
        WithdrawalUnawaited,
        /// A drained node that restarts gets replicas again.
        DrainForgotten,
        /// The coordinator decides a change that its sender no longer awaits.
        ChangeUnconfirmed,
        /// A change of the mode that looks needless is acknowledged without a log entry.
        NeedlessChangeUnlogged,
    }
    /// Mutations of the judgement of health.
    HEALTH {
        /// A node never finds itself impaired.
        SymptomIgnored,
        /// A node finds itself impaired although its peers are no better.
        PeersNotCompared,
        /// A node takes roles again as soon as its symptom has ended.
        ProbationSkipped,
        /// A leader is deposed for slow disks, although any successor would have to wait for them too.
        SlowDisksDepose,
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
        /// When the setting changes, the leader counts the grants that it has with the new length.
        LeaseLengthened,
    }
    /// Mutations of durable mode and feature levels.
    DURABILITY {
        /// A node sends messages before its boot number is in the manifest.
        BootUnsynced,
        /// A candidate sends Prepare and counts itself before its own promise is on disk.
        PrepareUnsynced,
        /// A replica sends Promise before the promised ballot is on disk.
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
        /// A split is logged as decided while the replica is still preparing it, so a replay drops the child's keys.
        SplitLoggedEarly,
        /// A replica that has freed its state gets a checkpoint of the empty one.
        EmptiedCheckpointed,
        /// Tombstones are not logged.
        TombstoneUnlogged,
        /// A forced recovery is announced before it is on disk.
        RecoveryUnsynced,
        /// A restarted main site serves without having heard from the other site.
        SiteResumesUnheard,
        /// It serves once it has heard from that site, while it still has replicas from before a promotion.
        SiteResumesOutdated,
        /// A completed disk sync is credited to the current view and round, even if it was started in an earlier one.
        StaleCompletion,
        /// A restarted node promises at once, although it may have granted a lease.
        NoLeaseWait,
        /// At startup, the node creates empty replicas from the map before it has loaded the stored ones.
        LoadingSeatedEmpty,
        /// After a split, the parent's checkpoint and log may be deleted while the child still needs them.
        ParentUnpinned,
        /// Log segments are released when a checkpoint begins, instead of when it is committed.
        SegmentFreedEarly,
        /// A checkpoint claims one entry more than it holds.
        CheckpointOffByOne,
        /// New and renamed files are used without syncing the directory.
        NoDirectorySync,
        /// Damage in the last extent is treated as a torn write.
        DamageCutAsTorn,
        /// Only a transaction's last batch is synced.
        TwoBatchesUnsynced,
        /// A restarted node relies on the log's last batch without rewriting it, although it may exist only in the page
        /// cache.
        LastBatchNotCopied,
        /// A failed sync is retried.
        SyncRetried,
        /// A node ignores a peer's evidence that its disk was rolled back.
        WitnessIgnored,
        /// A node contacts the peers that it remembers without checking whether its state directory is a copy.
        CopyUnvetted,
        /// The feature level is raised although a node does not support it.
        LevelRaisedEarly,
        /// The cluster raises its feature level although `auto_finalize` is off.
        HoldOnLevelIgnored,
        /// A step of a key rotation is taken without checking the nodes.
        RotationUnchecked,
        /// The coordinator checks a change of the configuration while an earlier one is still being decided.
        ChangeUnsettled,
        /// A node serves logins without asking its peers for a newer shared configuration.
        ServesUninformed,
        /// A restarted node ignores its stored copy of the shared configuration.
        SharedForgotten,
        /// A node takes its copy of the shared configuration into any cluster that it enters.
        SharedCrossesClusters,
        /// An initial member without a mandate bootstraps a cluster.
        FoundedAgain,
    }
    /// Mutations of expiry, transactions, prefixes and watches.
    OPERATIONS {
        /// Expiry: a leader stamps entries with its own uptime.
        ClockFromUptime,
        /// Expiry: a read treats a key as expired based on the leader's clock, before the log has recorded that time.
        ExpiredWithoutTick,
        /// Outages: a new leader continues from the last time stamp, however old that is.
        OutageIgnored,
        /// Outages: a new leader serves before it has heard the wall clocks that could confirm an outage.
        WallClocksUnawaited,
        /// Outages: a new leader measures an outage by its own wall clock.
        OwnClockEndsOutage,
        /// Outages: a leader takes the origin from its own wall clock.
        OwnClockSetsOrigin,
        /// Outages: only the voters' wall clocks count, even if most other nodes contradict them.
        OtherClocksIgnored,
        /// Outages: the origin stays as it is when the partition's clock has lost time.
        OriginKept,
        /// Outages: a gap of decades counts as an outage.
        OutageUnlimited,
        /// Outages: a pause that the last leader has not noticed ages the keys that it wrote afterwards.
        PausesCountAsOutage,
        /// Outages: a wall clock that shows a date before the last logged one keeps its vote.
        PastClockVotes,
        /// A replica counts a time stamp's age from when it applies the entry.
        StampAgedFromApply,
        /// A replica that restarts with a complete log is not told the age of its last time stamp.
        StampAgeLostInRestart,
        /// The new half of a split starts its clock from the last time stamp.
        SplitRestartsClock,
        /// A lock whose key was deleted can be taken at once.
        RevokedLockGranted,
        /// A new leader gives leases no time to be renewed.
        LeasesAgeInOutage,
        /// A waiter for a lock goes to the end of the queue with each request.
        WaiterLosesPlace,
        /// A client that has not waited takes a lock ahead of its waiters.
        NewcomerTakesLock,
        /// A registration does not learn that its key has been deleted.
        DeletionWakesNobody,
        /// Outages: a node that hears none of its peers trusts its own wall clock.
        LoneClockTrusted,
        /// Outages: subscriptions and their history age during an outage.
        OutageAgesWatches,
        /// Expiry: a new deadline for an existing key is acknowledged but not set.
        RenewalIgnored,
        /// Transactions: a transaction that is in the log twice takes effect twice.
        ExecutedTwice,
        /// Transactions: a read does not wait for a locked key.
        ReadIgnoresLock,
        /// Transactions: a write does not wait for a locked key.
        WriteIgnoresLock,
        /// Transactions: an undecided transaction is reported as aborted, but can still commit.
        RecoveredWithoutFence,
        /// Transactions: an update is applied a second time after a duplicate Prepare has locked its key again.
        UpdateIgnoresLockVersion,
        /// Transactions: an idle session expires while it holds commit decisions that other partitions have not learned
        /// yet.
        DecisionExpires,
        /// Prefixes: a page is served although a split has moved some of the requested slots to another partition.
        PageIgnoresSplit,
        /// Watches: a split's child starts without the recorded changes.
        SplitDropsHistory,
        /// Watches: a change is dropped from the history, and watchers at earlier positions are not told that they
        /// missed it.
        HistoryDroppedSilently,
        /// Watches: a watcher is told that it is synced after the last page, before the changes up to that page.
        SyncedBeforeReplay,
    }
    /// Mutations of forwarded commands.
    FORWARDING {
        /// A transaction commits although the number of one of its receipts is used or fenced.
        ReceiptUnchecked,
        /// A transaction commits without caching the replies of its receipts.
        ReceiptNotStored,
        /// The replies of receipts are cached although a condition of their transaction has failed.
        ReceiptStoredOnFailure,
        /// A partition accepts a receipt for a slot that it does not own.
        ReceiptOfForeignSlot,
        /// An origin sends a payload again although an earlier attempt is unanswered.
        PayloadResent,
        /// A pipelined commit applies although its predecessor has not.
        PipeliningIgnoresPredecessor,
        /// A full store admits a pipelined commit, because its conditions fail until its predecessors are applied.
        PipeliningExceedsLimit,
    }
    /// Mutations of automatic splits.
    SPLITS {
        /// A partition is split although one slot has nearly all of its bytes or load.
        SplitsHotSlot,
        /// A partition is split for its load although many requests have keys on both sides of the cut.
        SplitIgnoresSpans,
        /// A slot above the size limit stays in one partition with other slots, although other nodes could take those.
        DominantSlotKeepsNeighbours,
    }
    /// Mutations of point-in-time backups.
    BACKUPS {
        /// A partition resumes writes as soon as it is frozen, without waiting until the other partitions are frozen
        /// too.
        ReleasedEarly,
        /// A replica confirms the release of a backup's write hold without checking that it still leads.
        ReleaseUnconfirmed,
        /// Releasing a backup's write hold succeeds although the hold had expired and further entries were decided.
        HoldExpiryIgnored,
        /// The backup stores a locked key's old value although the key's transaction has committed.
        DecisionsIgnored,
        /// The backup applies an update a second time after a duplicate Prepare has locked its key again.
        BackupIgnoresLockVersion,
        /// The old values kept for a backup are dropped when their page is sent, before the client has received it.
        OverlayDroppedEarly,
        /// A partition that has lost its frozen state freezes a newer one and continues.
        OnePartitionRetried,
        /// A backup's write hold has the same limit at every round trip.
        HoldLimitFixed,
        /// The limit of a backup's write hold has no maximum.
        HoldUnbounded,
        /// Writes are not slowed for a backup whose old values fill their budget.
        BackupUnpaced,
    }
    /// Mutations of the measures that keep large partitions available.
    LARGE {
        /// A leader accepts writes at any rate while a peer copies its state.
        CopyUnpaced,
        /// A large partition keeps no more log than a small partition.
        TailUnscaled,
        /// A replica splits its store in one step, however large the store is.
        SplitAtOnce,
        /// A node routes to the new half of a split only once it has the published map from the directory.
        SplitAwaitsDirectory,
        /// The new half of an unpublished split keeps serving after a forced recovery has undone the split.
        UndoneSplitServes,
    }
    /// Mutations of large commits.
    STAGING {
        /// A `Stage` locks its keys without testing them.
        StageUntested,
        /// A leader reports that an absent key has never been set.
        RemovalForgotten,
        /// A commit with unlocked keys is decided although a backup may have overtaken it.
        DecidedAfterBackup,
        /// A key is unlocked by its first piece instead of its last.
        PieceUnlocksEarly,
        /// A primary partition decides a commit that it has aborted.
        AbortedCommitDecided,
        /// A slice applies parts that were staged after the decision.
        LatePartApplied,
        /// A primary partition forgets a commit after its first slice.
        CommitForgottenEarly,
        /// A backup freezes a primary partition whose commit is partly applied.
        BackupDuringCommit,
        /// A partition splits although it has a staged move.
        SplitDuringMove,
    }
    /// Mutations of the storage of collections and long strings.
    ROWS {
        /// The tree's inner nodes still count a row that an edit has removed.
        StaleSubtreeCount,
        /// A new collection may get the ID of rows that still exist.
        CollectionIdReused,
        /// A split assigns rows by the hash of their keys instead of by their collection's slot.
        SplitIgnoresRowSlot,
        /// A backup reads the current rows of a collection instead of the frozen ones.
        BackupRowsUnfrozen,
        /// A patch leaves its string's version as it was.
        PatchKeepsVersion,
    }
    /// Mutations of the Redis gateway, which only the simulator can enable.
    GATEWAY {
        /// Independent writes share a commit although one of their keys is watched.
        MergeIgnoresWatchers,
        /// The merged commands of a pipeline run in reverse order.
        PipelineReordered,
        /// Pipelines that share a transaction get each other's results.
        GroupedResultsMixed,
        /// Pipelines run again although their grouped transaction may have applied.
        UncertainBatchRepeated,
        /// When an optimistic transaction commits only the first commands of a pipeline, the others are dropped.
        PipelineTailDropped,
        /// A commit does not test that the code of its functions is current.
        CommitOmitsStamps,
        /// A call of a function that writes nothing is answered without a test that its code is current.
        ReadOmitsStamps,
        /// A commit may end in the middle of a transaction that shares its unit with other commands.
        MergedTransactionCut,
        /// Pipelined reads of several partitions are answered without a check that their values existed together.
        PipelinedReadsUnvalidated,
        /// A read of pinned versions is answered without a check that they existed together.
        PinnedReadUnchecked,
        /// A write across partitions locks keys without checking that all its partitions are available.
        PartitionsNotProbed,
        /// After a conflict, an optimistic transaction tries again without taking a latch.
        LatchNotTaken,
        /// A leader holds a `Wait` although its key has changed since the gateway read it.
        WaitIgnoresState,
        /// A blocking pop of unknown outcome is tried again instead of being resolved.
        PopRepeated,
        /// An unacknowledged delivery is cleared as soon as its pop is committed.
        UnackedClearedEarly,
        /// A commit moves a consumer group past an entry without making the entry pending.
        DeliveryNotPending,
        /// A commit omits the removal of a consumer group's pending entries.
        AcknowledgedEntryKept,
        /// An optimistic transaction that has taken a latch commits without checking the versions that it read.
        LatchReplacesValidation,
        /// An optimistic transaction posts its messages separately, before it knows whether its commit succeeds.
        PublishBeforeCommit,
        /// A commit tests only that a watched key is absent, not that it has stayed so.
        WatchUnguarded,
        /// A leader tracks a key without checking that it is still as its client has read it.
        TrackedWithoutCheck,
        /// A gateway lets its clients keep their caches although it has lost a partition's tracker.
        TrackerLossIgnored,
        /// A gateway lets the clients of a prefix keep what they have cached while no tracker had that prefix.
        PrefixGapIgnored,
        /// An optimistic transaction commits a pass that has wrongly guessed data to be absent.
        GuessCommitted,
        /// A commit does not check the versions of the keys that its commands missed at first.
        DiscoveredKeyUnchecked,
        /// A suspended script gets the stored state of a key that an earlier command of its optimistic transaction has
        /// written.
        SupplyOmitsWrites,
        /// A suspended script gets rows of another version than those that it has.
        SupplyMixesVersions,
        /// An optimistic transaction without writes does not validate the keys that it has read on demand.
        SupplyUnvalidated,
        /// A repeated request for a latch joins the end of the leader's queue.
        RetryLosesPlace,
        /// An optimistic transaction keeps its latch while its read of a discovered key waits for a lock.
        LatchKeptWhileStalled,
        /// A gateway that withdraws closes a connection without replies, although its pipeline may have written.
        WithdrawalHidesWrite,
        /// A gateway withdraws as soon as its requests are late.
        WithdrawalPremature,
        /// A command on a lost partition fails the rest of its pipeline.
        LossFailsPipeline,
        /// A command that had no effect gets `TRYAGAIN`, although others of its pipeline may have written.
        ResendInvited,
        /// A pipeline runs although it repeats one that its client has given up on.
        ResendApplied,
        /// A failed `EXEC` gets an error and nothing else, although its client may take that for a conflict.
        FailedExecMisread,
        /// An executor commits forwarded units without their receipts.
        ReceiptOmitted,
        /// An executor returns a unit to its origin although its commit may still apply.
        UncertainUnitDeclined,
        /// An executor reports the replies of a commit that a fenced receipt has failed.
        FencedCommitReported,
        /// A transaction is forwarded, and leaves its watched keys behind.
        WatchForwarded,
        /// A connection's commands wait for its uncertain forwarded unit only in the partition that numbered it.
        ForwardOvertaken,
        /// An uncertain write is fenced only before its connection's commands in the same partition.
        FenceOnlySamePartition,
        /// A pop stays parked beyond its time.
        ParkedPopKept,
        /// A pipelined commit does not test that its keys still have their predecessors' versions.
        PipeliningIgnoresVersion,
        /// A commit's writes are laid over a read that has them already.
        PipeliningMixesVersions,
        /// An optimistic transaction that writes nothing answers before its predecessors are decided.
        PipeliningAnswersEarly,
        /// An optimistic transaction keeps waiting for a predecessor that has failed.
        PipeliningOutlivesFailure,
        /// An optimistic transaction runs again as soon as its predecessor's outcome is unknown, although its own
        /// commit may apply.
        PipeliningRepeatsUnresolved,
        /// An origin does not learn the position of the messages that its forwarded unit has posted.
        ForwardedPostUnacknowledged,
        /// A commit that separate keys share is appended, or waits, although one of them is busy.
        GroupedCommitWaits,
        /// A read that separate keys share waits for the lock on one of them.
        GroupedReadWaits,
        /// A unit that starts before the previous reply does not name the previous commit.
        EarlyUnitUnordered,
        /// Such a unit runs although the previous one has run only some of its commands.
        EarlyUnitSkipsCommands,
        /// Such a unit runs although the previous one was forwarded, has no receipt, and so may run again.
        EarlyUnitTrustsReport,
        /// Such a unit takes the failure of the previous commit for that of its own condition.
        EarlyUnitMisreadsFailure,
        /// Such a unit is reported as skipped when the previous one is uncertain.
        EarlyUnitReportedSkipped,
        /// A client blocks on the thread that has accepted it.
        BlockedClientStays,
        /// A push for blocked clients runs on another thread than theirs.
        PusherStays,
        /// A pipeline is compared with those that were given up before the other threads have seen their closes.
        ResendOutrunsClose,
    }
    /// Mutations of caches.
    CACHES {
        /// A leader chooses its victims among all keys.
        EvictsUncovered,
        /// A leader evicts named locks that a rule covers.
        LocksEvicted,
        /// An eviction deletes a key that was written after it was chosen.
        EvictsRewritten,
        /// A flush does not wait for the transactions that have locked its keys.
        FlushIgnoresLocks,
        /// A write changes a key in a scope that a latch holds.
        WriteIgnoresScope,
        /// A blind write does so.
        BlindWriteIgnoresScope,
        /// A large commit of another client does so.
        StageIgnoresScope,
        /// A leader grants a scope before the entries in its log are applied.
        ScopeUndrained,
        /// A leader confirms reservations that it does not have.
        ScopeUnchecked,
        /// An optimistic transaction lists keys outside the scopes of its latch.
        ListingOutsideScope,
        /// `KEYS` and `DBSIZE` combine pages that show different states.
        ListingSpansWrites,
        /// A plain PUT breaks no reservation.
        PutKeepsReservation,
        /// A transaction, a blind write or a large commit sets a key without breaking its reservations.
        CommitKeepsReservation,
        /// Such a write, an expiry or an eviction removes a key without breaking its reservations.
        RemovalKeepsReservation,
        /// A flush breaks no reservation.
        FlushKeepsReservation,
        /// A reserved scope counts as intact although a transaction has locked one of its keys.
        LockKeepsReservation,
        /// A leader appends a commit although an unapplied entry breaks its reservations.
        GuardIgnoresUnapplied,
        /// A gateway flushes its partitions without a latch.
        FlushUnlatched,
        /// A leader serves reads while only some partitions are flushed.
        FlushAdmitsReaders,
        /// A backup freezes partitions while only some are flushed.
        BackupDuringFlush,
        /// Deleting a queue leaves its unacknowledged deliveries.
        DeliveriesOutliveQueue,
        /// A flush also hides keys that are written after it.
        FlushHidesLaterWrites,
        /// A repeated flush is applied again.
        FlushedTwice,
        /// The new half of a split shows the flushed keys that were not freed yet.
        SplitDropsTombstones,
        /// A flush's tombstone hides named locks too.
        LocksFlushed,
        /// A listing for a flush includes named locks.
        LocksListedForFlush,
        /// A paged flush deletes a key that has become a named lock since it was listed.
        FlushedPageUnguarded,
        /// A replica that starts from a snapshot or a checkpoint does not know its named locks.
        RestoreForgetsLocks,
        /// The new half of a split does not know its named locks.
        SplitForgetsLocks,
        /// Flushed keys stay in memory for a frozen state, although writes wait for that memory.
        FrozenStateStarvesWrites,
        /// A repeated blind write is applied again.
        AddedTwice,
        /// A blind write replaces a key of another type.
        BlindWriteIgnoresType,
        /// A blind write changes a key that a transaction has locked.
        BlindWriteIgnoresLock,
        /// A hash keeps its version when a field expires.
        FieldExpiryKeepsVersion,
        /// A read does not wait for the removal of due fields.
        ReadShowsDueFields,
        /// A time to live counts from the commit instead of the read.
        TtlCountsFromCommit,
        /// A blind `HSET` keeps the deadline of the field that it overwrites.
        HsetKeepsDeadline,
        /// A renamed hash is missing from the schedule of fields.
        RenameLosesSchedule,
        /// An eviction deletes a key that a transaction has locked.
        EvictsLocked,
        /// An eviction under a volatile rule deletes a key that has lost its time to live.
        EvictsPersisted,
        /// A replica applies an eviction only if its own rules cover the key.
        EvictionNeedsLocalRule,
        /// A node confirms the removal of a rule while its evictions under that rule are still undecided.
        RemovalConfirmedEarly,
        /// A node evicts by its stored rules before it has asked its peers for newer ones.
        EvictsUninformed,
        /// A write that does not fit is refused as full, although caches could make room.
        CachesStay,
        /// A node does not pass on the room that a write to another partition waits for.
        RoomUnannounced,
        /// Reads do not count as use.
        ReadsUnnoted,
        /// A leader does not tell the other replicas what it has read.
        ReadsUnreported,
        /// A new or restarted replica does not learn from its peers what was read.
        ReadsUnpulled,
        /// All partitions evict the same fraction, whatever the ages of their keys.
        AgesIgnored,
        /// Other caches do not give way in place of one that cannot evict.
        StalledCacheAwaited,
        /// A report of a copy in progress still counts after the copy has become a replica.
        CopyCountedTwice,
        /// A leader evicts for the same excess again until its evictions are applied.
        EvictionsRepeated,
        /// An eviction takes as many old keys as one entry holds, however little room is needed.
        EvictionIgnoresGoal,
        /// A leader keeps its role although a preferred zone has a healthy replica.
        LeaderStaysDistant,
        /// Leaders are placed without regard to the Sentinel primary.
        PrimaryIgnored,
        /// A leader slows writes down for a replica in a distant zone.
        DistantReplicaPaces,
        /// Evictable bytes count towards splits.
        CachesSplit,
    }
}

/// A set of at most one [`Mutation`], empty unless the feature `mutations` is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mutations {
    #[cfg(feature = "mutations")]
    enabled: Option<Mutation>,
}

impl Mutations {
    /// The empty set, which breaks no rule.
    pub fn none() -> Self {
        Self::default()
    }

    /// The set with only the mutation called `name`. `None` if the name is unknown or the `mutations` feature is off.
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
        Self { enabled: Some(mutation) }
    }

    /// Whether the rule is broken.
    #[cfg(feature = "mutations")]
    #[inline]
    pub const fn contains(self, mutation: Mutation) -> bool {
        matches!(self.enabled, Some(enabled) if enabled as u16 == mutation as u16)
    }
}

/// `mutated!(self, BallotReused)`: whether that rule is broken here. It switches off one check of an algorithm.
#[cfg(feature = "mutations")]
#[macro_export]
macro_rules! mutated {
    ($of:expr, $mutation:ident) => {
        $of.mutations.contains($crate::mutation::Mutation::$mutation)
    };
}

/// The constant `false`, since the feature `mutations` is off.
#[cfg(not(feature = "mutations"))]
#[macro_export]
macro_rules! mutated {
    ($of:expr, $mutation:ident) => {{
        let _ = ($of.mutations, $crate::mutation::Mutation::$mutation);
        false
    }};
}

/// `mutate!(self, OverlapTruncates if guard => step)` takes a wrong step if that rule is broken here. The guard is
/// optional, and the step `let name = value` replaces a variable. Without the feature, it generates no code.
#[macro_export]
macro_rules! mutate {
    ($of:expr, $mutation:ident $(if $guard:expr)? => let $name:ident = $wrong:expr) => {
        let $name = if $crate::mutated!($of, $mutation) $(&& $guard)? { $wrong } else { $name };
    };
    ($of:expr, $mutation:ident $(if $guard:expr)? => $wrong:expr) => {
        if $crate::mutated!($of, $mutation) $(&& $guard)? {
            $wrong;
        }
    };
}

pub use crate::{mutate, mutated};
