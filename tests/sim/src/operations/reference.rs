//! Compares the answers of all workloads with the reference log.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::core::data::Request;
use haystack_client::core::{Answer, Completion};
use haystack_wire::codec::encode_whole;
use haystack_wire::message::client::{Pair, Versioned};
use haystack_wire::message::data::{Item, Observed, OpResult, Response, Transaction, Verdict};
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::query::List;
use haystack_wire::message::query::Query;

use super::calls::{self, Call, Outcome};
use crate::check::model::transaction::evaluate;
use crate::check::references::ReferenceLogs;
use crate::check::{Check, ensure};

pub(super) fn check(who: &str, references: &mut ReferenceLogs, asked: &Request, told: &Completion) -> Check {
    match (asked, &told.outcome) {
        (Request::Get { key, .. }, Ok(Answer::Read { at, found })) => {
            references.group(told.group).read(who, key, *at, found.as_ref())?
        }
        (Request::Scan { after, .. }, Ok(Answer::Page { at, pairs, more })) => {
            references.group(told.group).page(who, after.as_deref(), *at, pairs, *more)?
        }
        (Request::Write(_), Ok(Answer::Applied { at, effect })) if let Some(session) = told.session => {
            references.group(at.group).answered(who, session, *at, effect)?
        }
        (Request::Commit(commit), Ok(Answer::Executed { at, verdict })) => {
            let transaction = &commit.transaction;
            let model = &references.group(at.group).model;
            let logged = model.executed.get(&at.index).filter(|(logged, _)| logged == transaction);
            if let Some((_, logged)) = logged.filter(|_| told.session.is_some()) {
                ensure!(
                    logged == verdict,
                    Once,
                    "{who} received {verdict:?} at {at}, but the log says {logged:?}"
                );
                return Ok(());
            }
            ensure!(
                transaction.is_read_only(),
                Once,
                "{who} received {verdict:?} at {at}, where it is not logged"
            );
            let (expected, _) =
                evaluate(transaction, |_| false, |key| model.get(key, at.index.0).map(Item::from));
            ensure!(
                without_ttl(verdict.clone()) == expected,
                Linearizable,
                "{who} read {verdict:?} at {at}, but the log says {expected:?}"
            );
        }
        (
            Request::Query(Query::List(List {
                prefix,
                after,
                values,
                is_typed: false,
                omits_locks: false,
                is_of_emptied: false,
                ..
            })),
            Ok(Answer::Response(Response::Page { at, entries, more })),
        ) => {
            let model = &references.group(told.group).model;
            let mut there = model.pairs(after.as_deref(), at.0).filter(|(key, _)| key.starts_with(prefix));
            for entry in entries {
                let expected = there.next().map(|(key, found)| Pair {
                    key: key.clone(),
                    value: if *values { found.value } else { Bytes::new() },
                    version: found.version,
                });
                let is_same = expected == Some(entry.clone().into());
                ensure!(is_same, Linearizable, "{who} listed {:?} at {at} and not {expected:?}", entry.key);
            }
            ensure!(
                *more || there.next().is_none(),
                Linearizable,
                "{who} was told at {at} that no keys follow"
            );
        }
        (
            Request::Query(Query::Fetch(Fetch { keys: wanted, .. })),
            Ok(Answer::Response(Response::Observed { at, keys } | Response::Fetched { at, keys, .. })),
        ) => {
            for (wanted, observed) in wanted.iter().zip(keys) {
                let found = match observed {
                    Observed::Present(Item { value, version, .. }) => {
                        Some(Versioned { value: value.clone(), version: *version })
                    }
                    _ => None,
                };
                references.group(told.group).read(who, &wanted.key, *at, found.as_ref())?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Removes the remaining TTLs from a result. The leader estimates them, so the log cannot reproduce them.
fn without_ttl(mut verdict: Verdict) -> Verdict {
    if let Verdict::Then(results) | Verdict::Otherwise(results) = &mut verdict {
        for result in results {
            if let OpResult::Got(Some(item)) = result {
                item.ttl_ms = None;
            }
        }
    }
    verdict
}

/// Checks that every acknowledged write took effect in exactly one log entry, and that no failed write took effect.
/// Identical transactions cannot be told apart in the log, so their totals are compared.
pub(super) fn check_once(calls: &[Call], references: &ReferenceLogs) -> Check {
    let mut logged: BTreeMap<Bytes, usize> = BTreeMap::new();
    for (_, reference) in references.iter() {
        let plain =
            reference.model.writes.iter().map(|effective| encode_whole(&calls::of_write(&effective.write)));
        let executed = reference.model.executed.values().map(|(transaction, _)| encode_whole(transaction));
        plain.chain(executed).for_each(|transaction| *logged.entry(transaction).or_default() += 1);
    }
    let mut asked: BTreeMap<Bytes, Vec<&Call>> = BTreeMap::new();
    for call in calls.iter().filter(|call| !call.transaction.is_read_only() && !call.is_large) {
        asked.entry(encode_whole::<Transaction>(&call.transaction)).or_default().push(call);
    }
    for (transaction, calls) in asked {
        let entries = logged.get(&transaction).copied().unwrap_or(0);
        let done = calls.iter().filter(|call| matches!(call.outcome, Outcome::Done(_))).count();
        let possible = calls.iter().filter(|call| call.outcome != Outcome::Failed).count();
        ensure!((done..=calls.len()).contains(&entries), Once, "{entries} entries applied {calls:?}");
        ensure!(entries <= possible, Definite, "{entries} entries applied {calls:?}");
    }
    Ok(())
}
