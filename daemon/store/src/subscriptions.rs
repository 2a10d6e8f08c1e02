//! The patterns whose changes a partition records.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{Decode, DecodeError, Encode, Reader, put_varint};
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::data::{Feed, PATTERN_BYTES_MAX, Pattern, WATCHERS_MAX};
use haystack_wire::slot::slot_of;

/// A subscription lasts this long after its last renewal, in microseconds.
const LIFETIME: u64 = 360_000_000;
/// A subscription is renewed after this many microseconds.
const RENEW_AFTER: u64 = 60_000_000;
/// Expired subscriptions are removed whenever the clock passes a multiple of this many microseconds.
const SWEEP_PERIOD: u64 = 4_000_000;
/// Bytes of memory per subscription, excluding its pattern.
const OVERHEAD: usize = 96;

/// A map by pattern that finds the patterns which match a key.
#[derive(Clone, Debug)]
pub struct ByPattern<T> {
    keys: BTreeMap<Bytes, T>,
    /// Prefixes grouped by length, so that a key needs one lookup per distinct length.
    prefixes: BTreeMap<usize, BTreeMap<Bytes, T>>,
    feeds: BTreeMap<Feed, T>,
}

impl<T> Default for ByPattern<T> {
    fn default() -> Self {
        Self { keys: BTreeMap::new(), prefixes: BTreeMap::new(), feeds: BTreeMap::new() }
    }
}

impl<T> ByPattern<T> {
    fn get(&self, pattern: &Pattern) -> Option<&T> {
        match pattern {
            Pattern::Key(key) => self.keys.get(key),
            Pattern::Feed(feed) => self.feeds.get(feed),
            Pattern::Prefix(prefix) => self.prefixes.get(&prefix.len())?.get(prefix),
        }
    }

    /// The value for `pattern`. If there is none, inserts the result of calling `new` with a copy of the pattern.
    pub fn get_or_insert_with(&mut self, pattern: &Pattern, new: impl FnOnce(Pattern) -> T) -> &mut T {
        // A copy, so that a short pattern does not keep a receive buffer alive.
        let bytes = Bytes::copy_from_slice(pattern.bytes());
        let (map, copy) = match pattern {
            Pattern::Feed(feed) => return self.feeds.entry(*feed).or_insert_with(|| new(pattern.clone())),
            Pattern::Key(_) => (&mut self.keys, Pattern::Key(bytes.clone())),
            Pattern::Prefix(_) => {
                (self.prefixes.entry(bytes.len()).or_default(), Pattern::Prefix(bytes.clone()))
            }
        };
        map.entry(bytes).or_insert_with(|| new(copy))
    }

    /// Removes a pattern.
    pub fn remove(&mut self, pattern: &Pattern) {
        match pattern {
            Pattern::Key(key) => drop(self.keys.remove(key)),
            Pattern::Feed(feed) => drop(self.feeds.remove(feed)),
            Pattern::Prefix(prefix) => {
                self.prefixes.get_mut(&prefix.len()).and_then(|map| map.remove(prefix));
                self.prefixes.retain(|_, map| !map.is_empty());
            }
        }
    }

    /// Whether any pattern matches a key.
    #[inline(never)]
    pub fn matches(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
            || self.prefixes.range(..=key.len()).any(|(len, map)| map.contains_key(&key[..*len]))
    }

    /// The values of the patterns that match a key.
    pub fn matching(&mut self, key: &[u8]) -> impl Iterator<Item = &mut T> {
        let prefixes =
            self.prefixes.range_mut(..=key.len()).filter_map(|(len, map)| map.get_mut(&key[..*len]));
        self.keys.get_mut(key).into_iter().chain(prefixes)
    }

    /// The value for a feed.
    pub fn of_feed(&mut self, feed: Feed) -> Option<&mut T> {
        self.feeds.get_mut(&feed)
    }

    /// Keeps the patterns for which `keep` is true.
    fn retain(&mut self, mut keep: impl FnMut(Pattern, &mut T) -> bool) {
        self.feeds.retain(|feed, value| keep(Pattern::Feed(*feed), value));
        self.keys.retain(|key, value| keep(Pattern::Key(key.clone()), value));
        self.prefixes.retain(|_, map| {
            map.retain(|prefix, value| keep(Pattern::Prefix(prefix.clone()), value));
            !map.is_empty()
        });
    }

    /// All patterns with their values.
    pub fn iter(&self) -> impl Iterator<Item = (Pattern, &T)> {
        let keys = self.keys.iter().map(|(key, value)| (Pattern::Key(key.clone()), value));
        let prefixes = self.prefixes.values().flatten();
        keys.chain(prefixes.map(|(prefix, value)| (Pattern::Prefix(prefix.clone()), value)))
            .chain(self.feeds.iter().map(|(feed, value)| (Pattern::Feed(*feed), value)))
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Subscription {
    /// The history has every matching change from this position on.
    pub(super) since: LogIndex,
    /// When the subscription expires, on the watch clock.
    until: u64,
}

impl Subscription {
    pub(super) const fn needs_renewal(self, time: u64) -> bool {
        self.until + RENEW_AFTER <= time + LIFETIME
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Subscriptions {
    map: ByPattern<Subscription>,
    len: usize,
    pattern_bytes: usize,
}

impl Subscriptions {
    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) const fn len(&self) -> u64 {
        self.len as u64
    }

    pub(super) const fn pattern_bytes(&self) -> usize {
        self.pattern_bytes
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = Pattern> {
        self.map.iter().map(|(pattern, _)| pattern)
    }

    /// Approximate memory use in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        (self.pattern_bytes + self.len * OVERHEAD) as u64
    }

    pub(super) fn get(&self, pattern: &Pattern) -> Option<Subscription> {
        self.map.get(pattern).copied()
    }

    pub(super) fn has_room_for(&self, pattern: &Pattern) -> bool {
        self.get(pattern).is_some()
            || self.len < WATCHERS_MAX && self.pattern_bytes + pattern.bytes().len() <= PATTERN_BYTES_MAX
    }

    /// Renews a subscription at `time`, or starts it at the position `since`.
    pub(super) fn renew(&mut self, pattern: &Pattern, since: LogIndex, time: u64) {
        self.insert(pattern, Subscription { since, until: time + LIFETIME });
    }

    fn insert(&mut self, pattern: &Pattern, new: Subscription) {
        let subscription = self.map.get_or_insert_with(pattern, |_| {
            self.len += 1;
            self.pattern_bytes += pattern.bytes().len();
            new
        });
        subscription.until = new.until;
    }

    #[inline]
    pub(super) fn matches(&self, key: &[u8]) -> bool {
        !self.is_empty() && self.map.matches(key)
    }

    pub(super) fn matching(&mut self, key: &[u8]) -> impl Iterator<Item = &mut Subscription> {
        self.map.matching(key)
    }

    pub(super) fn of_feed(&mut self, feed: Feed) -> Option<&mut Subscription> {
        self.map.of_feed(feed)
    }

    /// Removes ended subscriptions if the clock crossed a sweep boundary between `before` and `now`.
    pub(super) fn expire(&mut self, before: u64, now: u64) {
        if before / SWEEP_PERIOD != now / SWEEP_PERIOD {
            self.retain(|_, subscription| subscription.until > now);
        }
    }

    /// Splits off the subscriptions for the new group, which takes the slots from `at` on. Both groups keep all prefix
    /// and feed subscriptions.
    pub(super) fn split(&mut self, at: Slot) -> Self {
        let mut half = self.clone();
        half.retain(|pattern, _| !matches!(pattern, Pattern::Key(key) if slot_of(key) < at));
        self.retain(|pattern, _| !matches!(pattern, Pattern::Key(key) if slot_of(key) >= at));
        half
    }

    fn retain(&mut self, keep: impl Fn(&Pattern, &Subscription) -> bool) {
        self.map.retain(|pattern, subscription| {
            let keeps = keep(&pattern, subscription);
            if !keeps {
                self.len -= 1;
                self.pattern_bytes -= pattern.bytes().len();
            }
            keeps
        });
    }

    /// Appends the canonical encoding: the number of subscriptions, then the pattern, `since` and `until` of each.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len());
        for (pattern, subscription) in self.map.iter() {
            pattern.encode(out);
            subscription.since.encode(out);
            put_varint(out, subscription.until);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut all = Self::default();
        for _ in 0..reader.size(WATCHERS_MAX, "subscriptions")? {
            let pattern = Pattern::decode(reader)?;
            let since = LogIndex::decode(reader)?;
            all.insert(&pattern, Subscription { since, until: reader.varint("subscription")? });
        }
        Ok(all)
    }
}
