use std::assert_matches;

use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Purpose;

use super::progress::Tally;
use super::*;
use crate::fixtures::{node, status_of, view_of, without};
use crate::fixtures::{plan, plans, split};

fn left(goal: &Goal, view: &View, plans: &Plans) -> (usize, String) {
    goal.left(view, plans).map_or((0, String::new()), |left| (left.steps, left.what.join("; ")))
}

/// The status of a cluster in which node 3 is drained, at this epoch.
fn draining(epoch: u64) -> haystack_client::Status {
    let mut status = status_of(1);
    status.epoch = Epoch(epoch);
    status.nodes[2].state = Some(NodeState::Draining);
    status
}

#[test]
fn a_drain_is_complete_once_the_node_has_no_replicas_and_is_in_no_plan() {
    let goal = Goal::Empty(node(3), "n3".to_owned());
    let mut status = draining(2);
    assert_eq!(
        left(&goal, &view_of([status.clone()]), &Plans::default()),
        (3, "n3 still has 3 replicas".into())
    );
    status.groups.iter_mut().for_each(|group| group.replicas.truncate(2));
    let view = view_of([status.clone()]);
    let moves = plans([plan(1, 1, &[1, 2, 4], Purpose::Drain)]);
    assert_eq!(left(&goal, &view, &moves), (1, "n3 is involved in 1 open plan".into()));
    assert_eq!(goal.left(&view, &Plans::default()), None);
    status.nodes[2].state = Some(NodeState::Up);
    let told = left(&goal, &view_of([status]), &Plans::default());
    assert_eq!(told, (1, "n3 is not marked as draining yet".into()), "the map predates the request");
}

#[test]
fn the_replication_goal_is_reached_when_every_partition_has_that_many_replicas() {
    let mut status = status_of(1);
    let view = view_of([status.clone()]);
    assert_eq!(
        left(&Goal::Degree(2), &view, &Plans::default()),
        (1, "the replication factor is not 2 yet".into())
    );
    assert_eq!(rest_of(&Goal::Degree(3), &view), None);
    status.degree = 5;
    let told = left(&Goal::Degree(5), &view_of([status]), &Plans::default());
    assert_eq!(told, (4, "2 partitions have more or fewer than 5 replicas".into()));
}

#[test]
fn the_replication_goal_is_not_reached_while_a_plan_of_an_earlier_factor_is_open() {
    let view = view_of([status_of(1)]);
    let shrinking = plans([plan(1, 1, &[1], Purpose::Degree), plan(2, 2, &[2], Purpose::Degree)]);
    let told = left(&Goal::Degree(3), &view, &shrinking);
    assert_eq!(told, (2, "2 open plans would change the number of replicas again".into()));
    let harmless =
        plans([plan(1, 1, &[1, 2, 4], Purpose::Balance), plan(2, 0, &[1, 2, 3, 4], Purpose::Degree)]);
    assert_eq!(Goal::Degree(3).left(&view, &harmless), None);
}

#[test]
fn a_placement_is_not_reached_while_a_group_is_ahead_of_the_map() {
    for goal in [Goal::Degree(3), Goal::Empty(node(9), "n9".to_owned())] {
        let mut status = status_of(1);
        let see = |status| Watch::default().judge(&goal, &view_of([status]), Plans::default());
        assert_eq!(see(status.clone()), Seen::Reached);
        status.groups[1].replicas[0].report.as_mut().unwrap().view.0 += 1;
        let Seen::Left(left, ..) = see(status) else { panic!("{goal:?} is reached") };
        assert_eq!(left.what, ["partition 1: the latest change of replicas is not recorded yet"]);
    }
}

fn rest_of(goal: &Goal, view: &View) -> Option<Left> {
    goal.left(view, &Plans::default())
}

#[test]
fn a_split_is_complete_when_both_halves_have_a_leader() {
    let mut status = status_of(1);
    let slots = status.groups[2].slots;
    let goal = Goal::Split(GroupId(2), slots);
    let view = view_of([status.clone()]);
    assert_eq!(left(&goal, &view, &Plans::default()), (2, "partition 2 is not split yet".into()));
    let mut new = status.groups[2].clone();
    new.group = GroupId(9);
    for (group, (first, last)) in [(&mut status.groups[2], (8192, 12_287)), (&mut new, (12_288, 16_383))] {
        if let Some(slots) = &mut group.slots {
            slots.first.0 = first;
            slots.last.0 = last;
        }
    }
    let mut leaderless = new.clone();
    leaderless.replicas.iter_mut().for_each(|replica| replica.report = None);
    status.groups.push(leaderless);
    let told = left(&goal, &view_of([status.clone()]), &Plans::default());
    assert_eq!(told, (1, "partition 9 has no leader yet".into()));
    status.groups[3] = new;
    assert_eq!(rest_of(&goal, &view_of([status])), None);
}

#[test]
fn the_wait_for_a_split_ends_when_its_plan_is_dropped() {
    let view = view_of([status_of(1)]);
    let goal = Goal::Split(GroupId(2), status_of(1).groups[2].slots);
    let mut watch = Watch::default();
    let mut see = |plans| watch.judge(&goal, &view, plans);
    for _ in 0..10 {
        assert_matches!(see(plans([split()])), Seen::Left(..));
    }
    // The first poll without the plan does not end the wait, because a map that records the split may still arrive.
    assert_matches!(see(Plans::default()), Seen::Left(..));
    let seen: Vec<Seen> = (0..5).map(|_| see(Plans::default())).collect();
    let Some(Seen::Revoked(why)) = seen.last() else { panic!("{seen:?}") };
    assert!(why.contains("`haystackctl split 2`"), "{why}");
}

#[test]
fn a_rebalance_is_incomplete_while_a_node_with_replicas_is_down() {
    let level = |status| left(&Goal::Balanced, &view_of([status]), &Plans::default());
    assert_eq!(level(status_of(1)).0, 0);
    let mut silent = status_of(1);
    silent.nodes[1].up = false;
    for status in [silent.clone(), without(status_of(1), 2), draining(2)] {
        let (steps, told) = level(status);
        assert!(steps == 1 && told.contains("blocks rebalancing"), "{told}");
    }
    silent.groups.iter_mut().for_each(|group| group.replicas.retain(|replica| replica.node != node(2)));
    assert_eq!(level(silent).0, 0, "the down node has no replicas");
}

#[test]
fn restart_is_blocked_by_down_or_joining_nodes_too_few_replicas_or_open_plans() {
    let missing = |status| left(&Goal::Restart, &view_of([status]), &Plans::default()).1;
    assert_eq!(missing(status_of(1)), "");
    let told = missing(without(status_of(1), 3));
    assert!(told.starts_with("the directory, partitions 1, 2: under-replicated; one more"), "{told}");
    assert!(
        told.contains("n3 (127.0.0.3:7400) does not answer") && told.contains("`haystackctl remove n3`"),
        "{told}"
    );
    let mut thin = status_of(1);
    thin.degree = 2;
    for replica in &mut thin.groups[1].replicas {
        replica.report.iter_mut().for_each(|report| report.live = 2);
    }
    thin.groups[1].replicas.pop();
    let told = missing(thin);
    assert!(told.starts_with("partition 1: too few replicas to tolerate a restart"), "{told}");
    let mut fresh = status_of(1);
    fresh.nodes[1].state = None;
    assert_eq!(missing(fresh), "n2 (127.0.0.2:7400) is joining");
    let mut gone = status_of(1);
    let mut old = gone.nodes[2].clone();
    old.node = Some(node(7));
    old.up = false;
    old.state = Some(NodeState::Gone);
    gone.nodes.push(old);
    assert_eq!(missing(gone), "", "a removed node does not block a restart");
    let open = plans([plan(1, 1, &[2, 1, 3], Purpose::Balance)]);
    assert_eq!(left(&Goal::Restart, &view_of([status_of(1)]), &open), (1, "1 plan open".into()));
}

#[test]
fn restart_is_blocked_until_replicas_apply_what_was_decided_at_the_previous_poll() {
    let mut watch = Watch::default();
    let mut see = |decided, applied| {
        let mut status = status_of(1);
        for (replica, index) in status.groups[1].replicas.iter_mut().zip([decided, decided, applied]) {
            let report = replica.report.as_mut().unwrap();
            report.decided = LogIndex(index);
            report.applied = LogIndex(index);
        }
        match watch.judge(&Goal::Restart, &view_of([status]), Plans::default()) {
            Seen::Left(left, ..) => left.what,
            seen => {
                assert_eq!(seen, Seen::Reached);
                Vec::new()
            }
        }
    };
    assert_eq!(see(1000, 10), ["n3 is catching up in 1 group"]);
    assert_eq!(see(2000, 999).len(), 1);
    assert_eq!(see(3000, 1999).len(), 1);
    assert_eq!(see(4000, 3990), [""; 0]);
}

#[test]
fn the_wait_for_plans_continues_while_any_is_open_or_blocked() {
    let calm = |status, plans: &Plans| left(&Goal::NoPlans, &view_of([status]), plans);
    assert_eq!(calm(status_of(1), &Plans::default()).0, 0);
    assert_eq!(calm(draining(2), &Plans::default()), (3, "n3 still has 3 replicas".into()));
    let open = plans([plan(1, 1, &[2, 1, 3], Purpose::Balance)]);
    assert_eq!(calm(status_of(1), &open), (1, "1 plan open".into()));
    let held_up = Plans { held_up: "no node is free".to_owned(), ..Plans::default() };
    assert_eq!(calm(status_of(1), &held_up), (1, "a repair or reconfiguration is blocked".into()));
    let view = view_of([status_of(1)]);
    let missing = Goal::NoPlans.left(&view, &held_up).unwrap().missing(&held_up);
    assert_eq!(missing, ["a repair or reconfiguration is blocked", "no node is free"]);
}

#[test]
fn a_stale_map_neither_completes_nor_cancels_a_wait() {
    let goal = Goal::Empty(node(3), "n3".to_owned());
    let mut watch = Watch::default();
    let mut see = |status| watch.judge(&goal, &view_of([status]), Plans::default());
    assert_matches!(see(draining(5)), Seen::Left(..));
    assert_matches!(see(status_of(1)), Seen::Nothing(_), "epoch 1 predates the request");
    let mut kept = status_of(1);
    kept.epoch = Epoch(6);
    assert_eq!(see(kept), Seen::Revoked("the drain of n3 was cancelled".to_owned()));
}

#[test]
fn the_wait_for_several_drains_covers_all_nodes_and_names_the_cancelled_one() {
    let goal = Goal::All([2, 3].map(|number| Goal::Empty(node(number), format!("n{number}"))).to_vec());
    let mut both = draining(5);
    both.nodes[1].state = Some(NodeState::Draining);
    both.groups[1].replicas.pop();
    let view = view_of([both]);
    let told = left(&goal, &view, &Plans::default());
    assert_eq!(told, (5, "n2 still has 3 replicas; n3 still has 2 replicas".into()));
    let mut watch = Watch::default();
    assert_matches!(watch.judge(&goal, &view, Plans::default()), Seen::Left(..));
    let seen = watch.judge(&goal, &view_of([draining(6)]), Plans::default());
    assert_eq!(seen, Seen::Revoked("the drain of n2 was cancelled".to_owned()));
}

#[test]
fn progress_line_shows_finished_plans_copied_bytes_copy_rate_and_time_left() {
    let start = now();
    let mut tally = Tally::new(start);
    let at = |seconds| start + Duration::from_secs(seconds);
    let left = |steps| Left { steps, what: vec![format!("{steps} to go")] };
    let copied = |id, copied: u64| {
        let mut plan = plan(id, 1, &[4, 2, 3], Purpose::Drain);
        plan.copied = copied << 20;
        plan.total = 100 << 20;
        plan
    };
    let first = plans([copied(1, 50), copied(2, 0)]);
    let (part, line) = tally.update(at(1), &left(4), &first, (50 << 20, 200 << 20));
    assert_eq!((part, &*line), (0.125, "4 to go; 50.0 of 200 MiB copied; 0 of 2 plans finished"));
    let (part, line) = tally.update(at(10), &left(3), &plans([copied(2, 50)]), (50 << 20, 100 << 20));
    assert_eq!(part, 0.375);
    assert_eq!(line, "3 to go; 50.0 of 100 MiB copied, 10.0 MiB/s, about 25 s left; 1 of 2 plans finished");
}

#[test]
fn host_may_restart_only_if_every_group_has_a_majority_elsewhere() {
    let mut status = status_of(1);
    for (row, host) in status.nodes.iter_mut().zip(["a", "a", "b"]) {
        row.host = host.to_owned();
    }
    let view = view_of([status]);
    let check =
        |host: Option<&str>| Goal::RestartHost(host.map(str::to_owned)).left(&view, &Plans::default());
    assert!(check(Some("a")).unwrap().what[0].contains("no majority without host a"));
    assert_eq!(check(None), check(Some("a")));
    assert_eq!(check(Some("b")), None);
    assert_eq!(Goal::Restart.left(&view, &Plans::default()), None);
}

#[test]
fn host_check_counts_all_daemons_at_the_hosts_address() {
    let cases = [("", None), ("", Some("a")), ("", Some("127.0.0.1")), ("b", Some("127.0.0.1"))];
    for (second_label, asked) in cases {
        let mut status = status_of(1);
        status.nodes[1].addr = "127.0.0.1:7401".parse().unwrap();
        status.nodes[0].host = "a".to_owned();
        status.nodes[1].host = second_label.to_owned();
        let goal = Goal::RestartHost(asked.map(str::to_owned));
        assert!(left(&goal, &view_of([status]), &Plans::default()).1.contains("no majority"), "{goal:?}");
    }
}

#[test]
fn wait_for_an_unknown_host_does_not_succeed() {
    let goal = Goal::RestartHost(Some("typo".to_owned()));
    assert!(left(&goal, &view_of([status_of(1)]), &Plans::default()).1.contains("no member is on host"));
}

#[test]
fn plans_are_not_complete_while_a_replica_is_missing() {
    let (steps, what) = left(&Goal::NoPlans, &view_of([without(status_of(1), 3)]), &Plans::default());
    assert!(steps == 1 && what.ends_with("a replica is missing, and no repair has started"), "{what}");
}
