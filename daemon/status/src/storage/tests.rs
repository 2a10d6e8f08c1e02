use std::assert_matches;

use haystack_wire::level::Level;
use haystack_wire::message::admin::Status;
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::plan::Plans;
use serde_json::json;

use super::super::health::{Health, before_restart, judge, missing, why_full, why_not_ready};
use super::super::show;
use super::*;
use crate::fixtures::{about, durable, node, status_of, view_of, without};
use crate::json::to_value;
use crate::tests::{change, text_of};

/// A cluster at `level` whose nodes are in these conditions.
fn with(level: u64, conditions: &[Condition]) -> View {
    let mut status = status_of(1);
    status.counters.push(("cluster.feature_level".to_owned(), level));
    let mut view = view_of([status]);
    for (condition, number) in conditions.iter().zip(1..) {
        about(&mut view, number).condition = Some(*condition);
    }
    view
}

#[test]
fn the_cluster_is_durable_only_when_all_voters_are() {
    let storage = |status| to_value(&Guarantee::of(&view_of([status])));
    assert_eq!(storage(status_of(1)), json!({"mode": "memory", "to_convert": []}));
    assert_eq!(storage(durable(status_of(1), &[1, 2, 3])), json!({"mode": "durable", "to_convert": []}));
    let mixed = durable(without(status_of(1), 3), &[1, 2]);
    assert_eq!(storage(mixed.clone()), json!({"mode": "mixed", "to_convert": ["n3"]}));
    assert!(
        text_of(&view_of([mixed])).contains("can still lose data. To convert with `durable = true`: n3\n")
    );

    let mut on_tmpfs = view_of([durable(status_of(1), &[1, 2, 3])]);
    let own = on_tmpfs.base.node;
    on_tmpfs.details.get_mut(&own).unwrap().nodes.entry(own).or_default().condition =
        Some(Condition { volatile: true, ..Condition::healthy(Level::OLDEST) });
    assert_eq!(to_value(&Guarantee::of(&on_tmpfs)), json!({"mode": "volatile", "to_convert": ["n1"]}));

    let damaged = text_of(&with(
        Level::OLDEST.number().into(),
        &[Condition { quarantined: 1, ..Condition::healthy(Level::OLDEST) }],
    ));
    assert!(damaged.contains("warning: n1") && damaged.contains("quarantine-*"), "{damaged}");
    assert!(damaged.contains("fork") && damaged.contains("only once"), "{damaged}");

    let mut spare = durable(status_of(1), &[1, 2, 3]);
    spare.nodes.push(NodeStatus { node: Some(node(4)), name: "n4".to_owned(), ..spare.nodes[0].clone() });
    let text = text_of(&view_of([spare]));
    assert!(text.contains("storage: durable") && text.contains("warning: n4"), "{text}");
}

#[test]
fn the_advice_for_a_stopped_durable_node_is_to_start_it_not_to_recover() {
    let problems = |status| judge(&view_of([status])).problems.join("\n");
    let one = problems(durable(without(status_of(1), 3), &[1, 2, 3]));
    assert!(one.contains("if its disk still has its data, start it") && !one.contains("lose data"), "{one}");
    let two = || without(without(status_of(1), 3), 2);
    let stopped = problems(durable(two(), &[1, 2, 3]));
    assert!(
        stopped.contains("until the stopped nodes are started") && !stopped.contains("recover"),
        "{stopped}"
    );
    assert!(problems(durable(two(), &[1])).contains("haystackctl recover"));
    let mut removed = durable(two(), &[1, 2, 3]);
    removed.nodes[1..].iter_mut().for_each(|row| row.state = Some(NodeState::Gone));
    assert!(problems(removed).contains("haystackctl recover"));
}

#[test]
fn a_node_whose_host_was_reinstalled_under_another_name_is_not_to_be_started() {
    let mut status = durable(without(status_of(1), 3), &[1, 2, 3]);
    let addr = status.nodes[2].addr;
    status.nodes.push(NodeStatus {
        node: Some(node(4)),
        name: "n4".to_owned(),
        addr,
        ..status.nodes[0].clone()
    });
    let said = judge(&view_of([status])).problems.join("\n");
    assert!(
        said.contains("n4 now runs at its address, without its data") && !said.contains("start it"),
        "{said}"
    );
}

#[test]
fn a_sole_durable_replica_is_a_risk_of_data_loss() {
    let mut status = durable(status_of(1), &[1, 2, 3]);
    status.groups[1].replicas.truncate(1);
    change(&mut status.groups[1], |report| report.live = 1);
    status.groups[2].replicas.truncate(2);
    change(&mut status.groups[2], |report| report.live = 2);
    assert_eq!(
        judge(&view_of([status])).problems,
        [
            "partition 1: under-replicated; only one replica is left, so the loss of its disk would lose all its data",
            "partition 2: under-replicated; one more node failure would interrupt service",
        ]
    );
}

#[test]
fn a_refused_write_is_blamed_on_disks_only_if_a_majority_lacks_space() {
    let healthy = Condition::healthy(Level::OLDEST);
    let low = Condition { disk: DiskState::Low, ..healthy };
    let disks = why_full(&with(Level::OLDEST.number().into(), &[healthy, low, low]));
    assert!(
        disks.starts_with("n2 (127.0.0.2:7400): disk space is low") && !disks.contains("memory"),
        "{disks}"
    );
    let memory = why_full(&with(Level::OLDEST.number().into(), &[healthy, low, healthy]));
    assert!(memory.contains("raise `memory_limit`") && !memory.contains("disk"), "{memory}");
}

#[test]
fn a_refused_request_is_blamed_on_a_restore_only_if_there_is_one() {
    let with_counter = |name: &str| {
        let mut status = status_of(1);
        status.counters.push((name.to_owned(), 1));
        why_not_ready(&view_of([status])).unwrap()
    };
    assert_eq!(with_counter("cluster.restoring"), RESTORING);
    assert!(with_counter("cluster.awaiting_restore").contains("--without-restore"));
    assert_eq!(why_not_ready(&view_of([without(status_of(1), 2)])), None);
}

#[test]
fn disk_and_replica_faults_degrade_health_and_all_but_low_space_block_a_restart() {
    let healthy = Condition::healthy(Level::OLDEST);
    for (condition, said, blocks) in [
        (Condition { disk: DiskState::Low, ..healthy }, "disk space is low", false),
        (Condition { disk: DiskState::Full, ..healthy }, "the disk is full", true),
        (Condition { disk: DiskState::Stalled, ..healthy }, "a disk sync", true),
        (Condition { halted: 1, ..healthy }, "1 replica halted", true),
        (Condition { vacant: 2, ..healthy }, "2 replicas damaged", true),
    ] {
        let view = with(Level::OLDEST.number().into(), &[healthy, condition, healthy]);
        let report = judge(&view);
        assert_eq!((report.health, report.problems.len()), (Health::Degraded, 1));
        assert!(report.problems[0].starts_with(&format!("n2 (127.0.0.2:7400): {said}")), "{report:?}");
        assert_eq!(before_restart(&view, &Plans::default()).len(), usize::from(blocks), "{said}");
    }
}

#[test]
fn a_node_below_the_feature_level_is_named_with_the_remedy() {
    let new = Condition::healthy(Level::LATEST);
    for level in Level::OLDEST.number()..=Level::LATEST.number() {
        for supported in 1..=Level::LATEST.number() {
            let view = with(level.into(), &[new, Condition::healthy(Level::new(supported)), new]);
            for problems in [judge(&view).problems, before_restart(&view, &Plans::default())] {
                assert_eq!(problems.len(), usize::from(supported < level), "{problems:?}");
                assert!(
                    problems.iter().all(|said| said.starts_with("n2 ") && said.contains("Upgrade haystackd"))
                );
            }
        }
    }
}

#[test]
fn a_higher_level_is_offered_only_if_all_nodes_report_support_for_it() {
    let old = Condition::healthy(Level::OLDEST);
    let next = Level::new(Level::OLDEST.number() + 1);
    let new = Condition::healthy(next);
    let [oldest, latest] = [Level::OLDEST, next].map(|level| level.number().into());
    let offers = |view: View| {
        let field = &to_value(&show::json(&view, &judge(&view)))["feature_level"];
        assert_eq!(field["can_raise_to"] == latest, text_of(&view).contains("; all nodes support"));
        !field["can_raise_to"].is_null()
    };
    assert!(offers(with(oldest, &[new, new, new])));
    assert!(!offers(with(latest, &[new, new, new])));
    assert!(!offers(with(oldest, &[new, old, new])));
    assert!(!offers(with(oldest, &[new, new])));
    assert!(!offers(view_of([status_of(1)])));
}

#[test]
fn a_level_below_the_oldest_is_a_problem_once_a_node_has_this_release() {
    let old = Condition::healthy(Level::OLDEST);
    for (level, remedy) in [(3, "run `haystackctl upgrade finalize`"), (8, "the nodes raise it")] {
        assert_eq!(judge(&with(level, &[old, old, old])).health == Health::Ok, level == 8);
        let view = with(level, &[old, Condition::healthy(Level::LATEST), old]);
        for problems in [judge(&view).problems, missing(&view), before_restart(&view, &Plans::default())] {
            assert_matches!(&problems[..], [problem] if problem.contains(remedy), "{problems:?}");
        }
    }
}

#[test]
fn cluster_with_an_unfinished_restore_is_unavailable_and_not_ready() {
    let mut status = status_of(1);
    status.counters.push(("cluster.restoring".to_owned(), 1));
    let view = view_of([status]);
    assert_eq!(judge(&view).health, Health::Unavailable);
    assert_eq!(missing(&view), [RESTORING]);
    assert!(!view.is_ready());
}

#[test]
fn a_restore_is_not_mistaken_for_a_lost_majority() {
    let restoring = |mut status: Status| {
        status.counters.push(("cluster.restoring".to_owned(), 1));
        change(&mut status.groups[1], |report| report.live = 1);
        view_of([status])
    };
    let problems = |status| judge(&restoring(status)).problems;
    assert_eq!(problems(status_of(1)), ["partition 1: being prepared for the restore", RESTORING]);
    assert!(problems(without(without(status_of(1), 2), 3))[0].ends_with("see `haystackctl recover`"));
    let mut status = status_of(1);
    status.groups[1].replicas[1..].iter_mut().for_each(|replica| replica.report = None);
    let mut view = restoring(status);
    about(&mut view, 2).condition = Some(Condition { vacant: 1, ..Condition::healthy(Level::OLDEST) });
    assert!(judge(&view).problems[0].ends_with("see `haystackctl recover`"));
}

#[test]
fn a_small_disk_is_a_warning_whose_remedy_ends_it() {
    let mut view = view_of([status_of(1)]);
    let details = about(&mut view, 2);
    details.memory = Some(MemoryUsage { used: 0, limit: 1 << 30 });
    details.disk_shortfall = DiskShortfall::of(2 << 30, 1 << 30);
    assert_eq!(judge(&view).health, Health::Ok);
    let [warning] = &Vec::from_iter(warnings(&view))[..] else { panic!("{}", text_of(&view)) };
    assert!(warning.starts_with("n2") && warning.ends_with("lower `memory_limit` to 576MiB"), "{warning}");
    assert_eq!([DiskShortfall::of(2 << 30, 576 << 20), DiskShortfall::of(4 << 30, 1 << 30)], [None, None]);
    assert!(!small_disk(DiskShortfall::of(1 << 20, 1 << 30).unwrap(), 1 << 30).contains("lower"));
}
