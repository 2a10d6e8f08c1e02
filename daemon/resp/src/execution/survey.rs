//! Runs a command on the Redis ports of the other daemons, and adds up their results.
//!
//! A daemon that does not answer in time is left out. Equal commands that wait for their turn share one round.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use haystack_client_core::data::{self, AdminTarget, Answer};
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::NodeId;
use haystack_wire::message::inspection::{Control, Findings, Question, RedisCommand, Share, SlowCommand};

use super::backend::{Backend, ConnectionId, Outcome, Owner};

/// The rounds that run at once.
const ROUNDS_MAX: usize = 8;
/// A round stops fetching pages at this size.
pub(crate) const SURVEY_BYTES_MAX: usize = 32 << 20;

/// The sum of several daemons' results.
#[derive(Clone, Debug, Default)]
pub(crate) struct Total {
    pub(crate) count: u64,
    pub(crate) lines: String,
    pub(crate) entries: Vec<SlowCommand>,
    pub(crate) bytes: usize,
    /// The number of daemons that did not answer.
    pub(crate) silent: usize,
}

impl Total {
    pub(crate) fn add(&mut self, share: Share) {
        self.bytes += share.encoded_len();
        self.count += share.count;
        self.lines += &String::from_utf8_lossy(&share.lines);
        self.entries.extend(share.entries);
    }
}

#[derive(Debug)]
struct Round {
    command: RedisCommand,
    /// The only daemon to ask, if not all.
    only: Option<NodeId>,
    joined: Instant,
    connections: Vec<ConnectionId>,
    in_flight: BTreeMap<u64, NodeId>,
    total: Total,
}

impl Round {
    fn ask(&mut self, backend: &mut Backend, node: NodeId, after: Option<u64>, timeout: Duration) {
        let question = Question::Redis(RedisCommand { after, ..self.command.clone() });
        let id = backend.rng.u64();
        let request = data::Control::Inspect(node, Box::new(question));
        backend.ask(Owner::Survey(id), AdminTarget::Node(node), request, backend.now + timeout);
        self.in_flight.insert(id, node);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Surveys {
    running: Vec<Round>,
    /// Each connection waits for at most one round.
    waiting: VecDeque<Round>,
    /// The outcomes of questions, by their IDs.
    pub(crate) answers: Vec<(u64, Outcome)>,
}

impl Surveys {
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    /// Lets a connection wait for the results of a command. A running round may miss the connection's earlier changes,
    /// so it is never shared.
    pub(crate) fn join(&mut self, now: Instant, id: ConnectionId, command: &RedisCommand) {
        self.enqueue(now, id, command, None);
    }

    /// Lets a connection wait until one daemon has answered a command, or counts as silent.
    pub(crate) fn ask(&mut self, now: Instant, id: ConnectionId, node: NodeId, control: Control) {
        self.enqueue(now, id, &control.into(), Some(node));
    }

    fn enqueue(&mut self, now: Instant, id: ConnectionId, command: &RedisCommand, only: Option<NodeId>) {
        let is_equal = |round: &&mut Round| round.command == *command && round.only == only;
        match self.waiting.iter_mut().rev().take(ROUNDS_MAX).find(is_equal) {
            Some(round) => round.connections.push(id),
            None => self.waiting.push_back(Round {
                command: command.clone(),
                only,
                joined: now,
                connections: vec![id],
                in_flight: BTreeMap::new(),
                total: Total::default(),
            }),
        }
    }

    /// Advances the rounds, and returns one that has ended. `timeout` is the time limit for each page. A round
    /// that could not start in time has no total.
    pub(crate) fn poll(
        &mut self,
        backend: &mut Backend,
        nodes: &[NodeId],
        timeout: Duration,
    ) -> Option<(Vec<ConnectionId>, Option<Total>)> {
        while self.running.len() < ROUNDS_MAX
            && let Some(mut round) = self.waiting.pop_front()
        {
            let only = round.only;
            let nodes = if only.is_some() { only.as_slice() } else { nodes };
            nodes.iter().for_each(|node| round.ask(backend, *node, None, timeout));
            self.running.push(round);
        }
        for (id, outcome) in self.answers.drain(..) {
            let asked = self.running.iter_mut().find_map(|round| Some((round.in_flight.remove(&id)?, round)));
            let Some((node, round)) = asked else { continue };
            round.total.silent += usize::from(outcome.is_err());
            if let Ok(Answer::Findings(findings)) = outcome
                && let Findings::Share(share) = *findings
            {
                let next = share.next;
                round.total.add(share);
                if next.is_some() && round.total.bytes <= SURVEY_BYTES_MAX {
                    round.ask(backend, node, next, timeout);
                }
            }
        }
        // A silent daemon makes every round slow, and the queue must not outlast the commands' timeout.
        if let Some(round) = self.waiting.pop_front_if(|round| round.joined + 3 * timeout / 2 < backend.now) {
            return Some((round.connections, None));
        }
        let ended = self.running.iter().position(|round| round.in_flight.is_empty())?;
        let Round { connections, total, .. } = self.running.remove(ended);
        Some((connections, Some(total)))
    }
}
