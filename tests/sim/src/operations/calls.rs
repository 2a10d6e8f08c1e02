//! The history of transactions. A plain GET, PUT, DELETE or CAS is recorded as an equivalent transaction.

use bytes::Bytes;
use haystack_client::core::Operation;
use haystack_wire::ids::Version;
use haystack_wire::message::client::{Expect, Write};
use haystack_wire::message::data::{
    Action, Condition, Expiry, Item, Op, OpResult, Test, Transaction, Verdict,
};
use haystack_wire::unlisted_variant;

use super::Workload;

/// How a transaction ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The transaction got no reply, and may still apply at any time.
    Unknown,
    /// The transaction definitely failed.
    Failed,
    /// The transaction ran, with this result.
    Done(Verdict),
}

impl Outcome {
    /// The results, if the conditions held.
    pub(crate) fn then(&self) -> Option<&[OpResult]> {
        match self {
            Self::Done(Verdict::Then(results)) => Some(results),
            _ => None,
        }
    }

    /// The items that the transaction read, if its conditions held.
    pub(crate) fn items(&self) -> impl Iterator<Item = Option<&Item>> {
        self.then().into_iter().flatten().filter_map(|result| match result {
            OpResult::Got(item) => Some(item.as_ref()),
            _ => None,
        })
    }
}

/// A transaction and its outcome. Times are global simulation times, unaffected by clock drift.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) workload: Workload,
    pub(crate) transaction: Transaction,
    /// Whether the transaction was sent as a large commit.
    pub(crate) is_large: bool,
    pub(crate) start: u64,
    /// The completion time, or `u64::MAX` while the outcome is unknown.
    pub(crate) end: u64,
    pub(crate) outcome: Outcome,
}

impl Call {
    /// The operations that ran, with their results.
    pub(crate) fn results(&self) -> impl Iterator<Item = (&Op, &OpResult)> {
        let (ops, results): (&[Op], &[OpResult]) = match &self.outcome {
            Outcome::Done(Verdict::Then(results)) => (&self.transaction.then, results),
            Outcome::Done(Verdict::Otherwise(results)) => (&self.transaction.otherwise, results),
            _ => (&[], &[]),
        };
        ops.iter().zip(results)
    }

    /// The keys that the transaction read, with their values.
    pub(crate) fn reads(&self) -> impl Iterator<Item = (&Bytes, Option<&Item>)> {
        self.results().filter_map(|(op, result)| match result {
            OpResult::Got(item) => Some((&op.key, item.as_ref())),
            _ => None,
        })
    }

    /// Whether the `then` branch is known to have run.
    pub(crate) fn has_applied(&self) -> bool {
        self.outcome.then().is_some()
    }

    /// Whether the `then` branch has run or may still run.
    pub(crate) fn may_apply(&self) -> bool {
        self.has_applied() || self.outcome == Outcome::Unknown
    }
}

pub(crate) fn op(key: &Bytes, action: Action) -> Op {
    Op { key: key.clone(), action }
}

pub(crate) fn condition(key: &Bytes, test: Test) -> Condition {
    Condition { key: key.clone(), test }
}

/// The action equivalent to a plain PUT.
pub(crate) fn put(value: impl Into<Bytes>) -> Action {
    Action::Put { value: value.into(), expiry: Expiry::Never }
}

/// An unconditional transaction.
pub(crate) fn all(ops: impl IntoIterator<Item = Op>) -> Transaction {
    Transaction { then: ops.into_iter().collect(), ..Transaction::default() }
}

/// The transaction equivalent to a plain CAS.
pub(crate) fn cas(key: &Bytes, test: Test, value: impl Into<Bytes>) -> Transaction {
    Transaction {
        conditions: vec![condition(key, test)],
        then: vec![op(key, put(value))],
        otherwise: vec![op(key, Action::Get)],
    }
}

/// The test that a key still has `version`, or is still absent if `version` is `None`.
pub(crate) fn unchanged(version: Option<Version>) -> Test {
    version.map_or(Test::Absent, Test::Version)
}

/// Converts a plain write to an equivalent transaction.
pub(crate) fn of_write(write: &Write) -> Transaction {
    match write {
        Write::Put { key, value } => all([op(key, put(value.clone()))]),
        Write::Delete { key } => all([op(key, Action::Delete)]),
        Write::Cas { key, expect, value } => {
            let test = match expect {
                Expect::Absent => Test::Absent,
                Expect::Value(value) => Test::Value(value.clone()),
                Expect::Version(version) => Test::Version(*version),
                _ => unlisted_variant(),
            };
            cas(key, test, value.clone())
        }
        _ => unlisted_variant(),
    }
}

/// Converts a transaction to an equivalent plain operation, if there is one.
pub(crate) fn as_plain(transaction: &Transaction) -> Option<Operation> {
    let [Op { key, action }] = &transaction.then[..] else { return None };
    let key = key.clone();
    let test = transaction.conditions.first().map(|condition| condition.test.clone());
    let write = match (action.clone(), test) {
        (Action::Get, None) => return transaction.otherwise.is_empty().then(|| Operation::get(key)),
        (Action::Delete, None) => Write::Delete { key },
        (Action::Put { value, .. }, None) => Write::Put { key, value },
        (Action::Put { value, .. }, Some(Test::Absent)) => Write::Cas { key, expect: Expect::Absent, value },
        (Action::Put { value, .. }, Some(Test::Value(old))) => {
            Write::Cas { key, expect: Expect::Value(old), value }
        }
        (Action::Put { value, .. }, Some(Test::Version(old))) => {
            Write::Cas { key, expect: Expect::Version(old), value }
        }
        _ => return None,
    };
    (of_write(&write) == *transaction).then_some(Operation::Write(write))
}
