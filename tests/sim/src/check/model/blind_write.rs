//! Models blind writes, one element at a time.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::encode_whole;
use haystack_wire::layout::hash::{self, Field};
use haystack_wire::layout::list::Pushes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, score_of};
use haystack_wire::message::blind_write::{BlindWrite, Elements};
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Change, Decision, Expiry, Failure, OpResult, Verdict};
use haystack_wire::message::rows::{Base, Edit, End, Index, Row, RowState, Type};

use super::Model;
use super::collections::Collection;

impl Model {
    pub(super) fn add(&mut self, index: u64, write: &BlindWrite) -> Outcome {
        let key = &write.key;
        let is_suitable = self.get(key, index + 1).is_none()
            || self
                .collections
                .get(key)
                .is_some_and(|it| it.kind == write.kind() && it.deadline_rows().next().is_none())
                && !self.large.hiding.contains(key);
        let verdict = if is_suitable {
            Verdict::Then(vec![OpResult::Number(self.add_elements(index, write))])
        } else {
            Verdict::Failed(Failure::Empty)
        };
        Outcome::Executed {
            at: self.version(index),
            decision: encode_whole(&Decision { updates: Vec::new(), verdict }),
        }
    }

    fn add_elements(&mut self, index: u64, write: &BlindWrite) -> i64 {
        let kind = write.kind();
        let empty = Collection { kind, metadata: Bytes::new(), rows: BTreeMap::new() };
        let old = self.collections.get(&write.key).unwrap_or(&empty);
        let mut new = old.clone();
        add_to(&mut new, &write.elements);
        let names = |it: &Collection| it.rows.keys().filter(|(index, _)| *index == Index::Names).count();
        let count = if kind == Type::List { new.rows.len() } else { names(&new) - names(old) };
        // Like any HSET, one that writes the same values gives the key a new version. So does a score that changes back.
        let mut scratch = old.clone();
        let has_written = match &write.elements {
            Elements::Scores(scores) => scores.chunks(1).any(|score| {
                add_to(&mut scratch, &Elements::Scores(score.to_vec()));
                scratch != *old
            }),
            Elements::Members(_) => count > 0,
            _ => write.iter().next().is_some(),
        };
        if has_written {
            let removed = old.rows.keys().filter(|at| !new.rows.contains_key(at)).map(|at| (at, None));
            let set = new.rows.iter().filter(|(at, value)| old.rows.get(at) != Some(value));
            let rows = removed.chain(set.map(|(at, value)| (at, Some(value.clone()))));
            let rows = rows
                .map(|((index, subkey), value)| RowState { index: *index, subkey: subkey.clone(), value })
                .collect();
            let edit = Edit { kind, base: Base::Own, metadata: new.metadata, expiry: Expiry::Keep, rows };
            let change = Change::Edit(Box::new(edit));
            self.committed.push((write.key.clone(), change.clone()));
            self.change_all(index, &[(&write.key, change)]);
            self.rare.blind_writes += 1;
        }
        count as i64
    }
}

fn add_to(Collection { metadata, rows, .. }: &mut Collection, elements: &Elements) {
    match elements {
        Elements::Fields(fields) => {
            for (name, value) in fields.iter().cloned() {
                let subkey = names::subkey(&name);
                let ordinal = match rows.get(&(Index::Names, subkey.clone())).cloned() {
                    Some(value) => Field::from_row(&Row { subkey: subkey.clone(), value }).ordinal,
                    None => {
                        let ordinal = hash::next_ordinal(metadata);
                        *metadata = hash::metadata(ordinal + 1);
                        ordinal
                    }
                };
                rows.insert((Index::Names, subkey), Field { ordinal, name, value }.row_value());
            }
        }
        Elements::Members(members) => {
            rows.extend(
                members.iter().map(names::set_row).map(|row| ((Index::Names, row.subkey), row.value)),
            );
        }
        Elements::Scores(scores) => {
            for (bits, member) in scores.iter().cloned() {
                let new = Scored { member, score: f64::from_bits(bits) };
                if let Some(old) = rows.insert((Index::Names, names::subkey(&new.member)), new.name_value()) {
                    rows.remove(&(
                        Index::Order,
                        Scored { score: score_of(&old), ..new.clone() }.order_row().subkey,
                    ));
                }
                let Row { subkey, value } = new.order_row();
                rows.insert((Index::Order, subkey), value);
            }
        }
        Elements::Front(all) | Elements::Back(all) => {
            let end = if matches!(elements, Elements::Front(_)) { End::Front } else { End::Back };
            let mut pushes = Pushes::decode(metadata);
            rows.extend(all.iter().map(|value| ((Index::Order, pushes.next(end)), value.clone())));
            *metadata = pushes.encode();
        }
    }
}
