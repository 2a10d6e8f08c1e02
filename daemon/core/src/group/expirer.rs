//! A leader's choice of the [hash fields](crate::store::Fields) that expire next (docs/internals/partitions.md#time).
//!
//! It proposes `ExpireFields` entries on these occasions:
//!
//! - The [`Expirer`] follows the schedule, at the pace at which the node frees expired keys. It skips reserved, locked and
//!   [`watched`] keys. While it is behind, each deadline that is set lets it remove two more fields.
//! - A key is [handed over](Expirer::hand_over) to a latch or a lock. A contended key is free at no other time.
//! - A read [waits](super::blocked) for the removal of the due fields that it [would show](awaited).
//! - A write or a listing meets a hash that has [only due fields](emptied), and must find it absent.
//!
//! Each entry gives its hashes new versions, which fails the optimistic transactions on them. Those then take latches, and no
//! field expires while a latch is held, except for its holder's first read. Writers therefore progress, however often fields
//! expire. Other readers wait for the next handover.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Call, DueFields, EXPIRED_FIELDS_MAX, Wanted};
use haystack_wire::message::fetch::{Fetch, Pinning, Selector};
use haystack_wire::message::rows::{Select, Selection};

use super::clock::Clock;
use super::context::Context;
use super::reads::Target;
use super::replica::Replica;
use crate::store::Store;

const ENTRY_FIELDS: u64 = EXPIRED_FIELDS_MAX as u64;
/// The most fields whose removal a preview awaits. It shows none of a hash that has more.
const PREVIEWED_FIELDS_MAX: u64 = 16 * ENTRY_FIELDS;
/// An entry takes no further hash once its keys have this many bytes, so that its changes fit in one reply to a watcher.
const KEY_BYTES_MAX: usize = 64 << 10;
/// The pause after a pass that has left nothing due. Hashes keep their versions meanwhile, so that transactions can commit.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the schedule leaves a [`watched`] hash alone.
const WATCH_TIME: Duration = Duration::from_secs(1);
/// The most hashes that it does so for at once.
const WATCHED_MAX: usize = 1024;
/// A pause ends early once this many deadlines have been set.
const PAUSED_DEADLINES_MAX: u64 = 16 * ENTRY_FIELDS;
/// A field is overdue this many microseconds after its deadline. The schedule alone would have removed it by then.
const OVERDUE: u64 = 150_000;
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

/// What a read shows of a hash.
#[derive(Default)]
struct Shown<'a> {
    named: Vec<&'a Bytes>,
    /// Whether it shows or counts fields that it does not name.
    surveys: bool,
    /// Whether it shows all fields of a small hash, or the reader is likely to ask for more.
    previews: bool,
    /// Whether it reads a pinned version, which has had no due field.
    is_pinned: bool,
    due_at: Option<u64>,
}

/// The keys of a `WATCH`. Its transaction fails if their versions change, so their due fields are removed before the read, and
/// others not for a while.
fn watched(target: &Target) -> &[Wanted] {
    match target {
        Target::Fetch(fetch) if fetch.reserves => &fetch.keys,
        _ => &[],
    }
}

/// The fields that must be removed before a read at `time` is served.
#[cold]
pub(super) fn awaited(store: &Store, target: &Target, time: u64) -> Vec<DueFields> {
    let mut shown = BTreeMap::<u32, Shown<'_>>::new();
    if let Target::Fetch(Fetch { keys, selections, .. }) = target {
        for (at, selector) in selections.iter().map(|it| (it.key(), it)) {
            let shown = shown.entry(at).or_default();
            match selector {
                Selector::Rows(Selection { select: Select::Row { subkey, .. }, .. }) => {
                    shown.named.push(subkey)
                }
                Selector::Rows(Selection { select: Select::Preview, .. }) => shown.previews = true,
                Selector::Pin(_, Pinning::Keep) => {
                    shown.previews = true;
                    // The reader would go on with another one's pin, which is from before these deadlines.
                    shown.surveys |= keys.get(at as usize).is_some_and(|Wanted { key, .. }| {
                        let item = store.keys().item(key, false, 0);
                        item.is_some_and(|item| store.is_pinned(key, item.version.index))
                    });
                }
                Selector::Rows(_) => shown.surveys = true,
                Selector::Pin(_, Pinning::AsOf(index)) => {
                    shown.is_pinned =
                        keys.get(at as usize).is_some_and(|it| store.is_pinned(&it.key, *index));
                }
                Selector::DueAt(_, time) => shown.due_at = Some(*time),
                Selector::Parts(_) => {}
            }
        }
    }
    let is_watch = !watched(target).is_empty();
    let fields = store.fields();
    let mut awaited = Vec::new();
    for (at, key) in (0..).zip(target.keys()) {
        let Shown { named, surveys, previews, is_pinned, due_at } = shown.remove(&at).unwrap_or_default();
        let time = due_at.map_or(time, |earlier| earlier.min(time));
        let backlog = if is_pinned { 0 } else { fields.backlog(key, time) };
        if backlog == 0 {
            continue;
        }
        // Every read shows whether the key exists, now and once the reader has deleted the fields that it names.
        let live = fields.count_live(key, time).unwrap_or(0);
        if surveys
            || live == 0
            || (previews || is_watch || live <= named.len() as u64) && backlog <= PREVIEWED_FIELDS_MAX
        {
            awaited.push(earliest(key.clone(), backlog));
            continue;
        }
        let named = fields.due_among(key, named.into_iter(), time).take(EXPIRED_FIELDS_MAX);
        let due = DueFields { key: key.clone(), named: named.cloned().collect(), earliest: 0 };
        awaited.extend((!due.named.is_empty()).then_some(due));
    }
    awaited
}

/// Those of these keys that are hashes whose fields are all due. One removal deletes each.
#[cold]
pub(super) fn emptied<'a>(store: &Store, keys: impl Iterator<Item = &'a Bytes>, time: u64) -> Vec<DueFields> {
    let fields = store.fields();
    let keys = keys.filter(|key| fields.backlog(key, time) > 0 && fields.count_live(key, time) == Some(0));
    keys.map(|key| earliest(key.clone(), 1)).collect()
}

/// Proposes to delete the [`emptied`] hashes among these keys.
pub(super) fn delete_emptied<'a>(cx: &mut Context<'_>, keys: impl Iterator<Item = &'a Bytes>, time: u64) {
    let hashes = cx.replica.store().map(|store| emptied(store, keys, time)).unwrap_or_default();
    propose_shares(cx.now, cx.clock, cx.replica, hashes.into_iter().map(|due| (due.key, 1)).collect());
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
    /// Until when each [`watched`] hash is left alone, by the checksum of its key. A collision only delays a removal.
    watched: BTreeMap<u32, Instant>,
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

    /// Notes the hashes that a read has [`watched`]. A backlog that the read does not wait for is left to the schedule.
    pub(super) fn note_watches(&mut self, now: Instant, store: &Store, target: &Target, time: u64) {
        for Wanted { key, .. } in watched(target) {
            if store.fields().count_live(key, time).is_some()
                && store.fields().backlog(key, time) <= PREVIEWED_FIELDS_MAX
            {
                if self.watched.len() >= WATCHED_MAX {
                    self.watched.retain(|_, until| now < *until);
                }
                if self.watched.len() < WATCHED_MAX {
                    self.watched.insert(crc32fast::hash(key), now + WATCH_TIME);
                }
            }
        }
    }

    fn is_watched(&self, now: Instant, key: &[u8]) -> bool {
        self.watched.get(&crc32fast::hash(key)).is_some_and(|until| now < *until)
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
            let is_spared = is_reserved(&key) || self.is_watched(now, &key);
            let backlog = if is_spared { 0 } else { store.fields().backlog(&key, time) };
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

    /// Proposes to remove the due fields of keys that are about to be reserved or locked, if the schedule has fallen
    /// behind on them. The caller must make the writer follow these entries.
    pub(super) fn hand_over(&mut self, cx: &mut Context<'_>, keys: &[Bytes]) {
        let Some(store) = cx.replica.store().filter(|store| store.fields().is_any_scheduled()) else {
            return;
        };
        let time = cx.clock.time(cx.now, cx.replica);
        let is_behind = |(key, backlog): &(&Bytes, u64)| {
            *backlog >= ENTRY_FIELDS
                || *backlog > 0 && store.fields().is_any_due(key, time.saturating_sub(OVERDUE))
        };
        let unwatched = keys.iter().filter(|key| !self.is_watched(cx.now, key));
        let late = unwatched.map(|key| (key, store.fields().backlog(key, time))).filter(is_behind);
        let mut shares = Vec::from_iter(late.map(|(key, backlog)| (key.clone(), backlog)));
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
