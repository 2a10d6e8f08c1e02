//! Keys are replaced within their usage limit, and sessions continue.

use haystack_kit::Faults;

use super::net::*;
use crate::datagram::{Peeked, peek};
use crate::frame::Class;
use crate::link::LinkEvent;

const LIMIT: u64 = 512;
/// The limit of a release that does not count.
const UNLIMITED: u64 = 1 << 62;

/// Host 0, a client or a peer, connected to the daemon at host 1.
fn pair(seed: u64, sealed: bool, client: bool, limits: [u64; 2]) -> Net {
    let mut net = Net::new(seed, sealed);
    let setups = [if client { net.client() } else { net.peer() }, net.peer()];
    for (mut setup, limit) in setups.into_iter().zip(limits) {
        setup.limits.packets_per_key = limit;
        net.add(setup);
    }
    net.connect(0, 1);
    net.run_until(SECOND, "connected", |net| net.is_established(0, 1) && net.is_established(1, 0));
    net.record = Some(Vec::new());
    net
}

/// Sends enough packets to use up three keys.
fn stream(net: &mut Net, from: usize) {
    for _ in 0..3 * LIMIT {
        net.send(from, 1 - from, Class::Client, 100).unwrap();
        net.run(20 * MS);
    }
}

/// Checks that every message arrives in the original session. Returns the most packets sent under one key.
fn finish(net: &mut Net) -> u64 {
    let (a, b) = (net.hosts[0].end, net.hosts[1].end);
    net.run_until(60 * SECOND, "delivery", |net| net.witness.missing(a, b) + net.witness.missing(b, a) == 0);
    let mut events = net.hosts.iter().flat_map(|host| &host.events);
    assert!(!events.any(|event| matches!(event, LinkEvent::Down { .. })), "a session ended");
    let counts = net.record.iter().flatten().filter_map(|wire| match peek(&wire.message) {
        Ok(Peeked::Short { packet_number, .. }) => Some(packet_number + 1),
        _ => None,
    });
    counts.max().unwrap()
}

#[test]
fn keys_are_replaced_early_even_if_only_one_end_counts() {
    for limits in [[LIMIT, LIMIT], [LIMIT, UNLIMITED], [UNLIMITED, LIMIT]] {
        for (client, from) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
            for (seed, rate) in [(1, 0.0), (2, 0.05), (3, 0.1)] {
                let mut net = pair(seed, true, client, limits);
                net.network.faults =
                    Faults { loss: rate, duplication: rate, replay: rate, jitter: MS, ..net.network.faults };
                stream(&mut net, from);
                let (used, handshakes) = (finish(&mut net), net.stats(0).handshakes);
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
        let mut net = pair(4, true, client, [LIMIT, LIMIT]);
        // Messages fit, a padded HELLO does not.
        let longest = core::mem::replace(&mut net.network.faults.mtu, 1000);
        stream(&mut net, from);
        assert!(!net.is_established(from, 1 - from));
        net.network.faults.mtu = longest;
        assert_eq!(finish(&mut net), LIMIT);
    }
}

#[test]
fn packets_that_fail_authentication_count_against_the_key() {
    let mut net = pair(5, true, false, [LIMIT, LIMIT]);
    net.send(0, 1, Class::Client, 100).unwrap();
    net.flush();
    let mut corrupt = net.record.as_ref().unwrap()[0].clone();
    *corrupt.message.last_mut().unwrap() ^= 1;
    for _ in 0..LIMIT {
        net.inject(1, corrupt.from, &corrupt.message);
        net.run(MS);
    }
    assert_eq!(net.stats(1).handshakes, 2);
    finish(&mut net);
}

#[test]
fn links_without_a_key_have_no_limit() {
    let mut net = pair(6, false, false, [LIMIT, LIMIT]);
    stream(&mut net, 0);
    assert!(finish(&mut net) >= 3 * LIMIT);
}
