//! Processes whose address changes while a link to them stands, and others who pretend to be them.

use std::net::SocketAddr;

use super::net::*;
use crate::frame::Class;

const THIEF: &str = "10.6.6.6:666";

/// The host is at another address from now on, and nobody at the old one.
fn relocate(net: &mut Net, host: usize, addr: &str) {
    net.hosts[host].addr = addr.parse().unwrap();
}

fn addr_of(net: &Net, from: usize, to: usize) -> SocketAddr {
    net.hosts[from].endpoint.remote(net.link(from, to).unwrap()).unwrap().addr
}

fn send_all(net: &mut Net, len: usize) {
    for (from, to) in [(0, 1), (1, 0)] {
        for class in Class::ALL {
            net.send(from, to, class, len).unwrap();
        }
    }
}

/// One session and one handshake from beginning to end, and nothing missing.
fn assert_unbroken(net: &Net) {
    for (here, there) in [(0, 1), (1, 0)] {
        assert_eq!((net.stats(here).handshakes, net.hosts[here].events.len()), (1, 1));
        assert_eq!(net.witness.missing(net.hosts[here].end, net.hosts[there].end), 0);
    }
}

#[test]
fn a_client_whose_router_forgets_it_is_followed_without_a_handshake() {
    for sealed in [false, true] {
        let mut net = Net::new(1, sealed);
        let (daemon, client) = (net.peer(), net.client());
        net.add(daemon);
        net.add(client);
        net.connect(1, 0);
        net.run(SECOND);
        for port in 7401..7411 {
            relocate(&mut net, 1, &format!("10.0.0.2:{port}"));
            net.send(1, 0, Class::Client, 100).unwrap();
            let before = net.witness.deliveries;
            net.run_until(SECOND, "a request", |net| net.witness.deliveries > before);
            // The answer goes to where nobody is, and again to the client as soon as it is known there.
            net.send(0, 1, Class::Client, 100).unwrap();
            let took = net.run_until(SECOND, "an answer", |net| net.witness.deliveries > before + 1);
            assert!(took <= 4 * MS, "{took:?}: a question, its answer, and the message");
            net.run(SECOND);
        }
        assert_eq!(net.stats(0).addresses_followed, 10);
        assert_unbroken(&net);
    }
}

#[test]
fn a_daemon_that_moves_under_load_is_followed_and_its_path_learned_anew() {
    let mut net = Net::pair_at(2, true, 10 * MS);
    net.send(0, 1, Class::Bulk, 8 << 20).unwrap();
    net.send(1, 0, Class::Bulk, 8 << 20).unwrap();
    net.run(100 * MS);
    relocate(&mut net, 1, "10.0.7.7:7400");
    net.run_until(SECOND, "the new address", |net| addr_of(net, 0, 1) == net.hosts[1].addr);
    let link = net.link(0, 1).unwrap();
    let path = net.hosts[0].endpoint.link(link).unwrap().path.as_deref().unwrap();
    assert_eq!((path.congestion.window(), path.mtu.get()), (12_000, 1200));
    send_all(&mut net, 1000);
    net.run(10 * SECOND);
    assert_eq!(net.stats(0).addresses_followed, 1);
    assert_unbroken(&net);
}

#[test]
fn who_repeats_packets_from_elsewhere_gets_nothing() {
    let mut net = Net::pair(3, true);
    let thief = THIEF.parse().unwrap();
    net.record = Some(Vec::new());
    send_all(&mut net, 1000);
    net.run(SECOND);
    for wire in net.record.replace(Vec::new()).unwrap() {
        net.inject(usize::from(wire.to == net.hosts[1].addr), thief, &wire.message);
        net.flush();
    }
    net.run(SECOND);
    assert!(net.record.as_ref().unwrap().iter().all(|wire| wire.to != thief));
    assert_unbroken(&net);
}

#[test]
fn who_is_faster_than_the_process_itself_gets_one_question_and_no_message() {
    let mut net = Net::pair(4, true);
    let thief: SocketAddr = THIEF.parse().unwrap();
    let true_addr = net.hosts[0].addr;
    for _ in 0..100 {
        // What host 0 says arrives from the thief first, and then from itself.
        net.record = Some(Vec::new());
        net.send(0, 1, Class::Client, 100).unwrap();
        net.flush();
        let caught = net.record.replace(Vec::new()).unwrap();
        let stolen: usize = caught.iter().map(|wire| wire.message.len()).sum();
        for wire in &caught {
            net.inject(1, thief, &wire.message);
        }
        net.send(1, 0, Class::Client, 1000).unwrap();
        net.run(20 * MS);
        let sent = net.record.take().unwrap();
        let to_thief = sent.iter().filter(|wire| wire.to == thief).map(|wire| wire.message.len());
        assert!(to_thief.clone().sum::<usize>() <= stolen && to_thief.count() <= 1);
        assert_eq!(addr_of(&net, 1, 0), true_addr);
    }
    assert_eq!(net.stats(1).addresses_followed, 0);
    assert_unbroken(&net);
}

#[test]
fn an_address_that_never_answers_is_asked_now_and_then_and_not_used() {
    let mut net = Net::pair(5, true);
    let thief: SocketAddr = THIEF.parse().unwrap();
    let (here, there) = (net.hosts[0].addr, net.hosts[1].addr);
    // All that host 0 says seems to come from elsewhere, and nothing gets there.
    net.routes.push((there, thief));
    net.record = Some(Vec::new());
    for _ in 0..100 {
        send_all(&mut net, 100);
        net.run(10 * MS);
    }
    let sent = net.record.take().unwrap();
    let asked = sent.iter().filter(|wire| wire.to == thief);
    assert!((1..=200).contains(&asked.clone().count()));
    assert!(asked.map(|wire| wire.message.len()).all(|len| len <= 43));
    assert_eq!(addr_of(&net, 1, 0), here);
    assert_unbroken(&net);
}

#[test]
fn two_that_move_at_once_find_each_other_by_a_call_and_go_on() {
    for seed in 0..4 {
        let mut net = Net::pair(6 + seed, true);
        net.send(0, 1, Class::Bulk, 1 << 20).unwrap();
        net.run(2 * MS);
        relocate(&mut net, 0, "10.0.7.1:7400");
        relocate(&mut net, 1, "10.0.7.2:7400");
        send_all(&mut net, 1000);
        net.run(500 * MS);
        // The layer above learns the new address, as members tell it.
        net.connect((seed % 2) as usize, 1 - (seed % 2) as usize);
        net.run(10 * SECOND);
        assert!(net.is_established(0, 1) && net.is_established(1, 0));
        for (here, there) in [(0, 1), (1, 0)] {
            assert_eq!(net.hosts[here].events.len(), 1, "one session");
            assert_eq!(net.witness.missing(net.hosts[here].end, net.hosts[there].end), 0);
        }
    }
}

#[test]
fn two_that_move_one_after_the_other_are_followed() {
    let mut net = Net::pair(11, true);
    for at in 1..20 {
        relocate(&mut net, at % 2, &format!("10.0.8.{at}:7400"));
        // Who has moved must say something.
        send_all(&mut net, 3000);
        net.run(SECOND);
        assert!(net.is_established(0, 1) && net.is_established(1, 0), "{at}");
    }
    assert_unbroken(&net);
}
