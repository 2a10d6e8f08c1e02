//! Tests of gossip messages, which are sent without a link.

use bytes::Bytes;
use haystack_base::ids::LinkEnd;

use super::super::gossip::GOSSIP_WAITING;
use super::super::*;
use super::harness::*;

fn heard(sim: &LinkSim, host: usize) -> Vec<(LinkEnd, Bytes)> {
    let gossip = |event: &LinkEvent| match event {
        LinkEvent::Gossip { sender, message, .. } => Some((*sender, message.clone())),
        _ => None,
    };
    sim.hosts[host].events.iter().filter_map(gossip).collect()
}

fn gossip(sim: &mut LinkSim, from: usize, to: usize, message: &[u8]) {
    let addr = sim.hosts[to].addr;
    sim.hosts[from].endpoint.send_gossip(addr, None, message).unwrap();
    sim.run(10 * MS);
}

#[test]
fn gossip_reaches_a_process_without_a_link_and_names_its_sender() {
    for sealed in [false, true] {
        let mut sim = LinkSim::new(1, sealed);
        sim.add_peers(2);
        gossip(&mut sim, 0, 1, b"who is there?");
        assert_eq!(heard(&sim, 1), [(sim.hosts[0].end, Bytes::from_static(b"who is there?"))]);
        assert_eq!(sim.hosts[1].links, []);
        assert_eq!(sim.stats(1).links, 0);
        assert_eq!((sim.stats(0).gossip_out, sim.stats(1).gossip_in), (1, 1));
    }
}

#[test]
fn gossip_with_foreign_key_or_from_clients_is_dropped() {
    let mut sim = LinkSim::new(2, true);
    let peer = sim.peer();
    let client = sim.client();
    sim.add(peer.clone());
    sim.add(client);
    let mut stranger = LinkSim::new(3, true).peer();
    stranger.role = peer.role;
    sim.add(stranger);
    gossip(&mut sim, 1, 0, b"I am a client");
    gossip(&mut sim, 2, 0, b"I have another key");
    gossip(&mut sim, 0, 1, b"clients hear none");
    assert_eq!(heard(&sim, 0), []);
    assert_eq!(heard(&sim, 1), []);
    assert_eq!(sim.stats(0).gossip_in, 0);
}

#[test]
fn gossip_of_maximum_size_fits_1200_bytes_and_one_more_byte_is_rejected() {
    let mut sim = LinkSim::new(4, true);
    sim.add_peers(2);
    let addr = sim.hosts[1].addr;
    let long = vec![7; GOSSIP_MAX_BYTES + 1];
    assert_eq!(sim.hosts[0].endpoint.send_gossip(addr, None, &long), Err(SendError::TooLong));
    gossip(&mut sim, 0, 1, &long[1..]);
    assert_eq!(heard(&sim, 1).len(), 1);
    let mut buf = Vec::new();
    sim.hosts[0].endpoint.send_gossip(addr, None, &long[1..]).unwrap();
    sim.hosts[0].endpoint.poll_transmit(sim.now, &mut buf);
    assert!(buf.len() <= 1200, "{} bytes", buf.len());
}

#[test]
fn unpolled_gossip_queue_is_bounded() {
    let mut sim = LinkSim::new(5, false);
    sim.add_peers(2);
    sim.hosts[1].fetching = false;
    for _ in 0..GOSSIP_WAITING / 8 + 1 {
        for _ in 0..8 {
            let addr = sim.hosts[1].addr;
            sim.hosts[0].endpoint.send_gossip(addr, None, b"flood").unwrap();
        }
        sim.run(10 * MS);
    }
    assert_eq!(sim.stats(1).gossip_in, GOSSIP_WAITING as u64);
    assert_eq!(sim.stats(1).drop_gossip_full, 8);
    sim.hosts[1].fetching = true;
    gossip(&mut sim, 0, 1, b"and again");
    assert_eq!(heard(&sim, 1).len(), GOSSIP_WAITING + 1);
}
