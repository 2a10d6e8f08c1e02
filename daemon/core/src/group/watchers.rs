//! Watch requests that wait at the leader for a change (docs/internals/partitions.md#watches).

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{Encode as _, encode_whole};
use haystack_wire::ids::{LogIndex, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{COMMAND_LIMIT, Outcome, Refusal, VALUE_LIMIT};
use haystack_wire::message::data::{Call, Event, EventKind, Pattern, Response, WATCHERS_MAX};
use haystack_wire::message::query::Watch;

use super::ReplyTo;
use super::context::Context;
use super::replica::Replica;
use super::waiting::{Awaited, Ticket, Waiter, Waiting};
use crate::store::{ByPattern, Coverage, Store};

/// Maximum number of changes that one flush scans or copies for waiting requests. Once the budget is spent, the
/// remaining watchers get an empty response and poll again, which spreads the work over many loop iterations.
const WAKE_BUDGET: usize = 16 * 1024;

/// The changes of a pattern that a request wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Poll {
    pub(super) from: LogIndex,
    /// Whether a change that arrives in steps ends the watch.
    pub(super) is_whole: bool,
}

/// The waiting requests of one pattern.
type Polls = BTreeMap<Ticket, Poll>;

#[derive(Debug, Default)]
pub(super) struct Watchers {
    by_pattern: ByPattern<(Pattern, Polls)>,
    len: usize,
    /// The log index below which no change matches a waiting request.
    seen: LogIndex,
}

impl Watchers {
    /// Removes a request that has timed out, and returns its response.
    pub(super) fn time_out(&mut self, replica: &Replica, ticket: Ticket, pattern: &Pattern) -> Response {
        let (_, polls) = self.by_pattern.get_or_insert_with(pattern, |own| (own, Polls::new()));
        let poll = polls.remove(&ticket).expect("a waiting watch is listed under its pattern");
        if polls.is_empty() {
            self.by_pattern.remove(pattern);
        }
        self.len -= 1;
        changes(replica, pattern, poll, self.seen)
    }

    /// Removes the requests that match a change at or after [`Self::seen`].
    fn take_changed(&mut self, store: &Store) -> Vec<(Pattern, Polls)> {
        let mut taken = Vec::new();
        let mut take = |(pattern, polls): &mut (Pattern, Polls)| {
            if !polls.is_empty() {
                self.len -= polls.len();
                taken.push((pattern.clone(), std::mem::take(polls)));
            }
        };
        for key in store.watches().changed_keys(self.seen) {
            self.by_pattern.matching(&key).for_each(&mut take);
        }
        for feed in store.watches().changed_feeds(self.seen) {
            self.by_pattern.of_feed(feed).into_iter().for_each(&mut take);
        }
        taken.iter().for_each(|(pattern, _)| self.by_pattern.remove(pattern));
        taken
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn slots(&self) -> Vec<(Slot, u64)> {
        self.by_pattern
            .iter()
            .filter_map(|(pattern, (_, polls))| Some((pattern.slot()?, polls.len() as u64)))
            .collect()
    }

    /// Answers a watch request, or queues it until a matching change occurs. The caller has checked the request's
    /// history ID. If the watch needs a subscription first, returns the encoded `Subscribe` call to append to the log.
    pub(super) fn on_watch(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Waiting,
        reply_to: ReplyTo,
        id: u64,
        watch: Watch,
    ) -> Option<Bytes> {
        let Watch { slots, pattern, from, wait_ms, is_whole, .. } = watch;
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
        let response = match changes(cx.replica, &pattern, Poll { from, is_whole }, from) {
            Response::Changes { next, events } if events.is_empty() && next == applied && wait_ms > 0 => {
                // An established watcher gets a retryable refusal, so that new watchers cannot displace it.
                if is_full {
                    cx.reply(reply_to, id, Outcome::Refused(Refusal::Overloaded));
                    return None;
                }
                if self.len == 0 {
                    self.seen = applied;
                }
                let (own, polls) = self.by_pattern.get_or_insert_with(&pattern, |own| (own, Polls::new()));
                let waiter = Waiter { reply_to, id, awaited: Awaited::Change(own.clone()) };
                polls.insert(waiting.insert_poll(cx.now, wait_ms, waiter), Poll { from: applied, is_whole });
                self.len += 1;
                return None;
            }
            response => response,
        };
        cx.reply(reply_to, id, response.into());
        None
    }

    /// Answers the requests that have changes now.
    #[inline]
    pub(super) fn wake(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting) {
        if self.len > 0 && self.seen < cx.replica.broadcast.applied() {
            self.answer_changed(cx, waiting);
            self.seen = cx.replica.broadcast.applied();
        }
    }

    fn answer_changed(&mut self, cx: &mut Context<'_>, waiting: &mut Waiting) {
        let Some(store) = cx.replica.store() else { return };
        let changed = self.take_changed(store);
        let rows = if changed.is_empty() { 0 } else { store.watches().changed_keys(self.seen).count() };
        let mut budget = WAKE_BUDGET;
        for (pattern, polls) in changed {
            // Watchers of one pattern mostly wait at the same position, so build one response per position.
            for same in Vec::from_iter(polls).chunk_by(|a, b| a.1 == b.1) {
                let (_, poll) = same[0];
                let response = (budget > 0).then(|| changes(cx.replica, &pattern, poll, self.seen));
                let events =
                    if let Some(Response::Changes { events, .. }) = &response { events.len() } else { 0 };
                for (ticket, _) in same {
                    let copy = response.as_ref().filter(|_| budget > 0).cloned();
                    let response = copy.unwrap_or(Response::Changes { next: poll.from, events: Vec::new() });
                    waiting.answer(cx, *ticket, response);
                    budget = budget.saturating_sub(events);
                }
                budget = budget.saturating_sub(rows);
            }
        }
    }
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

/// The response to a query for typed changes. The caller has checked its history ID.
pub(super) fn typed_changes(
    replica: &Replica,
    slots: SlotRange,
    pattern: &Pattern,
    poll: Poll,
) -> Result<Response, Refusal> {
    let from = poll.from;
    if matches!(pattern, Pattern::Feed(_)) {
        return Err(Refusal::Malformed);
    }
    let store = replica.store().ok_or(Refusal::NotReady)?;
    check_position(replica, store, slots, Some(from))?;
    let response = changes(replica, pattern, poll, from);
    let Response::Changes { next, events } = response else { return Ok(response) };
    let types: Vec<_> = store.watches().changed_types(pattern, from).take(events.len()).collect();
    if types.iter().all(Option::is_none) {
        return Ok(Response::Changes { next, events });
    }
    Ok(bounded(Response::TypedChanges { next, events, types }))
}

/// The response to a poll. None of its changes is below `start`.
fn changes(replica: &Replica, pattern: &Pattern, Poll { from, is_whole }: Poll, start: LogIndex) -> Response {
    let is_lost = |store: &Store| {
        store.watches().coverage(pattern, from, 0) == Coverage::Lost
            || is_whole && store.watches().may_be_torn(pattern, from)
    };
    match replica.store().filter(|store| !is_lost(store)) {
        Some(store) => {
            let (events, next) = store.watches().changes(pattern, from.max(start));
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
