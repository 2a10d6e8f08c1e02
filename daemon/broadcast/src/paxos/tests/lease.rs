//! The follower's side of read leases.

use std::assert_matches;
use std::time::Duration;

use haystack_wire::message::broadcast::BroadcastMessage as Message;

use super::super::Role;
use super::harness::{ballot, id};
use super::solo::{Solo, prepare, promise};

const LENGTH: Duration = Duration::from_millis(300);
const MOMENT: Duration = Duration::from_millis(1);

/// A follower that has just granted node 1 a lease.
fn lease_grantor() -> Solo {
    let mut solo = Solo::follower(3, &[10, 11]);
    solo.core.grant_lease(id(1), LENGTH);
    // The process stalls between reading the clock and sending the grant.
    solo.now += LENGTH;
    assert!(solo.say().is_empty());
    solo
}

#[test]
fn follower_defers_prepares_during_lease_and_promises_highest_ballot_at_expiry() {
    let mut solo = lease_grantor();
    assert!(solo.hear(2, prepare(ballot(5, 2))).is_empty());
    assert!(solo.hear(0, prepare(ballot(4, 0))).is_empty());
    assert!(solo.wait(LENGTH - MOMENT).is_empty());
    assert_eq!(solo.core.promised(), ballot(1, 1));
    assert_eq!(solo.wait(MOMENT), [(vec![2], promise(ballot(5, 2), ballot(1, 1), 2, 0))]);
    assert!(solo.core.poll_timeout().is_none());
}

#[test]
fn replica_does_not_campaign_during_granted_lease() {
    let mut solo = lease_grantor();
    assert!(solo.lead(5).is_empty());
    assert_eq!(solo.core.role(), Role::Follower { leader: ballot(1, 1) });
    solo.wait(LENGTH);
    assert_matches!(&solo.lead(5)[..], [(_, Message::Prepare { .. })]);
}

#[test]
fn lease_holder_may_raise_its_ballot() {
    let mut solo = lease_grantor();
    assert_eq!(solo.hear(1, prepare(ballot(5, 1))).len(), 1);
    assert!(solo.hear(2, prepare(ballot(6, 2))).is_empty(), "the lease is still active");
}

#[test]
fn release_ends_lease_only_for_matching_ballot() {
    let mut solo = lease_grantor();
    assert!(solo.hear(2, prepare(ballot(5, 2))).is_empty());
    solo.core.release_lease(solo.now, ballot(0, 1));
    assert!(solo.say().is_empty(), "a release for an earlier ballot is ignored");
    solo.core.release_lease(solo.now, ballot(1, 1));
    assert_eq!(solo.say().len(), 1);
    assert_eq!(solo.core.promised(), ballot(5, 2));
}
