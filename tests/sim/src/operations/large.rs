//! Large commits on collections and long values: edits, cuts, moves, swaps and posts (docs/internals/partitions.md#large-commits).
//!
//! A commit is conditional on what its client has read, so the client knows the resulting rows. It stores their digest in
//! the metadata, and every reader verifies it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use bytes::Bytes;
use haystack_client::core::data::{self, Answer, LargeCommit};
use haystack_wire::ids::{LogIndex, Slot, Version};
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, sortable};
use haystack_wire::message::data::{Action, Change, Expiry, Feed, Observed, Response, Wanted};
use haystack_wire::message::fetch::{Fetch, Selector};
use haystack_wire::message::large::Cut;
use haystack_wire::message::rows::{Base, Edit, End, Found, Index, RowState, Select, Selection, Type};
use haystack_wire::slot::{SLOTS, slot_of};

use super::Workload::Large;
use super::calls::{self, Call, Outcome, condition, op};
use super::io::Io;
use super::mixed;
use crate::check::model::Commit;
use crate::check::model::collections::Collection;
use crate::check::{Check, Violation, ensure};
use crate::value;

/// The number of positions or scores. It bounds a collection, so that one read returns all of it.
pub(crate) const PLACES: u64 = 24;

/// Keys in one slot, in slots that usually share a partition, and far apart.
static KEYS: LazyLock<[Bytes; 6]> = LazyLock::new(|| {
    [(100, 0), (100, 1), (101, 0), (500, 0), (5_000, 0), (12_000, 0)].map(|(slot, n)| key(slot, n))
});

/// One of several keys in a slot.
pub(crate) fn key(slot: u16, number: u8) -> Bytes {
    let tag = (0u32..).map(|tag| tag.to_string()).find(|tag| slot_of(tag.as_bytes()) == Slot(slot));
    format!("s/{{{}}}{number}", tag.unwrap_or_default()).into()
}

/// The verified state of a key.
#[derive(Debug)]
pub(crate) struct Stored {
    at: LogIndex,
    version: Option<Version>,
    collection: Option<Collection>,
    /// The number of the commit that wrote the key, or 0 if it is absent.
    pub(crate) stamp: u64,
}

/// Reads a key with all its rows, and checks that one commit wrote all of it. Returns `None` if the read fails.
pub(crate) async fn read(io: &mut Io, key: &Bytes, is_peek: bool) -> Result<Option<Stored>, Violation> {
    let all = |index| Select::Range { index, from: End::Front, skip: 0, count: PLACES };
    let fetch = Fetch {
        is_peek,
        keys: vec![Wanted { key: key.clone(), needs_value: true }],
        selections: Index::ALL
            .map(|index| Selector::Rows(Selection { key: 0, select: all(index), ahead: 0 }))
            .into(),
        ..Fetch::default()
    };
    let timeout = io.timeout();
    let Ok(Answer::Response(response)) = io.ask(data::Request::from(fetch), timeout).await else {
        return Ok(None);
    };
    let (at, mut keys, mut excerpts) = match response {
        Response::Observed { at, keys } => (at, keys, Vec::new()),
        Response::Fetched { at, keys, excerpts } => (at, keys, excerpts),
        _ => return Ok(None),
    };
    let Some(Observed::Present(item)) = keys.pop() else {
        return Ok(Some(Stored { at, version: None, collection: None, stamp: 0 }));
    };
    let collection = excerpts.pop().map(|excerpt| {
        let rows = excerpt.found.into_iter().flat_map(|found| match found {
            Found::Rows { index, rows, .. } => {
                rows.into_iter().map(|row| ((index, row.subkey), row.value)).collect()
            }
            _ => Vec::new(),
        });
        Collection { kind: excerpt.head.kind, metadata: excerpt.head.metadata, rows: rows.collect() }
    });
    let stamp = match &collection {
        Some(found) => found
            .metadata
            .first_chunk()
            .map(|stamp| u64::from_be_bytes(*stamp))
            .filter(|stamp| found.metadata == metadata(*stamp, found)),
        None => value::decode(&item.value),
    };
    ensure!(stamp.is_some(), Atomic, "{key:?} holds what no commit wrote at {at}: {item:?}, {collection:?}");
    Ok(stamp.map(|stamp| Stored { at, version: Some(item.version), collection, stamp }))
}

fn metadata(stamp: u64, collection: &Collection) -> Bytes {
    use std::hash::{DefaultHasher, Hash as _, Hasher as _};
    let mut hasher = DefaultHasher::new();
    collection
        .rows
        .iter()
        .for_each(|((index, subkey), value)| (*index as u8, subkey, value).hash(&mut hasher));
    [stamp.to_be_bytes(), hasher.finish().to_be_bytes()].concat().into()
}

/// The rows that store or remove an element. Its place determines its bytes, of which some need several fragments.
fn element(kind: Type, place: u64, is_present: bool) -> Vec<RowState> {
    let member = value::encode(place, if place.is_multiple_of(7) { 150 } else { 8 });
    let row = |index, subkey, value| RowState { index, subkey, value: is_present.then_some(value) };
    let scored = Scored { member: member.clone(), score: place as f64 };
    let order = scored.order_row();
    match kind {
        Type::SortedSet => vec![
            row(Index::Names, names::subkey(&member), scored.name_value()),
            row(Index::Order, order.subkey, order.value),
        ],
        _ => vec![row(Index::Order, bound(place), member)],
    }
}

/// The lowest subkey of a place in [`Index::Order`].
fn bound(place: u64) -> Bytes {
    Bytes::copy_from_slice(&sortable(place as f64).to_be_bytes())
}

/// A commit under construction, on condition that its keys are unchanged.
pub(crate) struct Draft {
    stored: BTreeMap<Bytes, Stored>,
    commit: LargeCommit,
    stamp: u64,
    /// The expiry of the next writes.
    expiry: Expiry,
}

impl Draft {
    /// Returns `None` if a read fails.
    pub(crate) async fn begin(io: &mut Io, keys: &[Bytes]) -> Result<Option<Self>, Violation> {
        let mut stored = BTreeMap::new();
        let mut commit = LargeCommit::default();
        for key in keys {
            let is_peek = io.dice.chance(io.mix.large);
            let Some(found) = read(io, key, is_peek).await? else { return Ok(None) };
            commit.transaction.conditions.push(condition(key, calls::unchanged(found.version)));
            if found.version.is_none() && io.dice.coin() {
                commit.absences.insert(key.clone(), found.at);
            }
            stored.insert(key.clone(), found);
        }
        Ok(Some(Self { stored, commit, stamp: io.unique(), expiry: Expiry::Keep }))
    }

    pub(crate) fn put(&mut self, key: &Bytes, len: usize) {
        let value = value::encode(self.stamp, len);
        self.commit.transaction.then.push(op(key, Action::Put { value, expiry: self.expiry }));
    }

    /// Lets the commit overwrite a key in any state.
    pub(crate) fn ignore_state(&mut self, key: &Bytes) {
        self.commit.transaction.conditions.retain(|condition| condition.key != key);
        self.commit.absences.remove(key);
    }

    /// Lets the commit do without locks on the absent keys that it has not written so far.
    pub(crate) fn unlock_absent(&mut self) {
        let is_written = |key: &Bytes| self.commit.transaction.then.iter().any(|op| op.key == key);
        let idle = self.stored.iter().filter(|(key, stored)| stored.version.is_none() && !is_written(key));
        let idle: Vec<_> = idle.map(|(key, stored)| (key.clone(), stored.at)).collect();
        idle.iter().for_each(|(key, _)| self.ignore_state(key));
        self.commit.unlocked.extend(idle);
    }

    /// Gives `key` the rows of `source`, or a new collection of `kind`. Then cuts ranges of places, and sets or clears others.
    pub(crate) fn edit(
        &mut self,
        (key, source): (&Bytes, Option<&Bytes>),
        kind: Type,
        cuts: &[(u64, u64)],
        places: impl Iterator<Item = (u64, bool)>,
    ) {
        let old = source.and_then(|source| Some((source, self.stored[source].collection.clone()?)));
        let (base, mut new) = match old {
            Some((source, old)) => (if source == key { Base::Own } else { Base::Moved(source.clone()) }, old),
            None => (Base::Empty, Collection { kind, metadata: Bytes::new(), rows: BTreeMap::new() }),
        };
        for &(first, last) in cuts {
            let cut = Cut {
                index: Index::Order,
                first: bound(first),
                last: [&bound(last)[..], &[u8::MAX]].concat().into(),
            };
            new.cut(&cut);
            self.commit.cuts.entry(key.clone()).or_default().push(cut);
        }
        let rows: Vec<_> =
            places.flat_map(|(place, is_present)| element(new.kind, place, is_present)).collect();
        let mut edit = Edit { kind: new.kind, base, metadata: Bytes::new(), expiry: self.expiry, rows };
        edit.metadata = metadata(self.stamp, &Collection::edited(Some(new), &edit));
        self.commit.transaction.then.push(op(key, Action::Edit(Box::new(edit))));
    }

    /// The numbers of the commits that wrote the keys.
    pub(crate) fn stamps(&self) -> impl Iterator<Item = u64> {
        self.stored.values().map(|stored| stored.stamp)
    }

    /// Runs a draft without cuts and moves as an ordinary transaction.
    pub(crate) async fn run(self, io: &mut Io) -> Result<Outcome, Violation> {
        io.run(Large, self.commit.transaction).await
    }

    pub(crate) async fn commit(self, io: &mut Io) -> Result<Outcome, Violation> {
        io.commit(Large, self.commit).await
    }
}

pub(super) async fn work(mut io: Io) -> Check {
    // A commit takes as many log entries as dozens of other requests.
    io.mix.think *= 3;
    while io.think().await {
        let mut keys = KEYS.to_vec();
        // Mostly keep to the neighbouring slots, between which rows can move.
        keys.truncate(if io.dice.coin() { 4 } else { keys.len() });
        io.dice.shuffle(&mut keys);
        keys.truncate(io.dice.range(1, 3) as usize);
        let Some(mut draft) = Draft::begin(&mut io, &keys).await? else { continue };
        let map = io.map().await;
        let is_local = keys.iter().all(|key| map.group_of(slot_of(key)) == map.group_of(slot_of(&keys[0])));
        // Each key takes the rows of the next, and the last may close the ring.
        let moves = is_local && keys.len() > 1 && io.dice.coin();
        let is_ring = io.dice.coin();
        for (at, key) in keys.iter().enumerate() {
            draft.expiry = if io.dice.chance(200_000) { mixed::expiry(&mut io.dice) } else { Expiry::Keep };
            match (moves, keys.get(at + 1).or(is_ring.then_some(&keys[0])), io.dice.below(10)) {
                (true, Some(source), _) => edit(&mut io, &mut draft, key, Some(source)),
                (_, _, 0) => {
                    draft.put(key, io.dice.magnitude(8, 2_000) as usize);
                    if !moves && io.dice.coin() {
                        draft.ignore_state(key);
                    }
                }
                (_, _, 1) | (true, None, 2..6) => draft.commit.transaction.then.push(op(key, Action::Delete)),
                (_, _, 2) | (true, None, _) => edit(&mut io, &mut draft, key, None),
                (_, _, 3) if at > 0 => {}
                _ => edit(&mut io, &mut draft, key, Some(key)),
            }
        }
        if io.dice.chance(100_000) {
            static MAILBOX: LazyLock<Bytes> = LazyLock::new(|| key(SLOTS - 1, 0));
            let payload = value::encode(draft.stamp, io.dice.magnitude(8, 500) as usize);
            draft.commit.transaction.then.push(op(&MAILBOX, Action::Post { feed: Feed::Messages, payload }));
        }
        let has_cuts = !draft.commit.cuts.is_empty();
        if !moves && !has_cuts && io.dice.coin() {
            draft.run(&mut io).await?;
            continue;
        }
        if io.dice.chance(250_000) {
            draft.unlock_absent();
            // No one writes these keys, so they were absent at any position. An early one leaves doubt after a snapshot.
            let at = LogIndex(io.dice.magnitude(1, 100_000));
            let unwritten = (0..io.dice.below(32)).map(|number| (format!("s/none{number}").into(), at));
            draft.commit.unlocked.extend(unwritten);
        }
        if draft.commit(&mut io).await?.then().is_some() {
            io.observed().count("large_cuts", has_cuts.into());
            io.observed().count("large_moves", moves.into());
        }
    }
    Ok(())
}

fn edit(io: &mut Io, draft: &mut Draft, key: &Bytes, source: Option<&Bytes>) {
    let dice = &mut io.dice;
    let kind = if dice.coin() { Type::List } else { Type::SortedSet };
    let mut cuts: Vec<_> = (0..dice.below(3)).map(|_| (dice.below(PLACES), dice.below(PLACES))).collect();
    cuts.retain(|(first, last)| first <= last);
    let share = dice.magnitude(50_000, 800_000) as u32;
    let places: Vec<_> = (0..PLACES).filter(|_| dice.chance(share)).collect();
    draft.edit((key, source), kind, &cuts, places.into_iter().map(|place| (place, dice.chance(800_000))));
}

/// Reads every key of the workload in a healed cluster.
pub(crate) async fn audit(io: &mut Io) -> Check {
    for key in KEYS.iter().filter(|_| io.mix.workloads[Large as usize]).collect::<Vec<_>>() {
        ensure!(read(io, key, false).await?.is_some(), Live, "{key:?} cannot be read in a healed cluster");
    }
    Ok(())
}

/// Checks that one decision in the reference logs has all writes of a large commit, or that none has any. Every value and
/// all metadata is unique under its key, and so identifies its commit.
pub(super) fn check(calls: &[Call], commits: &[Commit]) -> Check {
    let mut decisions: BTreeMap<(&Bytes, &Bytes), Vec<usize>> = BTreeMap::new();
    for (at, commit) in commits.iter().enumerate() {
        for (key, change) in &commit.changes {
            match change {
                Change::Put { value, .. } => decisions.entry((key, value)).or_default().push(at),
                Change::Edit(edit) => decisions.entry((key, &edit.metadata)).or_default().push(at),
                _ => {}
            }
        }
    }
    for call in calls.iter().filter(|call| call.is_large) {
        let ops = &call.transaction.then;
        let writes = ops.iter().filter_map(|op| match &op.action {
            Action::Put { value, .. } => Some((&op.key, value)),
            Action::Edit(edit) => Some((&op.key, &edit.metadata)),
            _ => None,
        });
        let found: BTreeSet<&[usize]> =
            writes.map(|write| decisions.get(&write).map_or(&[][..], Vec::as_slice)).collect();
        match found.into_iter().collect::<Vec<_>>()[..] {
            [] => {}
            [[]] => ensure!(!call.has_applied(), Once, "no log has decided {call:?}"),
            [[at]] => {
                ensure!(call.may_apply(), Definite, "a log has decided {call:?}");
                let mut deletes = ops.iter().filter(|op| op.action == Action::Delete);
                let has_deletes =
                    deletes.all(|op| commits[*at].changes.contains(&(op.key.clone(), Change::Delete)));
                ensure!(has_deletes, Atomic, "the decision lacks a deletion of {call:?}");
            }
            [_] => ensure!(false, Once, "the logs have several decisions of {call:?}"),
            _ => ensure!(false, Atomic, "the logs have only some writes of {call:?}"),
        }
    }
    Ok(())
}
