//! Link establishment, resumption and termination.

use std::assert_matches;

use haystack_base::ids::Boot;

use super::super::*;
use super::harness::*;
use crate::datagram::{LongKind, Peeked, VERSIONS, Versions, peek};
use crate::frame::Class;
use crate::keys::{KeyRing, Rights, Role, new_cluster_key};

/// The sender and kind of each recorded datagram.
fn transcript(sim: &LinkSim) -> Vec<String> {
    let name = |addr| sim.hosts.iter().position(|host| host.addr == addr).unwrap_or(9);
    let line = |wire: &Wire| {
        let what = match peek(&wire.message) {
            Ok(Peeked::Short { packet_number, .. }) => format!("packet {packet_number}"),
            Ok(Peeked::Long { kind, .. }) => {
                let kinds = [LongKind::Hello, LongKind::Retry, LongKind::Welcome];
                format!("{:?}", kinds.into_iter().find(|known| *known as u8 == kind).unwrap())
            }
            Ok(Peeked::Reset(_)) => "Reset".to_owned(),
            Ok(Peeked::VersionNegotiation { .. }) => "VerNeg".to_owned(),
            Err(reason) => format!("{reason:?}"),
        };
        format!("{}: {what}", name(wire.from))
    };
    sim.record.as_deref().unwrap_or_default().iter().map(line).collect()
}

fn two(seed: u64, sealed: bool) -> LinkSim {
    let mut sim = LinkSim::new(seed, sealed);
    sim.add_peers(2);
    sim.record = Some(Vec::new());
    sim
}

fn both_up(sim: &LinkSim) -> bool {
    sim.is_established(0, 1) && sim.is_established(1, 0)
}

#[test]
fn a_handshake_takes_five_datagrams_and_two_round_trips() {
    for sealed in [false, true] {
        let mut sim = two(1, sealed);
        sim.connect(0, 1);
        let took = sim.run_until(SECOND, "up", both_up);
        assert_eq!(took, 5 * MS);
        sim.run(SECOND);
        let expected =
            ["0: Hello", "1: Retry", "0: Hello", "1: Welcome", "0: packet 0", "1: packet 0", "0: packet 1"];
        assert_eq!(transcript(&sim), expected, "the last two: credits, and their acknowledgement");
        let record = sim.record.as_deref().unwrap();
        assert!(record.iter().all(|wire| wire.message.len() <= 1200));
        for at in [0, 1] {
            let host = &sim.hosts[at];
            let remote = sim.hosts[1 - at].end;
            let link = host.links[0];
            let up = LinkEvent::Up { link, remote, role: Role::Peer, addr: sim.hosts[1 - at].addr };
            assert_eq!(host.events, [up]);
            let remote = host.endpoint.remote(link).unwrap();
            assert!(remote.established && remote.srtt < 10 * MS, "{remote:?}");
        }
    }
}

#[test]
fn handshake_completes_once_despite_loss_of_any_datagram() {
    for lost in 0..7 {
        for called in [false, true] {
            let mut sim = two(2 + lost, true);
            sim.connect(0, 1);
            if called {
                sim.connect(1, 0);
            }
            let until = sim.now + 2 * SECOND;
            let mut dropped = false;
            loop {
                let sent = sim.record.as_ref().unwrap().len() as u64;
                // Drop the chosen datagram along with all others in flight.
                let cut = sent > lost && !dropped;
                if cut {
                    sim.network.drop_in_flight();
                    dropped = true;
                }
                if !sim.step(until) {
                    break;
                }
            }
            assert!(both_up(&sim), "datagram {lost} lost: {:?}", transcript(&sim));
            sim.send(0, 1, Class::Client, 10).unwrap();
            sim.send(1, 0, Class::Client, 10).unwrap();
            sim.run_until(SECOND, "messages", |sim| sim.checker.deliveries == 2);
            assert!(sim.hosts.iter().all(|host| host.events.len() == 1), "datagram {lost} lost");
        }
    }
}

#[test]
fn lower_node_id_wins_simultaneous_open() {
    for seed in 0..20 {
        let mut sim = two(seed, seed % 2 == 0);
        sim.connect(0, 1);
        sim.connect(1, 0);
        sim.run_until(SECOND, "up", both_up);
        sim.run(3 * SECOND);
        let lower = usize::from(sim.hosts[1].end.node < sim.hosts[0].end.node);
        assert_eq!(sim.stats(lower).welcome_out, 0, "seed {seed}");
        assert_eq!(sim.stats(1 - lower).welcome_out, 1, "seed {seed}");
        for host in [0, 1] {
            assert_eq!((sim.stats(host).handshakes, sim.stats(host).links), (1, 1), "seed {seed}");
            assert_eq!(sim.stats(host).reset_out, 0, "seed {seed}");
        }
    }
}

#[test]
fn repeated_handshake_resumes_the_session() {
    let mut sim = LinkSim::pair(7, true);
    for round in 0..20 {
        for class in Class::ALL {
            (0..20).for_each(|_| sim.send(0, 1, class, 400).unwrap());
            (0..20).for_each(|_| sim.send(1, 0, class, 400).unwrap());
        }
        let caller = round % 2;
        let now = sim.now;
        let first = sim.hosts[0].addr;
        let addr = sim.hosts[1 - caller].addr;
        sim.hosts[1].endpoint.connect(now, first);
        sim.hosts[caller].endpoint.unreachable(now, addr);
        sim.run(5 * MS);
    }
    sim.run(2 * SECOND);
    assert_eq!(sim.checker.deliveries, 20 * 20 * 8);
    for host in [0, 1] {
        assert!(sim.stats(host).handshakes > 10, "{}", sim.stats(host).handshakes);
        assert_eq!(sim.hosts[host].events.len(), 1, "one Up and nothing else");
        assert_eq!(sim.stats(host).reset_out, 0, "late packets of a replaced association cause no RESET");
    }
}

#[test]
fn a_new_process_at_an_old_address_gets_a_link_of_its_own() {
    for sealed in [false, true] {
        let mut sim = LinkSim::pair(8, sealed);
        let old = sim.link(0, 1).unwrap();
        let setup = sim.peer();
        sim.send(0, 1, Class::Broadcast, 100).unwrap();
        sim.run(SECOND);
        sim.restart(1, setup);
        // A message for the old process must never reach its successor.
        sim.hosts[0].endpoint.send(sim.now, old, Class::Broadcast, message(77, 100)).unwrap();
        sim.run_until(2 * SECOND, "the new process is found", both_up);
        let new = sim.link(0, 1).unwrap();
        assert_ne!(old, new);
        sim.send(0, 1, Class::Broadcast, 100).unwrap();
        sim.run(5 * SECOND);
        assert_eq!(sim.checker.missing(sim.hosts[0].end, sim.hosts[1].end), 0);
        let remote = sim.hosts[0].endpoint.remote(old).expect("only proof of death ends a link");
        assert!(!remote.established);
        sim.hosts[0].endpoint.gone(old);
        sim.flush();
        let down = sim.hosts[0].events.last().unwrap();
        assert_matches!(down, LinkEvent::Down { link, unacked: 1, reason: DownReason::Gone, .. } if *link == old);
        assert_eq!(
            sim.hosts[0].endpoint.send(sim.now, old, Class::Client, message(1, 1)),
            Err(SendError::Gone)
        );
    }
}

#[test]
fn restarted_peer_is_reconnected_even_if_only_fair_loss_messages_are_sent() {
    let mut sim = LinkSim::pair(9, true);
    let old = sim.link(0, 1).unwrap();
    let setup = sim.peer();
    sim.restart(1, setup);
    for _ in 0..40 {
        let _ = sim.hosts[0].endpoint.send_datagram(sim.now, old, message(0, 50));
        sim.run(100 * MS);
    }
    assert!(both_up(&sim));
}

#[test]
fn process_declared_dead_cannot_reconnect() {
    let mut sim = LinkSim::pair(10, true);
    let link = sim.link(0, 1).unwrap();
    sim.hosts[0].endpoint.gone(link);
    sim.send(1, 0, Class::Client, 100).unwrap();
    sim.run(10 * SECOND);
    assert_eq!((sim.stats(0).links, sim.checker.deliveries), (0, 0));
    assert!(sim.stats(0).drop_gone > 0);
}

#[test]
fn client_claiming_a_peer_id_gets_none_of_its_messages() {
    let mut sim = LinkSim::new(12, true);
    let client = sim.client();
    sim.add_peers(2);
    let victim = sim.hosts[1].end;
    for boot in [1, u64::MAX >> 4] {
        let impostor = sim.add_as(client.clone(), LinkEnd { boot: Boot(boot), ..victim });
        sim.connect(impostor, 0);
        sim.run_until(SECOND, "up", |sim| sim.link(0, impostor).is_some());
        assert_eq!(sim.hosts[0].endpoint.link_to(victim.node), None);
    }
    sim.connect(1, 0);
    sim.run_until(SECOND, "up", |sim| sim.link(0, 1).is_some());
    assert_eq!(sim.hosts[0].endpoint.link_to(victim.node), sim.link(0, 1));
}

#[test]
fn client_claiming_a_peer_identity_cannot_lock_the_peer_out() {
    for order in ["the client first", "the peer first", "the client before the peer's third leg"] {
        let mut sim = LinkSim::new(13, true);
        let client = sim.client();
        sim.add_peers(2);
        let victim = sim.hosts[1].end;
        let impostor = sim.add_as(client, victim);
        let (first, second) = if order == "the client first" { (impostor, 1) } else { (1, impostor) };
        sim.connect(first, 0);
        sim.run(if order.ends_with("first") { SECOND } else { MS });
        sim.connect(second, 0);
        sim.run(3 * SECOND);
        let endpoint = &sim.hosts[0].endpoint;
        let link = endpoint.link_to(victim.node).and_then(|link| endpoint.remote(link));
        assert_eq!(link.map(|remote| remote.addr), Some(sim.hosts[1].addr), "{order}");
        assert_eq!(endpoint.role_at(sim.hosts[impostor].addr), Some(Role::Client(Rights::ALL)), "{order}");
        assert!(sim.hosts.iter().all(|host| host.events.len() <= 2), "{order}: nobody's link ended");
        assert_eq!(sim.stats(0).handshakes, 2, "{order}");
    }
}

#[test]
fn idle_client_link_ends_and_is_redialled() {
    let mut sim = LinkSim::new(11, true);
    sim.add(sim.peer());
    sim.add(sim.client());
    sim.connect(1, 0);
    sim.run_until(SECOND, "up", |sim| sim.link(0, 1).is_some());
    let LinkEvent::Up { role, .. } = sim.hosts[0].events[0] else { panic!("no Up") };
    assert_matches!(role, Role::Client(rights) if rights == Rights::ALL);
    sim.run(299 * SECOND);
    assert_eq!(sim.stats(0).links, 1);
    sim.run(3 * SECOND);
    for host in [0, 1] {
        assert_eq!(sim.hosts[host].downs(DownReason::Idle), 1, "host {host}");
        assert_eq!(sim.hosts[host].links.len(), 2, "the address is redialled");
    }
    let addr = sim.hosts[0].addr;
    sim.hosts[1].endpoint.disconnect(addr);
    sim.run(3600 * SECOND);
    assert_eq!((sim.stats(0).links, sim.stats(1).links), (0, 0));
}

#[test]
fn session_is_replaced_after_a_lost_close_frame_and_both_ends_report_down() {
    for sealed in [false, true] {
        let mut sim = LinkSim::new(12, sealed);
        sim.add(sim.peer());
        sim.add(sim.client());
        sim.connect(1, 0);
        sim.run_until(SECOND, "up", |sim| sim.link(0, 1).is_some());
        sim.send(1, 0, Class::Client, 50).unwrap();
        sim.run(SECOND);
        // The CLOSE frame is lost.
        let now = sim.now;
        let link = sim.link(0, 1).unwrap();
        sim.hosts[0].endpoint.close(now, link);
        sim.cut(0, 1);
        sim.flush();
        sim.network.heal();
        assert_eq!(sim.hosts[0].downs(DownReason::ClosedHere), 1);
        sim.send(1, 0, Class::Client, 50).unwrap();
        sim.run(3 * SECOND);
        assert_eq!(sim.hosts[1].downs(DownReason::Replaced), 1);
        let down = sim.hosts[1].events[1].clone();
        assert_matches!(down, LinkEvent::Down { unacked: 1, .. });
        sim.send(1, 0, Class::Client, 50).unwrap();
        sim.run(SECOND);
        assert_eq!(sim.checker.deliveries, 2);
    }
}

#[test]
fn closing_a_link_ends_it_at_both_ends() {
    let mut sim = LinkSim::pair(13, true);
    let link = sim.link(0, 1).unwrap();
    let addr = sim.hosts[1].addr;
    sim.hosts[0].endpoint.disconnect(addr);
    sim.hosts[0].endpoint.close(sim.now, link);
    sim.run(SECOND);
    assert_eq!(sim.hosts[0].downs(DownReason::ClosedHere), 1);
    assert_eq!(sim.hosts[1].downs(DownReason::Closed), 1);
    assert_eq!((sim.stats(0).links, sim.stats(1).links), (0, 0));
}

#[test]
fn wrong_or_missing_key_gets_no_link() {
    let other = KeyRing::from_file_text(&new_cluster_key([3; 32])).unwrap();
    for keys in [other, KeyRing::empty()] {
        let mut sim = LinkSim::new(14, true);
        let setup = sim.peer();
        sim.add(setup.clone());
        sim.add(Setup { keys, ..setup });
        sim.connect(0, 1);
        sim.connect(1, 0);
        sim.run(5 * SECOND);
        for host in [0, 1] {
            let stats = sim.stats(host);
            assert_eq!((stats.links, stats.retry_out, stats.reset_out), (0, 0, 0));
            assert!(stats.dropped.iter().sum::<u64>() > 5);
        }
    }
}

#[test]
fn two_addresses_of_one_process_share_one_link() {
    let mut sim = LinkSim::pair(15, true);
    let other = "10.9.9.9:7400".parse().unwrap();
    sim.aliases.push((other, 1));
    sim.hosts[0].endpoint.connect(sim.now, other);
    sim.run(5 * SECOND);
    for host in [0, 1] {
        assert_eq!((sim.stats(host).links, sim.stats(host).handshakes), (1, 1));
    }
    // The second address takes over when the first fails.
    sim.cut(0, 1);
    sim.send(0, 1, Class::Client, 10).unwrap();
    sim.send(1, 0, Class::Client, 10).unwrap();
    sim.run(8 * SECOND);
    assert_eq!(sim.checker.deliveries, 2);
    assert_eq!(sim.hosts[0].events.len(), 1);
}

#[test]
fn role_at_distinguishes_peer_and_client_addresses() {
    let mut sim = LinkSim::pair(16, true);
    let setup = sim.client();
    let client = sim.add(setup);
    sim.connect(client, 0);
    sim.run(SECOND);
    assert!(sim.is_established(0, 1) && sim.is_established(0, client));
    let addrs = [0, 1, client].map(|host| sim.hosts[host].addr);
    let roles = [None, Some(Role::Peer), Some(Role::Client(Rights::ALL))];
    assert_eq!(addrs.map(|addr| sim.hosts[0].endpoint.role_at(addr)), roles);
    // A dialled address counts as a peer.
    let called = "10.9.9.9:7400".parse().unwrap();
    sim.hosts[0].endpoint.connect(sim.now, called);
    assert_eq!(sim.hosts[0].endpoint.role_at(called), Some(Role::Peer));
}

/// Runs a handshake until host 0 has the WELCOME, then drops everything that host 0 sends.
fn without_third_leg(sim: &mut LinkSim) {
    sim.connect(0, 1);
    sim.run_until(SECOND, "a WELCOME", |sim| sim.stats(1).welcome_out == 1);
    sim.network.heal();
    sim.network.cut(sim.hosts[0].addr, sim.hosts[1].addr);
    sim.run_until(SECOND, "half of a link", |sim| sim.link(0, 1).is_some());
    sim.flush();
    assert_eq!(sim.stats(1).half_open, 1);
}

#[test]
fn handshake_completes_only_from_the_validated_address() {
    let mut sim = two(17, true);
    without_third_leg(&mut sim);
    let third = sim.record.as_ref().unwrap().last().unwrap().clone();
    sim.inject(1, "10.6.6.6:666".parse().unwrap(), &third.message);
    assert_eq!((sim.stats(1).links, sim.stats(1).half_open), (0, 1));
    sim.inject(1, third.from, &third.message);
    assert_eq!((sim.stats(1).links, sim.stats(1).half_open), (1, 0));
}

#[test]
fn unconfirmed_session_restarts_silently_only_if_it_has_transmitted_nothing() {
    for (answered, count) in [(false, 0), (true, 0), (false, 10), (true, 10)] {
        let mut sim = two(18, true);
        without_third_leg(&mut sim);
        for class in Class::ALL {
            (0..count).for_each(|_| sim.send(0, 1, class, 500).unwrap());
        }
        sim.run(15 * SECOND);
        assert_eq!(sim.stats(1).half_open, 0);
        let now = sim.now;
        let addr = sim.hosts[1].addr;
        if answered {
            // Let host 1 initiate the next handshake.
            sim.hosts[0].endpoint.disconnect(addr);
            sim.run(5 * MS);
            sim.network.heal();
            sim.connect(1, 0);
            sim.run(6 * MS);
            assert_eq!(sim.stats(0).welcome_out, 1);
        } else {
            sim.network.heal();
            sim.hosts[0].endpoint.unreachable(now, addr);
        }
        sim.run_until(3 * SECOND, "up", both_up);
        sim.send(0, 1, Class::Broadcast, 500).unwrap();
        sim.run(SECOND);
        assert_eq!(sim.checker.deliveries, 1);
        assert_eq!(sim.hosts[0].downs(DownReason::Replaced), usize::from(count > 0));
        assert_eq!(sim.hosts[1].events.len(), 1, "{:?}", sim.hosts[1].events);
    }
}

#[test]
fn version_is_negotiated_with_a_later_release_in_both_directions() {
    for (caller, sealed) in [(0, false), (1, true)] {
        let mut sim = LinkSim::new(31, sealed);
        let mut later = sim.peer();
        later.limits.versions = Versions { min: VERSIONS.max, max: VERSIONS.max + 1 };
        sim.add(later);
        let this = sim.peer();
        sim.add(this);
        sim.connect(caller, 1 - caller);
        sim.run_until(SECOND, "up", both_up);
        for (from, to) in [(0, 1), (1, 0)] {
            sim.send(from, to, Class::Broadcast, 100).unwrap();
            // Gossip without knowing the receiver's versions.
            let addr = sim.hosts[to].addr;
            sim.hosts[from].endpoint.send_gossip(addr, None, b"who is there?").unwrap();
        }
        sim.run(SECOND);
        assert_eq!(sim.checker.deliveries, 2);
        for at in [0, 1] {
            let stats = sim.stats(at);
            assert_eq!((stats.gossip_in, stats.links), (1, 1), "host {at}, called by {caller}");
            assert!(stats.unknown_frames > 0, "host {at} received no GREASE frame");
        }
        // A reply is sent once, in the request's version.
        let before = sim.stats(0).gossip_out;
        let addrs = [0, 1].map(|host| sim.hosts[host].addr);
        for (from, to, message) in [(1, 0, "who are you?"), (0, 1, "one that speaks two versions")] {
            sim.hosts[from].endpoint.send_gossip(addrs[to], None, message.as_bytes()).unwrap();
            sim.run(SECOND);
        }
        assert_eq!((sim.stats(0).gossip_out - before, sim.stats(1).gossip_in), (1, 2));
    }
}
