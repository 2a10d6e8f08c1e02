//! Holds a command back until its requests to other connections are confirmed, and applies those that its own connection
//! receives (docs/internals/redis.md#confirmations).

use std::time::Duration;

use haystack_commands::event_classes::EventClasses;
use haystack_commands::protocol::{OK, Reply};
use haystack_wire::Instant;
use haystack_wire::message::inspection::RedisCommand;

use crate::connections::admin::Announcement;
use crate::connections::alarms::Alarm;
use crate::connections::clients::{Action, Clients, Effects, Outcome, POLL_PERIOD, unconfirmed_by_daemon};
use crate::connections::connection::{Awaited, Connection, Unconfirmed};
use crate::connections::pool::Pool;
use crate::connections::pubsub::receiver::Setting;
use crate::connections::shared::Shared;
use crate::connections::statistics::Stats;
use crate::connections::tracking::Notice;
use crate::connections::work::{ADMITTED, Form, Work};
use crate::execution::backend::{Backend, Owner};
use crate::execution::unit::Step;

/// A command waits for its remaining time divided by this, since its transaction must still commit.
const WAIT_SHARE: u32 = 2;
/// It waits this long even if other daemons have used up its time.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// How long a killed connection keeps its place while it fences an uncertain write.
const FENCE_TIME: Duration = Duration::from_secs(60);

impl Connection {
    /// Sends the reply to a command once its effects are confirmed.
    pub(crate) fn reply_when_confirmed(&mut self, shared: &mut Shared, reply: Reply) {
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
    pub(crate) fn handle_inbox(&mut self, gateway: usize, stats: &mut Stats) {
        let actions = self.session.client.inbox.write().take(gateway);
        actions.into_iter().for_each(|action| self.handle_action(action, stats));
    }

    pub(crate) fn handle_action(&mut self, action: Action, stats: &mut Stats) {
        match action {
            Action::Invalidate(invalidation, user, _share) => {
                self.session.client.backlog.remove(&invalidation);
                if self.session.user_name() == user {
                    self.push_notice(stats, Notice::Redirected(invalidation));
                }
            }
            Action::Unblock(reply, ack) => match &mut self.awaited {
                Some(Awaited::Blocked(blocked)) => blocked.unblock(reply, ack),
                Some(Awaited::Changes(call)) => call.unblock(reply, ack),
                _ => {}
            },
            Action::Show(shown) => self.push_lines(stats, shown.as_deref().map(|(frames, _)| frames)),
            Action::Kill(ack) => {
                self.kill();
                self.killed = Some(ack);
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
    pub(crate) fn review_kill(&mut self, now: Instant, backend: &mut Backend, clients: &mut Clients) {
        if self.killed.is_some()
            && let Some(uncertain) = self.uncertain_writes.first()
        {
            if self.awaited.is_none() {
                self.awaited = Some(Awaited::LastFence(uncertain.id));
                backend.resolve(Owner::Connection(self.id), uncertain.clone(), now + FENCE_TIME);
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
        if let Some(ack) = self.killed.take_if(is_harmless) {
            clients.confirm_kill(self.id, ack);
        }
    }

    /// Ends the running command once all daemons have applied its announcement.
    pub(super) fn announce(&mut self, shared: &mut Shared, announcement: Announcement) {
        let is_news = match announcement {
            Announcement::ScriptsFlushed => true,
            // Applications set the classes at each start. A silent daemon can only miss an unconfirmed change.
            Announcement::EventClasses(classes) => {
                let mut unconfirmed = shared.pool.unconfirmed_classes.write();
                if unconfirmed.is_some() || classes != shared.backend.audience.classes() {
                    *unconfirmed = Some(self.id);
                }
                unconfirmed.is_some()
            }
        };
        announcement.apply(shared.now, &shared.scripts, &shared.backend.audience);
        let command = RedisCommand::from(announcement.to_control());
        shared.surveys.join(shared.now, self.id, &command);
        self.awaited = Some(Awaited::Announcement { announcement, is_news });
    }

    /// Answers the command once the other daemons have answered its announcement, or have had the time to.
    pub(crate) fn end_announcement(&mut self, pool: &Pool, announcement: Announcement, is_confirmed: bool) {
        if !is_confirmed {
            return self.reply(&unconfirmed_by_daemon());
        }
        if let Announcement::EventClasses(_) = announcement {
            pool.unconfirmed_classes.write().take_if(|latest| *latest == self.id);
        }
        self.reply(&OK);
    }

    /// `CONFIG SET notify-keyspace-events`.
    pub(super) fn set_event_classes(&self, shared: &Shared, letters: &[u8]) -> Result<Work, Reply> {
        let classes = EventClasses::parse(letters)?;
        let user = self.session.user()?;
        let allowed = user.check_cluster_admin("config|set");
        if allowed.is_ok() && classes != shared.backend.audience.classes() {
            self.session.record_action(&format!("CONFIG SET notify-keyspace-events {classes}"));
            // The daemon may read the stored value back before it is announced.
            *shared.pool.unconfirmed_classes.write() = Some(self.id);
        }
        match allowed {
            Ok(()) => Ok(Work::Unit(
                self.unit(vec![Step::Op(Setting::store(classes))]),
                Form::EventClasses(classes),
            )),
            // Applications set the value that they need whenever they start.
            Err(_) if classes == shared.backend.audience.classes() => Ok(Work::Reply(OK)),
            Err(error) => Err(error),
        }
    }
}
