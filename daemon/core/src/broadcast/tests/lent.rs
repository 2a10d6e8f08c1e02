//! Promises that are lent.

use std::time::Duration;

use haystack_wire::message::broadcast::BroadcastMessage as Message;

use super::super::Role;
use super::harness::{ballot, id};
use super::solo::{Solo, prepare, promise};

const LENGTH: Duration = Duration::from_millis(300);
const MOMENT: Duration = Duration::from_millis(1);

/// A follower of node 1 that has just lent its promise.
fn lender() -> Solo {
    let mut solo = Solo::follower(3, &[10, 11]);
    solo.core.lend(id(1), LENGTH);
    // It stands still between reading the clock and saying so.
    solo.now += LENGTH;
    assert!(solo.say().is_empty());
    solo
}

#[test]
fn a_lent_promise_stands_until_it_is_over_and_then_the_highest_that_asked_is_answered() {
    let mut solo = lender();
    assert!(solo.hear(2, prepare(ballot(5, 2))).is_empty());
    assert!(solo.hear(0, prepare(ballot(4, 0))).is_empty());
    assert!(solo.wait(LENGTH - MOMENT).is_empty());
    assert_eq!(solo.core.promised(), ballot(1, 1));
    assert_eq!(solo.wait(MOMENT), [(vec![2], promise(ballot(5, 2), ballot(1, 1), 2, 0))]);
    assert!(solo.core.poll_timeout().is_none());
}

#[test]
fn who_has_lent_its_promise_does_not_take_over() {
    let mut solo = lender();
    assert!(solo.lead(5).is_empty());
    assert_eq!(solo.core.role(), Role::Follower { leader: ballot(1, 1) });
    solo.wait(LENGTH);
    assert!(matches!(&solo.lead(5)[..], [(_, Message::Prepare { .. })]));
}

#[test]
fn the_leader_itself_may_go_on_to_another_ballot() {
    let mut solo = lender();
    assert_eq!(solo.hear(1, prepare(ballot(5, 1))).len(), 1);
    assert!(solo.hear(2, prepare(ballot(6, 2))).is_empty(), "it is still lent");
}

#[test]
fn what_is_given_back_is_free_at_once_and_only_in_that_ballot() {
    let mut solo = lender();
    assert!(solo.hear(2, prepare(ballot(5, 2))).is_empty());
    solo.core.give_back(solo.now, ballot(0, 1));
    assert!(solo.say().is_empty(), "late word of an earlier ballot");
    solo.core.give_back(solo.now, ballot(1, 1));
    assert_eq!(solo.say().len(), 1);
    assert_eq!(solo.core.promised(), ballot(5, 2));
}
