//! Forged, malformed and unsolicited gossip.

use core::assert_matches;
use core::net::SocketAddr;

use bytes::Bytes;
use haystack_kit::scaled;
use haystack_wire::Instant;
use haystack_wire::codec::{Encode as _, decode_whole, encode_whole};
use haystack_wire::ids::{Ballot, Boot, Epoch, HistoryId, NodeId, ViewId};
use haystack_wire::message::COUNTER_LIMIT;
use haystack_wire::message::membership::{
    Accused, BUCKETS, Beacon, Gossip, GossipBody, Member, MemberState, Update,
};
use haystack_wire::rng::Rng;

use super::super::{Conflict, DEAD_MAX, INCARNATION_MAX, MEMBERS_MAX, Output, TOMBSTONES_MAX};
use super::harness::{CLUSTER, Harness, SwimSim, addr, seconds};

fn from(node: NodeId, body: GossipBody, updates: Vec<Update>) -> Gossip {
    Gossip { cluster: Some(CLUSTER), from: node, beacon: Beacon::default(), body, updates }
}

fn stranger(sim: &mut SwimSim, host: usize) -> Member {
    Member {
        node: NodeId(sim.shared.rng.bytes()),
        boot: Boot(0),
        incarnation: 0,
        state: MemberState::Alive,
        addr: addr(host),
        versions: (1, 1),
        name: String::new(),
        meta: Default::default(),
    }
}

#[test]
fn membership_recovers_from_forged_incarnations_and_no_bystander_is_declared_dead() {
    for incarnation in [INCARNATION_MAX, INCARNATION_MAX + 1, COUNTER_LIMIT, 1 << 20] {
        let mut sim = SwimSim::formed(1, 5);
        let node = sim.id(4);
        let whom = Accused { node, boot: Boot(0), incarnation };
        let me = sim.nodes[4].swim.me().clone();
        for to in 0..5 {
            let lies = vec![
                Update::Suspect { whom, by: sim.id(1) },
                Update::Dead { whom },
                Update::Member(Member { incarnation, addr: addr(99), ..me.clone() }),
            ];
            sim.inject(addr(1), addr(to), from(sim.id(1), GossipBody::Delta, lies));
        }
        sim.run(seconds(60));
        assert!(sim.complete(), "{incarnation}");
        assert!(sim.deaths().iter().all(|(_, dead)| *dead == node));
    }
}

#[test]
fn death_report_from_suspect_counts_only_as_suspicion() {
    let mut sim = SwimSim::formed(8, 5);
    sim.network.isolated.insert(1);
    let suspected = |sim: &SwimSim| sim.sees(0, 1) == Some(MemberState::Suspect);
    assert!(sim.until(seconds(10), suspected).is_some());
    let whom = Accused { node: sim.id(2), boot: Boot(0), incarnation: 0 };
    let lie = from(sim.id(1), GossipBody::Delta, vec![Update::Dead { whom }]);
    let now = sim.now;
    sim.nodes[0].swim.handle(now, addr(1), lie);
    assert_eq!(sim.sees(0, 2), Some(MemberState::Suspect));
    sim.run(seconds(5));
    assert_eq!(sim.sees(0, 2), Some(MemberState::Alive));
}

#[test]
fn plausible_false_accusation_is_refuted() {
    let mut sim = SwimSim::formed(2, 5);
    let whom = Accused { node: sim.id(4), boot: Boot(0), incarnation: 60_000 };
    sim.inject(addr(1), addr(0), from(sim.id(1), GossipBody::Delta, vec![Update::Dead { whom }]));
    assert!(sim.until(seconds(10), |sim| sim.sees(0, 4) == Some(MemberState::Dead)).is_some());
    assert!(sim.until(seconds(10), SwimSim::complete).is_some());
    assert!(sim.nodes[4].swim.me().incarnation > 60_000);
}

#[test]
fn exhausted_incarnations_are_reported() {
    let mut sim = SwimSim::formed(3, 3);
    let node = sim.id(2);
    let whom = Accused { node, boot: Boot(0), incarnation: INCARNATION_MAX };
    for _ in 0..2 {
        sim.inject(addr(1), addr(2), from(sim.id(1), GossipBody::Delta, vec![Update::Dead { whom }]));
    }
    sim.run(seconds(5));
    assert_eq!(sim.conflicts(2), [Conflict::Exhausted]);
    assert_eq!(sim.nodes[2].swim.me().incarnation, 0);
}

#[test]
fn flood_of_unknown_senders_uses_bounded_memory() {
    let mut sim = SwimSim::formed(4, 3);
    sim.shared.check_codec = false;
    let liar = sim.id(1);
    for host in 0..6000 {
        let member = stranger(&mut sim, 1000 + host);
        let whom = Accused { node: NodeId(sim.shared.rng.bytes()), boot: Boot(0), incarnation: 0 };
        let update = match host % 3 {
            0 => Update::Left { whom },
            _ => Update::Member(member.clone()),
        };
        sim.inject(addr(1), addr(0), from(liar, GossipBody::Delta, vec![update]));
        let ping = GossipBody::Ping { sequence: 1, target: sim.id(0) };
        sim.inject(addr(1000 + host), addr(0), from(member.node, ping, vec![]));
        let relay = GossipBody::PingReq { sequence: 1, target: member.node, addr: member.addr };
        sim.inject(addr(1), addr(0), from(liar, relay, vec![]));
    }
    let bounded = |sim: &SwimSim| {
        let [records, dead, tombstones, order] = sim.nodes[0].swim.table.sizes();
        assert!(records <= MEMBERS_MAX + DEAD_MAX && dead <= DEAD_MAX);
        assert!(tombstones <= TOMBSTONES_MAX && order <= 2 * (MEMBERS_MAX + DEAD_MAX));
        assert!(sim.nodes[0].swim.queue.len() <= super::super::QUEUE_MAX);
        assert!(sim.nodes[0].swim.flights.len() <= 1024);
    };
    for _ in 0..10 {
        sim.run(seconds(1));
        bounded(&sim);
    }
    assert!(sim.counter(0, "drop_full") > 0 && sim.counter(0, "drop_relay") > 0);
    assert_eq!(sim.sees(0, 2), Some(MemberState::Alive));
}

#[test]
fn reply_to_unknown_sender_is_no_larger_than_request() {
    let mut sim = SwimSim::formed(5, 3);
    let member = stranger(&mut sim, 50);
    let me = sim.id(0);
    let word = vec![Update::Member(member.clone())];
    let join = |padding| GossipBody::Join { succeeds: vec![], founders_hash: 0, padding };
    let bodies = [
        GossipBody::Ping { sequence: 1 << 40, target: me },
        GossipBody::Digest { hash: 1 },
        GossipBody::Buckets { hashes: vec![1; BUCKETS] },
        GossipBody::Entries { parts: u64::MAX, entries: vec![] },
        GossipBody::Pull { nodes: vec![me; 9] },
        GossipBody::Pull { nodes: vec![] },
        GossipBody::PingReq { sequence: 1, target: me, addr: member.addr },
        GossipBody::Delta,
        GossipBody::Leave,
    ];
    let coordinator = Ballot { n: 1 << 40, priority: 9, node: me };
    let beacon = Beacon { epoch: Epoch(1 << 50), history: HistoryId(0), view: ViewId(1 << 20), coordinator };
    sim.act(0, |swim, now| swim.set_beacon(now, beacon));
    let unknown = bodies.into_iter().map(|body| from(member.node, body, vec![]));
    let joins = [join(0), join(900)].map(|body| from(member.node, body, word.clone()));
    let outsiders =
        [join(0), join(900)].map(|body| Gossip { cluster: None, ..from(member.node, body, word.clone()) });
    for gossip in unknown.chain(outsiders).chain(joins) {
        let asked = gossip.encoded_len();
        let swim = &mut sim.nodes[0].swim;
        swim.handle(sim.now, addr(66), gossip.clone());
        let mut answered = 0;
        while let Some(output) = swim.poll_output() {
            if let Output::Send { to, gossip, .. } = output {
                answered += if to == addr(66) { gossip.encoded_len() } else { 0 };
            }
        }
        assert!(answered <= asked, "{answered} bytes for {asked}: {gossip:?}");
    }
}

#[test]
fn replayed_probe_request_is_answered_at_recorded_address() {
    let mut sim = SwimSim::formed(5, 3);
    let requester = sim.id(1);
    let target = sim.id(2);
    let request = GossipBody::PingReq { sequence: 1, target, addr: addr(2) };
    let swim = &mut sim.nodes[0].swim;
    swim.handle(sim.now, addr(66), from(requester, request, vec![]));
    // The target never answers, so the indirect probe ends with a Nack to the requester.
    let mut told = 0;
    let mut now = sim.now;
    for _ in 0..200 {
        while let Some(output) = swim.poll_output() {
            if let Output::Send { to, gossip, .. } = output {
                assert!(to != addr(66), "{gossip:?}");
                told += usize::from(to == addr(1) && matches!(gossip.body, GossipBody::Nack { .. }));
            }
        }
        now += haystack_wire::time::Duration::from_millis(10);
        swim.handle_timeout(now);
    }
    assert!(told > 0);
}

/// Node 0's replies to an unknown sender at `addr(66)`.
fn answers(sim: &mut SwimSim, gossip: Gossip) -> Vec<GossipBody> {
    let swim = &mut sim.nodes[0].swim;
    swim.handle(sim.now, addr(66), gossip);
    let outputs = core::iter::from_fn(|| swim.poll_output());
    let to_stranger = outputs.filter_map(|output| match output {
        Output::Send { to, gossip, .. } if to == addr(66) => Some(gossip.body),
        _ => None,
    });
    to_stranger.collect()
}

#[test]
fn unknown_sender_is_asked_to_identify_only_if_it_could_join() {
    let mut sim = SwimSim::formed(9, 3);
    let member = stranger(&mut sim, 66);
    let whom = Accused { node: sim.id(0), boot: Boot(0), incarnation: 0 };
    let digest = || GossipBody::Digest { hash: 1 };
    let accusation = || from(member.node, GossipBody::Delta, vec![Update::Suspect { whom, by: member.node }]);
    let invitation = || GossipBody::Pull { nodes: vec![] };
    assert_eq!(answers(&mut sim, from(member.node, digest(), vec![])), [invitation()]);
    assert_eq!(answers(&mut sim, accusation()), [invitation()]);
    // Neither an identity request nor a rejected record may trigger an identity request, or the exchange would loop.
    assert_eq!(answers(&mut sim, from(member.node, invitation(), vec![])), []);
    let nowhere = Update::Member(Member { addr: SocketAddr::from(([10, 0, 0, 9], 0)), ..member.clone() });
    assert_eq!(answers(&mut sim, from(member.node, GossipBody::Delta, vec![nowhere])), []);
    // A leave announcement gets no reply.
    let left = Update::Left { whom: Accused { node: member.node, ..whom } };
    assert_eq!(answers(&mut sim, from(member.node, GossipBody::Leave, vec![left])), []);
    assert_eq!(answers(&mut sim, from(member.node, digest(), vec![])), []);
}

#[test]
fn member_answers_identity_request_with_its_record() {
    let mut sim = SwimSim::formed(10, 3);
    let me = sim.nodes[0].swim.me().clone();
    let invitation = from(sim.id(1), GossipBody::Pull { nodes: vec![] }, vec![]);
    let swim = &mut sim.nodes[0].swim;
    swim.handle(sim.now, addr(1), invitation);
    let Some(Output::Send { to, gossip, .. }) = swim.poll_output() else { panic!("no answer") };
    assert_eq!((to, gossip.updates), (addr(1), vec![Update::Member(me)]));
    assert_eq!(swim.poll_output(), None);
}

#[test]
fn joiner_without_a_cluster_gets_the_cluster_id_but_is_not_added_as_a_member() {
    let mut sim = SwimSim::formed(6, 3);
    let member = stranger(&mut sim, 50);
    let body = GossipBody::Join { succeeds: vec![], founders_hash: 0, padding: 500 };
    let join = Gossip { cluster: None, ..from(member.node, body, vec![Update::Member(member.clone())]) };
    sim.nodes[0].swim.handle(sim.now, addr(50), join);
    let answer = sim.nodes[0].swim.poll_output();
    assert_matches!(answer, Some(Output::Send { to, gossip, .. }) if to == addr(50) && gossip.cluster == Some(CLUSTER));
    assert!(sim.nodes[0].swim.get(member.node).is_none());
}

/// Feeds a node random decodable messages that use the cluster's real IDs.
#[test]
fn arbitrary_messages_cause_no_panic() {
    let mut sim = SwimSim::formed(7, 4);
    let mut rng = Rng::from_u64(7);
    let ids: Vec<_> = (0..4).map(|node| sim.id(node)).collect();
    let me = sim.nodes[1].swim.me().clone();
    let whom = Accused { node: ids[2], boot: Boot(1), incarnation: 3 };
    let samples = [
        GossipBody::Ping { sequence: 5, target: ids[0] },
        GossipBody::Ack { sequence: 5, of: Some(ids[2]) },
        GossipBody::PingReq { sequence: 5, target: ids[3], addr: addr(3) },
        GossipBody::Nack { sequence: 9 },
        GossipBody::Join { succeeds: vec![ids[0], ids[3]], founders_hash: 5, padding: 20 },
        GossipBody::Digest { hash: 5 },
        GossipBody::Buckets { hashes: vec![5; BUCKETS] },
        GossipBody::Entries { parts: u64::MAX, entries: sim.nodes[1].swim.entries_of(3) },
        GossipBody::Pull { nodes: ids.clone() },
        GossipBody::Leave,
    ];
    let mut taken = 0;
    for round in 0..scaled(20_000) {
        let body = samples[round % samples.len()].clone();
        let by = ids[rng.below(4) as usize];
        let updates = vec![
            Update::Member(me.clone()),
            Update::Suspect { whom, by },
            Update::Dead { whom },
            Update::Left { whom },
        ];
        let mut bytes = encode_whole(&from(ids[1], body, updates)).to_vec();
        for _ in 0..rng.below(4) {
            let at = rng.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << rng.below(8);
        }
        let Ok(gossip) = decode_whole::<Gossip>(&Bytes::from(bytes), "gossip") else { continue };
        taken += 1;
        let swim = &mut sim.nodes[0].swim;
        swim.handle(sim.now, addr(rng.below(5) as usize), gossip);
        sim.now += core::time::Duration::from_millis(7);
        swim.handle_timeout(sim.now);
        while let Some(output) = swim.poll_output() {
            if let Output::Send { gossip, .. } = output {
                assert!(decode_whole::<Gossip>(&encode_whole(&gossip), "gossip").is_ok());
            }
        }
    }
    assert!(taken > scaled(5000));
    assert!(sim.nodes[0].swim.poll_timeout() > Some(Instant::ZERO));
}
