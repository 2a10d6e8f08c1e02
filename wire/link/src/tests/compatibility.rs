//! Handshakes between releases.

use super::super::*;
use super::harness::*;
use crate::datagram::Levels;

fn with_levels(oldest: u32, latest: u32) -> Limits {
    Limits { levels: Some(Levels { oldest, latest }), ..Limits::default() }
}

/// A daemon, and a client that has dialed it for 20 s.
fn dialed(daemon: Limits, client: Limits) -> LinkSim {
    let mut sim = LinkSim::new(1, true);
    sim.add(Setup { limits: daemon, ..sim.peer() });
    sim.add(Setup { limits: client, ..sim.client() });
    sim.connect(1, 0);
    sim.run(20 * SECOND);
    sim
}

/// What the daemon and the client know about each other's release.
fn verdicts(sim: &LinkSim) -> [Option<Age>; 2] {
    [0, 1].map(|at| {
        let other = sim.hosts[at].endpoint.incompatible(sim.now).next()?;
        assert_eq!((other.addr, other.is_daemon), (sim.hosts[1 - at].addr, at == 1));
        assert!(sim.stats(at).release_mismatch > 0);
        Some(other.age)
    })
}

#[test]
fn a_handshake_that_lacks_levels_or_any_feature_bit_is_refused_at_either_end() {
    let without_bit = |bit: u32| Limits { features: FEATURES & !(1 << bit), ..with_levels(8, 9) };
    for bit in 0..11 {
        assert_eq!(verdicts(&dialed(with_levels(8, 9), without_bit(bit)))[0], Some(Age::TooOld));
        assert_eq!(verdicts(&dialed(without_bit(bit), with_levels(8, 9)))[1], Some(Age::TooOld));
    }
    for old in [Limits::default(), Limits { features: 0, ..Limits::default() }] {
        let sim = dialed(with_levels(8, 9), old);
        assert_eq!(verdicts(&sim), [Some(Age::TooOld), None]);
        assert_eq!((sim.link(1, 0), sim.stats(0).half_open, sim.stats(0).datagrams_out), (None, 0, 0));
        let sim = dialed(old, with_levels(8, 9));
        assert_eq!(verdicts(&sim), [None, Some(Age::TooOld)]);
        assert_eq!((sim.link(0, 1), sim.link(1, 0)), (None, None));
    }
}

#[test]
fn programs_link_if_they_share_a_level() {
    for other in [with_levels(8, 9), with_levels(9, 10)] {
        for sim in [dialed(with_levels(8, 9), other), dialed(other, with_levels(8, 9))] {
            assert!(sim.is_established(1, 0));
            assert_eq!(verdicts(&sim), [None, None]);
        }
    }
}

#[test]
fn both_ends_learn_that_they_share_no_level_and_the_initiator_backs_off() {
    let [old, new] = [with_levels(8, 9), with_levels(10, 11)];
    for (daemon, client, ages) in
        [(new, old, [Age::TooOld, Age::TooNew]), (old, new, [Age::TooNew, Age::TooOld])]
    {
        let sim = dialed(daemon, client);
        assert_eq!((verdicts(&sim), sim.link(1, 0)), (ages.map(Some), None));
        assert!(sim.stats(1).hello_out < 30);
    }
}

#[test]
fn a_refusal_is_forgotten_once_the_other_end_is_upgraded() {
    let mut sim = dialed(Limits { features: 0, ..Limits::default() }, with_levels(8, 9));
    sim.restart(0, Setup { limits: with_levels(8, 9), ..sim.peer() });
    sim.run(2 * SECOND);
    assert!(sim.is_established(1, 0));
    assert_eq!(verdicts(&sim), [None, None]);
}
