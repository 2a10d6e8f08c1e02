//! Runs a connection's blocking command from its first attempt to its reply (docs/reference/redis.md#blocking-commands).
//!
//! Each handler takes the command out of [`Connection::awaited`], and then puts it back or finishes it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use haystack_client_core::data::Answer;
use haystack_instrument::mutated;
use haystack_wire::Instant;
use haystack_wire::claims::{CLAIM_KEY_OVERHEAD, claim_key};
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::rows::Type;
use haystack_wire::time::earliest;

use super::awaited::{Awaited, Form, Work};
use super::blocked::{Blocked, Phase};
use super::confirmation::{Outcome, Pledge};
use super::connection::Connection;
use super::shared::Shared;
use super::users::User;
use crate::commands::blocking::{Attempt, Blocking, Findings};
use crate::commands::claims::Element;
use crate::commands::family::Access;
use crate::execution::backend::{Failure, Owner};
use crate::execution::report;
use crate::execution::returns::Popped;
use crate::execution::threads::BLOCKING_THREAD;
use crate::execution::unit::{Kind, Method, Step};
use crate::execution::waiters::LINGER_TIME;
use crate::limits::BLOCKED_KEY_BYTES;
use crate::protocol::limit::Limit;
use crate::protocol::reply::Reply;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A command that has never been able to read its keys fails this long after its timeout.
const UNAVAILABLE_TIME_MAX: Duration = Duration::from_secs(10);

fn set_timer(shared: &mut Shared, blocked: &mut Blocked, at: Option<Instant>) {
    if let Some(old) = std::mem::replace(&mut blocked.timer, at) {
        shared.blocked.timers.remove(&(old, blocked.place));
    }
    shared.blocked.timers.extend(at.map(|at| (at, blocked.place)));
}

/// Takes responsibility for the elements that an attempt has removed from the key with this index.
fn take_popped(shared: &mut Shared, blocked: &Blocked, (at, elements): (usize, Vec<Element>)) -> Popped {
    let queue = &blocked.command.keys()[at];
    let Some(first) = blocked.first_claim else { return Popped::unclaimed(queue, elements) };
    let key = claim_key(shared.blocked.claimant, queue);
    shared.blocked.returns.hold(shared.now, &key);
    Popped::Claimed(key, first..first + elements.len() as u64)
}

/// Puts back whatever an attempt of unknown outcome has claimed.
fn requeue_claims(shared: &mut Shared, blocked: &Blocked, findings: &Findings) {
    let Some(first) = blocked.first_claim else { return };
    // A forwarded attempt leaves no findings here, and may have claimed one element of any key.
    for (at, queue) in blocked.command.keys().iter().enumerate() {
        let popped = findings.popped.as_ref().filter(|popped| popped.0 == at);
        let count = popped.map_or(1, |(_, elements)| elements.len() as u64);
        let key = claim_key(shared.blocked.claimant, queue);
        shared.blocked.returns.hold(shared.now, &key);
        shared.blocked.returns.put_back(shared.now, Popped::Claimed(key, first..first + count));
    }
}

fn check_rights(user: &User, Blocking { request, .. }: &Blocking) -> Result<(), Reply> {
    let definition = request.definition;
    user.check_right(
        user.rights.read && (user.rights.write || definition.access == Access::Read),
        definition.name,
    )?;
    let mut names = definition.keys.positions(&request.words).into_iter().flatten();
    names.try_for_each(|at| user.check_key(request.context, &request.words[at]))
}

impl Connection {
    pub(super) fn begin_blocking(&mut self, shared: &mut Shared, command: Blocking) {
        // The rights may have changed since the command was admitted, while the connection moved to this thread.
        if let Some(Err(error)) = self.session.user.as_ref().map(|user| check_rights(user, &command)) {
            return self.reply(&error);
        }
        let key_limit = KEY_LIMIT - CLAIM_KEY_OVERHEAD;
        if shared.config.redelivers
            && command.pops.is_some()
            && command.keys().iter().any(|key| key.len() > key_limit)
        {
            let limit = key_limit - self.session.database.prefix().len();
            return self.reply(&Limit::NameSize.error(format!(
                "ERR with `resp_redeliver`, the key of a blocking pop may have at most {limit} bytes"
            )));
        }
        let blocked = Blocked {
            place: shared.executor.waiters.arrive(self.id, self.arrival.timestamp),
            phase: Phase::Running,
            user: self.session.user.clone(),
            timeout_at: command.timeout.map(|timeout| shared.now + timeout),
            timer: None,
            lingers: command.kind != Type::Stream
                && command.keys().iter().any(|key| shared.executor.waiters.is_busy(shared.now, key)),
            has_waited: false,
            was_empty: false,
            charge: None,
            interruption: None,
            unblocked: None,
            progress: Default::default(),
            first_claim: None,
            uncertain: None,
            fence: None,
            original: None,
            command,
        };
        self.attempt(shared, Box::new(blocked));
    }

    fn take_blocked(&mut self) -> Option<Box<Blocked>> {
        match self.awaited.take_if(|awaited| matches!(awaited, Awaited::Blocked(_))) {
            Some(Awaited::Blocked(blocked)) => Some(blocked),
            _ => None,
        }
    }

    /// Tries the command again, because a key may have elements or a timer has fired.
    pub(super) fn wake(&mut self, shared: &mut Shared, is_ahead: bool) {
        let Some(mut blocked) = self.take_blocked() else { return };
        blocked.lingers = is_ahead;
        if blocked.was_empty
            && blocked.uncertain.is_none()
            && blocked.timeout_at.is_some_and(|at| at <= shared.now)
        {
            self.end_blocking(shared, blocked);
            return self.reply(&Reply::NilArray);
        }
        self.arrival.sent_at = shared.now;
        self.start_timeout(shared);
        self.attempt(shared, blocked);
    }

    /// Starts an attempt, or first resolves a write whose outcome is unknown.
    fn attempt(&mut self, shared: &mut Shared, mut blocked: Box<Blocked>) {
        let is_woken = std::mem::replace(&mut blocked.phase, Phase::Running) == Phase::Sleeping;
        set_timer(shared, &mut blocked, None);
        blocked.command.set_time(shared.context(self.session.database).unix_ms);
        let now = shared.now;
        let owner = Owner::Connection(self.id);
        let command = &blocked.command;
        if let Some(uncertain) = blocked.uncertain.clone() {
            shared.backend.resolve(owner, uncertain, self.deadline);
            return self.awaited = Some(Awaited::Blocked(blocked));
        }
        if command.pops.is_some() && shared.blocked.returns.bytes() > shared.memory.returned_bytes_max() {
            return self.pause(shared, blocked, &Failure::busy());
        }
        let claims = shared.config.redelivers && command.pops.is_some();
        blocked.first_claim = claims.then(|| shared.blocked.returns.reserve_claims());
        let claimed = if claims { command.keys() } else { &[] };
        let attempt = Attempt {
            command: command.clone(),
            has_waited: blocked.has_waited,
            reserved: if is_woken || blocked.original.is_some() {
                Vec::new()
            } else {
                shared.executor.waiters.reserved(blocked.place, command)
            },
            claim_keys: claimed.iter().map(|key| claim_key(shared.blocked.claimant, key)).collect(),
            first_claim: blocked.first_claim.unwrap_or(0),
            progress: blocked.progress.clone(),
        };
        let lingers = std::mem::take(&mut blocked.lingers) && attempt.reserved.is_empty();
        let mut unit = self.unit(vec![Step::Op(attempt.into_op())]);
        let lingers_until = earliest([Some(now + LINGER_TIME), blocked.timeout_at]).filter(|_| lingers);
        unit.kind = lingers_until.map_or(Kind::Atomic(Vec::new()), Kind::Lingering);
        // The readers of a stream wake together, and share jobs only if they queue.
        if is_woken {
            unit.method = Method::QueuedJob;
        }
        if !shared.config.batches {
            unit.batch_max = 1;
        }
        let work = Work::Unit(unit, Form::Single);
        if let Some(uncertain) = self.uncertain_writes.obstacle(shared, &work).cloned() {
            blocked.fence = Some(uncertain.id);
            shared.backend.resolve(owner, uncertain, self.deadline);
        } else if let Work::Unit(unit, _) = work {
            shared.executor.submit(&mut shared.backend, unit);
        }
        self.awaited = Some(Awaited::Blocked(blocked));
    }

    /// Handles the answer to the question whether a write was applied.
    pub(super) fn handle_resolved(
        &mut self,
        shared: &mut Shared,
        mut blocked: Box<Blocked>,
        outcome: Result<Answer, Failure>,
    ) {
        match (blocked.fence.take(), outcome) {
            (_, Err(failure)) => self.pause(shared, blocked, &failure),
            (Some(id), Ok(_)) => {
                self.uncertain_writes.settle(id);
                self.attempt(shared, blocked);
            }
            (None, Ok(answer)) => {
                blocked.uncertain = None;
                let failure = match answer {
                    Answer::Executed { .. } => None,
                    Answer::Forwarded(report) if let Some(findings) = report::findings(&report) => {
                        blocked.progress.write().findings = findings;
                        None
                    }
                    Answer::NeverApplies => Some(Failure::timeout("its partition did not answer in time")),
                    _ => Some(Failure::Uncertain(None)),
                };
                self.handle_attempt(shared, blocked, failure);
            }
        }
    }

    /// Handles the end of an attempt's job.
    pub(super) fn handle_attempt(
        &mut self,
        shared: &mut Shared,
        mut blocked: Box<Blocked>,
        failure: Option<Failure>,
    ) {
        if let Some(failure @ Failure::Uncertain(Some(uncertain))) = &failure {
            blocked.uncertain = (!mutated!(shared.backend, PopRepeated)).then(|| uncertain.clone());
            return self.pause(shared, blocked, failure);
        }
        let findings = std::mem::take(&mut blocked.progress.write().findings);
        // A full store admits a claim only if one partition sees the whole commit, with the removal that pays for it.
        if let (Some(Failure::Refused(_)), Some((at, _)), None) =
            (&failure, &findings.popped, &blocked.original)
            && blocked.first_claim.is_some()
        {
            let narrowed = blocked.command.narrowed(*at);
            blocked.original = Some(std::mem::replace(&mut blocked.command, narrowed));
            return self.attempt(shared, blocked);
        }
        match failure {
            None if findings.reply.is_some() => self.serve(shared, blocked, findings),
            None if blocked.original.is_some() => {
                self.pause(shared, blocked, &Failure::timeout("another client took the element"))
            }
            None => self.sleep(shared, blocked, &findings),
            // The cluster has forgotten the outcome, but the claims exist exactly if the pop was applied.
            Some(Failure::Uncertain(_)) if blocked.first_claim.is_some() => {
                requeue_claims(shared, &blocked, &findings);
                self.pause(shared, blocked, &Failure::timeout("its partition did not answer in time"));
            }
            Some(failure @ (Failure::Uncertain(_) | Failure::Refused(_))) => {
                self.fail_blocking(shared, blocked, &failure)
            }
            Some(failure) => self.pause(shared, blocked, &failure),
        }
    }

    fn serve(
        &mut self,
        shared: &mut Shared,
        blocked: Box<Blocked>,
        Findings { reply, states, popped, .. }: Findings,
    ) {
        shared.executor.waiters.observe(&blocked.command, &states);
        if blocked.command.kind != Type::Stream {
            let key = &blocked.command.keys()[popped.as_ref().map_or(0, |(at, _)| *at)];
            shared.executor.waiters.handle_served(shared.now, key);
        }
        let popped = popped.map(|popped| take_popped(shared, &blocked, popped));
        let has_left = self.has_left(&blocked);
        self.end_blocking(shared, blocked);
        match popped {
            Some(popped) if has_left => {
                shared.blocked.returns.put_back(shared.now, popped);
                self.close(None);
            }
            popped => {
                self.arrival.begin_work(true);
                reply.into_iter().for_each(|reply| self.reply_of_any_size(shared, reply));
                let unsent = if mutated!(shared.backend, ClaimClearedEarly) { 0 } else { self.output.len() };
                popped.into_iter().for_each(|popped| self.deliveries.push(unsent, popped));
                self.deliveries.failures = shared.failures();
            }
        }
    }

    fn sleep(&mut self, shared: &mut Shared, mut blocked: Box<Blocked>, findings: &Findings) {
        if let Err(failure) = self.register(shared, &mut blocked) {
            return self.fail_blocking(shared, blocked, &failure);
        }
        if !std::mem::replace(&mut blocked.has_waited, true) {
            blocked.command.fix(&findings.last_ids);
        }
        blocked.was_empty |= findings.is_empty;
        shared.executor.waiters.leave(blocked.place);
        shared.executor.waiters.sleep(blocked.place, &blocked.command, &findings.states);
        let timeout_at = blocked.timeout_at;
        set_timer(shared, &mut blocked, timeout_at);
        blocked.phase = Phase::Sleeping;
        self.awaited = Some(Awaited::Blocked(blocked));
    }

    /// Waits briefly after a failed request. The client leaves its lines meanwhile, so that it delays no client whose
    /// partitions are all available.
    fn pause(&mut self, shared: &mut Shared, mut blocked: Box<Blocked>, failure: &Failure) {
        if let Some(original) = blocked.original.take_if(|_| blocked.uncertain.is_none()) {
            blocked.command = original;
        }
        let is_overdue = !blocked.was_empty
            && blocked.timeout_at.is_some_and(|at| at + UNAVAILABLE_TIME_MAX <= shared.now);
        if (self.register(shared, &mut blocked).is_err() || is_overdue) && blocked.uncertain.is_none() {
            return self.fail_blocking(shared, blocked, failure);
        }
        shared.executor.waiters.leave(blocked.place);
        let retry_at = shared.now + RETRY_PAUSE;
        set_timer(shared, &mut blocked, Some(retry_at));
        blocked.phase = Phase::Pausing;
        self.awaited = Some(Awaited::Blocked(blocked));
    }

    /// Counts the client as blocked, unless it is counted already.
    fn register(&self, shared: &mut Shared, blocked: &mut Blocked) -> Result<(), Failure> {
        if blocked.charge.is_some() {
            return Ok(());
        }
        let bytes = self.running_bytes + blocked.command.keys().len() * BLOCKED_KEY_BYTES;
        let bytes_max = shared.memory.blocked_bytes_max();
        // Only a connection that cannot move blocks on another thread.
        let divisor = if shared.index == BLOCKING_THREAD { 1 } else { shared.pool.gateways };
        if shared.blocked.bytes + bytes > bytes_max / divisor {
            return Err(Limit::Connections.error(format!(
                "ERR the blocked commands of this daemon would exceed {bytes_max} bytes, where each key adds \
                 {BLOCKED_KEY_BYTES} bytes; wait for fewer keys, or use another daemon"
            )));
        }
        blocked.charge = Some(bytes);
        shared.blocked.bytes += bytes;
        shared.stats.blocked += 1;
        self.session.client.is_blocked.store(true, Relaxed);
        Ok(())
    }

    fn end_blocking(&mut self, shared: &mut Shared, mut blocked: Box<Blocked>) {
        set_timer(shared, &mut blocked, None);
        shared.executor.waiters.leave(blocked.place);
        shared.kept_pledges.extend(blocked.unblocked.take());
        let Some(bytes) = blocked.charge else { return };
        shared.blocked.bytes -= bytes;
        shared.stats.blocked -= 1;
        self.session.client.is_blocked.store(false, Relaxed);
        // As in Redis, the wait does not count as the command's time.
        self.running.since = shared.now;
        // The time spent blocked does not count against the rest of the pipeline.
        self.arrival.sent_at = shared.now;
        // If the pipeline blocks again, it goes to the end of the line.
        self.arrival.timestamp = None;
    }

    fn fail_blocking(&mut self, shared: &mut Shared, blocked: Box<Blocked>, failure: &Failure) {
        self.end_blocking(shared, blocked);
        self.fail(shared, &Form::Single, failure);
    }

    /// Whether no client will read the reply. A tool such as `nc` closes its sending side at once, and still gets the
    /// result of a command that need not wait.
    fn has_left(&self, blocked: &Blocked) -> bool {
        let may_be_tool =
            blocked.charge.is_none() && self.session.library.is_unnamed && !self.arrival.has_timed_out;
        !self.life.is_serving() || self.life.has_closed() && !may_be_tool
    }

    /// Ends the command if it must not wait any longer, and settles popped elements. This runs after every event.
    #[inline]
    pub(super) fn review_blocking(&mut self, shared: &mut Shared) {
        if let Some(blocked) = self.take_blocked() {
            self.review(shared, blocked);
        }
        if !self.deliveries.is_empty() {
            let is_closed = self.life.is_abandoned();
            self.deliveries.settle(shared.now, &mut shared.blocked.returns, is_closed);
        }
    }

    fn review(&mut self, shared: &mut Shared, mut blocked: Box<Blocked>) {
        if let (Some(old), Some(new)) = (&mut blocked.user, &self.session.user)
            && !Arc::ptr_eq(old, new)
        {
            *old = Arc::clone(new);
            blocked.interruption = check_rights(new, blocked.original.as_ref().unwrap_or(&blocked.command))
                .err()
                .or(blocked.interruption.take());
        }
        let is_withdrawn = shared.contact.withdrawn_at.is_some();
        if is_withdrawn && blocked.uncertain.is_some() && self.life.is_serving() {
            // The command outlives its connection, so that it can put a popped element back.
            shared.stats.uncertain += 1;
            self.reply(&Failure::Uncertain(None).reply());
            while self.input.next(shared, false).is_some_and(|request| request.parsed.is_ok()) {
                self.reply(&Failure::Skipped.reply());
            }
            self.detach();
        }
        let has_left = self.has_left(&blocked);
        let is_interrupted = has_left || blocked.interruption.is_some();
        if is_interrupted && !std::mem::replace(&mut blocked.progress.write().is_cancelled, true) {
            shared.executor.recall(&mut shared.backend, self.id);
        }
        let is_undecided =
            blocked.phase == Phase::Running || blocked.uncertain.is_some() && !shared.has_stopped();
        if is_undecided || !is_interrupted && shared.stop_at.is_none() && !is_withdrawn {
            return self.awaited = Some(Awaited::Blocked(blocked));
        }
        let uncertain = blocked.uncertain.take();
        let interruption = blocked.interruption.take();
        if let Some(pledge) = &blocked.unblocked {
            pledge.report(if uncertain.is_some() { Outcome::Uncertain } else { Outcome::Applied });
        }
        self.end_blocking(shared, blocked);
        match interruption {
            _ if uncertain.is_some() => self.fail(shared, &Form::Single, &Failure::Uncertain(uncertain)),
            // As in Redis, there is no reply. Workers on ioredis stop by closing their sending side, and would report an error.
            _ if has_left => self.close(None),
            Some(reply) => self.reply(&reply),
            None if is_withdrawn => self.fail(shared, &Form::Single, &Failure::isolated()),
            // No command has failed: the worker only has to wait elsewhere.
            None if self.is_lone_command() => self.close(None),
            None => self.fail(shared, &Form::Single, &shared.drain_failure()),
        }
    }

    /// Whether the client holds popped elements, or is waiting to pop some.
    pub(super) fn is_worker(&self) -> bool {
        !self.deliveries.is_empty()
            || matches!(&self.awaited, Some(Awaited::Blocked(blocked)) if blocked.command.pops.is_some())
    }

    /// Ends the blocked command with this reply, unless a running attempt has already taken an element.
    pub(super) fn unblock(&mut self, reply: Reply, pledge: Pledge) {
        if let Some(Awaited::Blocked(blocked)) = &mut self.awaited {
            blocked.interruption = Some(reply);
            blocked.unblocked = Some(pledge);
        }
    }
}
