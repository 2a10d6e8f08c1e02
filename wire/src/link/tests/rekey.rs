//! A change of keys while everybody talks.

use super::net::*;
use crate::frame::Class;
use crate::keys::{KeyRing, Role, new_cluster_key};

const HOSTS: usize = 3;

/// Lets all talk to all for a second, and demands that every message arrives.
fn talk(net: &mut Net) {
    for _ in 0..100 {
        for (from, to) in (0..HOSTS).flat_map(|a| (0..HOSTS).map(move |b| (a, b))).filter(|(a, b)| a != b) {
            for class in Class::ALL {
                net.send(from, to, class, 300).unwrap();
            }
        }
        net.run(10 * MS);
    }
}

fn missing(net: &Net) -> usize {
    let ends: Vec<_> = net.hosts.iter().map(|host| host.end).collect();
    ends.iter().flat_map(|a| ends.iter().map(|b| net.witness.missing(*a, *b))).sum()
}

/// Gives one host after the other other keys, while all talk.
fn give(net: &mut Net, text: &str) {
    for host in 0..HOSTS {
        let keys = KeyRing::from_file_text(text).unwrap();
        net.hosts[host].endpoint.set_keys(net.now, keys).unwrap();
        talk(net);
    }
}

fn mesh(seed: u64, loss: f64) -> Net {
    let mut net = Net::new(seed, true);
    net.network.faults.loss = loss;
    let setup = net.peer();
    for _ in 0..HOSTS {
        net.add(setup.clone());
    }
    // Each link has one end that called and one that only answered.
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        net.connect(from, to);
    }
    net.run_until(10 * SECOND, "up", |net| {
        (0..HOSTS).all(|a| (0..HOSTS).all(|b| a == b || net.is_established(a, b)))
    });
    net
}

#[test]
fn a_cluster_changes_its_key_under_load_and_no_session_notices() {
    for seed in 0..20 {
        let mut net = mesh(seed, if seed % 2 == 0 { 0.0 } else { 0.1 });
        let (old, new) = (net.keys.clone(), new_cluster_key([9; 32]));
        let before = net.hosts.iter().map(|host| host.events.len()).sum::<usize>();
        give(&mut net, &format!("{old}{new}"));
        give(&mut net, &format!("{new}{old}"));
        let active = KeyRing::from_file_text(&new).unwrap().active(Role::Peer).unwrap();
        net.run_until(30 * SECOND, "all links are on the new key", |net| {
            let old = |a: usize, b: usize| net.hosts[a].endpoint.has_old_key(net.hosts[b].addr);
            (0..HOSTS).all(|a| (0..HOSTS).all(|b| a == b || !old(a, b)))
        });
        // Both ends of a link may have called, and one call be under way yet.
        net.run_until(30 * SECOND, "nobody calls", |net| {
            net.hosts.iter().all(|host| {
                let handshakes = &host.endpoint.handshakes;
                handshakes.half_open.len() == 0 && handshakes.dials.values().all(|dial| dial.call.is_none())
            })
        });
        let handshakes = (0..HOSTS).map(|host| net.stats(host).handshakes).sum::<u64>();
        give(&mut net, &new);
        assert_eq!(
            (0..HOSTS).map(|host| net.stats(host).handshakes).sum::<u64>(),
            handshakes,
            "the old key was still in use"
        );
        assert!(net.hosts.iter().all(|host| host.endpoint.config.keys.cluster_keys().eq([active])));
        net.run_until(30 * SECOND, "everything arrives", |net| missing(net) == 0);
        let after = net.hosts.iter().map(|host| host.events.len()).sum::<usize>();
        assert_eq!(before, after, "seed {seed}: a session ended, or began");
    }
}

#[test]
fn who_forgets_a_key_ends_the_links_of_clients_with_it() {
    let mut net = Net::new(1, true);
    let (peer, client) = (net.peer(), net.client());
    net.add(peer);
    net.add(client);
    net.connect(1, 0);
    net.run_until(SECOND, "up", |net| net.is_established(0, 1));
    let new = new_cluster_key([9; 32]);
    let both = KeyRing::from_file_text(&format!("{new}{}", net.keys)).unwrap();
    net.hosts[0].endpoint.set_keys(net.now, both).unwrap();
    net.run(SECOND);
    assert_eq!((net.stats(0).links, net.stats(0).handshakes), (1, 1), "clients go on");
    net.hosts[0].endpoint.set_keys(net.now, KeyRing::from_file_text(&new).unwrap()).unwrap();
    net.run(5 * SECOND);
    assert_eq!(net.stats(0).links, 0);
    assert!(
        net.hosts[0].endpoint.set_keys(net.now, KeyRing::empty()).is_err(),
        "a cluster with a key keeps one"
    );
}

#[test]
fn who_forgets_a_key_forgets_handshakes_that_began_with_it() {
    let mut net = Net::new(2, true);
    let (peer, client) = (net.peer(), net.client());
    net.add(peer);
    net.add(client);
    net.connect(1, 0);
    net.run_until(SECOND, "a handshake that lacks its third leg", |net| net.stats(0).half_open == 1);
    let new = KeyRing::from_file_text(&new_cluster_key([9; 32])).unwrap();
    net.hosts[0].endpoint.set_keys(net.now, new).unwrap();
    net.run(5 * SECOND);
    assert_eq!((net.stats(0).links, net.stats(0).handshakes), (0, 0));
}
