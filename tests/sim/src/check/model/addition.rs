//! Models additions, one element at a time.

use bytes::Bytes;
use haystack_wire::codec::encode_whole;
use haystack_wire::layout::hash::{self, Field};
use haystack_wire::layout::names;
use haystack_wire::message::addition::Addition;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Change, Decision, Expiry, Failure, OpResult, Verdict};
use haystack_wire::message::rows::{Base, Edit, Index, Row, RowState};

use super::Model;

impl Model {
    pub(super) fn add(&mut self, index: u64, addition: &Addition) -> Outcome {
        let key = &addition.key;
        let is_suitable = self.get(key, index + 1).is_none()
            || self.collections.get(key).is_some_and(|it| it.kind == addition.kind())
                && !self.large.hiding.contains(key);
        let verdict = if is_suitable {
            Verdict::Then(vec![OpResult::Number(self.add_elements(index, addition))])
        } else {
            Verdict::Failed(Failure::Empty)
        };
        Outcome::Executed {
            at: self.version(index),
            decision: encode_whole(&Decision { updates: Vec::new(), verdict }),
        }
    }

    fn add_elements(&mut self, index: u64, addition: &Addition) -> i64 {
        let old = self.collections.get(&addition.key);
        let mut metadata = old.map_or_else(Bytes::new, |old| old.metadata.clone());
        let mut all = old.map(|old| old.rows.clone()).unwrap_or_default();
        let before = all.len();
        let mut rows = Vec::new();
        for (name, value) in addition.iter() {
            let subkey = names::subkey(name);
            let stored = all.get(&(Index::Names, subkey.clone())).cloned();
            let value = match (value.cloned(), stored) {
                (None, Some(_)) => continue,
                (None, None) => names::set_row(name).value,
                (Some(value), Some(stored)) => {
                    Field { value, ..Field::from_row(&Row { subkey: subkey.clone(), value: stored }) }
                        .row_value()
                }
                (Some(value), None) => {
                    let ordinal = hash::next_ordinal(&metadata);
                    metadata = hash::metadata(ordinal + 1);
                    Field { ordinal, name: name.clone(), value }.row_value()
                }
            };
            all.insert((Index::Names, subkey.clone()), value.clone());
            rows.push(RowState { index: Index::Names, subkey, value: Some(value) });
        }
        if !rows.is_empty() {
            let edit = Edit { kind: addition.kind(), base: Base::Own, metadata, expiry: Expiry::Keep, rows };
            let change = Change::Edit(Box::new(edit));
            self.committed.push((addition.key.clone(), change.clone()));
            self.change_all(index, &[(&addition.key, change)]);
            self.rare.additions += 1;
        }
        (all.len() - before) as i64
    }
}
