//! The wiring of requests that consist of several operations: transactions, large commits and oversized writes.

use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::Version;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Call, Decision, Transaction, Update, Verdict};
use haystack_wire::message::download::LONG_VALUE;
use haystack_wire::message::query::Query;

use super::Client;
use crate::completion::{Completion, OpId};
use crate::coordinator::{Fit, Locks};
use crate::data::{Answer, Invalid};
use crate::error::{Error, Usage, Wait};
use crate::finish::{self, Batch};
use crate::key::Key;
use crate::large::{LargeStep, Progress, RENEWAL_PERIOD};
use crate::ops::{Bound, Op};
use crate::oversized::check_large;
use crate::participants::Participants;
use crate::prepare;
use crate::refusals::end_refused;
use crate::retry::expire;
use crate::step::Step;
use crate::transactions::{Restart, decide};
use crate::work::Work;

impl Client {
    /// Checks an operation against the slots `owned` by its target partition, and returns whether to send it. If the
    /// partition lacks some of the required slots, a query fails and a transaction may be fenced or restarted.
    pub(super) fn fit(&mut self, now: Instant, key: Key, owned: SlotRange) -> bool {
        let Some(op) = self.ops.get_mut(key) else { return false };
        let may_be_appended = op.may_be_appended();
        let SlotRange { first, last } = op.work.slots();
        let fits = owned.first <= first;
        let step = match &mut op.work {
            Work::Commit(coordinator) => match coordinator.fit(fits, may_be_appended) {
                Fit::Send => return true,
                Fit::Fence => {
                    op.is_fencing = true;
                    return true;
                }
                Fit::Restart => Step::TryAgain,
            },
            Work::Large(_) => return self.advance_large(now, key),
            _ if fits => return true,
            _ => Step::Fail(Usage::NoPartition { first, last }.into()),
        };
        self.follow(now, key, step);
        false
    }

    /// Completes a commit, or a call that the client has sent by itself.
    pub(super) fn complete_step(&mut self, now: Instant, key: Key, mut outcome: Result<Answer, Error>) {
        let Some(mut op) = self.take(key) else { return };
        match &mut op.work {
            Work::Commit(_) => self.end_transaction(now, key, op, outcome),
            Work::Part(part) if matches!(part.call, Call::Prepare { .. }) => {
                let map = self.servers.map.as_ref();
                if let Some((parent, releases, step)) =
                    prepare::end(now, (key, &op), outcome, &mut self.ops, map)
                {
                    self.send_releases(now, releases);
                    self.follow(now, parent, step);
                }
            }
            Work::Part(_) => {
                let Some((again, parent, applied)) =
                    self.finishes.end(op, &outcome, self.servers.map.as_ref())
                else {
                    return;
                };
                // Count the calls that replace this one first, so that the try does not complete before them.
                self.send_finishes(now, again);
                if let Some(parent) = parent {
                    let step = finish::on_ended(parent, applied, &mut self.ops);
                    self.follow(now, parent, step);
                }
            }
            // The outcome is still unknown, so the servers must recover the locks.
            Work::Fence(ticket, _) => self.finishes.end_fence(ticket),
            Work::Release(_) | Work::LargeStep(LargeStep { parent: None, .. }) => {
                self.finishes.in_flight -= 1
            }
            &mut Work::LargeStep(LargeStep { parent: Some(parent), purpose, .. }) => {
                let Err(error) = outcome else { unreachable!("an answer goes to its commit") };
                if let Some(run) = self.ops.get_mut(parent).and_then(Op::run) {
                    let step = run.on_error(purpose, error);
                    self.follow(now, parent, step);
                }
            }
            Work::Large(run) => {
                outcome = run.conclude(outcome);
                if !matches!(outcome, Ok(Answer::Executed { verdict: Verdict::Then(_), .. })) {
                    self.abort_large(now, run.abandon());
                }
                let Op { attempts, group, session, bytes, .. } = op;
                self.deliver(now, Completion { op: key.id(), outcome, attempts, group, session }, bytes);
            }
            // No caller waits for a `Close`. If it failed, the session expires by itself.
            Work::Close => self.groups.closing -= 1,
            Work::Open | Work::Request(_) | Work::Forward(_) => {}
        }
    }

    /// Starts the deferred tries for which there is room now.
    pub(super) fn start_deferred(&mut self, now: Instant) {
        while let Some(&key) = self.transactions.deferred.front()
            && self.transactions.has_room(self.finishes.in_flight)
        {
            // The try stays in the queue while it is routed, because only the first in the queue may start.
            self.route_taken(now, [key]);
            self.transactions.deferred.pop_front();
        }
    }

    /// Sends every `Prepare` that may be sent now, or `Execute` once all participants have locked their keys.
    pub(super) fn prepare(&mut self, now: Instant, key: Key) {
        let (Some(map), Some(op)) = (&self.servers.map, self.ops.get_mut(key)) else { return };
        if let Some(step) = prepare::check(now, op, map) {
            return self.follow(now, key, step);
        }
        while let Some(call) =
            prepare::next_call(now, key, &mut self.ops, &self.servers, &self.retries.answer_time)
        {
            self.route(now, call);
        }
    }

    /// Passes a decision on to the participants. The try ends when they have answered.
    pub(super) fn on_decided(
        &mut self,
        now: Instant,
        key: Key,
        at: Version,
        Decision { updates, verdict }: Decision,
    ) {
        let Some(entry) = self.ops.entry(key) else { return };
        let group = entry.op.group;
        let state = decide(entry, at, verdict, &mut self.ledger);
        self.unlist(key, state, group);
        if let Some(batch) =
            self.finishes.plan_decided(now, key, updates, self.servers.map.as_ref(), &mut self.ops)
        {
            self.send_finishes(now, batch);
            let step = finish::on_ended(key, 0, &mut self.ops);
            self.follow(now, key, step);
        }
    }

    /// Restarts the transaction as a new operation. The current try must be certain never to apply.
    pub(super) fn try_again(&mut self, now: Instant, key: Key) {
        let Some(op @ Op { deadline, group, session, .. }) = self.take(key) else { return };
        let restart = self.transactions.restart(key, op, self.servers.map.as_ref(), &mut self.ops);
        let Some(Restart { next, releases, participants }) = restart else { return };
        self.send_releases(now, releases);
        if let Some(mut participants) = participants {
            self.release(now, &mut participants);
        }
        // The try has no decision that a participant could need, so its number may be acknowledged.
        self.settle(now, session, false);
        if now < deadline {
            self.route(now, next);
        } else {
            self.complete(now, next, Err(Error::Unreachable(Wait::Answer(group))));
        }
    }

    /// Delivers a transaction's result to the caller. Its operation has already left the table.
    fn end_transaction(&mut self, now: Instant, key: Key, mut op: Op, mut outcome: Result<Answer, Error>) {
        let Op { attempts, group, session, bytes, bound, deadline, .. } = op;
        let may_be_appended = op.may_be_appended();
        let Some(coordinator) = op.coordinator() else { return };
        let id = self.transactions.end(key, coordinator);
        if coordinator.is_reading() {
            // A query carries no options, so the leader has not ended the latch.
            self.send_releases(now, coordinator.end_latch(self.map()));
        }
        match coordinator.end(may_be_appended, &mut outcome) {
            Some(Locks::Release(mut participants)) => self.release(now, &mut participants),
            Some(Locks::NeedDecision(participants)) => {
                // Drop the session before the number is settled, so that no later write can acknowledge the decision.
                self.groups.drop_session(participants.id.session);
                if let Err(Error::Unknown(ticket)) = &outcome
                    && let Some(fence) =
                        self.finishes.start_fence(now, ticket.clone(), bound, participants, &mut self.ops)
                {
                    self.route(now, fence);
                }
            }
            None => {}
        }
        if self.oversized.is_allowed && coordinator.may_succeed_as_large(&outcome) {
            let transaction = core::mem::take(&mut coordinator.commit.transaction);
            self.oversized.start(now, id, transaction, (false, bytes), deadline);
            self.drive_oversized(now, id);
            self.settle(now, session, false);
        } else {
            self.deliver(now, Completion { op: id, outcome, attempts, group, session }, bytes);
        }
    }

    /// Unlocks the keys of a try that can never apply, in the background.
    fn release(&mut self, now: Instant, participants: &mut Participants) {
        // End the `Prepare` calls first, so that no retry follows the `Finish`.
        while let Some(key) = participants.preparing.first().map(|requested| requested.op) {
            let is_unanswered = self.take(key).is_some_and(|op| op.may_be_appended());
            participants.end_prepare(key, is_unanswered);
        }
        let batch =
            self.finishes.plan(now, None, participants, Vec::new(), self.servers.map.as_ref(), &mut self.ops);
        self.send_finishes(now, batch);
    }

    /// Ends a background fence whose try has turned out to have these updates, and unlocks the try's keys.
    #[cold]
    pub(super) fn end_fence(&mut self, now: Instant, fence: Key, updates: Vec<Update>) {
        let Some(op) = self.take(fence) else { return };
        let Work::Fence(ticket, participants) = &op.work else { return };
        self.finishes.end_fence(ticket);
        let batch =
            self.finishes.plan(now, None, participants, updates, self.servers.map.as_ref(), &mut self.ops);
        self.send_finishes(now, batch);
    }

    pub(super) fn send_finishes(&mut self, now: Instant, Batch { parts, cluster, deadline }: Batch) {
        for part in parts {
            if self.finishes.room() == 0 {
                return;
            }
            let key = self.finishes.start(part, cluster, deadline, &mut self.ops);
            self.route(now, key);
        }
    }

    fn send_releases(&mut self, now: Instant, releases: Vec<Query>) {
        for release in releases.into_iter().take(self.finishes.room()) {
            let key = self.finishes.start_release(now, release, &mut self.ops);
            self.route(now, key);
        }
    }

    /// Sends the calls of a large commit that are due. Returns whether the commit is ready to send its decision.
    fn advance_large(&mut self, now: Instant, key: Key) -> bool {
        let (Some(map), Some(op)) = (&self.servers.map, self.ops.get_mut(key)) else { return false };
        // A `Stage` reaches a new history only through a map that names it, so this check follows every such `Stage`.
        if !op.may_be_appended()
            && let Some(run) = op.run()
            && let Some(history) = run.forked(map)
        {
            // Before any part is staged, nothing can be lost: the attempt may merely have begun with an outdated map.
            let step = if run.has_staged() { Step::Fail(op.forked(history)) } else { Step::RestartLarge };
            self.follow(now, key, step);
            return false;
        }
        if op.work.needs_session() {
            return true;
        }
        // An ID and its log indexes mean nothing in another cluster.
        op.bound.get_or_insert(Bound::any_history(map.cluster));
        match op.run().and_then(|run| run.open_or_renew(now, key, map).transpose()) {
            Some(Ok(step)) => self.send_large_step(now, step),
            Some(Err(usage)) => self.complete(now, key, Err(usage.into())),
            None => {}
        }
        while let Some(run) = self.ops.get_mut(key).and_then(Op::run)
            && let Some(step) = run.next_stage(key).or_else(|| run.next_check(key))
        {
            self.send_large_step(now, step);
        }
        if let Some(mut entry) = self.ops.entry(key)
            && let Some(wake) = entry.op.run().map(|run| run.wake(now))
        {
            entry.back_off_until(wake);
        }
        false
    }

    fn send_large_step(&mut self, now: Instant, step: LargeStep) {
        let parent = step.parent;
        let timeout =
            parent.and_then(|key| self.ops.get_mut(key)?.run()).map_or(RENEWAL_PERIOD, |run| run.timeout);
        let bound = self.map().map(|map| Bound::any_history(map.cluster));
        let key = self.ops.insert(Op::unrouted(Work::LargeStep(step), now + timeout, bound));
        match parent.and_then(|parent| self.ops.get_mut(parent)?.run()) {
            Some(run) => run.note_sent(key),
            None => self.finishes.in_flight += 1,
        }
        self.route(now, key);
    }

    /// Handles the answer to the call `key` of a large commit.
    pub(super) fn on_large_reply(&mut self, now: Instant, key: Key, outcome: &Outcome) {
        let Some(&Work::LargeStep(LargeStep { parent, purpose, .. })) = self.ops.get(key).map(|op| &op.work)
        else {
            return;
        };
        let Some(parent) = parent else { return self.complete(now, key, Ok(Answer::NeverApplies)) };
        let Some(run) = self.ops.get_mut(parent).and_then(Op::run) else { return };
        let progress = match outcome {
            Outcome::Large(reply) => run.on_reply(now, key, purpose, reply),
            Outcome::Response(response) => run.on_response(key, purpose, response),
            _ => Progress::Call(Step::Malformed),
        };
        let step = match progress {
            Progress::Call(step) => return self.follow(now, key, step),
            Progress::Commit(step) => step,
            Progress::Split => {
                self.refresh_map(now);
                Step::RestartLarge
            }
            Progress::Advanced => {
                self.take(key);
                match self.ops.get_mut(parent) {
                    Some(op) if now < op.deadline => op.on_large_step(now, purpose.has_keys()),
                    _ => expire(parent, &self.ops, &self.groups),
                }
            }
        };
        self.follow(now, parent, step);
    }

    pub(super) fn abort_large(&mut self, now: Instant, (steps, abort): (Vec<Key>, Option<LargeStep>)) {
        steps.into_iter().for_each(|step| drop(self.take(step)));
        if let Some(abort) = abort {
            self.send_large_step(now, abort);
        }
    }

    /// Begins a transaction that one log entry cannot hold.
    #[cold]
    pub(super) fn submit_oversized(
        &mut self,
        now: Instant,
        transaction: Transaction,
        is_plain: bool,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        check_large(&transaction, &self.ledger.limits).map_err(Invalid::into_error)?;
        // A placeholder gives the optimistic transaction its ID, and counts it against the limits.
        let mut placeholder = Op::unrouted(Work::Open, deadline, None);
        let bytes = transaction.encoded_len();
        placeholder.bytes = bytes;
        let key = self.ledger.register(placeholder, &mut self.ops, &mut self.stats)?;
        self.take(key);
        self.oversized.start(now, key.id(), transaction, (is_plain, bytes), deadline);
        self.drive_oversized(now, key.id());
        self.advance_oversized(now);
        Ok(key.id())
    }

    /// Handles the refusal of a request whose reply could not hold a value.
    #[cold]
    pub(super) fn on_long_value(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get_mut(key) else { return };
        if self.downloads.wrap(op) {
            return self.route_again(now, key);
        }
        let Some(transaction) = self.oversized.comparison_for(op) else {
            let step = end_refused(op, LONG_VALUE, &self.groups);
            return self.follow(now, key, step);
        };
        let Op { session, bytes, deadline, .. } = *op;
        self.take(key);
        self.settle(now, session, false);
        self.oversized.start(now, key.id(), transaction, (true, bytes), deadline);
        self.drive_oversized(now, key.id());
    }

    /// Passes the completed requests to their optimistic transactions. This is not done on completion, which happens in
    /// the middle of other work.
    #[inline]
    pub(super) fn advance_oversized(&mut self, now: Instant) {
        while self.oversized.has_ended() {
            if let Some(id) = self.oversized.advance(&mut self.ledger) {
                self.drive_oversized(now, id);
            }
        }
    }

    #[cold]
    fn drive_oversized(&mut self, now: Instant, id: OpId) {
        while let Some(key) =
            self.oversized.next_request(now, id, self.servers.map.as_ref(), &mut self.ops, &mut self.ledger)
        {
            if self.ops.get(key).is_some_and(|op| op.deadline <= now) {
                self.follow(now, key, expire(key, &self.ops, &self.groups));
            } else {
                self.route(now, key);
            }
        }
    }
}
