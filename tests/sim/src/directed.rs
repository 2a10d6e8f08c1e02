//! Directed schedules: what random search over whole clusters comes to rarely or never, played step by step.
//!
//! Each passes as long as every rule is kept, and shows a violation as soon as the one that it is about is broken.

mod bare;
mod leases;
mod schedules;
mod stage;

use haystack_core::mutation::{Mutation, Mutations};

use crate::check::{Check, Violation};
use crate::lab::durable;
use crate::lab::operations::{self, backups};

/// A schedule with a name.
#[derive(Clone, Copy)]
pub struct Schedule {
    /// Its name, as switches and reports know it.
    pub name: &'static str,
    /// The mistake that it shows.
    pub shows: Mutation,
    play: fn(Mutations) -> Check,
}

impl std::fmt::Debug for Schedule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Schedule").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Schedule {
    /// All of them.
    pub const ALL: [Self; 43] = [
        Self::new("decided_before_the_sync", Mutation::DecideUnsynced, schedules::decided_before_the_sync),
        Self::new(
            "a_long_tail_of_an_old_leader",
            Mutation::AdoptByLength,
            schedules::a_long_tail_of_an_old_leader,
        ),
        Self::new("a_sync_that_breaks_off", Mutation::AcceptedRoundEarly, schedules::a_sync_that_breaks_off),
        Self::new(
            "an_adoption_that_breaks_off",
            Mutation::AdoptUnstaged,
            schedules::an_adoption_that_breaks_off,
        ),
        Self::new(
            "a_snapshot_before_its_sync",
            Mutation::SnapshotOutsideSync,
            schedules::a_snapshot_before_its_sync,
        ),
        Self::new(
            "a_source_that_falls_silent",
            Mutation::StalledPromiseCounts,
            schedules::a_source_that_falls_silent,
        ),
        Self::new(
            "a_read_behind_an_old_answer",
            Mutation::ReadNonceReused,
            schedules::a_read_behind_an_old_answer,
        ),
        Self::new("a_sync_that_comes_again", Mutation::LateSyncTruncates, schedules::a_sync_that_comes_again),
        Self::new(
            "an_acknowledgement_of_an_earlier_term",
            Mutation::AckWithoutBallot,
            schedules::an_acknowledgement_of_an_earlier_term,
        ),
        Self::new("a_ballot_led_twice", Mutation::BallotReused, bare::a_ballot_led_twice),
        Self::new("an_entry_behind_a_stop_sign", Mutation::AppendPastStop, bare::an_entry_behind_a_stop_sign),
        Self::new("a_promise_that_is_lent", Mutation::PromiseWhileLent, leases::a_promise_that_is_lent),
        Self::new("a_lease_that_comes_late", Mutation::LeaseFromAnswer, leases::a_lease_that_comes_late),
        Self::new("a_lease_by_a_slow_clock", Mutation::LeaseWithoutDrift, leases::a_lease_by_a_slow_clock),
        Self::new("a_lease_given_back", Mutation::LeaseGivenBackKept, leases::a_lease_given_back),
        Self::new(
            "a_read_after_standing_still",
            Mutation::LeaseCheckedEarly,
            leases::a_read_after_standing_still,
        ),
        Self::new("a_disk_that_is_rolled_back", Mutation::WitnessIgnored, |mutations| {
            over_seeds(durable::a_disk_that_is_rolled_back, mutations)
        }),
        Self::new("a_restore_drill", Mutation::CopyUnvetted, |mutations| {
            over_seeds(crate::lab::copies::a_restore_drill, mutations)
        }),
        Self::new("a_flip_at_the_end_of_the_log", Mutation::DamageCutAsTorn, |mutations| {
            over_seeds(durable::a_flip_at_the_end_of_the_log, mutations)
        }),
        Self::new("a_recovery_that_loses_power", Mutation::RecoveryUnsynced, |mutations| {
            over_seeds(durable::a_recovery_that_loses_power, mutations)
        }),
        Self::new("a_split_that_loses_power", Mutation::SplitUnlogged, |mutations| {
            over_seeds(durable::a_split_that_loses_power, mutations)
        }),
        Self::new("a_child_that_outlives_its_parent", Mutation::ParentUnpinned, |mutations| {
            over_seeds(durable::a_child_that_outlives_its_parent, mutations)
        }),
        Self::new("a_move_that_loses_power", Mutation::LearnerUnsynced, |mutations| {
            over_seeds(durable::a_move_that_loses_power, mutations)
        }),
        Self::new("a_view_that_waits_for_its_leader", Mutation::OwnCopyUnsynced, |mutations| {
            over_seeds(durable::a_view_that_waits_for_its_leader, mutations)
        }),
        Self::new("a_lease_across_a_restart", Mutation::NoLeaseWait, |mutations| {
            over_seeds(durable::a_lease_across_a_restart, mutations)
        }),
        Self::new("a_level_that_waits_for_all", Mutation::LevelRaisedEarly, |mutations| {
            over_seeds(durable::a_level_that_waits_for_all, mutations)
        }),
        Self::new("an_expiry_under_changing_leaders", Mutation::ClockFromUptime, |mutations| {
            over_seeds(operations::an_expiry_under_changing_leaders, mutations)
        }),
        Self::new("a_read_between_commit_and_finish", Mutation::ReadIgnoresLock, |mutations| {
            operations::a_read_between_commit_and_finish(0, mutations)
        }),
        Self::new("an_expiry_before_a_blackout", Mutation::ExpiredWithoutTick, |mutations| {
            over_seeds(operations::an_expiry_before_a_blackout, mutations)
        }),
        Self::new("a_coordinator_that_stalls", Mutation::RecoveredWithoutFence, |mutations| {
            over_seeds(operations::a_coordinator_that_stalls, mutations)
        }),
        Self::new("a_prepare_that_comes_late", Mutation::UpdateIgnoresLockVersion, |mutations| {
            over_seeds(operations::a_prepare_that_comes_late, mutations)
        }),
        Self::new("a_participant_that_outsleeps_the_session", Mutation::DecisionExpires, |mutations| {
            over_seeds(operations::a_participant_that_outsleeps_the_session, mutations)
        }),
        Self::new("a_split_during_a_listing", Mutation::PageIgnoresSplit, |mutations| {
            over_seeds(operations::a_split_during_a_listing, mutations)
        }),
        Self::new("a_split_behind_a_watcher", Mutation::SplitDropsHistory, |mutations| {
            over_seeds(operations::a_split_behind_a_watcher, mutations)
        }),
        Self::new("a_watcher_that_falls_behind", Mutation::HistoryDroppedSilently, |mutations| {
            operations::a_watcher_that_falls_behind(0, mutations)
        }),
        Self::new("a_watcher_that_oversleeps", Mutation::HistoryDroppedSilently, |mutations| {
            operations::a_watcher_that_oversleeps(0, mutations)
        }),
        Self::new(
            "a_transfer_between_two_holds",
            Mutation::ReleasedEarly,
            backups::a_transfer_between_two_holds,
        ),
        Self::new("a_hold_that_runs_out", Mutation::HoldExpiryIgnored, backups::a_hold_that_runs_out),
        Self::new(
            "a_hold_at_a_deposed_leader",
            Mutation::ReleaseUnconfirmed,
            backups::a_hold_at_a_deposed_leader,
        ),
        Self::new(
            "a_backup_between_commit_and_finish",
            Mutation::DecisionsIgnored,
            backups::a_backup_between_commit_and_finish,
        ),
        Self::new(
            "a_backup_of_a_duplicate_lock",
            Mutation::BackupIgnoresLockVersion,
            backups::a_backup_of_a_duplicate_lock,
        ),
        Self::new(
            "a_backup_page_that_is_lost",
            Mutation::OverlayDroppedEarly,
            backups::a_backup_page_that_is_lost,
        ),
        Self::new(
            "a_backup_source_that_dies",
            Mutation::OnePartitionRetried,
            backups::a_backup_source_that_dies,
        ),
    ];

    const fn new(name: &'static str, shows: Mutation, play: fn(Mutations) -> Check) -> Self {
        Self { name, shows, play }
    }

    /// The one with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|schedule| schedule.name == name)
    }

    /// Plays it, and gives what did not hold.
    pub fn play(&self, mutations: Mutations) -> Option<Violation> {
        crate::run::guarded(self.name, || (self.play)(mutations))
    }
}

/// Plays a schedule of whole clusters with several timings.
fn over_seeds(play: fn(u64, Mutations) -> Check, mutations: Mutations) -> Check {
    (0..8).try_for_each(|seed| {
        play(seed, mutations).map_err(|violation| Violation {
            what: format!("with timing {seed}, {}", violation.what),
            ..violation
        })
    })
}
