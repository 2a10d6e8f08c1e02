//! The table of reservations (docs/internals/partitions.md#reservations): what has been written since a read, where no version
//! shows it.
//!
//! - An absent key has a *bound*, below which all its removed records were written. Keys share their bounds, so removing one can
//!   make another appear changed. That only makes most readers try again, but it would abort the transaction of a `WATCH`. A
//!   reserved key therefore gets a bound of its own.
//! - A reserved scope stays in the table until a key in it changes.
//!
//! This is not replicated state, and whatever a replica has forgotten counts as changed. One that is restored from a snapshot
//! reports the snapshot's index as the bound of all keys.

use std::collections::BTreeMap;

use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::flush::covers;
use xxhash_rust::xxh3::xxh3_64;

/// The most reserved scopes. Each write is compared with all of them.
const SCOPES_MAX: usize = 128;
/// A scope is forgotten after this many ticks, which is about half a minute.
const SCOPE_TICKS: u32 = 128;
const BUCKETS_MIN: usize = 256;
/// The most watched keys for each bucket. Beyond that, the older half falls back on its buckets.
const WATCHED_PER_BUCKET: usize = 8;

/// The removals of a watched key.
#[derive(Clone, Copy, Debug)]
struct Watched {
    bound: LogIndex,
    /// The number of its latest watch.
    serial: usize,
}

/// The removals of the keys that share a bucket. Each bound is the position after the newest write whose record was
/// removed. One key has a bound of its own, so it takes two other keys to make a key appear changed.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// The hash of the key with the highest bound.
    hash: u64,
    highest: LogIndex,
    /// The bound of all other keys.
    others: LogIndex,
}

impl Bucket {
    fn merge(self, other: Self) -> Self {
        let (new, old) = if self.highest < other.highest { (other, self) } else { (self, other) };
        Self { others: new.others.max(if old.hash == new.hash { old.others } else { old.highest }), ..new }
    }
}

/// A scope in which no key has changed at or after `since`.
#[derive(Clone, Debug)]
struct Unchanged {
    scope: Scope,
    since: LogIndex,
    /// The ticks since it was last reserved.
    age: u32,
}

/// Keys are hashed into buckets. A collision can only cause a false report of a change.
#[derive(Clone, Debug)]
pub(super) struct Reservations {
    /// This replica has no record of removals below this log index.
    floor: LogIndex,
    /// The number of buckets, which is a power of two.
    count: usize,
    /// Empty until the first removal.
    buckets: Vec<Bucket>,
    /// By the hash of the key.
    watched: BTreeMap<u64, Watched>,
    last_serial: usize,
    /// The least recently reserved comes first.
    scopes: Vec<Unchanged>,
}

/// At least one bucket per slot, so that collisions are no more frequent in a cluster with few partitions.
fn bucket_count(SlotRange { first, last }: SlotRange) -> usize {
    (first.0..=last.0).len().next_power_of_two().max(BUCKETS_MIN)
}

impl Reservations {
    pub(super) fn new(slots: SlotRange, floor: LogIndex) -> Self {
        Self {
            floor,
            count: bucket_count(slots),
            buckets: Vec::new(),
            watched: BTreeMap::new(),
            last_serial: 0,
            scopes: Vec::new(),
        }
    }

    const fn bucket(&self, hash: u64) -> usize {
        hash as usize & (self.count - 1)
    }

    /// Breaks the reservations that a change to a key's record concerns. `removed` is the position of a record that it removes.
    #[inline]
    pub(super) fn note_write(&mut self, key: &[u8], removed: Option<LogIndex>) {
        if !self.scopes.is_empty() {
            self.break_scopes(|scope| covers(core::slice::from_ref(scope), key));
        }
        if let Some(written) = removed {
            self.note(key, written);
        }
    }

    #[inline(never)]
    pub(super) fn break_scopes(&mut self, is_changed: impl Fn(&Scope) -> bool) {
        self.scopes.retain(|it| !is_changed(&it.scope));
    }

    /// Reserves a scope at the position `applied`. An earlier reservation of it that is intact stays so.
    pub(super) fn reserve_scope(&mut self, scope: &Scope, applied: LogIndex) {
        let earlier = self.scopes.extract_if(.., |it| it.scope == *scope).next();
        if self.scopes.len() == SCOPES_MAX {
            self.scopes.remove(0);
        }
        let mut scope = scope.clone();
        // The request's buffer must not stay alive.
        scope.prefix = bytes::Bytes::copy_from_slice(&scope.prefix);
        self.scopes.push(Unchanged { scope, since: earlier.map_or(applied, |it| it.since), age: 0 });
    }

    /// Whether no key in the scope has changed at or after `since`. It does not matter who has reserved it.
    pub(super) fn has_scope(&self, scope: &Scope, since: LogIndex) -> bool {
        self.scopes.iter().any(|it| it.scope == *scope && it.since <= since)
    }

    pub(super) fn handle_tick(&mut self) {
        self.scopes.iter_mut().for_each(|it| it.age += 1);
        self.scopes.retain(|it| it.age < SCOPE_TICKS);
    }

    fn note(&mut self, key: &[u8], written: LogIndex) {
        let hash = xxh3_64(key);
        if let Some(watched) = self.watched.get_mut(&hash) {
            watched.bound = watched.bound.max(written + 1);
        }
        let at = self.bucket(hash);
        self.buckets.resize(self.count, Bucket { hash: 0, highest: self.floor, others: self.floor });
        self.buckets[at] =
            self.buckets[at].merge(Bucket { hash, highest: written + 1, others: LogIndex::ZERO });
    }

    /// Keeps the removals of other keys from raising this one's bound. The bound starts where it is, and every later removal
    /// of the key is [noted](Self::note), so it stays valid.
    pub(super) fn reserve_key(&mut self, key: &[u8]) {
        self.limit_watched();
        self.last_serial += 1;
        self.watched.insert(xxh3_64(key), Watched { bound: self.bound(key), serial: self.last_serial });
    }

    fn limit_watched(&mut self) {
        let limit = self.count * WATCHED_PER_BUCKET;
        if self.watched.len() >= limit {
            self.watched.retain(|_, watched| watched.serial + limit / 2 > self.last_serial);
        }
    }

    /// An exclusive upper bound on the log indexes at which removed records of this key were written.
    pub(super) fn bound(&self, key: &[u8]) -> LogIndex {
        let hash = xxh3_64(key);
        if let Some(watched) = self.watched.get(&hash) {
            return watched.bound;
        }
        let bound = |bucket: &Bucket| if bucket.hash == hash { bucket.highest } else { bucket.others };
        self.buckets.get(self.bucket(hash)).map_or(self.floor, bound)
    }

    /// Merges buckets after a split has left the partition with only these slots.
    pub(super) fn shrink_to(&mut self, slots: SlotRange) {
        self.count = bucket_count(slots);
        self.limit_watched();
        let merged = |at| self.buckets.iter().skip(at).step_by(self.count).copied().reduce(Bucket::merge);
        self.buckets = (0..self.count).map_while(merged).collect();
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::Slot;
    use haystack_wire::rng::Rng;

    use super::*;

    const fn slots(count: u16) -> SlotRange {
        SlotRange { first: Slot(0), last: Slot(count - 1) }
    }

    #[test]
    fn a_scope_is_intact_until_one_of_its_keys_changes_or_it_is_forgotten() {
        let scope = |name: usize| {
            let mut scope = Scope::default();
            scope.prefix = format!("{name}:").into();
            scope
        };
        let mut table = Reservations::new(slots(1), LogIndex::ZERO);
        table.reserve_scope(&scope(0), LogIndex(5));
        table.note_write(b"1:a", None);
        table.reserve_scope(&scope(0), LogIndex(7));
        assert!(table.has_scope(&scope(0), LogIndex(5)) && !table.has_scope(&scope(0), LogIndex(4)));
        table.note_write(b"0:a", None);
        table.reserve_scope(&scope(0), LogIndex(9));
        assert!(!table.has_scope(&scope(0), LogIndex(7)), "a new reservation revives no broken one");
        (1..=SCOPES_MAX).for_each(|name| table.reserve_scope(&scope(name), LogIndex(9)));
        assert!(!table.has_scope(&scope(0), LogIndex(9)) && table.has_scope(&scope(1), LogIndex(9)));
        (0..SCOPE_TICKS).for_each(|_| table.handle_tick());
        assert!(table.scopes.is_empty());
    }

    #[test]
    fn one_busy_key_makes_no_other_key_appear_changed() {
        let mut table = Reservations::new(slots(1), LogIndex(5));
        (10..20).for_each(|index| table.note(b"busy", LogIndex(index)));
        assert_eq!(table.bound(b"busy"), LogIndex(20));
        assert!((0..10_000_u32).all(|key| table.bound(&key.to_be_bytes()) == LogIndex(5)));
    }

    #[test]
    fn bounds_cover_every_removal_through_collisions_and_splits() {
        let mut rng = Rng::from_u64(1);
        let mut exact = vec![LogIndex(100); 2000];
        let mut table = Reservations::new(slots(2048), LogIndex(100));
        (0..500_usize).for_each(|key| table.reserve_key(&key.to_be_bytes()));
        for count in [2048, 1024, 1] {
            for _ in 0..2000 {
                let key = rng.below(2000) as usize;
                let written = LogIndex(rng.below(1000));
                table.note(&key.to_be_bytes(), written);
                exact[key] = exact[key].max(written + 1);
            }
            table.shrink_to(slots(count));
            assert!(exact.iter().enumerate().all(|(key, bound)| table.bound(&key.to_be_bytes()) >= *bound));
        }
    }

    #[test]
    fn only_its_own_removal_raises_the_bound_of_a_recently_watched_key() {
        let mut table = Reservations::new(slots(2048), LogIndex(5));
        for key in 0..100_000_u64 {
            table.reserve_key(&key.to_be_bytes());
            table.reserve_key(b"watched");
            table.note(&key.to_be_bytes(), LogIndex(10 + key));
        }
        assert!(table.watched.len() <= 2048 * WATCHED_PER_BUCKET);
        table.shrink_to(slots(1));
        assert!(table.watched.len() <= BUCKETS_MIN * WATCHED_PER_BUCKET);
        assert_eq!(table.bound(b"watched"), LogIndex(5));
        assert!(table.bound(&0_u64.to_be_bytes()) > LogIndex(10));
        table.note(b"watched", LogIndex(7));
        assert_eq!(table.bound(b"watched"), LogIndex(8));
    }
}
