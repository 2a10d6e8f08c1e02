//! The fault injector: starts faults at random or at critical protocol steps, and ends them.
//!
//! A test in `tests/architecture` checks that every name in the following tables exists in the source.
//!
//! # Simulated faults
//!
//! | Target | Faults |
//! |---|---|
//! | every datagram | `loss`, `burst` (up to 1 s), `duplication`, `reordering`, `corruption`, `truncation`, `mtu`, `bandwidth` |
//! | one direction | `cut_one_way`, `lossy`, `slow`, `clog`, `squeeze` |
//! | many directions | `cut_both_ways`, `deafen`, `mute`, `isolate_peers`, `isolate`, `split`, `bridge`, `chain`, `star`, `random_cuts`, `slow_host`, `slow_news`, `cut_client`, `drop_replies` |
//! | around leaders | `depose`, `ambush`, `constrained`, `stall_source`, `zombie`, `carousel` |
//! | an attacker | `replay`, `forge`, `spoof` |
//! | processes | `crash`, `crash_leader`, `crash_coordinator`, `crash_newcomer`, `crash_and_wipe`, `stop`, `crash_client`, `pause`, `pause_all`, `pause_client`, `slow_cpu`, `small_buffer`, `early_wakeups` |
//! | hosts | `drift`, `clock_jump` (on daemons, only while no replica uses leases), `client_moves`, `daemon_moves`, `slow_disk`; `suspension`: clocks stand still, just before an outage |
//! | durable daemons | `power_cut`, `blackout`, `aimed_cut`, `failed_sync`, `full_disk`, `rot`, `conversion` |
//! | shortages, with `--combined` | `stalled_disks`, `stalled_threads`, `full`; small disks with `eviction` |
//! | releases | `versions`: some daemons also support a later wire version; `unknown_frames` |
//! | changes | `joiners`, `turnover`, `meddle`: an admin request during a reconfiguration; `reversals`: an order is delayed, times out, and is taken back; `delay_publication`: the directory is cut off during a split; `lease_changes`: read leases are turned on, off, or to another length |
//! | inside a node | `message_lost`, `message_repeated`, `message_held`, `piece_lost`, `piece_repeated`; `answer_forgotten`: a write is appended again despite a cached reply; `large_call_refused`: a step of a large commit is refused |
//!
//! Links hide loss and duplication from the layers above, so `daemon/core/src/faults.rs` injects the last row's faults
//! above the links. It is behind the `fault-injection` feature, which only the simulator enables.
//!
//! # Bug classes
//!
//! This table maps bugs known from similar systems to the tests, faults and mutations that would expose them here.
//!
//! | # | Bug | Covered by |
//! |---|---|---|
//! | 1 | Entry of an old ballot counted as decided | `AckWithoutBallot`, `rule_7_entries_of_earlier_rounds_are_decided_only_by_acks_in_current_ballot` |
//! | 2 | New leader reads before it knows the decided index | `ReadBeforeFloor`, `VoteBeforeFloor` |
//! | 3 | Late responses confirm the wrong read round | `ReadNonceReused`, `LaterRoundsConfirmed`, `VoteServesOthers`, `responses_to_earlier_read_round_do_not_confirm_a_later_round`, `zombie` |
//! | 4 | Lease read after a clock jump | `LeaseFromAnswer`, `LeaseWithoutDrift`, `LeaseCheckedEarly`, `PromiseWhileLent`, `LeaseGivenBackKept`, `LeaseLengthened`, `lease_changes`, `pause`, `drift`, `ReadUnconfirmed` |
//! | 5 | Decided index lost on restart | `crash`, `power_cut`, `ViewUnlogged`, `TombstoneUnlogged` |
//! | 6 | Disagreement about a stop-sign | `an_entry_behind_a_stop_sign`, `ClosedUndecided` |
//! | 7 | Stop-sign decision never delivered | `rule_9_stop_sign_decision_is_resent_until_followers_know_it`, `message_lost` |
//! | 8 | Stale promises after reconnecting | `rule_1_late_prepare_or_promise_resets_no_state`, `cut_both_ways` |
//! | 9 | New view starts at index 0 | `ViewDropsTail`, `ViewKeepsTail` |
//! | 10 | Concurrent reconfigurations create two majorities | `group_has_at_most_one_plan_and_plan_ids_are_not_reused`, `meddle` |
//! | 11 | Old message revives a removed member | `removed_node_is_never_readmitted`, `replica_retired_by_the_map_never_votes_in_its_view_again`, `replay` |
//! | 12 | Member ID reused | `copied_state_directory_is_reported_while_both_nodes_run` |
//! | 13 | Snapshot leaves entries of an old view | `SnapshotOutsideSync`, `rule_4_sync_below_decided_index_is_rejected` |
//! | 14 | Gap between snapshot and log | `follower_behind_compaction_gets_snapshot_then_remaining_entries`, `crash` |
//! | 15 | Duplicate snapshot stalls a follower | `piece_repeated`, `freeze_returns_the_existing_snapshot_until_it_is_thawed` |
//! | 16 | Crash during a snapshot write prevents startup | `a_single_node_survives_a_power_cut_at_every_step`, `CheckpointUnsynced`, `identity_file_round_trips_and_rejects_damage` |
//! | 17 | Applied index not atomic with the state | `CheckpointOffByOne`, `store_matches_the_model_on_random_logs` |
//! | 18 | Split brain and lost updates | `split`, `crash`, `pause`, `joiners` |
//! | 19 | Observed value later lost | `crash_leader`, `split` |
//! | 20 | Retry applied twice after failover | `DuplicateApplied`, `drop_replies` |
//! | 21 | Deduplication lost in a snapshot or redirect | `a_retry_gets_the_original_reply_whatever_happened_since`, `a_retry_after_a_split_gets_the_original_reply_of_the_old_group` |
//! | 22 | Applied write reported as failed | `AppendedToldFailed`, `a_refusal_is_reported_only_if_every_attempt_was_refused` |
//! | 23 | Stale read from one replica | `ReadUnconfirmed`, `CheckIgnoresBallot`, `ReadAfterStop` |
//! | 24 | Wiped node keeps its ID | `checker_catches_a_replica_that_restarts_with_its_old_id_and_no_state`, `crash_and_wipe` |
//! | 25 | Vote repeated after restart | `bootstrap_under_random_faults_forms_exactly_one_cluster`, `slow_disk` |
//! | 26 | Acknowledgement before fsync | `AcceptUnsynced`, `PromiseUnsynced`, `OwnVoteUnsynced`, `blackout` |
//! | 27 | Failed fsync trusted on retry | `SyncRetried`, `LastBatchNotCopied`, `failed_sync` |
//! | 28 | Torn write read as an entry | `TwoBatchesUnsynced`, `DamageCutAsTorn`, `aimed_cut` |
//! | 29 | Full disk leaves partial state | `full_disk`, `full_disks_refuse_writes_until_there_is_space` |
//! | 30 | Corruption spreads from a minority | `rot`, `cluster_repairs_any_file_corruption_on_one_node`, `corruption`, `corrupted_snapshot_is_rejected_or_restores_the_same_state`, `rule_5_conflicting_accept_in_same_ballot_panics` |
//! | 31 | Vote persisted without its truncation | `SyncNotAtomic` |
//! | 32 | Partial partition leaves no leader | `quorum_loss`, `constrained`, `chained_three`, `chained_five`, `leader_emerges_under_random_cuts_if_any_replica_reaches_quorum` |
//! | 33 | Candidates block each other | `successive_leader_crashes_fail_over_while_majority_remains`, `crash_leader` |
//! | 34 | Returning node deposes a healthy leader | `an_isolated_replica_returns_without_deposing_the_leader`, `isolate` |
//! | 35 | Lagging replica never catches up | `pace_returns_the_decided_index_of_the_previous_sample`, `slow_cpu` |
//! | 36 | One slow node slows the group | `full_window_blocks_only_the_slow_follower`, `slow_host`, `SymptomIgnored`, `SlowDisksDepose` |
//! | 37 | Redundant retransmission | `high_latency_causes_no_entry_retransmission`, `probe_detects_lost_entries_and_leader_resends_them_once`, `repeated_pull_is_ignored_while_reply_is_in_flight` |
//! | 38 | Slow observer suspects healthy peers | `local_pause_causes_no_suspicion`, `follower_stalls_cause_no_takeover`, `paused_node_declares_no_deaths_and_rejoins` |
//! | 39 | Slow peer exhausts memory | `bookkeeping_memory_is_bounded_on_a_dead_path`, `proposal_over_inflight_limit_is_refused_without_appending` |
//! | 40 | Oversized catch-up message | `rule_10_messages_are_bounded_unless_they_carry_one_entry`, `largest_log_entry_and_snapshot_piece_each_fit_in_a_message` |
//! | 41 | Count overflows at 255 | `partition_map_with_maximum_nodes_and_groups_fits_in_a_message`, `idle_traffic_per_node_is_constant_up_to_512_nodes` |
//! | 42 | Malformed packet crashes the daemon | `endpoint_survives_arbitrary_datagrams`, `random_bytes_are_rejected_or_round_trip_in_every_decoder`, `forge` |
//! | 43 | Decompression bomb | Messages are not compressed; `list_count_exceeding_the_input_is_rejected_before_allocating` |
//! | 44 | Reflection attack | `spoof`, `reply_to_unknown_sender_is_no_larger_than_request`, `resets_are_rate_limited_and_smaller_than_their_trigger` |
//! | 45 | Unauthenticated index used | `protocol_violation_ends_the_session_and_a_new_one_is_established`, `forge` |
//! | 46 | Tests never reach the case | The coverage report; `safety_and_liveness_hold_under_random_faults` |

mod disks;
mod forgery;
pub(crate) mod hosts;
mod leaders;
mod network;
mod orders;
mod shortages;
pub(crate) mod splits;
mod views;

use std::collections::BTreeMap;

use haystack_core::faults::FaultRates;
use haystack_core::group::Group;
use haystack_kit::{Dice, LinkFault};
use haystack_wire::ids::GroupId;

use crate::scenario::faults::Fault;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::host::Process;
use crate::world::{Event, World};

/// The change that a fault makes to the world, which is reverted when the fault ends.
#[derive(Clone, Debug)]
enum Effect {
    Links(Vec<(usize, usize, LinkFault)>),
    Paused(Vec<usize>),
    SlowCpu(usize),
    SlowDisk(usize),
    FullDisk(usize),
    SmallBuffer(usize),
    /// A host's address has changed. The flag says whether the old address is restored afterwards.
    Moved(usize, bool),
}

/// A fault that has started and not yet ended.
#[derive(Clone, Debug)]
struct ActiveFault {
    ongoing: Effect,
    /// The kind to count in the coverage table; `None` for the first stage of a two-stage fault.
    fault: Option<Fault>,
    /// The value of [`impact`] when the fault started.
    before: u64,
}

/// The second stage of a fault: its effect, its duration in nanoseconds, and the kind to count.
type FollowUp = (Effect, u64, Fault);

/// Chooses faults with its own random stream, and tracks the active ones.
#[derive(Debug)]
pub(crate) struct Injector {
    dice: Dice,
    ongoing: BTreeMap<u32, ActiveFault>,
    /// The pending second stages of two-stage faults, keyed by the first stage's ID. Each starts when its first stage
    /// ends.
    follows: BTreeMap<u32, FollowUp>,
    begun: u32,
    /// Whether the fault phase has started.
    begun_storm: bool,
    /// While a [`Fault::Carousel`] is active: the fault ID of its current network partition, and the carousel's end
    /// time.
    carousel: Option<(u32, u64)>,
    /// Whether the fault phase is over.
    pub(crate) calm: bool,
    /// Selects one initial member whose state directory is never lost, so that some node remembers the cluster.
    keeper: u64,
}

impl Injector {
    pub(crate) fn new(mut dice: Dice) -> Self {
        let keeper = dice.u64();
        Self {
            dice,
            keeper,
            ongoing: BTreeMap::new(),
            follows: BTreeMap::new(),
            begun: 0,
            begun_storm: false,
            carousel: None,
            calm: false,
        }
    }

    /// Starts the fault phase, and schedules the start of the nodes that join later.
    pub(crate) fn begin_storm(&mut self, world: &mut World) {
        self.begun_storm = true;
        world.net.faults = world.scenario.network;
        self.set_buggify(world);
        let now = world.now();
        let first = self.dice.wait(world.scenario.strikes);
        world.queue.push(now + first, Event::Strike);
        for shortage in world.scenario.shortages.clone() {
            self.relieve(world, shortage);
        }
        if world.scenario.rolling.is_some() {
            world.queue.push(now + first, Event::Roll { host: 0 });
        }
        for (host, joiner) in (world.scenario.shape.founders..).zip(&world.scenario.shape.joiners) {
            world.queue.push(now + joiner.starts, Event::Start { host: host as u16, boot: 1 });
        }
    }

    /// The current rates of message faults inside daemons. They are zero outside the fault phase.
    pub(crate) fn buggify(&self, world: &World) -> FaultRates {
        let storms = self.begun_storm && !self.calm;
        if storms { world.scenario.buggify } else { FaultRates::default() }
    }

    fn set_buggify(&mut self, world: &mut World) {
        let rates = self.buggify(world);
        for host in &mut world.hosts {
            if let Process::Daemon(daemon) = &mut host.process {
                daemon.node.set_fault_rates(rates);
            }
        }
    }

    /// Starts a random fault and schedules the next one.
    pub(crate) fn strike(&mut self, world: &mut World) {
        if self.calm {
            return;
        }
        let now = world.now();
        let next = self.dice.wait(world.scenario.strikes);
        world.queue.push(now + next, Event::Strike);
        let Some(kind) = self.dice.weighted(&world.scenario.faults) else { return };
        let fault = Fault::ALL[kind];
        let lasts = self.dice.magnitude(10 * MILLIS, world.scenario.lasts);
        match fault {
            Fault::Depose => return self.depose(world),
            Fault::Constrained => return self.constrain(world),
            Fault::Zombie => return self.make_zombie(world),
            Fault::Carousel => return self.begin_carousel(world, now),
            _ => {}
        }
        let Some(ongoing) = self.begin(world, fault) else { return };
        world.trace.mix(now ^ ((kind as u64) << 48));
        if let Some(ongoing) = ongoing {
            self.lasts(world, ongoing, lasts, Some(fault));
        }
    }

    /// Registers an active fault, schedules its end after `nanos`, and returns its ID.
    fn lasts(&mut self, world: &mut World, ongoing: Effect, nanos: u64, fault: Option<Fault>) -> u32 {
        self.begun += 1;
        let before = impact(world, &ongoing);
        self.ongoing.insert(self.begun, ActiveFault { ongoing, fault, before });
        world.queue.push(world.now() + nanos, Event::Ends { fault: self.begun });
        self.begun
    }

    /// Adds the faults that are still active at the end of the run to the coverage table, if they had any effect.
    pub(crate) fn settle_all(&mut self, world: &mut World) {
        let ongoing = std::mem::take(&mut self.ongoing);
        ongoing.values().for_each(|lasting| count_if_effective(world, lasting));
    }

    /// Starts a fault. Returns `None` if it is impossible now, and `Some(None)` if it is instantaneous.
    fn begin(&mut self, world: &mut World, fault: Fault) -> Option<Option<Effect>> {
        match fault {
            Fault::Pause | Fault::PauseAll | Fault::SlowCpu | Fault::PauseClient => {
                self.begin_stall(world, fault)
            }
            Fault::Crash
            | Fault::CrashLeader
            | Fault::CrashCoordinator
            | Fault::CrashLearner
            | Fault::CrashAndWipe
            | Fault::Stop
            | Fault::CrashClient => self.begin_end(world, fault),
            Fault::ClockJump | Fault::ClientMoves | Fault::DaemonMoves => self.begin_change(world, fault),
            Fault::PowerCut
            | Fault::Blackout
            | Fault::AimedCut
            | Fault::FailedSync
            | Fault::FullDisk
            | Fault::Rot => self.begin_disk_fault(world, fault),
            Fault::SlowDisk => {
                let at = self.victim(world)?;
                world.hosts[at].disk_slowness = self.dice.magnitude(10, 1_000);
                Some(Some(Effect::SlowDisk(at)))
            }
            Fault::SmallBuffer => {
                let at = self.victim(world)?;
                world.hosts[at].buffer = self.dice.magnitude(1 << 10, 16 << 10);
                Some(Some(Effect::SmallBuffer(at)))
            }
            Fault::Replay | Fault::Forge | Fault::Spoof => {
                match fault {
                    Fault::Replay => self.replay(world),
                    Fault::Forge => self.forge(world),
                    _ => self.spoof(world),
                }
                Some(None)
            }
            _ => {
                let link_faults = self.link_faults(world, fault)?;
                break_links(world, &link_faults);
                Some(Some(Effect::Links(link_faults)))
            }
        }
    }

    /// Picks the host of a running daemon. With the scenario's `at_leader` probability, picks only among leaders.
    fn victim(&mut self, world: &mut World) -> Option<usize> {
        if self.dice.chance(world.scenario.at_leader) {
            let leaders = leaders_of(world, |_| true);
            if let Some(leader) = self.dice.pick(&leaders) {
                return Some(leader);
            }
        }
        let alive: Vec<usize> = world.daemons().filter(|at| world.hosts[*at].daemon().is_some()).collect();
        self.dice.pick(&alive)
    }

    /// Reverts the fault with this ID, and starts its second stage if it has one.
    pub(crate) fn ends(&mut self, world: &mut World, fault: u32) {
        let host = (u32::MAX - fault) as usize;
        if world.daemons().contains(&host) {
            if world.hosts[host].daemon().is_some_and(|daemon| daemon.stopped) {
                world.kill(host);
                if world.roster.retired.contains(&host) {
                    return;
                }
                // After the fault phase, restart quickly so that the liveness deadlines hold.
                let most = if self.calm { 20 * MILLIS } else { 5 * SECONDS };
                let returns = world.now() + self.dice.magnitude(20 * MILLIS, most);
                world.start_at(host, returns);
            }
            return;
        }
        if let Some((follows, lasts, counts_for)) = self.follows.remove(&fault)
            && !self.calm
        {
            match &follows {
                Effect::Links(link_faults) => {
                    break_links(world, link_faults);
                }
                Effect::Paused(hosts) => hosts.iter().for_each(|at| world.hosts[*at].pauses += 1),
                _ => {}
            }
            self.lasts(world, follows, lasts, Some(counts_for));
        }
        if let Some((turn, until)) = self.carousel
            && turn == fault
        {
            self.carousel = None;
            if world.now() < until && !self.calm {
                self.turn_carousel(world, until);
            }
        }
        let Some(lasting) = self.ongoing.remove(&fault) else { return };
        count_if_effective(world, &lasting);
        match lasting.ongoing {
            Effect::Links(link_faults) => {
                for (from, to, link_fault) in link_faults {
                    world.net.revert(from, to, link_fault);
                }
            }
            Effect::Paused(hosts) => {
                for at in hosts {
                    world.hosts[at].pauses = world.hosts[at].pauses.saturating_sub(1);
                    world.schedule_turn(at);
                }
            }
            Effect::SlowCpu(at) => world.hosts[at].slowness = 1,
            Effect::SlowDisk(at) => world.hosts[at].disk_slowness = 1,
            Effect::FullDisk(at) => world.disks[at].files.capacity = u64::MAX / 2,
            Effect::SmallBuffer(at) => world.hosts[at].buffer = world.scenario.buffer,
            Effect::Moved(at, true) => world.hosts[at].addr = world.hosts[at].home,
            Effect::Moved(_, false) => {}
        }
    }

    /// Ends the fault phase, and reverts all faults on and between the `healed` hosts.
    pub(crate) fn heal(&mut self, world: &mut World, healed: impl Fn(usize) -> bool) {
        let now = world.now();
        self.calm = true;
        for at in world.administrators() {
            if let Process::Admin(admin) = &mut world.hosts[at].process {
                admin.active = false;
            }
        }
        world.net.faults = world.scenario.network.healthy();
        world.net.reset_links(&healed);
        shortages::restore_memory(world);
        shortages::restore_disks(world);
        // Disable message faults on unhealed hosts too. Otherwise a leader on such a host could keep dropping the
        // messages with the log that it must adopt, while its heartbeats prevent a new election.
        self.set_buggify(world);
        for at in (0..world.unused_host()).filter(|at| healed(*at)) {
            let host = &mut world.hosts[at];
            host.pauses = 0;
            host.slowness = 1;
            host.disk_slowness = 1;
            host.disk_stalled_until = 0;
            host.free_at = host.free_at.min(now);
            host.turn_scheduled = false;
            host.buffer = 4 << 20;
            host.addr = host.home;
            host.disk_free_at = now;
            if let Process::Daemon(daemon) = &mut host.process {
                // Complete the writes that were waiting for a slow disk.
                for job in daemon.jobs.iter().flatten() {
                    let event = Event::Written { host: at as u16, boot: host.boot, lane: job.lane() };
                    world.queue.push(now + MILLIS, event);
                }
                if let Some((lsn, _)) = daemon.writing.back() {
                    let event = Event::Persisted { host: at as u16, boot: host.boot, lsn: lsn.0 };
                    world.queue.push(now + MILLIS, event);
                }
            }
            world.schedule_turn(at);
        }
    }
}

/// A reserved fault ID that stands for the exit of the daemon on `host`. Ending this fault removes the process, and
/// schedules a restart unless the host is retired.
pub(crate) const fn stopped(host: usize) -> u32 {
    u32::MAX - host as u32
}

/// Counts the datagrams, loop iterations or disk writes that this kind of fault has affected on its targets so far.
fn impact(world: &World, ongoing: &Effect) -> u64 {
    match ongoing {
        Effect::Links(link_faults) => {
            link_faults.iter().map(|(from, to, link_fault)| world.net.affected(*from, *to, *link_fault)).sum()
        }
        Effect::Paused(hosts) => hosts.iter().map(|at| world.hosts[*at].impact.stalls).sum(),
        Effect::SlowCpu(at) => world.hosts[*at].impact.slow_turns,
        Effect::SlowDisk(at) => world.hosts[*at].impact.slow_writes,
        Effect::FullDisk(_) => 0,
        Effect::SmallBuffer(at) => world.hosts[*at].impact.overflows,
        Effect::Moved(at, _) => world.hosts[*at].impact.missed,
    }
}

/// Adds a finished fault to the coverage table if it affected a datagram, a loop iteration or a disk write.
fn count_if_effective(world: &mut World, lasting: &ActiveFault) {
    if let Some(fault) = lasting.fault.filter(|_| impact(world, &lasting.ongoing) > lasting.before) {
        world.count_fault(fault);
    }
}

/// The hosts whose daemons believe that they lead one of the `wanted` groups.
fn leaders_of(world: &World, wanted: impl Fn(GroupId) -> bool) -> Vec<usize> {
    let leads = |group: &Group| wanted(group.id()) && group.leads();
    world.nodes().filter(|(_, node)| node.groups().any(leads)).map(|(at, _)| at).collect()
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).flat_map(move |a| (0..count).map(move |b| (a, b))).filter(|(a, b)| a != b)
}

fn break_links(world: &mut World, links: &[(usize, usize, LinkFault)]) {
    links.iter().for_each(|(from, to, fault)| world.net.inject(*from, *to, *fault));
}
