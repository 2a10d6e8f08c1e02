//! The workloads' interface to the client. Workloads are `async` functions, which their [`User`](super::user::User)
//! polls in virtual time.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use haystack_client::core::data::{self, Answer, Request};
use haystack_client::{Error, Usage};
use haystack_kit::Dice;
use haystack_wire::Instant;
use haystack_wire::message::client::{Effect, Refusal, Versioned};
use haystack_wire::message::data::{Action, Item, Op, OpResult, Transaction, Verdict};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::rows::Base;
use haystack_wire::unlisted_variant;

use super::calls::{self, Call, Outcome};
use super::{Mix, Observed, Workload};
use crate::check::{Property, Violation};
use crate::clock::Clock;
use crate::scenario::{MILLIS, SECONDS};

/// The timeout for resolving an unknown outcome.
const RESOLVE_TIMEOUT: u64 = 3 * SECONDS;

/// State shared between a task and the `User` that polls it.
#[derive(Debug)]
pub(crate) struct Mailbox {
    pub(crate) now: u64,
    pub(crate) clock: Clock,
    pub(crate) map: Option<Rc<PartitionMap>>,
    /// Whether workloads may start new operations.
    pub(crate) is_active: bool,
    /// When the task wants to be polled, unless a reply comes first.
    pub(crate) wakes: u64,
    /// Requests to submit, with their numbers and deadlines.
    pub(crate) requests: Vec<(u64, Request, Instant)>,
    pub(crate) replies: VecDeque<(u64, Result<Answer, Error>)>,
}

/// A workload task's handle to its client, the clock and the recorded history.
pub(crate) struct Io {
    pub(crate) dice: Dice,
    pub(crate) mix: Mix,
    pub(crate) mailbox: Rc<RefCell<Mailbox>>,
    pub(crate) observed: Rc<RefCell<Observed>>,
    pub(crate) sent: u64,
}

impl Io {
    /// The simulated time, without the drift of the client's clock.
    pub(crate) fn now(&self) -> u64 {
        self.mailbox.borrow().now
    }

    pub(crate) fn clock(&self) -> Clock {
        self.mailbox.borrow().clock
    }

    /// The time by the client's clock.
    pub(crate) fn local(&self) -> Instant {
        self.clock().at(self.now())
    }

    pub(crate) fn observed(&self) -> RefMut<'_, Observed> {
        self.observed.borrow_mut()
    }

    pub(crate) fn count(&self, name: &'static str) {
        self.observed().count(name, 1);
    }

    /// A positive number that no other call returns.
    pub(crate) fn unique(&self) -> u64 {
        let mut observed = self.observed();
        observed.numbers += 1;
        observed.numbers
    }

    pub(crate) fn is_active(&self) -> bool {
        self.mailbox.borrow().is_active
    }

    /// Waits until the client has a partition map, and returns it.
    pub(crate) async fn map(&self) -> Rc<PartitionMap> {
        loop {
            if let Some(map) = self.mailbox.borrow().map.clone() {
                return map;
            }
            self.sleep(50 * MILLIS).await;
        }
    }

    pub(crate) async fn sleep(&self, nanos: u64) {
        let until = self.now() + nanos;
        poll_fn(|_| {
            let mut mailbox = self.mailbox.borrow_mut();
            mailbox.wakes = until;
            if mailbox.now >= until { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Sleeps for the think time, and returns whether the workload should continue.
    pub(crate) async fn think(&mut self) -> bool {
        let nanos = self.dice.wait(self.mix.think);
        self.sleep(nanos).await;
        self.is_active()
    }

    pub(crate) fn timeout(&mut self) -> u64 {
        self.dice.range(self.mix.timeout.0, self.mix.timeout.1)
    }

    /// Submits a request, and returns the number that its reply will have.
    fn send(&mut self, request: Request, deadline: Instant) -> u64 {
        self.sent += 1;
        self.mailbox.borrow_mut().requests.push((self.sent, request, deadline));
        self.sent
    }

    /// Waits for the reply to request `number`, or for any reply if that is `None`. Times out at `until`.
    async fn receive(&self, until: u64, number: Option<u64>) -> Option<(u64, Result<Answer, Error>)> {
        poll_fn(|_| {
            let mut mailbox = self.mailbox.borrow_mut();
            mailbox.wakes = until;
            let at = mailbox.replies.iter().position(|(to, _)| number.is_none_or(|number| number == *to));
            match at.and_then(|at| mailbox.replies.remove(at)) {
                None if mailbox.now < until => Poll::Pending,
                reply => Poll::Ready(reply),
            }
        })
        .await
    }

    /// Submits a request and waits for its reply.
    pub(crate) async fn ask(&mut self, request: Request, timeout: u64) -> Result<Answer, Error> {
        let number = self.send(request, self.clock().at(self.now() + timeout));
        loop {
            if let Some((_, reply)) = self.receive(u64::MAX, Some(number)).await {
                return reply;
            }
        }
    }

    /// Runs a transaction and records it. If an equivalent plain operation exists, sends that operation instead with
    /// the probability `mix.plain`.
    pub(crate) async fn run(
        &mut self,
        workload: Workload,
        transaction: Transaction,
    ) -> Result<Outcome, Violation> {
        let plain = calls::as_plain(&transaction).filter(|_| self.dice.chance(self.mix.plain));
        self.count(if plain.is_some() { "plain_operations" } else { "transactions" });
        let request = plain.map_or_else(|| transaction.clone().into(), Request::from);
        self.record(workload, transaction, request).await
    }

    /// Runs a large commit and records it.
    pub(crate) async fn commit(
        &mut self,
        workload: Workload,
        commit: data::LargeCommit,
    ) -> Result<Outcome, Violation> {
        let transaction = commit.transaction.clone();
        self.record(workload, transaction, Request::Large(Box::new(commit))).await
    }

    async fn record(
        &mut self,
        workload: Workload,
        transaction: Transaction,
        request: Request,
    ) -> Result<Outcome, Violation> {
        let form = request.form();
        let is_large = matches!(request, Request::Large(_));
        let is_move =
            |op: &Op| matches!(&op.action, Action::Edit(edit) if matches!(edit.base, Base::Moved(_)));
        let has_move = transaction.then.iter().any(is_move);
        let number = self.observed().calls.len();
        let is_read = transaction.is_read_only();
        let start = self.now();
        let end = u64::MAX;
        let call = Call { workload, transaction, is_large, start, end, outcome: Outcome::Unknown };
        self.observed().calls.push(call);

        let timeout = self.timeout();
        let mut reply = self.ask(request, timeout).await;
        if let Err(Error::Unknown(ticket)) = &reply
            && self.dice.chance(self.mix.resolve)
        {
            let resolve = Request::Resolve(ticket.clone(), form);
            if let Ok(resolved) = self.ask(resolve, RESOLVE_TIMEOUT).await {
                self.count("resolved");
                reply = Ok(resolved);
            }
        }
        let outcome = match reply {
            // A split has separated the keys of a move.
            Err(Error::Usage(Usage::NoPartition { .. })) if has_move => Outcome::Failed,
            reply => outcome(reply, is_read)?,
        };
        let mut observed = self.observed();
        if outcome != Outcome::Unknown {
            observed.calls[number].end = self.now();
        }
        observed.calls[number].outcome = outcome.clone();
        Ok(outcome)
    }

    /// Repeats a transaction until it is answered.
    pub(crate) async fn retry(
        &mut self,
        workload: Workload,
        transaction: Transaction,
    ) -> Result<Outcome, Violation> {
        loop {
            if let done @ Outcome::Done(_) = self.run(workload, transaction.clone()).await? {
                return Ok(done);
            }
            self.sleep(50 * MILLIS).await;
        }
    }
}

fn outcome(reply: Result<Answer, Error>, is_read: bool) -> Result<Outcome, Violation> {
    let got = |found: Option<Versioned>| vec![OpResult::Got(found.map(Item::from))];
    Ok(match reply {
        Ok(Answer::Executed { verdict, .. }) => Outcome::Done(verdict),
        Ok(Answer::Read { found, .. }) => Outcome::Done(Verdict::Then(got(found))),
        Ok(Answer::Applied { effect, .. }) => Outcome::Done(match effect {
            Effect::Written => Verdict::Then(vec![OpResult::Done { previous: None }]),
            Effect::Deleted { previous } => Verdict::Then(vec![OpResult::Done { previous }]),
            Effect::Mismatch { actual } => Verdict::Otherwise(got(actual)),
            _ => unlisted_variant(),
        }),
        Ok(Answer::NeverApplies) => Outcome::Failed,
        Ok(Answer::Expired) => Outcome::Unknown,
        Ok(_) | Err(Error::Protocol(_) | Error::Usage(_) | Error::Refused(Refusal::Malformed)) => {
            return Err(Violation::new(
                Property::Integrity,
                format!("a valid transaction ended in {reply:?}"),
            ));
        }
        Err(error) if is_read || error.is_definite() => Outcome::Failed,
        Err(_) => Outcome::Unknown,
    })
}

/// A client-side state machine that issues several requests, such as a listing or a watch.
pub(crate) trait Machine {
    fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(data::Tag, Request)>;
    fn handle_outcome(&mut self, tag: data::Tag, outcome: Result<Answer, Error>, now: Instant);
    fn poll_timeout(&self) -> Option<Instant>;
}

macro_rules! machines {
    ($($machine:ty),*) => {$(
        impl Machine for $machine {
            fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(data::Tag, Request)> {
                self.poll_request(map, now)
            }
            fn handle_outcome(&mut self, tag: data::Tag, outcome: Result<Answer, Error>, now: Instant) {
                self.handle_outcome(tag, outcome, now);
            }
            fn poll_timeout(&self) -> Option<Instant> {
                self.poll_timeout()
            }
        }
    )*};
}

machines!(data::Lister, data::Watcher, data::Lease, data::Registration);

/// Runs a [`Machine`].
pub(crate) struct Driver<M> {
    pub(crate) machine: M,
    tags: BTreeMap<u64, data::Tag>,
}

impl<M: Machine> Driver<M> {
    pub(crate) const fn new(machine: M) -> Self {
        Self { machine, tags: BTreeMap::new() }
    }

    /// Submits the machine's requests, and waits for a reply, the machine's timeout or `until`, whichever is first.
    pub(crate) async fn step(&mut self, io: &mut Io, until: u64) {
        let map = io.map().await;
        while let Some((tag, request)) = self.machine.poll_request(&map, io.local()) {
            let deadline = io.local() + request.wait() + Duration::from_nanos(io.timeout());
            self.tags.insert(io.send(request, deadline), tag);
        }
        let timeout = self.machine.poll_timeout().map_or(u64::MAX, |due| io.clock().when(due));
        // Always advance time, so that a machine that is always due fails the liveness check instead of hanging the
        // run.
        let Some((number, reply)) = io.receive(timeout.min(until).max(io.now() + 1), None).await else {
            return;
        };
        let Some(tag) = self.tags.remove(&number) else { return };
        self.machine.handle_outcome(tag, reply, io.local());
    }
}
