//! Processes whose address changes while a link to them stands, and others who pretend to be them.

use std::net::SocketAddr;

use super::harness::*;
use crate::frame::Class;

const THIEF: &str = "10.6.6.6:666";

/// The host is at another address from now on, and nobody at the old one.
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

/// One session and one handshake from beginning to end, and nothing missing.
fn assert_unbroken(sim: &LinkSim) {
    for (here, there) in [(0, 1), (1, 0)] {
        assert_eq!((sim.stats(here).handshakes, sim.hosts[here].events.len()), (1, 1));
        assert_eq!(sim.checker.missing(sim.hosts[here].end, sim.hosts[there].end), 0);
    }
}

#[test]
fn a_client_whose_router_forgets_it_is_followed_without_a_handshake() {
    for sealed in [false, true] {
        let mut sim = LinkSim::new(1, sealed);
        let (daemon, client) = (sim.peer(), sim.client());
        sim.add(daemon);
        sim.add(client);
        sim.connect(1, 0);
        sim.run(SECOND);
        for port in 7401..7411 {
            relocate(&mut sim, 1, &format!("10.0.0.2:{port}"));
            sim.send(1, 0, Class::Client, 100).unwrap();
            let before = sim.checker.deliveries;
            sim.run_until(SECOND, "a request", |sim| sim.checker.deliveries > before);
            // The answer goes to where nobody is, and again to the client as soon as it is known there.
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
fn a_daemon_that_moves_under_load_is_followed_and_its_path_learned_anew() {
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
fn who_repeats_packets_from_elsewhere_gets_nothing() {
    let mut sim = LinkSim::pair(3, true);
    let thief = THIEF.parse().unwrap();
    sim.record = Some(Vec::new());
    send_all(&mut sim, 1000);
    sim.run(SECOND);
    for wire in sim.record.replace(Vec::new()).unwrap() {
        sim.inject(usize::from(wire.to == sim.hosts[1].addr), thief, &wire.message);
        sim.flush();
    }
    sim.run(SECOND);
    assert!(sim.record.as_ref().unwrap().iter().all(|wire| wire.to != thief));
    assert_unbroken(&sim);
}

#[test]
fn who_is_faster_than_the_process_itself_gets_one_question_and_no_message() {
    let mut sim = LinkSim::pair(4, true);
    let thief: SocketAddr = THIEF.parse().unwrap();
    let true_addr = sim.hosts[0].addr;
    for _ in 0..100 {
        // What host 0 says arrives from the thief first, and then from itself.
        sim.record = Some(Vec::new());
        sim.send(0, 1, Class::Client, 100).unwrap();
        sim.flush();
        let caught = sim.record.replace(Vec::new()).unwrap();
        let stolen: usize = caught.iter().map(|wire| wire.message.len()).sum();
        for wire in &caught {
            sim.inject(1, thief, &wire.message);
        }
        sim.send(1, 0, Class::Client, 1000).unwrap();
        sim.run(20 * MS);
        let sent = sim.record.take().unwrap();
        let to_thief = sent.iter().filter(|wire| wire.to == thief).map(|wire| wire.message.len());
        assert!(to_thief.clone().sum::<usize>() <= stolen && to_thief.count() <= 1);
        assert_eq!(addr_of(&sim, 1, 0), true_addr);
    }
    assert_eq!(sim.stats(1).addresses_followed, 0);
    assert_unbroken(&sim);
}

#[test]
fn an_address_that_never_answers_is_asked_now_and_then_and_not_used() {
    let mut sim = LinkSim::pair(5, true);
    let thief: SocketAddr = THIEF.parse().unwrap();
    let (here, there) = (sim.hosts[0].addr, sim.hosts[1].addr);
    // All that host 0 says seems to come from elsewhere, and nothing gets there.
    sim.routes.push((there, thief));
    sim.record = Some(Vec::new());
    for _ in 0..100 {
        send_all(&mut sim, 100);
        sim.run(10 * MS);
    }
    let sent = sim.record.take().unwrap();
    let asked = sent.iter().filter(|wire| wire.to == thief);
    assert!((1..=200).contains(&asked.clone().count()));
    assert!(asked.map(|wire| wire.message.len()).all(|len| len <= 43));
    assert_eq!(addr_of(&sim, 1, 0), here);
    assert_unbroken(&sim);
}

#[test]
fn two_that_move_at_once_find_each_other_by_a_call_and_go_on() {
    for seed in 0..4 {
        let mut sim = LinkSim::pair(6 + seed, true);
        sim.send(0, 1, Class::Bulk, 1 << 20).unwrap();
        sim.run(2 * MS);
        relocate(&mut sim, 0, "10.0.7.1:7400");
        relocate(&mut sim, 1, "10.0.7.2:7400");
        send_all(&mut sim, 1000);
        sim.run(500 * MS);
        // The layer above learns the new address, as members tell it.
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
fn two_that_move_one_after_the_other_are_followed() {
    let mut sim = LinkSim::pair(11, true);
    for at in 1..20 {
        relocate(&mut sim, at % 2, &format!("10.0.8.{at}:7400"));
        // Who has moved must say something.
        send_all(&mut sim, 3000);
        sim.run(SECOND);
        assert!(sim.is_established(0, 1) && sim.is_established(1, 0), "{at}");
    }
    assert_unbroken(&sim);
}
