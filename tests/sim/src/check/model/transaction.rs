//! Evaluates transactions without the product's `Transaction::evaluate`, so that a bug there shows as a difference.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::data::{
    Action, Change, Condition, Expiry, Failure, Item, Op, OpResult, Test, Transaction, UNCOMMITTED, Verdict,
};

/// The working copy of one key.
struct Draft {
    item: Option<Item>,
    /// The last expiry that the transaction set. `Keep` if the stored deadline still applies.
    expiry: Expiry,
    is_changed: bool,
    /// If its last removal keeps its unacknowledged deliveries, their expiry.
    emptied: Option<Expiry>,
    /// Whether the key still holds its stored collection.
    is_collection: bool,
    edit: Option<Change>,
}

impl Draft {
    fn put(&mut self, value: Bytes, expiry: Expiry) {
        let ttl_ms = self.item.as_ref().and_then(|item| item.ttl_ms);
        self.item = Some(Item { value, version: UNCOMMITTED, ttl_ms, date: None });
        self.expire(expiry);
    }

    fn expire(&mut self, expiry: Expiry) {
        let Some(item) = &mut self.item else { return };
        self.is_changed = true;
        match expiry {
            Expiry::Keep => {}
            Expiry::Never => {
                self.expiry = expiry;
                item.ttl_ms = None;
            }
            Expiry::After(ms) | Expiry::At { ttl_ms: ms, .. } | Expiry::Since { ttl_ms: ms, .. } => {
                self.expiry = expiry;
                item.ttl_ms = Some(ms);
            }
        }
    }

    fn run(&mut self, Op { key, action }: &Op) -> Result<OpResult, Failure> {
        let previous = self.item.as_ref().map(|item| item.version);
        match (action, self.item.clone()) {
            (Action::GetNonEmpty, Some(item)) if item.value.is_empty() => return Err(Failure::Empty),
            (Action::Get | Action::GetNonEmpty, item) => return Ok(OpResult::Got(item)),
            (Action::Inspect, item) => {
                return Ok(OpResult::Got(item.map(|item| Item { value: Bytes::new(), ..item })));
            }
            (Action::Increment(by), item) => {
                let old = number(item).ok_or(Failure::NotANumber(key.clone()))?;
                let new = old.checked_add(*by).ok_or(Failure::Overflow(key.clone()))?;
                self.put(new.to_string().into(), Expiry::Keep);
                return Ok(OpResult::Number(new));
            }
            (Action::Put { value, expiry }, _) => {
                self.is_collection = false;
                self.put(value.clone(), *expiry);
            }
            (Action::Edit(edit), _) => {
                self.edit = Some(Change::Edit(edit.clone()));
                self.put(Bytes::new(), edit.expiry);
            }
            // No other operation has the key of a patch.
            (Action::Patch(patch), _) => self.edit = Some(Change::Patch(patch.clone())),
            (Action::Post { .. }, _) => {}
            (Action::Expire(expiry), _) => self.expire(*expiry),
            (Action::Touch(expiry), Some(item)) => self.put(item.value, *expiry),
            (Action::Delete | Action::Emptied(_), Some(_)) => {
                *self = Self {
                    item: None,
                    expiry: Expiry::Never,
                    is_changed: true,
                    emptied: if let Action::Emptied(expiry) = action { Some(*expiry) } else { None },
                    is_collection: false,
                    edit: None,
                }
            }
            (Action::Touch(_) | Action::Delete | Action::Emptied(_), None) => {}
        }
        Ok(OpResult::Done { previous })
    }

    fn into_change(self) -> Option<Change> {
        if self.edit.is_some() {
            return self.edit;
        }
        self.is_changed.then_some(match self.item {
            None => self.emptied.map_or(Change::Delete, Change::Emptied),
            Some(Item { version: UNCOMMITTED, .. }) if self.is_collection => Change::Touch(self.expiry),
            Some(Item { value, version: UNCOMMITTED, .. }) => Change::Put { value, expiry: self.expiry },
            Some(_) => Change::Expire(self.expiry),
        })
    }
}

/// Parses a value as an integer, accepting only the canonical decimal form. An absent key counts as 0.
fn number(item: Option<Item>) -> Option<i64> {
    let Some(Item { value, .. }) = item else { return Some(0) };
    str::from_utf8(&value).ok()?.parse().ok().filter(|number: &i64| value == number.to_string())
}

/// The transaction's result and its net change to each key, given the stored items.
pub(crate) fn evaluate(
    transaction: &Transaction,
    is_collection: impl Fn(&Bytes) -> bool,
    read: impl Fn(&Bytes) -> Option<Item>,
) -> (Verdict, Vec<(&Bytes, Change)>) {
    let holds = transaction.conditions.iter().all(|Condition { key, test }| match test {
        Test::Absent => read(key).is_none(),
        Test::Present => read(key).is_some(),
        Test::Value(value) => read(key).is_some_and(|item| item.value == value) && !is_collection(key),
        Test::Version(version) => read(key).is_some_and(|item| item.version == *version),
        Test::AtLeast(min) => number(read(key)).is_some_and(|number| number >= *min),
        Test::AtMost(max) => number(read(key)).is_some_and(|number| number <= *max),
        Test::Lease | Test::Lock { .. } => true,
        Test::Flushable => !read(key).is_some_and(|item| haystack_wire::named_lock::is_owner(&item.value)),
    });
    let mut drafts = BTreeMap::new();
    let mut results = Vec::new();
    for op in if holds { &transaction.then } else { &transaction.otherwise } {
        let stored = Draft {
            item: read(&op.key),
            expiry: Expiry::Keep,
            is_changed: false,
            emptied: None,
            is_collection: is_collection(&op.key),
            edit: None,
        };
        match drafts.entry(&op.key).or_insert(stored).run(op) {
            Ok(result) => results.push(result),
            Err(failure) => return (Verdict::Failed(failure), Vec::new()),
        }
    }
    let changes = drafts.into_iter().filter_map(|(key, draft)| Some((key, draft.into_change()?)));
    (if holds { Verdict::Then(results) } else { Verdict::Otherwise(results) }, changes.collect())
}
