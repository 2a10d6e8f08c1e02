//! Questions for diagnosis. Their answers have a queue of their own, since [`Answer`](super::Answer) cannot grow.

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::inspection::{Findings, Question};

use super::Client;
use super::operation::{AdminTarget, Control, OpId, Work};
use super::ops::{Key, Op};
use crate::error::Error;

/// A question's ID and its result.
pub type Inspected = (OpId, Result<Findings, Error>);

impl Client {
    /// Asks `node` a question, by way of the daemon `via`. It is sent once. Ask only daemons that support
    /// [`LEVEL_INSPECTION`](haystack_wire::message::inspection::LEVEL_INSPECTION), since others never answer.
    ///
    /// # Errors
    /// [`Error::Busy`] as in [`submit`](Self::submit).
    pub fn submit_inspection(
        &mut self,
        now: Instant,
        via: AdminTarget,
        node: NodeId,
        question: Question,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let request = Control::Inspect(node, Box::new(question));
        self.admit(now, Op::new(Work::Admin { target: via, request }, deadline, GroupId::DIRECTORY))
    }

    /// Returns the next result of [`submit_inspection`](Self::submit_inspection).
    pub fn poll_inspection(&mut self) -> Option<Inspected> {
        self.inspected.pop_front()
    }

    pub(super) fn on_inspected(&mut self, id: u64, findings: Findings) {
        let (key, _) = Key::of_request_id(id);
        if self.ops.get(key).is_some_and(|op| op.work.is_inspection()) {
            self.complete_inspection(key, Ok(findings));
        } else {
            self.stats.late += 1;
        }
    }

    #[cold]
    pub(super) fn complete_inspection(&mut self, key: Key, outcome: Result<Findings, Error>) {
        self.take(key);
        self.held -= 1;
        self.inspected.push_back((key.id(), outcome));
    }
}
