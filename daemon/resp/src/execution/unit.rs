//! Commands of one connection that take effect together: one command, a transaction, or part of a pipeline.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::message::data::{OpResult, Transaction};

use super::backend::ConnectionId;
use super::snapshot::Seen;
use crate::commands::op::{Op, Plan};
use crate::commands::script::Call;
use crate::protocol::reply::Reply;

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Op(Op),
    /// A script. The values of its keys are filled in when it runs.
    Script(Box<Call>),
    /// A command that needs no key, or whose arguments are wrong.
    Reply(Reply),
}

/// A key, and its state when it was watched.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    pub(crate) key: Bytes,
    pub(super) seen: Seen,
}

#[derive(Debug)]
pub(crate) struct Unit {
    pub(crate) owner: ConnectionId,
    pub(crate) steps: Vec<Step>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) deadline: Instant,
    /// Whether this unit is a `WATCH`, which returns [`Done::Watches`].
    pub(crate) is_watch: bool,
    /// Whether the unit failed as a native transaction, and must run as an optimistic job.
    pub(super) must_read: bool,
    /// Whether the unit failed in a batch, and must be retried alone.
    pub(super) is_solo: bool,
}

#[derive(Debug)]
pub(crate) enum Done {
    /// One reply per step.
    Replies(Vec<Reply>),
    /// A watched key has changed.
    Aborted,
    Watches(Vec<Watch>),
}

impl Unit {
    pub(crate) const fn new(owner: ConnectionId, steps: Vec<Step>, deadline: Instant) -> Self {
        Self {
            owner,
            steps,
            watches: Vec::new(),
            deadline,
            is_watch: false,
            must_read: false,
            is_solo: false,
        }
    }

    /// Calls `visit` with each use of a key, and whether that use needs the key's value.
    pub(crate) fn for_each_key<'a>(&'a self, mut visit: impl FnMut(&'a Bytes, bool)) {
        self.watches.iter().for_each(|watch| visit(&watch.key, false));
        for step in &self.steps {
            match step {
                Step::Op(op) => op.for_each_key(&mut visit),
                Step::Script(call) => call.keys.iter().for_each(|key| visit(key, true)),
                Step::Reply(_) => {}
            }
        }
    }

    pub(super) fn writes(&self) -> bool {
        self.steps.iter().any(|step| match step {
            Step::Op(op) => op.writes(),
            Step::Script(call) => call.scope.may_write && !call.scope.is_read_only,
            Step::Reply(_) => false,
        })
    }

    fn ops(&self) -> impl Iterator<Item = &Op> {
        self.steps.iter().filter_map(|step| if let Step::Op(op) = step { Some(op) } else { None })
    }

    /// The equivalent native transaction, if any. Multi-key reads use none, since it would lock the keys.
    pub(super) fn transaction(&self) -> Option<Transaction> {
        let fits = |step: &Step| match step {
            Step::Op(op) => {
                op.plan() == Plan::Unconditional || op.plan() == Plan::Conditional && self.steps.len() == 1
            }
            Step::Script(_) => false,
            Step::Reply(_) => true,
        };
        if self.must_read || self.is_watch || !self.watches.is_empty() || !self.steps.iter().all(fits) {
            return None;
        }
        let mut transaction = Transaction::default();
        self.ops().for_each(|op| op.add_to(&mut transaction));
        (transaction.then.len() == 1 || self.writes()).then_some(transaction)
    }

    /// Builds the unit's replies from the results of its native transaction.
    pub(super) fn replies(self, has_held: bool, results: &[OpResult]) -> Done {
        let mut results = results.iter();
        let reply = |step| match step {
            Step::Op(op) => op.reply(has_held, &mut results),
            Step::Reply(reply) => reply,
            Step::Script(_) => unreachable!("a script is never a native transaction"),
        };
        Done::Replies(self.steps.into_iter().map(reply).collect())
    }
}
