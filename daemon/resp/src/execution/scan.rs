//! `SCAN`, `KEYS`, `RANDOMKEY`, `DBSIZE` and the flushes, which walk the partitions one page at a time. A flush
//! needs pages only where it cannot [take one log entry](super::flush). If the pages of `KEYS` or `DBSIZE` show different
//! states, the command runs again as a transaction.
//!
//! A daemon that does not know a [cursor's](super::cursors) key searches the partition for it, over as many commands as
//! that takes. If the key is gone, the partition starts again: `SCAN` may repeat keys.

use bytes::Bytes;
use haystack_client_core::data::cursor::Page;
use haystack_client_core::data::{Answer, Commit, Request};
use haystack_commands::context::integer;
use haystack_commands::context::pattern_too_long;
use haystack_commands::glob;
use haystack_commands::limits::{PATTERN_BYTES_MAX, RESULT_BYTES_MAX, TIMEOUT};
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, OK, Reply, SYNTAX, lowercase};
use haystack_instrument::mutation::{Mutations, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, LogIndex, Slot};
use haystack_wire::internal::unacked_queue;
use haystack_wire::level::Feature;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{
    Action, Condition, Listed, Op, Response, Test, Transaction, TypedEntry, Verdict,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::{List, Query};
use haystack_wire::message::rows::Type;
use haystack_wire::slot::SLOTS;
use haystack_wire::sorted::SortedSet;

use super::backend::{Backend, Failure, LEVEL_REFUSALS_MAX};
use super::bulk_wait::BulkWait;
use super::cursors::{
    CURSOR_BITS, Cursors, DENSE_KEYS, Position, Search, cursor, is_landmark, slot_of_cursor,
};
use super::flush::{FlushLatch, Flusher};
use super::keyspace::Keyspace;
use super::task::{Call, Io, Outcome};

/// The size of a page, small enough that one transaction can delete all its keys.
const PAGE_BYTES: usize = 64 << 10;
/// The estimated bytes per key in a page.
const KEY_BYTES: usize = 64;
/// Redis's default is 10, but here each page takes a round trip to a majority.
const DEFAULT_COUNT: usize = 256;
/// The keys to request beyond `COUNT`, so that the page usually reaches a landmark.
const LANDMARK_LOOKAHEAD: usize = 128;
/// `RANDOMKEY` chooses among at least this many consecutive keys, and the next call among the following ones.
const WINDOW_KEYS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// `SCAN`, with the approximate number of keys still to examine.
    Scan(usize),
    List,
    Count,
    Delete,
    /// `RANDOMKEY`, with its random number, and whether the walk has begun at the first key.
    Random {
        choice: usize,
        is_from_start: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Walk {
    goal: Goal,
    pub(super) keyspace: Keyspace,
    pattern: Option<Bytes>,
    /// The name of the only type to return.
    type_name: Option<&'static str>,
    /// The first slot of the current partition, and its slots as last requested.
    slot: u16,
    slots: SlotRange,
    /// The current index into the key space's ranges.
    range: usize,
    position: Position,
    /// Where the next page starts, if hidden keys follow `position`. A cursor never names a hidden key.
    hidden_until: Option<Bytes>,
    /// The cursor that the client sent.
    cursor: u64,
    /// An earlier cursor of this daemon, which the same scan has evidently used on another daemon.
    passed: Option<u64>,
    /// Whether the scan is out of time, and continues only to reach a landmark.
    is_late: bool,
    /// The number of `keys`, their `bytes` and the `count` before the current partition.
    totals_before: (usize, usize, i64),
    /// The names for the reply, or the stored keys that a flush deletes next.
    keys: Vec<Bytes>,
    bytes: usize,
    pub(crate) status: Locked<Status>,
    bytes_max: usize,
    count: i64,
    pub(crate) flusher: Flusher,
    /// Whether the walk is for a flush, and so omits named locks.
    is_for_flush: bool,
    /// Whether the walk fails unless all its pages show one state.
    is_atomic: bool,
    mutations: Mutations,
}

/// What a running walk and its owner tell each other.
#[derive(Debug, Default)]
pub(crate) struct Status {
    /// The memory of the keys so far.
    pub(crate) bytes: usize,
    /// The partitions that other daemons walk.
    pub(crate) skipped: SortedSet<GroupId>,
    /// Whether a flush has yet to reach its pages.
    pub(crate) is_flushing: bool,
    /// Whether its client has given up by then. A flush that still waits for its latch must not begin.
    pub(crate) is_cancelled: bool,
    /// The time from which a scan returns what it has.
    pub(crate) late_from: Option<Instant>,
}

/// Moves a unit to the bulk lane, where it can isolate its listings.
pub(super) fn lists_keys() -> Failure {
    Limit::ReadRounds.error(
        "ERR the transaction or script had no effect: it lists keys, and so must run by itself; send it again",
    )
}

fn type_name(kind: Option<Type>) -> &'static str {
    kind.map_or("string", Type::name)
}

/// Makes a request, and repeats it for a while if its leader has yet to learn the feature level. If it `flushes` the
/// partition of a slot, it also waits for bulk work there.
async fn ask(io: &Io, request: Request, flushes: Option<Slot>) -> Outcome {
    let wait = BulkWait::begin(io);
    let until = io.read().now + TIMEOUT;
    let mut refusals = 0;
    loop {
        match io.call(Call::Request(request.clone())).await {
            Err(Failure::LevelTooLow) if refusals < LEVEL_REFUSALS_MAX && io.read().now < until => {
                refusals += 1
            }
            Err(failure) if wait.excuses(io, &failure, flushes.as_slice()).await => {}
            outcome => return outcome,
        }
    }
}

impl Walk {
    /// A walk over the keys that match the pattern.
    pub(crate) fn new(goal: Goal, mut keyspace: Keyspace, pattern: Option<Bytes>) -> Result<Self, Reply> {
        if pattern.as_ref().is_some_and(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
            return Err(pattern_too_long());
        }
        keyspace.narrow(&pattern.as_deref().map(glob::prefix).unwrap_or_default().into());
        Ok(Self {
            goal,
            // A split never separates a database from its own slot, so a scan of it never starts over.
            slot: keyspace.database().slot().map_or(0, |slot| slot.0),
            keyspace,
            pattern,
            type_name: None,
            slots: SlotRange { first: Slot(0), last: Slot(0) },
            range: 0,
            hidden_until: None,
            position: Position::default(),
            cursor: 0,
            passed: None,
            is_late: false,
            totals_before: (0, 0, 0),
            keys: Vec::new(),
            bytes: 0,
            status: Locked::default(),
            bytes_max: RESULT_BYTES_MAX,
            count: 0,
            flusher: Flusher::default(),
            is_for_flush: false,
            is_atomic: false,
            mutations: Mutations::none(),
        })
    }

    /// The words of a `KEYS` or `DBSIZE` command.
    pub(crate) fn listing_words(&self) -> Option<Vec<Bytes>> {
        match self.goal {
            Goal::List => Some(vec!["keys".into(), self.pattern.clone()?]),
            Goal::Count => Some(vec!["dbsize".into()]),
            _ => None,
        }
    }

    /// Makes a flush take a latch. A `KEYS` or `DBSIZE` gives up if it cannot show one instant, and must then run in a
    /// transaction.
    pub(crate) fn require_atomicity(&mut self, backend: &mut Backend) {
        self.is_atomic = matches!(self.goal, Goal::List | Goal::Count) && backend.limits.policy().escalates;
        if self.writes()
            && self.is_for_flush
            && backend.level.has(Feature::Reservations)
            && !mutated!(self, FlushUnlatched)
        {
            self.flusher.latch = Some(FlushLatch::new(backend.rng.u64()));
        }
    }

    /// Sets the most bytes that the names may count for.
    pub(crate) fn with_bytes_max(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Sets the deliberate bugs for mutation testing.
    pub(crate) fn with_mutations(self, mutations: Mutations) -> Self {
        Self { mutations, ..self }
    }

    /// A walk that deletes these keys and their unacknowledged deliveries, or lists the keys and the queues of those
    /// deliveries. It passes over named locks.
    pub(crate) fn flush(goal: Goal, keyspace: Keyspace, may_have_unacked: bool) -> Result<Self, Reply> {
        let mut walk = Self::new(goal, keyspace, None)?;
        walk.is_for_flush = true;
        if may_have_unacked {
            walk.keyspace.add_unacked();
        }
        Ok(walk)
    }

    pub(crate) fn scan(words: &[Bytes], mut keyspace: Keyspace, cursors: &Cursors) -> Result<Self, Reply> {
        // Any slot is valid: the cursor may come from a daemon that knows of a later split.
        let is_valid = |cursor: &u64| cursor >> CURSOR_BITS == 0;
        let cursor = str::from_utf8(&words[1]).ok().and_then(|text| text.parse().ok());
        let cursor = cursor.filter(is_valid).ok_or(Reply::error("ERR invalid cursor"))?;
        let mut count = DEFAULT_COUNT;
        let mut pattern = None;
        let mut wanted_type = None;
        for option in words[2..].chunks(2) {
            let [name, value] = option else { return Err(SYNTAX) };
            match &*lowercase(name) {
                b"count" => {
                    count = usize::try_from(integer(value)?).ok().filter(|count| *count > 0).ok_or(SYNTAX)?
                }
                b"match" => pattern = Some(value.clone()),
                b"type" => wanted_type = Some(value),
                _ => return Err(SYNTAX),
            }
        }
        let mut names = Type::ALL.map(Some).into_iter().chain([None]).map(type_name);
        let type_name =
            wanted_type.and_then(|word| names.find(|name| word.eq_ignore_ascii_case(name.as_bytes())));
        if wanted_type.is_some() && type_name.is_none() {
            keyspace.ranges.clear();
        }
        let position = cursors.position(keyspace.database(), cursor);
        let walk = Self::new(Goal::Scan(count), keyspace, pattern)?;
        Ok(Self { cursor, slot: walk.slot.max(slot_of_cursor(cursor)), position, type_name, ..walk })
    }

    pub(crate) fn random(
        keyspace: Keyspace,
        cursors: &Cursors,
        backend: &mut Backend,
    ) -> Result<Self, Reply> {
        let window = cursors.windows.get(&keyspace.database()).filter(|(slot, _)| *slot < SLOTS);
        let goal = Goal::Random { choice: backend.rng.u64() as usize, is_from_start: window.is_none() };
        let mut walk = Self::new(goal, keyspace, None)?;
        (walk.slot, walk.position.after) = window.cloned().unwrap_or_default();
        Ok(walk)
    }

    /// Raises the `COUNT` of a scan to at least `min`.
    pub(super) fn with_count_min(mut self, min: usize) -> Self {
        if let Goal::Scan(count) = &mut self.goal {
            *count = min.max(*count);
        }
        self
    }

    pub(crate) fn writes(&self) -> bool {
        self.goal == Goal::Delete
    }

    /// Where a flush waits for bulk work. None can hold the keys of its latch.
    fn flushed_slot(&self) -> Option<Slot> {
        (self.writes() && self.flusher.latch.is_none()).then_some(self.slots.first)
    }

    /// Whether the client's result stays correct if several daemons walk the same partition.
    pub(crate) const fn tolerates_overlap(&self) -> bool {
        matches!(self.goal, Goal::Scan(_) | Goal::Delete | Goal::Random { .. })
    }

    /// Whether the walk implements `SCRIPT FLUSH`.
    pub(crate) fn is_of_scripts(&self) -> bool {
        self.keyspace.is_of_scripts
    }

    /// Whether the walk is a flush that may already have deleted keys.
    pub(crate) fn has_deleted(&self) -> bool {
        self.writes() && self.count > 0 || self.flusher.has_written
    }

    pub(crate) async fn run(&mut self, io: &Io) -> Result<(), Failure> {
        if !self.writes() || self.is_of_scripts() {
            return self.read_pages(io).await;
        }
        let result = self.flush_partitions(io).await;
        self.flusher.latch.iter_mut().for_each(|latch| latch.release(io));
        result
    }

    async fn flush_partitions(&mut self, io: &Io) -> Result<(), Failure> {
        self.status.write().is_flushing = true;
        if let Some(latch) = &mut self.flusher.latch {
            latch.take(io, self.keyspace.scopes(), || self.status.read().is_cancelled).await?;
        }
        let map = io.map().await?;
        let own = map.partitions.iter().filter(|it| !self.status.read().skipped.contains(&it.group));
        let slots = own.map(|partition| partition.slots()).collect();
        self.flusher.run(io, &self.keyspace, slots).await?;
        self.status.write().is_flushing = false;
        self.read_pages(io).await?;
        let is_atomic = match &mut self.flusher.latch {
            // No leader tests the latch for a page.
            Some(latch) if self.count > 0 => latch.has_lasted(io).await?,
            _ => !self.flusher.has_lost_latch || !self.flusher.has_several_entries(),
        };
        if is_atomic { Ok(()) } else { Err(Failure::Uncertain(None)) }
    }

    /// Reads the pages, and deletes their keys if the walk is a flush. A request that meets a split is made again.
    async fn read_pages(&mut self, io: &Io) -> Result<(), Failure> {
        let mut previous = None;
        while let Some(query) = self.next_query(&*io.map().await?) {
            self.flusher.latch.iter_mut().for_each(|latch| latch.renew(io));
            let start =
                self.writes().then(|| (self.range, self.position.after.clone(), self.hidden_until.clone()));
            let slots = self.slots;
            let at = match self.read_page(io, query).await {
                Err(Failure::Split) => continue,
                result => result?,
            };
            // Pages show the same state if they come from one partition, and it has applied no entry in between.
            if previous.replace((slots, at)).is_some_and(|earlier| earlier != (slots, at) || at.is_none())
                && self.is_atomic
                && !mutated!(self, ListingSpansWrites)
            {
                return Err(lists_keys());
            }
            self.check_size()?;
            self.status.write().bytes = self.bytes;
            let late_from = self.status.read().late_from;
            if late_from.is_some_and(|at| at < io.read().now) {
                self.cut_short();
            }
            if let Some(start) = start.filter(|_| !self.keys.is_empty())
                && !self.delete_page(io).await?
            {
                (self.range, self.position.after, self.hidden_until) = start;
            }
        }
        Ok(())
    }

    /// Deletes the keys of a page. Returns false if it has deleted none, and the page must be read again.
    async fn delete_page(&mut self, io: &Io) -> Result<bool, Failure> {
        // A listed key may have been deleted since, and its name taken by a lock. Testing the versions would notice that
        // too, but a key that is written all the time would then hold the flush up for ever.
        let tested = self.keys.iter().filter(|_| self.is_for_flush && !mutated!(self, FlushedPageUnguarded));
        let conditions = tested.map(|key| Condition { key: key.clone(), test: Test::Flushable }).collect();
        let then = self.keys.drain(..).map(|key| Op { key, action: Action::Delete }).collect();
        self.bytes = 0;
        let mut commit = Commit::from(Transaction { conditions, then, ..Transaction::default() });
        commit.options.latch = self.flusher.latch.as_ref().map(|latch| latch.id);
        let answer = ask(io, commit.into(), self.flushed_slot()).await?;
        // After a split, the tested values must travel between the halves, and may be too large for that.
        Ok(matches!(answer, Answer::Executed { verdict: Verdict::Then(_), .. }))
    }

    /// `None` if the walk is over.
    fn next_query(&mut self, map: &PartitionMap) -> Option<Query> {
        loop {
            if let Goal::Random { is_from_start, .. } = &mut self.goal {
                if self.keys.len() >= WINDOW_KEYS {
                    return None;
                }
                if self.slot == SLOTS && !std::mem::replace(is_from_start, true) {
                    self.slot = 0;
                }
            }
            while let Some(last) = self.flusher.flushed_through(Slot(self.slot)) {
                self.pass_slots(last);
            }
            let partition = map.partition_of(Slot(self.slot))?;
            // After a split, the upper half is walked from its start again. Only a scan or a flush tolerates the
            // repeated keys, so the other walks discard what they have found in the partition.
            if !self.tolerates_overlap() && self.slots != partition.slots() {
                let len;
                (len, self.bytes, self.count) = self.totals_before;
                self.keys.truncate(len);
                self.rewind();
            }
            self.slots = partition.slots();
            while self.keyspace.ranges.get(self.range).is_some_and(|range| !range.overlaps(self.slots)) {
                self.next_range();
            }
            let query = self.query().filter(|_| !self.status.read().skipped.contains(&partition.group));
            if let Some(query) = query {
                // Do not stop at the very start: its cursor is 0, which tells the client that the scan is complete.
                if self.goal == Goal::Scan(0) && self.next_cursor() == 0 {
                    self.goal = Goal::Scan(1);
                }
                return (self.goal != Goal::Scan(0)).then_some(query);
            }
            if self.position.search.is_none() {
                self.pass_slots(partition.last);
            }
            self.rewind();
        }
    }

    /// Records that all slots up to `last` are finished.
    const fn pass_slots(&mut self, last: Slot) {
        self.slot = last.0 + 1;
        self.totals_before = (self.keys.len(), self.bytes, self.count);
    }

    fn next_range(&mut self) {
        // The stored keys of database 0 lie both before and after those of the other databases.
        if matches!(&self.keyspace.ranges[self.range..], [old, new, ..] if old.database != new.database || old.is_of_unacked || new.is_of_unacked)
        {
            self.position.after = None;
        }
        self.range += 1;
        self.hidden_until = None;
    }

    /// Goes to the start of the current partition. A search that began elsewhere continues from there.
    fn rewind(&mut self) {
        let search = matches!(self.position.search, Some(Search::Near { .. })).then_some(Search::Whole);
        self.range = 0;
        self.hidden_until = None;
        self.position = Position { search, ..Position::default() };
    }

    /// The next query of the current partition.
    fn query(&self) -> Option<Query> {
        let slots = self.slots;
        let prefix = self.keyspace.ranges.get(self.range)?.prefix.clone();
        if self.goal == Goal::Count && self.keyspace.is_whole_database() {
            return Some(Query::Census { slot: Slot(self.slot) });
        }
        let limit = match self.goal {
            Goal::Scan(count) if self.position.search.is_none() => {
                let lookahead = if self.position.rank < DENSE_KEYS { 0 } else { LANDMARK_LOOKAHEAD };
                count.saturating_add(lookahead).saturating_mul(KEY_BYTES).min(PAGE_BYTES)
            }
            Goal::Random { .. } => WINDOW_KEYS * KEY_BYTES,
            _ => PAGE_BYTES,
        } as u32;
        let after = self.hidden_until.clone().or_else(|| self.position.after.clone());
        let list = List::of(slots, prefix, after, limit);
        Some(Query::List(List { is_typed: self.type_name.is_some(), omits_locks: self.is_for_flush, ..list }))
    }

    /// Returns the log position of the page, if it has one.
    async fn read_page(&mut self, io: &Io, query: Query) -> Result<Option<LogIndex>, Failure> {
        let Answer::Response(response) = ask(io, Request::Query(query), self.flushed_slot()).await? else {
            return Err(Failure::unexpected());
        };
        if let Response::Census(census) = response {
            self.count = self.count.saturating_add_unsigned(census.of(self.keyspace.database()).keys);
            self.pass_slots(census.slots.last);
            return Ok(None);
        }
        let page = Page::of(response).ok_or_else(Failure::unexpected)?;
        let at = page.at;
        self.on_page(page);
        Ok(at)
    }

    fn check_size(&mut self) -> Result<(), Failure> {
        match self.goal {
            _ if self.bytes <= self.bytes_max / 2 => {}
            Goal::Scan(_) => self.goal = Goal::Scan(0),
            _ if self.bytes <= self.bytes_max => {}
            _ => {
                return Err(
                    Limit::DataSize.error(format!("ERR the keys exceed {} bytes; use SCAN", self.bytes_max))
                );
            }
        }
        Ok(())
    }

    /// Returns whether a key is hidden. If so, a page that ends here is followed by one beyond the key's reserved prefix.
    fn skip_if_hidden(&mut self, key: &Bytes) -> bool {
        let range = &self.keyspace.ranges[self.range];
        let hidden = self.keyspace.hidden_prefix(range.database, key).filter(|_| !range.is_of_unacked);
        // Text follows each reserved prefix, unless a native client wrote the key.
        let end = |prefix: &[u8]| Bytes::from([prefix, &[u8::MAX]].concat()).max(key.clone());
        self.hidden_until = hidden.map(end);
        self.hidden_until.is_some()
    }

    fn on_page(&mut self, Page { entries, end, .. }: Page) {
        let name_start = self.keyspace.ranges[self.range].database.prefix().len();
        for TypedEntry { listed: Listed { key, .. }, kind } in entries {
            if self.goal == Goal::Scan(0) {
                return;
            }
            if self.skip_if_hidden(&key) {
                continue;
            }
            self.position.rank += 1;
            match self.position.search {
                Some(Search::Near { until, .. }) if self.position.rank > until => return self.rewind(),
                Some(_) => {
                    self.search_at(key);
                    continue;
                }
                None => {}
            }
            match &mut self.goal {
                Goal::Scan(1) if self.position.rank > DENSE_KEYS && !is_landmark(&key) => {}
                Goal::Scan(count) => *count -= 1,
                Goal::List | Goal::Count | Goal::Delete | Goal::Random { .. } => {}
            }
            let queue = self.keyspace.ranges[self.range].is_of_unacked.then(|| unacked_queue(&key)).flatten();
            let name = queue.unwrap_or(&key).get(name_start..).unwrap_or_default();
            let matches = self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, name))
                && (!self.keyspace.ranges[self.range].is_of_unacked || self.keyspace.covers_unacked(&key));
            if matches && self.type_name.is_none_or(|wanted| wanted == type_name(kind)) {
                self.count += 1;
                if self.goal != Goal::Count {
                    self.bytes += size_of::<Bytes>() + key.len();
                    self.keys.push(Bytes::copy_from_slice(if self.writes() { &key } else { name }));
                }
            }
            self.position.after = Some(key);
        }
        match end {
            Some(key) if self.skip_if_hidden(&key) => {}
            Some(key) => self.position.after = Some(key),
            None => self.next_range(),
        }
    }

    /// Advances the search to `key`, and ends the search if the cursor names that key.
    fn search_at(&mut self, key: Bytes) {
        // The doubled limit allows for keys that were added since the cursor was issued.
        let is_found = cursor(self.slot, Some(&key)) == self.cursor
            && (self.position.rank <= 2 * DENSE_KEYS || is_landmark(&key));
        if let Some(Search::Near { hint, .. }) = self.position.search.take_if(|_| is_found) {
            self.passed = Some(hint);
        }
        self.position.after = Some(key);
    }

    /// The cursor to return if the scan ends here. An unfinished search returns the client's cursor again.
    fn next_cursor(&self) -> u64 {
        match self.position.search {
            Some(_) => self.cursor,
            None if self.slot == SLOTS => 0,
            None => cursor(self.slot, self.position.after.as_ref()),
        }
    }

    /// Ends a scan that has taken long enough. If it should end at a landmark, it gets one more request to find one.
    fn cut_short(&mut self) {
        // A cursor cannot record progress among hidden keys, so stopping there could repeat the same page forever.
        if matches!(self.goal, Goal::Scan(1..)) && self.hidden_until.is_none() {
            let needs_landmark = self.position.search.is_none() && self.position.rank > DENSE_KEYS;
            self.goal = Goal::Scan(usize::from(needs_landmark && !self.is_late));
            self.is_late = true;
        }
    }

    pub(crate) fn finish(self, cursors: &mut Cursors) -> Reply {
        let cursor = self.next_cursor();
        let database = self.keyspace.database();
        let mut keys = self.keys.into_iter().map(Reply::Bulk);
        match self.goal {
            Goal::List => Reply::Array(keys.collect()),
            Goal::Random { choice, .. } => {
                cursors.windows.insert(
                    database,
                    (self.slot, self.position.after.as_deref().map(Bytes::copy_from_slice)),
                );
                keys.nth(choice % keys.len().max(1)).unwrap_or(Reply::Nil)
            }
            Goal::Count => Reply::Integer(self.count),
            Goal::Delete => OK,
            Goal::Scan(_) => {
                self.passed.into_iter().chain([self.cursor]).for_each(|used| cursors.release(used));
                cursors.issue(database, cursor, self.position);
                Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(keys.collect())])
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
