//! Key rotation under load.

use haystack_kit::scaled;

use super::harness::*;
use crate::frame::Class;
use crate::keys::{KeyRing, Role, new_cluster_key};

const HOSTS: usize = 3;

/// Sends messages of every class between all hosts for one second.
fn talk(sim: &mut LinkSim) {
    for _ in 0..100 {
        for (from, to) in (0..HOSTS).flat_map(|a| (0..HOSTS).map(move |b| (a, b))).filter(|(a, b)| a != b) {
            for class in Class::ALL {
                sim.send(from, to, class, 300).unwrap();
            }
        }
        sim.run(10 * MS);
    }
}

fn missing(sim: &LinkSim) -> usize {
    let ends: Vec<_> = sim.hosts.iter().map(|host| host.end).collect();
    ends.iter().flat_map(|a| ends.iter().map(|b| sim.checker.missing(*a, *b))).sum()
}

/// Installs a key ring on each host in turn, under load.
fn give(sim: &mut LinkSim, text: &str) {
    for host in 0..HOSTS {
        let keys = KeyRing::from_file_text(text).unwrap();
        sim.hosts[host].endpoint.set_keys(sim.now, keys).unwrap();
        talk(sim);
    }
}

fn mesh(seed: u64, loss: f64) -> LinkSim {
    let mut sim = LinkSim::new(seed, true);
    sim.network.faults.loss = loss;
    sim.add_peers(HOSTS);
    // Each link is dialled from one end only.
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        sim.connect(from, to);
    }
    sim.run_until(10 * SECOND, "up", |sim| {
        (0..HOSTS).all(|a| (0..HOSTS).all(|b| a == b || sim.is_established(a, b)))
    });
    sim
}

#[test]
fn key_rotation_under_load_preserves_all_sessions() {
    for seed in 0..scaled(20) {
        let mut sim = mesh(seed, if seed % 2 == 0 { 0.0 } else { 0.1 });
        let old = sim.keys.clone();
        let new = new_cluster_key([9; 32]);
        let before = sim.hosts.iter().map(|host| host.events.len()).sum::<usize>();
        give(&mut sim, &format!("{old}{new}"));
        give(&mut sim, &format!("{new}{old}"));
        let active = KeyRing::from_file_text(&new).unwrap().active(Role::Peer).unwrap();
        sim.run_until(30 * SECOND, "all links are on the new key", |sim| {
            let old = |a: usize, b: usize| sim.hosts[a].endpoint.has_old_key(sim.hosts[b].addr);
            (0..HOSTS).all(|a| (0..HOSTS).all(|b| a == b || !old(a, b)))
        });
        // Both ends may have redialled, so a handshake may still be pending.
        sim.run_until(30 * SECOND, "handshakes finish", |sim| {
            sim.hosts.iter().all(|host| {
                let handshakes = &host.endpoint.handshakes;
                handshakes.half_open.len() == 0
                    && handshakes.dials.values().all(|dial| dial.attempt.is_none())
            })
        });
        let handshakes = (0..HOSTS).map(|host| sim.stats(host).handshakes).sum::<u64>();
        give(&mut sim, &new);
        assert_eq!(
            (0..HOSTS).map(|host| sim.stats(host).handshakes).sum::<u64>(),
            handshakes,
            "the old key was still in use"
        );
        assert!(sim.hosts.iter().all(|host| host.endpoint.config.keys.cluster_keys().eq([active])));
        sim.run_until(30 * SECOND, "everything arrives", |sim| missing(sim) == 0);
        let after = sim.hosts.iter().map(|host| host.events.len()).sum::<usize>();
        assert_eq!(before, after, "seed {seed}: a session ended, or began");
    }
}

#[test]
fn removing_a_key_closes_client_links_that_use_it() {
    let mut sim = LinkSim::new(1, true);
    sim.add(sim.peer());
    sim.add(sim.client());
    sim.connect(1, 0);
    sim.run_until(SECOND, "up", |sim| sim.is_established(0, 1));
    let new = new_cluster_key([9; 32]);
    let both = KeyRing::from_file_text(&format!("{new}{}", sim.keys)).unwrap();
    sim.hosts[0].endpoint.set_keys(sim.now, both).unwrap();
    sim.run(SECOND);
    assert_eq!((sim.stats(0).links, sim.stats(0).handshakes), (1, 1), "the client link stays up");
    sim.hosts[0].endpoint.set_keys(sim.now, KeyRing::from_file_text(&new).unwrap()).unwrap();
    sim.run(5 * SECOND);
    assert_eq!(sim.stats(0).links, 0);
    assert!(
        sim.hosts[0].endpoint.set_keys(sim.now, KeyRing::empty()).is_err(),
        "a cluster with a key keeps one"
    );
}

#[test]
fn removing_a_key_drops_its_half_open_handshakes() {
    let mut sim = LinkSim::new(2, true);
    sim.add(sim.peer());
    sim.add(sim.client());
    sim.connect(1, 0);
    sim.run_until(SECOND, "a handshake that lacks its third leg", |sim| sim.stats(0).half_open == 1);
    let new = KeyRing::from_file_text(&new_cluster_key([9; 32])).unwrap();
    sim.hosts[0].endpoint.set_keys(sim.now, new).unwrap();
    sim.run(5 * SECOND);
    assert_eq!((sim.stats(0).links, sim.stats(0).handshakes), (0, 0));
}
