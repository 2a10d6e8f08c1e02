//! A stand-in for the replicas and the optimistic transaction: it stores rows, and repeats a batch of commands until no
//! data is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::codec::Encode as _;
use haystack_wire::database::Database;
use haystack_wire::layout::companion;
use haystack_wire::layout::hash::without_value;
use haystack_wire::message::data::Action;
use haystack_wire::message::large::Cut;
use haystack_wire::message::patch::Parts;
use haystack_wire::message::rows::{Base, End, Excerpt, Found, Head, Index, Row, RowState, Select, Type};
use haystack_wire::rng::Rng;

use crate::buffer::{Entry, Meter, Need, Needs, Stored, WriteBuffer, row_bytes};
use crate::context::Context;
use crate::limits::Limits;
use crate::op::Op;
use crate::protocol::{Limit, Reply};
use crate::table::{Command, Kind};

#[derive(Clone)]
pub(super) struct Rows {
    kind: Type,
    pub(super) metadata: Bytes,
    /// The rows of each index, in order.
    pub(super) indexes: [Vec<Row>; 2],
}

impl Rows {
    /// Answers at most `limit` selections, with at most `limit` rows each.
    fn fetch(&self, need: &Need, limit: usize, cost: &mut Cost) -> Stored {
        let mut found = Vec::new();
        for (select, ahead) in need.selects.iter().take(limit) {
            let search = |rows: &[Row], subkey| rows.binary_search_by(|row| row.subkey.cmp(subkey));
            found.push(match *select {
                Select::Row { index, ref subkey } => {
                    let rows = &self.indexes[index.position()];
                    let value = search(rows, subkey).ok().map(|at| rows[at].value.clone());
                    Found::Row(RowState { index, subkey: subkey.clone(), value })
                }
                Select::Rank { index, ref subkey } => {
                    let (Ok(rank) | Err(rank)) = search(&self.indexes[index.position()], subkey);
                    Found::Rank { index, subkey: subkey.clone(), rank: rank as u64 }
                }
                Select::Range { index, from, skip, count } => {
                    let rows = &self.indexes[index.position()];
                    let skip = skip as usize;
                    let count = (count as usize + *ahead as usize).min(limit).min(rows.len() - skip);
                    let first = if from == End::Front { skip } else { rows.len() - skip - count };
                    Found::Rows { index, first: first as u64, rows: rows[first..first + count].to_vec() }
                }
                Select::Search { from, skip, ref value } => {
                    let index = Index::Order;
                    let rows = &self.indexes[Index::Order as usize];
                    let len = rows.len() as u64;
                    let rank = |at| if from == End::Front { at } else { len - 1 - at };
                    let passed =
                        (skip..len).take(limit).take_while(|at| rows[rank(*at) as usize].value != value);
                    match passed.count() as u64 {
                        0 => Found::Rows {
                            index,
                            first: rank(skip),
                            rows: vec![rows[rank(skip) as usize].clone()],
                        },
                        count => Found::Mismatches {
                            value: value.clone(),
                            first: rank(skip).min(rank(skip + count - 1)),
                            count,
                        },
                    }
                }
                Select::Fields => {
                    let field = |row: &Row| Row {
                        value: row.value.slice_ref(without_value(&row.value)),
                        ..row.clone()
                    };
                    Found::Fields(self.indexes[Index::Names as usize].iter().map(field).collect())
                }
                Select::Preview => continue,
            });
        }
        cost.selections += found.len();
        for fact in &found {
            cost.read += if let Found::Rows { rows, .. } = fact { rows.len() } else { 1 };
            cost.bytes +=
                if let Found::Mismatches { count, .. } = fact { *count as usize } else { fact.encoded_len() };
        }
        let [names, order] = self.indexes.each_ref().map(|rows| rows.len() as u64);
        let bytes = self.indexes.iter().map(|rows| row_bytes(rows)).sum();
        let head = Head { kind: self.kind, metadata: self.metadata.clone(), names, order, bytes };
        Excerpt { key: 0, head, found }.into()
    }
}

/// Reads a string, or only its selected bytes if that is allowed.
fn fetch_string(value: &Bytes, need: &Need, cost: &mut Cost) -> Entry {
    if !need.allows_parts {
        cost.bytes += value.len();
        return Entry { value: value.clone(), ..Entry::default() };
    }
    let run = |select: &Select| {
        let Select::Range { from: End::Front, skip, count, .. } = *select else { return None };
        cost.bytes += count as usize;
        let [start, end] = [skip, skip + count].map(|offset| value.len().min(offset as usize));
        Some((start, value.slice(start..end)))
    };
    let parts = Parts { len: value.len(), runs: need.selects.keys().filter_map(run).collect() };
    Entry { sparse: Some(Arc::new(parts.into())), ..Entry::default() }
}

/// What the last batch cost.
#[derive(Debug, Default)]
pub(super) struct Cost {
    pub(super) passes: usize,
    /// The rows and ranks that were read.
    pub(super) read: usize,
    /// The keys and rows that were written.
    pub(super) written: usize,
    /// The selections that were answered.
    pub(super) selections: usize,
    /// The bytes that were read and written. A row that the leader has only compared counts as one.
    pub(super) bytes: usize,
    /// The work of the write buffers, in all passes.
    pub(super) work: usize,
}

#[derive(Clone, Default)]
pub(super) struct Server {
    pub(super) keys: BTreeMap<Bytes, Rows>,
    strings: BTreeMap<Bytes, Bytes>,
    /// If set, changes are counted but not applied.
    pub(super) is_dry: bool,
    /// Whether to check after each batch that a pipelined commit's evaluation would have seen its writes.
    pub(super) checks_overlays: bool,
    /// If set, reads are cut short at this size, and the first pass knows no keys.
    pub(super) answer_limit: Option<usize>,
    pub(super) limits: Limits,
    /// The meter with which each pass starts.
    pub(super) meter: Meter,
    /// The number of cuts so far.
    pub(super) cuts: usize,
    pub(super) unix_ms: u64,
    seed: u64,
}

fn parse(command: &str, unix_ms: u64) -> Result<Op, Reply> {
    let words: Vec<Bytes> = command.split(' ').map(|word| word.to_owned().into()).collect();
    let command = Command::of(&words)?;
    let Kind::Data(definition) = command.kind else { panic!("{} uses no keys", command.name) };
    let context = Context {
        unix_ms,
        value_limit: 1 << 20,
        database: Database::default(),
        may_write: true,
        is_cluster: false,
        ..Context::default()
    };
    Op::parse(definition, &words, context)
}

impl Server {
    pub(super) fn ask(&mut self, command: &str) -> Reply {
        self.run(&[command.to_owned()]).0.remove(0)
    }

    pub(super) fn run(&mut self, commands: &[String]) -> (Vec<Reply>, Cost) {
        let ops: Vec<_> = commands.iter().map(|command| parse(command, self.unix_ms)).collect();
        let mut known = BTreeMap::new();
        let mut needs = Needs::new();
        let mut cost = Cost::default();
        for op in ops.iter().filter(|_| self.answer_limit.is_none()) {
            if let Ok(Op::Family(request)) = op {
                request.keys.iter().for_each(|key| request.prefetch(needs.entry(key.clone()).or_default()));
            }
        }
        self.read(&needs, &mut known, &mut cost);
        let mut valued = Needs::new();
        for op in ops.iter().flatten() {
            op.for_each_key(|key, needs_value| {
                if needs_value {
                    let allows_parts = self.limits.allows_patches && op.allows_parts();
                    valued.entry(key.clone()).or_default().read_value(allows_parts);
                }
            });
        }
        loop {
            cost.passes += 1;
            assert!(cost.passes < 5000, "no progress: {commands:?}");
            let mut buffer = WriteBuffer::new(self.limits);
            buffer.meter = self.meter.clone();
            for (key, stored) in &known {
                let entry =
                    stored.as_ref().map(|stored| Entry { kind: Some(stored.kind), ..Entry::default() });
                buffer.load_read(key, entry, stored.as_ref(), true);
            }
            for (key, value) in &self.strings {
                let entry = valued.get(key).map(|need| fetch_string(value, need, &mut cost));
                buffer.load_read(key, Some(entry.unwrap_or_default()), None, valued.contains_key(key));
            }
            let execute = |(op, seed): (&Result<Op, Reply>, u64)| {
                buffer.seed = seed;
                op.as_ref().map_or_else(Reply::clone, |op| {
                    op.for_each_key(|key, _| buffer.require(key, false).unwrap());
                    op.execute(&mut buffer)
                })
            };
            let replies: Vec<Reply> = ops.iter().zip(self.seed..).map(execute).collect();
            cost.work += buffer.work() as usize;
            if buffer.meter.is_short() {
                return (vec![Limit::DataSize.error("short")], cost);
            }
            let mut is_void = buffer.misses.has_interrupted;
            for (key, need) in buffer.misses.needs.iter().filter(|(_, need)| need.value) {
                is_void |= self.strings.contains_key(key);
                valued.entry(key.clone()).or_default().merge(need.clone());
            }
            if self.read(&buffer.misses.needs, &mut known, &mut cost) && !is_void {
                if buffer.is_exhausted() && matches!(replies.last(), Some(Reply::Refused(_))) {
                    return (replies, cost);
                }
                self.seed += ops.len() as u64;
                let before = (self.checks_overlays && buffer.can_be_laid_over()).then(|| self.keys.clone());
                self.commit(&buffer, &mut cost);
                before.inspect(|before| self.check_overlay(&buffer, before));
                return (replies, cost);
            }
        }
    }

    /// Adds to the known data, and returns whether all the needed keys and rows are absent.
    fn read(&self, needs: &Needs, known: &mut BTreeMap<Bytes, Option<Arc<Stored>>>, cost: &mut Cost) -> bool {
        let mut are_absent = true;
        for (key, need) in needs {
            let old = known.entry(key.clone()).or_default();
            let Some(rows) = self.keys.get(key) else { continue };
            let new = rows.fetch(need, self.answer_limit.unwrap_or(usize::MAX), cost);
            are_absent &= old.is_some() && need.selects.keys().all(|select| new.lacks(select));
            match old {
                Some(old) => Arc::make_mut(old).merge(new),
                None => *old = Some(Arc::new(new)),
            }
        }
        are_absent
    }

    /// Lays a committed write buffer over random reads of the state before it, and compares the results with the state
    /// after it.
    fn check_overlay(&self, buffer: &WriteBuffer, before: &BTreeMap<Bytes, Rows>) {
        let mut rng = Rng::from_u64(self.seed);
        for key in buffer.written_keys() {
            let Some(after) = self.keys.get(key) else { continue };
            let old = before.get(key);
            let mut need = Need::default();
            let mut subkeys = Vec::new();
            for index in Index::ALL {
                let rows = old.map_or(&[][..], |old| &old.indexes[index.position()]);
                for row in rows.iter().chain(&after.indexes[index.position()]) {
                    let subkey = row.subkey.clone();
                    subkeys.push(subkey.clone());
                    let skip = rng.below(rows.len() as u64 + 1);
                    let count = rng.below(4);
                    match rng.below(12) {
                        0 => need.select(Select::Row { index, subkey }, 0),
                        1 => need.select(Select::Rank { index, subkey }, 0),
                        2 => need.select(Select::Range { index, from: End::Front, skip, count }, 0),
                        _ => {}
                    }
                }
            }
            let read = old.map(|rows| rows.fetch(&need, usize::MAX, &mut Cost::default()));
            let stored = buffer.lay_over(key, None, read).unwrap().1.unwrap();
            for index in Index::ALL {
                stored.assert_agrees(index, &after.indexes[index.position()], &subkeys);
            }
        }
    }

    /// Counts and applies a buffer's changes.
    fn commit(&mut self, buffer: &WriteBuffer, cost: &mut Cost) {
        assert!(!buffer.is_exhausted());
        let ops = buffer.changes(|key| self.keys.contains_key(key) || self.strings.contains_key(key));
        cost.written = ops.iter().map(|op| 1 + op.action.edited_rows()).sum();
        cost.bytes += ops.iter().map(|op| op.encoded_len()).sum::<usize>();
        if self.is_dry {
            return;
        }
        let mut before: BTreeMap<_, _> =
            ops.iter().filter_map(|op| self.keys.remove_entry(&op.key)).collect();
        let mut cuts = buffer.cuts();
        let strings: BTreeMap<_, _> =
            ops.iter().filter_map(|op| self.strings.remove_entry(&op.key)).collect();
        for op in ops {
            self.strings.remove(&op.key);
            if let Action::Patch(patch) = &op.action {
                let mut value = strings[patch.source.as_ref().unwrap_or(&op.key)].to_vec();
                patch.apply(&mut value);
                self.strings.insert(op.key.clone(), value.into());
            }
            if let Action::Put { value, .. } = &op.action {
                self.strings.insert(op.key.clone(), value.clone());
            }
            let Action::Edit(edit) = op.action else { continue };
            let mut indexes = match &edit.base {
                Base::Empty | Base::Deleted => Default::default(),
                Base::Own => before.remove(&op.key).unwrap().indexes,
                Base::Moved(key) | Base::Adopted(key) => before.remove(key).unwrap().indexes,
            };
            for Cut { index, first, last } in cuts.remove(&op.key).unwrap_or_default() {
                let rows: &mut [Vec<Row>; 2] = &mut indexes;
                let cut =
                    rows[index.position()].extract_if(.., |row| (&first..=&last).contains(&&row.subkey));
                let lost: BTreeSet<_> = cut.filter_map(|row| companion(edit.kind, index, &row)).collect();
                rows[Index::Names as usize].retain(|row| !lost.contains(&row.subkey));
                self.cuts += 1;
            }
            for RowState { index, subkey, value } in edit.rows {
                let rows = &mut indexes[index.position()];
                let replaced = rows
                    .binary_search_by(|row| row.subkey.cmp(&subkey))
                    .map_or_else(|at| at..at, |at| at..at + 1);
                rows.splice(replaced, value.map(|value| Row { subkey, value }));
            }
            self.keys.insert(op.key, Rows { kind: edit.kind, metadata: edit.metadata, indexes });
        }
    }
}
