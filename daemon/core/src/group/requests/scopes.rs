//! The requests of latches on scopes (daemon/resp/src/execution/optimistic/scopes.rs).

use bytes::Bytes;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::scope::{ScopeRequest, Step};

use super::Requests;
use crate::group::context::Context;
use crate::group::latches::{Attempt, Work, Writer, scope_reply};
use crate::group::reads::{Read, Target};
use crate::group::{Handled, ReplyTo};
use crate::mutation::mutate;

impl Requests {
    /// Whether a flush waits for its scopes, or to be applied.
    pub(in crate::group) fn has_flush(&self) -> bool {
        self.latches.as_ref().is_some_and(|latches| latches.has_flush())
    }

    #[cold]
    pub(in crate::group) fn on_scope_request(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        id: u64,
        request: &Bytes,
    ) -> Handled {
        let (Some(ScopeRequest { latch, slots, step }), Some(store)) =
            (ScopeRequest::of(request), cx.replica.store())
        else {
            return cx.refuse(reply_to, id, Refusal::Malformed);
        };
        // After a split, the other half would be left without a latch.
        if let Err(refusal) = store.rows().has_slots(slots) {
            return cx.refuse(reply_to, id, cx.replica.with_epoch(refusal));
        }
        match step {
            Step::Take { scopes, keys } => {
                let writer = Writer::of_latch(latch, keys, scopes);
                let attempt = Attempt { reply_to, id, work: Work::TakeScopes };
                self.latches.get_or_insert_default().take_scopes(cx, latch, &writer, attempt);
                Handled::Taken
            }
            // A deposed leader still has the latch, while its successor accepts writes.
            Step::Check { since } => self.on_read(cx, reply_to, id, Target::Scopes(latch, since)),
        }
    }

    /// Answers a check whose read round has confirmed this leader.
    pub(super) fn answer_check(&self, cx: &mut Context<'_>, read: &Read, latch: u64, since: LogIndex) {
        // Once the view has ended, the next view may accept writes.
        if cx.replica.is_over() {
            cx.refuse(read.reply_to, read.id, Refusal::NotReady);
            return;
        }
        // A delayed copy of the `Take` may have got a lost latch again. If it did so at the same index, nothing was missed.
        let granted =
            self.latches.as_ref().and_then(|latches| latches.granted_at(latch)).filter(|at| *at == since);
        mutate!(cx.replica, ScopeUnchecked => let granted = Some(since));
        cx.reply(read.reply_to, read.id, scope_reply(granted));
    }
}
