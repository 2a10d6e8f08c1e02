//! Feature levels, restores, backups, and `status` itself.

use haystack_client::core::data::Request;
use haystack_client::core::{AdminTarget, Answer};
use haystack_core::mutation::Mutations;
use haystack_core::node::Unready;
use haystack_status::{Survey, View, judge};
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::level::Level;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::directory::Standing;
use haystack_wire::message::ledger::{BACKUP_EVERY, HostReport, Ledger, Record, Schedule};
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::shared::Change;

use super::{Operator, quiet, with_joiner};
use crate::lab::shared::configure;
use crate::lab::{administer, set_paused, start};
use crate::phases::restore::{maintain, replace_client};
use crate::scenario::shape::Provisioning;
use crate::scenario::wall_clocks::{DAY_MS, WallClocks};
use crate::scenario::{SECONDS, Scenario};

#[test]
fn a_joiner_of_an_old_release_is_refused_until_it_is_upgraded() {
    let mut scenario = with_joiner(quiet(3), Provisioning::Own);
    scenario.first_level = Some(Level::LATEST);
    scenario.supported_levels = [(3, Level::LATEST.previous())].into();
    let mut operator = Operator::of(scenario);
    operator.start(3);
    operator.sim.pass(3 * SECONDS).unwrap();
    operator.reads(&[
        &format!("{} is refused and stays standby", operator.who(3)),
        &format!(
            "supports feature level {}, and the cluster needs {}",
            Level::LATEST.previous(),
            Level::LATEST
        ),
        "Upgrade haystackd there and restart it",
    ]);
    let standing = |operator: &Operator| operator.sim.world.hosts[3].daemon().unwrap().node.standing();
    assert_eq!(standing(&operator), Standing::Standby);

    operator.sim.world.scenario.supported_levels.clear();
    operator.sim.world.restart(3);
    operator.sees_health();
    assert_eq!(standing(&operator), Standing::Member);
}

#[test]
#[ignore = "tests/run long"]
fn a_low_feature_level_keeps_redis_clients_out_until_it_is_raised() {
    let remedies = [
        (3, "run `haystackctl upgrade finalize`"),
        (8, "the nodes raise it once the coordinator runs this release"),
    ];
    for (number, remedy) in remedies {
        let first = Level::new(number);
        let scenario = Scenario { previous_release: vec![0, 1, 2], first_level: Some(first), ..quiet(3) };
        let sim = start(1, scenario, Mutations::none()).unwrap();
        let upgraded = (sim.world.leader_of(GroupId::DIRECTORY) + 1) % 3;
        let mut operator = Operator { sim, asked: vec![upgraded] };
        // Without a coordinator, nothing raises the level.
        (0..3).for_each(|at| operator.sim.world.kill(at));
        operator.sim.world.scenario.previous_release.clear();
        operator.start(upgraded);
        operator
            .reads(&[&format!("the cluster is at feature level {first}, and Redis clients need"), remedy]);
        let readiness =
            |operator: &Operator| operator.sim.world.hosts[upgraded].daemon().unwrap().node.readiness();
        assert!(readiness(&operator).is_err());

        (0..3).filter(|at| *at != upgraded).for_each(|at| operator.start(at));
        if first.may_hide_keys() {
            operator.sim.pass(5 * SECONDS).unwrap();
            assert_eq!(readiness(&operator), Err(Unready::LevelTooLow(first)));
            let raise = Maintenance::RaiseLevel { level: Level::LATEST.number() };
            let is_done = administer(&mut operator.sim, AdminTarget::Any, raise);
            assert!(is_done.unwrap());
        }
        operator.sees_health();
        assert_eq!(readiness(&operator), Ok(()));
    }
}

#[test]
fn a_partition_is_prepared_for_a_restore_without_help() {
    let mut scenario = quiet(3);
    scenario.load.clients = 0;
    let mut operator = Operator { sim: start(1, scenario, Mutations::none()).unwrap(), asked: vec![0] };
    let sim = &mut operator.sim;
    // The reference logs do not apply to a new history.
    sim.monitor.is_disabled = true;
    replace_client(&mut sim.world, NodeId::restorer);
    maintain(sim, Maintenance::BeginRestore { backup: 1, history: HistoryId(0) }).unwrap();
    sim.pass(SECONDS).unwrap();
    maintain(sim, Maintenance::NewHistory { group: GroupId(1) }).unwrap();
    let said = operator.reads(&["partition 1: being prepared for the restore", "wait for it"]);
    assert!(!said.contains("recover"), "{said}");
    assert!(!operator.can_write());

    operator.until(|said| said.contains("a restore is unfinished") && !said.contains("partition 1:"));
    maintain(&mut operator.sim, Maintenance::EndRestore).unwrap();
    operator.sees_health();
}

#[test]
fn a_backup_that_no_host_takes_is_overdue_until_backups_are_turned_off() {
    let mut operator = Operator::of(Scenario { wall_clocks: Some(WallClocks::default()), ..quiet(3) });
    let every = |millis| Change::Setting { name: BACKUP_EVERY.to_owned(), value: Some(millis) };
    assert!(configure(&mut operator.sim, &every(DAY_MS.unsigned_abs())).unwrap());
    operator.reads(&["ok:", "one is expected within"]);
    operator.sim.world.scenario.wall_clocks =
        Some(WallClocks { skews_ms: vec![2 * DAY_MS; 3], ..WallClocks::default() });
    operator.reads(&[
        "the scheduled backup is overdue, and there is no good one. No host has looked for a due one",
        "`haystackctl config set backup_every never`",
    ]);

    assert!(configure(&mut operator.sim, &every(0)).unwrap());
    operator.sees_health();
}

#[test]
fn a_status_that_came_among_too_many_is_complete_when_it_is_repeated() {
    let mut operator = Operator::of(quiet(3));
    let sim = &mut operator.sim;
    let admin = sim.world.administrators().start;
    let target = AdminTarget::Node(sim.world.id_at(0).unwrap());
    // A silent peer keeps the round of reports open.
    set_paused(sim, 2, true);
    let [now, due] = [0, 5 * SECONDS].map(|delay| sim.world.hosts[admin].clock.at(sim.world.now() + delay));
    for _ in 0..70 {
        sim.world.hosts[admin]
            .client_mut()
            .unwrap()
            .submit(now, Request::admin(target, AdminRequest::Status), due)
            .unwrap();
    }
    sim.world.schedule_turn(admin);
    sim.pass(SECONDS / 10).unwrap();
    set_paused(sim, 2, false);
    let first = sim.world.hosts[admin].client_mut().unwrap().poll_completion().unwrap().outcome;
    let Ok(Answer::Admin(reply)) = first else { panic!("{first:?}") };
    let AdminReply::Status(status) = *reply else { panic!("{reply:?}") };
    assert!(status.nodes.iter().all(|row| !row.reported));
    let mut survey = Survey::default();
    survey.add(String::new(), *status, None);
    let problems = judge(&View::of(survey).unwrap()).problems;
    assert_eq!(problems, ["n1 did not collect replica status in time: try again"]);

    sim.pass(SECONDS).unwrap();
    assert!(operator.status().unwrap().starts_with("ok:"));
}

#[test]
fn a_backup_is_overdue_until_a_timer_that_has_stopped_runs_again() {
    let mut operator = Operator::of(Scenario { wall_clocks: Some(WallClocks::default()), ..quiet(3) });
    // These are the changes that the timer of n1 makes.
    let host = HostReport {
        host: "n1".to_owned(),
        schedule: Some(Schedule::DEFAULT),
        has_copy: false,
        problem: String::new(),
    };
    let mut ledger = Ledger { hosts: vec![host], ..Ledger::default() };
    let change = Change::Ledger { expected: Ledger::default(), new: ledger.clone() };
    assert!(configure(&mut operator.sim, &change).unwrap());
    operator.reads(&["ok:", "one is expected within"]);
    for (day, claim) in [(3, "there is no good one"), (6, "the last good one is 72.0 h old")] {
        let later = WallClocks { skews_ms: vec![day * DAY_MS; 3], ..WallClocks::default() };
        let record = Record {
            began_ms: later.unix_ms(0, operator.sim.world.now()),
            host: "n1".to_owned(),
            node: operator.sim.world.id_at(0),
            path: format!("/backups/{day}"),
            is_copied: false,
            is_present: true,
        };
        operator.sim.world.scenario.wall_clocks = Some(later);
        operator.reads(&[claim, "No run has reported a failure", "lists the timer"]);

        let expected = ledger.clone();
        ledger.records.insert(0, record);
        assert!(configure(&mut operator.sim, &Change::Ledger { expected, new: ledger.clone() }).unwrap());
        operator.sees_health();
    }
}
