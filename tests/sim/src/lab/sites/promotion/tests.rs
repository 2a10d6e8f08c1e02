use std::time::Duration;

use haystack_client::core::Answer;
use haystack_client::core::data::Request;
use haystack_core::node::Unready;
use haystack_status::{Health, Survey, View, before_restart, judge, show};
use haystack_wire::ids::LogIndex;
use haystack_wire::level::Level;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::health::Concern;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::plan::Plans;
use haystack_wire::message::shared::Change;

use super::*;
use crate::lab::{administer, finish};
use crate::phases::recovery::ask;

fn view_from(sim: &mut Cluster, at: usize) -> View {
    let node = sim.world.id_at(at).unwrap();
    let admin = sim.world.administrators().start;
    let asked = ask(sim, admin, Request::admin(AdminTarget::Node(node), AdminRequest::Status));
    let Ok(Answer::Admin(reply)) = asked.unwrap().outcome else { panic!("no status") };
    let AdminReply::Status(status) = *reply else { panic!("{reply:?}") };
    let mut survey = Survey::default();
    survey.add(String::new(), *status, sim.world.hosts[admin].client_mut().unwrap().details_of(node));
    View::of(survey).unwrap()
}

fn status_at(sim: &mut Cluster, at: usize) -> (Health, String) {
    let view = view_from(sim, at);
    let report = judge(&view);
    (report.health, show::text(&view, &report, false))
}

fn are(world: &World, hosts: &[usize], readiness: Result<(), Unready>) -> bool {
    hosts.iter().all(|at| world.hosts[*at].daemon().is_some_and(|it| it.node.readiness() == readiness))
}

fn await_ready(sim: &mut Cluster, hosts: &[usize]) -> Check {
    sim.require(10 * SECONDS, "the hosts are ready", |world| are(world, hosts, Ok(())))
}

/// Restarts the main site while its link is down, and checks that it waits.
fn hold_main_site(seed: u64) -> Result<Cluster, Violation> {
    let mut sim = start_two_sites(seed, Mutations::none())?;
    set_link(&mut sim, false);
    MAIN.into_iter().for_each(|at| sim.world.kill(at));
    sim.pass(2 * SECONDS)?;
    boot_main_site(&mut sim);
    forbid_old_leaders(&mut sim, &GROUPS, 8 * SECONDS)?;
    assert!(are(&sim.world, &MAIN, Err(Unready::AwaitsSite)));
    let (health, text) = status_at(&mut sim, MAIN[0]);
    assert!(health == Health::Unavailable && text.contains("`haystackctl recover --not-promoted`"), "{text}");
    assert!(!text.contains("An election"), "{text}");
    Ok(sim)
}

#[test]
fn a_held_site_resumes_when_its_link_returns() -> Check {
    let sim = &mut hold_main_site(0)?;
    set_link(sim, true);
    await_ready(sim, &[0, 1, 2])?;
    finish(sim)
}

#[test]
#[ignore = "tests/run long"]
fn one_command_resumes_a_held_site() -> Check {
    let sim = &mut hold_main_site(1)?;
    let target = AdminTarget::Node(sim.world.id_at(MAIN[1]).unwrap());
    assert!(submit_request(sim, target, &AdminRequest::Resume)?);
    await_ready(sim, &MAIN)?;
    let (health, text) = status_at(sim, MAIN[0]);
    assert!(health == Health::Degraded && !text.contains("promoted"), "{text}");
    assert!(!submit_request(sim, target, &AdminRequest::Resume)?);
    finish(sim)
}

#[test]
fn a_rolling_restart_without_the_other_site_is_not_held() -> Check {
    let sim = &mut start_two_sites(0, Mutations::none())?;
    set_link(sim, false);
    for at in [MAIN, MAIN].concat() {
        sim.world.restart(at);
        await_ready(sim, &MAIN)?;
    }
    finish(sim)
}

#[test]
#[ignore = "tests/run simulations"]
fn a_majority_resumes_by_itself_unless_it_is_the_main_site() -> Check {
    for (zones, majority) in [(0, MAIN), (1, MAIN), (3, MAIN), (2, [MAIN[0], DISTANT])] {
        let sim = &mut start(0, 3, zones, Mutations::none())?;
        (0..3).for_each(|at| sim.world.kill(at));
        majority.into_iter().for_each(|at| sim.world.restart(at));
        await_ready(sim, &majority)?;
    }
    Ok(())
}

/// Hosts 1 and 3 are the second site. Either could have been promoted while the other was down.
#[test]
#[ignore = "tests/run simulations"]
fn a_restarted_host_of_the_second_site_answers_only_for_itself() -> Check {
    let sim = &mut start(0, 4, 2, Mutations::none())?;
    prefer_near_site(sim)?;
    sim.pass(SECONDS)?;
    (0..4).for_each(|at| sim.world.kill(at));
    (0..3).for_each(|at| sim.world.restart(at));
    sim.pass(5 * SECONDS)?;
    assert!(are(&sim.world, &MAIN, Err(Unready::AwaitsSite)));
    sim.world.restart(3);
    await_ready(sim, &[0, 1, 2, 3])?;
    // A host that has kept running answers for its whole site.
    [0, 2, 3].into_iter().for_each(|at| sim.world.kill(at));
    MAIN.into_iter().for_each(|at| sim.world.restart(at));
    sim.pass(5 * SECONDS)?;
    assert!(sim.world.nodes().all(|(_, node)| node.readiness() != Err(Unready::AwaitsSite)));
    Ok(())
}

#[test]
fn a_promoted_site_restarts_alone_even_if_it_is_preferred() -> Check {
    let sim = &mut start_two_sites(0, Mutations::none())?;
    promote(sim, &GROUPS)?;
    sim.pass(5 * SECONDS)?;
    let change = Change::PreferredZones(vec!["z1".to_owned()]);
    assert!(administer(sim, AdminTarget::Any, change.clone())?);
    sim.pass(SECONDS)?;
    sim.world.restart(DISTANT);
    sim.pass(5 * SECONDS)?;
    assert_eq!(view_from(sim, DISTANT).base.waits_for, "");
    Ok(())
}

#[test]
fn status_names_a_promotion_until_the_old_site_is_back() -> Check {
    let sim = &mut start_two_sites(0, Mutations::none())?;
    promote(sim, &GROUPS)?;
    // At first, the map does not record the recovery yet.
    for _ in 0..4 {
        let view = view_from(sim, DISTANT);
        let text = show::text(&view, &judge(&view), false);
        assert!(text.contains("has promoted") && text.contains("one at a time"), "{text}");
        let advice = text + &before_restart(&view, &Plans::default()).concat();
        assert!(
            ["start the daemon", "start it", "are started"].iter().all(|it| !advice.contains(it)),
            "{advice}"
        );
        sim.pass(SECONDS)?;
    }
    set_link(sim, true);
    for at in MAIN {
        sim.world.restart(at);
        forbid_old_leaders(sim, &GROUPS, 5 * SECONDS)?;
    }
    await_return(sim, &GROUPS)?;
    let (_, text) = status_at(sim, DISTANT);
    assert!(!text.contains("has promoted"), "{text}");
    Ok(())
}

#[test]
#[ignore = "tests/run long"]
fn a_node_that_missed_the_finalization_releases_no_other() -> Check {
    let mut scenario = scenario(3, 2);
    scenario.shape.zones = 2;
    scenario.shape.repair_after = Duration::from_secs(600);
    scenario.first_level = Some(Level::OLDEST.previous());
    scenario.previous_release = vec![0, 1, 2];
    let sim = &mut lab::start(0, scenario, Mutations::none())?;
    sim.pass(SECONDS)?;
    sim.world.kill(MAIN[0]);
    sim.pass(2 * SECONDS)?;
    assert!(sim.world.nodes().all(|(_, node)| node.mode().level == Level::OLDEST.previous()));
    let raise = Maintenance::RaiseLevel { level: Level::OLDEST.number() };
    assert!(administer(sim, AdminTarget::Any, raise)?);
    sim.pass(SECONDS)?;
    sim.world.kill(MAIN[1]);
    promote(sim, &GROUPS)?;
    boot_main_site(sim);
    forbid_old_leaders(sim, &GROUPS, 6 * SECONDS)
}

/// When the main site had decided how much of the partition.
type Progress = Vec<(u64, LogIndex)>;

/// The second site misses 15 s of writes, and then catches up over a slow network.
fn fall_behind(restarts: bool) -> Result<(Cluster, Progress), Violation> {
    let mut scenario = scenario(3, 1);
    scenario.shape.zones = 2;
    scenario.shape.repair_after = Duration::from_secs(600);
    scenario.load.think = 200 * MILLIS;
    scenario.load.keys = 1000;
    scenario.load.small = (3000, 3000);
    let mut sim = lab::start(0, scenario, Mutations::none())?;
    prefer_near_site(&mut sim)?;
    sim.pass(3 * SECONDS)?;
    set_link(&mut sim, false);
    let mut progress = Progress::new();
    for _ in 0..60 {
        sim.pass(250 * MILLIS)?;
        let replica = sim.world.replica(MAIN[0], GroupId(1)).unwrap();
        progress.push((sim.world.now(), replica.broadcast().decided()));
    }
    sim.world.stop_clients();
    sim.pass(SECONDS)?;
    if restarts {
        sim.world.restart(DISTANT);
    }
    sim.world.net.faults.bandwidth = 30_000;
    sim.world.net.faults.queue_max = Duration::from_millis(50);
    set_link(&mut sim, true);
    sim.require(30 * SECONDS, "the second site finds that it lags", |world| {
        let host = &world.hosts[DISTANT];
        let findings = host.daemon().map(|it| it.node.metrics(host.clock.at(world.now())).findings);
        findings.into_iter().flatten().any(|it| it.concern == Concern::Lag)
    })?;
    sim.pass(2 * SECONDS)?;
    Ok((sim, progress))
}

/// The seconds since the oldest write that the second site lacks.
fn actual_age(sim: &Cluster, progress: &Progress) -> u64 {
    let len = sim.world.replica(DISTANT, GroupId(1)).unwrap().broadcast().len();
    let (at, _) = progress.iter().find(|(_, decided)| *decided > len).expect("the site lacks a write");
    (sim.world.now() - at) / SECONDS
}

fn check_ages(restarts: bool) -> Check {
    let (sim, progress) = &mut fall_behind(restarts)?;
    let outage = progress[0].0 - SECONDS;
    let distant = sim.world.id_at(DISTANT);
    let view = view_from(sim, MAIN[0]);
    let actual = actual_age(sim, progress);
    let lag = view.about(distant, |it| it.findings.iter().copied().find(|it| it.concern == Concern::Lag));
    assert!(
        lag.is_some_and(|lag| lag.amount.abs_diff(actual) <= 3),
        "{lag:?} for {actual} s: {}",
        status_at(sim, MAIN[0]).1
    );

    MAIN.into_iter().for_each(|at| sim.world.kill(at));
    sim.pass(5 * SECONDS)?;
    let age_ms = view_from(sim, DISTANT).about(distant, |it| it.leaderless_age_ms);
    let actual = actual_age(sim, progress);
    assert_eq!(age_ms.is_none(), restarts, "only a restarted node cannot know its age");
    // The site cannot tell when during the outage each write came.
    let longest = (sim.world.now() - outage) / SECONDS;
    assert!(
        age_ms.is_none_or(|ms| (actual - 1..=longest).contains(&(ms / 1000))),
        "{age_ms:?} for {actual} s"
    );
    Ok(())
}

#[test]
#[ignore = "tests/run long"]
fn the_lag_is_the_age_of_the_oldest_missing_write() -> Check {
    check_ages(false)
}

#[test]
#[ignore = "tests/run simulations"]
fn the_lag_of_a_restarted_node_includes_its_downtime() -> Check {
    check_ages(true)
}
