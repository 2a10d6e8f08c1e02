use haystack_client_core::{Error, Wait};
use haystack_wire::ids::{ClusterId, GroupId, LogIndex};
use haystack_wire::message::admin::{GroupStatus, NodeStatus, ReplicaReport, ReplicaStatus, Status};
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::message::membership::MemberState;
use haystack_wire::message::plan::{Plans, Purpose};

use super::facts::Deficit;
use super::fixtures::*;
use super::health::{Report, judge, missing};
use super::*;

pub(crate) fn change(group: &mut GroupStatus, change: impl Fn(&mut ReplicaReport)) {
    group.replicas.iter_mut().filter_map(|replica| replica.report.as_mut()).for_each(change);
}

fn judged(answers: impl IntoIterator<Item = Status>) -> Report {
    judge(&view_of(answers))
}

pub(super) fn text_of(view: &View) -> String {
    show::text(view, &judge(view), false)
}

pub(super) fn verbose_text_of(view: &View) -> String {
    show::text(view, &judge(view), true)
}

#[test]
fn one_status_shows_a_healthy_cluster_as_ok_and_ready() {
    let view = view_of([status_of(2)]);
    assert_eq!(judge(&view), Report { health: Health::Ok, problems: Vec::new() });
    assert_eq!(missing(&view), [""; 0]);
    assert!(view.is_ready());
}

#[test]
fn cluster_with_a_dead_node_or_a_lost_replica_is_degraded() {
    let mut status = status_of(1);
    status.nodes[2].up = false;
    let report = judged([status]);
    assert_eq!(report.health, Health::Degraded);
    assert_eq!(report.problems, ["n3 (127.0.0.3:7400) does not answer"]);
    let mut status = status_of(1);
    status.groups.iter_mut().for_each(|group| silence(group, 3));
    let report = judged([status]);
    assert_eq!(report.health, Health::Degraded);
    assert!(report.problems[0].starts_with("the directory, partitions 1, 2: under-replicated; one more"));
}

#[test]
fn problem_lists_partitions_in_id_order_not_slot_order() {
    let mut status = status_of(1);
    status.groups[1].group = GroupId(9);
    status.groups.iter_mut().for_each(leave_headless);
    assert_eq!(missing(&view_of([status])), ["the directory, partitions 2, 9: no leader"]);
}

#[test]
fn groups_under_repair_are_reported_separately() {
    let mut view = view_of([without(status_of(1), 3)]);
    view.plans =
        Some(plans([plan(1, 2, &[1, 2, 4], Purpose::Repair), plan(2, 1, &[2, 1, 3], Purpose::Balance)]));
    let report = judge(&view);
    assert_eq!(report.health, Health::Degraded);
    let last = "one more node failure would lose data";
    assert_eq!(report.problems[0], format!("the directory, partition 1: under-replicated; {last}"));
    assert_eq!(report.problems[1], format!("partition 2: under-replicated, being repaired; {last}"));
}

#[test]
fn joining_and_draining_nodes_are_listed_with_the_plans() {
    let mut status = status_of(1);
    status.nodes[1].state = Some(NodeState::Joining);
    status.nodes[2].state = Some(NodeState::Draining);
    let mut view = view_of([status]);
    let text = text_of(&view);
    assert!(text.contains(
        "\nn2 (127.0.0.2:7400) is joining\nn3 (127.0.0.3:7400) is being drained: 3 replicas left\n"
    ));
    assert!(!text.contains("plan"), "{text}");
    view.groups.iter_mut().for_each(|group| group.replicas.truncate(2));
    view.plans =
        Some(Plans { held_up: "n2 is full".to_owned(), ..plans([plan(1, 1, &[1, 2, 4], Purpose::Drain)]) });
    let text = text_of(&view);
    let told = "\nn3 (127.0.0.3:7400) is drained: it has no replicas\n1 plan open, 0 of 50 B copied\nblocked: n2 is full\n";
    assert!(text.contains(told), "{text}");
}

#[test]
fn a_replica_cut_off_from_its_leader_counts_as_lost_although_it_reports() {
    let mut status = status_of(1);
    change(&mut status.groups[1], |report| report.live = 2);
    let view = view_of([status]);
    let report = judge(&view);
    assert_eq!(report.health, Health::Degraded);
    assert!(report.problems[0].starts_with("partition 1: under-replicated; one more"), "{report:?}");
    assert!(Deficit::of(&view.groups, 3) == Deficit::default(), "the replica still exists");
}

#[test]
fn a_group_of_five_tolerates_another_failure_after_losing_one_replica() {
    let mut status = status_of(1);
    status.degree = 5;
    for group in &mut status.groups {
        let number = group.group.0;
        let more =
            (4..=5).map(|replica| ReplicaStatus { node: node(replica), report: Some(report(number, 1)) });
        group.replicas.extend(more);
        change(group, |report| report.live = 5);
        silence(group, 4);
    }
    let report = judged([status]);
    assert_eq!(report.problems, ["the directory, partitions 1, 2: under-replicated"]);
}

#[test]
fn cluster_is_not_ready_until_a_restarted_initial_member_has_its_replicas_back() {
    let mut status = without(status_of(1), 3);
    status.nodes.push(NodeStatus { node: Some(node(4)), ..status_of(1).nodes[2].clone() });
    assert_eq!(missing(&view_of([status])), ["the directory, partitions 1, 2: under-replicated"]);
}

#[test]
fn a_standby_that_needs_the_name_of_a_stopped_node_gets_it_without_a_removal() {
    let mut status = status_of(1);
    let node = Some(haystack_wire::ids::NodeId::new([9; 16], true));
    let addr = "127.0.0.9:7400".parse().unwrap();
    let state = Some(NodeState::Suspect);
    status.nodes.push(NodeStatus {
        node,
        addr,
        state,
        up: false,
        reported: false,
        ..status.nodes[2].clone()
    });
    status.nodes[2].standing = Some(Standing::Standby);
    let problems = judged([status]).problems;
    let said = problems.concat();
    assert!(said.contains("at 127.0.0.9:7400 has its name") && !said.contains("remove"), "{said}");
}

#[test]
fn cluster_with_an_initial_member_on_standby_is_degraded_and_not_ready() {
    let mut status = status_of(1);
    status.nodes[2].standing = Some(Standing::Standby);
    let view = view_of([status]);
    assert_eq!(judge(&view).health, Health::Degraded);
    assert_eq!(missing(&view), ["n3 (127.0.0.3:7400) is standby and serves no requests"]);
}

#[test]
fn cluster_is_unavailable_if_a_partition_lacks_a_leader_or_a_majority() {
    let mut status = status_of(1);
    leave_headless(&mut status.groups[1]);
    let view = view_of([status]);
    assert_eq!(judge(&view).problems, ["partition 1: no leader; unavailable"]);
    assert_eq!(judge(&view).health, Health::Unavailable);
    assert_eq!(missing(&view), ["partition 1: no leader"]);
    let mut status = status_of(1);
    change(&mut status.groups[2], |report| report.live = 1);
    let report = judged([status]);
    assert_eq!(
        report.problems,
        ["partition 2: no majority of replicas; unavailable until enough of them answer"]
    );
    assert_eq!(report.health, Health::Unavailable);
}

#[test]
fn leaderless_directory_shows_the_cluster_as_unavailable_and_the_coordinator_as_silent() {
    let mut status = status_of(2);
    status.coordinator = Some(ballot(1, 1));
    let view = view_of([without(status, 1)]);
    let report = judge(&view);
    assert_eq!(report.health, Health::Unavailable);
    assert_eq!(report.problems[0], "the directory, partition 1: no leader; unavailable");
    let coordinator = view.coordinator().unwrap();
    assert_eq!((coordinator.ballot, coordinator.answers), (ballot(1, 1), false));
    let text = text_of(&view);
    assert!(text.contains(", coordinator n1 (does not answer), NOT ready, as seen by n2\n"), "{text}");
    assert!(words(&text).contains(&vec!["directory", "NONE", "2/3", "0", "-", "-"]), "{text}");
    assert!(!words(&text).iter().any(|line| line.first() == Some(&"2") && line.contains(&"3/3")), "{text}");
}

#[test]
fn the_coordinator_with_the_highest_known_ballot_is_shown() {
    let mut status = status_of(1);
    status.coordinator = Some(ballot(3, 2));
    let coordinator = view_of([status]).coordinator().unwrap();
    assert_eq!((coordinator.ballot, coordinator.answers), (ballot(3, 2), false), "leader is unreachable");
    let mut status = status_of(1);
    status.coordinator = None;
    let coordinator = view_of([status]).coordinator().unwrap();
    assert_eq!((coordinator.ballot, coordinator.answers), (ballot(1, 1), true), "leader reports itself");
    assert_eq!(view_of([founding()]).coordinator(), None);
}

#[test]
fn a_bootstrapping_cluster_is_unavailable_and_names_the_missing_nodes() {
    let view = view_of([founding()]);
    let report = judge(&view);
    assert_eq!(report.health, Health::Unavailable);
    assert_eq!(
        report.problems,
        ["the cluster is not bootstrapped yet", "no daemon was seen at 127.0.0.3:7400"]
    );
    let why = "the cluster is not bootstrapped yet: founding: waiting for 127.0.0.3:7400";
    assert_eq!(missing(&view), [why]);
    let text = text_of(&view);
    assert!(text.contains("\ncluster not bootstrapped, coordinator none, NOT ready, as seen by n1\n"));
    assert!(text.contains("\nn1: founding: waiting for 127.0.0.3:7400\n"), "{text}");
    let lines = words(&text);
    assert!(lines.contains(&vec!["?", "127.0.0.3:7400", "?", "NO", "0", "0", "-", "-"]), "{text}");
    assert!(lines.contains(&vec![
        "n2",
        "127.0.0.2:7400",
        "founding",
        "yes",
        "0",
        "0",
        "0.25",
        "ms",
        "0.10",
        "%"
    ]));
    assert!(
        text.ends_with("\nunavailable: 2 of 3 nodes up, 0 of 0 partitions have a leader, 0 keys"),
        "{text}"
    );
}

#[test]
fn initial_members_are_matched_by_address_or_counted_if_given_by_host_name() {
    let joined = |founders: &[&str]| {
        let mut status = status_of(1);
        status.nodes[2].up = false;
        status.founders = founders.iter().map(|founder| (*founder).to_owned()).collect();
        missing(&view_of([status]))
    };
    let dead = ["n3 (127.0.0.3:7400) does not answer"];
    assert_eq!(joined(&["127.0.0.1:7400", "127.0.0.2", "127.0.0.3"]), dead);
    assert_eq!(joined(&["127.0.0.1:7400", "127.0.0.2:7400"]), [""; 0], "only initial members are required");
    assert_eq!(joined(&["one", "two:7400", "three"]), dead);
    assert_eq!(joined(&["one", "two:7400"]), [""; 0]);
}

#[test]
fn a_removed_initial_member_is_missed_only_while_a_replica_is() {
    for founders in [&["127.0.0.7", "127.0.0.8", "127.0.0.9"][..], &["one", "two", "three", "four"]] {
        let mut status = status_of(1);
        status.founders = founders.iter().map(|founder| (*founder).to_owned()).collect();
        assert_eq!(missing(&view_of([status.clone()])), [""; 0]);
        status.degree = 4;
        assert!(missing(&view_of([status])).concat().contains("member"));
    }
}

#[test]
fn view_prefers_the_status_from_the_majority_over_that_of_an_isolated_node() {
    let mut cut = status_of(3);
    cut.nodes[0].up = false;
    cut.nodes[1].up = false;
    for group in &mut cut.groups {
        silence(group, 1);
        silence(group, 2);
        leave_headless(group);
        change(group, |report| {
            report.decided = LogIndex(4);
            report.applied = LogIndex(4);
        });
    }
    let mut whole = status_of(1);
    whole.nodes[2].up = false;
    whole.groups.iter_mut().for_each(|group| silence(group, 3));
    for answers in [[cut.clone(), whole.clone()], [whole, cut]] {
        let view = view_of(answers);
        let report = judge(&view);
        assert_eq!(report.health, Health::Degraded);
        assert!(
            report
                .problems
                .iter()
                .any(|problem| problem.contains("is unreachable from n1, but reachable from this client"))
        );
        for group in &view.groups {
            let facts = view.facts(group);
            assert_eq!(facts.best.unwrap().decided, LogIndex(10));
            assert_eq!((facts.lag, facts.missing()), (6, 0), "the isolated replica lags but is not missing");
        }
    }
}

#[test]
fn view_prefers_a_members_status_and_has_no_cluster_if_only_standbys_answer() {
    assert_eq!(judged([standby(3), status_of(1)]).health, Health::Degraded);
    let view = view_of([standby(1), standby(2), standby(3)]);
    let report = judge(&view);
    assert_eq!(report.health, Health::Unavailable);
    assert_eq!(report.problems[0], "no member of the cluster answers");
    assert!(view.nodes.iter().all(|node| node.up), "those that answer are up");
    assert!(text_of(&view).contains("\nn1, n2, n3: standby: no vote\n"));
}

#[test]
fn a_daemon_of_another_cluster_is_reported() {
    let mut other = status_of(3);
    other.cluster = Some(ClusterId([8; 16]));
    change(&mut other.groups[1], |report| report.decided = LogIndex(99));
    let view = view_of([status_of(1), status_of(2), other]);
    assert_eq!(judge(&view).problems, ["n3 at n3:7400 belongs to another cluster (08080808)"]);
    let best = view.facts(&view.groups[1]).best.unwrap();
    assert_eq!(best.decided, LogIndex(10), "the other cluster's reports are ignored");
}

#[test]
fn view_uses_the_newest_replica_reports_from_all_statuses() {
    let mut behind = status_of(1);
    change(&mut behind.groups[2], |report| {
        report.keys = 1;
        report.decided = LogIndex(3);
        report.applied = LogIndex(3);
    });
    let mut newer = status_of(2);
    change(&mut newer.groups[1], |report| report.leader = Some(ballot(2, 3)));
    let view = view_of([behind, newer]);
    assert_eq!(view.facts(&view.groups[2]).best.unwrap().keys, 5);
    assert_eq!(view.groups[1].leader.map(|ballot| ballot.node), Some(node(3)));
}

#[test]
fn building_a_view_fails_with_the_survey_error_if_no_daemon_answered() {
    let error = Error::Timeout(Wait::Daemon);
    let survey = Survey { silent: vec![("a".to_owned(), error.clone())], ..Survey::default() };
    assert_eq!(View::of(survey).err(), Some(error));
}

#[test]
fn the_deficit_counts_missing_replicas_exactly() {
    let groups = |status: Status| Deficit::of(&status.groups, status.degree);
    assert_eq!(groups(status_of(1)), Deficit::default());
    let one = groups(without(status_of(1), 3));
    assert_eq!((one.replicas, one.partitions, one.directory), (2, 2, 1));
    assert_eq!((one.leaderless.len(), one.without_majority.len()), (0, 0));
    let two = groups(without(without(status_of(2), 3), 1));
    assert_eq!((two.replicas, two.partitions, two.directory), (4, 2, 2));
    assert_eq!(two.leaderless, [0, 1], "partition 2 still has a leader");
    assert_eq!(two.without_majority, [0, 1, 2]);
    let mut wanting = status_of(1);
    wanting.degree = 5;
    let wanting = groups(wanting);
    assert_eq!((wanting.replicas, wanting.partitions, wanting.directory), (4, 2, 0), "too few nodes for it");
}

#[test]
fn health_depends_on_a_nodes_directory_state_and_its_reachability() {
    let told = |change: fn(&mut NodeStatus)| {
        let mut status = status_of(1);
        change(&mut status.nodes[2]);
        judged([status]).problems
    };
    let n3 = "n3 (127.0.0.3:7400)";
    assert_eq!(
        told(|row| row.state = Some(NodeState::Suspect)),
        [format!("{n3} is reachable from n1, but not from the coordinator")]
    );
    assert_eq!(
        told(|row| {
            row.state = Some(NodeState::Gone);
            row.up = false;
        }),
        [format!("{n3} is permanently gone: a daemon started there joins as a spare")]
    );
    assert_eq!(
        told(|row| {
            row.state = None;
            row.standing = None;
        }),
        [format!("{n3} has not reported its state")]
    );
    let forgotten = |row: &mut NodeStatus| {
        row.state = None;
        row.standing = None;
        row.up = false;
        row.member = Some(MemberState::Dead);
    };
    assert_eq!(told(forgotten), [""; 0], "a process that was replaced");
    assert_eq!(told(|row| row.state = Some(NodeState::Draining)), [""; 0]);
    assert_eq!(told(|row| row.state = Some(NodeState::Joining)), [""; 0]);
}

#[test]
fn a_joining_daemon_is_not_reported_as_waiting_for_bootstrap() {
    let mut status = founding();
    status.founders.clear();
    let report = judged([status]);
    assert_eq!(report.problems[0], "this daemon has not joined a cluster yet");
}

#[test]
fn a_problem_that_needs_an_operator_makes_the_cluster_degraded() {
    let mut status = status_of(1);
    status.waits_for = "two daemons are called `n1`".to_owned();
    let report = judged([status]);
    assert_eq!(report.health, Health::Degraded);
    assert_eq!(report.problems, ["n1 reports: two daemons are called `n1`"]);
}

#[test]
fn a_status_without_replica_reports_asks_for_a_retry_instead_of_listing_group_problems() {
    let mut status = status_of(1);
    status.nodes.iter_mut().for_each(|row| row.reported = false);
    for group in &mut status.groups {
        (1..=3).for_each(|dead| silence(group, dead));
    }
    let report = judged([status]);
    assert_eq!(report.health, Health::Unavailable);
    assert_eq!(report.problems, ["n1 did not collect replica status in time: try again"]);
}
