//! Tells the evictable part of a partition from the protected one.

use std::sync::Arc;
use std::time::Duration;

use haystack_instrument::mutation::mutated;
use haystack_wire::Instant;
use haystack_wire::message::caches::CacheRules;

use super::Rows;
use crate::caches::{Caches, Load, Recency, Rulebook, Totals, Weight};
use crate::tables::Table;

impl Rows {
    /// Follows these rules from now on. If they are new, the keys must be [counted](Self::count_keys) again.
    #[inline]
    pub fn set_rules(&mut self, rulebook: Option<&Arc<Rulebook>>) {
        if self.caches.as_ref().map(|caches| Arc::as_ptr(&caches.rulebook)) != rulebook.map(Arc::as_ptr) {
            self.replace_rules(rulebook);
        }
    }

    #[cold]
    fn replace_rules(&mut self, rulebook: Option<&Arc<Rulebook>>) {
        let recency = self.caches.take().map(|old| old.recency).unwrap_or_default();
        self.caches = rulebook.map(Caches::new);
        if let Some(caches) = &mut self.caches {
            caches.recency = recency;
        }
        self.count_keys(0);
    }

    /// Whether the sizes of the caches are still estimates.
    pub fn is_counting(&self) -> bool {
        self.caches.as_ref().is_some_and(|caches| !caches.tally.is_complete())
    }

    /// Counts up to `budget` further keys, and returns how many.
    pub fn count_keys(&mut self, budget: usize) -> usize {
        let Some(caches) = self.caches.as_mut().filter(|caches| !caches.tally.is_complete()) else {
            return 0;
        };
        caches.tally.has_candidates = caches.rulebook.stretches(&self.trees).next().is_some();
        caches.tally.count(&self.trees, budget)
    }

    /// The sums over the keys that are counted. `None` without rules.
    fn totals(&self) -> Option<&Totals> {
        Some(&self.caches.as_ref()?.tally.totals)
    }

    /// The memory of each database, if there are rules. Internal keys count as database 0.
    pub fn database_bytes(&self) -> impl Iterator<Item = u64> {
        self.totals().into_iter().flat_map(|it| &it.databases).map(|weight| self.memory_of(*weight))
    }

    /// The number and the memory of each rule's evictable keys.
    pub fn rule_sizes(&self) -> impl Iterator<Item = (u64, u64)> {
        let size = |weight: &Weight| (weight.keys.max(0) as u64, self.memory_of(*weight));
        self.totals().into_iter().flat_map(|it| &it.rules).map(size)
    }

    /// The bytes that evictions can free. Keys that are not counted yet are included if any key is evictable, so that
    /// writes wait for evictions instead of being refused.
    pub fn evictable_bytes(&self) -> u64 {
        let Some(Caches { tally, .. }) = self.caches.as_deref() else { return 0 };
        let Totals { all, evictable, .. } = tally.totals;
        if tally.is_complete() || !tally.has_candidates {
            return self.memory_of(evictable);
        }
        let whole = self.memory_of_keys()
            + self.memory_of_tables([Table::Rows, Table::Schedule, Table::FieldSchedule]);
        self.memory_of(evictable) + whole.saturating_sub(self.memory_of(all))
    }

    /// The number of evictable keys, or of all keys while they are being counted.
    pub fn evictable_keys(&self) -> u64 {
        let totals = self.totals().filter(|_| !self.is_counting());
        totals.map_or(self.records().len(), |it| it.evictable.keys.max(0) as u64)
    }

    /// The evictable part of the records and collections, once they are counted.
    pub(crate) fn evictable_record_bytes(&self) -> u64 {
        let totals = self.totals().filter(|_| !mutated!(self.limits, CachesSplit));
        totals.map_or(0, |it| self.memory_of(Weight { schedule: Load::default(), ..it.evictable }))
    }

    /// The bytes of the rows of deleted collections. They are known only once the keys are counted.
    pub(crate) fn garbage_bytes(&self) -> u64 {
        let totals = self.totals().filter(|_| !self.is_counting());
        let all = Weight::of_rows(self.table(Table::Rows).size());
        totals.map_or(0, |it| self.memory_of(all + -Weight { rows: it.all.rows, ..Weight::default() }))
    }

    /// The rules, if there are any.
    pub(crate) fn rules(&self) -> Option<&CacheRules> {
        Some(self.caches.as_ref()?.rulebook.rules())
    }

    /// Whether a key may be evicted, unless it is a named lock.
    pub(crate) fn is_evictable(&self, key: &[u8]) -> bool {
        self.rules().is_some_and(|rules| rules.covers(key, || self.row(Table::Deadlines, key).is_some()))
    }

    /// Dates the entries and the reads since the last call, and returns what is known of the keys' use. `None` without rules.
    pub fn advance_recency(&mut self, now: Instant, is_leader: bool) -> Option<&mut Recency> {
        let keys = self.evictable_keys();
        let recency = &mut self.caches.as_mut()?.recency;
        recency.advance(now, self.applied, keys, is_leader);
        Some(recency)
    }

    /// Whether [`Self::note_read`] has any effect.
    #[inline]
    pub fn tracks_reads(&self) -> bool {
        self.caches.as_ref().is_some_and(|caches| caches.recency.notes_reads())
    }

    /// Notes that a client has used a key that exists.
    pub fn note_read(&mut self, key: &[u8]) {
        if let Some(Caches { rulebook, recency, .. }) = self.caches.as_deref_mut()
            && recency.notes_reads()
            && rulebook.rules().position(key).is_some()
            && !mutated!(self.limits, ReadsUnnoted)
        {
            recency.note(key);
            self.stats.cache_uses += 1;
        }
    }

    /// For how long a key had been unused at the last [`Self::advance_recency`], or zero if it is absent. `None` if its
    /// reads are not noted.
    pub fn idle_time(&self, key: &[u8]) -> Option<Duration> {
        let Caches { rulebook, recency, .. } = self.caches.as_deref()?;
        rulebook.rules().position(key)?;
        Some(self.records().get(key).map_or(Duration::ZERO, |it| recency.idle_time(key, it.version.index)))
    }

    /// The memory of the table of reads, which the memory limit does not count.
    pub fn recency_bytes(&self) -> u64 {
        self.caches.as_ref().map_or(0, |caches| caches.recency.bytes())
    }

    /// Checks the totals against a new count. Reads all keys, so only tests call it.
    pub fn has_exact_totals(&self) -> bool {
        self.caches.as_ref().filter(|caches| caches.tally.is_complete()).is_none_or(|caches| {
            let mut fresh = Caches::new(&caches.rulebook);
            fresh.tally.count(&self.trees, usize::MAX);
            fresh.tally.totals == caches.tally.totals
        })
    }
}
