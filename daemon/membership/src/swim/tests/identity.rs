//! Restarts, departures and identity conflicts.

use haystack_wire::ids::{Boot, NodeId};
use haystack_wire::message::membership::{Accused, GossipBody, Member, MemberState, Update};

use super::super::{Conflict, Output};
use super::harness::{Harness, SECOND, SwimSim, addr, seconds};

fn succeeded(sim: &SwimSim, old: NodeId) -> bool {
    let said = sim.nodes.iter().flat_map(|node| &node.outputs);
    said.into_iter().any(|(_, output)| matches!(output, Output::Succeeded { old: gone, .. } if *gone == old))
}

#[test]
fn restarted_process_replaces_predecessor_within_seconds() {
    for host in [4, 40] {
        let mut sim = SwimSim::formed(1, 5);
        let old = sim.id(4);
        sim.crash(4);
        let mut config = sim.config(host);
        config.succeeds = vec![old];
        config.name = "n4".to_owned();
        sim.start(config);
        let took = sim.until(seconds(60), |sim| sim.complete() && sim.declared_dead(4));
        let took = took.expect("the predecessor was not replaced");
        assert!(took <= 3 * SECOND, "{took:?}");
        assert!(succeeded(&sim, old));
        sim.run(seconds(60));
        for node in 0..6 {
            assert_eq!(sim.conflicts(node), [], "{node}");
        }
    }
}

#[test]
fn succession_claim_is_rejected_and_reported_if_predecessor_responds() {
    let mut sim = SwimSim::formed(2, 5);
    let old = sim.id(4);
    let mut config = sim.config(40);
    config.succeeds = vec![old];
    let new = config.node;
    sim.start(config);
    sim.run(seconds(60));
    assert_eq!(sim.deaths(), []);
    assert!(sim.complete());
    let conflict = Conflict::StateDirectory { old, new };
    assert!((0..5).any(|node| sim.conflicts(node).contains(&conflict)));
}

#[test]
fn disproved_succession_claim_stays_rejected_when_original_pauses() {
    let mut sim = SwimSim::formed(12, 5);
    let old = sim.id(4);
    let mut config = sim.config(40);
    config.succeeds = vec![old];
    let new = config.node;
    let copy = sim.start(config);
    sim.run(seconds(5));
    // The copy repeats its succession claim to its peers.
    let claim = |sim: &mut SwimSim| {
        for node in [0, 1, 2, 3] {
            sim.act(node, |swim, now| swim.succeeded(now, new, &[old]));
        }
    };
    claim(&mut sim);
    sim.run(seconds(5));
    sim.pause(4, seconds(60));
    sim.run(seconds(50));
    assert!([0, 1, 2, 3].iter().all(|node| sim.sees(*node, 4) == Some(MemberState::Dead)));
    claim(&mut sim);
    sim.crash(copy);
    let mut config = sim.config(40);
    config.succeeds = vec![new, old];
    // The same claim must also be rejected when a later process in the copied directory makes it.
    sim.start(config);
    sim.run(seconds(40));
    assert!(!succeeded(&sim, old));
    assert!(sim.complete());
}

#[test]
fn node_on_copied_directory_drops_its_succession_claim() {
    let mut sim = SwimSim::formed(13, 5);
    let old = sim.id(4);
    let mut config = sim.config(40);
    config.succeeds = vec![old];
    let new = config.node;
    let copy = sim.start(config);
    sim.run(seconds(10));
    assert_eq!(sim.conflicts(copy), [Conflict::StateDirectory { old, new }]);
    assert_eq!(sim.nodes[copy].swim.succeeds, []);
}

#[test]
fn copy_cannot_evict_the_original_through_a_peer_that_cannot_reach_the_original() {
    for seed in 20..30 {
        let mut sim = SwimSim::formed(seed, 5);
        let old = sim.id(4);
        // Neither node 0 nor the copy, which will start as node 5, can reach the original.
        sim.network.cut_both(0, 4);
        sim.network.cut_both(5, 4);
        let mut config = sim.config(40);
        config.succeeds = vec![old];
        config.seeds = vec![addr(0)];
        sim.start(config);
        sim.run(seconds(60));
        assert!(!succeeded(&sim, old), "{seed}");
        assert_eq!(sim.deaths(), [], "{seed}");
    }
}

#[test]
fn succession_claim_is_not_accepted_if_indirect_probe_requests_go_unanswered() {
    let mut sim = SwimSim::formed(14, 5);
    let old = sim.id(4);
    // Node 0 and the claimant are cut off from the other members, and have not noticed yet.
    sim.network.isolated = [0, 5].into();
    let mut config = sim.config(40);
    config.succeeds = vec![old];
    config.seeds = vec![addr(0)];
    sim.start(config);
    sim.run(seconds(3));
    assert!(!succeeded(&sim, old));
    assert_eq!(sim.deaths(), []);
}

#[test]
fn graceful_leave_reaches_all_members_and_is_permanent() {
    let mut sim = SwimSim::formed(3, 8);
    sim.network.faults.loss = 0.1;
    let gone = sim.id(7);
    let old = Update::Member(sim.nodes[7].swim.me().clone());
    sim.act(7, |swim, now| swim.leave(now));
    let took = sim.until(seconds(20), |sim| (0..7).all(|node| sim.sees(node, 7).is_none()));
    assert!(took.expect("the leave did not spread") <= seconds(5));
    sim.run(2 * SECOND);
    let before = sim.nodes[7].sent;
    // Replay the departed node's old Alive record. No member may add the node back.
    for node in 0..7 {
        let from = sim.nodes[(node + 1) % 7].addr;
        let to = sim.nodes[node].addr;
        let swim = &sim.nodes[(node + 1) % 7].swim;
        let gossip = swim.compose(GossipBody::Delta, vec![old.clone()]);
        sim.inject(from, to, gossip);
    }
    sim.run(seconds(120));
    assert_eq!(sim.nodes[7].sent, before);
    assert!(sim.deaths().iter().all(|(_, dead)| *dead != gone));
    assert!((0..7).all(|node| sim.sees(node, 7).is_none()));
    let left = |(_, output): &(_, Output)| *output == Output::Left(gone);
    assert!((0..7).all(|node| sim.nodes[node].outputs.iter().filter(|said| left(said)).count() == 1));
}

#[test]
fn removed_node_stays_removed_and_is_notified() {
    let mut sim = SwimSim::formed(4, 5);
    let gone = sim.id(4);
    sim.act(0, |swim, now| swim.gone(now, gone));
    assert!(sim.until(seconds(10), |sim| (0..4).all(|node| sim.sees(node, 4).is_none())).is_some());
    sim.run(seconds(60));
    assert!((0..4).all(|node| sim.sees(node, 4).is_none()));
    assert!(sim.conflicts(4).iter().any(|conflict| matches!(conflict, Conflict::Gone { .. })));
}

#[test]
fn late_leave_does_not_undo_removal() {
    let mut sim = SwimSim::formed(9, 3);
    let whom = Accused { node: NodeId([7; 16]), boot: Boot(5), incarnation: 0 };
    sim.act(0, |swim, now| swim.gone(now, whom.node));
    let gossip = sim.nodes[1].swim.compose(GossipBody::Delta, vec![Update::Left { whom }]);
    sim.inject(addr(1), addr(0), gossip);
    sim.run(SECOND);
    assert!(sim.nodes[0].swim.is_proven_gone(whom.node));
}

#[test]
fn leave_of_unknown_member_is_reported_once() {
    let mut sim = SwimSim::formed(9, 3);
    let whom = Accused { node: NodeId([7; 16]), boot: Boot(0), incarnation: 0 };
    for _ in 0..2 {
        let gossip = sim.nodes[1].swim.compose(GossipBody::Delta, vec![Update::Left { whom }]);
        sim.inject(addr(1), addr(0), gossip);
        sim.run(SECOND);
    }
    let said: Vec<_> = sim.nodes[0].outputs.iter().map(|(_, output)| output).collect();
    assert_eq!(said, [&Output::Left(whom.node)]);
    // The directory's removal of an unknown node produces no event.
    sim.act(0, |swim, now| swim.gone(now, NodeId([8; 16])));
    assert_eq!(sim.nodes[0].outputs.len(), 1);
}

#[test]
#[ignore = "tests/run full-size"]
fn tombstones_expire_after_one_day() {
    let mut sim = SwimSim::formed(5, 3);
    sim.shared.check_codec = false;
    sim.act(2, |swim, now| swim.leave(now));
    sim.run(seconds(60));
    let stones = |sim: &SwimSim| [0, 1].map(|node| sim.nodes[node].swim.table.sizes()[2]);
    assert_eq!(stones(&sim), [1, 1]);
    sim.run(seconds(23 * 3600));
    assert_eq!(stones(&sim), [1, 1]);
    sim.run(seconds(3700));
    assert_eq!(stones(&sim), [0, 0]);
    assert!(sim.complete() || sim.nodes[0].swim.live() == 2);
}

#[test]
fn duplicate_name_is_reported() {
    let mut sim = SwimSim::formed(6, 4);
    let mut config = sim.config(9);
    config.name = "n2".to_owned();
    let second = sim.start(config);
    sim.run(seconds(30));
    let a = sim.id(2);
    let b = sim.id(second);
    let conflict = Conflict::Name { name: "n2".to_owned(), first: a.min(b), second: a.max(b) };
    for node in 0..5 {
        assert_eq!(sim.conflicts(node), std::slice::from_ref(&conflict));
    }
    // The conflict is reported again after one of the two dies and returns.
    sim.network.isolated.insert(2);
    sim.run(seconds(120));
    assert_eq!(sim.sees(0, 2), Some(MemberState::Dead));
    sim.network.heal();
    assert!(sim.until(seconds(60), SwimSim::complete).is_some());
    sim.run(seconds(30));
    assert_eq!(sim.conflicts(0), [conflict.clone(), conflict]);
}

#[test]
fn node_reports_a_conflict_when_its_id_appears_with_another_address_or_boot() {
    let mut sim = SwimSim::formed(7, 4);
    let copy = |me: &Member, boot, host| Member { boot: Boot(boot), addr: addr(host), ..me.clone() };
    for (at, boot) in [(1, 0), (2, 1)] {
        let me = sim.nodes[at].swim.me().clone();
        let update = Update::Member(copy(&me, boot, 77));
        let gossip = sim.nodes[0].swim.compose(GossipBody::Delta, vec![update]);
        sim.inject(addr(0), addr(at), gossip);
        sim.run(SECOND);
        assert_eq!(sim.conflicts(at), [Conflict::Identity { node: me.node, addr: addr(77) }]);
    }
    let own = sim.nodes[3].swim.compose(GossipBody::Delta, Vec::new());
    sim.inject(addr(88), addr(3), own);
    sim.run(SECOND);
    assert_eq!(sim.conflicts(3), [Conflict::Identity { node: sim.id(3), addr: addr(88) }]);
}

#[test]
fn later_boot_replaces_earlier_boot() {
    let mut sim = SwimSim::formed(8, 4);
    let node = sim.id(3);
    sim.crash(3);
    let mut config = sim.config(3);
    config.node = node;
    config.boot = Boot(1);
    sim.start(config);
    let back = |sim: &SwimSim| {
        let mut seen = (0..3).map(|at| sim.nodes[at].swim.get(node));
        seen.all(|member| {
            member.is_some_and(|member| member.boot == Boot(1) && member.state == MemberState::Alive)
        })
    };
    assert!(sim.until(seconds(5), back).is_some());
    // An accusation of the earlier boot does not affect the later one.
    let whom = Accused { node, boot: Boot(0), incarnation: 5 };
    let stale =
        sim.nodes[0].swim.compose(GossipBody::Delta, vec![Update::Dead { whom }, Update::Left { whom }]);
    sim.inject(addr(0), addr(1), stale);
    sim.run(seconds(30));
    assert!(back(&sim));
}
