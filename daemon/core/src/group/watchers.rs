//! Watch requests that wait at the leader for a change (docs/internals/operations.md#watches).

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::codec::{Encode as _, encode_whole};
use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{COMMAND_LIMIT, Outcome, Refusal};
use haystack_wire::message::data::{Call, Pattern, Response, WATCH_WAIT_MAX_MS, WATCHERS_MAX};

use super::{Group, ReplyTo, Sink};
use crate::store::{ByPattern, Coverage, Store};

/// Requests time out up to this much early, which limits how often all of them are scanned.
const SWEEP_PERIOD: Duration = Duration::from_millis(250);
/// Most changes that one flush looks at or copies for waiting requests. The other watchers are told to ask again, which spreads
/// their cost over many loop iterations.
const WAKE_BUDGET: usize = 16 * 1024;

/// A request for the changes from a position on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Poll {
    pub(super) reply_to: ReplyTo,
    pub(super) id: u64,
    from: LogIndex,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Watchers {
    /// A pattern whose requests were answered stays until the next sweep.
    waiting: ByPattern<(Pattern, Vec<Poll>)>,
    len: usize,
    /// No waiting request has a matching change below this.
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

    /// Removes the requests that end by `limit`.
    pub(super) fn take_until(&mut self, limit: Instant) -> Vec<(Pattern, Vec<Poll>)> {
        let (mut taken, mut next) = (Vec::new(), None);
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

    /// Removes the requests that a change from [`Self::seen`] on matches.
    fn take_changed(&mut self, store: &Store) -> Vec<(Pattern, Vec<Poll>)> {
        let mut taken = Vec::new();
        for key in store.changed_keys(self.seen) {
            for (pattern, polls) in self.waiting.matching(key).filter(|(_, polls)| !polls.is_empty()) {
                self.len -= polls.len();
                taken.push((pattern.clone(), std::mem::take(polls)));
            }
        }
        taken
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

impl Group {
    /// How many watch requests wait here.
    pub const fn watchers(&self) -> usize {
        self.watchers.len
    }

    /// Answers a watch request of this history, or lets it wait.
    pub(super) fn on_watch(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        id: u64,
        watch: Watch,
        sink: &mut Sink,
    ) {
        let (Watch { slots, pattern, from, wait_ms }, applied) = (watch, self.broadcast.applied());
        let Some(store) = self.store() else { return };
        if let Err(refusal) = store.has_slots(slots) {
            self.refuse(reply_to, id, self.with_epoch(refusal), sink);
            return;
        }
        // This replica may lack changes that the watcher has already seen at another leader.
        if from.is_some_and(|from| from > applied) || self.is_over() || !self.is_settled() {
            self.refuse(reply_to, id, Refusal::NotReady, sink);
            return;
        }
        let is_full = self.watchers.len >= WATCHERS_MAX;
        if is_full && from.is_none() {
            return self.reply(reply_to, id, Response::TooManyWatchers.into(), sink);
        }
        let Some(from) =
            from.filter(|from| store.coverage(&pattern, *from, self.time(now)) != Coverage::Ending)
        else {
            let call = encode_whole(&Call::Subscribe { slots, pattern, from });
            self.on_command(now, reply_to, id, &call, || false, sink);
            return;
        };
        let response = match self.changes(&pattern, from, from) {
            Response::Changes { next, events } if events.is_empty() && next == applied && wait_ms > 0 => {
                // An established watcher gets a retryable refusal, so that new watchers cannot displace it.
                if is_full {
                    return self.reply(reply_to, id, Outcome::Refused(Refusal::Overloaded), sink);
                }
                if self.watchers.len == 0 {
                    self.watchers.seen = applied;
                }
                let until = now + Duration::from_millis(wait_ms.min(WATCH_WAIT_MAX_MS).into());
                return self.watchers.push(&pattern, Poll { reply_to, id, from: applied, until });
            }
            response => response,
        };
        self.reply(reply_to, id, response.into(), sink);
    }

    /// The answer to a watcher at `from`, which is known to have no recorded change below `start`.
    fn changes(&self, pattern: &Pattern, from: LogIndex, start: LogIndex) -> Response {
        match self.store().filter(|store| store.coverage(pattern, from, 0) != Coverage::Lost) {
            Some(store) => {
                let (events, next) = store.changes(pattern, start);
                let response = Response::Changes { next: next.unwrap_or(self.broadcast.applied()), events };
                // A transaction that replaces megabytes of expired keys changes each twice, and no message holds that.
                if response.encoded_len() > COMMAND_LIMIT { Response::HistoryLost } else { response }
            }
            None => Response::HistoryLost,
        }
    }

    /// Answers the requests that have changes now, and those that have waited long enough.
    pub(super) fn wake_watchers(&mut self, now: Instant, sink: &mut Sink) {
        let (Some(sweep), Some(store)) = (self.watchers.next_sweep, self.machine.store()) else { return };
        let (seen, applied) = (self.watchers.seen, self.broadcast.applied());
        if seen < applied && self.watchers.len > 0 {
            let changed = self.watchers.take_changed(store);
            self.answer_polls(changed, seen, sink);
        }
        self.watchers.seen = applied;
        if sweep <= now {
            let ended = self.watchers.take_until(now + SWEEP_PERIOD);
            self.answer_polls(ended, applied, sink);
        }
    }

    fn answer_polls(&self, polls: Vec<(Pattern, Vec<Poll>)>, seen: LogIndex, sink: &mut Sink) {
        if polls.is_empty() {
            return;
        }
        let rows = self.store().map_or(0, |store| store.changed_keys(seen).count());
        let mut budget = WAKE_BUDGET;
        for (pattern, polls) in polls {
            // Watchers of one pattern mostly wait at one position.
            for same in polls.chunk_by(|a, b| a.from == b.from) {
                let from = same[0].from;
                let response = (budget > 0).then(|| self.changes(&pattern, from, from.max(seen)));
                let events =
                    if let Some(Response::Changes { events, .. }) = &response { events.len() } else { 0 };
                for poll in same {
                    let copy = response.as_ref().filter(|_| budget > 0).cloned();
                    let response = copy.unwrap_or(Response::Changes { next: from, events: Vec::new() });
                    self.reply(poll.reply_to, poll.id, response.into(), sink);
                    budget = budget.saturating_sub(events);
                }
                budget = budget.saturating_sub(rows);
            }
        }
    }
}
