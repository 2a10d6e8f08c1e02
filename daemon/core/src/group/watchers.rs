//! Watch requests that wait at the leader for a change (docs/internals/partitions.md#watches).

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::{Encode as _, encode_whole};
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{COMMAND_LIMIT, Outcome, Refusal, VALUE_LIMIT};
use haystack_wire::message::data::{
    Call, Event, EventKind, Pattern, Response, WATCH_WAIT_MAX_MS, WATCHERS_MAX,
};

use super::context::Context;
use super::replica::Replica;
use super::{ReplyTo, Sink};
use crate::store::{ByPattern, Coverage, Store};

/// A watch request may time out this much early, which limits how often all waiting requests are scanned.
const SWEEP_PERIOD: Duration = Duration::from_millis(250);
/// Maximum number of changes that one flush scans or copies for waiting requests. Once the budget is spent, the
/// remaining watchers get an empty response and poll again, which spreads the work over many loop iterations.
const WAKE_BUDGET: usize = 16 * 1024;

/// A waiting watch request for the changes from log index `from` onwards.
#[derive(Clone, Copy, Debug)]
pub(super) struct Poll {
    pub(super) reply_to: ReplyTo,
    pub(super) id: u64,
    from: LogIndex,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Watchers {
    /// The waiting requests by pattern. A pattern whose requests were answered stays until the next sweep.
    waiting: ByPattern<(Pattern, Vec<Poll>)>,
    len: usize,
    /// The log index below which no change matches a waiting request.
    seen: LogIndex,
    next_sweep: Option<Instant>,
}

impl Watchers {
    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_sweep
    }

    fn push(&mut self, pattern: &Pattern, poll: Poll) {
        self.waiting.get_or_insert_with(pattern, |own| (own, Vec::new())).1.push(poll);
        self.len += 1;
        self.next_sweep = Some(self.next_sweep.map_or(poll.until, |at| at.min(poll.until)));
    }

    /// Removes and returns the requests that time out at or before `limit`.
    pub(super) fn take_until(&mut self, limit: Instant) -> Vec<(Pattern, Vec<Poll>)> {
        let mut taken = Vec::new();
        let mut next = None;
        self.waiting.retain(|pattern, (_, polls)| {
            let ended: Vec<Poll> = polls.extract_if(.., |poll| poll.until <= limit).collect();
            if !ended.is_empty() {
                self.len -= ended.len();
                taken.push((pattern, ended));
            }
            next = polls.iter().map(|poll| poll.until).chain(next).min();
            !polls.is_empty()
        });
        self.next_sweep = next;
        taken
    }

    /// Removes the requests that match a change at or after [`Self::seen`].
    fn take_changed(&mut self, store: &Store) -> Vec<(Pattern, Vec<Poll>)> {
        let mut taken = Vec::new();
        let mut take = |(pattern, polls): &mut (Pattern, Vec<Poll>)| {
            if !polls.is_empty() {
                self.len -= polls.len();
                taken.push((pattern.clone(), std::mem::take(polls)));
            }
        };
        for key in store.watches().changed_keys(self.seen) {
            self.waiting.matching(&key).for_each(&mut take);
        }
        for feed in store.watches().changed_feeds(self.seen) {
            self.waiting.of_feed(feed).into_iter().for_each(&mut take);
        }
        taken
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn slots(&self) -> Vec<(Slot, u64)> {
        self.waiting
            .iter()
            .filter_map(|(pattern, (_, polls))| Some((pattern.slot()?, polls.len() as u64)))
            .collect()
    }

    /// Answers a watch request, or queues it until a matching change occurs. The caller has checked the request's
    /// history ID. If the watch needs a subscription first, returns the encoded `Subscribe` call to append to the log.
    pub(super) fn on_watch(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        watch: Watch,
    ) -> Option<Bytes> {
        let Watch { slots, pattern, from, wait_ms } = watch;
        let applied = cx.replica.broadcast.applied();
        let store = cx.replica.store()?;
        if let Err(refusal) = check_position(cx.replica, store, slots, from) {
            cx.refuse(reply_to, id, refusal);
            return None;
        }
        let is_full = self.len >= WATCHERS_MAX;
        if is_full && from.is_none() {
            cx.reply(reply_to, id, Response::TooManyWatchers.into());
            return None;
        }
        let Some(from) = from.filter(|from| {
            store.watches().coverage(&pattern, *from, cx.clock.time(cx.now, cx.replica)) != Coverage::Ending
        }) else {
            return Some(encode_whole(&Call::Subscribe { slots, pattern, from }));
        };
        let response = match changes(cx.replica, &pattern, from, from) {
            Response::Changes { next, events } if events.is_empty() && next == applied && wait_ms > 0 => {
                // An established watcher gets a retryable refusal, so that new watchers cannot displace it.
                if is_full {
                    cx.reply(reply_to, id, Outcome::Refused(Refusal::Overloaded));
                    return None;
                }
                if self.len == 0 {
                    self.seen = applied;
                }
                let until = cx.now + Duration::from_millis(wait_ms.min(WATCH_WAIT_MAX_MS).into());
                self.push(&pattern, Poll { reply_to, id, from: applied, until });
                return None;
            }
            response => response,
        };
        cx.reply(reply_to, id, response.into());
        None
    }

    /// Answers the requests that have changes now, and those that have waited long enough.
    pub(super) fn wake_watchers(&mut self, cx: &mut Context<'_>) {
        let (Some(sweep), Some(store)) = (self.next_sweep, cx.replica.machine.store()) else { return };
        let seen = self.seen;
        let applied = cx.replica.broadcast.applied();
        if seen < applied && self.len > 0 {
            let changed = self.take_changed(store);
            answer_polls(cx.replica, changed, seen, cx.sink);
        }
        self.seen = applied;
        if sweep <= cx.now {
            let ended = self.take_until(cx.now + SWEEP_PERIOD);
            answer_polls(cx.replica, ended, applied, cx.sink);
        }
    }
}

/// A watch request.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) slots: SlotRange,
    pub(super) pattern: Pattern,
    pub(super) from: Option<LogIndex>,
    pub(super) wait_ms: u32,
}

/// Checks that the replica can serve a watcher of these slots at this position.
fn check_position(
    replica: &Replica,
    store: &Store,
    slots: SlotRange,
    from: Option<LogIndex>,
) -> Result<(), Refusal> {
    store.rows().has_slots(slots).map_err(|refusal| replica.with_epoch(refusal))?;
    // This replica may lack changes that the watcher has already seen at another leader.
    let is_behind = from.is_some_and(|from| from > replica.broadcast.applied());
    if is_behind || replica.is_over() || !replica.is_settled() { Err(Refusal::NotReady) } else { Ok(()) }
}

/// The response to a `ChangesTyped` query. The caller has checked its history ID.
pub(super) fn typed_changes(
    replica: &Replica,
    slots: SlotRange,
    pattern: &Pattern,
    from: LogIndex,
) -> Result<Response, Refusal> {
    if matches!(pattern, Pattern::Feed(_)) {
        return Err(Refusal::Malformed);
    }
    let store = replica.store().ok_or(Refusal::NotReady)?;
    check_position(replica, store, slots, Some(from))?;
    let response = changes(replica, pattern, from, from);
    let Response::Changes { next, events } = response else { return Ok(response) };
    let types: Vec<_> = store.watches().changed_types(pattern, from).take(events.len()).collect();
    if types.iter().all(Option::is_none) {
        return Ok(Response::Changes { next, events });
    }
    Ok(bounded(Response::TypedChanges { next, events, types }))
}

/// The response to a watcher at position `from`. The scan begins at `start`, since no earlier change matches.
fn changes(replica: &Replica, pattern: &Pattern, from: LogIndex, start: LogIndex) -> Response {
    match replica.store().filter(|store| store.watches().coverage(pattern, from, 0) != Coverage::Lost) {
        Some(store) => {
            let (events, next) = store.watches().changes(pattern, start);
            bounded(Response::Changes { next: next.unwrap_or(replica.broadcast.applied()), events })
        }
        None => Response::HistoryLost,
    }
}

/// A transaction that replaces megabytes of expired keys records two changes per key, which can exceed the message
/// limit. A long value is no such loss, since the watcher can download it.
fn bounded(response: Response) -> Response {
    let (Response::Changes { events, .. } | Response::TypedChanges { events, .. }) = &response else {
        return response;
    };
    let is_long = |event: &Event| matches!(&event.kind, EventKind::Put(value) if value.len() > VALUE_LIMIT);
    if response.encoded_len() > COMMAND_LIMIT && !events.iter().any(is_long) {
        Response::HistoryLost
    } else {
        response
    }
}

fn answer_polls(replica: &Replica, polls: Vec<(Pattern, Vec<Poll>)>, seen: LogIndex, sink: &mut Sink) {
    if polls.is_empty() {
        return;
    }
    let rows = replica.store().map_or(0, |store| store.watches().changed_keys(seen).count());
    let mut budget = WAKE_BUDGET;
    for (pattern, polls) in polls {
        // Watchers of one pattern mostly wait at the same position, so build one response per position.
        for same in polls.chunk_by(|a, b| a.from == b.from) {
            let from = same[0].from;
            let response = (budget > 0).then(|| changes(replica, &pattern, from, from.max(seen)));
            let events =
                if let Some(Response::Changes { events, .. }) = &response { events.len() } else { 0 };
            for poll in same {
                let copy = response.as_ref().filter(|_| budget > 0).cloned();
                let response = copy.unwrap_or(Response::Changes { next: from, events: Vec::new() });
                replica.reply(poll.reply_to, poll.id, response.into(), sink);
                budget = budget.saturating_sub(events);
            }
            budget = budget.saturating_sub(rows);
        }
    }
}
