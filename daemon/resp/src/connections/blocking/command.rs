//! The state machine of one blocking command, from its first attempt to its reply. Each step returns the [`Next`].

use std::sync::Arc;
use std::time::Duration;

use haystack_client_core::data::Answer;
use haystack_commands::blocking::{Attempt, Blocking, Findings, Progress};
use haystack_commands::family::Access;
use haystack_commands::limits::BLOCKED_KEY_BYTES;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, Reply};
use haystack_commands::unacked::Element;
use haystack_instrument::mutate;
use haystack_wire::Instant;
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::rows::Type;
use haystack_wire::time::earliest;
use haystack_wire::unacked::{UNACKED_KEY_OVERHEAD, unacked_key};

use super::BlockedClients;
use super::returns::Popped;
use crate::connections::clients::{Acknowledgement, Client, Outcome, User};
use crate::connections::failover::Failover;
use crate::connections::memory::Memory;
use crate::connections::pipeline::{Arrival, Life};
use crate::connections::resends::UncertainWrites;
use crate::connections::session::Session;
use crate::connections::work::{Form, Work};
use crate::execution::backend::{Backend, Failure, Owner, UncertainWrite};
use crate::execution::executor::Executor;
use crate::execution::executor::waiters::{LINGER_TIME, Place, Waiters};
use crate::execution::unit::{Kind, Method, Step, Unit};
use crate::execution::{report, task};

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A command that has never been able to read its keys fails this long after its timeout.
const UNAVAILABLE_TIME_MAX: Duration = Duration::from_secs(10);

/// What the steps of a command use.
pub(crate) struct Needs<'a> {
    pub(crate) executor: &'a mut Executor,
    pub(crate) backend: &'a mut Backend,
    pub(crate) memory: &'a Memory,
    pub(crate) earlier: &'a UncertainWrites,
    pub(crate) unix_ms: u64,
    pub(crate) deadline: Instant,
}

/// The next step of a command.
pub(crate) enum Next {
    Attempt,
    /// An attempt has ended, perhaps with a failure.
    Conclude(Option<Failure>),
    Pause(Failure),
    /// Nothing happens until a request ends, a key changes or a timer fires.
    Wait,
    End(End),
}

/// What the client gets.
pub(crate) enum End {
    Served(Option<Reply>, Option<Popped>),
    Reply(Reply),
    Failed(Failure),
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// An attempt, or a request to resolve a write, is in flight.
    Running,
    /// The client is in the lines of its keys.
    Sleeping,
    /// A request has failed, and a timer will repeat it.
    Pausing,
}

/// A blocking command that has not been answered.
#[derive(Debug)]
pub(crate) struct Blocked {
    command: Blocking,
    /// The command as the client sent it, while `command` is narrowed to one key.
    original: Option<Blocking>,
    client: Arc<Client>,
    place: Place,
    phase: Phase,
    /// The user whose rights were last checked.
    user: Option<Arc<User>>,
    timeout_at: Option<Instant>,
    timer: Option<Instant>,
    /// Whether the next attempt may stay parked for a push.
    lingers: bool,
    /// Whether an attempt has succeeded without serving the client.
    has_waited: bool,
    /// Whether an attempt has found the keys empty, so that nil is a true reply.
    was_empty: bool,
    /// The bytes charged to the gateway, from the moment that the client counts as blocked.
    bytes: usize,
    is_counted: bool,
    /// The reply that ends the command, unless a running attempt serves it.
    interruption: Option<Reply>,
    /// The `CLIENT UNBLOCK` that waits for the command to end.
    unblocked: Option<Acknowledgement>,
    progress: Locked<Progress>,
    /// With redelivery, the number of the latest attempt's first unacknowledged delivery.
    first_delivery: Option<u64>,
    /// The latest attempt's commit, while its outcome is unknown.
    uncertain: Option<UncertainWrite>,
    /// The ID of the connection's earlier uncertain write that is being resolved.
    fence: Option<u64>,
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

impl Blocked {
    /// Whether the client may repeat the command even if an attempt applies. An unacknowledged element returns to its queue.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.first_delivery.is_some() || self.command.only_reads()
    }

    /// Tries the command again, because a key may have elements or a timer has fired.
    pub(crate) fn wake(&mut self, now: Instant, is_ahead: bool) -> Next {
        self.lingers = is_ahead;
        if self.was_empty && self.uncertain.is_none() && self.timeout_at.is_some_and(|at| at <= now) {
            return Next::End(End::Reply(Reply::NilArray));
        }
        Next::Attempt
    }

    /// Handles the answer to the question whether a write was applied.
    pub(crate) fn handle_resolved(&mut self, earlier: &mut UncertainWrites, outcome: task::Outcome) -> Next {
        match (self.fence.take(), outcome) {
            (_, Err(failure)) => Next::Pause(failure),
            (Some(id), Ok(_)) => {
                earlier.settle(id);
                Next::Attempt
            }
            (None, Ok(answer)) => {
                self.uncertain = None;
                Next::Conclude(match answer {
                    Answer::Executed { .. } => None,
                    Answer::Forwarded(report, _) if let Some(findings) = report::findings(&report) => {
                        self.progress.write().findings = findings;
                        None
                    }
                    Answer::NeverApplies => Some(Failure::timeout("its partition did not answer in time")),
                    _ => Some(Failure::Uncertain(None)),
                })
            }
        }
    }

    /// Whether no client will read the reply. A tool such as `nc` closes its sending side at once, and still gets the
    /// result of a command that need not wait.
    pub(crate) fn has_left(&self, session: &Session, life: &Life, arrival: &Arrival) -> bool {
        let may_be_tool = !self.is_counted && session.library.is_unnamed && !arrival.has_timed_out;
        !life.is_serving() || life.has_closed() && !may_be_tool
    }

    /// Cancels the running attempt if the client has left or lost its rights, or was unblocked. Returns whether that is new.
    pub(crate) fn cancel(&mut self, session: &Session, has_left: bool) -> bool {
        if let (Some(old), Some(new)) = (&mut self.user, &session.user)
            && !Arc::ptr_eq(old, new)
        {
            *old = Arc::clone(new);
            self.interruption = check_rights(new, self.original.as_ref().unwrap_or(&self.command))
                .err()
                .or(self.interruption.take());
        }
        (has_left || self.interruption.is_some())
            && !std::mem::replace(&mut self.progress.write().is_cancelled, true)
    }

    /// Decides whether the command may go on waiting.
    pub(crate) fn review(
        &mut self,
        now: Instant,
        failover: &Failover,
        has_left: bool,
        is_lone: bool,
    ) -> Next {
        let is_withdrawn = failover.is_withdrawn();
        let is_interrupted = has_left || self.interruption.is_some();
        let is_undecided =
            self.phase == Phase::Running || self.uncertain.is_some() && !failover.has_stopped(now);
        if is_undecided || !is_interrupted && failover.stop_at().is_none() && !is_withdrawn {
            return Next::Wait;
        }
        let uncertain = self.uncertain.take();
        if let Some(ack) = &self.unblocked {
            ack.report(if uncertain.is_some() { Outcome::Uncertain } else { Outcome::Applied });
        }
        Next::End(match self.interruption.take() {
            _ if uncertain.is_some() => End::Failed(Failure::Uncertain(uncertain)),
            // As in Redis, there is no reply. Workers on ioredis stop by closing their sending side, and would report an error.
            _ if has_left => End::Closed,
            Some(reply) => End::Reply(reply),
            None if is_withdrawn => End::Failed(Failure::isolated()),
            // No command has failed: the worker only has to wait elsewhere.
            None if is_lone => End::Closed,
            None => End::Failed(failover.drain_failure()),
        })
    }

    /// Ends the command with this reply, unless a running attempt has already taken an element.
    pub(crate) fn unblock(&mut self, reply: Reply, ack: Acknowledgement) {
        self.interruption = Some(reply);
        self.unblocked = Some(ack);
    }

    pub(crate) const fn pops(&self) -> bool {
        self.command.pops.is_some()
    }

    pub(crate) const fn is_uncertain(&self) -> bool {
        self.uncertain.is_some()
    }
}

impl BlockedClients {
    pub(crate) fn begin(
        &self,
        now: Instant,
        waiters: &mut Waiters,
        session: &Session,
        command: Blocking,
        timestamp: Option<u64>,
        request_bytes: usize,
    ) -> Result<Box<Blocked>, Reply> {
        // The rights may have changed since the command was admitted, while the connection moved to this thread.
        session.user.iter().try_for_each(|user| check_rights(user, &command))?;
        let key_limit = KEY_LIMIT - UNACKED_KEY_OVERHEAD;
        if self.redelivers && command.pops.is_some() && command.keys().iter().any(|key| key.len() > key_limit)
        {
            let limit = key_limit - session.database.prefix().len();
            return Err(Limit::NameSize.error(format!(
                "ERR with `resp_redeliver`, the key of a blocking pop may have at most {limit} bytes"
            )));
        }
        Ok(Box::new(Blocked {
            client: Arc::clone(&session.client),
            bytes: request_bytes + command.keys().len() * BLOCKED_KEY_BYTES,
            place: waiters.arrive(session.client.id, timestamp),
            phase: Phase::Running,
            user: session.user.clone(),
            timeout_at: command.timeout.map(|timeout| now + timeout),
            timer: None,
            lingers: command.kind != Type::Stream
                && command.keys().iter().any(|key| waiters.is_busy(now, key)),
            has_waited: false,
            was_empty: false,
            is_counted: false,
            interruption: None,
            unblocked: None,
            progress: Default::default(),
            first_delivery: None,
            uncertain: None,
            fence: None,
            original: None,
            command,
        }))
    }

    /// Runs the steps of a command until it waits or ends.
    pub(crate) fn run(&mut self, blocked: &mut Blocked, mut next: Next, mut needs: Needs) -> Option<End> {
        loop {
            next = match next {
                Next::Attempt => self.attempt(blocked, &mut needs),
                Next::Conclude(failure) => self.conclude(blocked, &mut needs, failure),
                Next::Pause(failure) => self.pause(blocked, &mut needs, failure),
                Next::Wait => return None,
                Next::End(end) => return Some(end),
            };
        }
    }

    /// Starts an attempt, or first resolves a write whose outcome is unknown.
    fn attempt(&mut self, blocked: &mut Blocked, needs: &mut Needs) -> Next {
        let Needs { executor, backend, memory, earlier, .. } = needs;
        let is_woken = std::mem::replace(&mut blocked.phase, Phase::Running) == Phase::Sleeping;
        self.set_timer(blocked, None);
        blocked.command.set_time(needs.unix_ms);
        let owner = Owner::Connection(blocked.client.id);
        let command = &blocked.command;
        if let Some(uncertain) = blocked.uncertain.clone() {
            backend.resolve(owner, uncertain, needs.deadline);
            return Next::Wait;
        }
        if command.pops.is_some() && self.returns.bytes() > memory.returned_bytes_max() {
            return Next::Pause(Failure::busy());
        }
        let stores_unacked = self.redelivers && command.pops.is_some();
        blocked.first_delivery = stores_unacked.then(|| self.returns.reserve_deliveries());
        let unacked_queues = if stores_unacked { command.keys() } else { &[] };
        let attempt = Attempt {
            command: command.clone(),
            has_waited: blocked.has_waited,
            reserved: if is_woken || blocked.original.is_some() {
                Vec::new()
            } else {
                executor.waiters.reserved(blocked.place, command)
            },
            unacked_keys: unacked_queues.iter().map(|key| unacked_key(self.unacked_owner, key)).collect(),
            first_delivery: blocked.first_delivery.unwrap_or(0),
            progress: blocked.progress.clone(),
        };
        let lingers = std::mem::take(&mut blocked.lingers) && attempt.reserved.is_empty();
        let mut unit = Unit::new(blocked.client.id, vec![Step::Op(attempt.into_op())], needs.deadline);
        let lingers_until =
            earliest([Some(backend.now + LINGER_TIME), blocked.timeout_at]).filter(|_| lingers);
        unit.kind = lingers_until.map_or(Kind::Atomic(Vec::new()), Kind::Lingering);
        // The readers of a stream wake together, and share optimistic transactions only if they queue.
        if is_woken {
            unit.method = Method::QueuedTxn;
        }
        if !self.batches {
            unit.batch_max = 1;
        }
        let work = Work::Unit(unit, Form::Single);
        if let Some(uncertain) = earlier.obstacle(backend, &work).cloned() {
            blocked.fence = Some(uncertain.id);
            backend.resolve(owner, uncertain, needs.deadline);
        } else if let Work::Unit(unit, _) = work {
            executor.submit(backend, unit);
        }
        Next::Wait
    }

    /// Handles the end of an attempt's transaction.
    fn conclude(&mut self, blocked: &mut Blocked, needs: &mut Needs, failure: Option<Failure>) -> Next {
        let Needs { executor: Executor { waiters, .. }, backend, .. } = needs;
        if let Some(failure @ Failure::Uncertain(Some(uncertain))) = &failure {
            blocked.uncertain = Some(uncertain.clone());
            mutate!(backend, PopRepeated => blocked.uncertain = None);
            return Next::Pause(failure.clone());
        }
        let findings = std::mem::take(&mut blocked.progress.write().findings);
        // A full store admits a delivery only if one partition sees the whole commit, with the removal that pays for it.
        if let (Some(Failure::Refused(_)), Some((at, _)), None) =
            (&failure, &findings.popped, &blocked.original)
            && blocked.first_delivery.is_some()
        {
            let narrowed = blocked.command.narrowed(*at);
            blocked.original = Some(std::mem::replace(&mut blocked.command, narrowed));
            return Next::Attempt;
        }
        match failure {
            None if findings.reply.is_some() => self.serve(backend.now, waiters, blocked, findings),
            None if blocked.original.is_some() => {
                Next::Pause(Failure::timeout("another client took the element"))
            }
            None => self.sleep(blocked, needs, &findings),
            // The cluster has forgotten the outcome, but the deliveries exist exactly if the pop was applied.
            Some(Failure::Uncertain(_)) if blocked.first_delivery.is_some() => {
                self.requeue_unacked(backend.now, blocked, &findings);
                Next::Pause(Failure::timeout("its partition did not answer in time"))
            }
            Some(failure @ (Failure::Uncertain(_) | Failure::Refused(_))) => Next::End(End::Failed(failure)),
            Some(failure) => Next::Pause(failure),
        }
    }

    fn serve(&mut self, now: Instant, waiters: &mut Waiters, blocked: &Blocked, findings: Findings) -> Next {
        let Findings { reply, states, popped, .. } = findings;
        waiters.observe(&blocked.command, &states);
        if blocked.command.kind != Type::Stream {
            let key = &blocked.command.keys()[popped.as_ref().map_or(0, |(at, _)| *at)];
            waiters.handle_served(now, key);
        }
        let popped = popped.map(|(at, elements)| self.take_popped(now, blocked, at, elements));
        Next::End(End::Served(reply, popped))
    }

    /// Takes responsibility for the elements that an attempt has removed from the key with this index.
    fn take_popped(&mut self, now: Instant, blocked: &Blocked, at: usize, elements: Vec<Element>) -> Popped {
        let queue = &blocked.command.keys()[at];
        let Some(first) = blocked.first_delivery else { return Popped::unstored(queue, elements) };
        let key = unacked_key(self.unacked_owner, queue);
        self.returns.hold(now, &key);
        Popped::Unacked(key, first..first + elements.len() as u64)
    }

    /// Puts back whatever an attempt of unknown outcome has popped.
    fn requeue_unacked(&mut self, now: Instant, blocked: &Blocked, findings: &Findings) {
        let Some(first) = blocked.first_delivery else { return };
        // A forwarded attempt leaves no findings here, and may have popped one element of any key.
        for (at, queue) in blocked.command.keys().iter().enumerate() {
            let popped = findings.popped.as_ref().filter(|popped| popped.0 == at);
            let count = popped.map_or(1, |(_, elements)| elements.len() as u64);
            let key = unacked_key(self.unacked_owner, queue);
            self.returns.hold(now, &key);
            self.returns.put_back(now, Popped::Unacked(key, first..first + count));
        }
    }

    fn sleep(&mut self, blocked: &mut Blocked, needs: &mut Needs, findings: &Findings) -> Next {
        if let Err(failure) = self.register(needs.memory, blocked) {
            return Next::End(End::Failed(failure));
        }
        if !std::mem::replace(&mut blocked.has_waited, true) {
            blocked.command.fix(&findings.last_ids);
        }
        blocked.was_empty |= findings.is_empty;
        needs.executor.waiters.leave(blocked.place);
        needs.executor.waiters.sleep(blocked.place, &blocked.command, &findings.states);
        self.set_timer(blocked, blocked.timeout_at);
        blocked.phase = Phase::Sleeping;
        Next::Wait
    }

    /// Waits briefly after a failed request. The client leaves its lines meanwhile, so that it delays no client whose
    /// partitions are all available.
    fn pause(&mut self, blocked: &mut Blocked, needs: &mut Needs, failure: Failure) -> Next {
        let now = needs.backend.now;
        if let Some(original) = blocked.original.take_if(|_| blocked.uncertain.is_none()) {
            blocked.command = original;
        }
        let is_overdue =
            !blocked.was_empty && blocked.timeout_at.is_some_and(|at| at + UNAVAILABLE_TIME_MAX <= now);
        if (self.register(needs.memory, blocked).is_err() || is_overdue) && blocked.uncertain.is_none() {
            return Next::End(End::Failed(failure));
        }
        needs.executor.waiters.leave(blocked.place);
        self.set_timer(blocked, Some(now + RETRY_PAUSE));
        blocked.phase = Phase::Pausing;
        Next::Wait
    }

    /// Counts the client as blocked, unless it is counted already.
    fn register(&mut self, memory: &Memory, blocked: &mut Blocked) -> Result<(), Failure> {
        if blocked.is_counted {
            return Ok(());
        }
        let bytes_max = memory.blocked_bytes_max();
        if self.bytes + blocked.bytes > bytes_max / self.divisor {
            return Err(Limit::Connections.error(format!(
                "ERR the blocked commands of this daemon would exceed {bytes_max} bytes, where each key adds \
                 {BLOCKED_KEY_BYTES} bytes; wait for fewer keys, or use another daemon"
            )));
        }
        blocked.is_counted = true;
        self.bytes += blocked.bytes;
        self.add(&blocked.client);
        Ok(())
    }

    fn set_timer(&mut self, blocked: &mut Blocked, at: Option<Instant>) {
        if let Some(old) = std::mem::replace(&mut blocked.timer, at) {
            self.timers.remove(&(old, blocked.place));
        }
        self.timers.extend(at.map(|at| (at, blocked.place)));
    }

    /// Forgets a command that has ended, and returns whether its client has counted as blocked.
    pub(crate) fn end(
        &mut self,
        waiters: &mut Waiters,
        kept: &mut Vec<Acknowledgement>,
        blocked: &mut Blocked,
    ) -> bool {
        self.set_timer(blocked, None);
        waiters.leave(blocked.place);
        kept.extend(blocked.unblocked.take());
        if blocked.is_counted {
            self.bytes -= blocked.bytes;
            self.remove(&blocked.client);
        }
        blocked.is_counted
    }
}
