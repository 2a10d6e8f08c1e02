//! Runs the workload tasks of one client process. They share the process's `Client` with the plain key-value workload.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use haystack_client::Error;
use haystack_client::core::data::{Answer, Request};
use haystack_client::core::{Client, Completion, OpId};
use haystack_kit::Dice;

use super::io::{Io, Mailbox};
use super::{Mix, Observed, reference};
use crate::check::references::ReferenceLogs;
use crate::check::{Check, Violation};
use crate::clock::Clock;

struct Task {
    future: Pin<Box<dyn Future<Output = Check>>>,
    mailbox: Rc<RefCell<Mailbox>>,
    /// Whether the task runs until the simulation ends.
    is_endless: bool,
}

/// A request in flight.
struct Sent {
    mailbox: Rc<RefCell<Mailbox>>,
    number: u64,
    request: Request,
}

impl Sent {
    fn deliver(&self, reply: Result<Answer, Error>) {
        let mut mailbox = self.mailbox.borrow_mut();
        mailbox.replies.push_back((self.number, reply));
        mailbox.wakes = 0;
    }
}

pub(crate) struct User {
    dice: Dice,
    mix: Mix,
    observed: Rc<RefCell<Observed>>,
    tasks: Vec<Task>,
    sent: BTreeMap<OpId, Sent>,
    /// About how many round trips the longest commit takes that a task has begun since this was last reset.
    pub(crate) begun_round_trips: u64,
}

impl User {
    pub(crate) fn new(dice: Dice, mix: Mix, observed: Rc<RefCell<Observed>>) -> Self {
        Self { dice, mix, observed, tasks: Vec::new(), sent: BTreeMap::new(), begun_round_trips: 0 }
    }

    /// Adds a task, which starts in the next loop iteration.
    pub(crate) fn spawn<F>(&mut self, is_endless: bool, task: impl FnOnce(Io) -> F)
    where
        F: Future<Output = Check> + 'static,
    {
        let mailbox = Rc::new(RefCell::new(Mailbox {
            now: 0,
            clock: Clock::new(0, 0),
            map: None,
            is_active: false,
            wakes: 0,
            requests: Vec::new(),
            replies: VecDeque::new(),
        }));
        let dice = self.dice.fork();
        let observed = Rc::clone(&self.observed);
        let io = Io { dice, mix: self.mix, mailbox: Rc::clone(&mailbox), observed, sent: 0 };
        self.tasks.push(Task { future: Box::pin(task(io)), mailbox, is_endless });
    }

    /// When a task next wants to run, unless a reply comes first.
    pub(crate) fn wakes(&self) -> u64 {
        self.tasks.iter().map(|task| task.mailbox.borrow().wakes).min().unwrap_or(u64::MAX)
    }

    /// Whether all finite tasks have ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.tasks.iter().all(|task| task.is_endless)
    }

    /// Describes the requests in flight, for violation reports.
    pub(crate) fn waits_for(&self) -> impl Iterator<Item = String> {
        self.sent.values().map(|sent| format!("{:.200}", format!("{:?}", sent.request)))
    }

    /// Delivers a completion, or returns it if no task has submitted its request.
    pub(crate) fn handle_completion(
        &mut self,
        who: &str,
        references: &mut ReferenceLogs,
        completion: Completion,
    ) -> Result<Option<Completion>, Violation> {
        let Some(sent) = self.sent.remove(&completion.op) else { return Ok(Some(completion)) };
        if self.mix.has_reference {
            reference::check(who, references, &sent.request, &completion)?;
        }
        sent.deliver(completion.outcome);
        Ok(None)
    }

    /// Runs a task that is due, and submits its requests. Returns whether there was one.
    pub(crate) fn run_next(
        &mut self,
        (now, clock): (u64, Clock),
        is_active: bool,
        core: &mut Client,
    ) -> Result<bool, Violation> {
        let Some(at) = self.tasks.iter().position(|task| task.mailbox.borrow().wakes <= now) else {
            return Ok(false);
        };
        let mailbox = Rc::clone(&self.tasks[at].mailbox);
        {
            let mut mailbox = mailbox.borrow_mut();
            mailbox.now = now;
            mailbox.clock = clock;
            mailbox.is_active = is_active;
            if mailbox.map.as_deref() != core.map() {
                mailbox.map = core.map().cloned().map(Rc::new);
            }
        }
        let mut context = Context::from_waker(Waker::noop());
        if let Poll::Ready(result) = self.tasks[at].future.as_mut().poll(&mut context) {
            self.tasks.remove(at);
            result?;
        }
        let requests = std::mem::take(&mut mailbox.borrow_mut().requests);
        for (number, request, deadline) in requests {
            self.begun_round_trips = self.begun_round_trips.max(round_trips(&request, core));
            let submitted = core.submit(clock.at(now), request.clone(), deadline);
            let sent = Sent { mailbox: Rc::clone(&mailbox), number, request };
            match submitted {
                Ok(op) => drop(self.sent.insert(op, sent)),
                Err(error) => sent.deliver(Err(error)),
            }
        }
        Ok(true)
    }
}

/// About how many round trips a request takes, or 0 if it is a single step.
fn round_trips(request: &Request, core: &Client) -> u64 {
    match (request, core.map()) {
        (Request::Commit(commit), Some(map)) => {
            let mut groups =
                commit.transaction.keys().map(|(key, _)| map.group_of(haystack_wire::slot::slot_of(key)));
            4 * u64::from(groups.next().is_some_and(|first| groups.any(|group| group != first)))
        }
        (Request::Large(_), _) => 24,
        _ => 0,
    }
}
