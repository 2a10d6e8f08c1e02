//! Splits, moves and recoveries of partitions while operations are in flight.

use std::assert_matches;

use bytes::Bytes;
use haystack_wire::ids::{Epoch, GroupId, HistoryId, NodeId, SessionId, Version};
use haystack_wire::message::client::{Effect, Outcome, Refusal};
use haystack_wire::message::directory::{NodeInfo, NodeRecord, NodeState};
use haystack_wire::slot::slot_of;

use super::fake::{Act, ClientSim, key_of, ms, value};
use crate::error::Error;
use crate::{Answer, Completion, OpId, Operation};

/// Where a write was applied, and under which session and number.
fn written(completion: Completion) -> (Version, SessionId, u64) {
    let Ok(Answer::Applied { at, effect: Effect::Written }) = completion.outcome else {
        panic!("not written: {completion:?}")
    };
    let (session, seq) = completion.session.unwrap();
    (at, session, seq)
}

fn put(sim: &mut ClientSim, key: &Bytes, value: &'static str) -> (Version, SessionId, u64) {
    let op = sim.submit(Operation::put(key.clone(), value), 5000);
    written(sim.complete(op))
}

/// A key that moves to the new group when the only partition splits.
fn moving_key(sim: &ClientSim) -> Bytes {
    let half = haystack_wire::slot::SLOTS / 2;
    let keys = (0..100).map(|number| key_of(sim.cluster().map(), 1, number));
    keys.into_iter().find(|key| slot_of(key).0 >= half).unwrap()
}

fn writes(sim: &ClientSim) -> usize {
    sim.cluster().groups.values().map(|group| group.applied.len()).sum()
}

#[test]
fn a_retry_after_a_split_gets_the_original_reply_of_the_old_group() {
    let mut sim = ClientSim::new(1, 3, 1);
    let key = moving_key(&sim);
    let (_, session, _) = put(&mut sim, &key, "1");
    sim.daemons[0].script.push_back(Act::ServeSilently);
    let op = sim.submit(Operation::put(key.clone(), "2"), 5000);
    sim.run(10);
    sim.cluster().split(1, 2);
    sim.cluster().record();
    let completion = sim.complete(op);
    assert_eq!(completion.group, GroupId(2), "the new group answered");
    let (at, under, seq) = written(completion);
    assert_eq!((at.group, under, seq), (GroupId(1), session, 2));
    assert_eq!(writes(&sim), 2);
    assert_eq!(value(sim.call(Operation::get(key.clone()), 5000)), Some(Bytes::from("2")));
    let (at, fresh, seq) = put(&mut sim, &key, "3");
    assert_eq!((at.group, fresh.group, seq), (GroupId(2), GroupId(2), 1), "a session of its own");
}

#[test]
fn a_write_redirected_by_a_split_keeps_its_sequence_number() {
    let mut sim = ClientSim::new(2, 3, 1);
    let key = moving_key(&sim);
    let (_, session, _) = put(&mut sim, &key, "1");
    sim.daemons[0].script.push_back(Act::Keep);
    let op = sim.submit(Operation::put(key, "2"), 5000);
    sim.run(10);
    sim.cluster().split(1, 2);
    sim.cluster().record();
    sim.release(0);
    let start = sim.now;
    let (at, under, seq) = written(sim.complete(op));
    assert_eq!((at.group, under, seq), (GroupId(2), session, 2));
    assert!(sim.now - start < ms(10), "{:?}", sim.now - start);
    assert_eq!(writes(&sim), 2);
}

#[test]
fn a_write_during_a_split_completes_soon_after_the_map_is_updated() {
    let mut sim = ClientSim::new(3, 3, 1);
    let key = moving_key(&sim);
    put(&mut sim, &key, "1");
    sim.cluster().split(1, 2);
    let before = sim.daemons[0].seen.len();
    let op = sim.submit(Operation::put(key, "2"), 5000);
    sim.run(20);
    assert!(sim.daemons[0].seen.len() - before < 10, "too many retries");
    sim.cluster().record();
    let start = sim.now;
    written(sim.complete(op));
    assert!(sim.now - start < ms(30), "{:?}", sim.now - start);
}

#[test]
fn a_write_is_renumbered_if_the_new_group_does_not_know_its_session() {
    let mut sim = ClientSim::new(4, 3, 1);
    let key = moving_key(&sim);
    // A read fetches the map without opening a session.
    sim.call(Operation::get("a"), 5000).unwrap();
    sim.cluster().split(1, 2);
    let op = sim.submit(Operation::put(key, "1"), 5000);
    sim.run(10);
    assert_eq!(sim.client.stats().sessions, 1, "of the old group, opened after the split");
    sim.cluster().record();
    let (at, session, seq) = written(sim.complete(op));
    assert_eq!((at.group, session.group, seq), (GroupId(2), GroupId(2), 1));
    assert_eq!(sim.client.stats().sessions_expired, 0);
    sim.client.close_sessions(sim.now, sim.now + ms(1000));
    sim.run(100);
    assert_eq!(sim.cluster().sessions(), 0, "no number of the old session is missing");
}

/// Leaves a write unanswered in a session that the old group has opened after its split. The new group then follows
/// `script`. The first attempt is kept at daemon 0.
fn write_in_a_late_session(script: impl IntoIterator<Item = Act>) -> (ClientSim, OpId) {
    let mut sim = ClientSim::new(4, 1, 1);
    let key = moving_key(&sim);
    sim.call(Operation::get("a"), 5000).unwrap();
    sim.cluster().split(1, 2);
    sim.daemons[0].script.extend([Act::Serve, Act::Keep]);
    let op = sim.submit(Operation::put(key, "1"), 5000);
    sim.run(10);
    sim.cluster().record();
    // The old group refuses further attempts, until the client has fetched the map.
    sim.daemons[0].rule = Some(Box::new(|request| (request.group == GroupId(1)).then_some(Act::Serve)));
    sim.daemons[0].script.extend(script);
    (sim, op)
}

/// Runs until daemon 0 has used up its script.
fn play_script(sim: &mut ClientSim) {
    let limit = sim.now + ms(5000);
    while !sim.daemons[0].script.is_empty() {
        assert!(sim.step(limit), "too few requests: {:?}", sim.daemons[0].seen);
    }
}

#[test]
fn an_unanswered_write_is_fenced_and_renumbered_if_its_session_began_after_a_split() {
    let (mut sim, op) = write_in_a_late_session([Act::Serve, Act::Answer(Outcome::NeverApplies)]);
    let (at, session, seq) = written(sim.complete(op));
    assert_eq!((at.group, session.group, seq), (GroupId(2), GroupId(2), 1));
    sim.release(0);
    assert_eq!((writes(&sim), sim.client.stats().unknown), (1, 0));
}

#[test]
fn an_unanswered_write_stays_unknown_if_the_new_group_may_have_forgotten_its_session() {
    let (mut sim, op) = write_in_a_late_session([Act::Serve, Act::Answer(Outcome::SessionExpired)]);
    assert_matches!(sim.finish(op), Err(Error::Unknown(_)));
    assert_eq!((writes(&sim), sim.daemons[0].script.len()), (0, 0));
}

#[test]
fn a_write_whose_attempts_all_fail_during_its_fence_is_renumbered() {
    let (mut sim, op) = write_in_a_late_session([Act::Serve, Act::Keep]);
    play_script(&mut sim);
    // The old group refuses the first attempt, and the new one does not know the fence's session.
    sim.release(0);
    written(sim.complete(op));
    assert_eq!(writes(&sim), 1);
}

#[test]
fn a_late_reply_about_a_replaced_sequence_number_does_not_fail_the_write() {
    for late in [Outcome::NeverApplies, Outcome::SessionExpired, Outcome::Refused(Refusal::Forbidden)] {
        // The third and fourth requests open a session, and apply the write in it.
        let script = [Act::Serve, Act::Answer(Outcome::NeverApplies), Act::Serve, Act::ServeSilently];
        let (mut sim, op) = write_in_a_late_session(script);
        play_script(&mut sim);
        assert_eq!(writes(&sim), 1);
        sim.release_as(0, &Act::Answer(late));
        written(sim.complete(op));
        assert_eq!(writes(&sim), 1);
    }
}

#[test]
fn a_newer_map_does_not_undo_an_unpublished_split() {
    let mut sim = ClientSim::new(4, 1, 1);
    let key = moving_key(&sim);
    let mut undivided = sim.cluster().map().clone();
    sim.cluster().split(1, 2);
    sim.cluster().record();
    put(&mut sim, &key, "1");
    undivided.epoch = Epoch(9);
    *sim.cluster().map() = undivided;
    sim.client.refresh_map(sim.now);
    sim.run(10);
    assert_eq!(sim.client.map().map(|map| (map.epoch, map.partitions.len())), Some((Epoch(9), 2)));
    assert_eq!(put(&mut sim, &key, "2").0.group, GroupId(2));
}

#[test]
fn an_unknown_write_is_resolved_by_the_new_owner_of_its_key() {
    let mut sim = ClientSim::new(5, 3, 1);
    let key = moving_key(&sim);
    put(&mut sim, &key, "1");
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::ServeSilently);
    let told = sim.call(Operation::put(key, "2"), 1000);
    let Err(Error::Unknown(ticket)) = told else { panic!("must be unknown: {told:?}") };
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Serve);
    sim.cluster().split(1, 2);
    sim.cluster().record();
    let Ok(Answer::Applied { at, .. }) = sim.call(Operation::Resolve(ticket), 5000) else {
        panic!("it was applied")
    };
    assert_eq!((at.group, writes(&sim)), (GroupId(1), 2));
}

/// Moves the only group to a new node, and makes the old daemons redirect to it.
fn move_away(sim: &mut ClientSim, new: usize) {
    let node = sim.daemons[new].node;
    let addr = sim.daemons[new].addr;
    let mut cluster = sim.cluster();
    cluster.group(1).leader = Some(new);
    let map = cluster.map();
    map.epoch.0 += 1;
    if map.record(node).is_none() {
        let record = NodeRecord { info: NodeInfo::new(node, "new", addr), state: NodeState::Up };
        map.nodes.push(record);
        map.nodes.sort_unstable_by_key(|record| record.info.node);
    }
    map.partitions[0].replicas = vec![node];
}

/// A four-node cluster whose last node is missing from both the map and the client's addresses, so that a test can add
/// it later.
fn without_the_last(seed: u64) -> ClientSim {
    let sim = ClientSim::with(seed, 4, 1, |config| config.addresses.truncate(3));
    let last = NodeId([4; 16]);
    let mut cluster = sim.cluster();
    cluster.forwards = false;
    let map = cluster.map();
    map.nodes.retain(|record| record.info.node != last);
    map.partitions[0].replicas.retain(|node| *node != last);
    drop(cluster);
    sim
}

#[test]
fn a_leader_that_the_map_does_not_name_yet_is_found_within_a_few_round_trips() {
    let mut sim = without_the_last(6);
    let key = Bytes::from("a");
    put(&mut sim, &key, "1");
    sim.run(100);
    move_away(&mut sim, 3);
    let start = sim.now;
    put(&mut sim, &key, "2");
    // Five round trips of 2 ms: the leader hint, the map, a handshake with the leader, the leader's map, and the write.
    assert!(sim.now - start < ms(20), "{:?}", sim.now - start);
    let before = sim.daemons[3].seen.len();
    put(&mut sim, &key, "3");
    assert_eq!(sim.daemons[3].seen.len(), before + 1);
}

#[test]
fn a_node_removed_from_the_map_gets_no_requests_although_still_connected() {
    let mut sim = ClientSim::new(7, 3, 1);
    let key = Bytes::from("a");
    put(&mut sim, &key, "1");
    sim.run(100);
    {
        let mut cluster = sim.cluster();
        cluster.group(1).leader = Some(1);
        let map = cluster.map();
        map.epoch = Epoch(2);
        let gone = map.nodes.remove(0).info.node;
        map.partitions[0].replicas.retain(|node| *node != gone);
        map.directory.replicas.retain(|node| *node != gone);
    }
    // The removed node redirects every request.
    sim.daemons[0].default_act = Act::PointTo(1);
    put(&mut sim, &key, "2");
    sim.run(100);
    assert_eq!(sim.client.map().unwrap().epoch, Epoch(2));
    sim.daemons[0].seen.clear();
    sim.daemons[1].script.extend(vec![Act::Refuse(Refusal::NotReady); 3]);
    for _ in 0..5 {
        put(&mut sim, &key, "4");
    }
    assert!(sim.daemons[0].seen.is_empty());
}

#[test]
fn a_view_change_costs_a_few_round_trips_and_few_retries() {
    let mut sim = ClientSim::new(8, 3, 1);
    let key = Bytes::from("a");
    put(&mut sim, &key, "1");
    sim.run(100);
    for lasts in [3, 6, 12] {
        sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Refuse(Refusal::NotReady));
        let before: usize = sim.daemons.iter().map(|daemon| daemon.seen.len()).sum();
        let start = sim.now;
        let op = sim.submit(Operation::put(key.clone(), "2"), 5000);
        sim.run(lasts);
        sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Serve);
        written(sim.complete(op));
        let took = sim.now - start;
        let asked = sim.daemons.iter().map(|daemon| daemon.seen.len()).sum::<usize>();
        assert!(took < ms(2 * lasts + 6), "{took:?} for {lasts} ms");
        assert!(asked - before < 12, "{} requests", asked - before);
    }
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Refuse(Refusal::NotReady));
    let before: usize = sim.daemons.iter().map(|daemon| daemon.seen.len()).sum();
    assert_eq!(sim.call(Operation::put(key, "3"), 3000), Err(Error::Refused(Refusal::NotReady)));
    let asked = sim.daemons.iter().map(|daemon| daemon.seen.len()).sum::<usize>() - before;
    assert!(asked < 80, "{asked} requests in 3 s");
}

#[test]
fn a_write_refused_for_too_few_replicas_is_retried_then_reported_as_not_applied() {
    let mut sim = ClientSim::new(9, 3, 1);
    let key = Bytes::from("a");
    put(&mut sim, &key, "1");
    let few = Refusal::TooFewReplicas { answer: 1, needed: 2 };
    sim.daemons[0].script.extend(vec![Act::Refuse(few.clone()); 4]);
    put(&mut sim, &key, "2");
    sim.daemons[0].default_act = Act::Refuse(few.clone());
    let told = sim.call(Operation::put(key, "3"), 1000);
    assert_eq!(told, Err(Error::Refused(few)));
    assert!(told.unwrap_err().is_definite());
    assert_eq!(writes(&sim), 2);
}

#[test]
fn recovering_one_partition_ends_only_its_own_sessions() {
    let mut sim = ClientSim::new(10, 1, 2);
    let keys = [1, 2].map(|group| key_of(sim.cluster().map(), group, 0));
    let sessions = keys.clone().map(|key| put(&mut sim, &key, "1").1);
    sim.daemons[0].script.extend([Act::Ignore, Act::Ignore]);
    let ops = keys.clone().map(|key| sim.submit(Operation::put(key, "2"), 5000));
    sim.run(10);
    {
        let mut cluster = sim.cluster();
        let group = cluster.group(1);
        group.sessions.clear();
        group.len += 1 << 40;
        let map = cluster.map();
        map.epoch = Epoch(2);
        map.partitions[0].history = HistoryId(1);
    }
    let told = sim.finish(ops[0]);
    assert_matches!(told, Err(Error::HistoryForked { history: HistoryId(1), maybe_applied: true, .. }));
    let (_, session, seq) = written(sim.complete(ops[1]));
    assert_eq!((session, seq), (sessions[1], 2));
    assert_ne!(put(&mut sim, &keys[0], "3").1, sessions[0]);
    assert_eq!(put(&mut sim, &keys[1], "3").1, sessions[1]);
    assert_eq!(sim.client.stats().sessions, 3);
}

#[test]
fn a_new_history_of_the_directory_alone_ends_no_session() {
    let mut sim = ClientSim::new(11, 3, 1);
    let key = Bytes::from("a");
    let (_, session, _) = put(&mut sim, &key, "1");
    {
        let mut cluster = sim.cluster();
        let map = cluster.map();
        map.history = HistoryId(1);
        map.epoch = Epoch(2);
        cluster.group(1).leader = Some(1);
    }
    put(&mut sim, &key, "2");
    sim.run(100);
    assert_eq!(sim.client.map().unwrap().history, HistoryId(1));
    assert_eq!(put(&mut sim, &key, "3").1, session);
}

#[test]
fn the_client_tries_other_daemons_if_one_is_stuck_in_an_old_history() {
    let mut sim = ClientSim::new(12, 3, 1);
    let last = sim.daemons[2].node;
    {
        let mut cluster = sim.cluster();
        cluster.map().partitions[0].history = HistoryId(1);
        cluster.map().partitions[0].replicas = vec![last];
        cluster.group(1).leader = Some(2);
    }
    // The client reaches the new leader only through the other daemons, one of which is out of date.
    sim.network.isolated.insert(sim.daemons[2].addr);
    sim.daemons[0].default_act = Act::Refuse(Refusal::HistoryForked { history: HistoryId(0) });
    put(&mut sim, &Bytes::from("a"), "1");
}
