//! Address migration, and attempts to hijack a link from another address.

use std::net::SocketAddr;

use super::harness::*;
use crate::frame::Class;

const ATTACKER: &str = "10.6.6.6:666";

/// Moves a host to `addr`; its old address becomes unreachable.
fn relocate(sim: &mut LinkSim, host: usize, addr: &str) {
    sim.hosts[host].addr = addr.parse().unwrap();
}

fn addr_of(sim: &LinkSim, from: usize, to: usize) -> SocketAddr {
    sim.hosts[from].endpoint.remote(sim.link(from, to).unwrap()).unwrap().addr
}

fn send_all(sim: &mut LinkSim, len: usize) {
    for (from, to) in [(0, 1), (1, 0)] {
        for class in Class::ALL {
            sim.send(from, to, class, len).unwrap();
        }
    }
}

/// Asserts that all messages arrived, with a single session and handshake.
fn assert_unbroken(sim: &LinkSim) {
    for (here, there) in [(0, 1), (1, 0)] {
        assert_eq!((sim.stats(here).handshakes, sim.hosts[here].events.len()), (1, 1));
        assert_eq!(sim.checker.missing(sim.hosts[here].end, sim.hosts[there].end), 0);
    }
}

#[test]
fn client_link_survives_nat_rebinding_without_a_handshake() {
    for sealed in [false, true] {
        let mut sim = LinkSim::new(1, sealed);
        let daemon = sim.peer();
        let client = sim.client();
        sim.add(daemon);
        sim.add(client);
        sim.connect(1, 0);
        sim.run(SECOND);
        for port in 7401..7411 {
            relocate(&mut sim, 1, &format!("10.0.0.2:{port}"));
            sim.send(1, 0, Class::Client, 100).unwrap();
            let before = sim.checker.deliveries;
            sim.run_until(SECOND, "a request", |sim| sim.checker.deliveries > before);
            // The reply goes to the old address, and is retransmitted once the new one is validated.
            sim.send(0, 1, Class::Client, 100).unwrap();
            let took = sim.run_until(SECOND, "an answer", |sim| sim.checker.deliveries > before + 1);
            assert!(took <= 4 * MS, "{took:?}: a question, its answer, and the message");
            sim.run(SECOND);
        }
        assert_eq!(sim.stats(0).addresses_followed, 10);
        assert_unbroken(&sim);
    }
}

#[test]
fn migration_under_load_resets_path_estimates() {
    let mut sim = LinkSim::pair_at(2, true, 10 * MS);
    sim.send(0, 1, Class::Bulk, 8 << 20).unwrap();
    sim.send(1, 0, Class::Bulk, 8 << 20).unwrap();
    sim.run(100 * MS);
    relocate(&mut sim, 1, "10.0.7.7:7400");
    sim.run_until(SECOND, "the new address", |sim| addr_of(sim, 0, 1) == sim.hosts[1].addr);
    let link = sim.link(0, 1).unwrap();
    let path = sim.hosts[0].endpoint.link(link).unwrap().path.as_deref().unwrap();
    assert_eq!((path.congestion.window(), path.mtu.get()), (12_000, 1200));
    send_all(&mut sim, 1000);
    sim.run(10 * SECOND);
    assert_eq!(sim.stats(0).addresses_followed, 1);
    assert_unbroken(&sim);
}

#[test]
fn replay_from_another_address_gets_no_response() {
    let mut sim = LinkSim::pair(3, true);
    let attacker = ATTACKER.parse().unwrap();
    sim.record = Some(Vec::new());
    send_all(&mut sim, 1000);
    sim.run(SECOND);
    for wire in sim.record.replace(Vec::new()).unwrap() {
        sim.inject(usize::from(wire.to == sim.hosts[1].addr), attacker, &wire.message);
        sim.flush();
    }
    sim.run(SECOND);
    assert!(sim.record.as_ref().unwrap().iter().all(|wire| wire.to != attacker));
    assert_unbroken(&sim);
}

#[test]
fn attacker_racing_packets_gets_a_challenge_but_no_messages() {
    let mut sim = LinkSim::pair(4, true);
    let attacker: SocketAddr = ATTACKER.parse().unwrap();
    let true_addr = sim.hosts[0].addr;
    for _ in 0..100 {
        // The attacker's copy of each packet from host 0 arrives before the original.
        sim.record = Some(Vec::new());
        sim.send(0, 1, Class::Client, 100).unwrap();
        sim.flush();
        let caught = sim.record.replace(Vec::new()).unwrap();
        let stolen: usize = caught.iter().map(|wire| wire.message.len()).sum();
        for wire in &caught {
            sim.inject(1, attacker, &wire.message);
        }
        sim.send(1, 0, Class::Client, 1000).unwrap();
        sim.run(20 * MS);
        let sent = sim.record.take().unwrap();
        let to_thief = sent.iter().filter(|wire| wire.to == attacker).map(|wire| wire.message.len());
        assert!(to_thief.clone().sum::<usize>() <= stolen && to_thief.count() <= 1);
        assert_eq!(addr_of(&sim, 1, 0), true_addr);
    }
    assert_eq!(sim.stats(1).addresses_followed, 0);
    assert_unbroken(&sim);
}

#[test]
fn unvalidated_address_gets_only_periodic_challenges() {
    let mut sim = LinkSim::pair(5, true);
    let attacker: SocketAddr = ATTACKER.parse().unwrap();
    let here = sim.hosts[0].addr;
    let there = sim.hosts[1].addr;
    // Host 0's packets appear to come from an unreachable address.
    sim.routes.push((there, attacker));
    sim.record = Some(Vec::new());
    for _ in 0..100 {
        send_all(&mut sim, 100);
        sim.run(10 * MS);
    }
    let sent = sim.record.take().unwrap();
    let asked = sent.iter().filter(|wire| wire.to == attacker);
    assert!((1..=200).contains(&asked.clone().count()));
    assert!(asked.map(|wire| wire.message.len()).all(|len| len <= 43));
    assert_eq!(addr_of(&sim, 1, 0), here);
    assert_unbroken(&sim);
}

#[test]
fn session_resumes_by_handshake_when_both_ends_move_at_once() {
    for seed in 0..4 {
        let mut sim = LinkSim::pair(6 + seed, true);
        sim.send(0, 1, Class::Bulk, 1 << 20).unwrap();
        sim.run(2 * MS);
        relocate(&mut sim, 0, "10.0.7.1:7400");
        relocate(&mut sim, 1, "10.0.7.2:7400");
        send_all(&mut sim, 1000);
        sim.run(500 * MS);
        // Membership gossip would supply the new address.
        sim.connect((seed % 2) as usize, 1 - (seed % 2) as usize);
        sim.run(10 * SECOND);
        assert!(sim.is_established(0, 1) && sim.is_established(1, 0));
        for (here, there) in [(0, 1), (1, 0)] {
            assert_eq!(sim.hosts[here].events.len(), 1, "one session");
            assert_eq!(sim.checker.missing(sim.hosts[here].end, sim.hosts[there].end), 0);
        }
    }
}

#[test]
fn link_survives_alternating_address_changes() {
    let mut sim = LinkSim::pair(11, true);
    for at in 1..20 {
        relocate(&mut sim, at % 2, &format!("10.0.8.{at}:7400"));
        // Migration starts only when the moved host sends.
        send_all(&mut sim, 3000);
        sim.run(SECOND);
        assert!(sim.is_established(0, 1) && sim.is_established(1, 0), "{at}");
    }
    assert_unbroken(&sim);
}
