//! Holds a command back until its requests to other connections are confirmed, and applies those that its own connection
//! receives (docs/internals/redis.md#confirmations).

use std::time::Duration;

use super::awaited::{Awaited, Unconfirmed, Work};
use super::confirmation::Outcome;
use super::connection::Connection;
use super::effects::{Effects, POLL_PERIOD};
use super::interrupts::Action;
use super::shared::{Alarm, Shared};
use super::work::ADMITTED;
use crate::execution::backend::Owner;
use crate::execution::unit::Step;
use crate::protocol::reply::Reply;

/// A command waits for its remaining time divided by this, since its transaction must still commit.
const WAIT_SHARE: u32 = 2;
/// It waits this long even if other daemons have used up its time.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// How long a killed connection keeps its place while it fences an uncertain write.
const FENCE_TIME: Duration = Duration::from_secs(60);

impl Connection {
    /// Sends the reply to a command once its effects are confirmed.
    pub(super) fn reply_when_confirmed(&mut self, shared: &mut Shared, reply: Reply) {
        let effects = vec![(0, std::mem::take(&mut self.session.effects))];
        self.await_effects(shared, Work::Reply(reply), effects);
    }

    /// Begins admitted work once the effects of its steps, each with the step's index, are confirmed.
    pub(super) fn await_effects(&mut self, shared: &mut Shared, work: Work, effects: Vec<(usize, Effects)>) {
        let until = shared.now + (self.deadline.saturating_since(shared.now) / WAIT_SHARE).max(WAIT_MIN);
        self.review_effects(shared, Box::new(Unconfirmed { work, effects, until }));
    }

    pub(super) fn review_effects(&mut self, shared: &mut Shared, unconfirmed: Box<Unconfirmed>) {
        if shared.now < unconfirmed.until && unconfirmed.effects.iter().any(|(_, it)| it.is_pending()) {
            shared.alarms.insert((shared.now + POLL_PERIOD, self.id, Alarm::Resume));
            return self.awaited = Some(Awaited::Effects(unconfirmed));
        }
        let Unconfirmed { mut work, effects, .. } = *unconfirmed;
        for (at, effects) in effects {
            match &mut work {
                Work::Reply(reply) => effects.amend(reply),
                Work::Unit(unit, _) => {
                    if let Some(Step::Reply(reply)) = unit.steps.get_mut(at) {
                        effects.amend(reply);
                    }
                }
                _ => {}
            }
        }
        match work {
            Work::Reply(reply) => self.reply(&reply),
            work => self.begin(shared, work, ADMITTED),
        }
    }

    /// Applies the requests of other connections.
    pub(super) fn handle_inbox(&mut self, shared: &mut Shared) {
        let actions = self.session.client.inbox.write().take(shared.index);
        for action in actions {
            match action {
                Action::Invalidate(invalidation, user) => self.handle_redirected(shared, invalidation, &user),
                Action::Unblock(reply, pledge) => self.unblock(reply, pledge),
                Action::Kill(pledge) => {
                    self.kill();
                    self.killed = Some(pledge);
                }
            }
        }
    }

    pub(super) fn handle_last_fence(&mut self, id: u64, is_answered: bool) {
        self.uncertain_writes.settle(id);
        if let Some(kill) = self.killed.as_ref().filter(|_| !is_answered) {
            kill.report(Outcome::Uncertain);
        }
    }

    /// Confirms a kill once the connection can change no more data. This runs after every event.
    #[inline]
    pub(super) fn review_kill(&mut self, shared: &mut Shared) {
        if self.killed.is_some()
            && let Some(uncertain) = self.uncertain_writes.first()
        {
            if self.awaited.is_none() {
                self.awaited = Some(Awaited::LastFence(uncertain.id));
                shared.backend.resolve(
                    Owner::Connection(self.id),
                    uncertain.clone(),
                    shared.now + FENCE_TIME,
                );
                self.detach();
            }
            return;
        }
        // Work that has not begun is refused by now. So two connections that kill each other do not wait for each other.
        let is_harmless = |_: &mut _| match self.awaited {
            Some(Awaited::Blocked(_) | Awaited::Task(_)) => false,
            Some(Awaited::Unit(_) | Awaited::Walk(_)) => {
                !self.arrival.is_writing && !self.flights.has_early()
            }
            _ => true,
        };
        if let Some(pledge) = self.killed.take_if(is_harmless) {
            // Until now, a repeated `CLIENT KILL` had to find the connection, in order to wait for it too.
            shared.pool.clients.write().remove(&self.id);
            pledge.report(Outcome::Applied);
            shared.kept_pledges.push(pledge);
        }
    }
}
