//! Tells the [expiry of hash fields](crate::group::expirer) which keys are reserved.

use haystack_wire::Instant;

use super::Requests;
use crate::group::clock::Clock;
use crate::group::context::Context;
use crate::group::expirer::Turn;
use crate::group::reads::Read;
use crate::group::replica::Replica;

impl Requests {
    /// Serves or queues a read that comes with no new latch.
    #[inline]
    pub(super) fn serve_read(&mut self, cx: &mut Context<'_>, read: Read, time: u64) {
        let is_taken = self.latches.is_some()
            && cx.replica.store().is_some_and(|store| store.fields().is_any_scheduled())
            && read.target.keys().any(|key| self.is_reserved(cx.now, key));
        self.blocked.serve_read(
            cx,
            &mut self.waiting,
            read,
            time,
            if is_taken { Turn::Taken } else { Turn::Free },
        );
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
