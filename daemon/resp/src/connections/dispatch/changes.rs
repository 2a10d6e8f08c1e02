//! Drives a call of `HAYSTACK.CHANGES`, and applies its end to the connection.

use bytes::Bytes;
use haystack_client_core::data::Tag;
use haystack_commands::protocol::Reply;

use crate::connections::changes::{Call, End, Needs};
use crate::connections::connection::{Awaited, Connection};
use crate::connections::shared::Shared;
use crate::connections::work::Form;
use crate::execution::backend::Outcome;

impl Connection {
    pub(super) fn begin_changes(
        &mut self,
        shared: &mut Shared,
        words: &[Bytes],
        position: u64,
    ) -> Result<(), Reply> {
        let call = Call::new(shared.now, &self.session, shared.context(&self.session), words)?;
        // A call may wait for any time, so it counts against the limit on running commands instead.
        self.intake = None;
        self.running_bytes = call.bytes(true);
        if let Some(failure) = self.refusal(shared, position) {
            self.fail(shared, &Form::Single, &failure);
            return Ok(());
        }
        self.arrival.begin_work(false);
        self.step_changes(shared, Box::new(call), Call::begin);
        Ok(())
    }

    fn take_changes(&mut self, is_wanted: impl FnOnce(&Call) -> bool) -> Option<Box<Call>> {
        match self.awaited.take_if(|awaited| matches!(awaited, Awaited::Changes(call) if is_wanted(call))) {
            Some(Awaited::Changes(call)) => Some(call),
            _ => None,
        }
    }

    /// Continues the call after a change or a timer.
    pub(crate) fn wake_changes(&mut self, shared: &mut Shared) {
        let Some(call) = self.take_changes(|_| true) else { return };
        if !call.is_running() {
            self.arrival.sent_at = shared.now;
            self.start_timeout(shared);
        }
        self.step_changes(shared, call, |call, needs| call.run(needs, None));
    }

    /// Continues the call, if the request with this number is its own.
    pub(crate) fn handle_changes(&mut self, shared: &mut Shared, number: u64, answer: (Tag, Outcome)) {
        if let Some(call) = self.take_changes(|call| call.owns(number)) {
            self.step_changes(shared, call, |call, needs| call.run(needs, Some(answer)));
        }
    }

    /// Ends the call if it must not wait any longer. This runs after every event.
    #[inline]
    pub(crate) fn review_changes(&mut self, shared: &mut Shared) {
        if let Some(Awaited::Changes(call)) = &self.awaited
            && let has_left = (!self.life.is_serving() || self.life.has_closed())
            && let Some(end) = call.review(&self.session, &shared.failover, has_left, self.is_lone_command())
            && let Some(call) = self.take_changes(|_| true)
        {
            self.step_changes(shared, call, |_, _| Some(end));
        }
    }

    fn step_changes(
        &mut self,
        shared: &mut Shared,
        mut call: Box<Call>,
        step: impl FnOnce(&mut Call, &mut Needs) -> Option<End>,
    ) {
        let Shared { backend, watches, blocking, alarms, memory, clients, pool, .. } = shared;
        let session = &self.session;
        let mut needs = Needs {
            backend,
            watches,
            places: &pool.watched_prefixes,
            blocking,
            alarms,
            memory,
            session,
            gateways: pool.gateways,
            deadline: self.deadline,
        };
        let Some(end) = step(&mut call, &mut needs) else {
            self.running_bytes = call.bytes(call.is_running());
            return self.awaited = Some(Awaited::Changes(call));
        };
        let charged_bytes = call.charged_bytes;
        if call.end(&mut needs, &mut clients.kept_acks) {
            self.discount_wait(shared.now);
        }
        match end {
            End::Reply(reply) => self.reply_if_room(shared, reply, charged_bytes),
            End::Failed(failure) => self.fail(shared, &Form::Single, &failure),
            End::Closed => self.close(None),
        }
    }
}
