//! The parts of a group that a component borrows while it serves a request.

use haystack_wire::Instant;
use haystack_wire::message::client::{Outcome, Refusal};

use super::clock::Clock;
use super::replica::Replica;
use super::{Handled, ReplyTo, Sink};

pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) replica: &'a mut Replica,
    pub(super) clock: &'a mut Clock,
    pub(super) sink: &'a mut Sink,
}

impl Context<'_> {
    #[inline]
    pub(super) fn reply(&mut self, reply_to: ReplyTo, id: u64, outcome: Outcome) {
        self.replica.reply(reply_to, id, outcome, self.sink);
    }

    pub(super) fn refuse(&mut self, reply_to: ReplyTo, id: u64, refusal: Refusal) -> Handled {
        self.replica.refuse(reply_to, id, refusal, self.sink)
    }
}
