//! Reads keys from all their partitions, without locks.
//!
//! The reads of different partitions are not atomic. If a second round finds every key unchanged, they all had these values
//! at one moment between the rounds. No transaction was partly applied then, because reads wait for its locks.

mod pages;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_commands::buffer::{Entry, Needs, Sparse, Stored, WriteBuffer};
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{LogIndex, Slot, Version};
use haystack_wire::message::data::{Date, Expiry, Item, Moment, Observed, Response, TTL_MAX_MS, Wanted};
use haystack_wire::message::fetch::{Fetch, HOLD_MAX_MS, Hold, Pinning, Selector, Times};
use haystack_wire::message::patch::Parts;
use haystack_wire::message::pipelining::placeholder;
use haystack_wire::message::query::Query;
use haystack_wire::message::rows::{Excerpt, SELECTIONS_MAX, Selection};
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::unacked_tag;

use super::backend::{Backend, Deadline, Failure, Outcome, Owner, Reader};
use pages::Pages;

/// How long leaders reserve keys for an optimistic transaction's first latch. The time for its requests is added.
const HOLD: Duration = Duration::from_millis(250);
/// A latch takes a round trip per partition. With more partitions than this, it skips those without a contended key.
const RESERVED_PARTITIONS_MAX: usize = 3;
/// The most bytes of selections in one request. The rows of any others are missed, and read later.
const SELECTION_BYTES_MAX: usize = 512 << 10;

/// The state of a key at a position of its partition's log.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    pub(super) item: Option<Item>,
    pub(super) collection: Option<Arc<Stored>>,
    /// Stands for the value of a long string, if the read allowed that.
    pub(super) sparse: Option<Arc<Sparse>>,
    /// The optimistic transaction whose commit, which is still in flight, gives the key this state.
    pub(super) writer: Option<u64>,
    pub(super) at: LogIndex,
    /// The time from which the times to live of the key and its fields are measured, if the leader has told it.
    pub(super) moment: Option<Moment>,
    /// Whether the absent key may be a queue with unacknowledged deliveries.
    pub(super) is_emptied: bool,
    /// No log entry at or after this index had set the key when it was read.
    unset_from: LogIndex,
}

impl Seen {
    pub(super) fn version(&self) -> Option<Version> {
        self.item.as_ref().map(|item| item.version)
    }

    /// The position of the read, if it found no key.
    pub(super) fn absent_at(&self) -> Option<LogIndex> {
        self.item.is_none().then_some(self.at)
    }

    pub(super) fn into_entry(self) -> Option<Entry> {
        self.item.map(|item| Entry {
            kind: self.collection.map(|stored| stored.kind),
            sparse: self.sparse,
            ..item.into()
        })
    }

    pub(super) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        self.is_still(earlier.version(), earlier.at)
    }

    /// Whether the key is unchanged since a read at this position, which found this version.
    pub(super) fn is_still(&self, version: Option<Version>, at: LogIndex) -> bool {
        self.version() == version && (version.is_some() || self.unset_from <= at)
    }

    /// Measures the times to live from another time on the partition's clock. They are rounded up, and may reach 0.
    pub(super) fn measure_from(&mut self, time: u64) {
        let Some(moment) = self.moment.as_mut().filter(|moment| moment.time != time) else { return };
        let old = std::mem::replace(&mut moment.time, time);
        let passed_ms = (time.cast_signed() - old.cast_signed()).div_euclid(1000);
        moment.date = moment.date.and_then(|date| Date::new(date.get().saturating_add_signed(passed_ms)));
        let left = |ms: u64| ms.saturating_add_signed(-passed_ms).min(TTL_MAX_MS);
        if let Some(item) = &mut self.item {
            item.ttl_ms = item.ttl_ms.map(left);
        }
        if let Some(stored) = self.collection.as_mut().filter(|stored| stored.has_deadlines()) {
            Arc::make_mut(stored).map_expiries(|expiry| match expiry.new_ttl_ms() {
                Some(ms) => Expiry::Since { time, ttl_ms: left(ms), date: expiry.date() },
                None => expiry,
            });
        }
    }

    /// Moves on to the state that the commit of an optimistic transaction's write buffer gives the key. That transaction has
    /// measured from `moment`.
    pub(super) fn lay_over(&mut self, txn: u64, buffer: &WriteBuffer, key: &Bytes, moment: Option<Moment>) {
        let own = self.moment;
        if let Some(moment) = moment {
            self.measure_from(moment.time);
        }
        let stored = self.collection.take().map(Arc::unwrap_or_clone);
        self.sparse = None;
        if let Some((entry, stored)) = buffer.lay_over(key, self.item.take().map(Entry::from), stored) {
            let Entry { value, ttl_ms, date, .. } = entry;
            self.item = Some(Item { value, version: placeholder(txn), ttl_ms, date });
            self.collection = stored.map(Arc::new);
            self.unset_from = LogIndex(u64::MAX);
        }
        self.is_emptied = self.item.is_none();
        self.writer = Some(txn);
        if let Some(own) = own {
            self.measure_from(own.time);
        }
        self.moment = own;
    }

    /// Learns that an optimistic transaction's commit has been applied with this version.
    pub(super) fn settle(&mut self, txn: u64, version: Version) {
        if self.writer.take_if(|writer| *writer == txn).is_some()
            && let Some(item) = &mut self.item
        {
            item.version = version;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.item.as_ref().map_or(0, |item| item.value.len())
            + self.sparse.as_ref().map_or(0, |sparse| sparse.read_bytes)
            + self.collection.as_ref().map_or(0, |stored| stored.read_bytes)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Mode {
    /// Linearizable reads of all partitions at once.
    Confirmed,
    /// Cheaper reads that may be stale.
    Peek,
    /// Linearizable reads that reserve the keys. They go to one partition at a time in slot order, like the locks of
    /// transactions, so that waiting cannot deadlock. Each latch that the optimistic transaction has `lost` before
    /// doubles the reservation.
    Latch { latch: u64, lost: u32 },
    /// Like `Latch`, for a latch that its optimistic transaction renews. It can cover any number of keys.
    Renewable { latch: u64 },
}

/// The first slot of a key's partition, if the map is known.
fn first_slot(backend: &Backend, key: &[u8]) -> Option<Slot> {
    let map = backend.client.map()?;
    if let [only] = &map.partitions[..] {
        Some(only.first)
    } else {
        Some(map.partition_of(slot_of(key))?.first)
    }
}

/// The selections of the key with this index.
fn selections_of(all: &[Selector], at: usize) -> &[Selector] {
    let [start, end] = [at, at + 1].map(|bound| all.partition_point(|it| it.key() < bound as u32));
    &all[start..end]
}

/// Ends a latch in the partitions of these keys. If a request is lost, the latch times out.
pub(super) fn release_latch<'a>(backend: &mut Backend, latch: u64, keys: impl Iterator<Item = &'a Bytes>) {
    let partitions: BTreeMap<_, _> = keys.map(|key| (first_slot(backend, key), key)).collect();
    for key in partitions.into_values().cloned() {
        backend.notify(Request::Query(Query::Release { latch, key }), HOLD);
    }
}

/// One round of reads.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) reader: Reader,
    mode: Mode,
    deadline: Deadline,
    wants: Wants,
    /// The state read for each key.
    pub(super) seen: Vec<Seen>,
    /// The indexes of the keys that are not requested yet, by the first slot of their partition.
    unsent: BTreeMap<Option<Slot>, Vec<usize>>,
    /// For each request, the indexes of the keys that it reads.
    parts: Vec<Vec<usize>>,
    in_flight: usize,
    /// The sorted indexes of the keys in the latest request, if [`Wants::last`] has made it wait for all other answers.
    last_part: Vec<usize>,
    /// Present in the bulk lane, where a partition may need many requests.
    pages: Option<Box<Pages>>,
    pub(super) bytes: usize,
}

/// What a round reads.
#[derive(Debug, Default)]
pub(super) struct Wants {
    keys: Vec<Wanted>,
    /// The rows to read, in the order of their keys.
    selections: Vec<Selector>,
    /// For each key, whether a latch can do without reserving it. Empty if it reserves all.
    optional: Vec<bool>,
    /// The pinning of each key, which all its requests repeat. Empty if no key has one.
    pinnings: Vec<Option<Pinning>>,
    /// A key whose partition is read once all others have answered, unless the round reads in pages.
    pub(super) last: Option<Bytes>,
    /// Whether caches must not count the reads as uses.
    pub(super) is_look: bool,
    /// Whether the round reads for a `WATCH`.
    pub(super) is_watch: bool,
    /// Whether the leaders tell their [moments](Moment).
    pub(super) is_timed: bool,
    /// Whether the round only confirms what earlier ones have read, and so needs no moments.
    pub(super) is_recheck: bool,
    /// For each key, the time at which an earlier round has found fields that expire. Empty if no key has one.
    due_at: Vec<Option<u64>>,
}

impl Wants {
    pub(super) fn versions_of<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Self {
        let keys = keys.into_iter().map(|key| Wanted { key: key.clone(), needs_value: false }).collect();
        Self { keys, is_look: true, is_recheck: true, ..Self::default() }
    }

    /// Adds keys whose values are not needed. The round must neither pin nor reserve keys.
    pub(super) fn add_versions_of<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>) {
        self.keys.extend(keys.map(|key| Wanted { key: key.clone(), needs_value: false }));
    }

    pub(super) fn for_each_selection(&mut self, mut visit: impl FnMut(&Bytes, &mut Selection)) {
        for selector in &mut self.selections {
            if let Selector::Rows(selection) = selector {
                visit(&self.keys[selection.key as usize].key, selection);
            }
        }
    }

    pub(super) fn reserve_only(&mut self, is_needed: impl Fn(&Bytes) -> bool) {
        self.optional = self.keys.iter().map(|wanted| !is_needed(&wanted.key)).collect();
    }

    /// Spares hashes that were read before the removal of fields that have become due since.
    pub(super) fn continue_from(&mut self, seen: &BTreeMap<Bytes, Seen>) {
        let due_at = |wanted: &Wanted| {
            let Seen { collection, moment, .. } = seen.get(&wanted.key)?;
            // The moment lies at the end of the millisecond in which the leader read the hash.
            collection.as_ref()?.has_deadlines().then_some(moment.as_ref()?.time.saturating_sub(1000))
        };
        if self.keys.iter().any(|wanted| due_at(wanted).is_some()) {
            self.due_at = self.keys.iter().map(due_at).collect();
        }
    }

    /// How many selectors a request for so many keys needs besides those of rows.
    fn further_selectors(&self, keys: usize) -> usize {
        // Below feature level 10, two options of a read travel as selectors.
        self.pinnings.len().min(keys) + self.due_at.len().min(keys) + 2
    }

    pub(super) fn pin(&mut self, pinning: impl Fn(&Bytes) -> Option<Pinning>) {
        self.pinnings = self.keys.iter().map(|wanted| pinning(&wanted.key)).collect();
    }
}

impl From<Vec<Wanted>> for Wants {
    fn from(keys: Vec<Wanted>) -> Self {
        Self { keys, ..Self::default() }
    }
}

impl From<&Needs> for Wants {
    fn from(needs: &Needs) -> Self {
        let keys = needs.iter().map(|(key, need)| Wanted { key: key.clone(), needs_value: need.value });
        let selections = (0..).zip(needs.values()).flat_map(|(key, need)| {
            let parts = need.allows_parts.then_some(Selector::Parts(key));
            let rows = need.selects.iter().map(move |(select, ahead)| Selection {
                key,
                select: select.clone(),
                ahead: *ahead,
            });
            parts.into_iter().chain(rows.map(Selector::Rows))
        });
        Self { keys: keys.collect(), selections: selections.collect(), ..Self::default() }
    }
}

impl Round {
    pub(super) fn start(
        backend: &mut Backend,
        reader: Reader,
        mode: Mode,
        wants: impl Into<Wants>,
        deadline: Deadline,
    ) -> Self {
        let mut wants = wants.into();
        let optional = std::mem::take(&mut wants.optional);
        let seen = vec![Seen::default(); wants.keys.len()];
        let (unsent, parts, last_part) = Default::default();
        let pages = backend.limits.policy().reads_in_pages.then(Box::default);
        let mut round = Self {
            reader,
            mode,
            deadline,
            wants,
            seen,
            unsent,
            parts,
            in_flight: 0,
            last_part,
            pages,
            bytes: 0,
        };
        round.plan(backend, 0..round.wants.keys.len());
        if !optional.is_empty() && round.pages.is_some() {
            // Only a partition's first page, which is taken from the end, waits for the earlier writers of its keys.
            round.unsent.values_mut().for_each(|part| part.sort_by_key(|at| !optional[*at]));
        } else if !optional.is_empty() && round.unsent.len() > RESERVED_PARTITIONS_MAX {
            // These reads come first, since one that waited for a lock while holding the latch could deadlock.
            let free: Vec<_> =
                round.unsent.extract_if(.., |_, part| part.iter().all(|at| optional[*at])).collect();
            for (_, part) in free {
                let selections = round.selections(&part);
                round.request(backend, Mode::Peek, (part, selections));
            }
        }
        round.send(backend);
        round
    }

    /// Groups keys by partition. Without a map, all go into one request, which waits for the map and is then split.
    fn plan(&mut self, backend: &Backend, positions: impl IntoIterator<Item = usize>) {
        for at in positions {
            self.unsent.entry(first_slot(backend, &self.wants.keys[at].key)).or_default().push(at);
        }
    }

    /// The selections for a request that reads the keys with these indexes.
    fn selections(&self, part: &[usize]) -> Vec<Selector> {
        if self.wants.selections.is_empty() {
            return Vec::new();
        }
        let all = (0..).zip(part).flat_map(|(key, at)| {
            selections_of(&self.wants.selections, *at).iter().map(move |it| it.at(key))
        });
        let mut bytes = 0;
        let fits = |selection: &Selector| {
            bytes += selection.encoded_len();
            bytes <= SELECTION_BYTES_MAX
        };
        all.take(SELECTIONS_MAX.saturating_sub(self.wants.further_selectors(part.len())))
            .take_while(fits)
            .collect()
    }

    fn send(&mut self, backend: &mut Backend) {
        if self.pages.is_some() {
            return self.send_pages(backend);
        }
        let last =
            self.wants.last.as_ref().and_then(|key| self.unsent.remove_entry(&first_slot(backend, key)));
        while (self.in_flight == 0 || !matches!(self.mode, Mode::Latch { .. }))
            && let Some((_, part)) = self.unsent.pop_first()
        {
            let selections = self.selections(&part);
            self.request(backend, self.mode, (part, selections));
        }
        match last {
            Some((_, mut part)) if self.in_flight == 0 => {
                let selections = self.selections(&part);
                self.request(backend, self.mode, (part.clone(), selections));
                part.sort_unstable();
                self.last_part = part;
            }
            _ => self.unsent.extend(last),
        }
    }

    fn request(
        &mut self,
        backend: &mut Backend,
        mode: Mode,
        (part, mut selections): (Vec<usize>, Vec<Selector>),
    ) {
        if !self.wants.pinnings.is_empty() {
            selections.extend(
                (0..).zip(&part).filter_map(|(key, at)| Some(Selector::Pin(key, self.wants.pinnings[*at]?))),
            );
        }
        if !self.wants.due_at.is_empty() {
            let due_at =
                (0..).zip(&part).filter_map(|(key, at)| Some(Selector::DueAt(key, self.wants.due_at[*at]?)));
            selections.extend(due_at);
        }
        let latch = match mode {
            Mode::Confirmed | Mode::Peek => None,
            Mode::Latch { latch, lost } => {
                let requests = backend.client.answer_time().smoothed() * 2 * (self.unsent.len() as u32 + 1);
                let hold_ms = ((HOLD + requests).as_millis() << lost.min(8)).min(HOLD_MAX_MS.into()) as u32;
                Some((latch, Hold::Millis(hold_ms)))
            }
            Mode::Renewable { latch } => Some((latch, Hold::Renewable)),
        };
        let request = Request::from(Fetch {
            keys: part.iter().map(|at| self.wants.keys[*at].clone()).collect(),
            selections,
            is_plain: false,
            is_peek: matches!(mode, Mode::Peek),
            is_look: self.wants.is_look || self.wants.is_watch,
            reserves: self.wants.is_watch,
            times: if self.wants.is_timed { Times::Moment } else { Times::Dates },
            latch,
        });
        backend.submit(Owner::Part(self.reader, self.parts.len()), request, self.deadline);
        self.parts.push(part);
        self.last_part.clear();
        self.in_flight += 1;
    }

    pub(super) fn handle_answer(
        &mut self,
        backend: &mut Backend,
        part: usize,
        outcome: Outcome,
    ) -> Result<(), Failure> {
        let positions = std::mem::take(&mut self.parts[part]);
        self.in_flight -= 1;
        match outcome {
            Ok(Answer::Response(Response::Observed { at, keys })) => {
                self.store(&positions, (at, None), keys, Vec::new())?
            }
            Ok(Answer::Response(Response::Fetched { at, keys, excerpts })) => {
                self.store(&positions, (at, None), keys, excerpts)?
            }
            Ok(Answer::Response(Response::Timed { moment, at, keys, excerpts, emptied })) => {
                self.store(&positions, (at, Some(moment)), keys, excerpts)?;
                for position in emptied.into_iter().filter_map(|key| positions.get(key as usize)) {
                    self.seen[*position].is_emptied = true;
                }
            }
            Ok(Answer::Response(Response::TooLarge)) => match &mut self.pages {
                Some(pages) if positions.len() > 1 => {
                    pages.shrink(&positions);
                    self.plan(backend, positions);
                }
                _ => return Err(Failure::too_large(&backend.limits)),
            },
            Ok(_) => return Err(Failure::unexpected()),
            Err(Failure::Split) => self.plan(backend, positions),
            Err(failure) => return Err(failure),
        }
        self.send(backend);
        Ok(())
    }

    fn store(
        &mut self,
        positions: &[usize],
        (at, moment): (LogIndex, Option<Moment>),
        keys: Vec<Observed>,
        excerpts: Vec<Excerpt>,
    ) -> Result<(), Failure> {
        if keys.len() != positions.len() {
            return Err(Failure::unexpected());
        }
        if self.pages.is_some() && self.continues_key(positions) {
            self.add_rows(positions[0], moment, keys, excerpts);
            return Ok(());
        }
        let bytes_before = self.bytes;
        for (position, observed) in positions.iter().zip(keys) {
            let (unset_from, item) = match observed {
                Observed::Present(item) => (item.version.index + 1, Some(item)),
                Observed::Absent { unset_from } => (unset_from, None),
            };
            self.seen[*position] = Seen { item, at, moment, unset_from, ..Seen::default() };
            self.bytes += self.seen[*position].bytes();
        }
        for excerpt in excerpts {
            let position = positions.get(excerpt.key as usize).ok_or_else(Failure::unexpected)?;
            let seen = &mut self.seen[*position];
            self.bytes += match Parts::of(&excerpt) {
                Some(parts) => seen.sparse.insert(Arc::new(parts.into())).read_bytes,
                None => seen.collection.insert(Arc::new(excerpt.into())).read_bytes,
            };
        }
        if let Some(pages) = &mut self.pages {
            pages.handle_answer(self.bytes - bytes_before);
        }
        Ok(())
    }

    /// Reads the remaining keys without a renewable latch, which has been released.
    pub(super) const fn forgo_latch(&mut self) {
        if matches!(self.mode, Mode::Renewable { .. }) {
            self.mode = Mode::Confirmed;
        }
    }

    /// A read that no key can delay, and that the leader otherwise answers right after this round's first request.
    pub(super) fn marker(&self) -> Option<Request> {
        // No transaction locks the tag of a slot's unacknowledged deliveries.
        let key = Bytes::copy_from_slice(&unacked_tag(slot_of(self.unanswered().next()?)));
        let keys = vec![Wanted { key, needs_value: false }];
        Some(Fetch { is_peek: matches!(self.mode, Mode::Peek), ..Fetch::of(keys) }.into())
    }

    /// A key of a request in flight.
    pub(super) fn key_of(&self, part: usize) -> Option<&Bytes> {
        Some(&self.wants.keys[*self.parts.get(part)?.first()?].key)
    }

    /// The keys of the requests in flight.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = &Bytes> {
        self.parts.iter().flatten().map(|at| &self.wants.keys[*at].key)
    }

    /// Frees the requests, which may be large, and returns the results.
    pub(super) fn into_seen(self) -> Vec<Seen> {
        self.seen
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.in_flight == 0
    }

    /// Whether the key with this index was read by the request for [`Wants::last`], after all others had been answered.
    pub(super) fn has_read_last(&self, at: usize) -> bool {
        self.last_part.binary_search(&at).is_ok()
    }

    /// Whether the round is one linearizable read.
    pub(super) const fn is_atomic(&self) -> bool {
        self.parts.len() <= 1 && !matches!(self.mode, Mode::Peek)
    }
}
