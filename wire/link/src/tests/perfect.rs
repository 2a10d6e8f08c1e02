//! Randomized tests of the perfect-link properties under network faults: reliable delivery (PL1), no duplication (PL2),
//! no creation (PL3) and FIFO order.

use std::net::SocketAddr;

use haystack_base::rng::Rng;
use haystack_base::time::Duration;
use haystack_kit::{Faults, scaled};

use super::super::{DownReason, LinkEvent};
use super::harness::*;
use crate::frame::Class;

fn random_len(rng: &mut Rng) -> usize {
    match rng.below(20) {
        0 => 0,
        1..=12 => rng.below(300) as usize,
        13..=17 => rng.below(4_000) as usize,
        _ => rng.below(14_000) as usize,
    }
}

fn random_faults(rng: &mut Rng) -> Faults {
    let mut some = |most: f64| if rng.chance(0.5) { rng.below(1000) as f64 / 1000.0 * most } else { 0.0 };
    let loss = some(0.4);
    let duplication = some(0.3);
    let corruption = some(0.1);
    let replay = some(0.1);
    let delay = Duration::from_micros(10 + rng.below(60_000));
    let jitter = if rng.chance(0.5) { Duration::from_micros(rng.below(100_000)) } else { Duration::ZERO };
    Faults { loss, duplication, corruption, truncation: 0.3 * corruption, delay, jitter, replay, ..ETHERNET }
}

fn all_arrived(sim: &LinkSim) -> bool {
    let ends: Vec<_> = sim.hosts.iter().map(|host| host.end).collect();
    ends.iter().all(|a| ends.iter().all(|b| sim.checker.missing(*a, *b) == 0))
}

/// Randomly cuts or heals the network, or repeats a handshake, between two linked hosts.
fn disturb(sim: &mut LinkSim, a: usize, b: usize) {
    if sim.rng.chance(0.2) {
        sim.network.cut(sim.hosts[a].addr, sim.hosts[b].addr);
    }
    if sim.rng.chance(0.2) {
        sim.network.heal();
    }
    if sim.rng.chance(0.2) {
        let now = sim.now;
        let addr = sim.hosts[b].addr;
        sim.hosts[a].endpoint.unreachable(now, addr);
    }
}

fn send_some(sim: &mut LinkSim, a: usize, b: usize) {
    let classes = sim.classes(a, b);
    for _ in 0..sim.rng.below(40) {
        let class = classes[sim.rng.below(classes.len() as u64) as usize];
        let len = random_len(&mut sim.rng);
        if sim.send(a, b, class, len).is_err() {
            break;
        }
    }
}

/// Sends random traffic between three peers over a faulty network, then heals the network and checks that every message
/// arrives. Returns the trace hash.
fn storm(seed: u64, sealed: bool) -> u64 {
    storm_in(LinkSim::new(seed, sealed), seed)
}

fn storm_in(mut sim: LinkSim, seed: u64) -> u64 {
    sim.add_peers(3);
    sim.network.faults = random_faults(&mut sim.rng);
    for (a, b) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
        sim.connect(a, b);
    }
    for _ in 0..60 {
        let pause = Duration::from_micros(sim.rng.below(100_000));
        sim.run(pause);
        let a = sim.rng.below(3) as usize;
        let b = sim.rng.below(3) as usize;
        disturb(&mut sim, a, b);
        send_some(&mut sim, a, b);
    }
    sim.network.heal();
    sim.network.faults.loss = sim.network.faults.loss.min(0.2);
    sim.run_until(120 * SECOND, "everything arrives", all_arrived);
    sim.run_until(30 * SECOND, "all links up", |sim| sim.hosts.iter().all(|host| host.links.len() >= 2));
    sim.run(2 * SECOND);
    for host in &sim.hosts {
        assert_eq!(host.links.len(), 2, "seed {seed}: one Up per pair of processes");
        assert!(!host.events.iter().any(|event| matches!(event, LinkEvent::Down { .. })), "seed {seed}");
    }
    sim.trace
}

#[test]
fn pl1_pl2_pl3_delivery_is_exactly_once_and_fifo_unsealed() {
    (0..scaled(80)).for_each(|seed| {
        storm(seed, false);
    });
}

#[test]
fn pl1_pl2_pl3_delivery_is_exactly_once_and_fifo_sealed() {
    (1000..1000 + scaled(50)).for_each(|seed| {
        storm(seed, true);
    });
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in [3, 4] {
        assert_eq!(storm(seed, false), storm(seed, false));
    }
}

#[test]
fn spurious_timeouts_do_not_change_the_trace() {
    for seed in 5..5 + scaled(10) {
        let mut sim = LinkSim::new(seed, false);
        sim.spurious = true;
        assert_eq!(storm_in(sim, seed), storm(seed, false), "seed {seed}");
    }
}

/// Runs traffic while processes restart and clients close their links at random.
fn churn(seed: u64, sealed: bool) {
    let mut sim = LinkSim::new(seed, sealed);
    let peer = sim.peer();
    let client = sim.client();
    let setups = [peer.clone(), peer.clone(), peer, client];
    for setup in &setups {
        sim.add(setup.clone());
    }
    sim.network.faults = random_faults(&mut sim.rng);
    let calls = [(0, 1), (1, 0), (0, 2), (2, 1), (3, 0), (3, 1), (3, 2)];
    for (a, b) in calls {
        sim.connect(a, b);
    }
    for _ in 0..80 {
        let pause = Duration::from_micros(sim.rng.below(200_000));
        sim.run(pause);
        let a = sim.rng.below(4) as usize;
        let b = sim.rng.below(4) as usize;
        disturb(&mut sim, a, b);
        send_some(&mut sim, a, b);
        if sim.rng.chance(0.1) {
            let dead = (sim.hosts[a].end, sim.hosts[a].role);
            sim.restart(a, setups[a].clone());
            for (from, to) in calls {
                if from == a {
                    sim.connect(from, to);
                }
            }
            // Sometimes declare the old process dead.
            if let Some(link) = sim.hosts[b].endpoint.table.by_end.get(&dead).copied()
                && sim.rng.chance(0.5)
            {
                sim.hosts[b].endpoint.gone(link);
            }
        }
        if sim.rng.chance(0.05)
            && let Some(link) = sim.link(3, b)
        {
            let now = sim.now;
            sim.hosts[3].endpoint.close(now, link);
        }
        // A daemon may also end a session that its client has not heard from yet.
        if sim.rng.chance(0.1)
            && let Some(link) = sim.link(b, 3)
        {
            let now = sim.now;
            sim.hosts[b].endpoint.close(now, link);
        }
    }
    sim.network.heal();
    sim.network.faults = Faults { delay: sim.network.faults.delay, ..ETHERNET };
    let up =
        |sim: &LinkSim| calls.iter().all(|(a, b)| sim.is_established(*a, *b) && sim.is_established(*b, *a));
    // Send heartbeats, since an idle link does not detect a restart.
    for _ in 0..200 {
        sim.heartbeats();
        sim.run(50 * MS);
    }
    assert!(up(&sim), "seed {seed}: everyone reaches everyone");
    // Closed sessions may have lost messages, but everything sent from now on must arrive.
    sim.checker.forget_missing();
    for (a, b) in calls {
        for class in sim.classes(a, b).iter().copied() {
            (0..5).for_each(|_| {
                let _ = sim.send(a, b, class, 700);
                let _ = sim.send(b, a, class, 700);
            });
        }
    }
    sim.run_until(60 * SECOND, "a new batch arrives", all_arrived);
    assert!(sim.hosts.iter().all(|host| host.downs(DownReason::Violation) == 0), "seed {seed}");
}

#[test]
fn messages_stay_in_their_session_across_restarts_and_closes_unsealed() {
    (2000..2000 + scaled(80)).for_each(|seed| churn(seed, false));
}

#[test]
fn messages_stay_in_their_session_across_restarts_and_closes_sealed() {
    (3000..3000 + scaled(40)).for_each(|seed| churn(seed, true));
}

/// The receiver delivers messages, and ends their session before the sender has heard from it. Either may dial again.
#[test]
fn pl2_holds_across_a_reconnection_after_an_unconfirmed_session() {
    for (seed, dialer) in [(0, 0), (1, 0), (2, 1), (3, 1)] {
        let mut sim = LinkSim::new(seed, seed % 2 == 0);
        sim.add_peers(2);
        let addrs = [sim.hosts[0].addr, sim.hosts[1].addr];
        sim.connect(0, 1);
        sim.run_until(SECOND, "up here", |sim| sim.link(0, 1).is_some());
        sim.network.cut(addrs[1], addrs[0]);
        sim.hosts[0].endpoint.disconnect(addrs[1]);
        for class in Class::ALL {
            sim.send(0, 1, class, 100).unwrap();
        }
        sim.run_until(SECOND, "deliveries", |sim| sim.checker.deliveries == 4);
        let link = sim.link(1, 0).unwrap();
        let now = sim.now;
        sim.hosts[1].endpoint.close(now, link);
        sim.run(3 * SECOND);
        sim.network.heal();
        sim.connect(dialer, 1 - dialer);
        let now = sim.now;
        sim.hosts[dialer].endpoint.unreachable(now, addrs[1 - dialer]);
        sim.run(5 * SECOND);
        assert!(sim.is_established(0, 1) && sim.is_established(1, 0), "seed {seed}");
        assert_eq!(sim.checker.deliveries, 4, "seed {seed}");
        assert_eq!(sim.hosts[0].downs(DownReason::Replaced), 1, "seed {seed}");
    }
}

/// Both processes dial alias addresses, so neither detects the simultaneous open.
#[test]
fn undetected_simultaneous_open_yields_one_session_and_reports_any_loss() {
    for seed in 4000..4000 + scaled(60) {
        let mut sim = LinkSim::new(seed, seed % 2 == 0);
        sim.add_peers(2);
        let now = sim.now;
        for (host, alias) in [(0, "10.1.0.1:7400"), (1, "10.1.0.2:7400")] {
            let alias = alias.parse().unwrap();
            sim.aliases.push((alias, host));
            sim.hosts[1 - host].endpoint.connect(now, alias);
        }
        sim.network.faults.jitter = sim.rng.below(3) as u32 * MS;
        sim.network.faults.loss = sim.rng.below(3) as f64 * 0.1;
        for _ in 0..40 {
            sim.run(MS);
            send_some(&mut sim, 0, 1);
            send_some(&mut sim, 1, 0);
        }
        sim.run_until(30 * SECOND, "up", |sim| sim.hosts.iter().all(|host| !host.links.is_empty()));
        sim.run(30 * SECOND);
        for (from, to) in [(0, 1), (1, 0)] {
            let host = &sim.hosts[from];
            let reported =
                |event: &LinkEvent| if let LinkEvent::Down { unacked, .. } = event { *unacked } else { 0 };
            let missing = sim.checker.missing(host.end, sim.hosts[to].end) as u64;
            assert!(missing <= host.events.iter().map(reported).sum(), "seed {seed}: {:?}", host.events);
            assert!(host.downs(DownReason::Replaced) <= 2, "seed {seed}: {:?}", host.events);
        }
        sim.checker.forget_missing();
        send_some(&mut sim, 0, 1);
        send_some(&mut sim, 1, 0);
        sim.run_until(120 * SECOND, "a new batch arrives", all_arrived);
    }
}

#[test]
fn a_message_of_16_mib_arrives_over_a_bad_path() {
    let mut sim = LinkSim::pair(5, false);
    sim.network.faults = Faults { loss: 0.02, duplication: 0.02, delay: MS, jitter: MS, ..ETHERNET };
    sim.send(0, 1, Class::Bulk, 16 << 20).unwrap();
    sim.send(0, 1, Class::Broadcast, 100).unwrap();
    sim.run_until(60 * SECOND, "16 MiB", all_arrived);
}

#[test]
#[ignore = "tests/run full-size"]
fn peer_link_survives_a_day_of_silence() {
    let mut sim = LinkSim::pair(6, true);
    sim.cut(0, 1);
    sim.send(0, 1, Class::Broadcast, 100).unwrap();
    sim.run(24 * 3600 * SECOND);
    sim.network.heal();
    sim.run_until(2 * SECOND, "the message of yesterday", all_arrived);
    assert!(sim.hosts.iter().all(|host| host.links.len() == 1 && host.events.len() == 1));
}

/// Two hosts with two addresses each, connected by two separate paths.
fn two_ways(seed: u64) -> (LinkSim, [SocketAddr; 2], [SocketAddr; 2]) {
    let mut sim = LinkSim::new(seed, true);
    sim.add_peers(2);
    let here = sim.hosts[0].addr;
    let there = sim.hosts[1].addr;
    let other_here = "10.1.0.1:7400".parse().unwrap();
    let other_there = "10.1.0.2:7400".parse().unwrap();
    sim.aliases.extend([(other_here, 0), (other_there, 1)]);
    sim.routes.push((other_there, other_here));
    (sim, [here, there], [other_here, other_there])
}

/// One host dials over both paths. The second path's WELCOME arrives after the first path has carried messages one way,
/// so it names a stale session.
fn late_answer_over_another_way(seed: u64, confirmed: bool) {
    let (mut sim, [here, there], [other_here, other_there]) = two_ways(seed);
    let now = sim.now;
    sim.hosts[0].endpoint.connect(now, other_there);
    sim.record = Some(Vec::new());
    sim.run_until(SECOND, "half open", |sim| sim.stats(1).half_open == 1);
    sim.network.drop_in_flight();
    let answer = sim.record.take().unwrap().pop().unwrap();
    assert_eq!((answer.from, answer.to), (other_there, other_here));
    sim.network.cut(other_there, other_here);
    sim.connect(0, 1);
    sim.run_until(SECOND, "up here", |sim| sim.is_established(0, 1));
    if confirmed {
        sim.run(10 * MS);
    }
    sim.network.cut(there, here);
    for class in Class::ALL {
        sim.send(0, 1, class, 100).unwrap();
    }
    sim.run(4 * SECOND);
    assert_eq!(sim.checker.deliveries, 4);
    sim.inject(0, answer.from, &answer.message);
    sim.run(SECOND);
    sim.network.heal();
    sim.run(5 * SECOND);
    for (from, to) in [(0, 1), (1, 0)] {
        sim.send(from, to, Class::Client, 100).unwrap();
    }
    sim.run(5 * SECOND);
    assert_eq!(sim.checker.deliveries, 6);
    assert!(sim.hosts.iter().all(|host| host.events.len() == 1), "one session from beginning to end");
}

#[test]
fn late_welcome_on_second_path_neither_ends_nor_duplicates_the_session() {
    for seed in 0..4 {
        late_answer_over_another_way(seed, false);
        late_answer_over_another_way(seed, true);
    }
}

#[test]
fn late_handshake_completion_on_second_path_duplicates_no_message() {
    for seed in 0..4 {
        let (mut sim, [here, there], [_, other_there]) = two_ways(seed);
        sim.connect(0, 1);
        sim.run_until(SECOND, "up here", |sim| sim.is_established(0, 1));
        sim.network.drop_in_flight();
        sim.cut(0, 1);
        sim.record = Some(Vec::new());
        sim.send(0, 1, Class::Broadcast, 100).unwrap();
        sim.flush();
        let late = sim.record.take().unwrap().pop().unwrap();
        assert_eq!((late.from, late.to), (here, there));
        sim.run(3 * SECOND);
        let now = sim.now;
        let before = sim.stats(1).welcome_out;
        sim.hosts[0].endpoint.connect(now, other_there);
        sim.run_until(SECOND, "an answer over the other way", |sim| sim.stats(1).welcome_out > before);
        sim.inject(1, late.from, &late.message);
        sim.run(5 * SECOND);
        sim.network.heal();
        sim.run(5 * SECOND);
        // The sender cannot tell whether its message has arrived in the first session, so it must not send it again.
        assert_eq!((sim.checker.deliveries, sim.hosts[0].downs(DownReason::Replaced)), (0, 1));
        assert!(sim.link(0, 1).is_some() && sim.link(1, 0).is_some());
    }
}
