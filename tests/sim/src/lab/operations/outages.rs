//! Directed schedules for expiry across outages, and for wrong wall clocks.

use haystack_core::mutation::Mutations;
use haystack_kit::Dice;
use haystack_wire::ids::GroupId;
use haystack_wire::message::data::Pattern;

use super::{scenario, start_watch, transact};
use crate::check::excuses::LATENESS_MAX;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::{self, split};
use crate::operations::calls::{self, op};
use crate::operations::expiry;
use crate::phases::outages::{CLOCKS_KNOWN_WITHIN, Outage, Startup, register};
use crate::phases::workloads::{are_users_idle, await_watchers, check_operations};
use crate::phases::{handovers, restore_power};
use crate::scenario::operations::Workload;
use crate::scenario::wall_clocks::{DAY_MS, START_MS, WallClocks};
use crate::scenario::{MILLIS, SECONDS};

/// How late a key may expire if all voters are heard.
const DELAY_MAX: u64 = 1200 * MILLIS;
/// The number of a key that outlives every schedule.
const LASTING: u64 = 1 << 40;

fn start(founders: usize, degree: u32, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(1, mutations);
    scenario.shape.founders = founders;
    scenario.shape.degree = degree;
    scenario.wall_clocks = Some(WallClocks::default());
    let mut sim = lab::start(0, scenario, mutations)?;
    transact(&mut sim, 0, Workload::Expiry, expiry::create(&expiry::key(LASTING), 3_600_000))?;
    Ok(sim)
}

fn check_lasting(sim: &mut Cluster) -> Check {
    transact(sim, 0, Workload::Expiry, expiry::read(&expiry::key(LASTING)))?;
    check_operations(&sim.world)
}

fn set_errors(sim: &mut Cluster, hosts: impl IntoIterator<Item = usize>, error: i64) {
    let wrong = hosts.into_iter().map(|at| (at, vec![error])).collect();
    sim.world.scenario.wall_clocks = Some(WallClocks { wrong, ..WallClocks::default() });
}

/// An outage after which all clocks are correct.
fn outage() -> Outage {
    Outage { length: 4 * SECONDS, delay_max: Some(DELAY_MAX), ..Outage::default() }
}

/// A single node is down for longer than its keys live, twice in a row.
pub(crate) fn outages_of_a_single_node(mutations: Mutations) -> Check {
    let sim = &mut start(1, 1, mutations)?;
    (0..2).try_for_each(|_| outage().play(sim))
}

/// A service outlasts outages that are longer than its time to live, whereas ordinary keys do not.
pub(crate) fn a_registration_across_outages(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    (0..2).try_for_each(|_| Outage { length: 8 * SECONDS, has_service: true, ..outage() }.play(sim))
}

/// The leader and a follower stall for longer than a service's time to live, and the leader then continues its term.
pub(crate) fn a_registration_across_a_stall(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    let service = register(sim);
    sim.pass(SECONDS)?;
    let (key, _) = service.take().expect("a healthy cluster registers a service within a second");
    let leader = sim.world.leading_host();
    for is_paused in [true, false] {
        [leader, (leader + 1) % 3].into_iter().for_each(|at| lab::set_paused(sim, at, is_paused));
        sim.pass(if is_paused { 8 * SECONDS } else { SECONDS })?;
    }
    super::spawn(sim, 0, |mut io| async move {
        let outcome = io.retry(Workload::Locks, expiry::read(&key)).await?;
        ensure!(outcome.items().flatten().count() > 0, Expiry, "the stall has unregistered {key:?}");
        Ok(())
    });
    super::await_idle(sim, 0)
}

/// Leaders crash and return, and a partition splits.
pub(crate) fn deadlines_through_handovers(seed: u64, mutations: Mutations) -> Check {
    handovers::play(&mut start(3, 3, mutations)?, &mut Dice::new(seed, "handovers"))
}

/// The followers restart in turn between two time stamps, and then the leader crashes.
pub(crate) fn a_failover_after_restarts_of_both_followers(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    sim.pass(CLOCKS_KNOWN_WITHIN)?;
    let leader = sim.world.leading_host();
    handovers::follow_key(sim, 4 * SECONDS, LATENESS_MAX);
    for host in [leader + 1, leader + 2, leader] {
        sim.pass(600 * MILLIS)?;
        sim.cut_power(&[host % 3]);
        restore_power(sim)?;
    }
    sim.await_state("the key is read after the failover", are_users_idle)?;
    check_operations(&sim.world)
}

/// A partition splits, and then all hosts reboot.
pub(crate) fn an_outage_after_a_split(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    split(sim)?;
    outage().play(sim)
}

/// All hosts reboot with one clock a day ahead. Each host is that one, and each pair starts first.
pub(crate) fn reboots_with_a_clock_ahead(mutations: Mutations) -> Check {
    reboots_with_a_wrong_clock(DAY_MS, mutations)
}

/// The same with a clock that is a day behind. The next reboot corrects it.
pub(crate) fn reboots_with_a_clock_behind(mutations: Mutations) -> Check {
    reboots_with_a_wrong_clock(-DAY_MS, mutations)
}

fn reboots_with_a_wrong_clock(error: i64, mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    for straggler in [None, Some(0), Some(1), Some(2)] {
        for wrong in 0..3 {
            let startup = straggler.map_or(Startup::Together, Startup::Straggler);
            Outage { errors: vec![(wrong, error)], startup, ..outage() }.play(sim)?;
            sim.pass(CLOCKS_KNOWN_WITHIN)?;
        }
    }
    check_lasting(sim)
}

/// All hosts reboot. A correct clock and one that has stood still can elect a leader just before the third host is heard.
pub(crate) fn a_reboot_whose_last_clock_decides(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    let key = expiry::key(0);
    transact(sim, 0, Workload::Expiry, expiry::create(&key, 2_000))?;
    Outage { errors: vec![(0, -7_000)], startup: Startup::Straggler(2), length: 6 * SECONDS, ..outage() }
        .happen(sim)?;
    super::step_until(sim, "a leader is elected", |world| {
        world.daemons().any(|at| world.replica(at, GroupId(1)).is_some_and(|own| own.leads()))
    })?;
    super::spawn(sim, 0, |mut io| async move {
        let outcome = io.retry(Workload::Expiry, expiry::read(&key)).await?;
        ensure!(outcome.items().flatten().count() == 0, Expiry, "{key:?} has outlived the outage");
        Ok(())
    });
    restore_power(sim)?;
    super::await_idle(sim, 0)
}

/// A leader cannot measure an outage, writes a key and crashes. Its successor has correct clocks, and must not add that
/// outage to the key's age.
pub(crate) fn an_outage_that_is_measured_too_late(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    let errors = vec![(0, -29_000)];
    Outage { length: 30 * SECONDS, errors, startup: Startup::Straggler(2), ..Outage::default() }.play(sim)?;
    let key = expiry::key(0);
    transact(sim, 0, Workload::Expiry, expiry::create(&key, 20_000))?;
    Outage { length: SECONDS, ..outage() }.happen(sim)?;
    transact(sim, 0, Workload::Expiry, expiry::read(&key))?;
    check_operations(&sim.world)
}

/// While one host is down, another one's clock runs ahead, and then jumps further as the remaining two reboot.
pub(crate) fn a_clock_that_gains_while_a_host_is_down(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    for error in [DAY_MS, 2 * DAY_MS] {
        Outage { errors: vec![(0, error)], startup: Startup::Straggler(2), ..outage() }.happen(sim)?;
        check_lasting(sim)?;
        sim.pass(CLOCKS_KNOWN_WITHIN)?;
    }
    restore_power(sim)
}

/// A node boots in 1970, and restarts with a correct clock before it has seen the correction.
pub(crate) fn a_boot_in_1970(mutations: Mutations) -> Check {
    let sim = &mut start(1, 1, mutations)?;
    Outage { errors: vec![(0, -START_MS)], delay_max: None, ..outage() }.play(sim)?;
    Outage { delay_max: None, ..outage() }.play(sim)?;
    check_lasting(sim)?;
    outage().play(sim)
}

/// All wall clocks are set ahead and back under a running leader. A failover and an outage follow each step.
pub(crate) fn steps_of_all_wall_clocks(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    for error in [DAY_MS, -DAY_MS] {
        set_errors(sim, 0..3, error);
        sim.pass(CLOCKS_KNOWN_WITHIN)?;
        sim.cut_power(&[sim.world.leading_host()]);
        check_lasting(sim)?;
        restore_power(sim)?;
        sim.pass(CLOCKS_KNOWN_WITHIN)?;
        Outage { errors: Vec::from_iter((0..3).map(|at| (at, error))), ..outage() }.play(sim)?;
    }
    check_lasting(sim)
}

/// A partition's only replica runs on the one host whose clock is behind. A reboot corrects that clock.
pub(crate) fn a_single_replica_with_a_wrong_clock(mutations: Mutations) -> Check {
    let sim = &mut start(3, 1, mutations)?;
    let host = sim.world.leading_host();
    set_errors(sim, [host], -DAY_MS);
    sim.pass(CLOCKS_KNOWN_WITHIN)?;
    outage().play(sim)?;
    check_lasting(sim)
}

/// A partition's only replica reboots a day ahead, and elects itself before it has heard another node.
pub(crate) fn a_single_replica_that_boots_ahead(mutations: Mutations) -> Check {
    let sim = &mut start(3, 1, mutations)?;
    let host = sim.world.leading_host();
    sim.cut_power(&[host]);
    set_errors(sim, [host], DAY_MS);
    lab::keep_links(sim, |from, to| from != host && to != host);
    restore_power(sim)?;
    sim.pass(5 * SECONDS)?;
    sim.world.net.reset_links(|_| true);
    check_lasting(sim)
}

/// A leader's host stops for 0.8 s with its clocks. The leader then writes a key, and crashes before it has noticed the pause.
pub(crate) fn a_pause_just_before_a_failover(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    let key = expiry::key(0);
    transact(sim, 0, Workload::Expiry, expiry::create(&key, 3_000))?;
    sim.cut_power(&[sim.world.leading_host()]);
    // The successor sees the same: more time has passed on the wall clocks than on the leader's.
    set_errors(sim, 0..3, 800);
    sim.pass(2_600 * MILLIS)?;
    transact(sim, 0, Workload::Expiry, expiry::read(&key))?;
    check_operations(&sim.world)
}

/// A watch spans an outage of a day, which is far longer than a subscription lasts.
pub(crate) fn a_watch_across_a_long_outage(mutations: Mutations) -> Check {
    let sim = &mut start(3, 3, mutations)?;
    let put = |value| calls::all([op(&"m/0".into(), calls::put(value))]);
    start_watch(sim, 1, Pattern::Key("m/0".into()))?;
    super::while_stalled(sim, 1, |sim| {
        transact(sim, 0, Workload::Mixed, put("1"))?;
        // No daemon can tell clocks that all gain a day from a day that passes.
        Outage { errors: Vec::from_iter((0..3).map(|at| (at, DAY_MS))), ..outage() }.happen(sim)?;
        transact(sim, 0, Workload::Mixed, put("2"))?;
        sim.pass(SECONDS)
    })?;
    ensure!(sim.world.stores().all(|store| store.keys().expiring() == 0), Expiry, "the day has not passed");
    sim.pass(10 * SECONDS)?;
    let is_lost = sim.world.record.observed.borrow().watches[0].is_lost;
    ensure!(!is_lost, Watch, "the outage has ended the watch");
    await_watchers(sim)
}
