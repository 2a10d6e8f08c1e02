//! A client process: the sans-IO client, and workers that send it random operations.

mod answers;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use haystack_client::core::{Answer, Client, Completion, OpId, Operation};
use haystack_client::{Error, Ticket};
use haystack_kit::Dice;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, Version};
use haystack_wire::message::client::{Effect, Expect, Versioned};

use crate::check::excuses::Excuses;
use crate::check::journal::Journal;
use crate::check::linear::{Action, Held};
use crate::check::references::ReferenceLogs;
use crate::check::{Check, ensure};
use crate::clock::Clock;
use crate::history::{History, Status};
use crate::operations::{Observed, User};
use crate::redis::Ledger;
use crate::scenario::{Load, SECONDS};
use crate::value;
use answers::{not_closed, on_page, on_stale_read, settle};

/// The timeout for resolving a write with an unknown outcome.
const RESOLVE_TIMEOUT: u64 = 3 * SECONDS;
/// The timeout for closing sessions.
const CLOSE_TIMEOUT: u64 = 2 * SECONDS;
/// Bytes of keys and values that a scan asks for.
const SCAN_BYTES: u32 = 2_000;

/// The history and reference logs of a run, shared by all clients and checkers.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) keys: Vec<String>,
    pub(crate) history: History,
    pub(crate) references: ReferenceLogs,
    pub(crate) excuses: Excuses,
    pub(crate) journal: Journal,
    /// Writes with an unknown outcome: their index in the history, and the ticket that resolves them.
    pub(crate) tickets: Vec<(usize, Ticket)>,
    pub(crate) seen: AnswerCounts,
    pub(crate) observed: Rc<RefCell<Observed>>,
    pub(crate) redis: Rc<RefCell<Ledger>>,
    /// The number of admin replies, by outcome and kind of request.
    pub(crate) orders: BTreeMap<(&'static str, &'static str), u64>,
}

macro_rules! answer_counts {
    ($($name:ident)*) => {
        /// The number of answers of each kind.
        #[derive(Debug, Default)]
        pub(crate) struct AnswerCounts { $($name: u64,)* }

        impl AnswerCounts {
            pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name)),*].into_iter()
            }
        }
    };
}

answer_counts! {
    reads writes mismatches stale_reads pages refused unknown timeouts unreachable sessions_expired
    resolved_applied resolved_never_applies resolved_expired resolves_given_up answered_after_retries
}

/// The event that a worker is waiting for.
#[derive(Clone, Copy, Debug)]
enum Waits {
    /// The time of the worker's next operation.
    Until(u64),
    /// The answer to an operation that is recorded in the history.
    Answer { op: usize, id: OpId },
    /// The answer to a stale read, which is checked but not recorded.
    StaleRead { key: u32, id: OpId },
    /// A page of a scan.
    Page { group: GroupId, after: Option<u32>, id: OpId },
    /// The resolution of a write with an unknown outcome.
    Resolve { op: usize, id: OpId },
}

/// Runs one operation at a time.
#[derive(Clone, Debug)]
struct Worker {
    client: u32,
    waits: Waits,
}

/// An operation that a phase or script has requested.
#[derive(Clone, Debug)]
enum Task {
    Get(u32),
    Put(u32),
    Resolve(usize, Ticket),
}

/// A client with its workload.
pub(crate) struct Actor {
    pub(crate) core: Client,
    /// The `--operations` workloads that run on this client.
    pub(crate) user: Option<User>,
    workers: Vec<Worker>,
    /// Every client number that the workers have used in the history.
    numbers: Vec<u32>,
    dice: Dice,
    load: Load,
    /// The latest value and version that this client saw for each key.
    known: BTreeMap<u32, (Held, Option<Version>)>,
    /// Requested operations, which run before random ones.
    tasks: Vec<Task>,
    /// Whether the workers start random operations.
    pub(crate) active: bool,
    /// If set, no operation times out before this time.
    pub(crate) deadline: Option<u64>,
    /// Completions that are yet to be checked.
    pub(crate) completed: VecDeque<Completion>,
    /// The requests that a schedule has submitted, with their outcomes.
    pub(crate) scripted: BTreeMap<OpId, Option<Result<Answer, Error>>>,
}

impl std::fmt::Debug for Actor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Actor").field("places", &self.workers).finish_non_exhaustive()
    }
}

impl Record {
    /// The group that currently holds a key.
    pub(crate) fn group_of(&self, key: u32) -> Option<GroupId> {
        self.references.group_of(self.keys[key as usize].as_bytes())
    }
}

impl Actor {
    pub(crate) fn new(core: Client, load: Load, mut dice: Dice, history: &mut History, now: u64) -> Self {
        let depth = dice.range(load.depth.0, load.depth.1);
        let workers: Vec<Worker> = (0..depth)
            .map(|_| Worker {
                client: history.client(),
                waits: Waits::Until(now + dice.below(load.think + 1)),
            })
            .collect();
        Self {
            core,
            user: None,
            numbers: workers.iter().map(|worker| worker.client).collect(),
            workers,
            dice,
            load,
            known: BTreeMap::new(),
            tasks: Vec::new(),
            active: true,
            deadline: None,
            completed: VecDeque::new(),
            scripted: BTreeMap::new(),
        }
    }

    /// The next time at which a worker or task is due.
    pub(crate) fn wakes(&self) -> u64 {
        let idle = self.active || !self.tasks.is_empty();
        let wakes = self.workers.iter().map(|worker| match worker.waits {
            Waits::Until(at) if idle => at,
            _ => u64::MAX,
        });
        wakes.chain(self.user.as_ref().map(User::wakes)).min().unwrap_or(u64::MAX)
    }

    /// Whether no operation is pending in a `live` group. Other groups may never answer.
    pub(crate) fn is_idle(&self, record: &Record, live: &impl Fn(GroupId) -> bool) -> bool {
        let of_key = |key: u32| record.references.group_of(record.keys[key as usize].as_bytes());
        let of_op = |op: usize| of_key(record.history.ops[op].key);
        let waits = |worker: &Worker| match worker.waits {
            Waits::Until(_) => false,
            Waits::Answer { op, .. } | Waits::Resolve { op, .. } => of_op(op).is_some_and(live),
            Waits::StaleRead { key, .. } => of_key(key).is_some_and(live),
            // Do not wait for a scan while the group has locked keys, since an abandoned transaction may be blocking
            // it. The UNLOCK check covers that case, with a longer timeout.
            Waits::Page { group, .. } => {
                live(group)
                    && !record.references.get(group).is_some_and(|reference| reference.model.has_locks())
            }
        };
        self.tasks.is_empty() && !self.workers.iter().any(waits)
    }

    /// Describes what each worker and task is waiting for, for violation reports.
    pub(crate) fn waits_for(&self) -> String {
        let waits = self.workers.iter().map(|worker| format!("{:?}", worker.waits));
        waits.chain(self.user.iter().flat_map(User::waits_for)).collect::<Vec<_>>().join(", ")
    }

    /// The client numbers of this process in the history.
    pub(crate) fn numbers(&self) -> &[u32] {
        &self.numbers
    }

    /// Queues a read of each key.
    pub(crate) fn read_all(&mut self, keys: impl Iterator<Item = u32>) {
        self.tasks.extend(keys.map(Task::Get));
    }

    /// Queues a write to each key.
    pub(crate) fn write_all(&mut self, keys: impl Iterator<Item = u32>) {
        self.tasks.extend(keys.map(Task::Put));
    }

    /// Queues the resolution of each write.
    pub(crate) fn resolve_all(&mut self, tickets: Vec<(usize, Ticket)>) {
        self.tasks.extend(tickets.into_iter().map(|(op, ticket)| Task::Resolve(op, ticket)));
    }

    /// Starts an operation on every worker that is due.
    pub(crate) fn begin(&mut self, now: u64, clock: Clock, record: &mut Record) {
        for at in 0..self.workers.len() {
            if !matches!(self.workers[at].waits, Waits::Until(due) if due <= now) {
                continue;
            }
            match self.tasks.pop() {
                Some(Task::Get(key)) => self.ask(at, now, clock, record, key, Action::Get, 0),
                Some(Task::Put(key)) => {
                    let value = record.history.next_value();
                    self.ask(at, now, clock, record, key, Action::Put(value), 8);
                }
                Some(Task::Resolve(op, ticket)) => self.resolve(at, now, clock, op, ticket),
                None if self.active => self.draw(at, now, clock, record),
                None => {}
            }
        }
    }

    fn due(&mut self, now: u64, clock: Clock) -> Instant {
        let (least, most) = self.load.timeout;
        let timeout = now + self.dice.range(least, most);
        clock.at(self.deadline.map_or(timeout, |deadline| deadline.max(timeout)))
    }

    fn draw(&mut self, at: usize, now: u64, clock: Clock, record: &mut Record) {
        if self.dice.chance(self.load.close) {
            self.core.close_sessions(clock.at(now), clock.at(now + CLOSE_TIMEOUT));
        }
        let key = self.dice.index(record.keys.len()) as u32;
        let value = record.history.next_value();
        let mut length = self.dice.range(self.load.small.0, self.load.small.1) as usize;
        if self.dice.chance(self.load.large.0) {
            length = self.dice.range(1, self.load.large.1) as usize;
        }
        match self.dice.weighted(&self.load.mix) {
            Some(1) => self.ask(at, now, clock, record, key, Action::Put(value), length),
            Some(2) => self.ask(at, now, clock, record, key, Action::Delete, 0),
            Some(3) => {
                let expect = self.known.get(&key).and_then(|(held, _)| *held);
                self.ask(at, now, clock, record, key, Action::Cas { expect, new: value }, length);
            }
            Some(4) => self.stale_read(at, now, clock, record, key),
            Some(5) => self.scan(at, now, clock, record, key),
            _ => self.ask(at, now, clock, record, key, Action::Get, 0),
        }
    }

    #[expect(clippy::too_many_arguments, reason = "an operation with its circumstances")]
    fn ask(
        &mut self,
        at: usize,
        now: u64,
        clock: Clock,
        record: &mut Record,
        key: u32,
        action: Action,
        length: usize,
    ) {
        let name = Bytes::copy_from_slice(record.keys[key as usize].as_bytes());
        let operation = match action {
            Action::Get => Operation::get(name),
            Action::Put(value) => Operation::put(name, value::encode(value, length)),
            Action::Delete => Operation::delete(name),
            Action::Cas { expect, new } => {
                let expect = self.expectation(key, expect, record);
                Operation::cas(name, expect, value::encode(new, length))
            }
        };
        let due = self.due(now, clock);
        let op = record.history.begin(self.workers[at].client, key, action, length, now);
        match self.core.submit(clock.at(now), operation, due) {
            Ok(id) => self.workers[at].waits = Waits::Answer { op, id },
            Err(_) => {
                let op = &mut record.history.ops[op];
                op.status = Status::Failed;
                op.end = Some(now);
                self.rest(at, now);
            }
        }
    }

    /// Expresses a CAS expectation by version or by value, at random.
    fn expectation(&mut self, key: u32, expect: Held, record: &Record) -> Expect {
        let Some(value) = expect else { return Expect::Absent };
        let version = self.known.get(&key).and_then(|(_, version)| *version);
        match version {
            Some(version) if self.dice.coin() => Expect::Version(version),
            _ => Expect::Value(value::encode(value, record.history.ops[value as usize - 1].length)),
        }
    }

    fn stale_read(&mut self, at: usize, now: u64, clock: Clock, record: &Record, key: u32) {
        let name = Bytes::copy_from_slice(record.keys[key as usize].as_bytes());
        let due = self.due(now, clock);
        match self.core.submit(clock.at(now), Operation::Get { key: name, stale: true }, due) {
            Ok(id) => self.workers[at].waits = Waits::StaleRead { key, id },
            Err(_) => self.rest(at, now),
        }
    }

    fn scan(&mut self, at: usize, now: u64, clock: Clock, record: &Record, key: u32) {
        let parts = self.core.map().into_iter().flat_map(|map| &map.partitions);
        let parts: Vec<_> = parts.map(|part| (part.group, part.slots())).collect();
        let Some((group, slots)) = self.dice.pick(&parts) else { return self.rest(at, now) };
        let after = self.dice.coin().then_some(key);
        let name = after.map(|key| Bytes::copy_from_slice(record.keys[key as usize].as_bytes()));
        let due = self.due(now, clock);
        let scan = Operation::Scan { slots, after: name, limit: SCAN_BYTES };
        match self.core.submit(clock.at(now), scan, due) {
            Ok(id) => self.workers[at].waits = Waits::Page { group, after, id },
            Err(_) => self.rest(at, now),
        }
    }

    fn resolve(&mut self, at: usize, now: u64, clock: Clock, op: usize, ticket: Ticket) {
        let due = clock.at(self.deadline.unwrap_or(0).max(now + RESOLVE_TIMEOUT));
        match self.core.submit(clock.at(now), Operation::Resolve(ticket), due) {
            Ok(id) => self.workers[at].waits = Waits::Resolve { op, id },
            Err(_) => self.rest(at, now),
        }
    }

    fn rest(&mut self, at: usize, now: u64) {
        self.workers[at].waits = Waits::Until(now + self.dice.wait(self.load.think));
    }

    /// Hands the workload tasks their completions, and keeps all others in [`Self::completed`].
    pub(crate) fn collect(&mut self, who: &str, references: &mut ReferenceLogs) -> Check {
        while let Some(completion) = self.core.poll_completion() {
            self.completed.extend(match &mut self.user {
                Some(user) => user.handle_completion(who, references, completion)?,
                None => Some(completion),
            });
        }
        Ok(())
    }

    /// Checks and records the operations that have completed.
    pub(crate) fn end(&mut self, who: &str, now: u64, clock: Clock, record: &mut Record) -> Check {
        self.collect(who, &mut record.references)?;
        while let Some(completion) = self.completed.pop_front() {
            if let Some(outcome @ None) = self.scripted.get_mut(&completion.op) {
                *outcome = Some(completion.outcome);
                continue;
            }
            let Some(at) = self.workers.iter().position(|worker| worker.waits.is_for(completion.op)) else {
                ensure!(false, Integrity, "{who} got an unexpected or duplicate answer");
                return Ok(());
            };
            record.seen.answered_after_retries +=
                u64::from(completion.attempts > 1 && completion.outcome.is_ok());
            match self.workers[at].waits {
                Waits::Answer { op, .. } => self.on_answer(who, at, now, clock, record, op, completion)?,
                Waits::Resolve { op, .. } => self.on_resolved(who, at, now, record, op, completion)?,
                Waits::StaleRead { key, .. } => {
                    self.rest(at, now);
                    on_stale_read(who, record, key, &completion)?;
                }
                Waits::Page { after, .. } => {
                    self.rest(at, now);
                    on_page(who, record, after, &completion)?;
                }
                Waits::Until(_) => {}
            }
        }
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "an answer with its circumstances")]
    fn on_answer(
        &mut self,
        who: &str,
        at: usize,
        now: u64,
        clock: Clock,
        record: &mut Record,
        op: usize,
        completion: Completion,
    ) -> Check {
        let asked = &mut record.history.ops[op];
        asked.session = completion.session;
        match completion.outcome {
            Ok(answer) => {
                self.learn(asked.key, asked.action, &answer);
                self.rest(at, now);
                settle(who, now, record, op, completion.group, &answer)
            }
            Err(Error::Unknown(ticket)) => {
                asked.session = Some((ticket.session, ticket.seq));
                asked.status = Status::Unknown;
                record.seen.unknown += 1;
                if self.dice.chance(self.load.resolve) {
                    self.resolve(at, now, clock, op, ticket);
                } else {
                    record.tickets.push((op, ticket));
                    self.renumber_worker(at, now, record);
                }
                Ok(())
            }
            Err(error) => {
                self.on_error(at, now, record, op, &error);
                match &error {
                    Error::SessionExpired { ticket, .. } => {
                        not_closed(who, record, ticket.session, ticket.seq)
                    }
                    _ => Ok(()),
                }
            }
        }
    }

    fn on_error(&mut self, at: usize, now: u64, record: &mut Record, op: usize, error: &Error) {
        let seen = &mut record.seen;
        match error {
            Error::SessionExpired { .. } => seen.sessions_expired += 1,
            Error::Timeout(_) => seen.timeouts += 1,
            Error::Unreachable(_) => seen.unreachable += 1,
            _ => seen.refused += 1,
        }
        let asked = &mut record.history.ops[op];
        if let Error::SessionExpired { ticket, .. } | Error::Unknown(ticket) = error {
            asked.session = Some((ticket.session, ticket.seq));
        }
        if error.is_definite() || asked.action == Action::Get {
            asked.status = Status::Failed;
            asked.end = Some(now);
            self.rest(at, now);
        } else {
            // The write may have been applied, but cannot be applied after this point.
            asked.status = Status::Unknown;
            asked.settled = Some(now);
            self.renumber_worker(at, now, record);
        }
    }

    /// Gives a worker a new client number, because its last operation stays open in the history.
    fn renumber_worker(&mut self, at: usize, now: u64, record: &mut Record) {
        self.workers[at].client = record.history.client();
        self.numbers.push(self.workers[at].client);
        self.rest(at, now);
    }

    fn on_resolved(
        &mut self,
        who: &str,
        at: usize,
        now: u64,
        record: &mut Record,
        op: usize,
        completion: Completion,
    ) -> Check {
        match completion.outcome {
            Ok(Answer::NeverApplies) => {
                record.seen.resolved_never_applies += 1;
                let asked = &mut record.history.ops[op];
                asked.status = Status::Failed;
                asked.end = Some(now);
                self.rest(at, now);
                Ok(())
            }
            Ok(Answer::Expired) => {
                record.seen.resolved_expired += 1;
                record.history.ops[op].settled = Some(now);
                self.renumber_worker(at, now, record);
                match record.history.ops[op].session {
                    Some((session, seq)) => not_closed(who, record, session, seq),
                    None => Ok(()),
                }
            }
            Ok(answer) => {
                record.seen.resolved_applied += 1;
                self.rest(at, now);
                settle(who, now, record, op, completion.group, &answer)
            }
            Err(_) => {
                record.seen.resolves_given_up += 1;
                self.renumber_worker(at, now, record);
                Ok(())
            }
        }
    }

    /// Remembers the value and version in an answer, for later CAS operations.
    fn learn(&mut self, key: u32, action: Action, answer: &Answer) {
        let of = |found: &Option<Versioned>| match found {
            Some(found) => (value::decode(&found.value), Some(found.version)),
            None => (None, None),
        };
        let known = match (action, answer) {
            (_, Answer::Read { found, .. }) => of(found),
            (_, Answer::Applied { effect: Effect::Mismatch { actual }, .. }) => of(actual),
            (Action::Delete, _) => (None, None),
            (Action::Put(value) | Action::Cas { new: value, .. }, Answer::Applied { at, .. }) => {
                (Some(value), Some(*at))
            }
            _ => return,
        };
        self.known.insert(key, known);
    }
}

impl Waits {
    fn is_for(self, op: OpId) -> bool {
        match self {
            Self::Answer { id, .. }
            | Self::StaleRead { id, .. }
            | Self::Page { id, .. }
            | Self::Resolve { id, .. } => id == op,
            Self::Until(_) => false,
        }
    }
}
