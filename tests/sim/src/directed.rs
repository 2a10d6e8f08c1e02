//! Directed schedules, and the table that names the schedule or random workload that catches each mutation.
//!
//! A schedule is a scripted interleaving that random seeds rarely or never reach. It passes on the correct code, and
//! reports a violation when its mutation (a deliberate bug) is enabled.

mod blind_writes;
mod broadcast;
mod consensus;
mod flushes;
mod leases;
mod script;
mod victims;
mod votes;

use haystack_core::mutation::{Mutation, Mutations};

use crate::Feature;
use crate::check::{Check, Violation};
use crate::lab::operations::{self, backups, large_commits, outages};
use crate::lab::redis::eviction::popularity;
use crate::lab::redis::flushes as redis_flushes;
use crate::lab::redis::{
    batching, blocking, eviction, executors, functions, grouped_transactions, multiplexing, pins, pipelining,
    progress, pubsub, resends, scripts, separate_keys, threads, tracking, unpublished, watches, withdrawal,
    zones,
};
use crate::lab::sites::promotion;
use crate::lab::{
    copies, durable, emptying, forwarding, health, large, levels, orders, placement, reinstalls, shared,
    sites, splits,
};

/// A schedule with a name.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The name used by `--scenario` and in reports.
    pub name: &'static str,
    /// The mutation that this schedule catches. `None` if it measures an optimization, or random runs catch its mutation.
    pub shows: Option<Mutation>,
    play: fn(Mutations) -> Check,
}

/// The random runs that must catch a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Consensus storms, and then ordinary clusters.
    Consensus,
    Views,
    Durable,
    DurableStorms,
    DurableChurn,
    /// Combined runs in which orders are taken back.
    Reversals,
    /// Only this workload of `--operations`, so that its own checker must catch the mutation.
    Operations(&'static str),
    /// Only this workload of `--redis`.
    Redis(&'static str),
    /// Combined runs that have both features.
    Combined([Feature; 2]),
}

/// Builds the table. A schedule's function gives it its name on the command line, and `_` stands for no mutation.
macro_rules! table {
    (@shows _) => { None };
    (@shows $mutation:ident) => { Some(Mutation::$mutation) };
    (
        schedules { $($shows:tt => $runner:ident($module:ident::$name:ident),)+ }
        workloads { $($mutation:ident => $workload:expr,)+ }
    ) => {
        impl Schedule {
            /// All schedules.
            pub const ALL: &[Self] = &[$(Self {
                name: stringify!($name),
                shows: table!(@shows $shows),
                play: |mutations| $runner($module::$name, mutations),
            }),+];
        }

        impl Workload {
            /// The workload that must catch a mutation, if there is one.
            pub(crate) const fn of(mutation: Mutation) -> Option<Self> {
                match mutation {
                    $(Mutation::$mutation => Some($workload),)+
                    _ => None,
                }
            }
        }
    };
}

table! {
    schedules {
        DecideUnsynced => once(consensus::decided_before_the_sync),
        AdoptByLength => once(consensus::a_long_tail_of_an_old_leader),
        AcceptedRoundEarly => once(consensus::a_sync_that_breaks_off),
        AdoptUnstaged => once(consensus::an_adoption_that_breaks_off),
        SnapshotOutsideSync => once(consensus::a_snapshot_before_its_sync),
        StalledPromiseCounts => once(consensus::a_source_that_falls_silent),
        ReadNonceReused => once(consensus::a_read_behind_an_old_answer),
        LaterRoundsConfirmed => once(consensus::a_read_round_behind_an_old_answer),
        CheckIgnoresBallot => once(consensus::a_leader_check_after_an_election),
        VoteIgnoresBallot => once(votes::a_vote_after_an_election),
        VoteOfMinority => once(votes::a_vote_among_five),
        LearnerVotes => once(votes::a_vote_of_a_learner),
        VoteServesOthers => once(votes::a_vote_that_comes_late),
        VoteBeforeFloor => once(votes::a_vote_for_an_unsettled_leader),
        LateSyncTruncates => once(consensus::a_sync_that_comes_again),
        AckWithoutBallot => once(consensus::an_acknowledgement_of_an_earlier_term),
        BallotReused => once(broadcast::a_ballot_led_twice),
        AppendPastStop => once(broadcast::an_entry_behind_a_stop_sign),
        PromiseWhileLent => once(leases::a_promise_that_is_lent),
        LeaseFromAnswer => once(leases::a_lease_that_comes_late),
        LeaseWithoutDrift => once(leases::a_lease_by_a_slow_clock),
        LeaseGivenBackKept => once(leases::a_lease_given_back),
        LeaseCheckedEarly => once(leases::a_read_after_standing_still),
        LeaseLengthened => once(leases::a_lease_that_is_lengthened),
        RepairIgnoresHost => over_seeds(placement::a_host_that_fails_whole),
        OrderKeepsPlans => in_both_modes(orders::a_replication_factor_that_is_corrected),
        WithdrawalUnawaited => in_both_modes(orders::a_move_that_is_aborted),
        DrainForgotten => in_both_modes(orders::a_drained_host_that_reboots),
        ChangeUnconfirmed => in_both_modes(orders::a_change_that_timed_out),
        NeedlessChangeUnlogged => in_both_modes(orders::a_change_that_is_taken_back),
        NoHysteresis => with_seed_0(placement::sizes_that_fluctuate),
        SymptomIgnored => in_both_modes(health::a_host_that_loses_packets),
        SymptomIgnored => in_both_modes(health::a_host_with_delay),
        SymptomIgnored => in_both_modes(health::a_host_with_a_small_mtu),
        SymptomIgnored => in_both_modes(health::a_host_with_one_way_cuts),
        SymptomIgnored => in_both_modes(health::a_host_that_keeps_freezing),
        SymptomIgnored => in_both_modes(health::a_host_with_a_tenth_of_a_core),
        PeersNotCompared => with_seed_0(health::hosts_that_are_equally_bad),
        ProbationSkipped => with_seed_0(health::a_host_that_is_sick_every_other_minute),
        SlowDisksDepose => over_seeds(health::disks_that_are_slow_together),
        WitnessIgnored => over_seeds(durable::a_disk_that_is_rolled_back),
        CopyUnvetted => over_seeds(copies::a_restore_drill),
        DamageCutAsTorn => over_seeds(durable::a_flip_at_the_end_of_the_log),
        RecoveryUnsynced => over_seeds(durable::a_recovery_that_loses_power),
        SplitUnlogged => over_seeds(durable::a_split_that_loses_power),
        ParentUnpinned => over_seeds(durable::a_child_that_outlives_its_parent),
        LearnerUnsynced => over_seeds(durable::a_move_that_loses_power),
        OwnCopyUnsynced => over_seeds(durable::a_view_that_waits_for_its_leader),
        NoLeaseWait => over_seeds(durable::a_lease_across_a_restart),
        LevelRaisedEarly => over_seeds(levels::a_level_that_waits_for_all),
        HoldOnLevelIgnored => over_seeds(levels::a_level_that_the_operator_holds),
        RotationUnchecked => over_seeds(shared::secrets_that_change_through_faults),
        SharedForgotten => over_seeds(shared::a_restart_without_peers),
        SharedCrossesClusters => over_seeds(reinstalls::a_host_that_returns_from_a_second_cluster),
        FoundedAgain => over_seeds(reinstalls::hosts_that_are_reinstalled_from_saved_bundles),
        ServesUninformed => over_seeds(shared::a_node_that_missed_a_revocation),
        ChangeUnsettled => in_both_modes(shared::changes_at_the_same_time),
        LeaderStaysDistant => with_seed_0(sites::a_rolling_restart_beside_a_distant_site),
        PrimaryIgnored => with_seed_0(sites::a_primary_that_restarts_and_one_that_is_drained),
        SiteResumesUnheard => over_seeds(promotion::a_main_site_that_boots_before_its_link),
        SiteResumesOutdated => over_seeds(promotion::a_main_site_that_hears_a_slow_promoted_site),
        DistantReplicaPaces => with_seed_0(large::a_distant_replica_that_cannot_keep_up),
        CopyUnpaced => over_seeds(large::a_repair_under_saturating_writes),
        TailUnscaled => in_both_modes(large::a_failover_with_a_lagging_follower),
        SplitAtOnce => over_seeds(large::a_split_with_a_straggler),
        SplitLoggedEarly => once(large::a_straggler_that_loses_power),
        EmptiedCheckpointed => once(emptying::a_power_cut_during_emptying),
        ReceiptUnchecked => over_seeds(forwarding::a_receipt_behind_its_fence),
        ReceiptNotStored => over_seeds(forwarding::an_executor_that_dies_after_its_commit),
        ReceiptStoredOnFailure => over_seeds(forwarding::a_receipt_whose_condition_fails),
        ReceiptOfForeignSlot => over_seeds(forwarding::a_receipt_in_the_wrong_half),
        PayloadResent => over_seeds(forwarding::an_executor_beside_a_deposed_leader),
        ClockFromUptime => over_seeds(operations::an_expiry_under_changing_leaders),
        _ => once(outages::outages_of_a_single_node),
        _ => once(outages::an_outage_after_a_split),
        _ => once(outages::reboots_with_a_clock_ahead),
        PastClockVotes => once(outages::reboots_with_a_clock_behind),
        LeasesAgeInOutage => once(outages::a_registration_across_outages),
        _ => once(outages::a_registration_across_a_stall),
        _ => over_seeds(outages::deadlines_through_handovers),
        StampAgeLostInRestart => once(outages::a_failover_after_restarts_of_both_followers),
        _ => once(outages::a_reboot_whose_last_clock_decides),
        _ => once(outages::an_outage_that_is_measured_too_late),
        _ => once(outages::a_clock_that_gains_while_a_host_is_down),
        _ => once(outages::steps_of_all_wall_clocks),
        _ => once(outages::a_boot_in_1970),
        _ => once(outages::a_single_replica_with_a_wrong_clock),
        _ => once(outages::a_single_replica_that_boots_ahead),
        _ => once(outages::a_pause_just_before_a_failover),
        OutageAgesWatches => once(outages::a_watch_across_a_long_outage),
        ReadIgnoresLock => with_seed_0(operations::a_read_between_commit_and_finish),
        ExpiredWithoutTick => over_seeds(operations::an_expiry_before_a_blackout),
        RecoveredWithoutFence => over_seeds(operations::a_coordinator_that_stalls),
        UpdateIgnoresLockVersion => over_seeds(operations::a_prepare_that_comes_late),
        DecisionExpires => over_seeds(operations::a_participant_that_outsleeps_the_session),
        PageIgnoresSplit => over_seeds(operations::a_split_during_a_listing),
        SplitDropsHistory => over_seeds(operations::a_split_behind_a_watcher),
        HistoryDroppedSilently => with_seed_0(operations::a_watcher_that_falls_behind),
        HistoryDroppedSilently => with_seed_0(operations::a_watcher_that_oversleeps),
        SplitAwaitsDirectory => in_both_modes(unpublished::a_split_that_is_not_published),
        SplitAwaitsDirectory => in_both_modes(unpublished::a_publication_that_a_directory_replica_misses),
        _ => in_both_modes(unpublished::a_split_that_a_recovery_undoes),
        SplitsHotSlot => once(splits::a_load_on_one_hash_tag),
        DominantSlotKeepsNeighbours => once(splits::a_backlog_in_one_hash_tag),
        SplitIgnoresSpans => once(splits::a_load_on_one_queue),
        SplitIgnoresSpans => once(splits::a_load_of_wide_requests),
        ReleasedEarly => once(backups::a_transfer_between_two_holds),
        HoldExpiryIgnored => once(backups::a_hold_that_runs_out),
        ReleaseUnconfirmed => once(backups::a_hold_at_a_deposed_leader),
        DecisionsIgnored => once(backups::a_backup_between_commit_and_finish),
        BackupIgnoresLockVersion => once(backups::a_backup_of_a_duplicate_lock),
        OverlayDroppedEarly => once(backups::a_backup_page_that_is_lost),
        OnePartitionRetried => once(backups::a_backup_source_that_dies),
        HoldUnbounded => once(backups::a_distant_client_that_dies_while_holding),
        BackupUnpaced => once(backups::a_backup_that_writes_outrun),
        CommitForgottenEarly => once(large_commits::kills_in_every_phase),
        SplitDuringMove => once(large_commits::splits_in_every_phase),
        PieceUnlocksEarly => once(large_commits::moves_in_every_phase),
        BackupDuringCommit => once(large_commits::backups_in_every_phase),
        StageUntested => once(large_commits::a_write_before_the_lock),
        RemovalForgotten => once(large_commits::absent_keys_that_change),
        DecidedAfterBackup => once(large_commits::a_backup_after_the_observations),
        AbortedCommitDecided => once(large_commits::a_client_that_outsleeps_its_commit),
        LatePartApplied => once(large_commits::a_stage_that_comes_late),
        MergeIgnoresWatchers => over_seeds(batching::batching_on_and_off),
        WaitIgnoresState => over_seeds(blocking::blocked_clients_under_changing_leaders),
        PopRepeated => over_seeds(blocking::pops_of_unknown_outcome),
        UnackedClearedEarly => over_seeds(blocking::deliveries_of_a_dead_gateway),
        DeliveriesOutliveQueue => over_seeds(blocking::deliveries_from_deleted_queues),
        LatchNotTaken => over_seeds(progress::a_contended_bank),
        LatchNotTaken => over_seeds(progress::a_hot_key),
        GuessCommitted => in_both_modes(progress::collections_in_a_healthy_cluster),
        PatchKeepsVersion => in_both_modes(progress::collections_in_a_healthy_cluster),
        DeliveryNotPending => with_seed_0(progress::collections_in_a_healthy_cluster),
        AcknowledgedEntryKept => with_seed_0(progress::collections_in_a_healthy_cluster),
        ReadOmitsStamps => over_seeds(functions::a_library_replaced_behind_a_cut),
        SupplyOmitsWrites => over_seeds(scripts::reads_on_demand),
        SupplyMixesVersions => over_seeds(scripts::reads_on_demand),
        SupplyUnvalidated => over_seeds(scripts::reads_on_demand),
        RetryLosesPlace => in_both_modes(progress::a_latch_behind_a_long_queue),
        LatchKeptWhileStalled => over_seeds(progress::a_discovered_key_that_is_locked),
        LatchReplacesValidation => with_seed_0(progress::a_gateway_that_outsleeps_its_latch),
        PipelineTailDropped => in_both_modes(batching::a_pipeline_that_commits_in_parts),
        GroupedResultsMixed => in_both_modes(grouped_transactions::pipelines_that_share_transactions),
        UncertainBatchRepeated => in_both_modes(grouped_transactions::pipelines_that_share_transactions),
        PipelinedReadsUnvalidated => over_seeds(batching::pipelined_reads_keep_their_order),
        PinnedReadUnchecked => over_seeds(pins::reads_of_rotating_lists),
        PublishBeforeCommit => over_seeds(pubsub::messages_through_failovers_and_splits),
        WatchUnguarded => with_seed_0(watches::a_key_that_comes_and_goes_during_exec),
        TrackedWithoutCheck => with_seed_0(tracking::caches_through_faults),
        TrackerLossIgnored => with_seed_0(tracking::caches_through_faults),
        PrefixGapIgnored => with_seed_0(tracking::caches_through_faults),
        PartitionsNotProbed => over_seeds(progress::pipelines_into_a_dead_partition),
        WithdrawalHidesWrite => over_seeds(withdrawal::a_gateway_that_is_cut_off),
        WithdrawalPremature => over_seeds(withdrawal::gateways_under_loss_and_an_election),
        LossFailsPipeline => in_both_modes(withdrawal::a_shared_connection_into_a_dead_partition),
        ResendInvited => over_seeds(resends::pipelines_of_all_libraries),
        ResendApplied => in_both_modes(resends::slow_pipelines_of_all_libraries),
        FailedExecMisread => over_seeds(resends::transactions_of_all_libraries),
        ReceiptOmitted => in_both_modes(executors::an_executor_that_never_reports),
        UncertainUnitDeclined => in_both_modes(executors::an_executor_that_misses_its_verdict),
        FencedCommitReported => in_both_modes(executors::a_fenced_unit_in_a_shared_commit),
        ForwardOvertaken => over_seeds(executors::a_read_behind_an_uncertain_unit),
        PopRepeated => in_both_modes(executors::a_forwarded_pop_that_is_forgotten),
        WatchForwarded => with_seed_0(executors::a_watch_far_from_the_leader),
        ParkedPopKept => with_seed_0(executors::a_parked_pop_without_a_push),
        ForwardedPostUnacknowledged => in_both_modes(pubsub::an_unsubscription_behind_a_forwarded_message),
        PipeliningIgnoresVersion => in_both_modes(pipelining::a_write_between_pipelined_commits),
        PipeliningOutlivesFailure => over_seeds(pipelining::listings_behind_a_failed_commit),
        PipeliningMixesVersions => in_both_modes(pipelining::late_verdicts_of_pipelined_commits),
        PipeliningRepeatsUnresolved => over_seeds(pipelining::unknown_outcomes_of_pipelined_commits),
        PipeliningAnswersEarly => over_seeds(pipelining::a_leader_change_between_commits),
        PipeliningIgnoresPredecessor => in_both_modes(pipelining::a_split_between_pipelined_commits),
        PipeliningExceedsLimit => in_both_modes(pipelining::pipelined_commits_into_a_full_store),
        _ => in_both_modes(separate_keys::writes_to_separate_keys),
        GroupedCommitWaits => in_both_modes(separate_keys::a_locked_key_in_a_group_commit),
        GroupedReadWaits => in_both_modes(separate_keys::a_locked_key_in_a_group_commit),
        _ => in_both_modes(multiplexing::callers_on_one_connection),
        EarlyUnitUnordered => over_seeds(multiplexing::early_units_that_overtake),
        EarlyUnitMisreadsFailure => in_both_modes(multiplexing::early_units_that_overtake),
        EarlyUnitReportedSkipped => over_seeds(multiplexing::early_units_with_unknown_outcomes),
        EarlyUnitSkipsCommands => over_seeds(multiplexing::early_units_behind_a_partial_commit),
        EarlyUnitTrustsReport => over_seeds(multiplexing::early_units_behind_a_lost_report),
        _ => in_both_modes(multiplexing::transactions_on_one_connection),
        _ => in_both_modes(multiplexing::merged_transactions_with_unknown_outcomes),
        MergedTransactionCut => in_both_modes(multiplexing::merged_transactions_behind_a_partial_commit),
        _ => in_both_modes(threads::a_hot_key_on_several_threads),
        BlockedClientStays => in_both_modes(threads::blocked_clients_on_several_threads),
        PusherStays => in_both_modes(threads::blocked_clients_on_several_threads),
        ResendOutrunsClose => in_both_modes(resends::a_resend_to_another_thread),
        _ => once(zones::round_trips_in_three_zones),
        _ => once(zones::handoffs_in_three_zones),
        _ => once(zones::a_crowded_queue_in_three_zones),
        EvictsUncovered => with_seed_0(eviction::an_overflow_on_three_nodes),
        EvictsUncovered => with_seed_0(eviction::an_overflow_on_five_nodes),
        EvictsRewritten => in_both_modes(eviction::a_victim_that_is_rewritten),
        FlushedTwice => once(flushes::a_flush_that_is_repeated),
        FlushIgnoresLocks => once(flushes::a_flush_behind_a_lock),
        SplitDropsTombstones => once(flushes::a_split_behind_a_flush),
        _ => once(flushes::a_flush_behind_a_split),
        _ => once(flushes::a_flush_behind_a_restart),
        _ => with_seed_0(redis_flushes::a_lock_that_takes_a_listed_name),
        FrozenStateStarvesWrites => over_seeds(redis_flushes::a_flush_during_a_backup),
        _ => over_seeds(redis_flushes::a_flush_during_a_copy),
        BackupDuringFlush => with_seed_0(redis_flushes::a_backup_during_a_flush),
        AddedTwice => once(blind_writes::a_blind_write_that_is_repeated),
        BlindWriteIgnoresType => once(blind_writes::a_blind_write_behind_a_string),
        BlindWriteIgnoresLock => once(blind_writes::a_blind_write_behind_a_lock),
        EvictsLocked => once(victims::a_victim_that_is_locked),
        EvictsPersisted => in_both_modes(eviction::a_victim_that_is_persisted),
        EvictionNeedsLocalRule => with_seed_0(eviction::an_overflow_on_four_nodes),
        RemovalConfirmedEarly => with_seed_0(eviction::a_rule_that_is_removed_during_an_eviction),
        EvictsUninformed => with_seed_0(eviction::a_node_that_missed_the_removal_of_a_rule),
        EvictionsRepeated => in_both_modes(eviction::an_eviction_that_applies_late),
        CachesStay => in_both_modes(eviction::a_large_write_into_a_full_cache),
        RoomUnannounced => in_both_modes(eviction::a_large_write_beside_a_full_cache),
        AgesIgnored => in_both_modes(popularity::a_hot_and_a_cold_partition_with_one_leader),
        AgesIgnored => in_both_modes(popularity::a_hot_and_a_cold_partition_with_two_leaders),
        AgesIgnored => in_both_modes(popularity::a_hot_and_a_cold_partition_that_share_one_node),
        AgesIgnored => in_both_modes(popularity::a_cache_that_is_split),
        StalledCacheAwaited => with_seed_0(popularity::a_cold_partition_without_a_majority),
        ReadsUnreported => in_both_modes(popularity::a_cache_whose_leader_hands_over),
        ReadsUnreported => in_both_modes(popularity::a_cache_whose_leader_crashes),
        ReadsUnpulled => with_seed_0(popularity::a_cache_in_a_rolling_restart),
        ReadsUnpulled => with_seed_0(popularity::a_cache_whose_new_leader_was_cut_off),
        CopyCountedTwice => in_both_modes(popularity::a_cache_that_is_drained),
        ReadsUnnoted => in_both_modes(eviction::keys_that_are_only_read),
        CachesSplit => with_seed_0(eviction::a_cache_above_the_split_size),
    }
    workloads {
        OverlapTruncates => Workload::Consensus,
        AckAcrossGap => Workload::Consensus,
        SyncStartWithoutMin => Workload::Consensus,
        LeaderSkipsPromise => Workload::Consensus,
        ReadUnconfirmed => Workload::Consensus,
        ReadBeforeFloor => Workload::Consensus,
        DuplicateApplied => Workload::Consensus,
        AppendedToldFailed => Workload::Consensus,
        ViewDropsTail => Workload::Views,
        LeadWithoutState => Workload::Views,
        ClosedTooEarly => Workload::Views,
        ReadAfterStop => Workload::Views,
        ClosedUndecided => Workload::Views,
        ViewKeepsTail => Workload::Views,
        LearnerCounts => Workload::Views,
        BootUnsynced => Workload::Durable,
        PrepareUnsynced => Workload::Durable,
        PromiseUnsynced => Workload::Durable,
        AcceptUnsynced => Workload::Durable,
        OwnVoteUnsynced => Workload::Durable,
        CheckpointUnsynced => Workload::Durable,
        LoadingSeatedEmpty => Workload::Durable,
        SegmentFreedEarly => Workload::Durable,
        CheckpointOffByOne => Workload::Durable,
        NoDirectorySync => Workload::Durable,
        TwoBatchesUnsynced => Workload::Durable,
        LastBatchNotCopied => Workload::Durable,
        SyncRetried => Workload::Durable,
        SnapshotUnsynced => Workload::DurableStorms,
        SyncNotAtomic => Workload::DurableStorms,
        StaleCompletion => Workload::DurableStorms,
        ViewUnlogged => Workload::DurableChurn,
        TombstoneUnlogged => Workload::DurableChurn,
        OrderKeepsPlans => Workload::Reversals,
        WithdrawalUnawaited => Workload::Reversals,
        DrainForgotten => Workload::Reversals,
        ChangeUnconfirmed => Workload::Reversals,
        NeedlessChangeUnlogged => Workload::Reversals,
        RenewalIgnored => Workload::Operations("locks"),
        ExecutedTwice => Workload::Operations("counters"),
        WriteIgnoresLock => Workload::Operations("bank"),
        HoldLimitFixed => Workload::Operations("backups"),
        StaleSubtreeCount => Workload::Redis("models"),
        CollectionIdReused => Workload::Redis("models"),
        SplitIgnoresRowSlot => Workload::Redis("models"),
        BackupRowsUnfrozen => Workload::Redis("models"),
        FieldExpiryKeepsVersion => Workload::Redis("fields"),
        HsetKeepsDeadline => Workload::Redis("fields"),
        RenameLosesSchedule => Workload::Redis("fields"),
        PipelineReordered => Workload::Redis("strings"),
        DiscoveredKeyUnchecked => Workload::Redis("dependencies"),
        WriteIgnoresScope => Workload::Redis("listings"),
        BlindWriteIgnoresScope => Workload::Redis("listings"),
        StageIgnoresScope => Workload::Redis("listings"),
        ScopeUndrained => Workload::Redis("listings"),
        ScopeUnchecked => Workload::Redis("listings"),
        ListingOutsideScope => Workload::Redis("listings"),
        ListingSpansWrites => Workload::Redis("listings"),
        PutKeepsReservation => Workload::Redis("listings"),
        CommitKeepsReservation => Workload::Redis("listings"),
        RemovalKeepsReservation => Workload::Redis("listings"),
        LockKeepsReservation => Workload::Redis("listings"),
        GuardIgnoresUnapplied => Workload::Redis("listings"),
        CommitOmitsStamps => Workload::Combined([Feature::Functions, Feature::Redis]),
        FlushKeepsReservation => Workload::Combined([Feature::Flushes, Feature::Listings]),
        FlushUnlatched => Workload::Combined([Feature::Flushes, Feature::Splits]),
        FlushAdmitsReaders => Workload::Combined([Feature::Flushes, Feature::Splits]),
        SyncedBeforeReplay => Workload::Combined([Feature::Mirrors, Feature::Splits]),
        FenceOnlySamePartition => Workload::Combined([Feature::Redis, Feature::StalledDisks]),
        FlushHidesLaterWrites => Workload::Combined([Feature::Flushes, Feature::Upgrade]),
        EvictionIgnoresGoal => Workload::Combined([Feature::Eviction, Feature::Operations]),
        LocksFlushed => Workload::Combined([Feature::Flushes, Feature::Locks]),
        LocksListedForFlush => Workload::Combined([Feature::Flushes, Feature::Locks]),
        LocksEvicted => Workload::Combined([Feature::Locks, Feature::Eviction]),
        OutageIgnored => Workload::Combined([Feature::Outages, Feature::Expiry]),
        OwnClockEndsOutage => Workload::Combined([Feature::Outages, Feature::Expiry]),
        OwnClockSetsOrigin => Workload::Combined([Feature::Outages, Feature::Expiry]),
        OriginKept => Workload::Combined([Feature::Outages, Feature::Expiry]),
        OutageUnlimited => Workload::Combined([Feature::Outages, Feature::Expiry]),
        WallClocksUnawaited => Workload::Combined([Feature::Outages, Feature::Expiry]),
        PausesCountAsOutage => Workload::Combined([Feature::Outages, Feature::Expiry]),
        PastClockVotes => Workload::Combined([Feature::Outages, Feature::Expiry]),
        StampAgedFromApply => Workload::Combined([Feature::Outages, Feature::Expiry]),
        SplitRestartsClock => Workload::Combined([Feature::Outages, Feature::Splits]),
        LeasesAgeInOutage => Workload::Combined([Feature::Outages, Feature::Expiry]),
        RevokedLockGranted => Workload::Operations("locks"),
        WaiterLosesPlace => Workload::Combined([Feature::Steady, Feature::Locks]),
        NewcomerTakesLock => Workload::Combined([Feature::Steady, Feature::Locks]),
        DeletionWakesNobody => Workload::Combined([Feature::Steady, Feature::Locks]),
        ReadShowsDueFields => Workload::Combined([Feature::Steady, Feature::FieldExpiry]),
        TtlCountsFromCommit => Workload::Combined([Feature::Steady, Feature::FieldExpiry]),
        OtherClocksIgnored => Workload::Combined([Feature::SingleReplicas, Feature::Expiry]),
        LoneClockTrusted => Workload::Combined([Feature::SingleReplicas, Feature::Expiry]),
        UndoneSplitServes => Workload::Combined([Feature::Secession, Feature::Splits]),
        FlushedPageUnguarded => Workload::Combined([Feature::Flushes, Feature::Locks]),
        RestoreForgetsLocks => Workload::Combined([Feature::Flushes, Feature::Durable]),
        SplitForgetsLocks => Workload::Combined([Feature::Flushes, Feature::Splits]),
    }
}

impl Schedule {
    /// Runs the schedule, and returns the first violation.
    pub fn play(&self, mutations: Mutations) -> Option<Violation> {
        crate::run::guarded(self.name, || (self.play)(mutations))
    }
}

fn once(play: fn(Mutations) -> Check, mutations: Mutations) -> Check {
    play(mutations)
}

fn with_seed_0(play: fn(u64, Mutations) -> Check, mutations: Mutations) -> Check {
    play(0, mutations)
}

/// Runs a schedule whose seed selects memory mode or durable mode.
fn in_both_modes(play: fn(u64, Mutations) -> Check, mutations: Mutations) -> Check {
    (0..2).try_for_each(|seed| play(seed, mutations))
}

/// Runs a whole-cluster schedule with eight seeds, each of which gives a different timing.
fn over_seeds(play: fn(u64, Mutations) -> Check, mutations: Mutations) -> Check {
    (0..8).try_for_each(|seed| {
        play(seed, mutations).map_err(|violation| Violation {
            what: format!("with timing {seed}, {}", violation.what),
            ..violation
        })
    })
}
