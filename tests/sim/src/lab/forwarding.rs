//! Directed schedules for forwarded commands. The schedule plays the executor, and every command increments a counter.

#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::OpId;
use haystack_client::core::data::{Answer, Commit, Form, Request};
use haystack_client::{Error, Ticket};
use haystack_core::mutation::{Mutation, Mutations};
use haystack_core::node::Node;
use haystack_wire::Instant;
use haystack_wire::message::data::{Action, Condition, OpResult, Test, Transaction, Verdict};
use haystack_wire::message::forward::{Forwarded, Receipt};

use super::{finish, split};
use crate::actor::Actor;
use crate::check::{Check, Property, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::scenario::{MILLIS, SECONDS, Scenario};

/// The two clients.
const ORIGIN: usize = 0;
const EXECUTOR: usize = 1;
/// Keys in the lower and in the upper half of the slots.
const LOW: &str = "hello";
const HIGH: &str = "foo";
const REPLY: Bytes = Bytes::from_static(b"reply");
const TIMEOUT: u64 = 30 * SECONDS;

/// Three durable nodes, and two clients that do only what the schedule tells them.
fn scenario() -> Scenario {
    let mut scenario = lab::scenario(3, 1);
    scenario.load.depth = (1, 1);
    scenario.load.think = 1_000_000 * SECONDS;
    scenario.shape.repair_after = Duration::from_secs(3_600);
    scenario
}

fn increment(key: &'static str) -> Transaction {
    Transaction::single(key.into(), Action::Increment(1))
}

/// A command that the node on `host` has handed to its executor.
struct Taken {
    op: OpId,
    host: usize,
    forwarded: Forwarded,
}

struct Script {
    sim: Cluster,
}

impl Script {
    fn start(seed: u64, scenario: Scenario, mutations: Mutations) -> Result<Self, Violation> {
        let mut script = Self { sim: lab::start(seed, scenario, mutations)? };
        script.set_executors(true);
        Ok(script)
    }

    fn set_executors(&mut self, has_executor: bool) {
        self.sim.world.daemons().for_each(|at| self.node(at).0.set_executor(has_executor));
    }

    /// Wakes a host, and returns its time.
    fn wake(&mut self, at: usize) -> Instant {
        self.sim.world.schedule_turn(at);
        self.sim.world.hosts[at].clock.at(self.sim.world.now())
    }

    fn node(&mut self, at: usize) -> (&mut Node, Instant) {
        let now = self.wake(at);
        (&mut self.sim.world.hosts[at].daemon_mut().expect("the daemon runs").node, now)
    }

    fn client(&mut self, client: usize) -> (&mut Actor, Instant) {
        let at = self.sim.world.clients().start + client;
        let now = self.wake(at);
        (self.sim.world.hosts[at].actor_mut().expect("the client runs"), now)
    }

    fn until<T>(&mut self, what: &str, poll: impl Fn(&mut Self) -> Option<T>) -> Result<T, Violation> {
        let deadline = self.sim.world.now() + TIMEOUT;
        loop {
            if let Some(found) = poll(self) {
                return Ok(found);
            }
            ensure!(
                self.sim.world.now() < deadline,
                Live,
                "timed out waiting for {what}: {}",
                self.sim.world
            );
            self.sim.pass(MILLIS)?;
        }
    }

    fn submit(&mut self, client: usize, request: Request) -> OpId {
        let (actor, now) = self.client(client);
        let op = actor
            .core
            .submit(now, request, now + Duration::from_nanos(TIMEOUT))
            .expect("the request is valid");
        actor.scripted.insert(op, None);
        op
    }

    fn outcome(&mut self, client: usize, op: OpId) -> Result<Result<Answer, Error>, Violation> {
        Ok(match self.until("a completion", |script| script.client(client).0.scripted.get(&op)?.clone())? {
            // The schedules do not predict the position of a receipt.
            Ok(Answer::Forwarded(reply, _)) => Ok(Answer::Forwarded(reply, None)),
            other => other,
        })
    }

    fn expect(&mut self, op: OpId, expected: &Answer) -> Check {
        let outcome = self.outcome(ORIGIN, op)?;
        ensure!(
            outcome.as_ref() == Ok(expected),
            Integrity,
            "the origin got {outcome:?} instead of {expected:?}"
        );
        Ok(())
    }

    fn poll_forwarded(&mut self) -> Option<(usize, Forwarded)> {
        let world = &mut self.sim.world;
        world.daemons().find_map(|at| Some((at, world.hosts[at].daemon_mut()?.node.poll_forwarded()?)))
    }

    fn forward(&mut self, key: &'static str) -> Result<Taken, Violation> {
        let op = self.submit(ORIGIN, Request::Forward { key: key.into(), payload: "command".into() });
        let (host, forwarded) = self.until("a forwarded command", Self::poll_forwarded)?;
        ensure!(forwarded.payload == "command", Integrity, "the executor got {forwarded:?}");
        Ok(Taken { op, host, forwarded })
    }

    fn answer(&mut self, taken: &Taken, answer: Option<Bytes>) {
        let (node, now) = self.node(taken.host);
        node.answer_forwarded(now, taken.forwarded.handle, answer);
    }

    /// Takes the origin's window ahead of the stored one, with commands that are answered without a log entry.
    fn run_ahead(&mut self) -> Check {
        (0..150).try_for_each(|_| {
            let taken = self.forward(LOW)?;
            self.answer(&taken, Some(REPLY));
            self.expect(taken.op, &Answer::Forwarded(REPLY, None))
        })
    }

    fn give_up(&mut self, taken: &Taken) -> Result<Ticket, Violation> {
        let (actor, now) = self.client(ORIGIN);
        actor.core.give_up(now, taken.op);
        match self.outcome(ORIGIN, taken.op)? {
            Err(Error::Unknown(ticket)) => Ok(ticket),
            other => Err(Violation::new(Property::Integrity, format!("a held command ended with {other:?}"))),
        }
    }

    fn resolve(&mut self, ticket: Ticket, expected: &Answer) -> Check {
        let op = self.submit(ORIGIN, Request::Resolve(ticket, Form::Transaction));
        self.expect(op, expected)
    }

    fn execute(&mut self, client: usize, request: Request) -> Result<Verdict, Violation> {
        let op = self.submit(client, request);
        match self.outcome(client, op)? {
            Ok(Answer::Executed { verdict, .. }) => Ok(verdict),
            Ok(Answer::Unusable(positions)) => Ok(Receipt::verdict(positions.into_iter())),
            other => Err(Violation::new(Property::Live, format!("a commit ended with {other:?}"))),
        }
    }

    fn commit(
        &mut self,
        client: usize,
        taken: &Taken,
        transaction: Transaction,
    ) -> Result<Verdict, Violation> {
        let receipts = vec![Receipt { number: taken.forwarded.number, reply: REPLY }];
        self.execute(client, Commit { receipts, ..transaction.into() }.into())
    }

    /// Ends the schedule, in which the counter at `key` must have been incremented `count` times.
    fn finish(mut self, key: &'static str, count: i64) -> Check {
        let found = self.execute(EXECUTOR, Request::from(increment(key)))?;
        let expected = Verdict::Then(vec![OpResult::Number(count + 1)]);
        ensure!(
            found == expected,
            Integrity,
            "{count} commands were reported as applied, but one more gives {found:?}"
        );
        finish(&mut self.sim)
    }
}

/// The origin gives up on a command, and fences its number, which is beyond the stored window. Then the executor commits.
pub(crate) fn a_receipt_behind_its_fence(seed: u64, mutations: Mutations) -> Check {
    let mut script = Script::start(seed, scenario(), mutations)?;
    script.run_ahead()?;
    let taken = script.forward(HIGH)?;
    let ticket = script.give_up(&taken)?;
    script.run_ahead()?;
    if seed & 1 == 1 {
        split(&mut script.sim)?;
    }
    script.resolve(ticket, &Answer::NeverApplies)?;
    script.commit(EXECUTOR, &taken, increment(HIGH))?;
    script.finish(HIGH, 0)
}

/// The leader fails between the executor's commit and its answer.
pub(crate) fn an_executor_that_dies_after_its_commit(seed: u64, mutations: Mutations) -> Check {
    let mut script = Script::start(seed, scenario(), mutations)?;
    script.run_ahead()?;
    let taken = script.forward(HIGH)?;
    script.commit(if seed & 1 == 1 { ORIGIN } else { EXECUTOR }, &taken, increment(HIGH))?;
    script.sim.cut_power(&[taken.host]);
    script.expect(taken.op, &Answer::Forwarded(REPLY, None))?;
    script.finish(HIGH, 1)
}

/// The executor's commit meets a conflict, and the executor then abandons the command.
pub(crate) fn a_receipt_whose_condition_fails(seed: u64, mutations: Mutations) -> Check {
    let mut script = Script::start(seed, scenario(), mutations)?;
    let taken = script.forward(HIGH)?;
    let conditions = vec![Condition { key: HIGH.into(), test: Test::Present }];
    script.commit(EXECUTOR, &taken, Transaction { conditions, ..increment(HIGH) })?;
    script.answer(&taken, None);
    script.expect(taken.op, &Answer::NeverApplies)?;
    script.finish(HIGH, 0)
}

/// After a split, a number is fenced in one half, and its receipt is committed in the other.
pub(crate) fn a_receipt_in_the_wrong_half(seed: u64, mutations: Mutations) -> Check {
    let mut script = Script::start(seed, scenario(), mutations)?;
    let (routed, written) = if seed & 1 == 1 { (LOW, HIGH) } else { (HIGH, LOW) };
    let taken = script.forward(routed)?;
    split(&mut script.sim)?;
    script.answer(&taken, None);
    script.expect(taken.op, &Answer::NeverApplies)?;
    script.commit(EXECUTOR, &taken, increment(written))?;
    script.finish(written, 0)
}

/// A leader is deposed while its executor has a command. That executor answers that the command changed nothing, so no
/// other executor may apply it.
pub(crate) fn an_executor_beside_a_deposed_leader(seed: u64, mutations: Mutations) -> Check {
    let mut script = Script::start(seed, scenario(), mutations)?;
    let taken = script.forward(HIGH)?;
    if mutations.contains(Mutation::PayloadResent) {
        script.client(ORIGIN).0.core.mutate_to_resend_payloads();
    }
    lab::set_paused(&mut script.sim, taken.host, true);
    script.sim.pass(3 * SECONDS)?;
    if let Some((host, forwarded)) = script.poll_forwarded() {
        lab::set_paused(&mut script.sim, taken.host, false);
        script.answer(&taken, Some("unchanged".into()));
        script.sim.pass(SECONDS)?;
        script.commit(EXECUTOR, &Taken { op: taken.op, host, forwarded }, increment(HIGH))?;
    } else {
        script.expect(taken.op, &Answer::NeverApplies)?;
        lab::set_paused(&mut script.sim, taken.host, false);
    }
    script.finish(HIGH, 0)
}
