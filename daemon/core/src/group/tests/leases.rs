//! Reads under a leader lease.

use bytes::Bytes;
use haystack_wire::time::Duration;

use super::splits::{Three, id};
use super::*;

/// Three replicas, of which the first leads and has a lease.
fn leased() -> Three {
    let mut three = Three::with_leases(Duration::from_millis(300));
    three.copies = true;
    three.pass(Duration::from_secs(3));
    three
}

/// Submits a GET to the leader without flushing, and returns the outputs.
fn ask(three: &mut Three) -> Sink {
    let body = RequestBody::Get { key: Bytes::from_static(b"foo"), stale: false };
    let request = Request { id: 9, group: GroupId(1), history: HistoryId(0), body };
    let mut sink = Sink::new();
    let handled = three.groups[0].on_request(three.now, ORIGIN, Rights::ALL, &request, &mut sink);
    assert_eq!(handled, Handled::Taken);
    sink
}

/// Submits a GET to the leader, flushes, and returns the outputs.
pub(super) fn read(three: &mut Three) -> Sink {
    let mut sink = ask(three);
    three.groups[0].flush(three.now, &mut sink);
    sink
}

fn is_answered(sink: &Sink) -> bool {
    sink.iter()
        .any(|out| matches!(out, Out::Reply { reply, .. } if matches!(reply.outcome, Outcome::Read { .. })))
}

#[test]
fn leader_with_a_lease_serves_reads_without_contacting_followers() {
    let mut three = leased();
    let stats = |three: &Three| *three.groups[0].election().expect("a replica that votes").stats();
    let before = stats(&three);
    for _ in 0..1_000 {
        let sink = read(&mut three);
        assert!(is_answered(&sink) && sink.len() == 1, "{sink:?}");
    }
    let after = stats(&three);
    assert_eq!(after.reads_leased - before.reads_leased, 1_000);
    assert_eq!((after.reads_confirmed, after.rounds), (before.reads_confirmed, before.rounds));
    // Let the lease expire.
    three.now += Duration::from_millis(300);
    let sink = read(&mut three);
    assert!(!is_answered(&sink) && sink.len() == 2, "one query per follower: {sink:?}");
}

#[test]
fn timeout_with_a_stale_timestamp_serves_no_lease_read() {
    let mut three = leased();
    // Simulate a process that reads its clock, stalls for a second, receives a GET, and then runs its timers with the
    // time from before the stall.
    let before = three.now;
    let now = three.now + Duration::from_secs(1);
    let mut sink = ask(&mut three);
    let leader = &mut three.groups[0];
    leader.handle_timeout(before, &mut sink);
    leader.flush(now, &mut sink);
    assert!(!is_answered(&sink), "the lease expired during the stall");
}

#[test]
fn leader_regains_its_lease_after_a_failed_leader_transfer() {
    let mut three = leased();
    let now = three.now;
    // Discard the outputs, so that the transfer request never reaches the target.
    assert!(three.groups[0].hand_over_to(now, id(1), &mut Sink::new()));
    three.pass(Duration::from_secs(1));
    assert!(is_answered(&read(&mut three)));
}

#[test]
fn leader_transfer_suspends_lease_reads() {
    let mut three = leased();
    let now = three.now;
    assert!(three.groups[0].hand_over_to(now, id(1), &mut Sink::new()));
    assert!(!is_answered(&read(&mut three)));
}
