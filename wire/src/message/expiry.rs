//! The expiry of strings, of collections, and of the fields of hashes.

use bytes::{BufMut, Bytes};

use super::format::{Amount, Blob, Checked, Counter, Fixed, Format, Many, Maybe, record, tagged};
use super::limits::KEY_LIMIT;
use crate::codec::{DecodeError, Reader};

/// Longest time to live: 100,000 years. It is exact as a JSON number, and a deadline in microseconds fits 62 bits.
pub const TTL_MAX_MS: u64 = 36_525_000 * 24 * 3600 * 1000;

/// The most fields that one [`Call::ExpireFields`](super::data::Call::ExpireFields) removes one by one.
pub const EXPIRED_FIELDS_MAX: usize = 1024;

/// A time in milliseconds since the Unix epoch.
pub type Date = std::num::NonZeroU64;

/// When a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Expiry {
    /// Keeps the current expiry. A new key does not expire.
    Keep,
    /// The key never expires.
    Never,
    /// The key expires after this many milliseconds, from 1 to [`TTL_MAX_MS`].
    After(u64),
    /// Like [`Self::After`], for an expiry that a client gave as a date.
    At {
        /// The time until the date, by the sender's clock.
        ttl_ms: u64,
        /// The replicas only store this, so that readers get it back exactly.
        date: Date,
    },
    /// Like [`Self::After`], but the time to live counts from an earlier [`Moment`], so the wait for the log does not prolong
    /// the key. It needs feature level 10.
    Since {
        /// The start of the time to live, in microseconds on the clock of the key's partition.
        time: u64,
        /// The time to live, which may be 0.
        ttl_ms: u64,
        /// See [`Self::At`].
        date: Option<Date>,
    },
}

/// The most microseconds by which the start of a time to live may follow its entry's time stamp. A transaction's instant lies at
/// the end of a millisecond, and may come from another leader's wall clock.
const START_AHEAD_MAX: u64 = 1_000_000;

/// The time from which a read has measured its times to live. A leader chooses the start of the current millisecond, so a
/// deadline that is read and written again stays exactly as it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// Microseconds on the partition's clock.
    pub time: u64,
    /// The date at that time, if the leader knows it.
    pub date: Option<Date>,
}

impl Expiry {
    /// The expiry of a key that was read with this time to live and date.
    pub const fn of(ttl_ms: Option<u64>, date: Option<Date>) -> Self {
        match (ttl_ms, date) {
            (None, _) => Self::Never,
            (Some(ms), None) => Self::After(ms),
            (Some(ttl_ms), Some(date)) => Self::At { ttl_ms, date },
        }
    }

    /// The time to live that this sets, if any.
    pub const fn new_ttl_ms(self) -> Option<u64> {
        self.ttl_ms(None)
    }

    /// The date that this sets, if any.
    pub const fn date(self) -> Option<Date> {
        match self {
            Self::At { date, .. } => Some(date),
            Self::Since { date, .. } => date,
            Self::Keep | Self::Never | Self::After(_) => None,
        }
    }

    /// The start of the time to live, unless that is the entry that applies the expiry.
    pub const fn start(self) -> Option<u64> {
        if let Self::Since { time, .. } = self { Some(time) } else { None }
    }

    /// The deadline that an entry with the time stamp `clock` sets, in microseconds on the partition's clock. A key always
    /// outlives the entry that writes it.
    pub fn deadline(self, clock: u64) -> Option<u64> {
        let start = self.start().map_or(clock, |time| time.min(clock + START_AHEAD_MAX));
        self.new_ttl_ms().map(|ms| (start + ms * 1000).max(clock + 1))
    }

    /// The key's new time to live, given its previous one, `before`.
    pub(super) const fn ttl_ms(self, before: Option<u64>) -> Option<u64> {
        match self {
            Self::Keep => before,
            Self::Never => None,
            Self::After(ms) | Self::At { ttl_ms: ms, .. } | Self::Since { ttl_ms: ms, .. } => Some(ms),
        }
    }

    /// The net effect of applying `earlier` and then `self`.
    pub(super) const fn after(self, earlier: Self) -> Self {
        if matches!(self, Self::Keep) { earlier } else { self }
    }
}

/// Fields to remove from a hash, as far as their deadlines have passed. If that is so for all its fields, the key is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueFields {
    /// The hash's key.
    pub key: Bytes,
    /// The subkeys of particular fields.
    pub named: Vec<Bytes>,
    /// The number of further fields, in the order of their deadlines.
    pub earliest: u32,
}

/// A varint from 1 to [`TTL_MAX_MS`].
const fn ttl() -> impl Format<u64> {
    Checked(Amount, |ms: &u64| (1..=TTL_MAX_MS).contains(ms))
}

impl Format<Date> for Fixed {
    fn len(&self, _: &Date) -> usize {
        8
    }
    fn put<B: BufMut>(&self, value: &Date, out: &mut B) {
        out.put_u64(value.get());
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Date, DecodeError> {
        Date::new(reader.u64(field)?).ok_or(DecodeError::Invalid(field))
    }
}

tagged!(Expiry {
    1 => Keep,
    2 => Never,
    3 => After(ms: ttl()),
    4 => At { ttl_ms: ttl(), date: Fixed },
    5 => Since { time: Counter, ttl_ms: Checked(Amount, |ms: &u64| *ms <= TTL_MAX_MS), date: Maybe(Fixed) },
});
record!(Moment { time: Counter, date: Maybe(Fixed) });
record!(DueFields {
    key: Blob(KEY_LIMIT),
    named: Many::of(EXPIRED_FIELDS_MAX, 1, Blob(KEY_LIMIT)),
    earliest: Amount
});
