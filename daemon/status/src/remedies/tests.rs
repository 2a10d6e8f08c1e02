//! Each test shows one irreversible step: absent while the cluster helps itself, and advised once it does not.

use haystack_wire::level::Level;
use haystack_wire::message::admin::Status;
use haystack_wire::message::maintenance::Condition;
use haystack_wire::message::plan::Plans;
use haystack_wire::message::shared::AUTO_FINALIZE;

use super::*;
use crate::before_restart;
use crate::fixtures::{about, durable, node, silence, status_of, view_of, without};
use crate::tests::text_of;

/// Whether `status` and `rolling-check` advise this command.
fn advise(view: &View, command: &str) -> [bool; 2] {
    let texts = [text_of(view), before_restart(view, &Plans::default()).concat()];
    texts.map(|text| text.contains(&format!("`haystackctl {command}")))
}

/// Adds a running member without replicas.
fn with_spare(mut status: Status, name: &str) -> Status {
    let addr = ([127, 0, 0, 4], 7400).into();
    status.nodes.push(NodeStatus {
        node: Some(node(4)),
        name: name.to_owned(),
        addr,
        ..status.nodes[0].clone()
    });
    status
}

fn paused(mut status: Status) -> Status {
    status.counters.push(("cluster.repairs_paused".to_owned(), 1));
    status
}

#[test]
fn remove_is_advised_only_if_no_repair_will_follow() {
    let failed = without(status_of(1), 3);
    let repairable = with_spare(failed.clone(), "n4");
    assert_eq!(advise(&view_of([repairable.clone()]), "remove"), [false; 2]);

    let mut repaired = with_spare(status_of(1), "n4");
    repaired.nodes[3].up = false;
    repaired.nodes[3].state = Some(NodeState::Down);
    for status in [failed, paused(repairable), repaired] {
        assert_eq!(advise(&view_of([status]), "remove"), [true; 2]);
    }
}

#[test]
fn removing_the_old_identity_of_a_wiped_node_is_advised_only_while_repairs_are_paused() {
    let wiped = with_spare(without(status_of(1), 3), "n3");
    assert_eq!(advise(&view_of([wiped.clone()]), "remove"), [false; 2]);
    assert_eq!(advise(&view_of([paused(wiped)]), "remove"), [false, true]);
}

#[test]
fn recover_is_advised_only_if_a_majority_may_be_lost() {
    let mut slow = status_of(1);
    for number in [2, 3] {
        slow.nodes[usize::from(number) - 1].reported = false;
        slow.groups.iter_mut().for_each(|group| silence(group, number));
    }
    assert_eq!(advise(&view_of([slow.clone()]), "recover"), [false; 2]);
    assert_eq!(advise(&view_of([durable(slow.clone(), &[1, 2, 3])]), "recover"), [false; 2]);

    let mut emptied = slow;
    emptied.nodes.iter_mut().for_each(|row| row.reported = true);
    for status in [emptied, without(without(status_of(1), 2), 3)] {
        assert_eq!(advise(&view_of([status]), "recover"), [true; 2]);
    }
}

#[test]
fn finalize_is_advised_only_if_the_level_does_not_rise_by_itself() {
    let oldest = Level::OLDEST.number();
    for (level, is_automatic, is_advised) in [
        (oldest, true, false),
        (oldest, false, true),
        (oldest - 1, true, false),
        (oldest - 1, false, false),
        (3, true, true),
    ] {
        let mut status = status_of(1);
        status.counters.push(("cluster.feature_level".to_owned(), level.into()));
        let mut view = view_of([status]);
        for number in 1..=3 {
            about(&mut view, number).condition = Some(Condition::healthy(Level::new(oldest + 1)));
        }
        view.details.get_mut(&node(1)).unwrap().settings =
            Some(vec![(AUTO_FINALIZE.to_owned(), is_automatic.into())]);
        assert_eq!(advise(&view, "upgrade finalize")[0], is_advised, "{}", text_of(&view));
    }
}
