//! Misbehaving clients cannot starve a daemon, its peers or other clients.

use super::super::*;
use super::harness::*;
use crate::frame::{Class, Extent, Part, put_message};

/// A daemon (host 0), with one peer and `clients` clients connected to it.
fn served(seed: u64, clients: usize, change: impl FnOnce(&mut Limits)) -> LinkSim {
    let mut sim = LinkSim::new(seed, true);
    let peer = sim.peer();
    let client = sim.client();
    let mut daemon = peer.clone();
    change(&mut daemon.limits);
    sim.add(daemon);
    sim.add(peer);
    for _ in 0..clients {
        sim.add(client.clone());
    }
    for host in 1..sim.hosts.len() {
        sim.connect(host, 0);
    }
    sim.run(2 * SECOND);
    sim
}

#[test]
fn client_using_a_peer_class_is_disconnected() {
    for class in [Class::Membership, Class::Broadcast, Class::Bulk] {
        let mut sim = served(1, 1, |_| ());
        sim.say(2, 0, |out| put_message(out, class, 0, Part::Piece { offset: 1 }, b"x", Extent::Rest));
        assert_eq!(sim.hosts[0].downs(DownReason::Violation), 1, "{class:?}");
    }
}

/// Makes the daemon buffer a 50,000-byte fragment of a message that the client never completes.
fn leave_piece(sim: &mut LinkSim, client: usize, number: usize) {
    let part = Part::Piece { offset: 1 + 50_000 * (number % 50) as u32 };
    sim.say(client, 0, |out| {
        put_message(out, Class::Client, number as u64 / 50, part, &[7; 50_000], Extent::Rest);
    });
}

#[test]
fn incomplete_client_messages_do_not_block_peers() {
    let mut sim = served(2, 2, |limits| limits.assembly_bytes = 1 << 20);
    (0..21).for_each(|number| leave_piece(&mut sim, 2, number));
    leave_piece(&mut sim, 3, 0);
    sim.send(1, 0, Class::Broadcast, 100_000).unwrap();
    sim.run_until(SECOND, "an entry of more than a datagram", |sim| sim.checker.deliveries == 1);
}

#[test]
fn client_hoarding_reassembly_memory_does_not_block_other_clients() {
    let mut sim = served(3, 3, |limits| limits.assembly_bytes = 1 << 20);
    (0..21).for_each(|number| leave_piece(&mut sim, 2, number));
    leave_piece(&mut sim, 3, 0);
    sim.send(4, 0, Class::Client, 100_000).unwrap();
    for number in 1..100 {
        if sim.link(3, 0).is_some_and(|link| sim.hosts[3].endpoint.link(link).unwrap().path.is_some()) {
            leave_piece(&mut sim, 3, number);
        }
        sim.run(100 * MS);
        assert!(sim.kept(0) <= (1 << 20) + (8 << 20));
    }
    assert_eq!(sim.checker.deliveries, 1);
}

#[test]
fn unacknowledged_replies_share_one_memory_limit() {
    const LIMIT: usize = 32 << 20;
    for replaced in [false, true] {
        let mut sim = served(4, 6, |limits| limits.unacknowledged_bytes = LIMIT);
        let now = sim.now;
        let answer = message(0, 1 << 20);
        let alive = 7;
        let links: Vec<LinkId> = (2..alive).map(|client| sim.link(0, client).unwrap()).collect();
        (2..alive).for_each(|client| sim.cut(0, client));
        let endpoint = &mut sim.hosts[0].endpoint;
        for link in &links {
            while endpoint.send(now, *link, Class::Client, answer.clone()).is_ok() {}
            if replaced {
                // Simulate another process taking over the client's address.
                endpoint.detach(now, *link);
            }
        }
        let held: usize = links.iter().map(|link| endpoint.unacknowledged(*link, Class::Client)).sum();
        assert!(held > LIMIT / 2 && held <= LIMIT, "{held} bytes");
        // A live client can still be sent small replies. Large replies fit once the silent clients have been
        // disconnected.
        sim.send(0, alive, Class::Client, 100_000).unwrap();
        sim.run(30 * SECOND);
        assert!(sim.hosts[0].endpoint.owed <= LIMIT / 2);
        (0..4).for_each(|_| sim.send(0, alive, Class::Client, 1 << 20).unwrap());
        sim.run(5 * SECOND);
        assert_eq!(sim.checker.deliveries, 5);
        sim.run(300 * SECOND);
        assert_eq!(sim.hosts[0].endpoint.owed, 0);
    }
}

#[test]
fn peer_connects_when_clients_fill_the_link_limit() {
    let mut sim = served(5, 0, |limits| limits.links = 3);
    let peer = sim.peer();
    let client = sim.client();
    for _ in 0..4 {
        let client = sim.add(client.clone());
        sim.connect(client, 0);
    }
    sim.run(2 * SECOND);
    assert_eq!(sim.stats(0).links, 3);
    let peer = sim.add(peer);
    sim.connect(peer, 0);
    sim.run_until(SECOND, "a link of a peer", |sim| sim.is_established(0, peer));
}
