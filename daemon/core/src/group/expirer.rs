//! A leader's choice of the [hash fields](crate::store::Fields) that expire next (docs/internals/partitions.md#time).
//!
//! It proposes `ExpireFields` entries on three occasions:
//!
//! - The [`Expirer`] follows the schedule, at the pace at which the node frees expired keys. It skips reserved and locked keys.
//! - A key is [handed over](Expirer::hand_over) to a latch or a lock. A contended key is free at no other time.
//! - A read of a hash with due fields [waits](super::blocked) for their removal. If it needs only some, or they are too many, it
//!   waits only for those that it names.
//!
//! Each entry gives its hashes new versions, which fails the optimistic transactions on them. Those then take latches, and no
//! field expires after a latch's first read. Writers therefore progress, however often fields expire.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Call, DueFields, EXPIRED_FIELDS_MAX};
use haystack_wire::message::fetch::{Pinning, Selector};
use haystack_wire::message::rows::{Select, Selection};

use super::clock::Clock;
use super::context::Context;
use super::reads::Target;
use super::replica::Replica;
use crate::store::Store;

const ENTRY_FIELDS: u64 = EXPIRED_FIELDS_MAX as u64;
/// The most fields whose removal a read awaits without having named them.
const AWAITED_FIELDS_MAX: u64 = 16 * ENTRY_FIELDS;
/// An entry takes no further hash once its keys have this many bytes, so that its changes fit in one reply to a watcher.
const KEY_BYTES_MAX: usize = 64 << 10;
/// The pause after a pass that has left nothing due. Hashes keep their versions meanwhile, so that `WATCH` can succeed.
const PAUSE: Duration = Duration::from_millis(100);
/// A pause ends early once this many deadlines have been set.
const PAUSED_DEADLINES_MAX: u64 = 16 * ENTRY_FIELDS;
/// A field is overdue this many microseconds after its deadline. The schedule alone would have removed it by then.
pub(super) const OVERDUE: u64 = 150_000;
/// The extra fields that may be removed for each deadline that is set, so that removal keeps up with writers.
const REMOVED_PER_DEADLINE: u64 = 2;
/// The most such fields at once. It matches the most deadlines that admission lets writers set in one round.
const CREDIT_MAX: u64 = 32 * ENTRY_FIELDS;
/// The most hashes that one look at the schedule takes.
const QUEUED_MAX: usize = 1024;
/// The least share of a step that a hash is offered, since each visit gives it a new version.
const SHARE_MIN: u64 = 64;

/// The hashes of one entry.
#[derive(Debug, Default)]
pub(super) struct Batch {
    hashes: BTreeMap<Bytes, DueFields>,
    fields: usize,
    key_bytes: usize,
}

impl Batch {
    /// Adds as much of `due` as fits the entry. Returns whether there is room for more.
    pub(super) fn add(&mut self, due: &DueFields) -> bool {
        let own = self.hashes.entry(due.key.clone()).or_insert_with(|| {
            self.key_bytes += due.key.len();
            DueFields { key: due.key.clone(), named: Vec::new(), earliest: 0 }
        });
        let named = &due.named[..due.named.len().min(EXPIRED_FIELDS_MAX - self.fields)];
        own.named.extend_from_slice(named);
        self.fields += named.len();
        let further =
            due.earliest.saturating_sub(own.earliest).min((EXPIRED_FIELDS_MAX - self.fields) as u32);
        own.earliest += further;
        self.fields += further as usize;
        self.fields < EXPIRED_FIELDS_MAX && self.key_bytes < KEY_BYTES_MAX
    }

    /// Appends the entry, and returns the log index after it. `None` if the batch is empty or the log is full.
    pub(super) fn propose(self, now: Instant, clock: &mut Clock, replica: &mut Replica) -> Option<LogIndex> {
        let call = (self.fields > 0).then(|| Call::ExpireFields(self.hashes.into_values().collect()))?;
        clock.propose_call(now, replica, &call).map(|index| index + 1)
    }
}

fn earliest(key: Bytes, backlog: u64) -> DueFields {
    DueFields { key, named: Vec::new(), earliest: backlog.min(ENTRY_FIELDS) as u32 }
}

/// Appends as many entries as it takes to remove so many fields of each hash, and returns the log index after the last.
fn propose_shares(
    now: Instant,
    clock: &mut Clock,
    replica: &mut Replica,
    shares: Vec<(Bytes, u64)>,
) -> Option<LogIndex> {
    let mut batch = Batch::default();
    let mut end = None;
    for (key, mut share) in shares {
        while share > 0 {
            let part = share.min(ENTRY_FIELDS - batch.fields as u64);
            share -= part;
            if !batch.add(&earliest(key.clone(), part)) {
                end = std::mem::take(&mut batch).propose(now, clock, replica).or(end);
            }
        }
    }
    batch.propose(now, clock, replica).or(end)
}

/// How a read relates to the latches on its keys, which decides whether it waits for due fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// No latch is in its way, or it has just been granted its own.
    Free,
    /// A key is reserved, perhaps by the reader itself, and must keep its version.
    Taken,
}

/// The fields that must be removed before a read at `time` is served.
#[cold]
pub(super) fn awaited(store: &Store, target: &Target, time: u64) -> Vec<DueFields> {
    let selectors = if let Target::Fetch(_, selectors) = target { &selectors[..] } else { &[] };
    let mut selected = BTreeMap::<u32, Vec<&Bytes>>::new();
    let mut surveyed = BTreeSet::new();
    let mut pinned = BTreeSet::new();
    for selector in selectors {
        match selector {
            Selector::Rows(Selection { key, select: Select::Row { subkey, .. }, .. }) => {
                selected.entry(*key).or_default().push(subkey);
            }
            Selector::Rows(Selection { key, .. }) => _ = surveyed.insert(*key),
            Selector::Pin(key, Pinning::AsOf(_)) => _ = pinned.insert(*key),
            _ => {}
        }
    }
    let fields = store.fields();
    let mut room = AWAITED_FIELDS_MAX;
    let mut awaited = Vec::new();
    // The read of a pinned version continues an earlier one, which has waited already.
    for (at, key) in (0..).zip(target.keys()).filter(|(at, _)| !pinned.contains(at)) {
        let backlog = fields.backlog(key, time);
        if backlog == 0 {
            continue;
        }
        let subkeys = selected.remove(&at).unwrap_or_default();
        // Every read shows whether the key exists.
        let needs_all = subkeys.is_empty()
            || surveyed.contains(&at)
            || fields.is_any_due(key, time.saturating_sub(OVERDUE))
            || fields.are_all_due(key, time);
        if needs_all && backlog <= room {
            room -= backlog;
            awaited.push(earliest(key.clone(), backlog));
            continue;
        }
        let named = fields.due_among(key, subkeys.into_iter(), time).take(EXPIRED_FIELDS_MAX);
        let due = DueFields { key: key.clone(), named: named.cloned().collect(), earliest: 0 };
        awaited.extend((!due.named.is_empty()).then_some(due));
    }
    awaited
}

/// Removes the fields that no read asks for. It makes *passes* over the due hashes, each of which takes one or more steps.
#[derive(Debug, Default)]
pub(super) struct Expirer {
    /// The log index after the entries of the last step.
    end: LogIndex,
    paused_until: Instant,
    /// The hashes that this pass visits next, from the back.
    queue: Vec<Bytes>,
    /// Where this pass continues in the schedule once the queue is empty. `None` if it ends there.
    cursor: Option<(u64, Bytes)>,
    /// Whether this pass has left due fields in a hash that it could change.
    has_rest: bool,
    /// Whether due fields have been left since the last pause.
    is_behind: bool,
    /// The fields that may be removed beyond the usual pace.
    credit: u64,
    /// [`Store::field_deadlines_set`] as far as it is credited.
    deadlines_set: u64,
}

impl Expirer {
    /// When [`Self::step`] will next have something to do.
    #[inline]
    pub(super) fn deadline(&self, clock: &Clock, replica: &Replica) -> Option<Instant> {
        let store = replica.store()?;
        let due = clock.instant_of(store.fields().next_due()?);
        let is_ready = replica.timed_store().is_some() && replica.broadcast.applied() >= self.end;
        let may_pause = store.field_deadlines_set().saturating_sub(self.deadlines_set) < PAUSED_DEADLINES_MAX;
        is_ready.then(|| if may_pause { due.max(self.paused_until) } else { due })
    }

    /// Credits the deadlines that were set since the last call. Those from before a backlog count little, or a mass expiry
    /// would begin with a burst that delays clients.
    fn earn(&mut self, store: &Store) {
        let set = store.field_deadlines_set().saturating_sub(self.deadlines_set);
        self.deadlines_set = store.field_deadlines_set();
        let limit = if self.is_behind { CREDIT_MAX } else { ENTRY_FIELDS };
        self.credit = (self.credit + REMOVED_PER_DEADLINE * set).min(limit);
    }

    /// Queues the next hashes of the schedule. Short backlogs come first, so that long ones get the room that they leave.
    fn refill(&mut self, store: &Store, time: u64) {
        let from = self.cursor.take().unwrap_or_default();
        let mut hashes = store.fields().due_hashes(&from, time);
        self.queue = hashes.by_ref().take(QUEUED_MAX).map(|(_, key)| key).collect();
        self.cursor = hashes.next();
        self.queue.sort_by_cached_key(|key| Reverse(store.fields().backlog(key, time)));
    }

    /// Proposes to remove up to `budget` fields and those of the credit, and returns how many.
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
        self.earn(store);
        if self.queue.is_empty() {
            self.refill(store, time);
        }
        let limit = budget as u64 + self.credit;
        let mut room = limit;
        let mut shares = Vec::new();
        while room > 0
            && let Some(key) = self.queue.pop()
        {
            let backlog = if is_reserved(&key) { 0 } else { store.fields().backlog(&key, time) };
            let share = (room / (self.queue.len() as u64 + 1)).max(SHARE_MIN).min(room).min(backlog);
            // An entry removes fewer fields than it is asked to if they are long, which only their lateness reveals.
            self.has_rest |=
                share < backlog || share > 0 && store.fields().is_any_due(&key, time.saturating_sub(OVERDUE));
            room -= share;
            shares.push((key, share));
        }
        self.credit = self.credit.min(room);
        self.end = propose_shares(now, clock, replica, shares).unwrap_or(self.end);
        let is_pass_over = self.queue.is_empty() && self.cursor.is_none();
        self.is_behind = !is_pass_over || std::mem::take(&mut self.has_rest);
        self.paused_until = if self.is_behind { now } else { now + PAUSE };
        (limit - room) as usize
    }

    /// Proposes to remove the due fields of keys that are about to be reserved or locked, if one is `lateness` microseconds
    /// late. The caller must make the writer follow these entries.
    pub(super) fn hand_over(&mut self, cx: &mut Context<'_>, keys: &[Bytes], lateness: u64) {
        let Some(store) = cx.replica.store().filter(|store| store.fields().is_any_scheduled()) else {
            return;
        };
        let time = cx.clock.time(cx.now, cx.replica);
        let late = keys.iter().filter(|key| store.fields().is_any_due(key, time.saturating_sub(lateness)));
        let mut shares = Vec::from_iter(late.map(|key| (key.clone(), store.fields().backlog(key, time))));
        if shares.is_empty() {
            return;
        }
        self.earn(store);
        let mut room = ENTRY_FIELDS + self.credit;
        for (_, share) in &mut shares {
            self.is_behind |= *share > room;
            *share = room.min(*share);
            room -= *share;
        }
        self.credit = self.credit.min(room);
        propose_shares(cx.now, cx.clock, cx.replica, shares);
    }
}
