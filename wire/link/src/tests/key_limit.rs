//! Keys are replaced within their usage limit, and sessions continue.

use haystack_kit::Faults;

use super::harness::*;
use crate::LinkEvent;
use crate::datagram::{Peeked, peek};
use crate::frame::Class;

const LIMIT: u64 = 512;
/// Imitates a release that does not limit key usage.
const UNLIMITED: u64 = 1 << 62;

/// Host 0, a client or a peer, connected to the daemon at host 1.
fn pair(seed: u64, sealed: bool, client: bool, limits: [u64; 2]) -> LinkSim {
    let mut sim = LinkSim::new(seed, sealed);
    let setups = [if client { sim.client() } else { sim.peer() }, sim.peer()];
    for (mut setup, limit) in setups.into_iter().zip(limits) {
        setup.limits.packets_per_key = limit;
        sim.add(setup);
    }
    sim.connect(0, 1);
    sim.run_until(SECOND, "connected", |sim| sim.is_established(0, 1) && sim.is_established(1, 0));
    sim.record = Some(Vec::new());
    sim
}

/// Sends enough packets to use up three keys.
fn stream(sim: &mut LinkSim, from: usize) {
    for _ in 0..3 * LIMIT {
        sim.send(from, 1 - from, Class::Client, 100).unwrap();
        sim.run(20 * MS);
    }
}

/// Checks that every message arrives in the original session. Returns the most packets sent under one key.
fn finish(sim: &mut LinkSim) -> u64 {
    let a = sim.hosts[0].end;
    let b = sim.hosts[1].end;
    sim.run_until(60 * SECOND, "delivery", |sim| sim.checker.missing(a, b) + sim.checker.missing(b, a) == 0);
    let mut events = sim.hosts.iter().flat_map(|host| &host.events);
    assert!(!events.any(|event| matches!(event, LinkEvent::Down { .. })), "a session ended");
    let counts = sim.record.iter().flatten().filter_map(|wire| match peek(&wire.message) {
        Ok(Peeked::Short { packet_number, .. }) => Some(packet_number + 1),
        _ => None,
    });
    counts.max().unwrap()
}

#[test]
#[ignore = "tests/run full-size"]
fn keys_are_replaced_early_even_if_only_one_end_tracks_usage() {
    for limits in [[LIMIT, LIMIT], [LIMIT, UNLIMITED], [UNLIMITED, LIMIT]] {
        for (client, from) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
            for (seed, rate) in [(1, 0.0), (2, 0.05), (3, 0.1)] {
                let mut sim = pair(seed, true, client, limits);
                sim.network.faults =
                    Faults { loss: rate, duplication: rate, replay: rate, jitter: MS, ..sim.network.faults };
                stream(&mut sim, from);
                let used = finish(&mut sim);
                let handshakes = sim.stats(0).handshakes;
                let case = format!("{limits:?}, client {client}, from {from}, seed {seed}");
                assert!(used < LIMIT, "{case}: {used} packets under one key");
                assert!(handshakes < 16, "{case}: {handshakes} handshakes");
            }
        }
    }
}

#[test]
fn an_exhausted_key_is_not_used_while_handshakes_fail() {
    for (client, from) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let mut sim = pair(4, true, client, [LIMIT, LIMIT]);
        // Limit the datagram size so that messages fit but a padded HELLO does not.
        let longest = core::mem::replace(&mut sim.network.faults.mtu, 1000);
        stream(&mut sim, from);
        assert!(!sim.is_established(from, 1 - from));
        sim.network.faults.mtu = longest;
        assert_eq!(finish(&mut sim), LIMIT);
    }
}

#[test]
fn packets_that_fail_authentication_count_against_the_key() {
    let mut sim = pair(5, true, false, [LIMIT, LIMIT]);
    sim.send(0, 1, Class::Client, 100).unwrap();
    sim.flush();
    let mut corrupt = sim.record.as_ref().unwrap()[0].clone();
    *corrupt.message.last_mut().unwrap() ^= 1;
    for _ in 0..LIMIT {
        sim.inject(1, corrupt.from, &corrupt.message);
        sim.run(MS);
    }
    assert_eq!(sim.stats(1).handshakes, 2);
    finish(&mut sim);
}

#[test]
fn unsealed_links_have_no_packet_limit() {
    let mut sim = pair(6, false, false, [LIMIT, LIMIT]);
    stream(&mut sim, 0);
    assert!(finish(&mut sim) >= 3 * LIMIT);
}
