//! Delays the reply to an order until the plans that it has withdrawn have ended.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::plan::PlanId;

use super::{Caller, PENDING_MAX};
use crate::directory::machine::News;

/// Allows for an election in the plan's group, and ends before the timeout of a node that has forwarded the order.
const WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Waiter {
    caller: Caller,
    deadline: Instant,
    open: Vec<PlanId>,
    /// Whether the order has failed if a plan completes. Any other order is in the log, and new plans carry it out.
    is_abort: bool,
    reply: AdminReply,
}

#[derive(Debug, Default)]
pub(super) struct Withdrawals(Vec<Waiter>);

impl Withdrawals {
    /// Replies with `done` once these plans have ended.
    pub(super) fn await_order(&mut self, now: Instant, caller: Caller, open: Vec<PlanId>, done: String) {
        self.push(now, caller, open, false, done);
    }

    pub(super) fn await_abort(&mut self, now: Instant, caller: Caller, plan: PlanId) {
        self.push(now, caller, vec![plan], true, format!("plan {plan} is aborted"));
    }

    fn push(&mut self, now: Instant, caller: Caller, open: Vec<PlanId>, is_abort: bool, done: String) {
        let deadline = if self.0.len() < PENDING_MAX { now + WAIT_MAX } else { now };
        self.0.push(Waiter { caller, deadline, open, is_abort, reply: AdminReply::Done(done) });
    }

    pub(super) fn handle_news(&mut self, news: &News) {
        let (News::Done(plan) | News::Aborted(plan)) = news else { return };
        for waiter in self.0.iter_mut().filter(|waiter| waiter.open.contains(&plan.id)) {
            waiter.open.retain(|open| *open != plan.id);
            if waiter.is_abort && matches!(news, News::Done(_)) {
                let text = format!(
                    "plan {} has completed before it could be aborted: see `haystackctl partitions`",
                    plan.id
                );
                waiter.reply = AdminReply::Refused(text);
            }
        }
    }

    /// Takes the replies that are due.
    pub(super) fn take_replies(&mut self, now: Instant) -> Vec<(Caller, AdminReply)> {
        let due = self.0.extract_if(.., |waiter| waiter.open.is_empty() || waiter.deadline <= now);
        due.map(|waiter| (waiter.caller, waiter.open.first().copied().map_or(waiter.reply, still_open)))
            .collect()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.0.iter().map(|waiter| waiter.deadline).min()
    }
}

fn still_open(plan: PlanId) -> AdminReply {
    AdminReply::Unknown(format!(
        "the request is accepted, but the earlier plan {plan} is not aborted yet and may still complete; that needs a majority \
         of its partition. Check `haystackctl plans`, and repeat the command"
    ))
}
