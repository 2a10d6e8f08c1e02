//! Translates requests to and from the messages of release 0.7.0, which a rolling upgrade needs below feature level 10.
//!
//! Those messages could not gain fields, so some options have values that other options never have. A request that they cannot
//! express is sent as a record at any level: a gateway makes one only once it knows that the cluster has reached level 10.

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::admin::SlotRange;
use super::caches::Scope;
use super::data::{Call, Change, Expiry, KEYS_MAX, Pattern, Wanted};
use super::envelope::{CommitOptions, Envelope};
use super::fetch::{Fetch, Hold, Pinning, Selector, Times};
use super::format::{Amount, Blob, Fixed, Flag, Format, Many, Maybe, Pair, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use super::query::{List, Query, Watch};
use super::reservation::{Check, Guard, LATCHED_KEYS, POSITIONS, Reserve, SCOPES};
use super::rows::{Base, End, Index, SELECTIONS_MAX, Select, Selection};
use crate::codec::{Decode, DecodeError, Encode, Reader, VARINT_MAX, decode_whole, encode_whole};
use crate::ids::{HistoryId, LogIndex};
use crate::level::{Feature, Level};

const KEY: Blob = Blob(KEY_LIMIT);
const KEYS: Many<Plain> = Many::of(KEYS_MAX, 1, Plain);
const SELECTIONS: Many<Plain> = Many::of(SELECTIONS_MAX, 3, Plain);
/// The milliseconds of [`Hold::Renewable`].
const HOLD_RENEWABLE: u32 = u32::MAX - 1;
/// [`Query::Progress`] is a `Release` of this latch.
const PROGRESS_INQUIRY: u64 = u64::MAX;
/// A pin is an empty range beyond all rows. `Keep` skips this many from the front, and `AsOf(i)` `i` fewer from the back.
const PIN_SKIP: u64 = VARINT_MAX;
/// [`Fetch::is_look`] is a preview of the key at this position, which no request has.
const LOOK_KEY: u32 = u32::MAX;
/// In place of a [`Select`], this tag stands for [`Times::Dates`] if 0 follows, and for [`Selector::Parts`] if 1 does.
const DATES_TAG: u8 = 6;

/// The tags of an envelope without and with a guard, of its filter, and of [`CommitOptions::precedes_backups`].
const ENVELOPE_TAG: u8 = 31;
const GUARD_TAG: u8 = 30;
const FILTER_TAG: u8 = 29;
const BACKUPS_TAG: u8 = 28;

/// A Bloom filter of keys, for [`CommitOptions::no_unacked`]. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyFilter(pub u64);

impl KeyFilter {
    /// The filter with one more key.
    #[must_use]
    pub fn with(self, key: &[u8]) -> Self {
        let hash = xxh3_64(key);
        Self(self.0 | 1 << (hash & 63) | 1 << (hash >> 58))
    }

    /// Whether the key may have been added.
    pub fn matches(self, key: &[u8]) -> bool {
        self.with(key) == self
    }
}

/// The requests that records have replaced.
enum Message {
    Read {
        keys: Vec<Wanted>,
    },
    Observe {
        keys: Vec<Wanted>,
    },
    Fetch {
        is_peek: bool,
        keys: Vec<Wanted>,
        selections: Vec<Element>,
    },
    Take {
        latch: u64,
        hold_ms: u32,
        keys: Vec<Wanted>,
        selections: Vec<Element>,
    },
    Release {
        latch: u64,
        key: Bytes,
    },
    Scope {
        latch: u64,
        slots: SlotRange,
        step: Step,
    },
    List {
        slots: SlotRange,
        prefix: Bytes,
        after: Option<Bytes>,
        limit: u32,
        values: bool,
    },
    ListTyped {
        slots: SlotRange,
        prefix: Bytes,
        after: Option<Bytes>,
        limit: u32,
        values: bool,
    },
    ListFlushable {
        slots: SlotRange,
        prefix: Bytes,
        after: Option<Bytes>,
        limit: u32,
    },
    Watch {
        slots: SlotRange,
        history: HistoryId,
        pattern: Pattern,
        from: Option<LogIndex>,
        wait_ms: u32,
    },
    ChangesTyped {
        slots: SlotRange,
        history: HistoryId,
        pattern: Pattern,
        from: LogIndex,
    },
    WatchWhole {
        slots: SlotRange,
        history: HistoryId,
        pattern: Pattern,
        from: LogIndex,
        wait_ms: u32,
        is_typed: bool,
    },
}

enum Step {
    Take { scopes: Vec<Scope>, keys: Vec<Bytes> },
    Check { since: LogIndex },
}

/// An element of a fetch's selections. Without a `select`, it has [`DATES_TAG`] there.
struct Element {
    key: u32,
    select: Option<Select>,
    ahead: u32,
}

/// The format of [`Element::select`].
struct SelectOrDates;

impl Format<Option<Select>> for SelectOrDates {
    fn len(&self, select: &Option<Select>) -> usize {
        select.as_ref().map_or(1, Encode::encoded_len)
    }
    fn put<B: BufMut>(&self, select: &Option<Select>, out: &mut B) {
        match select {
            Some(select) => select.encode(out),
            None => out.put_u8(DATES_TAG),
        }
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Option<Select>, DecodeError> {
        if reader.rest().first() == Some(&DATES_TAG) {
            return reader.u8(field).map(|_| None);
        }
        Select::decode(reader).map(Some)
    }
}

fn elements_of(fetch: &Fetch) -> Option<Vec<Element>> {
    let pin = |key, from, skip| Element {
        key,
        select: Some(Select::Range { index: Index::Names, from, skip, count: 0 }),
        ahead: 0,
    };
    let element = |selector: &Selector| match selector.clone() {
        Selector::Rows(Selection { key, select, ahead }) => {
            Some(Element { key, select: Some(select), ahead })
        }
        Selector::Parts(key) => Some(Element { key, select: None, ahead: 1 }),
        Selector::Pin(key, Pinning::Keep) => Some(pin(key, End::Front, PIN_SKIP)),
        Selector::Pin(key, Pinning::AsOf(index)) => Some(pin(key, End::Back, PIN_SKIP - index.0)),
        Selector::DueAt(..) => None,
    };
    let mut elements: Vec<_> = fetch.selections.iter().map(element).collect::<Option<_>>()?;
    elements.extend(fetch.is_look.then_some(Element {
        key: LOOK_KEY,
        select: Some(Select::Preview),
        ahead: 0,
    }));
    elements.extend((fetch.times == Times::Dates).then_some(Element { key: 0, select: None, ahead: 0 }));
    (elements.len() <= SELECTIONS_MAX).then_some(elements)
}

fn fetch_of(keys: Vec<Wanted>, elements: Vec<Element>) -> Fetch {
    let mut fetch = Fetch::of(keys);
    for Element { key, select, ahead } in elements {
        match select {
            None if ahead == 1 => fetch.selections.push(Selector::Parts(key)),
            None => fetch.times = Times::Dates,
            Some(Select::Preview) if key == LOOK_KEY => fetch.is_look = true,
            Some(Select::Range { index: Index::Names, from: End::Front, skip: PIN_SKIP, count: 0 }) => {
                fetch.selections.push(Selector::Pin(key, Pinning::Keep));
            }
            Some(Select::Range { index: Index::Names, from: End::Back, skip, count: 0 })
                if skip > PIN_SKIP / 2 =>
            {
                fetch.selections.push(Selector::Pin(key, Pinning::AsOf(LogIndex(PIN_SKIP - skip))));
            }
            Some(select) => fetch.selections.push(Selector::Rows(Selection { key, select, ahead })),
        }
    }
    fetch
}

impl Message {
    fn of_fetch(fetch: &Fetch) -> Option<Self> {
        if fetch.reserves || fetch.times == Times::Moment {
            return None;
        }
        let keys = fetch.keys.clone();
        let selections = elements_of(fetch)?;
        Some(match fetch.latch {
            Some((latch, Hold::Millis(hold_ms))) => Self::Take { latch, hold_ms, keys, selections },
            Some((latch, Hold::Renewable)) => Self::Take { latch, hold_ms: HOLD_RENEWABLE, keys, selections },
            None if fetch.is_plain => Self::Read { keys },
            None => Self::Fetch { is_peek: fetch.is_peek, keys, selections },
        })
    }

    /// `None` unless release 0.7.0 has another message for the query.
    fn of(query: &Query) -> Option<Self> {
        Some(match query.clone() {
            Query::Fetch(fetch) => Self::of_fetch(&fetch)?,
            Query::Release { latch, key } => Self::Release { latch, key },
            Query::Progress(key) => Self::Release { latch: PROGRESS_INQUIRY, key },
            Query::Reserve(Reserve { slots, scopes, latch, keys }) => {
                Self::Scope { latch: latch?, slots, step: Step::Take { scopes, keys } }
            }
            Query::Check(Check { slots, latch: Some((latch, since)), excludes_readers: false, .. }) => {
                Self::Scope { latch, slots, step: Step::Check { since } }
            }
            Query::List(List { is_of_emptied: true, .. }) => return None,
            Query::List(List { slots, prefix, after, limit, omits_locks: true, .. }) => {
                Self::ListFlushable { slots, prefix, after, limit }
            }
            Query::List(List { slots, prefix, after, limit, values, is_typed: true, .. }) => {
                Self::ListTyped { slots, prefix, after, limit, values }
            }
            Query::List(List { slots, prefix, after, limit, values, .. }) => {
                Self::List { slots, prefix, after, limit, values }
            }
            Query::Watch(Watch { slots, history, pattern, from, wait_ms, is_typed, is_whole: true }) => {
                Self::WatchWhole { slots, history, pattern, from: from?, wait_ms, is_typed }
            }
            Query::Watch(Watch { slots, history, pattern, from, is_typed: true, .. }) => {
                Self::ChangesTyped { slots, history, pattern, from: from? }
            }
            Query::Watch(Watch { slots, history, pattern, from, wait_ms, .. }) => {
                Self::Watch { slots, history, pattern, from, wait_ms }
            }
            _ => return None,
        })
    }

    fn into_query(self) -> Query {
        match self {
            Self::Read { keys } => Fetch::plain(keys).into(),
            Self::Observe { keys } => Fetch::of(keys).into(),
            Self::Fetch { is_peek, keys, selections } => {
                Fetch { is_peek, ..fetch_of(keys, selections) }.into()
            }
            Self::Take { latch, hold_ms, keys, selections } => {
                let hold = if hold_ms == HOLD_RENEWABLE { Hold::Renewable } else { Hold::Millis(hold_ms) };
                Fetch { latch: Some((latch, hold)), ..fetch_of(keys, selections) }.into()
            }
            Self::Release { latch: PROGRESS_INQUIRY, key } => Query::Progress(key),
            Self::Release { latch, key } => Query::Release { latch, key },
            Self::Scope { latch, slots, step: Step::Take { scopes, keys } } => {
                Query::Reserve(Reserve { slots, scopes, latch: Some(latch), keys })
            }
            Self::Scope { latch, slots, step: Step::Check { since } } => {
                Query::Check(Check { latch: Some((latch, since)), ..Check::of(slots) })
            }
            Self::List { slots, prefix, after, limit, values } => {
                Query::List(List { values, ..List::of(slots, prefix, after, limit) })
            }
            Self::ListTyped { slots, prefix, after, limit, values } => {
                Query::List(List { values, is_typed: true, ..List::of(slots, prefix, after, limit) })
            }
            Self::ListFlushable { slots, prefix, after, limit } => {
                Query::List(List { omits_locks: true, ..List::of(slots, prefix, after, limit) })
            }
            Self::Watch { slots, history, pattern, from, wait_ms } => {
                Query::Watch(Watch { wait_ms, ..Watch::of(slots, history, pattern, from) })
            }
            Self::ChangesTyped { slots, history, pattern, from } => {
                Query::Watch(Watch { is_typed: true, ..Watch::of(slots, history, pattern, Some(from)) })
            }
            Self::WatchWhole { slots, history, pattern, from, wait_ms, is_typed } => Query::Watch(Watch {
                wait_ms,
                is_typed,
                is_whole: true,
                ..Watch::of(slots, history, pattern, Some(from))
            }),
        }
    }
}

impl Query {
    /// Encodes the query for a cluster at this level.
    pub fn to_command(&self, level: Level) -> Bytes {
        let message = if level.has(Feature::Reservations) { None } else { Message::of(self) };
        message.map_or_else(|| encode_whole(self), |message| encode_whole(&message))
    }

    /// Decodes the bytes of a command, in the form of either release.
    ///
    /// # Errors
    /// If they are no valid query.
    pub fn of(command: &Bytes) -> Result<Self, DecodeError> {
        match command[..] {
            [32..=35 | 37..=39 | 48 | 50 | 63 | 65 | 68, ..] => {
                decode_whole(command, "query").map(Message::into_query)
            }
            _ => decode_whole(command, "query"),
        }
    }

    /// Whether these are the bytes of a [`Query::Watch`], the only query that can cause a log entry.
    pub fn is_watch(command: &[u8]) -> bool {
        matches!(command, [34 | 68 | 75, ..])
    }
}

impl Change {
    /// Drops what a backup does not need, since a client of release 0.7.0 could not decode it.
    pub fn simplify_for_backup(&mut self) {
        let expiry = match self {
            Self::Put { expiry, .. } | Self::Expire(expiry) | Self::Touch(expiry) => expiry,
            Self::Patch(patch) => &mut patch.expiry,
            Self::Edit(edit) => {
                if edit.base == Base::Deleted {
                    edit.base = Base::Empty;
                }
                &mut edit.expiry
            }
            Self::Delete | Self::Emptied(_) => return *self = Self::Delete,
        };
        if let Expiry::Since { ttl_ms, .. } = *expiry {
            *expiry = Expiry::After(ttl_ms.max(1));
        }
    }
}

/// The options that every envelope of release 0.7.0 has.
struct Header {
    latch: Option<u64>,
    is_merged: bool,
    is_immediate: bool,
    is_draining: bool,
}

/// The format of the position and the keys of a guard.
const GUARD: Pair<Plain, Many<Amount>> = Pair(Plain, POSITIONS);

impl Envelope {
    fn begin_previous(options: &CommitOptions) -> Vec<u8> {
        let CommitOptions { latch, is_merged, precedes_backups, is_draining, .. } = *options;
        let mut bytes = vec![if options.guard.is_empty() { ENVELOPE_TAG } else { GUARD_TAG }];
        if !options.guard.is_empty() {
            GUARD.put(&(options.guard.since, options.guard.keys.clone()), &mut bytes);
        }
        let is_immediate = options.is_immediate || precedes_backups;
        Header { latch, is_merged, is_immediate, is_draining }.encode(&mut bytes);
        if let Some(filter @ 1..) = options.no_unacked {
            bytes.push(FILTER_TAG);
            bytes.put_u64(filter);
        }
        bytes.extend(precedes_backups.then_some(BACKUPS_TAG));
        bytes
    }

    fn decode_previous(command: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(command);
        let has_guard = reader.u8("Envelope")? == GUARD_TAG;
        let (since, keys) = if has_guard { GUARD.get(&mut reader, "guard")? } else { Default::default() };
        let Header { latch, is_merged, is_immediate, is_draining } = Header::decode(&mut reader)?;
        let mut skip = |tag| reader.rest().first() == Some(&tag) && reader.u8("tag").is_ok();
        let filter = if skip(FILTER_TAG) { reader.u64("filter")? } else { 0 };
        // This is also the tag of a call, but of one that never has an envelope.
        let precedes_backups = reader.rest().first() == Some(&BACKUPS_TAG) && reader.u8("tag").is_ok();
        let options = CommitOptions {
            latch,
            guard: Guard { since, keys, scopes: Vec::new() },
            is_merged,
            is_immediate,
            precedes_backups,
            is_draining,
            no_unacked: Some(filter),
        };
        Self::checked(options, command.slice_ref(reader.rest()))
    }

    /// Everything that precedes a call in a cluster at this level: nothing if the options are the default.
    fn prefix(level: Level, options: &CommitOptions, call_bytes: usize) -> Vec<u8> {
        if options == CommitOptions::NONE {
            Vec::with_capacity(call_bytes)
        } else if options.no_unacked.is_some()
            || !level.has(Feature::Reservations) && options.guard.scopes.is_empty()
        {
            Self::begin_previous(options)
        } else {
            Self::begin(options, call_bytes)
        }
    }

    /// Encodes a call with its options for a cluster at this level.
    pub fn encode_call(level: Level, options: &CommitOptions, call: &Call) -> Bytes {
        let mut bytes = Self::prefix(level, options, call.encoded_len());
        call.encode(&mut bytes);
        bytes.into()
    }

    /// Like [`Self::encode_call`], for a command that is already encoded.
    pub fn wrap(level: Level, options: &CommitOptions, command: &[u8]) -> Bytes {
        let mut bytes = Self::prefix(level, options, command.len());
        bytes.extend_from_slice(command);
        bytes.into()
    }

    /// Decodes the bytes of a command if they begin an envelope of either release.
    #[inline]
    pub fn of(command: &Bytes) -> Option<Result<Self, DecodeError>> {
        match command[..] {
            [Self::TAG, ..] => Some(Self::decode(command)),
            [ENVELOPE_TAG | GUARD_TAG, ..] => Some(Self::decode_previous(command)),
            _ => None,
        }
    }

    /// Like [`Self::of`], for a caller that treats an invalid envelope as an unknown call.
    #[inline]
    pub fn open(command: &Bytes) -> Option<Self> {
        Self::of(command)?.ok()
    }
}

tagged!(Message {
    32 => Read { keys: KEYS },
    33 => List { slots: Plain, prefix: KEY, after: Maybe(KEY), limit: Amount, values: Flag },
    34 => Watch { slots: Plain, history: Plain, pattern: Plain, from: Maybe(Plain), wait_ms: Amount },
    35 => Observe { keys: KEYS },
    37 => Fetch { is_peek: Flag, keys: KEYS, selections: SELECTIONS },
    38 => Take { latch: Fixed, hold_ms: Amount, keys: KEYS, selections: SELECTIONS },
    39 => Release { latch: Fixed, key: KEY },
    48 => ListTyped { slots: Plain, prefix: KEY, after: Maybe(KEY), limit: Amount, values: Flag },
    50 => ChangesTyped { slots: Plain, history: Plain, pattern: Plain, from: Plain },
    63 => Scope { latch: Fixed, slots: Plain, step: Plain },
    65 => ListFlushable { slots: Plain, prefix: KEY, after: Maybe(KEY), limit: Amount },
    68 => WatchWhole { slots: Plain, history: Plain, pattern: Plain, from: Plain, wait_ms: Amount, is_typed: Flag },
});
tagged!(Step { 1 => Take { scopes: SCOPES, keys: LATCHED_KEYS }, 2 => Check { since: Plain } });
record!(Element { key: Amount, select: SelectOrDates, ahead: Amount });
record!(Header { latch: Maybe(Fixed), is_merged: Flag, is_immediate: Flag, is_draining: Flag });
