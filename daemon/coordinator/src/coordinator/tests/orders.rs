//! The last order holds.

use haystack_wire::message::plan::Plan;

use super::*;

fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

fn partition_plans(fixture: &Fixture) -> Vec<Plan> {
    fixture.directory.plans().values().filter(|plan| plan.group != GroupId::DIRECTORY).cloned().collect()
}

/// Applies an order, and returns the plans that it withdraws.
fn order(fixture: &mut Fixture, command: &DirectoryCommand) -> Vec<PlanId> {
    assert!(fixture.directory.execute(&command.to_bytes()).fulfils(command));
    fixture.coordinator.overrule(&fixture.directory, command)
}

fn keeps_all_voters(fixture: &Fixture) -> bool {
    fixture.coordinator.messages(&fixture.directory).into_iter().all(|(voters, message)| {
        let ViewMessage::Change { change, .. } = message else { panic!("{message:?}") };
        change.group == GroupId::DIRECTORY
            || SortedSet::from_iter(change.replicas) == SortedSet::from_iter(voters)
    })
}

#[test]
fn a_corrected_replication_factor_withdraws_the_plans_that_shrink_even_at_a_new_coordinator() {
    for has_successor in [false, true] {
        let mut fixture = Fixture { ends_views: false, ..Fixture::new() };
        assert_eq!(order(&mut fixture, &DirectoryCommand::Degree { degree: 1 }), []);
        fixture.pass(TICK);
        assert!(!keeps_all_voters(&fixture));
        assert_eq!(
            order(&mut fixture, &DirectoryCommand::Degree { degree: 1 }),
            [],
            "a repetition restarts nothing"
        );
        assert_eq!(order(&mut fixture, &DirectoryCommand::Degree { degree: 3 }).len(), 4);
        if has_successor {
            fixture.coordinator.resign();
        }
        fixture.pass(10 * HOLD_DOWN);
        assert!(keeps_all_voters(&fixture));
        assert_eq!(partition_plans(&fixture).len(), 4, "a plan stays open until its view has ended");
        assert!(fixture.coordinator.plans(fixture.now, &fixture.directory).held_up.contains("aborting"));

        answer(&mut fixture, true, 0);
        fixture.pass(2 * TICK);
        assert_eq!(partition_plans(&fixture), []);
        assert!(fixture.directory.map().unwrap().partitions.iter().all(|it| it.replicas.len() == 3));
    }
}

#[test]
fn a_withdrawal_that_lasts_leaves_its_place_to_another_group() {
    let mut fixture = Fixture { ends_views: false, ..Fixture::new() };
    order(
        &mut fixture,
        &DirectoryCommand::Set(Settings { max_concurrent_repairs: 1, ..Settings::default() }),
    );
    order(&mut fixture, &DirectoryCommand::Degree { degree: 2 });
    fixture.pass(TICK);
    assert_eq!(order(&mut fixture, &DirectoryCommand::Degree { degree: 3 }).len(), 1);
    order(&mut fixture, &DirectoryCommand::Degree { degree: 2 });
    fixture.pass(TICK);
    assert_eq!(partition_plans(&fixture).len(), 2);
}

#[test]
fn beside_the_previous_release_a_withdrawn_plan_is_forgotten() {
    let mut fixture = Fixture { directory: founded(), ends_views: false, ..Fixture::new() };
    order(&mut fixture, &DirectoryCommand::Degree { degree: 1 });
    fixture.pass(TICK);
    assert_eq!(order(&mut fixture, &DirectoryCommand::Degree { degree: 3 }).len(), 4);
    fixture.pass(TICK);
    assert_eq!(partition_plans(&fixture), []);
}

#[test]
fn an_order_about_a_node_withdraws_only_the_plans_that_move_it_the_other_way() {
    let mut fixture = spare();
    let drain = |number, heir: Option<u8>| DirectoryCommand::DrainUntilKept {
        node: node(number),
        heir: heir.map(node),
    };
    order(&mut fixture, &drain(1, None));
    fixture.pass(TICK);
    let plans = partition_plans(&fixture);
    let ids =
        |wanted: &dyn Fn(&Plan) -> bool| Vec::from_iter(plans.iter().filter(|it| wanted(it)).map(|it| it.id));
    let to_fourth = ids(&|plan| plan.replicas.contains(&node(4)));
    assert!(plans.len() == 4 && (1..4).contains(&to_fourth.len()), "{plans:?}");

    let mut withdrawn = |command| {
        let all = order(&mut fixture, &command);
        ids(&|plan| all.contains(&plan.id))
    };
    assert_eq!(withdrawn(drain(1, None)), []);
    assert_eq!(withdrawn(drain(1, Some(5))), to_fourth);
    assert_eq!(withdrawn(drain(4, None)), to_fourth);
    assert_eq!(withdrawn(DirectoryCommand::Keep { node: node(1) }), ids(&|_| true));
}

#[test]
fn keeping_a_node_that_is_down_does_not_restart_its_repair() {
    let mut fixture = spare();
    fixture.see(1, Health::Silent);
    fixture.pass(HOLD_DOWN + 5 * TICK);
    assert_eq!((fixture.state(1), partition_plans(&fixture).len()), (Some(NodeState::Down), 4));
    assert_eq!(order(&mut fixture, &DirectoryCommand::Keep { node: node(1) }), []);
}

/// Four nodes, of which the first was drained, and all its moves to the fourth were aborted.
fn after_aborts() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.see(4, Health::Alive);
    fixture.pass(Duration::from_secs(2));
    order(&mut fixture, &DirectoryCommand::DrainUntilKept { node: node(1), heir: None });
    fixture.pass(TICK);
    assert_eq!(partition_plans(&fixture).len(), 4);
    for plan in partition_plans(&fixture) {
        fixture.coordinator.give_up(fixture.now, &fixture.directory, plan.id);
    }
    fixture.pass(2 * HOLD_DOWN);
    assert_eq!(partition_plans(&fixture), []);
    let held_up = fixture.coordinator.plans(fixture.now, &fixture.directory).held_up;
    assert!(held_up.contains("was aborted") && !held_up.contains("Add nodes"), "{held_up}");
    fixture
}

#[test]
fn an_abort_yields_to_a_later_order_that_needs_the_move() {
    let drain = DirectoryCommand::DrainUntilKept { node: node(1), heir: None };
    for command in [Some(&drain), None] {
        let mut fixture = after_aborts();
        let health = fixture.members.iter().map(|(node, member)| (*node, member.health)).collect();
        if command.is_none() {
            let preview = fixture.coordinator.foresee(&fixture.directory, &health, None).unwrap();
            assert!(preview.plans.iter().any(|it| it.plan.group != GroupId::DIRECTORY), "{preview:?}");
        }
        match command {
            Some(command) => assert_eq!(order(&mut fixture, command), []),
            None => fixture.coordinator.hurry(),
        }
        fixture.pass(TICK);
        assert_eq!(partition_plans(&fixture).len(), 4);
    }
}

#[test]
fn an_abort_does_not_delay_the_repair_of_a_later_failure() {
    let mut fixture = after_aborts();
    order(&mut fixture, &DirectoryCommand::Keep { node: node(1) });
    fixture.see(2, Health::Silent);
    fixture.pass(HOLD_DOWN + 5 * TICK);
    let plans = partition_plans(&fixture);
    assert!(plans.len() == 4 && plans.iter().all(|plan| plan.purpose == Purpose::Repair), "{plans:?}");
}

#[test]
fn a_successor_inherits_a_drain_until_it_is_kept() {
    let mut fixture = spare();
    order(&mut fixture, &DirectoryCommand::DrainUntilKept { node: node(4), heir: None });
    order(&mut fixture, &DirectoryCommand::Drain { node: node(5), heir: None });
    let restart = |fixture: &mut Fixture, new: u8, predecessors: &[u8]| {
        predecessors.iter().for_each(|old| fixture.see(*old, Health::Ended));
        fixture.see(new, Health::Alive);
        fixture.pass(5 * TICK);
        assert_eq!(fixture.state(new), None, "until it names its predecessors");
        fixture.directory = DirectoryMachine::restore(&fixture.directory.snapshot()).unwrap();
        fixture.members.get_mut(&node(new)).unwrap().predecessors =
            Some(predecessors.iter().copied().map(node).collect());
        fixture.pass(2 * TICK);
        fixture.state(new).unwrap()
    };
    assert_eq!(restart(&mut fixture, 6, &[5]), NodeState::Up, "it has only left");
    assert_eq!(restart(&mut fixture, 8, &[7, 4]), NodeState::Draining, "node 7 was never admitted");
    order(&mut fixture, &DirectoryCommand::Keep { node: node(8) });
    assert_eq!(restart(&mut fixture, 9, &[8, 7, 4]), NodeState::Up);
}

#[test]
fn a_dry_run_lists_the_moves_of_all_rounds() {
    let mut fixture = Fixture::new();
    (4..=7).for_each(|number| fixture.see(number, Health::Alive));
    fixture.pass(Duration::from_secs(2));
    let health = fixture.members.iter().map(|(node, member)| (*node, member.health)).collect();
    let preview = fixture.coordinator.foresee(&fixture.directory, &health, None).unwrap();
    let joining =
        |before: &[NodeId], after: &[NodeId]| after.iter().filter(|it| !before.contains(it)).count();
    let partitions = preview.plans.iter().filter(|it| it.plan.group != GroupId::DIRECTORY);
    let foreseen: usize = partitions.map(|it| joining(&it.before, &it.plan.replicas)).sum();

    let mut copies = 0;
    for _ in 0..300 {
        fixture.pass(TICK);
        let map = fixture.directory.map().unwrap();
        let plans = partition_plans(&fixture);
        copies +=
            plans.iter().map(|it| joining(map.replicas_of(it.group).unwrap(), &it.replicas)).sum::<usize>();
        answer(&mut fixture, true, 100);
        fixture.pass(TICK);
    }
    assert!(foreseen > 4, "{preview:?}");
    assert_eq!(foreseen, copies);
}
