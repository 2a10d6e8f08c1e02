//! Tests of datagram packing, flow control, class scheduling and congestion control.

use bytes::Bytes;
use haystack_base::time::Duration;
use haystack_kit::Faults;

use super::super::*;
use super::harness::*;
use crate::frame::Class;

/// Sizes of the datagrams recorded since the last call.
fn recorded(sim: &mut LinkSim) -> Vec<usize> {
    sim.flush();
    sim.record.replace(Vec::new()).unwrap_or_default().iter().map(|wire| wire.message.len()).collect()
}

#[test]
fn single_message_overhead_is_27_bytes_or_39_sealed() {
    for (sealed, overhead) in [(false, 27), (true, 39)] {
        let mut sim = LinkSim::pair(1, sealed);
        recorded(&mut sim);
        sim.send(0, 1, Class::Client, 100).unwrap();
        assert_eq!(recorded(&mut sim), [100 + overhead], "at once, in one datagram");
    }
}

#[test]
fn messages_queued_together_share_a_datagram_with_8_bytes_overhead_each() {
    let mut sim = LinkSim::pair(2, false);
    recorded(&mut sim);
    for _ in 0..10 {
        for class in [Class::Broadcast, Class::Client] {
            sim.send(0, 1, class, 50).unwrap();
        }
    }
    let sizes = recorded(&mut sim);
    assert_eq!(sizes.len(), 1);
    assert!(sizes[0] <= 22 + 20 * 58, "{sizes:?}");
}

#[test]
fn small_message_is_fragmented_only_if_a_quarter_of_the_datagram_is_free() {
    for (size, divided) in [(800, true), (1100, false)] {
        let mut sim = LinkSim::pair(2, false);
        recorded(&mut sim);
        for _ in 0..2 {
            sim.send(0, 1, Class::Client, size).unwrap();
        }
        let sizes = recorded(&mut sim);
        assert_eq!(sizes[0] > size + 100, divided, "{sizes:?}");
    }
}

#[test]
fn request_response_traffic_needs_no_standalone_acks() {
    for sealed in [false, true] {
        let mut sim = LinkSim::pair(3, sealed);
        let before = sim.stats(0).ack_only_out + sim.stats(1).ack_only_out;
        recorded(&mut sim);
        for round in 1..=100 {
            sim.send(0, 1, Class::Client, 100).unwrap();
            sim.run_until(SECOND, "request", |sim| sim.checker.deliveries == 2 * round - 1);
            sim.send(1, 0, Class::Client, 100).unwrap();
            sim.run_until(SECOND, "response", |sim| sim.checker.deliveries == 2 * round);
        }
        assert_eq!(recorded(&mut sim).len(), 200);
        sim.run(SECOND);
        let after = sim.stats(0).ack_only_out + sim.stats(1).ack_only_out;
        assert_eq!(after - before, 1, "the last response is acknowledged when nothing followed it");
        assert_eq!(sim.stats(0).packets_lost + sim.stats(1).packets_lost, 0);
    }
}

#[test]
fn full_window_returns_would_block_and_loses_no_message() {
    let mut sim = LinkSim::pair(4, false);
    sim.cut(0, 1);
    let mut taken = 0;
    while sim.send(0, 1, Class::Broadcast, 10_000) == Ok(()) {
        taken += 1;
    }
    let link = sim.link(0, 1).unwrap();
    let window = Limits::default().classes[1].bytes;
    assert_eq!(taken, window / 10_000);
    assert!(sim.hosts[0].endpoint.capacity(link, Class::Broadcast) < 10_000);
    assert_eq!(sim.send(0, 1, Class::Broadcast, 10_000), Err(SendError::WouldBlock));
    assert_eq!(sim.send(0, 1, Class::Client, 10_000), Ok(()), "each class has its own window");
    sim.run(60 * SECOND);
    assert_eq!(sim.hosts[0].events.len(), 1);
    sim.network.heal();
    let writable = LinkEvent::Writable { link, class: Class::Broadcast };
    sim.run_until(3 * SECOND, "writable", |sim| sim.hosts[0].events.last() == Some(&writable));
    assert_eq!(sim.send(0, 1, Class::Broadcast, 10_000), Ok(()));
    let all = taken as u64 + 2;
    sim.run_until(60 * SECOND, "all", |sim| sim.checker.deliveries == all);
}

#[test]
#[ignore = "tests/run full-size"]
fn oversized_messages_are_rejected() {
    let mut sim = LinkSim::pair(5, false);
    let link = sim.link(0, 1).unwrap();
    for class in Class::ALL {
        let most = Limits::default().classes[class.index()].message_bytes;
        assert_eq!(sim.send(0, 1, class, most + 1), Err(SendError::TooLong));
        assert_eq!(sim.send(0, 1, class, most), Ok(()));
    }
    sim.run_until(60 * SECOND, "the longest of all classes", |sim| sim.checker.deliveries == 4);
    let long = Bytes::from(vec![0; DATAGRAM_MAX_BYTES + 1]);
    assert_eq!(sim.hosts[0].endpoint.send_datagram(sim.now, link, long), Err(SendError::TooLong));
}

#[test]
#[ignore = "tests/run full-size"]
fn receiver_that_stops_polling_applies_backpressure() {
    for loss in [0.0, 0.02] {
        let mut sim = LinkSim::pair(6, false);
        sim.network.faults.loss = loss;
        sim.hosts[1].fetching = false;
        let mut sent = 0;
        for _ in 0..300 {
            while sim.send(0, 1, Class::Client, 60_000) == Ok(()) {
                sent += 1;
            }
            sim.run(100 * MS);
        }
        let window = Limits::default().classes[2].bytes as u64;
        assert!(sent * 60_000 <= 2 * window, "one window at the sender, one at the receiver: {sent}");
        let busy = sim.hosts[0].sent + sim.hosts[1].sent;
        sim.run(60 * SECOND);
        let asked = sim.hosts[0].sent + sim.hosts[1].sent - busy;
        assert!(asked <= 60 * 6, "{asked} datagrams in a minute of waiting");
        sim.send(0, 1, Class::Broadcast, 100).unwrap();
        sim.hosts[1].fetching = true;
        sim.run_until(60 * SECOND, "all", |sim| sim.checker.deliveries == sent + 1);
    }
}

#[test]
fn many_small_messages_wait_for_credit_and_arrive() {
    for class in Class::ALL {
        let mut sim = LinkSim::pair(7, false);
        sim.network.faults.loss = 0.1;
        let mut sent = 0;
        for _ in 0..200 {
            while sent < 40_000 && sim.send(0, 1, class, 8) == Ok(()) {
                sent += 1;
            }
            sim.run(50 * MS);
        }
        assert_eq!(sent, 40_000, "{class:?}");
        sim.run_until(30 * SECOND, "all", |sim| sim.checker.deliveries == sent);
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn bulk_transfer_does_not_delay_consensus_messages() {
    let mut sim = LinkSim::pair(8, true);
    (0..2).for_each(|_| sim.send(0, 1, Class::Bulk, 16 << 20).unwrap());
    sim.run(200 * MS);
    let mut worst = Duration::ZERO;
    for _ in 0..50 {
        let before = sim.checker.deliveries;
        let start = sim.now;
        sim.send(0, 1, Class::Broadcast, 1000).unwrap();
        sim.send(0, 1, Class::Membership, 100).unwrap();
        sim.run_until(SECOND, "consensus", |sim| sim.checker.deliveries == before + 2);
        worst = worst.max(sim.now - start);
        sim.run(3 * MS);
    }
    assert!(worst <= 2 * (MS + MS), "{worst:?} at a delay of 1 ms");
}

#[test]
fn broadcast_client_and_bulk_classes_share_bandwidth_8_to_3_to_1() {
    let mut sim = LinkSim::pair(9, false);
    sim.record = Some(Vec::new());
    for class in [Class::Broadcast, Class::Client, Class::Bulk] {
        while sim.send(0, 1, class, 500) == Ok(()) {
            if sim.checker.sent(sim.hosts[0].end, sim.hosts[1].end, class) >= 4000 {
                break;
            }
        }
    }
    let a = sim.hosts[0].end;
    let b = sim.hosts[1].end;
    sim.run_until(60 * SECOND, "a part", |sim| sim.checker.deliveries > 2400);
    let delivered = |class| sim.checker.delivered(a, b, class) as f64;
    let first = delivered(Class::Broadcast);
    let second = delivered(Class::Client);
    let third = delivered(Class::Bulk);
    assert!((2.2..3.2).contains(&(first / second)), "{first} to {second}");
    assert!((2.5..3.5).contains(&(second / third)), "{second} to {third}");
}

#[test]
fn heartbeats_bypass_a_full_congestion_window() {
    let mut sim = LinkSim::pair(10, false);
    sim.network.faults.delay = 100 * MS;
    (0..2).for_each(|_| sim.send(0, 1, Class::Bulk, 16 << 20).unwrap());
    sim.run(90 * MS);
    let link = sim.link(0, 1).unwrap();
    let before = sim.hosts[1].datagrams.len();
    assert_eq!(before, 0);
    for _ in 0..5 {
        sim.hosts[0].endpoint.send_datagram(sim.now, link, Bytes::from_static(b"alive")).unwrap();
        sim.flush();
    }
    sim.run(101 * MS);
    assert_eq!(sim.hosts[1].datagrams.len(), 5);
}

#[test]
fn full_fair_loss_queue_drops_its_oldest_message() {
    let mut sim = LinkSim::pair(11, false);
    let link = sim.link(0, 1).unwrap();
    for number in 0..100 {
        sim.hosts[0].endpoint.send_datagram(sim.now, link, message(number, 8)).unwrap();
    }
    sim.run(SECOND);
    let most = Limits::default().datagrams as u64;
    let expected: Vec<Bytes> = (100 - most..100).map(|number| message(number, 8)).collect();
    assert_eq!(sim.hosts[1].datagrams, expected);
    assert_eq!(sim.stats(0).fair_loss_dropped, 100 - most);
}

#[test]
#[ignore = "tests/run full-size"]
fn loss_detection_adapts_to_reordering() {
    let mut sim = LinkSim::pair(12, false);
    sim.network.faults = Faults { delay: 10 * MS, jitter: 10 * MS, ..ETHERNET };
    let mut before = (0, 0);
    for round in 1..=3 {
        sim.send(0, 1, Class::Bulk, 4 << 20).unwrap();
        sim.run_until(60 * SECOND, "4 MiB", |sim| sim.checker.deliveries == round);
        let now = (sim.stats(0).packets_lost, sim.stats(0).datagrams_out);
        let lost = now.0 - before.0;
        let sent = now.1 - before.1;
        assert!(
            lost * [1, 5, 50][round as usize - 1] < sent,
            "round {round}: {lost} of {sent} taken for lost"
        );
        before = now;
    }
}

#[test]
fn spurious_loss_does_not_shrink_the_window() {
    let mut sim = LinkSim::pair_at(15, false, 20 * MS);
    sim.send(0, 1, Class::Bulk, 16 << 20).unwrap();
    // End slow start with a real loss, since its fast growth would hide a reduction.
    sim.run(150 * MS);
    sim.network.faults.loss = 0.1;
    sim.run_until(SECOND, "a loss", |sim| sim.stats(0).packets_lost > 0);
    sim.network.faults.loss = 0.0;
    sim.run(300 * MS);
    let lost = sim.stats(0).packets_lost;
    let spurious = sim.stats(0).packets_spuriously_lost;
    assert!(lost > spurious);
    let window = |sim: &LinkSim| {
        let link = sim.hosts[0].endpoint.link(sim.hosts[0].links[0]).unwrap();
        link.path.as_deref().unwrap().congestion.window()
    };
    // Add jitter to reorder one burst, so that the sender wrongly declares packets lost.
    sim.network.faults.jitter = 5 * MS;
    let sent = sim.hosts[0].sent;
    sim.run_until(SECOND, "a burst", |sim| sim.hosts[0].sent >= sent + 5);
    sim.network.faults.jitter = Duration::ZERO;
    let mut before = 0;
    let until = sim.now + SECOND;
    while sim.stats(0).packets_lost == lost {
        before = window(&sim);
        assert!(sim.step(until), "no loss");
    }
    assert!(window(&sim) < before);
    sim.run(20 * MS);
    let stats = sim.stats(0);
    assert_eq!(stats.packets_lost - lost, stats.packets_spuriously_lost - spurious);
    assert!(window(&sim) >= before, "{} after {before}", window(&sim));
}

#[test]
fn bulk_data_is_paced_and_small_messages_are_not() {
    let mut sim = LinkSim::pair_at(16, false, 25 * MS);
    recorded(&mut sim);
    sim.send(0, 1, Class::Client, 10_000).unwrap();
    assert_eq!(recorded(&mut sim).len(), 9 + 1, "the message and an MTU probe are sent at once");
    sim.send(0, 1, Class::Bulk, 4 << 20).unwrap();
    sim.run(250 * MS);
    let start = sim.hosts[0].sent;
    let until = sim.now + 50 * MS;
    let mut largest = 0;
    let mut more = true;
    while more {
        let before = sim.hosts[0].sent;
        more = sim.step(until);
        largest = largest.max(sim.hosts[0].sent - before);
    }
    let round = sim.hosts[0].sent - start;
    assert!(round > 100 && largest * 8 <= round, "{largest} of {round} datagrams at once");
}

#[test]
fn dead_path_is_probed_rarely_and_resumes_quickly_after_healing() {
    for sealed in [false, true] {
        let mut sim = LinkSim::pair(13, sealed);
        for _ in 0..50 {
            sim.send(0, 1, Class::Broadcast, 1000).unwrap();
            sim.send(1, 0, Class::Client, 1000).unwrap();
        }
        sim.cut(0, 1);
        sim.run(10 * SECOND);
        let before = sim.hosts[0].sent;
        sim.run(600 * SECOND);
        let per_second = (sim.hosts[0].sent - before) as f64 / 600.0;
        // Expect two or three probes per second, as the minimum window allows, plus one HELLO.
        assert!(per_second <= 4.0, "{per_second} datagrams per second on a dead path");
        sim.network.heal();
        let took = sim.run_until(3 * SECOND, "flow", |sim| sim.checker.deliveries == 100);
        assert!(took <= 1300 * MS, "{took:?}");
    }
}

#[test]
fn daemons_of_different_versions_reconnect_promptly() {
    let mut sim = LinkSim::new(13, true);
    let mut later = sim.peer();
    later.limits.versions.max += 1;
    let earlier = sim.peer();
    sim.add(later.clone());
    sim.add(earlier.clone());
    for _ in 0..2 {
        sim.connect(0, 1);
        sim.connect(1, 0);
        sim.run(SECOND);
        // Restart during a partition, so that recovery needs a handshake.
        sim.cut(0, 1);
        sim.restart(0, later.clone());
        sim.connect(0, 1);
        sim.run(60 * SECOND);
        sim.network.heal();
        let took = sim.run_until(3 * SECOND, "a link", |sim| sim.is_established(0, 1));
        assert!(took <= 1300 * MS, "{took:?}");
    }
}

#[test]
fn one_way_partitions_lose_no_message() {
    let mut sim = LinkSim::pair(14, true);
    let a = sim.hosts[0].addr;
    let b = sim.hosts[1].addr;
    for (from, to) in [(a, b), (b, a)] {
        sim.network.heal();
        sim.network.cut(from, to);
        for _ in 0..30 {
            sim.send(0, 1, Class::Broadcast, 1000).unwrap();
            sim.send(1, 0, Class::Client, 1000).unwrap();
            sim.run(SECOND);
        }
    }
    sim.network.heal();
    sim.run_until(2 * SECOND, "flow", |sim| sim.checker.deliveries == 120);
}

#[test]
fn queued_retransmission_of_an_acked_message_does_not_block_other_classes() {
    for (stale, waits) in [(Class::Membership, Class::Broadcast), (Class::Broadcast, Class::Bulk)] {
        let mut sim = LinkSim::pair(21, false);
        sim.run(Duration::from_secs(1));
        let link = sim.link(0, 1).unwrap();
        let now = sim.now;
        let endpoint = &mut sim.hosts[0].endpoint;
        // The message's packet is declared lost and then acknowledged.
        let send = &mut endpoint.link_mut(link).unwrap().send[stale.index()];
        let mut runs = Vec::new();
        send.push(Bytes::from_static(b"late"));
        send.fill(&mut Vec::new(), 1000, 1000, &mut runs);
        send.on_lost(&runs[0]);
        send.on_arrived(&runs[0]);
        endpoint.send(now, link, waits, Bytes::from_static(b"waits")).unwrap();
        let mut datagram = Vec::new();
        assert!(endpoint.poll_transmit(now, &mut datagram).is_some(), "{waits:?} behind {stale:?}");
    }
}
