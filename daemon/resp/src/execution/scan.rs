//! `SCAN`, `KEYS`, `DBSIZE` and `FLUSHDB`, which walk the partitions one page at a time.
//!
//! A daemon that does not know a [cursor's](super::cursors) key searches the partition for it, over as many commands as
//! that takes. If the key is gone, the partition starts again: `SCAN` may repeat keys.

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Action, Listed, Op, Query, Response, Transaction};
use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::slot::{SLOTS, slot_of};

use super::backend::Failure;
use super::cursors::{
    CURSOR_BITS, Cursors, DENSE_KEYS, Position, Search, cursor, is_landmark, slot_of_cursor,
};
use crate::commands::access::SCRIPT_PREFIX;
use crate::commands::context::integer;
use crate::commands::glob;
use crate::limits::{PATTERN_BYTES_MAX, RESULT_BYTES_MAX};
use crate::protocol::reply::{OK, Reply, SYNTAX};
use crate::protocol::words::lowercase;

/// The size of a page, small enough that one transaction can delete all its keys.
const PAGE_BYTES: usize = 64 << 10;
/// The estimated bytes per key in a page.
const KEY_BYTES: usize = 64;
const DEFAULT_COUNT: usize = 10;
/// The keys to request beyond `COUNT`, so that the page usually reaches a landmark.
const LANDMARK_LOOKAHEAD: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// `SCAN`, with the approximate number of keys still to examine.
    Scan(usize),
    List,
    Count,
    Delete,
}

#[derive(Debug)]
pub(crate) struct Walk {
    goal: Goal,
    /// The key prefixes to walk, disjoint and sorted.
    prefixes: Vec<Bytes>,
    pattern: Option<Bytes>,
    /// The first slot of the current partition, and its slots as last requested.
    slot: u16,
    slots: SlotRange,
    /// The current index into `prefixes`.
    prefix: usize,
    position: Position,
    /// The cursor that the client sent.
    cursor: u64,
    /// An earlier cursor of this daemon, which the same scan has evidently used on another daemon.
    passed: Option<u64>,
    /// Whether the scan is out of time, and continues only to reach a landmark.
    is_late: bool,
    /// Whether the current partition has reported its size.
    is_counted: bool,
    /// The number of `keys`, their `bytes` and the `count` before the current partition.
    totals_before: (usize, usize, i64),
    keys: Vec<Bytes>,
    pub(crate) bytes: usize,
    count: i64,
}

fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(SCRIPT_PREFIX.as_bytes())
}

impl Walk {
    /// A walk over the keys that have one of these prefixes and match the pattern.
    pub(crate) fn new(goal: Goal, prefixes: &[Bytes], pattern: Option<Bytes>) -> Result<Self, Reply> {
        if pattern.as_ref().is_some_and(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
            return Err(Reply::error(format!("ERR the pattern is longer than {PATTERN_BYTES_MAX} bytes")));
        }
        let literal = Bytes::from(pattern.as_deref().map(glob::prefix).unwrap_or_default());
        let overlapping =
            prefixes.iter().filter(|prefix| prefix.starts_with(&literal) || literal.starts_with(prefix));
        Ok(Self {
            goal,
            prefixes: overlapping.map(|prefix| prefix.max(&literal).clone()).collect(),
            pattern,
            slot: 0,
            slots: SlotRange { first: Slot(0), last: Slot(0) },
            prefix: 0,
            position: Position::default(),
            cursor: 0,
            passed: None,
            is_late: false,
            is_counted: false,
            totals_before: (0, 0, 0),
            keys: Vec::new(),
            bytes: 0,
            count: 0,
        })
    }

    pub(crate) fn scan(words: &[Bytes], prefixes: &[Bytes], cursors: &Cursors) -> Result<Self, Reply> {
        // Any slot is valid: the cursor may come from a daemon that knows of a later split.
        let is_valid = |cursor: &u64| cursor >> CURSOR_BITS == 0;
        let cursor = str::from_utf8(&words[1]).ok().and_then(|text| text.parse().ok());
        let cursor = cursor.filter(is_valid).ok_or(Reply::error("ERR invalid cursor"))?;
        let (mut count, mut pattern, mut prefixes) = (DEFAULT_COUNT, None, prefixes);
        for option in words[2..].chunks(2) {
            let [name, value] = option else { return Err(SYNTAX) };
            match &*lowercase(name) {
                b"count" => {
                    count = usize::try_from(integer(value)?).ok().filter(|count| *count > 0).ok_or(SYNTAX)?
                }
                b"match" => pattern = Some(value.clone()),
                b"type" if value.eq_ignore_ascii_case(b"string") => {}
                b"type" => prefixes = &[],
                _ => return Err(SYNTAX),
            }
        }
        let mut walk = Self::new(Goal::Scan(count), prefixes, pattern)?;
        (walk.cursor, walk.slot, walk.position) = (cursor, slot_of_cursor(cursor), cursors.position(cursor));
        Ok(walk)
    }

    pub(crate) fn writes(&self) -> bool {
        self.goal == Goal::Delete
    }

    /// Whether the client's result stays correct if several daemons walk the same partition.
    pub(crate) const fn tolerates_overlap(&self) -> bool {
        matches!(self.goal, Goal::Scan(_) | Goal::Delete)
    }

    /// Whether the walk implements `SCRIPT FLUSH`.
    pub(crate) fn is_of_scripts(&self) -> bool {
        self.writes() && self.prefixes.iter().any(|prefix| prefix == SCRIPT_PREFIX)
    }

    /// Whether the walk is a flush that may already have deleted keys.
    pub(crate) fn has_deleted(&self) -> bool {
        self.writes() && self.count > 0
    }

    /// Whether partitions report their sizes, so that only the reserved keys need to be listed.
    fn counts_whole(&self) -> bool {
        self.goal == Goal::Count && self.prefixes == [Bytes::new()]
    }

    /// The next request, or `None` if the walk is over. It covers the partitions that `includes` accepts.
    pub(crate) fn next_request(
        &mut self,
        map: &PartitionMap,
        includes: impl Fn(&Partition) -> bool,
    ) -> Option<Request> {
        if self.goal == Goal::Delete && !self.keys.is_empty() {
            let then = self.keys.drain(..).map(|key| Op { key, action: Action::Delete }).collect();
            self.bytes = 0;
            return Some(Request::Transaction(Transaction { then, ..Transaction::default() }));
        }
        loop {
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
            let query = self.query().filter(|_| includes(partition));
            if let Some(query) = query {
                // Do not stop at the very start: its cursor is 0, which tells the client that the scan is complete.
                if self.goal == Goal::Scan(0) && self.next_cursor() == 0 {
                    self.goal = Goal::Scan(1);
                }
                return (self.goal != Goal::Scan(0)).then_some(Request::Query(query));
            }
            if self.position.search.is_none() {
                self.slot = partition.last.0 + 1;
                self.totals_before = (self.keys.len(), self.bytes, self.count);
            }
            self.rewind();
        }
    }

    /// Goes to the start of the current partition. A search that began elsewhere continues from there.
    fn rewind(&mut self) {
        let search = matches!(self.position.search, Some(Search::Near { .. })).then_some(Search::Whole);
        (self.prefix, self.position, self.is_counted) =
            (0, Position { search, ..Position::default() }, false);
    }

    /// The next query of the current partition.
    fn query(&self) -> Option<Query> {
        let (slots, mut prefix) = (self.slots, self.prefixes.get(self.prefix)?.clone());
        if self.counts_whole() {
            if !self.is_counted {
                return Some(Query::Count { slots });
            }
            prefix = Bytes::from(SCRIPT_PREFIX);
        }
        if is_reserved(&prefix) && !(slots.first..=slots.last).contains(&slot_of(&prefix)) {
            return None;
        }
        let limit = match self.goal {
            Goal::Scan(count) if self.position.search.is_none() => {
                let lookahead = if self.position.rank < DENSE_KEYS { 0 } else { LANDMARK_LOOKAHEAD };
                count.saturating_add(lookahead).saturating_mul(KEY_BYTES).min(PAGE_BYTES)
            }
            _ => PAGE_BYTES,
        };
        Some(Query::List {
            slots,
            prefix,
            after: self.position.after.clone(),
            limit: limit as u32,
            values: false,
        })
    }

    pub(crate) fn handle_answer(&mut self, outcome: Result<Answer, Failure>) -> Result<(), Failure> {
        match outcome {
            Ok(Answer::Response(Response::Page { entries, more, .. })) => self.on_page(entries, more),
            Ok(Answer::Response(Response::Skipped(key))) => self.position.after = Some(key),
            Ok(Answer::Response(Response::Count(count))) => {
                (self.count, self.is_counted) = (self.count.saturating_add_unsigned(count), true);
            }
            Ok(Answer::Executed { .. }) | Err(Failure::Split) => {}
            Ok(_) => return Err(Failure::unexpected()),
            Err(failure) => return Err(failure),
        }
        match self.goal {
            _ if self.bytes <= RESULT_BYTES_MAX / 2 => {}
            Goal::Scan(_) => self.goal = Goal::Scan(0),
            _ if self.bytes <= RESULT_BYTES_MAX => {}
            _ => {
                return Err(Failure::Refused(Reply::error(format!(
                    "ERR the keys exceed {RESULT_BYTES_MAX} bytes; use SCAN"
                ))));
            }
        }
        Ok(())
    }

    fn on_page(&mut self, entries: Vec<Listed>, more: bool) {
        let (counts_whole, shows_reserved) = (self.counts_whole(), self.is_of_scripts());
        for Listed { key, .. } in entries {
            if self.goal == Goal::Scan(0) {
                return;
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
                Goal::List | Goal::Count | Goal::Delete => {}
            }
            let matches = self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, &key));
            if counts_whole {
                self.count -= 1;
            } else if matches && (shows_reserved || !is_reserved(&key)) {
                self.count += 1;
                if self.goal != Goal::Count {
                    self.bytes += size_of::<Bytes>() + key.len();
                    self.keys.push(Bytes::copy_from_slice(&key));
                }
            }
            self.position.after = Some(key);
        }
        self.prefix += usize::from(!more);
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
    pub(crate) fn cut_short(&mut self) {
        if matches!(self.goal, Goal::Scan(1..)) {
            let needs_landmark = self.position.search.is_none() && self.position.rank > DENSE_KEYS;
            self.goal = Goal::Scan(usize::from(needs_landmark && !self.is_late));
            self.is_late = true;
        }
    }

    pub(crate) fn finish(self, cursors: &mut Cursors) -> Reply {
        let cursor = self.next_cursor();
        let keys = Reply::Array(self.keys.into_iter().map(Reply::Bulk).collect());
        match self.goal {
            Goal::List => keys,
            Goal::Count => Reply::Integer(self.count.max(0)),
            Goal::Delete => OK,
            Goal::Scan(_) => {
                self.passed.into_iter().chain([self.cursor]).for_each(|used| cursors.release(used));
                cursors.issue(cursor, self.position);
                Reply::Array(vec![Reply::bulk(cursor.to_string()), keys])
            }
        }
    }
}

#[cfg(test)]
mod tests;
