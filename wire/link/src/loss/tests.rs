use super::*;
use crate::frame::Class;

const MS: Duration = Duration::from_millis(1);

fn at(ms: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(ms)
}

fn run(first: u64) -> Run {
    Run::Whole { class: Class::Client, first, count: 1 }
}

/// Records `count` packets of 1000 bytes, sent one millisecond apart. Packet `n` carries `run(n)`.
fn sent(count: u64) -> Sent {
    let mut sent = Sent::new(at(0));
    for number in 0..count {
        assert_eq!(sent.next(), number);
        let packet = Outgoing { bytes: 1000, eliciting: true, acknowledges: number };
        sent.push(at(number), packet, &[run(number)]);
    }
    sent
}

fn rtt(ms: u32) -> Rtt {
    let mut rtt = Rtt::default();
    rtt.sample(MS * ms, Duration::ZERO);
    rtt
}

/// Acknowledges the ranges, each given by its first and last packet.
fn ack(sent: &mut Sent, now: Instant, ranges: &[(u64, u64)]) -> (Acked, Vec<Run>) {
    let mut arrived = Vec::new();
    let largest = ranges[0].1;
    let ranges = ranges.iter().map(|&(first, last)| first..=last);
    let acked = sent.on_ack(now, largest, ranges, |run| arrived.push(*run)).unwrap();
    (acked, arrived)
}

fn lost(sent: &mut Sent, now: Instant, rtt: &Rtt) -> Vec<Run> {
    let mut missing = Vec::new();
    let lost = sent.detect_loss(now, rtt, |run| missing.push(*run));
    assert_eq!(lost.packets as usize, missing.len());
    missing
}

#[test]
fn acknowledged_data_is_reported_once() {
    let mut sent = sent(10);
    assert_eq!(sent.in_flight(), 10_000);
    let (acked, arrived) = ack(&mut sent, at(20), &[(5, 6), (1, 2)]);
    assert_eq!(arrived, [run(5), run(6), run(1), run(2)]);
    assert_eq!((acked.bytes, acked.rtt), (4000, Some((14 * MS, true))));
    assert_eq!(acked.acknowledged_below, 6);
    let (acked, arrived) = ack(&mut sent, at(21), &[(5, 7), (0, 2)]);
    assert_eq!((arrived, acked.bytes), (vec![run(7), run(0)], 2000));
    let (acked, arrived) = ack(&mut sent, at(22), &[(5, 7)]);
    assert_eq!((arrived.len(), acked.bytes, acked.rtt), (0, 0, None));
    assert_eq!(sent.in_flight(), 4000);
}

#[test]
fn ack_of_unsent_packet_is_rejected() {
    let mut sent = sent(3);
    assert_eq!(sent.on_ack(at(9), 3, core::iter::once(3..=3), |_| ()).err(), Some(NeverSent));
    assert_eq!(sent.in_flight(), 3000);
}

#[test]
fn loss_is_detected_by_packet_or_time_threshold() {
    let mut sent = sent(10);
    let rtt = rtt(40);
    ack(&mut sent, at(45), &[(4, 4)]);
    assert_eq!(lost(&mut sent, at(45), &rtt), [run(0), run(1)], "three or more behind, or 45 ms old");
    assert_eq!(sent.loss_at(), Some(at(2 + 45)));
    assert_eq!(lost(&mut sent, at(46), &rtt), []);
    assert_eq!(lost(&mut sent, at(47), &rtt), [run(2)]);
    assert_eq!(lost(&mut sent, at(60), &rtt), [run(3)]);
    assert_eq!(sent.loss_at(), None, "no loss timer above the largest acknowledged packet");
    assert_eq!(sent.in_flight(), 5000);
}

#[test]
fn spurious_loss_raises_the_reordering_threshold() {
    let mut sent = sent(40);
    let rtt = rtt(100);
    ack(&mut sent, at(50), &[(8, 8)]);
    assert_eq!(lost(&mut sent, at(50), &rtt).len(), 6);
    sent.begin_recovery(6);
    let (acked, arrived) = ack(&mut sent, at(52), &[(0, 8)]);
    assert_eq!((acked.spurious, arrived.len()), (6, 8), "8 packets arrived, 6 of them declared lost");
    assert!(sent.all_spurious(acked.spurious));
    assert!(!sent.all_spurious(acked.spurious), "once");
    ack(&mut sent, at(54), &[(15, 15)]);
    assert_eq!(lost(&mut sent, at(54), &rtt), [], "within the raised reordering threshold");
}

#[test]
fn probe_timeouts_resend_oldest_packets_and_the_third_resends_all() {
    let mut sent = sent(10);
    let rtt = rtt(10);
    let first = sent.probe_at(&rtt).unwrap();
    assert_eq!(first, at(9) + 10 * MS + 20 * MS + 9 * MS, "srtt + 4 rttvar + delay after the last");
    for (round, expected) in [vec![0, 1], vec![2, 3], (4..10).collect()].into_iter().enumerate() {
        let mut missing = Vec::new();
        sent.on_probe_timeout(false, |run| missing.push(*run));
        assert_eq!(missing, expected.into_iter().map(run).collect::<Vec<_>>(), "round {round}");
    }
    assert!(sent.is_blackout() && !sent.awaits());
    assert_eq!((sent.in_flight(), sent.probe_at(&rtt)), (0, None));
    for _ in 0..100 {
        sent.on_probe_timeout(false, |_| ());
        assert!(sent.backed_off(&rtt) <= Duration::from_secs(1));
    }
    let (acked, _) = ack(&mut sent, at(5000), &[(3, 3)]);
    assert_eq!(acked.spurious, 1);
    assert!(!sent.is_blackout());
    assert_eq!(sent.threshold, THRESHOLD_INITIAL, "silence is not reordering");
}

#[test]
fn probe_backoff_starts_after_six_timeouts_on_a_lossy_path_with_little_in_flight() {
    let mut bulk = sent(100);
    let mut sent = sent(1);
    let rtt = rtt(10);
    (0..3).for_each(|_| _ = bulk.on_probe_timeout(true, |_| ()));
    assert!(bulk.is_blackout());
    let factors = [(); 9].map(|()| {
        assert!(!sent.is_blackout());
        sent.on_probe_timeout(true, |_| ());
        sent.backed_off(&rtt).as_nanos() / rtt.probe_timeout().as_nanos()
    });
    assert_eq!(factors, [1, 1, 1, 1, 1, 1, 2, 4, 8]);
    assert!(sent.is_blackout());
}

#[test]
fn non_ack_eliciting_packets_are_not_in_flight_and_do_not_accumulate() {
    let mut sent = Sent::new(at(0));
    for number in 0..100_000 {
        let packet = Outgoing { bytes: 50, eliciting: false, acknowledges: 0 };
        sent.push(at(number * 100), packet, &[]);
    }
    assert!(!sent.awaits() && sent.in_flight() == 0);
    assert!(sent.packets.len() <= 2 * SETTLED_OLD_MAX, "{}", sent.packets.len());
}

#[test]
fn delivery_rate_is_measured_from_the_first_packet() {
    let mut sent = sent(1);
    sent.set_app_limited();
    let packet = Outgoing { bytes: 1000, eliciting: true, acknowledges: 0 };
    sent.push(at(1), packet, &[]);
    let (acked, _) = ack(&mut sent, at(10), &[(0, 0)]);
    assert!(!acked.newest.unwrap().app_limited);
    let (acked, _) = ack(&mut sent, at(11), &[(1, 1)]);
    let newest = acked.newest.unwrap();
    assert!(newest.app_limited);
    assert_eq!(newest.delivery_rate, Some(2000 * 1000 / 11));
}
