//! Transactions and their evaluation, which replicas and clients share.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Expiry, Feed, Item, KEYS_MAX, UNCOMMITTED};
use crate::ids::{Slot, Version};
use crate::message::command::{Expect, Write};
use crate::message::patch::Patch;
use crate::message::rows::{Base, Edit};
use crate::named_lock;
use crate::slot::slot_of;

/// Tests conditions and atomically runs one of two lists of operations. Counter increments and writes with a time to
/// live are also encoded as transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The conditions.
    pub conditions: Vec<Condition>,
    /// The operations to run if all conditions hold. Each operation sees the earlier ones.
    pub then: Vec<Op>,
    /// The operations to run if a condition fails.
    pub otherwise: Vec<Op>,
}

/// A test of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The key.
    pub key: Bytes,
    /// The test that the key must pass.
    pub test: Test,
}

/// What a condition requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key has this value, and is not a collection.
    Value(Bytes),
    /// The key has this version.
    Version(Version),
    /// The key holds a [number](parse_number) that is at least this. An absent key counts as 0.
    AtLeast(i64),
    /// The key holds a number that is at most this. An absent key counts as 0.
    AtMost(i64),
    /// The key is absent, or holds anything but a [named lock](crate::named_lock). This needs feature level 9.
    Flushable,
    /// Always holds. As the first condition, it says that the client holds the key as a *lease*, and keeps renewing it. If the
    /// transaction succeeds, the lease lasts until the key's deadline, or ends if there is none. A new leader gives a lease
    /// the time to be renewed. The key must lie in the transaction's primary partition. This needs feature level 10.
    Lease,
    /// Like [`Self::Lease`], for a [named lock](crate::named_lock). If another write removes the key, such a transaction still
    /// finds it, with an empty value, until the lease ends.
    Lock {
        /// The client's [place](super::Response::Queued) among the waiters. The leader declines an acquisition while
        /// another waiter is ahead.
        place: Option<u64>,
    },
}

/// An operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// The key.
    pub key: Bytes,
    /// What to do.
    pub action: Action,
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads the key. Yields [`OpResult::Got`].
    Get,
    /// Reads the key's version and time to live. Yields [`OpResult::Got`] with an empty value.
    Inspect,
    /// Sets the value. Yields [`OpResult::Done`].
    Put {
        /// The value.
        value: Bytes,
        /// When the key expires.
        expiry: Expiry,
    },
    /// Removes the key. Yields [`OpResult::Done`].
    Delete,
    /// Like [`Self::Delete`], for a collection that has lost its last element. Its
    /// [unacknowledged deliveries](crate::unacked) stay, and get this expiry. This needs feature level 10.
    Emptied(Expiry),
    /// Adds to the [number](parse_number) that the key holds, without changing its expiry. An absent key counts as 0.
    /// Yields [`OpResult::Number`].
    Increment(i64),
    /// Changes the expiry of the key, if it exists. Yields [`OpResult::Done`].
    Expire(Expiry),
    /// Like [`Self::Expire`], but also rewrites the value, so that its version changes. A collection keeps its rows.
    Touch(Expiry),
    /// Creates or changes a collection. It must be the only write to its key in the transaction, and needs feature
    /// level 4. Yields [`OpResult::Done`].
    Edit(Box<Edit>),
    /// Changes parts of a string. It must be the only operation on its key. Yields [`OpResult::Done`].
    Patch(Box<Patch>),
    /// Like [`Self::Get`], but the transaction fails with [`Failure::Empty`] if the key exists with an empty value, as
    /// every collection does.
    GetNonEmpty,
    /// Adds an entry to a feed, and stores nothing under the key. It must be the last operation of `then`, and its key must
    /// lie in the transaction's highest slot and have no other use. Yields [`OpResult::Done`].
    Post {
        /// The feed.
        feed: Feed,
        /// The entry.
        payload: Bytes,
    },
}

/// The net effect of a transaction on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets the value.
    Put {
        /// The value.
        value: Bytes,
        /// When the key expires.
        expiry: Expiry,
    },
    /// Changes only the expiry of an existing key.
    Expire(Expiry),
    /// Removes the key.
    Delete,
    /// See [`Action::Emptied`].
    Emptied(Expiry),
    /// Creates or changes a collection.
    Edit(Box<Edit>),
    /// Changes parts of a string.
    Patch(Box<Patch>),
    /// Changes the version and the expiry of a collection.
    Touch(Expiry),
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The stored data.
    Got(Option<Item>),
    /// The write was done.
    Done {
        /// The version of the key before the write, if the key existed.
        previous: Option<Version>,
    },
    /// The counter's new value.
    Number(i64),
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The conditions held. One result per operation.
    Then(Vec<OpResult>),
    /// A condition failed. One result per operation of the `otherwise` branch.
    Otherwise(Vec<OpResult>),
    /// Nothing was changed.
    Failed(Failure),
}

/// Why a transaction changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// An increment found a value that is not a number under this key.
    NotANumber(Bytes),
    /// An increment of this key would leave the range of a signed 64-bit integer.
    Overflow(Bytes),
    /// The data that the transaction reads and writes exceeds
    /// [`TRANSACTION_BYTES_MAX`](super::TRANSACTION_BYTES_MAX).
    TooLarge,
    /// An [`Action::GetNonEmpty`] found an empty value.
    Empty,
}

/// Parses a value as a signed 64-bit integer in canonical decimal form: no plus sign, leading zeros or spaces.
pub fn parse_number(value: &[u8]) -> Option<i64> {
    if matches!(value, [b'+', ..] | [b'0', _, ..] | [b'-', b'0', ..]) || value.len() > 20 {
        return None;
    }
    str::from_utf8(value).ok()?.parse().ok()
}

/// The number in a key, where an absent key counts as 0.
fn number_in(item: Option<&Item>) -> Option<i64> {
    item.map_or(Some(0), |item| parse_number(&item.value))
}

impl Test {
    /// Whether the result of the test depends on the stored value.
    pub const fn needs_value(&self) -> bool {
        matches!(self, Self::Value(_) | Self::AtLeast(_) | Self::AtMost(_) | Self::Flushable)
    }

    /// Whether a key with this stored item passes the test.
    pub fn holds(&self, item: Option<&Item>) -> bool {
        match self {
            Self::Absent => item.is_none(),
            Self::Present => item.is_some(),
            Self::Value(value) => item.is_some_and(|item| item.value == value),
            Self::Version(version) => item.is_some_and(|item| item.version == *version),
            Self::AtLeast(bound) => number_in(item).is_some_and(|number| number >= *bound),
            Self::AtMost(bound) => number_in(item).is_some_and(|number| number <= *bound),
            Self::Flushable => !item.is_some_and(|item| named_lock::is_owner(&item.value)),
            Self::Lease | Self::Lock { .. } => true,
        }
    }
}

impl Action {
    /// Whether the action's result depends on the stored value.
    pub const fn needs_value(&self) -> bool {
        matches!(self, Self::Get | Self::GetNonEmpty | Self::Increment(_) | Self::Touch(_))
    }

    /// The expiry that the action sets, if any.
    pub const fn expiry(&self) -> Option<Expiry> {
        match self {
            Self::Put { expiry, .. } | Self::Expire(expiry) | Self::Touch(expiry) => Some(*expiry),
            Self::Edit(edit) => Some(edit.expiry),
            Self::Patch(patch) => Some(patch.expiry),
            Self::Get
            | Self::GetNonEmpty
            | Self::Inspect
            | Self::Delete
            | Self::Emptied(_)
            | Self::Increment(_)
            | Self::Post { .. } => None,
        }
    }

    /// Whether the action removes its key.
    pub const fn is_removal(&self) -> bool {
        matches!(self, Self::Delete | Self::Emptied(_))
    }

    /// Whether the action changes only a part of its key.
    pub const fn is_partial(&self) -> bool {
        matches!(self, Self::Edit(_) | Self::Patch(_))
    }

    /// The other key whose rows or string the action takes, if any.
    pub fn source(&self) -> Option<&Bytes> {
        match self {
            Self::Edit(edit) => edit.base.source(),
            Self::Patch(patch) => patch.source.as_ref(),
            _ => None,
        }
    }

    /// The number of a collection's rows that the action sets or removes, or the number of a patch's runs.
    pub fn edited_rows(&self) -> usize {
        match self {
            Self::Edit(edit) => edit.rows.len(),
            Self::Patch(patch) => patch.runs.len(),
            _ => 0,
        }
    }

    /// Whether the action's result holds the stored value.
    pub const fn returns_value(&self) -> bool {
        matches!(self, Self::Get | Self::GetNonEmpty)
    }

    /// Whether the action only reads.
    pub const fn is_read(&self) -> bool {
        matches!(self, Self::Get | Self::GetNonEmpty | Self::Inspect)
    }
}

impl Change {
    /// The expiry that the change sets, if any.
    pub const fn expiry(&self) -> Option<Expiry> {
        match self {
            Self::Put { expiry, .. } | Self::Expire(expiry) | Self::Touch(expiry) => Some(*expiry),
            Self::Edit(edit) => Some(edit.expiry),
            Self::Patch(patch) => Some(patch.expiry),
            Self::Delete | Self::Emptied(_) => None,
        }
    }

    /// See [`Action::edited_rows`].
    pub fn edited_rows(&self) -> usize {
        match self {
            Self::Edit(edit) => edit.rows.len(),
            Self::Patch(patch) => patch.runs.len(),
            _ => 0,
        }
    }

    /// Whether the key loses the rows or the string that it had.
    pub fn replaces_rows(&self) -> bool {
        match self {
            Self::Put { .. } | Self::Delete | Self::Emptied(_) => true,
            Self::Edit(edit) => edit.base != Base::Own,
            Self::Patch(patch) => patch.source.is_some(),
            Self::Expire(_) | Self::Touch(_) => false,
        }
    }

    /// See [`Action::source`].
    pub fn moved_from(&self) -> Option<&Bytes> {
        match self {
            Self::Edit(edit) => edit.base.source(),
            Self::Patch(patch) => patch.source.as_ref(),
            _ => None,
        }
    }

    /// The item after this change. For a patch with a source, `item` is that of the source.
    pub fn applied_to(&self, item: Option<Item>) -> Option<Item> {
        let before = item.as_ref().and_then(|item| item.ttl_ms);
        let written = |value, expiry: Expiry| Item {
            value,
            version: UNCOMMITTED,
            ttl_ms: expiry.ttl_ms(before),
            date: None,
        };
        match self {
            Self::Put { value, expiry } => Some(written(value.clone(), *expiry)),
            Self::Patch(patch) => item.map(|item| {
                if !patch.fits(item.value.len()) {
                    return item;
                }
                let mut value = Vec::from(item.value);
                patch.apply(&mut value);
                written(value.into(), patch.expiry)
            }),
            Self::Edit(edit) => Some(written(Bytes::new(), edit.expiry)),
            Self::Touch(expiry) => {
                item.map(|item| Item { version: UNCOMMITTED, ttl_ms: expiry.ttl_ms(before), ..item })
            }
            Self::Expire(expiry) => item.map(|item| Item { ttl_ms: expiry.ttl_ms(before), ..item }),
            Self::Delete | Self::Emptied(_) => None,
        }
    }

    /// The net effect of applying `earlier` and then `self`.
    fn after(self, earlier: Self) -> Self {
        match (earlier, self) {
            // Leaders refuse a transaction that combines an edit or a patch with another write to its key.
            (Self::Edit(_) | Self::Patch(_), later) | (_, later @ (Self::Edit(_) | Self::Patch(_))) => later,
            (_, removal @ (Self::Delete | Self::Emptied(_)))
            | (removal @ (Self::Delete | Self::Emptied(_)), Self::Expire(_) | Self::Touch(_)) => removal,
            (Self::Delete | Self::Emptied(_), Self::Put { value, expiry }) => {
                Self::Put { value, expiry: expiry.after(Expiry::Never) }
            }
            (
                Self::Put { expiry: earlier, .. } | Self::Expire(earlier) | Self::Touch(earlier),
                Self::Put { value, expiry },
            )
            | (Self::Put { value, expiry: earlier }, Self::Expire(expiry) | Self::Touch(expiry)) => {
                Self::Put { value, expiry: expiry.after(earlier) }
            }
            (Self::Expire(earlier), Self::Expire(expiry)) => Self::Expire(expiry.after(earlier)),
            (Self::Expire(earlier) | Self::Touch(earlier), Self::Expire(expiry) | Self::Touch(expiry)) => {
                Self::Touch(expiry.after(earlier))
            }
        }
    }
}

impl Transaction {
    /// A transaction of one unconditional operation.
    pub fn single(key: Bytes, action: Action) -> Self {
        Self { then: vec![Op { key, action }], ..Self::default() }
    }

    /// A plain write that also sets an expiry. If a CAS does not match, the transaction reads the key instead.
    pub fn of_write(write: Write, expiry: Expiry) -> Self {
        let put = |key, value| Self::single(key, Action::Put { value, expiry });
        match write {
            Write::Put { key, value } => put(key, value),
            Write::Delete { key } => Self::single(key, Action::Delete),
            Write::Cas { key, expect, value } => {
                let test = match expect {
                    Expect::Absent => Test::Absent,
                    Expect::Value(value) => Test::Value(value),
                    Expect::Version(version) => Test::Version(version),
                };
                let conditions = vec![Condition { key: key.clone(), test }];
                let otherwise = vec![Op { key: key.clone(), action: Action::Get }];
                Self { conditions, otherwise, ..put(key, value) }
            }
        }
    }

    /// The key, the feed and the payload of the transaction's [post](Action::Post), if it has one.
    pub fn post(&self) -> Option<(&Bytes, Feed, &Bytes)> {
        let Op { key, action: Action::Post { feed, payload } } = self.then.last()? else { return None };
        Some((key, *feed, payload))
    }

    /// The key that the client holds as a [lease](Test::Lease), and whether that is a lock.
    #[inline]
    pub fn lease(&self) -> Option<(&Bytes, bool)> {
        match self.conditions.first()? {
            Condition { key, test: Test::Lease } => Some((key, false)),
            Condition { key, test: Test::Lock { .. } } => Some((key, true)),
            _ => None,
        }
    }

    /// The operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.then.iter().chain(&self.otherwise)
    }

    /// The key of every condition and operation, including duplicates, each with whether its stored value is needed.
    pub fn keys(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        let tested = self.conditions.iter().map(|condition| (&condition.key, condition.test.needs_value()));
        tested.chain(self.ops().map(|op| (&op.key, op.action.needs_value())))
    }

    /// The number of distinct keys, if it exceeds [`KEYS_MAX`].
    pub fn excessive_key_count(&self) -> Option<usize> {
        let distinct = || self.keys().map(|(key, _)| key).collect::<BTreeSet<_>>().len();
        (self.keys().count() > KEYS_MAX).then(distinct).filter(|count| *count > KEYS_MAX)
    }

    /// A key with the highest slot, and that slot. The partition that owns it decides the transaction.
    pub fn primary(&self) -> Option<(&Bytes, Slot)> {
        self.keys().map(|(key, _)| (key, slot_of(key))).max_by_key(|(_, slot)| *slot)
    }

    /// Whether a key takes what another holds in a way that needs [one partition](Base::Adopted).
    pub fn adopts(&self) -> bool {
        self.ops().any(|op| match &op.action {
            Action::Edit(edit) => matches!(edit.base, Base::Adopted(_)),
            action => action.source().is_some(),
        })
    }

    /// Whether neither branch writes.
    pub fn is_read_only(&self) -> bool {
        self.ops().all(|op| op.action.is_read())
    }

    /// Evaluates the transaction against the stored items, and returns its verdict and changes. `read` may
    /// leave out the value unless its second argument is true.
    pub fn evaluate(
        &self,
        read: impl FnMut(&Bytes, bool) -> Option<Item>,
    ) -> (Verdict, BTreeMap<&Bytes, Change>) {
        self.evaluate_typed(read, |_| false)
    }

    /// Like [`Self::evaluate`], for a caller that can tell collections from empty strings.
    pub fn evaluate_typed(
        &self,
        mut read: impl FnMut(&Bytes, bool) -> Option<Item>,
        is_collection: impl Fn(&Bytes) -> bool,
    ) -> (Verdict, BTreeMap<&Bytes, Change>) {
        let (verdict, changes) =
            evaluate(self, |key, needs_value| (read(key, needs_value), ()), is_collection);
        (verdict, changes.into_iter().map(|it| (it.key, it.change)).collect())
    }
}

/// The net change to a key.
#[derive(Debug)]
pub struct KeyChange<'t, T> {
    /// The key.
    pub key: &'t Bytes,
    /// The change.
    pub change: Change,
    /// The position of the first operation that changes the key.
    pub position: usize,
    /// What the reader found beside the key's item, so that it need not search again to apply the change.
    pub found: T,
}

/// Implements [`Transaction::evaluate_typed`]. The changes are in the order of their keys.
#[inline]
pub fn evaluate<T>(
    transaction: &Transaction,
    mut read: impl FnMut(&Bytes, bool) -> (Option<Item>, T),
    is_collection: impl Fn(&Bytes) -> bool,
) -> (Verdict, Vec<KeyChange<'_, T>>) {
    let holds = |Condition { key, test }: &Condition| {
        test.holds(read(key, test.needs_value()).0.as_ref())
            && !(matches!(test, Test::Value(value) if value.is_empty()) && is_collection(key))
    };
    let succeeded = transaction.conditions.iter().all(holds);
    let ops = if succeeded { &transaction.then } else { &transaction.otherwise };
    // An operation depends only on the earlier ones with its key, so the keys can be evaluated one after another.
    let mut order: Vec<_> = ops.iter().map(|op| &op.key[..]).zip(0..ops.len()).collect();
    order.sort_unstable();
    let mut results = vec![OpResult::Done { previous: None }; ops.len()];
    let mut changes: Vec<KeyChange<'_, T>> = Vec::with_capacity(ops.len());
    let mut failures = Vec::new();
    for (_, at) in order {
        let op @ Op { key, action } = &ops[at];
        let (stored, found) = read(key, action.needs_value());
        let earlier = changes.last_mut().filter(|last| last.key == key).map(|last| &mut last.change);
        let item = match &earlier {
            Some(earlier) => earlier.applied_to(stored),
            None => stored,
        };
        let (result, change) = match op.perform(item) {
            Ok(effect) => effect,
            Err(failure) => {
                failures.push((at, failure));
                continue;
            }
        };
        results[at] = result;
        let Some(mut change) = change else { continue };
        // If an earlier operation has replaced the collection, `Change::after` makes this a `Put` again.
        if let Action::Touch(expiry) = action
            && is_collection(key)
        {
            change = Change::Touch(*expiry);
        }
        match earlier {
            Some(earlier) => *earlier = change.after(earlier.clone()),
            None => changes.push(KeyChange { key, change, position: at, found }),
        }
    }
    // The failure to report is the one at which running the operations in their own order would stop.
    match failures.into_iter().min_by_key(|(at, _)| *at) {
        Some((_, failure)) => (Verdict::Failed(failure), Vec::new()),
        None if succeeded => (Verdict::Then(results), changes),
        None => (Verdict::Otherwise(results), changes),
    }
}

impl Op {
    /// Evaluates the operation against the stored item, and returns its result and change.
    ///
    /// # Errors
    /// If an increment or a `GetNonEmpty` fails.
    #[inline]
    pub fn perform(&self, item: Option<Item>) -> Result<(OpResult, Option<Change>), Failure> {
        let Self { key, action } = self;
        let done = OpResult::Done { previous: item.as_ref().map(|item| item.version) };
        Ok(match action {
            Action::GetNonEmpty if item.as_ref().is_some_and(|item| item.value.is_empty()) => {
                return Err(Failure::Empty);
            }
            Action::Edit(edit) => (done, Some(Change::Edit(edit.clone()))),
            Action::Patch(patch) => (done, Some(Change::Patch(patch.clone()))),
            Action::Get | Action::GetNonEmpty => (OpResult::Got(item), None),
            Action::Inspect => (OpResult::Got(item.map(|item| Item { value: Bytes::new(), ..item })), None),
            Action::Put { value, expiry } => {
                (done, Some(Change::Put { value: value.clone(), expiry: *expiry }))
            }
            Action::Post { .. } => (done, None),
            Action::Delete => (done, item.map(|_| Change::Delete)),
            Action::Emptied(expiry) => (done, item.map(|_| Change::Emptied(*expiry))),
            Action::Expire(expiry) => (done, item.map(|_| Change::Expire(*expiry))),
            Action::Touch(expiry) => {
                (done, item.map(|item| Change::Put { value: item.value, expiry: *expiry }))
            }
            Action::Increment(by) => {
                let old = number_in(item.as_ref()).ok_or_else(|| Failure::NotANumber(key.clone()))?;
                let new = old.checked_add(*by).ok_or_else(|| Failure::Overflow(key.clone()))?;
                let value = Bytes::copy_from_slice(itoa::Buffer::new().format(new).as_bytes());
                (OpResult::Number(new), Some(Change::Put { value, expiry: Expiry::Keep }))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    fn item(value: &'static str, ttl_ms: Option<u64>) -> Option<Item> {
        Some(Item { value: value.into(), version: UNCOMMITTED, ttl_ms, date: None })
    }

    #[test]
    fn only_canonical_decimals_are_numbers() {
        for (text, number) in [("0", 0), ("-7", -7), ("10", 10), ("-9223372036854775808", i64::MIN)] {
            assert_eq!(parse_number(text.as_bytes()), Some(number));
        }
        for text in ["", "-", "+1", "01", "-0", " 1", "1\n", "1.0", "9223372036854775808"] {
            assert_eq!(parse_number(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn a_failed_increment_discards_the_earlier_writes() {
        for (stored, failure) in
            [("x", Failure::NotANumber("n".into())), ("9223372036854775807", Failure::Overflow("n".into()))]
        {
            let mut transaction = Transaction::single("other".into(), Action::Delete);
            transaction.then.push(Op { key: "n".into(), action: Action::Increment(1) });
            assert_eq!(
                transaction.evaluate(|_, _| item(stored, None)),
                (Verdict::Failed(failure), BTreeMap::new())
            );
        }
    }

    #[test]
    fn a_transactions_net_change_equals_applying_its_operations_one_by_one() {
        let mut rng = Rng::from_u64(1);
        let key = Bytes::from("k");
        for _ in 0..5000 {
            let start = [None, item("1", None), item("1", Some(5))][rng.below(3) as usize].clone();
            let mut draw = || {
                let expiry =
                    [Expiry::Keep, Expiry::Never, Expiry::After(1 + rng.below(9))][rng.below(3) as usize];
                let put = Action::Put { value: "7".into(), expiry };
                [put, Action::Delete, Action::Increment(2), Action::Expire(expiry), Action::Touch(expiry)]
                    [rng.below(5) as usize]
                    .clone()
            };
            let then: Vec<Op> = (0..4).map(|_| Op { key: key.clone(), action: draw() }).collect();
            let run = |then: &[Op], item: Option<Item>| {
                let transaction = Transaction { then: then.to_vec(), ..Transaction::default() };
                let (_, changes) = transaction.evaluate(|_, _| item.clone());
                changes.get(&key).map_or(item.clone(), |change| change.applied_to(item.clone()))
            };
            let stepwise = then.chunks(1).fold(start.clone(), |item, op| run(op, item));
            assert_eq!(run(&then, start), stepwise, "{then:?}");
        }
    }
}
