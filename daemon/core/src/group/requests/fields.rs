//! Tells the [expiry of hash fields](crate::group::expirer) which keys are reserved.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::message::client::Refusal;

use super::Requests;
use crate::group::blocked::Turn;
use crate::group::clock::Clock;
use crate::group::context::Context;
use crate::group::expirer::delete_emptied;
use crate::group::latches::Writer;
use crate::group::reads::Read;
use crate::group::replica::Replica;
use crate::mutation::mutated;

impl Requests {
    /// Serves or queues a read that comes with no new latch.
    #[inline]
    pub(super) fn serve_read(&mut self, cx: &mut Context<'_>, read: Read, time: u64) {
        if self.is_excluded(&read.target) && !mutated!(cx.replica, FlushAdmitsReaders) {
            cx.refuse(read.reply_to, read.id, Refusal::Overloaded);
            return;
        }
        if let Some(store) = cx.replica.store().filter(|store| store.fields().is_any_scheduled()) {
            self.expirer.note_watches(cx.now, store, &read.target, time);
        }
        self.blocked.serve_read(cx, &mut self.waiting, read, time, Turn::Other);
    }

    /// Proposes to remove the fields that reads wait for.
    #[inline]
    pub(super) fn expire_awaited_fields(&mut self, cx: &mut Context<'_>) {
        self.blocked
            .expire_fields(cx, |key| self.latches.as_ref().is_some_and(|latches| latches.is_held(key)));
    }

    /// Proposes to delete the hashes of a command whose fields are all due, so that the command finds them absent.
    #[inline(never)]
    pub(super) fn delete_emptied_hashes(&self, cx: &mut Context<'_>, command: &Bytes) {
        let Some(due) = cx.replica.store().and_then(|store| store.fields().next_due()) else { return };
        let time = cx.clock.time(cx.now, cx.replica);
        if due <= time
            && let Some(writer) = Writer::of(command)
        {
            let is_held = |key: &Bytes| self.latches.as_ref().is_some_and(|latches| latches.is_held(key));
            delete_emptied(cx, writer.keys.iter().filter(|key| !is_held(key)), time);
        }
    }

    /// See [`Expirer::step`](crate::group::expirer::Expirer::step).
    pub(in crate::group) fn expire_fields(
        &mut self,
        now: Instant,
        clock: &mut Clock,
        replica: &mut Replica,
        budget: usize,
    ) -> usize {
        let is_reserved =
            |key: &[u8]| self.latches.as_ref().is_some_and(|latches| latches.is_reserved(now, key));
        self.expirer.step(now, clock, replica, budget, is_reserved)
    }
}
