//! Path MTU discovery between endpoints.

use super::super::loss::Outgoing;
use super::harness::{LinkSim, MS, SECOND};
use crate::frame::Class;

/// Sends 4 MiB. Returns the largest delivered datagram size and the duration.
fn transfer(sim: &mut LinkSim) -> (usize, haystack_base::time::Duration) {
    sim.record = Some(Vec::new());
    let before = sim.checker.deliveries;
    let start = sim.now;
    sim.send(0, 1, Class::Bulk, 4 << 20).unwrap();
    sim.run_until(60 * SECOND, "4 MiB", |sim| sim.checker.deliveries > before);
    let longest = sim.network.faults.mtu;
    let sent = sim.record.take().unwrap();
    let arrived = sent.iter().map(|wire| wire.message.len()).filter(|len| *len <= longest);
    (arrived.max().unwrap(), sim.now - start)
}

#[test]
#[ignore = "tests/run full-size"]
fn datagram_size_grows_to_the_path_mtu() {
    for sealed in [false, true] {
        let mut sim = LinkSim::pair_at(1, sealed, 5 * MS);
        assert_eq!(transfer(&mut sim).0, 1472);
        assert_eq!(sim.stats(0).packets_lost, 0, "probes are no losses");
        assert!(sim.stats(0).mtu_probes <= 5);
    }
    let mut jumbo = LinkSim::pair_at(2, true, 5 * MS);
    jumbo.network.faults.mtu = 9000;
    jumbo.send(0, 1, Class::Bulk, 1 << 20).unwrap();
    jumbo.run(SECOND);
    assert_eq!(jumbo.stats(0).mtu_probes, 2, "jumbo frames are rare, and tried only where much is sent");
    assert_eq!(transfer(&mut jumbo).0, 8972);
}

#[test]
#[ignore = "tests/run full-size"]
fn datagram_size_returns_soon_after_heavy_loss() {
    for seed in 0..4 {
        let mut sim = LinkSim::pair_at(seed, false, MS);
        sim.network.faults.mtu = 9000;
        transfer(&mut sim);
        sim.network.faults.loss = 0.3;
        for _ in 0..200 {
            sim.send(0, 1, Class::Bulk, 30_000).unwrap();
            sim.run(100 * MS);
        }
        assert!(sim.stats(0).paths_narrowed > 0, "seed {seed}");
        sim.network.faults.loss = 0.0;
        sim.run(10 * SECOND);
        assert_eq!(transfer(&mut sim).0, 8972, "seed {seed}");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn transfer_recovers_quickly_after_mtu_shrinks() {
    let mut sim = LinkSim::pair_at(3, true, 5 * MS);
    let usual = transfer(&mut sim).1;
    for (longest, narrowed) in [(1400, 1), (1250, 2)] {
        sim.network.faults.mtu = longest;
        let (arrived, took) = transfer(&mut sim);
        assert!(arrived <= longest && arrived >= 1200);
        assert_eq!(sim.stats(0).paths_narrowed, narrowed);
        assert!(took < usual * 2 + SECOND, "{took:?} after {usual:?}");
        // The search finds an intermediate size if one fits.
        assert_eq!(transfer(&mut sim).0, if longest == 1400 { 1372 } else { 1200 });
    }
    sim.network.faults.mtu = 1472;
    sim.run(601 * SECOND);
    transfer(&mut sim);
    assert_eq!(transfer(&mut sim).0, 1472, "it is tried again after a while");
}

#[test]
fn single_message_arrives_after_mtu_shrinks() {
    let mut sim = LinkSim::pair_at(4, false, 5 * MS);
    transfer(&mut sim);
    sim.network.faults.mtu = 1250;
    let before = sim.checker.deliveries;
    sim.send(0, 1, Class::Broadcast, 1400).unwrap();
    sim.run_until(SECOND, "a message of one long datagram", |sim| sim.checker.deliveries > before);
}

#[test]
#[ignore = "tests/run full-size"]
fn mtu_black_hole_is_detected_while_medium_datagrams_arrive() {
    for (before, after, long, fits) in [(8972, 1472, 8000, 1300), (1472, 1372, 1420, 1300)] {
        let mut sim = LinkSim::pair_at(5, true, 5 * MS);
        sim.network.faults.mtu = before;
        assert_eq!(transfer(&mut sim).0, before);
        sim.network.faults.mtu = after;
        for _ in 0..20 {
            for len in [long, fits] {
                sim.send(0, 1, Class::Client, len).unwrap();
                sim.run(200 * MS);
            }
        }
        assert_eq!(sim.stats(0).paths_narrowed, 1, "{before} to {after}");
        let timeouts = sim.stats(0).probe_timeouts;
        sim.send(0, 1, Class::Client, long).unwrap();
        sim.run(SECOND);
        assert_eq!(sim.stats(0).probe_timeouts, timeouts, "{before} to {after}: nothing vanishes any more");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn outage_does_not_reduce_the_mtu() {
    for length in 1_u32..40 {
        let mut sim = LinkSim::pair_at(length.into(), true, 5 * MS);
        sim.network.faults.jitter = 5 * MS;
        transfer(&mut sim);
        sim.cut(0, 1);
        for _ in 0..40 {
            sim.send(0, 1, Class::Bulk, 60_000).unwrap();
        }
        sim.run(length * 50 * MS);
        sim.network.heal();
        transfer(&mut sim);
        assert_eq!(sim.stats(0).paths_narrowed, 0, "after {length} times 50 ms");
    }
}

#[test]
fn fair_loss_messages_arrive_after_mtu_shrinks() {
    let mut sim = LinkSim::pair_at(7, true, 5 * MS);
    transfer(&mut sim);
    sim.network.faults.mtu = 1250;
    sim.hosts[1].datagrams.clear();
    let link = sim.link(0, 1).unwrap();
    for _ in 0..20 {
        // Packed into one datagram, these three messages would exceed the new MTU and be lost without retransmission.
        for _ in 0..3 {
            let message = bytes::Bytes::from_static(&[7; 450]);
            sim.hosts[0].endpoint.send_datagram(sim.now, link, message).unwrap();
        }
        sim.heartbeats();
        sim.run(100 * MS);
    }
    assert!(sim.hosts[1].datagrams.len() >= 60, "{} of 80", sim.hosts[1].datagrams.len());
}

#[test]
fn unsent_mtu_probe_does_not_raise_the_mtu() {
    let mut sim = LinkSim::pair_at(7, true, 5 * MS);
    let now = sim.now;
    let id = sim.link(0, 1).unwrap();
    let path = sim.hosts[0].endpoint.link_mut(id).unwrap().path.as_deref_mut().unwrap();
    let unanswered = Outgoing { bytes: 40, eliciting: true, acknowledges: 0 };
    while path.sent.has_room() {
        path.sent.push(now, unanswered, &[]);
    }
    path.mtu.want();
    // A PING is sent even when the packet ring is full.
    path.ping = true;
    sim.hosts[0].endpoint.enqueue(id);
    sim.flush();
    sim.run(SECOND);
    let path = sim.hosts[0].endpoint.link(id).unwrap().path.as_deref().unwrap();
    assert_eq!((sim.stats(0).mtu_probes, path.mtu.get()), (0, 1200));
}

#[test]
fn a_padded_message_arrives_only_if_the_path_carries_the_least_datagram_size() {
    for (mtu, arrivals) in [(1200, 1), (1199, 0)] {
        let mut sim = LinkSim::pair(6, true);
        sim.network.faults.mtu = mtu;
        let link = sim.link(0, 1).unwrap();
        sim.hosts[0].endpoint.send_padded(link, bytes::Bytes::from_static(b"checkup")).unwrap();
        sim.run(SECOND);
        assert_eq!(sim.hosts[1].datagrams.len(), arrivals);
    }
}
