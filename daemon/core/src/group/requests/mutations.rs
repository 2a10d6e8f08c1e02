//! Deliberately wrong answers to requests, for mutation tests.

use super::{Asked, Context, Handled, Read, Refusal, Replica, Requests, Sink};

impl Requests {
    pub(super) fn serve_now(&mut self, cx: &mut Context<'_>, read: Read) -> Handled {
        self.serve(cx, Asked { at: cx.replica.broadcast.applied(), reads: [read].into() });
        Handled::Taken
    }

    pub(super) fn refuse_proposals(&mut self, replica: &Replica, sink: &mut Sink) {
        for waiting in self.proposals.reset() {
            replica.refuse(waiting.reply_to, waiting.id, Refusal::NotLeader, sink);
        }
    }
}
