//! Partitions that split, move, and go on in another history, while operations are under way.

use bytes::Bytes;
use haystack_wire::ids::{Epoch, GroupId, HistoryId, NodeId, SessionId, Version};
use haystack_wire::message::client::{Effect, Refusal};
use haystack_wire::message::directory::{NodeInfo, NodeRecord, NodeState};
use haystack_wire::slot::slot_of;

use super::fake::{Act, World, key_of, ms, value};
use crate::core::{Answer, Completion, Operation};
use crate::error::Error;

/// Where a write was applied, and under which session and number.
fn written(completion: Completion) -> (Version, SessionId, u64) {
    let Ok(Answer::Applied { at, effect: Effect::Written }) = completion.outcome else {
        panic!("not written: {completion:?}")
    };
    let (session, seq) = completion.session.unwrap();
    (at, session, seq)
}

fn put(world: &mut World, key: &Bytes, value: &'static str) -> (Version, SessionId, u64) {
    let op = world.submit(Operation::put(key.clone(), value), 5000);
    written(world.complete(op))
}

/// A key that goes to the new group when the only one splits.
fn moving_key(world: &World) -> Bytes {
    let half = haystack_wire::slot::SLOTS / 2;
    let keys = (0..100).map(|number| key_of(world.cluster().map(), 1, number));
    keys.into_iter().find(|key| slot_of(key).0 >= half).unwrap()
}

fn writes(world: &World) -> usize {
    world.cluster().groups.values().map(|group| group.applied.len()).sum()
}

#[test]
fn a_retry_after_a_split_gets_the_original_reply_of_the_old_group() {
    let mut world = World::new(1, 3, 1);
    let key = moving_key(&world);
    let (_, session, _) = put(&mut world, &key, "1");
    world.daemons[0].script.push_back(Act::ServeSilently);
    let op = world.submit(Operation::put(key.clone(), "2"), 5000);
    world.run(10);
    world.cluster().split(1, 2);
    world.cluster().record();
    let completion = world.complete(op);
    assert_eq!(completion.group, GroupId(2), "the new group answered");
    let (at, under, seq) = written(completion);
    assert_eq!((at.group, under, seq), (GroupId(1), session, 2));
    assert_eq!(writes(&world), 2);
    assert_eq!(value(world.call(Operation::get(key.clone()), 5000)), Some(Bytes::from("2")));
    let (at, fresh, seq) = put(&mut world, &key, "3");
    assert_eq!((at.group, fresh.group, seq), (GroupId(2), GroupId(2), 1), "a session of its own");
}

#[test]
fn a_write_that_the_old_group_refuses_is_applied_by_the_new_one_under_its_first_number() {
    let mut world = World::new(2, 3, 1);
    let key = moving_key(&world);
    let (_, session, _) = put(&mut world, &key, "1");
    world.daemons[0].script.push_back(Act::Keep);
    let op = world.submit(Operation::put(key, "2"), 5000);
    world.run(10);
    world.cluster().split(1, 2);
    world.cluster().record();
    world.release(0);
    let start = world.now;
    let (at, under, seq) = written(world.complete(op));
    assert_eq!((at.group, under, seq), (GroupId(2), session, 2));
    assert!(world.now - start < ms(10), "{:?}", world.now - start);
    assert_eq!(writes(&world), 2);
}

#[test]
fn a_split_that_the_map_does_not_tell_yet_costs_little_more_than_the_map_takes() {
    let mut world = World::new(3, 3, 1);
    let key = moving_key(&world);
    put(&mut world, &key, "1");
    world.cluster().split(1, 2);
    let before = world.daemons[0].seen.len();
    let op = world.submit(Operation::put(key, "2"), 5000);
    world.run(20);
    assert!(world.daemons[0].seen.len() - before < 10, "it is not asked again and again");
    world.cluster().record();
    let start = world.now;
    written(world.complete(op));
    assert!(world.now - start < ms(30), "{:?}", world.now - start);
}

#[test]
fn a_write_of_a_session_that_the_new_group_does_not_know_gets_another_number() {
    let mut world = World::new(4, 3, 1);
    let key = moving_key(&world);
    // The map is here, but no session.
    world.call(Operation::get("a"), 5000).unwrap();
    world.cluster().split(1, 2);
    let op = world.submit(Operation::put(key, "1"), 5000);
    world.run(10);
    assert_eq!(world.client.stats().sessions, 1, "of the old group, opened after the split");
    world.cluster().record();
    let (at, session, seq) = written(world.complete(op));
    assert_eq!((at.group, session.group, seq), (GroupId(2), GroupId(2), 1));
    assert_eq!(world.client.stats().sessions_expired, 0);
    world.client.close_sessions(world.now, world.now + ms(1000));
    world.run(100);
    assert_eq!(world.cluster().sessions(), 0, "no number of the old session is missing");
}

#[test]
fn an_unknown_write_is_settled_by_the_group_that_has_the_key_now() {
    let mut world = World::new(5, 3, 1);
    let key = moving_key(&world);
    put(&mut world, &key, "1");
    world.daemons.iter_mut().for_each(|daemon| daemon.habit = Act::ServeSilently);
    let told = world.call(Operation::put(key, "2"), 1000);
    let Err(Error::Unknown(ticket)) = told else { panic!("must be unknown: {told:?}") };
    world.daemons.iter_mut().for_each(|daemon| daemon.habit = Act::Serve);
    world.cluster().split(1, 2);
    world.cluster().record();
    let Ok(Answer::Applied { at, .. }) = world.call(Operation::Resolve(ticket), 5000) else {
        panic!("it was applied")
    };
    assert_eq!((at.group, writes(&world)), (GroupId(1), 2));
}

/// Moves the only group to a node that was not there before, and makes the daemons here point there.
fn move_away(world: &mut World, new: usize) {
    let node = world.daemons[new].node;
    let addr = world.daemons[new].addr;
    let mut cluster = world.cluster();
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

/// A cluster whose last node joins later, and a client that does not know it.
fn without_the_last(seed: u64) -> World {
    let world = World::with(seed, 4, 1, |config| config.addresses.truncate(3));
    let last = NodeId([4; 16]);
    let mut cluster = world.cluster();
    cluster.forwards = false;
    let map = cluster.map();
    map.nodes.retain(|record| record.info.node != last);
    map.partitions[0].replicas.retain(|node| *node != last);
    drop(cluster);
    world
}

#[test]
fn a_leader_that_the_map_does_not_name_yet_is_found_within_a_few_round_trips() {
    let mut world = without_the_last(6);
    let key = Bytes::from("a");
    put(&mut world, &key, "1");
    world.run(100);
    move_away(&mut world, 3);
    let start = world.now;
    put(&mut world, &key, "2");
    // A hint, the map, a handshake, its own map, the write: five round trips of 2 ms.
    assert!(world.now - start < ms(20), "{:?}", world.now - start);
    let before = world.daemons[3].seen.len();
    put(&mut world, &key, "3");
    assert_eq!(world.daemons[3].seen.len(), before + 1);
}

#[test]
fn a_node_that_left_the_map_is_not_asked_though_its_link_stands() {
    let mut world = World::new(7, 3, 1);
    let key = Bytes::from("a");
    put(&mut world, &key, "1");
    world.run(100);
    {
        let mut cluster = world.cluster();
        cluster.group(1).leader = Some(1);
        let map = cluster.map();
        map.epoch = Epoch(2);
        let gone = map.nodes.remove(0).info.node;
        map.partitions[0].replicas.retain(|node| *node != gone);
        map.directory.replicas.retain(|node| *node != gone);
    }
    // It has no part in anything any more, and says so.
    world.daemons[0].habit = Act::PointTo(1);
    put(&mut world, &key, "2");
    world.run(100);
    assert_eq!(world.client.map().unwrap().epoch, Epoch(2));
    world.daemons[0].seen.clear();
    world.daemons[1].script.extend(vec![Act::Refuse(Refusal::NotReady); 3]);
    for _ in 0..5 {
        put(&mut world, &key, "4");
    }
    assert!(world.daemons[0].seen.is_empty());
}

#[test]
fn a_change_of_view_costs_a_few_round_trips_and_no_storm() {
    let mut world = World::new(8, 3, 1);
    let key = Bytes::from("a");
    put(&mut world, &key, "1");
    world.run(100);
    for lasts in [3, 6, 12] {
        world.daemons.iter_mut().for_each(|daemon| daemon.habit = Act::Refuse(Refusal::NotReady));
        let before: usize = world.daemons.iter().map(|daemon| daemon.seen.len()).sum();
        let start = world.now;
        let op = world.submit(Operation::put(key.clone(), "2"), 5000);
        world.run(lasts);
        world.daemons.iter_mut().for_each(|daemon| daemon.habit = Act::Serve);
        written(world.complete(op));
        let (took, asked) =
            (world.now - start, world.daemons.iter().map(|daemon| daemon.seen.len()).sum::<usize>());
        assert!(took < ms(2 * lasts + 6), "{took:?} for {lasts} ms");
        assert!(asked - before < 12, "{} requests", asked - before);
    }
    world.daemons.iter_mut().for_each(|daemon| daemon.habit = Act::Refuse(Refusal::NotReady));
    let before: usize = world.daemons.iter().map(|daemon| daemon.seen.len()).sum();
    assert_eq!(world.call(Operation::put(key, "3"), 3000), Err(Error::Refused(Refusal::NotReady)));
    let asked = world.daemons.iter().map(|daemon| daemon.seen.len()).sum::<usize>() - before;
    assert!(asked < 80, "{asked} requests in 3 s");
}

#[test]
fn too_few_replicas_are_waited_for_and_are_a_definite_failure_in_the_end() {
    let mut world = World::new(9, 3, 1);
    let key = Bytes::from("a");
    put(&mut world, &key, "1");
    let few = Refusal::TooFewReplicas { answer: 1, needed: 2 };
    world.daemons[0].script.extend(vec![Act::Refuse(few.clone()); 4]);
    put(&mut world, &key, "2");
    world.daemons[0].habit = Act::Refuse(few.clone());
    let told = world.call(Operation::put(key, "3"), 1000);
    assert_eq!(told, Err(Error::Refused(few)));
    assert!(told.unwrap_err().is_definite());
    assert_eq!(writes(&world), 2);
}

#[test]
fn another_history_of_one_partition_ends_the_sessions_of_that_one_only() {
    let mut world = World::new(10, 1, 2);
    let keys = [1, 2].map(|group| key_of(world.cluster().map(), group, 0));
    let sessions = keys.clone().map(|key| put(&mut world, &key, "1").1);
    world.daemons[0].script.extend([Act::Ignore, Act::Ignore]);
    let ops = keys.clone().map(|key| world.submit(Operation::put(key, "2"), 5000));
    world.run(10);
    {
        let mut cluster = world.cluster();
        let group = cluster.group(1);
        group.sessions.clear();
        group.len += 1 << 40;
        let map = cluster.map();
        map.epoch = Epoch(2);
        map.partitions[0].history = HistoryId(1);
    }
    let told = world.finish(ops[0]);
    assert!(
        matches!(told, Err(Error::HistoryForked { history: HistoryId(1), maybe_applied: true, .. })),
        "{told:?}"
    );
    let (_, session, seq) = written(world.complete(ops[1]));
    assert_eq!((session, seq), (sessions[1], 2));
    assert_ne!(put(&mut world, &keys[0], "3").1, sessions[0]);
    assert_eq!(put(&mut world, &keys[1], "3").1, sessions[1]);
    assert_eq!(world.client.stats().sessions, 3);
}

#[test]
fn a_new_history_of_the_directory_alone_ends_no_session() {
    let mut world = World::new(11, 3, 1);
    let key = Bytes::from("a");
    let (_, session, _) = put(&mut world, &key, "1");
    {
        let mut cluster = world.cluster();
        let map = cluster.map();
        (map.history, map.epoch) = (HistoryId(1), Epoch(2));
        cluster.group(1).leader = Some(1);
    }
    put(&mut world, &key, "2");
    world.run(100);
    assert_eq!(world.client.map().unwrap().history, HistoryId(1));
    assert_eq!(put(&mut world, &key, "3").1, session);
}

#[test]
fn a_daemon_that_sleeps_in_an_old_history_is_not_the_only_one_that_is_asked() {
    let mut world = World::new(12, 3, 1);
    let last = world.daemons[2].node;
    {
        let mut cluster = world.cluster();
        cluster.map().partitions[0].history = HistoryId(1);
        cluster.map().partitions[0].replicas = vec![last];
        cluster.group(1).leader = Some(2);
    }
    // Only the others reach who serves now, and one of them has not heard of it.
    world.network.isolated.insert(world.daemons[2].addr);
    world.daemons[0].habit = Act::Refuse(Refusal::HistoryForked { history: HistoryId(0) });
    put(&mut world, &Bytes::from("a"), "1");
}
