//! Sends this gateway's units to the daemons that lead their partitions (docs/internals/redis.md#forwarding).
//!
//! This gateway is the *origin* of such a unit, and the gateway that runs it is its *executor*. The unit runs with its
//! user's rights and database. A transaction takes its watched keys along, each with the version and the log position
//! that `WATCH` has found, and the executor compares them as the origin would.
//!
//! An executor *declines* a unit, without effect, in these cases:
//!
//! - Its release, `resp_redeliver` or `notify-keyspace-events` differs from the origin's.
//! - It lacks a script's source.
//! - The unit unexpectedly publishes, or uses a key beyond the partition to which it was sent.
//!
//! The origin then sends the source, chooses another partition, or runs the unit itself. It also runs a unit itself once
//! the unit's sequence number has been fenced, so that a command that crashes one leader cannot crash the next.
//!
//! A unit's messages are posted with its commit. The executor's report names their channels, and is followed by the
//! commit's log position, so the origin can order the messages with its own subscriptions. The origin counts the
//! receivers of a `PUBLISH` itself. A script needs that count while it runs, and gets it from the roster
//! (`connections/pubsub/roster.rs`). It therefore runs at its origin while that has unannounced subscriptions, or while the executor
//! has not read the roster.

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_commands::op::Op;
use haystack_commands::protocol::Reply;
use haystack_commands::pubsub::{database_of_mailbox, mailbox};
use haystack_instrument::mutated;
use haystack_wire::database::Database;

use super::Executor;
use super::routing::Stage;
use super::states::State;
use crate::execution::backend::{Backend, ConnectionId, Failure, Outcome, Owner, Reach, UncertainWrite};
use crate::execution::payload::pack;
use crate::execution::report::{Decline, Report, Results, Terms};
use crate::execution::unit::{Done, Route, Step, Unit};

/// A unit's timeout divided by this is kept for its report's way back, and for fencing it if none comes.
const RETURN_SHARE: u32 = 8;
/// A unit may need two executors, and each may lack its scripts. After one more decline it runs at its origin.
const DECLINES_MAX: u8 = 4;

impl Executor {
    /// Whether a queued unit has turned out to belong to another daemon.
    pub(super) fn belongs_elsewhere(&mut self, backend: &Backend, unit: &Unit) -> bool {
        let anchor = self
            .routes
            .anchor(backend, unit, |_| unit.contention.is_contested || unit.contention.busy_keys != 0);
        anchor.and_then(|key| backend.partition(&key)).is_some_and(|group| !backend.executes(group))
    }

    /// Fences an owner's unit if it was forwarded, which is the only way to stop it.
    pub(crate) fn recall(&mut self, backend: &mut Backend, owner: ConnectionId) {
        if matches!(self.states.all.get(&owner), Some(State::Forwarded(..))) {
            self.states.cancelled.insert(owner);
            backend.give_up(Owner::Forward(owner));
        }
    }

    /// Sends a unit to the leader of its anchor.
    pub(super) fn forward(&mut self, backend: &mut Backend, unit: Unit, with_sources: bool) {
        let now = backend.now;
        let key = unit.anchor().cloned().unwrap_or_default();
        let mut may_stray = self.routes.expects(now, &unit, Decline::Spans);
        if unit.calls().next().is_some() {
            let group = backend.partition(&key);
            unit.for_each_place(|key| may_stray = may_stray || backend.partition(key) != group);
        }
        let timeout = unit.deadline.saturating_since(now);
        let terms = Terms {
            anchor: key.clone(),
            timeout_ms: (timeout - timeout / RETURN_SHARE).as_millis().try_into().unwrap_or(u16::MAX),
            redelivers: backend.redelivers,
            may_stray,
            may_publish: database_of_mailbox(&key).is_some() || self.routes.expects_post(backend, &unit),
            has_announced: unit.calls().next().is_none() || backend.audience.local().read().unannounced == 0,
            classes: backend.audience.classes(),
            wants_lengths: self.waiters.has_lines(),
        };
        let Some(payload) = pack(now, &unit, &terms, with_sources) else {
            return self.route(backend, Unit { route: Route::Here, ..unit }, Stage::Again);
        };
        // The executor returns a pipeline in time to be divided. Recalling it earlier would cost it its place in the queues.
        backend.submit(Owner::Forward(unit.owner), Request::Forward { key, payload }, unit.deadline);
        self.counts.forwarded += 1;
        self.states.set(unit.owner, State::Forwarded(unit, Box::new(terms)));
    }

    pub(crate) fn handle_report(&mut self, backend: &mut Backend, owner: ConnectionId, outcome: Outcome) {
        let Some(State::Forwarded(unit, terms)) = self.states.take(owner) else { return };
        let report = match outcome {
            Ok(Answer::Forwarded(bytes, _)) => Report::decode(&bytes).ok_or(Failure::Uncertain(None)),
            // The unit runs here, and not at the next leader, in case it is what stopped the last one.
            Ok(Answer::NeverApplies) | Err(Failure::Refused(_)) => {
                Ok(Report::Declined(Decline::Incompatible))
            }
            Ok(_) => Err(Failure::Uncertain(None)),
            Err(Failure::Uncertain(Some(uncertain))) if !mutated!(backend, ForwardOvertaken) => {
                let mut reach = Reach { may_stray: terms.may_stray, ..Reach::default() };
                unit.for_each_place(|key| reach.keys.extend([Bytes::copy_from_slice(key)]));
                if terms.may_publish && database_of_mailbox(&terms.anchor).is_none() {
                    reach.keys.insert(mailbox(Database::split(&terms.anchor).0).clone());
                }
                Err(Failure::Uncertain(Some(UncertainWrite { reach: Some(reach.into()), ..uncertain })))
            }
            Err(failure) => Err(failure),
        };
        match report {
            Ok(Report::Done(results)) => self.on_results(backend, unit, *results),
            Ok(Report::Declined(_)) if unit.order.after.is_some() => {
                self.finish(backend, unit, Err(Failure::Skipped))
            }
            Ok(Report::Declined(reason)) => self.on_declined(backend, unit, reason),
            Ok(Report::Refused(error)) => self.fail(backend, unit, error.into()),
            Ok(Report::Unavailable(reason)) => self.fail(backend, unit, Failure::Unavailable(reason)),
            Ok(Report::Unmergeable) => self.finish(backend, unit, Err(Failure::Unmergeable)),
            Err(failure) => self.fail(backend, unit, failure),
        }
        self.resume(backend);
    }

    fn on_results(&mut self, backend: &mut Backend, unit: Unit, results: Results) {
        let now = backend.now;
        let Results { mut replies, posted, position, findings, has_written, lookups, lengths, busy_keys } =
            results;
        self.counts.lookups = self.counts.lookups.plus(lookups);
        for (step, reply) in unit.steps.iter().zip(replies.iter_mut().flatten()) {
            match (step, &*reply) {
                (Step::Reply(known), _) => reply.clone_from(known),
                // Only this daemon knows all its own subscribers.
                (Step::Op(Op::Publish { message, .. }), Reply::Integer(_)) => {
                    *reply = Reply::count(backend.audience.receivers(message))
                }
                _ => {}
            }
        }
        if let Some(((posted, index), map)) = posted.zip(position).zip(backend.client.map())
            && !mutated!(backend, ForwardedPostUnacknowledged)
        {
            backend.audience.acknowledge(map, posted, index);
        }
        if let Some((attempt, findings)) = unit.attempt().zip(findings) {
            attempt.progress.write().findings = findings;
        }
        if has_written && let Some(group) = unit.anchor().and_then(|key| backend.partition(key)) {
            backend.health.handle_answer(now, group);
        }
        let lengths = lengths.iter().map(|(key, kind, len)| (key, *kind, *len));
        self.waiters.handle_commit(now, unit.deadline, lengths, [unit.client].into_iter());
        self.routes.renew(now, &unit, busy_keys);
        self.finish(backend, unit, Ok(replies.map_or(Done::Aborted, Done::Replies)));
    }

    /// Continues with a unit that has had no effect, and whose number no executor holds any more.
    fn on_declined(&mut self, backend: &mut Backend, mut unit: Unit, reason: Decline) {
        let Route::Open { declines, .. } = &mut unit.route else {
            unreachable!("only an open unit is forwarded")
        };
        *declines += 1;
        let may_leave = *declines < DECLINES_MAX;
        match reason {
            Decline::NeedsSource if may_leave && !self.states.cancelled.contains(&unit.owner) => {
                return self.forward(backend, unit, true);
            }
            Decline::Incompatible => {
                self.routes.avoid(backend.now, unit.anchor().and_then(|key| backend.partition(key)))
            }
            Decline::Spans | Decline::Publishes | Decline::Counts => {
                self.routes.expect(backend.now, &unit, reason)
            }
            Decline::NeedsSource | Decline::Other => {}
        }
        if !may_leave || !matches!(reason, Decline::Spans | Decline::Publishes) {
            unit.route = Route::Here;
        }
        unit.contention.is_contested |= reason != Decline::Publishes;
        self.retry(backend, unit);
    }
}
