//! Sends this gateway's units to the daemons that lead their partitions (docs/internals/forwarding.md).

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_wire::Instant;

use super::Executor;
use crate::execution::backend::{Backend, ConnectionId, Doubt, Failure, Owner, Reach};
use crate::execution::parcel::pack;
use crate::execution::report::{Decline, Report, Results, Terms};
use crate::execution::unit::{Done, Step, Unit};

/// A unit's timeout divided by this is kept for its report's way back, and for fencing it if none comes.
const RETURN_SHARE: u32 = 8;
/// A unit may need two executors, and each may lack its scripts. After one more decline it runs at its origin.
const DECLINES_MAX: u8 = 4;

impl Executor {
    /// Whether a unit that was to run here has turned out to belong to another daemon.
    pub(super) fn belongs_elsewhere(&mut self, now: Instant, backend: &Backend, unit: &Unit) -> bool {
        let anchor = self.routes.anchor(now, backend, unit, |key| {
            if unit.is_queued { unit.is_contested || unit.busy_keys != 0 } else { self.queues.is_busy(key) }
        });
        anchor.and_then(|key| backend.partition(&key)).is_some_and(|group| !backend.leads(group))
    }

    /// Fences an owner's unit if it was forwarded, which is the only way to stop it.
    pub(crate) fn recall(&mut self, now: Instant, backend: &mut Backend, owner: ConnectionId) {
        if self.sent.contains_key(&owner) {
            self.cancelled.insert(owner);
            backend.give_up(now, Owner::Forward(owner));
        }
    }

    /// Sends a unit to the leader of its anchor.
    pub(super) fn forward(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        mut unit: Unit,
        with_sources: bool,
    ) {
        let key = unit.anchor.as_deref().cloned().unwrap_or_default();
        if unit.calls().next().is_some() {
            let group = backend.partition(&key);
            let mut spans = self.routes.expects(now, &unit, Decline::Spans);
            unit.for_each_place(|key| spans = spans || backend.partition(key) != group);
            unit.may_stray = spans;
        }
        let timeout = unit.deadline.saturating_since(now);
        let terms = Terms {
            anchor: key.clone(),
            timeout_ms: (timeout - timeout / RETURN_SHARE).as_millis().try_into().unwrap_or(u16::MAX),
            redelivers: backend.redelivers,
            wants_lengths: self.waiters.has_lines(),
        };
        let Some(payload) = pack(now, &unit, terms, with_sources) else {
            return self.admit(now, backend, Unit { stays: true, ..unit });
        };
        // The executor returns a pipeline in time to be divided. Recalling it earlier would cost it its place in the queues.
        backend.submit(now, Owner::Forward(unit.owner), Request::Forward { key, payload }, unit.deadline);
        self.forwarded += 1;
        self.sent.insert(unit.owner, unit);
    }

    pub(crate) fn handle_report(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        owner: ConnectionId,
        outcome: Result<Answer, Failure>,
    ) {
        let Some(unit) = self.sent.swap_remove(&owner) else { return };
        let report = match outcome {
            Ok(Answer::Forwarded(bytes)) => Report::decode(&bytes).ok_or(Failure::Uncertain(None)),
            // The unit runs here, and not at the next leader, in case it is what stopped the last one.
            Ok(Answer::NeverApplies) | Err(Failure::Refused(_)) => {
                Ok(Report::Declined(Decline::Incompatible))
            }
            Ok(_) => Err(Failure::Uncertain(None)),
            Err(Failure::Uncertain(Some(doubt))) if !backend.mutation.is("ForwardOvertaken") => {
                let mut reach = Reach { may_stray: unit.may_stray, ..Reach::default() };
                unit.for_each_place(|key| reach.keys.extend([Bytes::copy_from_slice(key)]));
                Err(Failure::Uncertain(Some(Doubt { reach: Some(reach.into()), ..doubt })))
            }
            Err(failure) => Err(failure),
        };
        match report {
            Ok(Report::Done(results)) => self.on_results(now, backend, &unit, results),
            Ok(Report::Declined(reason)) => self.on_declined(now, backend, unit, reason),
            Ok(Report::Refused(error)) => self.fail(now, backend, unit, error.into()),
            Ok(Report::Unavailable(reason)) => self.fail(now, backend, unit, Failure::Unavailable(reason)),
            Ok(Report::Unmergeable) => self.finish(&unit, Err(Failure::Unmergeable)),
            Err(failure) => self.fail(now, backend, unit, failure),
        }
        self.resume(now, backend);
    }

    fn on_results(&mut self, now: Instant, backend: &mut Backend, unit: &Unit, results: Results) {
        let Results { mut replies, findings, has_written, lookups, lengths, busy_keys } = results;
        self.lookups = self.lookups.plus(lookups);
        for (step, reply) in unit.steps.iter().zip(&mut replies) {
            if let Step::Reply(known) = step {
                reply.clone_from(known);
            }
        }
        if let Some((attempt, findings)) = unit.attempt().zip(findings) {
            attempt.progress.write().findings = findings;
        }
        if has_written && let Some(group) = unit.anchor.as_ref().and_then(|key| backend.partition(key)) {
            backend.health.handle_answer(now, group);
        }
        let lengths = lengths.iter().map(|(key, kind, len)| (key, *kind, *len));
        self.waiters.handle_commit(now, unit.deadline, lengths, [unit.owner].into_iter());
        self.routes.renew(now, unit, busy_keys);
        self.finish(unit, Ok(Done::Replies(replies)));
    }

    /// Continues with a unit that has had no effect, and whose number no executor holds any more.
    fn on_declined(&mut self, now: Instant, backend: &mut Backend, mut unit: Unit, reason: Decline) {
        unit.declines += 1;
        let may_leave = unit.declines < DECLINES_MAX;
        match reason {
            Decline::NeedsSource if may_leave && !self.cancelled.contains(&unit.owner) => {
                return self.forward(now, backend, unit, true);
            }
            Decline::Incompatible => {
                self.routes.avoid(now, unit.anchor.as_ref().and_then(|key| backend.partition(key)))
            }
            Decline::Spans | Decline::Publishes => self.routes.expect(now, &unit, reason),
            Decline::NeedsSource | Decline::Other => {}
        }
        unit.stays = !may_leave || reason != Decline::Spans;
        unit.is_contested = true;
        self.retry(now, backend, unit);
    }
}
