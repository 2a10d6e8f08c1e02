//! Reads that arrive while a read round is in flight.

use haystack_wire::time::Duration;

use super::leases::read;
use super::splits::{Three, id};
use super::*;

fn with_min_rtt(min_rtt: Duration) -> Three {
    let mut three = Three::with_leases(Duration::ZERO);
    three.copies = true;
    three.pass(Duration::from_secs(3));
    three.groups[0].set_delays(Duration::from_millis(2), min_rtt, Duration::ZERO);
    three
}

/// Delivers the leader's heartbeats to one follower, and its responses to the leader. Returns the leader's outputs.
fn round_trip(three: &mut Three, mut sink: Sink) -> Sink {
    for (from, at) in [(0, 1), (1, 0)] {
        for out in std::mem::take(&mut sink) {
            if let Out::Heartbeat { to, heartbeat, .. } = out
                && to == id(at)
            {
                let _ = three.groups[at].on_heartbeat(three.now, id(from), &heartbeat, &mut sink);
            }
        }
        three.groups[at].flush(three.now, &mut sink);
    }
    sink
}

fn replies(sink: &Sink) -> usize {
    sink.iter().filter(|out| matches!(out, Out::Reply { .. })).count()
}

#[test]
fn concurrent_reads_take_one_round_trip_to_a_distant_majority() {
    let mut three = with_min_rtt(Duration::from_millis(1));
    let [first, second, third] = [(); 3].map(|()| read(&mut three));
    assert_eq!(replies(&round_trip(&mut three, first)), 1, "later rounds need their own responses");
    assert_eq!(replies(&round_trip(&mut three, third)), 2, "a round also confirms earlier rounds");
    assert_eq!(replies(&round_trip(&mut three, second)), 0);
}

#[test]
fn concurrent_reads_share_the_next_round_to_a_near_but_busy_majority() {
    let mut three = with_min_rtt(Duration::from_micros(30));
    let [first, second, third] = [(); 3].map(|()| read(&mut three));
    assert!(second.is_empty() && third.is_empty());
    let next = round_trip(&mut three, first);
    assert_eq!(replies(&next), 1);
    assert_eq!(replies(&round_trip(&mut three, next)), 2);
}
