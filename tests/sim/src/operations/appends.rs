//! Lists that transactions append to, checked for dependency cycles (Kingsbury and Alvaro, "Elle", VLDB 2020).
//!
//! A list is stored as a value that consists of numbers, each followed by a space. An append reads the list, adds a
//! unique number, and writes it back if the key's version is unchanged. The longest list observed under a key therefore
//! gives the order of that key's writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::core::data::LargeCommit;
use haystack_wire::message::data::{Action, Op, Transaction};

use super::Workload::Appends;
use super::calls::{self, Call, Outcome, condition, op};
use super::io::Io;
use crate::check::cycles::{Edge, Graph};
use crate::check::{Check, ensure};

/// The number of lists in use at any time.
const LISTS: u64 = 4;
/// After this many attempts to append, the oldest list is replaced by a new one.
const ROTATION: u64 = 16;

pub(crate) fn key(number: u64) -> Bytes {
    format!("l/{number}").into()
}

/// Reads every list that the first `attempts` appends may have written.
pub(crate) fn audit(attempts: u64) -> Transaction {
    calls::all((0..attempts / ROTATION + LISTS).map(|number| op(&key(number), Action::Get)))
}

pub(crate) async fn work(mut io: Io) -> Check {
    while io.think().await {
        let oldest = io.observed().appends / ROTATION;
        let mut keys: Vec<Bytes> = (oldest..oldest + LISTS).map(key).collect();
        io.dice.shuffle(&mut keys);
        let (written, read) = keys.split_at(io.dice.range(1, 2) as usize);
        let gets = |keys: &[Bytes]| -> Vec<Op> { keys.iter().map(|key| op(key, Action::Get)).collect() };
        let found = io.run(Appends, calls::all(gets(written))).await?;
        if found.then().is_none() || io.dice.chance(250_000) {
            continue;
        }
        io.observed().appends += 1;
        // A large commit cannot read.
        let is_large = io.dice.chance(io.mix.large);
        let mut transaction = Transaction::default();
        if !is_large {
            transaction.then = gets(&read[..io.dice.range(0, 2) as usize]);
            transaction.otherwise = gets(written);
        }
        for (key, item) in written.iter().zip(found.items()) {
            let old = item.map_or(&[][..], |item| &item.value);
            let new = [old, format!("{} ", io.unique()).as_bytes()].concat();
            transaction.conditions.push(condition(key, calls::unchanged(item.map(|item| item.version))));
            transaction.then.push(op(key, calls::put(new)));
        }
        if is_large {
            io.commit(Appends, LargeCommit { transaction, ..LargeCommit::default() }).await?;
        } else {
            io.run(Appends, transaction).await?;
        }
    }
    Ok(())
}

/// The lists that a call writes if it applies.
fn writes(call: &Call) -> impl Iterator<Item = (&Bytes, &[u8])> {
    call.transaction.then.iter().filter_map(|op| match &op.action {
        Action::Put { value, .. } => Some((&op.key, &value[..])),
        _ => None,
    })
}

/// The lists that a call read.
fn reads(call: &Call) -> impl Iterator<Item = (&Bytes, &[u8])> {
    call.reads().map(|(key, item)| (key, item.map_or(&[][..], |item| &item.value)))
}

/// All earlier values of a list, which are its prefixes, and the list itself.
fn versions(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    (1..=list.len()).filter(|len| list[len - 1] == b' ').map(|len| &list[..len])
}

/// Checks that the history is strictly serializable.
pub(super) fn check(calls: &[&Call]) -> Check {
    let numbered = || calls.iter().copied().enumerate();
    let writers: BTreeMap<(&Bytes, &[u8]), usize> =
        numbered().flat_map(|(at, call)| writes(call).map(move |list| (list, at))).collect();

    // A call with an unknown outcome has committed if any client saw one of its appends. In that case its other appends
    // must have been applied too.
    let mut has_written: Vec<bool> = calls.iter().map(|call| call.has_applied()).collect();
    let acknowledged = calls.iter().filter(|call| call.has_applied()).flat_map(|call| writes(call));
    let mut seen: Vec<_> = calls.iter().flat_map(|call| reads(call)).chain(acknowledged).collect();
    let mut longest: BTreeMap<&Bytes, &[u8]> = BTreeMap::new();
    while let Some((key, list)) = seen.pop() {
        let known = longest.entry(key).or_default();
        if known.starts_with(list) {
            continue;
        }
        let text = String::from_utf8_lossy;
        ensure!(list.starts_with(known), Cycle, "{key:?} held both [{}] and [{}]", text(known), text(list));
        *known = list;
        for version in versions(list) {
            let writer = writers.get(&(key, version)).copied();
            let Some(writer) = writer.filter(|writer| calls[*writer].may_apply()) else {
                let call = writer.map(|writer| calls[writer]);
                ensure!(false, Cycle, "{key:?} held [{}], whose write failed: {call:?}", text(version));
                continue;
            };
            if !std::mem::replace(&mut has_written[writer], true) {
                seen.extend(writes(calls[writer]));
            }
        }
    }

    let order: BTreeMap<&Bytes, Vec<usize>> = longest
        .iter()
        .map(|(key, list)| (*key, versions(list).map(|version| writers[&(*key, version)]).collect()))
        .collect();
    let mut graph = Graph::new(calls.len());
    for pair in order.values().flat_map(|writers| writers.windows(2)) {
        graph.add(pair[0], pair[1], Edge::WriteWrite);
    }
    for (reader, call) in numbered() {
        for (key, list) in reads(call) {
            let (before, after) = order[key].split_at(versions(list).count());
            before.last().into_iter().for_each(|writer| graph.add(*writer, reader, Edge::WriteRead));
            after.first().into_iter().for_each(|writer| graph.add(reader, *writer, Edge::ReadWrite));
        }
    }
    let committed =
        numbered().filter(|(at, call)| has_written[*at] || matches!(call.outcome, Outcome::Done(_)));
    graph.add_real_time(committed.map(|(at, call)| (at, call.start, call.end)));
    let cycle = graph.cycle().into_iter().map(|(at, edge)| format!("\n  {:?}\n  {edge:?}", calls[at]));
    let cycle: String = cycle.collect();
    ensure!(cycle.is_empty(), Cycle, "transactions depend on each other in a cycle:{cycle}");
    Ok(())
}
