//! The encodings of calls, queries and responses, and the time stamp of a log entry.

use bytes::{BufMut, Bytes};

use super::{
    Action, AwaitedKey, Call, Change, Condition, Decision, EXPIRED_FIELDS_MAX, Event, EventKind, Failure,
    Feed, Item, KEYS_MAX, Listed, Locked, OPERATIONS_MAX, Observed, Op, OpResult, Pattern, Remote, Response,
    Test, Transaction, TransactionId, TypedEntry, Update, Verdict, WAIT_KEYS_MAX, Wanted,
};
use crate::codec::{Decode, DecodeError, Encode, Reader, decode_whole, put_varint};
use crate::ids::SessionId;
use crate::message::caches::VICTIMS_MAX;
use crate::message::format::{
    Amount, Blob, Boxed, Counter, Fixed, Flag, Format, Many, Maybe, Plain, Shared, record, tagged,
};
use crate::message::forward::{RECEIPTS, Receipt};
use crate::message::limits::{KEY_LIMIT, VALUE_LIMIT};
use crate::message::patch::Patch;
use crate::message::pipelining::Predecessors;
use crate::message::{COUNTER_LIMIT, MESSAGE_LIMIT};
use crate::rope::Rope;

const KEY: Blob = Blob(KEY_LIMIT);
const VALUE: Shared = Shared(VALUE_LIMIT);
/// The format of a list with at most one element per operation of a transaction.
const LIST: Many<Plain> = Many::of(OPERATIONS_MAX, 1, Plain);
/// The format of a list with at most one element per key of a transaction or query.
const PER_KEY: Many<Plain> = Many::of(KEYS_MAX, 1, Plain);
/// The list format of a page, limited only by the message size.
const PAGE: Many<Plain> = Many::of(MESSAGE_LIMIT / 4, 4, Plain);
/// The first byte of a stamped entry.
const STAMPED: u8 = 6;
/// The first byte of a stamped entry that [passes its changes on](stamp_with).
const PASSES_ON: u8 = 8;

/// What the bytes of a command are, judged by their tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A [`Command`](crate::message::client::Command) of the first release, or nothing valid.
    Command,
    /// A [`Call`], possibly in an [`Envelope`](crate::message::envelope::Envelope).
    Call,
    /// A [`Query`](crate::message::query::Query), a
    /// [`TrackRequest`](crate::message::tracking::TrackRequest), a
    /// [`ForwardRequest`](crate::message::forward::ForwardRequest) or a
    /// [`BackupRequest`](crate::message::backup::BackupRequest).
    Query,
}

impl Kind {
    /// Classifies an encoded command by its tag.
    pub const fn of(bytes: &[u8]) -> Self {
        match bytes {
            [16..32 | 64 | 69 | 72 | 80, ..] => Self::Call,
            [32..64 | 65..=68 | 70 | 71 | 73..80, ..] => Self::Query,
            _ => Self::Command,
        }
    }
}

/// The log entry for a command or call that is appended at `time`, in microseconds on its partition's clock.
pub fn stamp(time: u64, command: &[u8]) -> Vec<u8> {
    stamp_with(time, command, false)
}

/// Like [`stamp`]. An entry that `passes_on` its changes also deletes or expires the
/// [unacknowledged deliveries](crate::unacked) of the keys that it deletes or expires. That needs feature level 10.
pub fn stamp_with(time: u64, command: &[u8], passes_on: bool) -> Vec<u8> {
    let mut entry = Vec::with_capacity(9 + command.len());
    entry.put_u8(if passes_on { PASSES_ON } else { STAMPED });
    put_varint(&mut entry, time);
    entry.extend_from_slice(command);
    entry
}

/// Whether a stamped entry [passes its changes on](stamp_with).
pub const fn passes_on(entry: &[u8]) -> bool {
    matches!(entry, [PASSES_ON, ..])
}

/// The time and the command of a stamped entry.
#[inline]
pub fn unstamp(entry: &[u8]) -> Option<(u64, &[u8])> {
    let [STAMPED | PASSES_ON, rest @ ..] = entry else { return None };
    let mut reader = Reader::new(rest);
    let time = reader.varint("time").ok().filter(|time| (1..=COUNTER_LIMIT).contains(time))?;
    Some((time, reader.rest()))
}

impl Item {
    /// Appends what follows the value. A byte counts which of the time to live and the date follow, so an item without a
    /// date has the bytes of earlier releases.
    #[inline]
    fn put_rest<B: BufMut>(&self, out: &mut B) {
        self.version.encode(out);
        let Some(ms) = self.ttl_ms else { return out.put_u8(0) };
        out.put_u8(1 + u8::from(self.date.is_some()));
        Amount.put(&ms, out);
        self.date.iter().for_each(|date| Fixed.put(date, out));
    }
}

impl Encode for Item {
    fn encode<B: BufMut>(&self, out: &mut B) {
        VALUE.put(&self.value, out);
        self.put_rest(out);
    }

    fn encode_shared(&self, out: &mut Rope) {
        VALUE.share(&self.value, out);
        self.put_rest(out.own());
    }

    fn encoded_len(&self) -> usize {
        let expiry =
            self.ttl_ms.map_or(0, |ms| Amount.len(&ms) + self.date.map_or(0, |date| Fixed.len(&date)));
        VALUE.len(&self.value) + self.version.encoded_len() + 1 + expiry
    }
}

impl Decode for Item {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let value = VALUE.get(reader, "Item.value")?;
        let version = Plain.get(reader, "Item.version")?;
        let count @ ..=2 = reader.u8("Item.ttl_ms")? else { return Err(DecodeError::Invalid("Item.ttl_ms")) };
        let ttl_ms = (count > 0).then(|| Amount.get(reader, "Item.ttl_ms")).transpose()?;
        let date = (count > 1).then(|| Fixed.get(reader, "Item.date")).transpose()?;
        Ok(Self { value, version, ttl_ms, date })
    }
}

impl Call {
    /// Whether these are the bytes of a [`Call::Prepare`].
    pub fn is_prepare(encoded: &Bytes) -> bool {
        encoded.first() == Some(&17)
    }

    /// Whether these are the bytes of a [`Call::Execute`] or a [`Call::ExecuteFor`].
    pub fn is_execute(encoded: &[u8]) -> bool {
        matches!(encoded, [16 | 24, ..])
    }

    /// Whether these are the bytes of a [`Call::ExecuteFor`].
    pub fn is_execute_for(encoded: &[u8]) -> bool {
        encoded.first() == Some(&24)
    }

    /// The receipts of an encoded [`Call::ExecuteFor`], without decoding the rest of the call.
    pub fn receipts(encoded: &Bytes) -> Option<Vec<Receipt>> {
        let fields = Self::is_execute_for(encoded).then(|| encoded.slice(1..))?;
        let mut reader = Reader::shared(&fields);
        Predecessors.get(&mut reader, "after").and_then(|_| RECEIPTS.get(&mut reader, "receipts")).ok()
    }

    /// Whether these are the bytes of a [`Call::Flush`].
    pub fn is_flush(encoded: &[u8]) -> bool {
        encoded.first() == Some(&27)
    }

    /// Whether these are the bytes of a [`Call::Add`].
    pub fn is_add(encoded: &[u8]) -> bool {
        encoded.first() == Some(&28)
    }

    /// Whether these are the bytes of a [`Call::Evict`] or a [`Call::ExpireFields`], by which a leader deletes keys.
    pub fn is_leaders_deletion(encoded: &[u8]) -> bool {
        matches!(encoded, [26 | 69, ..])
    }

    /// Whether these are the bytes of a [`Call::Subscribe`].
    pub fn is_subscribe(encoded: &[u8]) -> bool {
        encoded.first() == Some(&20)
    }
}

impl Decision {
    /// Whether the verdict of an encoded decision is [`Verdict::Then`].
    pub fn is_then(encoded: &Bytes) -> bool {
        match encoded[..] {
            [0, verdict, ..] => verdict == 1,
            _ => matches!(decode_whole(encoded, "decision"), Ok(Self { verdict: Verdict::Then(_), .. })),
        }
    }

    /// Whether an encoded decision has updates for other partitions.
    pub fn has_updates(encoded: &Bytes) -> bool {
        encoded.first().is_some_and(|count| *count != 0)
    }
}

impl Call {
    /// The session of an encoded [`Call::Execute`], [`Call::Flush`] or [`Call::Add`], without decoding the rest of the call.
    pub fn leading_session(encoded: &[u8]) -> Option<SessionId> {
        let [16 | 27 | 28, fields @ ..] = encoded else { return None };
        SessionId::decode(&mut Reader::new(fields)).ok()
    }

    /// The first key of an encoded [`Call::Execute`] or [`Call::Add`], without decoding or validating the rest of the call.
    pub fn first_key(encoded: &[u8]) -> Option<&[u8]> {
        let [16 | 28, fields @ ..] = encoded else { return None };
        let mut reader = Reader::new(fields);
        SessionId::decode(&mut reader).ok()?;
        reader.varint("seq").and_then(|_| reader.varint("ack_below")).ok()?;
        if !Self::is_add(encoded) {
            // The elements of all three lists start with their key.
            ["conditions", "then", "otherwise"].into_iter().find(|list| reader.varint(list) != Ok(0))?;
        }
        reader.size(KEY_LIMIT, "key").and_then(|len| reader.take(len, "key")).ok()
    }
}

tagged!(Call {
    16 => Execute { session: Plain, seq: Counter, ack_below: Counter, transaction: Plain, remote: PER_KEY },
    17 => Prepare { id: Plain, timeout_ms: Amount, growth: Amount, keys: PER_KEY },
    18 => Finish { id: Plain, updates: PER_KEY, unchanged: Many::of(KEYS_MAX, 1, KEY) },
    19 => Recover { id: Plain },
    20 => Subscribe { slots: Plain, pattern: Plain, from: Maybe(Plain) },
    21 => Tick { free: Amount },
    22 => EndSession { session: Plain, below: Plain },
    23 => TrimHistory,
    24 => ExecuteFor {
        after: Predecessors,
        receipts: RECEIPTS, session: Plain, seq: Counter, ack_below: Counter, transaction: Plain, remote: PER_KEY,
    },
    26 => Evict(victims: Many::of(VICTIMS_MAX, 4, Plain)),
    27 => Flush { session: Plain, seq: Counter, ack_below: Counter, flush: Plain },
    28 => Add { session: Plain, seq: Counter, ack_below: Counter, write: Plain },
    64 => SetOrigin { origin: Counter, outage: Counter },
    69 => ExpireFields(hashes: Many::of(EXPIRED_FIELDS_MAX, 3, Plain)),
    72 => Resume { origin: Counter, outage: Counter },
});

tagged!(Response {
    1 => Items { at: Plain, items: Many::of(KEYS_MAX, 1, Maybe(Plain)) },
    2 => TooLarge,
    3 => Prepared(locked: PER_KEY),
    4 => Finished { id: Plain, slot: Maybe(Plain) },
    5 => Recovered { id: Plain, updates: PER_KEY },
    6 => Page { at: Plain, entries: PAGE, more: Flag },
    7 => Changes { next: Plain, events: PAGE },
    8 => HistoryLost,
    9 => TooManyWatchers,
    10 => Skipped(key: KEY),
    11 => Observed { at: Plain, keys: PER_KEY },
    12 => Count(keys: Amount),
    13 => Fetched { at: Plain, keys: PER_KEY, excerpts: PER_KEY },
    14 => Woken(positions: Many::of(WAIT_KEYS_MAX, 1, Amount)),
    15 => TypedPage { at: Plain, entries: PAGE, more: Flag },
    16 => Census(census: Plain),
    17 => TypedChanges { next: Plain, events: PAGE, types: Many::of(MESSAGE_LIMIT / 4, 1, Maybe(Plain)) },
    18 => Tracker(token: Amount),
    19 => Progress(is_active: Flag),
    20 => Held(since: Plain),
    21 => Ended,
    22 => Owner(id: Plain, ownership: Plain),
    23 => IdleTime(seconds: Maybe(Amount)),
    24 => Timed { moment: Plain, at: Plain, keys: PER_KEY, excerpts: PER_KEY, emptied: Many::of(KEYS_MAX, 1, Amount) },
    25 => Queued(place: Counter),
});

tagged!(Test {
    1 => Absent,
    2 => Present,
    3 => Value(value: VALUE),
    4 => Version(version: Plain),
    5 => AtLeast(bound: Fixed),
    6 => AtMost(bound: Fixed),
    7 => Flushable,
    8 => Lease,
    9 => Lock { place: Maybe(Counter) },
});

tagged!(Action {
    1 => Get,
    2 => Inspect,
    3 => Put { value: VALUE, expiry: Plain },
    4 => Delete,
    5 => Increment(by: Fixed),
    6 => Expire(expiry: Plain),
    7 => Touch(expiry: Plain),
    8 if Patch::matches => Patch(patch: Boxed),
    8 => Edit(edit: Boxed),
    9 => GetNonEmpty,
    10 => Post { feed: Plain, payload: VALUE },
    11 => Emptied(expiry: Plain),
});

tagged!(Change {
    1 => Put { value: VALUE, expiry: Plain },
    2 => Expire(expiry: Plain),
    3 => Delete,
    4 if Patch::matches => Patch(patch: Boxed),
    4 => Edit(edit: Boxed),
    5 => Touch(expiry: Plain),
    6 => Emptied(expiry: Plain),
});

tagged!(OpResult { 1 => Got(item: Maybe(Plain)), 2 => Done { previous: Maybe(Plain) }, 3 => Number(number: Fixed) });
tagged!(Verdict { 1 => Then(results: LIST), 2 => Otherwise(results: LIST), 3 => Failed(failure: Plain) });
tagged!(Failure { 1 => NotANumber(key: KEY), 2 => Overflow(key: KEY), 3 => TooLarge, 4 => Empty });
tagged!(Observed { 1 => Present(item: Plain), 2 => Absent { unset_from: Plain } });
tagged!(Pattern { 1 => Key(key: KEY), 2 => Prefix(prefix: KEY), 3 => Feed(feed: Plain) });
tagged!(Feed { 1 => Messages, 2 => Roster, 3 => Expiries });
tagged!(EventKind { 1 => Put(value: VALUE), 2 => Deleted, 3 => Expired });

record!(Transaction { conditions: LIST, then: LIST, otherwise: LIST });
record!(Condition { key: KEY, test: Plain });
record!(Op { key: KEY, action: Plain });
record!(TransactionId { session: Plain, seq: Counter, primary: Plain });
record!(Wanted { key: KEY, needs_value: Flag });
record!(AwaitedKey { key: KEY, seen: Maybe(Plain) });
record!(Locked { lock: Plain, item: Maybe(Plain) });
record!(Remote { key: KEY, locked: Plain });
record!(Update { key: KEY, lock: Plain, change: Plain });
record!(Decision { updates: PER_KEY, verdict: Plain });
record!(Listed { key: KEY, item: Plain });
record!(TypedEntry { listed: Plain, kind: Maybe(Plain) });
record!(Event { key: KEY, version: Plain, kind: Plain });
