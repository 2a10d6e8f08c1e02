//! Applies the decisions of the resend guard to a connection.

use crate::connections::connection::{Awaited, Connection};
use crate::connections::resends::{Guard, Match, Start};
use crate::connections::shared::Shared;
use crate::connections::work::{ADMITTED, Work};
use crate::execution::backend::Failure;

impl Connection {
    /// Returns work that is about to begin, unless it is the start of a resend, or must wait for the input that tells.
    #[inline]
    pub(super) fn unless_resent(&mut self, shared: &mut Shared, work: Work, writes: bool) -> Option<Work> {
        if !shared.resends.covers(&self.session) {
            return Some(work);
        }
        let has_spare_memory = shared.has_spare_memory();
        let mut start = Start {
            alarms: &mut shared.alarms,
            session: &self.session,
            input: &self.input,
            deadline: self.deadline,
            writes,
            is_lone_unit: self.is_lone_unit(),
            has_closed: self.life.has_closed(),
            has_spare_memory,
            wants_input: self.would_read(has_spare_memory),
        };
        match self.trace.check(&mut shared.resends, &mut start) {
            Match::None => {
                if writes || self.arrival.may_have_written() {
                    self.list_if_slow(shared);
                }
                return Some(work);
            }
            Match::Undecided => self.awaited = Some(Awaited::Input(Box::new(work))),
            Match::Resend(_) => self.fail(shared, &work.into_form(), &Failure::Resent),
        }
        None
    }

    /// Tries again to begin the work that waits for further input, if there is any.
    #[inline]
    pub(super) fn resume_comparison(&mut self, shared: &mut Shared) {
        let Some(Awaited::Input(work)) = self.awaited.take_if(|it| matches!(it, Awaited::Input(_))) else {
            return;
        };
        // The input may have completed a resend, to which the latest parsed command belongs.
        if self.trace.is_resent(self.input.parser.position().saturating_sub(1)) {
            self.fail(shared, &work.into_form(), &Failure::Resent);
        } else {
            self.begin(shared, *work, ADMITTED);
        }
    }

    pub(super) fn list_if_slow(&mut self, shared: &Shared) {
        let Self { trace, session, arrival, deadline, .. } = self;
        trace.list_if_slow(&shared.resends, session, arrival, *deadline, shared.has_spare_memory());
    }

    /// Shows the pipeline to the other threads. This runs after every event, and so before the driver sends a write.
    #[inline]
    pub(crate) fn publish_write(&mut self, shared: &Shared, thread: usize) {
        if shared.pool.gateways > 1 {
            self.trace.publish(&shared.resends, &self.session, &self.arrival, thread, self.is_gone());
        }
    }

    /// This runs after every event.
    #[inline]
    pub(crate) fn review_trace(&mut self, guard: &Guard) {
        if self.trace.needs_review() {
            // A client waits for a blocking command by choice.
            let is_blocked = matches!(self.awaited, Some(Awaited::Blocked(_) | Awaited::Changes(_)));
            let has_ended = self.is_answered() || self.is_gone() || is_blocked;
            self.trace.review(guard, &self.session, &self.arrival, &self.life, &self.input, has_ended);
        }
    }
}
