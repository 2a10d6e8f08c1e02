//! How the client chooses a daemon, and fails over to another.

use std::assert_matches;

use bytes::Bytes;
use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::message::admin::{AdminReply, AdminRequest, SlotRange};
use haystack_wire::message::client::{Command, Effect, Refusal, SESSION_WINDOW};
use haystack_wire::message::directory::Partition;

use super::fake::{Act, ClientSim, STATUS, key_of, ms, value};
use crate::data::Request;
use crate::error::{Error, Usage};
use crate::{AdminTarget, Answer, Operation};

fn written(answer: Result<Answer, Error>) {
    assert_matches!(answer, Ok(Answer::Applied { effect: Effect::Written, .. }));
}

#[test]
fn after_a_leader_hint_later_requests_go_directly_to_the_leader() {
    let mut sim = ClientSim::new(1, 3, 1);
    sim.cluster().group(1).leader = Some(2);
    written(sim.call(Operation::put("a", "1"), 5000));
    let seen = |sim: &ClientSim| sim.daemons.iter().map(|daemon| daemon.seen.len()).collect::<Vec<_>>();
    let before = seen(&sim);
    written(sim.call(Operation::put("a", "2"), 5000));
    assert_eq!(value(sim.call(Operation::get("a"), 5000)), Some(Bytes::from("2")));
    let after = seen(&sim);
    assert_eq!((after[0], after[1], after[2]), (before[0], before[1], before[2] + 2));
}

#[test]
fn a_write_redirected_by_a_non_forwarding_daemon_is_retried_once_without_back_off() {
    let mut sim = ClientSim::new(2, 3, 1);
    sim.cluster().forwards = false;
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.cluster().group(1).leader = Some(1);
    let start = sim.now;
    let op = sim.submit(Operation::put("a", "2"), 5000);
    let completion = sim.complete(op);
    assert_eq!(completion.attempts, 2);
    assert!(sim.now - start < ms(10), "{:?}", sim.now - start);
}

#[test]
fn a_leader_change_invalidates_the_cached_route() {
    let mut sim = ClientSim::new(2, 3, 1);
    sim.cluster().forwards = false;
    written(sim.call(Operation::put("a", "1"), 5000));
    let attempts = |sim: &mut ClientSim| {
        let burst = ["a", "b", "c", "d"].map(|key| sim.submit(Operation::put(key, "2"), 5000));
        burst.map(|op| sim.complete(op).attempts)
    };
    assert_eq!(attempts(&mut sim), [1; 4]);
    sim.cluster().group(1).leader = Some(1);
    assert_eq!(attempts(&mut sim), [2; 4]);
    assert_eq!(attempts(&mut sim), [1; 4]);
}

#[test]
fn daemons_that_point_at_each_other_are_not_asked_in_a_tight_loop() {
    let mut sim = ClientSim::new(3, 2, 1);
    sim.daemons[0].default_act = Act::PointTo(1);
    sim.daemons[1].default_act = Act::PointTo(0);
    assert_eq!(sim.call(Operation::get("a"), 3000), Err(Error::Refused(Refusal::NotLeader)));
    assert!(sim.daemons[0].seen.len() + sim.daemons[1].seen.len() < 80);
}

#[test]
fn a_write_fails_over_from_a_dead_leader_within_a_second_and_applies_once() {
    let mut sim = ClientSim::new(4, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons[0].script.push_back(Act::ServeSilently);
    let op = sim.submit(Operation::put("a", "2"), 5000);
    sim.run(10);
    sim.daemons[0].alive = false;
    sim.cluster().group(1).leader = Some(1);
    let start = sim.now;
    written(sim.finish(op));
    assert!(sim.now - start < ms(1000));
    assert_eq!(sim.cluster().group(1).applied.len(), 2);
    let start = sim.now;
    for n in 0..10 {
        written(sim.call(Operation::put("a", n.to_string()), 5000));
    }
    assert!(sim.now - start < ms(100), "the dead daemon is not tried again and again");
}

#[test]
fn only_probes_are_retried_while_the_leader_is_paused() {
    let mut sim = ClientSim::new(4, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Keep);
    let burst: Vec<_> =
        (0..SESSION_WINDOW).map(|n| sim.submit(Operation::put(n.to_string(), ""), 5000)).collect();
    sim.run(250);
    sim.release(0);
    let attempts: u32 = burst.iter().map(|op| sim.complete(*op).attempts).sum();
    // Expect three extra attempts. The first retry timeout sends one probe. The second timeout resends that probe and
    // sends another.
    assert_eq!(attempts as usize, burst.len() + 3);
}

#[test]
fn waiting_operations_are_resent_once_a_probe_finds_the_new_leader() {
    let mut sim = ClientSim::new(4, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons[0].alive = false;
    sim.cluster().group(1).leader = Some(1);
    let start = sim.now;
    let burst: Vec<_> =
        (0..SESSION_WINDOW).map(|n| sim.submit(Operation::put(n.to_string(), ""), 5000)).collect();
    burst.iter().for_each(|op| written(sim.finish(*op)));
    assert!(sim.now - start < ms(150), "{:?}", sim.now - start);
}

#[test]
fn waiting_operations_use_the_probes_route_if_the_leader_ignores_the_client() {
    let mut sim = ClientSim::new(4, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons[0].default_act = Act::Ignore;
    let start = sim.now;
    let burst: Vec<_> = (0..8).map(|n| sim.submit(Operation::put(n.to_string(), ""), 5000)).collect();
    burst.iter().for_each(|op| written(sim.finish(*op)));
    assert!(sim.now - start < ms(150), "{:?}", sim.now - start);
}

#[test]
fn a_stale_read_does_not_wait_for_the_probe_of_a_write() {
    let mut sim = ClientSim::new(4, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Ignore);
    sim.submit(Operation::put("a", "2"), 5000);
    sim.run(10);
    let read = sim.submit(Operation::Get { key: "a".into(), stale: true }, 350);
    assert_eq!(sim.complete(read).attempts, 4);
}

#[test]
fn a_daemon_that_refuses_a_moved_key_but_has_no_newer_map_is_left() {
    let mut sim = ClientSim::new(4, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    let epoch = sim.cluster().map().epoch;
    sim.daemons[0].default_act = Act::Refuse(Refusal::WrongGroup { slot: Slot(0), epoch });
    sim.cluster().group(1).leader = Some(1);
    written(sim.call(Operation::put("a", "2"), 5000));
}

#[test]
fn a_daemon_found_dead_in_one_group_is_avoided_in_the_others() {
    let mut sim = ClientSim::new(16, 3, 2);
    let map = sim.cluster().map().clone();
    sim.cluster().group(2).leader = Some(0);
    for group in [1, 2] {
        written(sim.call(Operation::put(key_of(&map, group, 0), "1"), 5000));
    }
    sim.daemons[0].alive = false;
    sim.cluster().group(1).leader = Some(1);
    sim.cluster().group(2).leader = Some(1);
    written(sim.call(Operation::put(key_of(&map, 1, 0), "2"), 5000));
    let start = sim.now;
    written(sim.call(Operation::put(key_of(&map, 2, 0), "2"), 5000));
    assert!(sim.now - start < ms(100), "{:?}", sim.now - start);
}

#[test]
fn requests_to_a_vanished_process_are_rerouted_at_once() {
    // Make the retry timeout so long that it cannot be the cause of the rerouting.
    let mut sim = ClientSim::with(17, 3, 1, |config| {
        config.timeouts.retry = ms(60_000);
        config.timeouts.retry_most = ms(60_000);
    });
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons[0].script.push_back(Act::Ignore);
    let op = sim.submit(Operation::put("a", "2"), 100_000);
    let other = sim.submit(Operation::get("a"), 100_000);
    let cluster = sim.daemons[0].cluster.clone();
    sim.restart(0, &cluster);
    sim.cluster().group(1).leader = Some(1);
    let start = sim.now;
    written(sim.finish(op));
    sim.finish(other).unwrap();
    assert!(sim.now - start < ms(2000), "{:?}", sim.now - start);
}

#[test]
fn a_late_refusal_of_an_earlier_attempt_does_not_affect_the_current_one() {
    let mut sim = ClientSim::new(18, 2, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Keep);
    let op = sim.submit(Operation::put("a", "2"), 20_000);
    sim.run(150);
    sim.release_as(0, &Act::Refuse(Refusal::NotLeader));
    sim.run(20);
    sim.release(1);
    let completion = sim.complete(op);
    written(completion.outcome);
    assert_eq!(completion.attempts, 2);
}

#[test]
fn the_client_reconnects_after_the_daemons_drop_its_links() {
    let mut sim = ClientSim::new(19, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.run(20 * 60 * 1000);
    let start = sim.now;
    written(sim.call(Operation::put("a", "2"), 5000));
    assert!(sim.now - start < ms(1000), "{:?}", sim.now - start);
}

#[test]
fn writes_apply_once_after_a_new_process_takes_over_the_leaders_address() {
    let mut sim = ClientSim::new(5, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons[0].script.push_back(Act::Ignore);
    let op = sim.submit(Operation::put("a", "2"), 20_000);
    sim.run(10);
    let cluster = sim.daemons[0].cluster.clone();
    sim.restart(0, &cluster);
    sim.daemons[0].default_act = Act::Refuse(Refusal::NotReady);
    sim.cluster().group(1).leader = Some(1);
    written(sim.finish(op));
    for n in 0..10 {
        written(sim.call(Operation::put("a", n.to_string()), 5000));
    }
    assert_eq!(sim.cluster().group(1).applied.len(), 12);
}

#[test]
fn each_group_has_a_session_of_its_own() {
    let mut sim = ClientSim::new(7, 3, 8);
    let map = sim.cluster().map().clone();
    let ops: Vec<_> = (0..400)
        .map(|n| sim.submit(Operation::put(key_of(&map, n % 8 + 1, n), n.to_string()), 5000))
        .collect();
    for op in ops {
        written(sim.finish(op));
    }
    assert_eq!(sim.client.stats().sessions, 8);
    assert!(sim.daemons.iter().all(|daemon| !daemon.seen.is_empty()), "leaders are spread");
}

#[test]
fn a_replaced_cluster_is_reported_and_never_receives_an_old_session() {
    let mut sim = ClientSim::new(8, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Ignore);
    let op = sim.submit(Operation::put("a", "2"), 20_000);
    sim.run(10);
    sim.replace_cluster(1);
    let told = sim.finish(op);
    assert_matches!(told, Err(Error::HistoryForked { maybe_applied: true, .. }));
    written(sim.call(Operation::put("a", "3"), 5000));
    let commands: Vec<Command> = sim.daemons.iter().flat_map(super::fake::Daemon::commands).collect();
    assert_eq!(commands.len(), 2, "{commands:?}");
    assert!(commands.contains(&Command::OpenSession));
    assert!(sim.cluster().group(1).applied.iter().all(|(_, seq, _)| *seq == 1));
}

#[test]
fn an_unsent_write_never_uses_its_sequence_number_in_another_cluster() {
    let mut sim = ClientSim::new(8, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.replace_cluster(1);
    // Some writes get sequence numbers in the old session while no daemon is reachable.
    let ops: Vec<_> = (0..300)
        .map(|n| {
            sim.run(1);
            sim.submit(Operation::put("a", n.to_string()), 20_000)
        })
        .collect();
    let forked = |told: &Result<Answer, Error>| matches!(told, Err(Error::HistoryForked { .. }));
    let told = ops.into_iter().filter(|op| forked(&sim.finish(*op))).count();
    assert!(told > 0 && told < 300, "{told}");
    let numbers: Vec<u64> = sim.cluster().group(1).applied.iter().map(|(_, seq, _)| *seq).collect();
    assert_eq!(numbers, (1..=300 - told as u64).collect::<Vec<_>>());
}

#[test]
fn a_resolve_for_another_clusters_ticket_is_not_sent() {
    let mut sim = ClientSim::new(8, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Ignore);
    let Err(Error::Unknown(ticket)) = sim.call(Operation::put("a", "2"), 500) else { panic!("an answer") };
    sim.replace_cluster(1);
    // The client notices the new cluster with its next request.
    assert!(sim.call(Operation::put("a", "3"), 5000).is_err());
    (0..3).for_each(|n| written(sim.call(Operation::put("a", n.to_string()), 5000)));
    let told = sim.call(Operation::Resolve(ticket), 5000);
    assert_matches!(told, Err(Error::HistoryForked { maybe_applied: true, .. }));
}

#[test]
fn queued_writes_never_use_an_old_session_in_another_cluster() {
    let mut sim = ClientSim::new(8, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.daemons.iter_mut().for_each(|daemon| daemon.default_act = Act::Ignore);
    let window = SESSION_WINDOW as usize;
    let ops: Vec<_> =
        (0..2 * window).map(|n| sim.submit(Operation::put("a", n.to_string()), 20_000)).collect();
    sim.run(10);
    sim.replace_cluster(1);
    let (sent, waiting) = ops.split_at(window);
    for op in sent {
        let told = sim.finish(*op);
        assert_matches!(told, Err(Error::HistoryForked { maybe_applied: true, .. }));
    }
    for op in waiting {
        written(sim.finish(*op));
    }
    let commands: Vec<Command> = sim.daemons.iter().flat_map(super::fake::Daemon::commands).collect();
    let opened = commands.iter().filter(|command| **command == Command::OpenSession).count();
    assert_eq!((opened, commands.len()), (1, 1 + window), "{commands:?}");
    assert_eq!(sim.cluster().group(1).applied.len(), window);
}

#[test]
fn a_daemon_of_another_cluster_gets_no_requests() {
    let mut sim = ClientSim::new(9, 3, 1);
    sim.cluster().group(1).leader = Some(2);
    written(sim.call(Operation::put("a", "1"), 5000));
    let mut other = ClientSim::new(10, 3, 1);
    other.replace_cluster(1);
    let cluster = other.daemons[0].cluster.clone();
    sim.restart(2, &cluster);
    sim.cluster().group(1).leader = Some(1);
    for n in 0..20 {
        written(sim.call(Operation::put("a", n.to_string()), 5000));
    }
    assert!(sim.daemons[2].seen.is_empty());
    assert!(sim.client.stats().foreign_maps > 0);
}

#[test]
fn consecutive_scan_pages_cover_the_whole_partition() {
    let mut sim = ClientSim::new(11, 3, 2);
    let map = sim.cluster().map().clone();
    for n in 0..20 {
        written(sim.call(Operation::put(key_of(&map, 2, n), "v"), 5000));
    }
    let slots = map.partition(GroupId(2)).unwrap().slots();
    let mut after = None;
    let mut keys = 0;
    loop {
        let scan = Operation::Scan { slots, after: after.clone(), limit: 50 };
        let Ok(Answer::Page { pairs, more, .. }) = sim.call(scan, 5000) else { panic!("no page") };
        keys += pairs.len();
        after = pairs.last().map(|pair| pair.key.clone());
        if !more {
            break;
        }
    }
    assert_eq!(keys, 20);
    let last = Slot(slots.last.0 - 1);
    let scan = Operation::Scan { slots: SlotRange { last, ..slots }, after: None, limit: 50 };
    assert_matches!(sim.call(scan, 5000), Err(Error::Usage(_)));
}

#[test]
fn scanning_a_split_partition_fails_and_scanning_its_halves_succeeds() {
    let mut sim = ClientSim::new(12, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    let before = sim.cluster().map().partitions[0].slots();
    sim.cluster().split(1, 2);
    sim.cluster().record();
    let scan = |slots| Operation::Scan { slots, after: None, limit: 50 };
    let gone = Usage::NoPartition { first: before.first, last: before.last };
    // The client learns of the split from the refusal.
    assert_eq!(sim.call(scan(before), 5000), Err(Error::Usage(gone)));
    let halves: Vec<SlotRange> = sim.client.map().unwrap().partitions.iter().map(Partition::slots).collect();
    assert_eq!(halves.len(), 2);
    for half in halves {
        assert_matches!(sim.call(scan(half), 5000), Ok(Answer::Page { .. }));
    }
}

#[test]
fn admin_requests_reach_their_target_and_mutating_ones_are_never_resent() {
    let mut sim = ClientSim::new(12, 3, 1);
    let deadline = sim.now + ms(4000);
    let target = AdminTarget::Address(sim.daemons[1].addr);
    let op = sim.client.submit(sim.now, Request::admin(target, STATUS), deadline).unwrap();
    let Ok(Answer::Admin(reply)) = sim.finish(op) else { panic!("no answer") };
    assert_eq!(*reply, AdminReply::Done("Status at 1".into()));
    let target = AdminTarget::Node(sim.daemons[2].node);
    sim.daemons[2].script.push_back(Act::Ignore);
    let op =
        sim.client.submit(sim.now, Request::admin(target, AdminRequest::AbandonOldData), deadline).unwrap();
    let completion = sim.complete(op);
    assert_matches!(completion.outcome, Err(Error::Timeout(_)));
    assert_eq!(completion.attempts, 1);
}

#[test]
fn a_maintenance_request_is_answered_like_an_admin_request_and_sent_once() {
    let mut sim = ClientSim::new(12, 3, 1);
    let deadline = sim.now + ms(4000);
    let request = haystack_wire::message::maintenance::Maintenance::EndRestore;
    let target = AdminTarget::Address(sim.daemons[1].addr);
    let op = sim.client.submit(sim.now, Request::admin(target, request), deadline).unwrap();
    assert_eq!(sim.finish(op), Ok(Answer::Admin(Box::new(AdminReply::Done("EndRestore at 1".into())))));
    sim.daemons[1].script.push_back(Act::Ignore);
    let op = sim.client.submit(sim.now, Request::admin(target, request), deadline).unwrap();
    let completion = sim.complete(op);
    assert_matches!(completion.outcome, Err(Error::Timeout(_)));
    assert_eq!(completion.attempts, 1);
}

#[test]
fn after_an_admin_request_times_out_the_next_goes_to_another_daemon() {
    let timeouts = (0..3).map(|dead| {
        let mut sim = ClientSim::new(12, 3, 1);
        sim.run(1000);
        sim.daemons[dead].alive = false;
        let mut order = || {
            let request = AdminRequest::AbandonOldData;
            let deadline = sim.now + ms(4000);
            let op = sim.client.submit(sim.now, Request::admin(AdminTarget::Any, request), deadline).unwrap();
            sim.finish(op)
        };
        let first = order();
        order().unwrap();
        first.is_err()
    });
    assert_eq!(timeouts.filter(|timed_out| *timed_out).count(), 1);
}

#[test]
fn a_status_request_fails_over_to_a_daemon_that_answers() {
    let mut sim = ClientSim::new(13, 3, 1);
    sim.cluster().map = None;
    sim.daemons[0].alive = false;
    sim.daemons[1].script.push_back(Act::Ignore);
    let op =
        sim.client.submit(sim.now, Request::admin(AdminTarget::Any, STATUS), sim.now + ms(4000)).unwrap();
    assert_matches!(sim.finish(op), Ok(Answer::Admin(_)));
}

#[test]
fn stale_reads_are_spread_over_all_replicas() {
    let mut sim = ClientSim::new(14, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.run(100);
    sim.daemons.iter_mut().for_each(|daemon| daemon.seen.clear());
    let ops: Vec<_> =
        (0..30).map(|_| sim.submit(Operation::Get { key: "a".into(), stale: true }, 5000)).collect();
    for op in ops {
        sim.finish(op).unwrap();
    }
    assert!(sim.daemons.iter().all(|daemon| daemon.seen.len() >= 5));
}

#[test]
fn the_client_survives_one_second_of_isolation_from_all_daemons() {
    let mut sim = ClientSim::new(15, 3, 1);
    written(sim.call(Operation::put("a", "1"), 5000));
    sim.network.isolated = sim.daemons.iter().map(|daemon| daemon.addr).collect();
    let op = sim.submit(Operation::put("a", "2"), 10_000);
    sim.run(1000);
    sim.network.heal();
    let start = sim.now;
    written(sim.finish(op));
    assert!(sim.now - start < ms(1500), "{:?}", sim.now - start);
}
