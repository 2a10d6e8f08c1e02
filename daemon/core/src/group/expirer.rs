//! A leader's choice of the [hash fields](crate::store::Fields) that expire next (docs/internals/partitions.md#time).
//!
//! Two kinds of `ExpireFields` entries remove them, and at most one of each kind is unapplied:
//!
//! - The [`Expirer`] follows the schedule, at the pace at which the node frees expired keys.
//! - A read of a hash with due fields [waits](super::blocked) for an entry that removes them. If they are too many, it waits
//!   only for those that it names, so that a mass expiry delays no client for long.
//!
//! Each entry gives its hashes new versions, which fails the optimistic transactions on them. Those then take latches, and
//! only its holder's first read expires fields under a latch. Writers therefore progress, however often fields expire.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Call, DueFields, EXPIRED_FIELDS_MAX};
use haystack_wire::message::fetch::{Pinning, Selector};
use haystack_wire::message::rows::{Select, Selection};

use super::clock::Clock;
use super::reads::Target;
use super::replica::Replica;
use crate::store::Store;

/// The most fields whose removal a read awaits without having named them.
const AWAITED_FIELDS_MAX: u64 = 16 * EXPIRED_FIELDS_MAX as u64;
/// An entry takes no further hash once its keys have this many bytes, so that its changes fit in one reply to a watcher.
const KEY_BYTES_MAX: usize = 64 << 10;
/// The pause after a step that has found less to do than its budget allows. Fields that expire meanwhile share an entry.
const PAUSE: Duration = Duration::from_millis(10);
/// The extra fields that a step may remove for each deadline that was set since the last, so that it keeps up with writers.
const REMOVED_PER_DEADLINE: u64 = 2;

/// The hashes of one entry.
#[derive(Debug, Default)]
pub(super) struct Batch {
    hashes: BTreeMap<Bytes, DueFields>,
    fields: usize,
    key_bytes: usize,
}

impl Batch {
    /// Adds as much of `due` as fits an entry for `limit` fields. Returns whether there is room for more.
    pub(super) fn add(&mut self, due: &DueFields, limit: usize) -> bool {
        let own = self.hashes.entry(due.key.clone()).or_insert_with(|| {
            self.key_bytes += due.key.len();
            DueFields { key: due.key.clone(), named: Vec::new(), earliest: 0 }
        });
        let named = &due.named[..due.named.len().min(limit - self.fields)];
        own.named.extend_from_slice(named);
        self.fields += named.len();
        let further = due.earliest.saturating_sub(own.earliest).min((limit - self.fields) as u32);
        own.earliest += further;
        self.fields += further as usize;
        self.fields < limit && self.key_bytes < KEY_BYTES_MAX
    }

    /// Appends the entry, and returns the log index after it. `None` if the batch is empty or the log is full.
    pub(super) fn propose(self, now: Instant, clock: &mut Clock, replica: &mut Replica) -> Option<LogIndex> {
        let call = (self.fields > 0).then(|| Call::ExpireFields(self.hashes.into_values().collect()))?;
        clock.propose_call(now, replica, &call).map(|index| index + 1)
    }
}

fn earliest(key: Bytes, backlog: u64) -> DueFields {
    DueFields { key, named: Vec::new(), earliest: backlog.min(EXPIRED_FIELDS_MAX as u64) as u32 }
}

/// How a read relates to the latches on its keys, which decides whether it waits for due fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// No latch is in its way.
    Free,
    /// It has just been granted a latch. The [`Expirer`] skips the key, so in a mass expiry this read takes over one entry.
    Granted,
    /// A key is reserved, perhaps by the reader itself, and must keep its version.
    Taken,
}

/// The fields that must be removed before a read at `time` is served.
#[cold]
pub(super) fn awaited(store: &Store, target: &Target, time: u64, turn: Turn) -> Vec<DueFields> {
    let selectors = if let Target::Fetch(_, selectors) = target { &selectors[..] } else { &[] };
    let mut selected = BTreeMap::<u32, Vec<&Bytes>>::new();
    let mut pinned = Vec::new();
    for selector in selectors {
        match selector {
            Selector::Rows(Selection { key, select: Select::Row { subkey, .. }, .. }) => {
                selected.entry(*key).or_default().push(subkey);
            }
            Selector::Pin(key, Pinning::AsOf(_)) => pinned.push(*key),
            _ => {}
        }
    }
    pinned.sort_unstable();
    let mut room = AWAITED_FIELDS_MAX;
    let mut awaited = Vec::new();
    // The read of a pinned version continues an earlier one, which has waited already.
    for (at, key) in (0..).zip(target.keys()).filter(|(at, _)| pinned.binary_search(at).is_err()) {
        let backlog = store.fields().backlog(key, time);
        if backlog <= room {
            room -= backlog;
            awaited.extend((backlog > 0).then(|| earliest(key.clone(), backlog)));
            continue;
        }
        let subkeys = selected.remove(&at).unwrap_or_default();
        let named = store.fields().due_among(key, subkeys.into_iter(), time).take(EXPIRED_FIELDS_MAX);
        let unnamed = earliest(key.clone(), if turn == Turn::Granted { backlog } else { 0 });
        let due = DueFields { named: named.cloned().collect(), ..unnamed };
        awaited.extend((due.earliest > 0 || !due.named.is_empty()).then_some(due));
    }
    awaited
}

/// Removes the fields that no read asks for.
#[derive(Debug, Default)]
pub(super) struct Expirer {
    /// The log index after its last entry.
    end: LogIndex,
    paused_until: Instant,
    /// [`Store::field_deadlines_set`] at the last step.
    deadlines_set: u64,
}

impl Expirer {
    /// When [`Self::step`] will next have something to do.
    #[inline]
    pub(super) fn deadline(&self, clock: &Clock, replica: &Replica) -> Option<Instant> {
        let time = replica.store()?.fields().next_due()?;
        let is_ready = replica.timed_store().is_some() && replica.broadcast.applied() >= self.end;
        is_ready.then(|| clock.instant_of(time).max(self.paused_until))
    }

    /// Proposes to remove about `budget` fields, and returns how many.
    pub(super) fn step(
        &mut self,
        now: Instant,
        clock: &mut Clock,
        replica: &mut Replica,
        budget: usize,
        is_reserved: impl Fn(&[u8]) -> bool,
    ) -> usize {
        let is_due = self.deadline(clock, replica).is_some_and(|at| at <= now);
        let Some(store) = replica.store().filter(|_| is_due) else { return 0 };
        let time = clock.time(now, replica);
        let set = store.field_deadlines_set().saturating_sub(self.deadlines_set);
        self.deadlines_set = store.field_deadlines_set();
        let limit = (budget as u64 + REMOVED_PER_DEADLINE * set).min(EXPIRED_FIELDS_MAX as u64) as usize;
        let mut batch = Batch::default();
        let hashes = store.fields().due_hashes(time).take(EXPIRED_FIELDS_MAX).filter(|key| !is_reserved(key));
        let backlogs = hashes.map(|key| (store.fields().backlog(&key, time), key));
        let has_room = backlogs
            .filter(|(backlog, _)| *backlog > 0)
            .all(|(backlog, key)| batch.add(&earliest(key, backlog), limit));
        let fields = batch.fields;
        let end = batch.propose(now, clock, replica);
        self.end = end.unwrap_or(self.end);
        if has_room || end.is_none() {
            self.paused_until = now + PAUSE;
        }
        fields
    }
}
