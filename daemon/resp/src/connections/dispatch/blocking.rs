//! Drives a blocking command, and applies its end to the connection.

use haystack_instrument::mutate;
use haystack_wire::Instant;

use crate::connections::blocking::{Blocked, End, Needs, Next};
use crate::connections::connection::{Awaited, Connection};
use crate::connections::shared::Shared;
use crate::connections::work::Form;
use crate::execution::backend::Failure;

impl Connection {
    fn take_blocked(&mut self) -> Option<Box<Blocked>> {
        match self.awaited.take_if(|awaited| matches!(awaited, Awaited::Blocked(_))) {
            Some(Awaited::Blocked(blocked)) => Some(blocked),
            _ => None,
        }
    }

    /// Runs the steps of a blocking command until it waits or ends.
    pub(super) fn run_blocked(&mut self, shared: &mut Shared, mut blocked: Box<Blocked>, next: Next) {
        let Shared { blocking, executor, backend, memory, clients, .. } = shared;
        let earlier = &self.uncertain_writes;
        let needs =
            Needs { executor, backend, memory, earlier, unix_ms: shared.unix_ms, deadline: self.deadline };
        let Some(end) = blocking.run(&mut blocked, next, needs) else {
            return self.awaited = Some(Awaited::Blocked(blocked));
        };
        let has_left = blocked.has_left(&self.session, &self.life, &self.arrival);
        if blocking.end(&mut executor.waiters, &mut clients.kept_acks, &mut blocked) {
            self.discount_wait(shared.now);
        }
        match end {
            End::Served(_, Some(popped)) if has_left => {
                blocking.returns.put_back(shared.now, popped);
                self.close(None);
            }
            End::Served(reply, popped) => {
                self.arrival.begin_work(true);
                reply.into_iter().for_each(|reply| self.reply_of_any_size(shared, reply));
                let unsent = self.output.len();
                mutate!(shared.backend, UnackedClearedEarly => let unsent = 0);
                popped.into_iter().for_each(|popped| self.deliveries.push(unsent, popped));
                self.deliveries.note_failures(shared.stats.failures());
            }
            End::Reply(reply) => self.reply(&reply),
            End::Failed(failure) => self.fail(shared, &Form::Single, &failure),
            End::Closed => self.close(None),
        }
    }

    /// Notes the end of a command whose client has counted as blocked.
    pub(super) const fn discount_wait(&mut self, now: Instant) {
        // As in Redis, the wait does not count as the command's time.
        self.running.time_from(now);
        // The time spent blocked does not count against the rest of the pipeline.
        self.arrival.sent_at = now;
        // If the pipeline blocks again, it goes to the end of the line.
        self.arrival.timestamp = None;
    }

    pub(crate) fn wake(&mut self, shared: &mut Shared, is_ahead: bool) {
        let Some(mut blocked) = self.take_blocked() else { return };
        let next = blocked.wake(shared.now, is_ahead);
        if let Next::Attempt = next {
            self.arrival.sent_at = shared.now;
            self.start_timeout(shared);
        }
        self.run_blocked(shared, blocked, next);
    }

    /// Ends the command if it must not wait any longer, and settles popped elements. This runs after every event.
    #[inline]
    pub(crate) fn review_blocking(&mut self, shared: &mut Shared) {
        if let Some(mut blocked) = self.take_blocked() {
            if shared.failover.is_withdrawn() && blocked.is_uncertain() && self.life.is_serving() {
                // The command outlives its connection, so that it can put a popped element back.
                shared.stats.own.uncertain += 1;
                self.reply(&Failure::Uncertain(None).reply());
                while self
                    .next_request(&shared.memory, &mut shared.stats.own)
                    .is_some_and(|it| it.parsed.is_ok())
                {
                    self.reply(&Failure::Skipped.reply());
                }
                self.detach();
            }
            let has_left = blocked.has_left(&self.session, &self.life, &self.arrival);
            if blocked.cancel(&self.session, has_left) {
                shared.executor.recall(&mut shared.backend, self.id);
            }
            let next = blocked.review(shared.now, &shared.failover, has_left, self.is_lone_command());
            self.run_blocked(shared, blocked, next);
        }
        if !self.deliveries.is_empty() {
            let is_closed = self.life.is_abandoned();
            self.deliveries.settle(shared.now, &mut shared.blocking.returns, is_closed);
        }
    }

    /// Whether the client holds popped elements, or is waiting to pop some.
    pub(crate) fn is_worker(&self) -> bool {
        !self.deliveries.is_empty()
            || matches!(&self.awaited, Some(Awaited::Blocked(blocked)) if blocked.pops())
    }
}
