//! Random faults over many seeds: every reported outcome must match what the cluster applied.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_kit::scaled;
use haystack_wire::message::client::{Refusal, Write};

use super::fake::{Act, ClientSim, lossy, ms};
use crate::error::Error;
use crate::{Answer, OpId, Operation};

/// How many times each write was applied, keyed by its unique value.
fn applied(sim: &ClientSim) -> BTreeMap<Bytes, usize> {
    let mut counts = BTreeMap::new();
    for group in sim.cluster().groups.values() {
        for (_, _, write) in &group.applied {
            if let Write::Put { value, .. } = write {
                *counts.entry(value.clone()).or_insert(0) += 1;
            }
        }
    }
    counts
}

fn disturb(sim: &mut ClientSim) {
    let count = sim.daemons.len() as u64;
    let index = sim.rng.below(count) as usize;
    match sim.rng.below(14) {
        0 => {
            let addr = sim.daemons[index].addr;
            if !sim.network.isolated.remove(&addr) {
                sim.network.isolated.insert(addr);
            }
        }
        1 => sim.network.heal(),
        2 | 3 => {
            let group = 1 + sim.rng.below(2) as u32;
            let leader = sim.rng.chance(0.8).then_some(index);
            sim.cluster().group(group).leader = leader;
        }
        4 => sim.network.faults = lossy([0.0, 0.1, 0.3][sim.rng.below(3) as usize]),
        5 => {
            let act = match sim.rng.below(6) {
                0 => Act::ServeSilently,
                1 => Act::Ignore,
                2 => Act::Keep,
                3 => Act::Refuse(Refusal::Overloaded),
                4 => Act::Refuse(Refusal::NotReady),
                _ => Act::PointTo(sim.rng.below(count) as usize),
            };
            sim.daemons[index].default_act = act;
        }
        6 | 7 => sim.daemons[index].default_act = Act::Serve,
        8 => sim.release(index),
        9 => {
            let cluster = sim.daemons[index].cluster.clone();
            sim.restart(index, &cluster);
        }
        11 => {
            let group = 1 + sim.rng.below(2) as u32;
            let new = sim.cluster().groups.len() as u32 + 1;
            if new <= 6 {
                sim.cluster().split(group, new);
            }
        }
        12 => sim.cluster().record(),
        10 => {
            let forwards = sim.rng.chance(0.5);
            sim.cluster().forwards = forwards;
        }
        _ => {
            if sim.rng.chance(0.2) {
                let mut cluster = sim.cluster();
                let group = cluster.group(1);
                group.sessions.pop_first();
            }
        }
    }
}

fn heal(sim: &mut ClientSim) {
    sim.network.heal();
    sim.network.faults = lossy(0.0);
    for index in 0..sim.daemons.len() {
        sim.daemons[index].default_act = Act::Serve;
        sim.release(index);
    }
    sim.cluster().groups.values_mut().for_each(|group| group.leader = Some(0));
    sim.cluster().group(2).leader = Some(1);
    sim.cluster().record();
}

fn one_run(seed: u64) -> [u64; 3] {
    let mut sim = ClientSim::new(seed, 3, 2);
    let mut told: BTreeMap<OpId, Bytes> = BTreeMap::new();
    for n in 0..400_u32 {
        if sim.rng.chance(0.3) {
            disturb(&mut sim);
        }
        let value = Bytes::from(format!("value-{n}"));
        let key = format!("key-{}", sim.rng.below(20));
        let timeout = 300 + sim.rng.below(3000);
        let op = sim.submit(Operation::put(key, value.clone()), timeout);
        told.insert(op, value);
        let pause = sim.rng.below(40);
        sim.run(pause);
    }
    heal(&mut sim);
    let mut counts = [0; 3];
    let mut unknown = Vec::new();
    let mut sure = Vec::new();
    let mut never = Vec::new();
    for (op, value) in told {
        match sim.finish(op) {
            Ok(Answer::Applied { .. }) => sure.push(value),
            Ok(other) => panic!("seed {seed}: {other:?}"),
            Err(Error::Unknown(ticket)) => unknown.push((ticket, value)),
            Err(error) if error.is_definite() => never.push(value),
            Err(_) => {}
        }
    }
    counts[0] += sure.len() as u64;
    counts[1] += never.len() as u64;
    counts[2] += unknown.len() as u64;
    for (ticket, value) in unknown {
        match sim.call(Operation::Resolve(ticket), 10_000) {
            Ok(Answer::Applied { .. }) => sure.push(value),
            Ok(Answer::NeverApplies) => never.push(value),
            Ok(Answer::Expired) => {}
            other => panic!("seed {seed}: a healed cluster resolves: {other:?}"),
        }
    }
    // Let delayed duplicates arrive.
    sim.run(10_000);
    let applied = applied(&sim);
    assert!(applied.values().all(|count| *count == 1), "seed {seed}: applied twice: {applied:?}");
    for value in sure {
        assert!(applied.contains_key(&value), "seed {seed}: {value:?} was told as applied");
    }
    for value in never {
        assert!(!applied.contains_key(&value), "seed {seed}: {value:?} was told as never applied");
    }
    let start = sim.now;
    let last = |sim: &mut ClientSim| sim.call(Operation::put("last", "x"), 10_000);
    let outcome = match last(&mut sim) {
        Err(Error::SessionExpired { maybe_applied: false, .. }) => last(&mut sim),
        outcome => outcome,
    };
    assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
    assert!(sim.now - start < ms(2000), "seed {seed}: slow after healing");
    assert_eq!(sim.client.outstanding(), 0);
    counts
}

#[test]
fn reported_outcomes_match_applied_writes_under_random_faults() {
    let mut total = [0; 3];
    for seed in 0..scaled(100) {
        for (sum, count) in total.iter_mut().zip(one_run(seed)) {
            *sum += count;
        }
    }
    let seen: BTreeSet<bool> = total.iter().map(|count| *count > 0).collect();
    assert_eq!(seen, BTreeSet::from([true]), "each kind of outcome was met: {total:?}");
}
