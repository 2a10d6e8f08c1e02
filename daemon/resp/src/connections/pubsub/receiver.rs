//! The receiving side of pub/sub in one gateway (docs/internals/redis.md#pubsub).
//!
//! A gateway with subscribers polls the feed of each partition that has a mailbox (`daemon/commands/src/pubsub.rs`), and filters the
//! messages itself. It continues for five minutes after the last subscriber leaves, so `SUBSCRIBE` normally takes effect
//! at once.
//!
//! The gateways of a daemon record the log position of each message that they acknowledge to a publisher, by a hash of
//! its channel. `UNSUBSCRIBE` waits until the posts up to that position are delivered.
//!
//! When `SUBSCRIBE` arrives, and before any wait, the gateway notes its *horizon*: the posts that its daemon has
//! acknowledged, and all messages that it has received. The subscription skips those. Asking the leaders for their
//! positions would be more exact, but could lose the first messages of clients that publish without waiting for the reply
//! to `SUBSCRIBE`.
//!
//! The first `SUBSCRIBE` waits for the mailbox of its own database, but only briefly for the others. If one of those
//! answers later, a publisher may have reached it first, so the gateway disconnects its subscribers.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use haystack_commands::pubsub::Topic;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::grant::Databases;
use haystack_wire::message::data::Feed;
use haystack_wire::time::earliest;

use super::follower::{Follower, Gap};
use super::roster::Roster;
pub(crate) use super::setting::Setting;
pub(crate) use super::subscriptions::{Horizon, Push};
use super::subscriptions::{PostId, Subscription, Subscriptions};
use crate::connections::session::Session;
use crate::execution::audience::{Audience, Local};
use crate::execution::backend::{Backend, ConnectionId, Outcome, PubSubRequest};
use crate::execution::reservations::Reservations;

/// A gateway keeps following a feed for this long after it was last needed.
const LINGER_TIME: Duration = Duration::from_secs(300);
/// How long a `PUBLISH` may wait for the gateway to start following its feeds.
const PUBLISH_WAIT_MAX: Duration = Duration::from_millis(250);
/// How long the confirmation of a subscription may wait for its announcement.
const HOLD_TIME_MAX: Duration = Duration::from_millis(50);
/// How often the times of waiting commands are checked.
const WAIT_CHECK_PERIOD: Duration = Duration::from_millis(10);
/// The subscriptions of closed connections that one loop iteration removes.
const REMOVALS_BUDGET: usize = 1024;

/// What a command waits for before it runs.
#[derive(Debug)]
pub(crate) enum Gate {
    /// The gateway follows this database's mailbox, and the other mailboxes too unless they are unavailable.
    Subscribe(Database),
    /// The roster has been read at least up to this gateway's announcement with this sequence number.
    Count(u64),
    /// The feeds that were started just now are running, so that the command sees earlier subscribers.
    Publish,
    /// These posts have been delivered.
    Delivery(Vec<PostId>),
}

#[derive(Debug)]
struct Waiter {
    connection: ConnectionId,
    gate: Gate,
    until: Instant,
}

#[derive(Debug)]
pub(crate) struct PubSub {
    subscriptions: Subscriptions,
    messages: Follower,
    expiries: Follower,
    roster: Roster,
    setting: Setting,
    /// Until when the messages and the roster are followed. The roster is followed at least as long.
    messages_until: Instant,
    roster_until: Instant,
    /// How long a `SUBSCRIBE` waits for the mailboxes of other databases.
    start_timeout: Duration,
    waiters: Vec<Waiter>,
    /// The connections whose output is [held](Self::hold_output), each with its announcement and its deadline.
    held: VecDeque<(ConnectionId, u64, Instant)>,
    /// The subscriptions of closed connections that remain to be removed.
    departed: VecDeque<(ConnectionId, BTreeSet<Topic>)>,
    /// Whether this gateway counts in [`Local::unannounced`].
    is_unannounced: bool,
    /// Whether the current subscribers may miss a message, and must be disconnected.
    pub(crate) has_gap: bool,
}

impl PubSub {
    /// `timeout` is the time within which commands are answered.
    pub(crate) fn new(now: Instant, timeout: Duration, reads_setting: bool) -> Self {
        Self {
            subscriptions: Subscriptions::default(),
            messages: Follower::new(Feed::Messages),
            expiries: Follower::new(Feed::Expiries),
            roster: Roster::default(),
            setting: Setting { due: reads_setting.then_some(now) },
            messages_until: Instant::ZERO,
            roster_until: Instant::ZERO,
            start_timeout: timeout / 2,
            waiters: Vec::new(),
            held: VecDeque::new(),
            departed: VecDeque::new(),
            is_unannounced: false,
            has_gap: false,
        }
    }

    /// Whether pub/sub has recently been used on this gateway.
    pub(crate) fn is_active(&self) -> bool {
        self.roster.follower.is_running()
    }

    fn has_subscribers(&self) -> bool {
        !self.subscriptions.subscribers.all().is_empty()
    }

    fn use_roster(&mut self, backend: &mut Backend) {
        self.roster_until = backend.now + LINGER_TIME;
        self.roster.start(backend);
    }

    fn use_messages(&mut self, backend: &mut Backend) {
        self.use_roster(backend);
        self.messages_until = self.roster_until;
        self.messages.set_running(backend.now, true);
        self.expiries.set_running(backend.now, backend.audience.classes().covers_expiry());
    }

    pub(crate) const fn count_gate(&mut self) -> Gate {
        Gate::Count(self.roster.synchronize())
    }

    /// The gate that opens once this daemon's acknowledged messages on a topic, or on any topic, are delivered.
    pub(crate) fn delivery_gate(&self, audience: &Audience, topic: Option<&Topic>) -> Gate {
        Gate::Delivery(self.subscriptions.undelivered(audience.local().read().acknowledged(topic)).collect())
    }

    /// Returns whether a gate is open. If not, [`Self::take_released`] returns the connection by the deadline.
    pub(crate) fn pass(
        &mut self,
        backend: &mut Backend,
        connection: ConnectionId,
        gate: Gate,
        deadline: Instant,
    ) -> bool {
        let now = backend.now;
        match gate {
            Gate::Subscribe(_) => self.use_messages(backend),
            Gate::Count(_) | Gate::Publish => self.use_roster(backend),
            Gate::Delivery(_) => {}
        }
        let is_open = self.is_open(now, &gate);
        if !is_open {
            // A command that runs even if its gate stays closed keeps half of its time for that.
            let is_optional = matches!(gate, Gate::Publish | Gate::Delivery(_));
            let until = if is_optional { now + deadline.saturating_since(now) / 2 } else { deadline };
            self.waiters.push(Waiter { connection, gate, until });
        }
        is_open
    }

    /// Whether a command that publishes would pass its gate at once.
    pub(crate) fn lets_publish(&mut self, backend: &mut Backend) -> bool {
        self.use_roster(backend);
        self.is_open(backend.now, &Gate::Publish)
    }

    /// Whether a feed was started less than `limit` ago, and does not run in all its partitions yet.
    fn is_starting(&self, now: Instant, limit: Duration) -> bool {
        let is_recent = |follower: &Follower| now < follower.started + limit;
        [&self.messages, &self.expiries]
            .into_iter()
            .any(|follower| is_recent(follower) && follower.is_starting())
            || is_recent(&self.roster.follower) && self.roster.complete_at.is_none()
    }

    fn is_open(&self, now: Instant, gate: &Gate) -> bool {
        let has_roster = self.roster.complete_at.is_some_and(|at| at <= now);
        match gate {
            Gate::Subscribe(database) => {
                self.messages.covers(*database) && !self.is_starting(now, self.start_timeout)
            }
            Gate::Count(sequence) => has_roster && self.roster.has_echoed(*sequence),
            Gate::Publish => {
                !self.is_starting(now, PUBLISH_WAIT_MAX)
                    && (has_roster || self.roster.follower.started + PUBLISH_WAIT_MAX <= now)
            }
            Gate::Delivery(posts) => posts.iter().all(|post| self.subscriptions.is_delivered(*post)),
        }
    }

    /// The connections whose wait has ended, in order of arrival, each with whether its command may run.
    pub(crate) fn take_released(&mut self, now: Instant) -> Vec<(ConnectionId, bool)> {
        let mut waiters = std::mem::take(&mut self.waiters);
        let mut released = Vec::new();
        waiters.retain(|Waiter { connection, gate, until }| {
            let may_run = match gate {
                _ if self.is_open(now, gate) => true,
                _ if now < *until => return true,
                Gate::Subscribe(database) => self.messages.covers(*database),
                Gate::Count(_) => false,
                Gate::Publish | Gate::Delivery(_) => true,
            };
            released.push((*connection, may_run));
            false
        });
        self.waiters = waiters;
        released
    }

    /// The messages that a `SUBSCRIBE` must skip if it arrives now.
    pub(crate) fn horizon(&self, audience: &Audience) -> Horizon {
        self.subscriptions.horizon(&audience.local().read())
    }

    /// Adds a subscription that the connection does not have yet.
    pub(crate) fn subscribe(
        &mut self,
        audience: &Audience,
        session: &Session,
        topic: &Topic,
        horizon: &Horizon,
    ) {
        let skipped = self.subscriptions.skipped(horizon);
        let subscription = Subscription { database: session.database, granted: session.databases(), skipped };
        let mut local = audience.local().write();
        local.subscriptions.add(topic, subscription.party(), 1);
        local.weight += topic.weight();
        self.subscriptions.subscribers.update(topic, |subscribers| {
            subscribers.insert(session.client.id, subscription);
            true
        });
        self.note_change(&mut local, topic);
    }

    /// Gives a subscription the present databases of its connection's user.
    pub(crate) fn set_granted(
        &mut self,
        audience: &Audience,
        connection: ConnectionId,
        topic: &Topic,
        granted: Databases,
    ) {
        if let Some([old, new]) = self.subscriptions.set_granted(connection, topic, granted)
            && old != new
        {
            let mut local = audience.local().write();
            local.subscriptions.add(topic, new, 1);
            local.subscriptions.subtract(topic, old, 1);
            self.note_change(&mut local, topic);
        }
    }

    fn note_change(&mut self, local: &mut Local, topic: &Topic) {
        self.roster.note_change(topic);
        local.unannounced += usize::from(!std::mem::replace(&mut self.is_unannounced, true));
    }

    /// Returns whether a new subscriber's output should wait for [`Self::poll_held`], so that the other daemons count the
    /// subscription once it is confirmed. The connection's commands keep running, and may end the wait early.
    pub(crate) fn hold_output(&mut self, now: Instant, connection: ConnectionId) -> bool {
        let sequence = self.roster.prompt_announcement(now);
        self.held.extend(sequence.map(|sequence| (connection, sequence, now + HOLD_TIME_MAX)));
        sequence.is_some()
    }

    /// A connection whose output is no longer held.
    pub(crate) fn poll_held(&mut self, now: Instant) -> Option<ConnectionId> {
        let released =
            self.held.pop_front_if(|(_, sequence, until)| *until <= now || self.roster.has_echoed(*sequence));
        released.map(|(connection, ..)| connection)
    }

    /// Removes a subscription that the connection has.
    pub(crate) fn unsubscribe(&mut self, audience: &Audience, connection: ConnectionId, topic: &Topic) {
        let mut local = audience.local().write();
        local.weight -= topic.weight();
        self.subscriptions.subscribers.update(topic, |subscribers| {
            if let Some(subscription) = subscribers.remove(&connection) {
                local.subscriptions.subtract(topic, subscription.party(), 1);
            }
            !subscribers.is_empty()
        });
        self.note_change(&mut local, topic);
    }

    /// Removes the subscriptions of a closed connection: a few at once, and any others over the next loop iterations.
    pub(crate) fn depart(&mut self, audience: &Audience, connection: ConnectionId, topics: BTreeSet<Topic>) {
        self.departed.push_front((connection, topics));
        self.remove_departed(audience, REMOVALS_BUDGET / 32);
    }

    fn remove_departed(&mut self, audience: &Audience, budget: usize) {
        for _ in 0..budget {
            let Some((connection, topics)) = self.departed.front_mut() else { return };
            match (*connection, topics.pop_first()) {
                (connection, Some(topic)) => self.unsubscribe(audience, connection, &topic),
                (_, None) => drop(self.departed.pop_front()),
            }
        }
    }

    /// Messages are kept for the first subscriber, since some clients do not wait for the reply to `SUBSCRIBE`.
    fn may_deliver(&self) -> bool {
        !self.has_gap
            && (self.has_subscribers()
                || !self.waiters.iter().any(|waiter| matches!(waiter.gate, Gate::Subscribe(_))))
    }

    /// The next message to hand to a connection, unless the budget is spent.
    pub(crate) fn next_push(
        &mut self,
        budget: &mut usize,
        memory: &Reservations,
    ) -> Option<(ConnectionId, &Push)> {
        if self.may_deliver() { self.subscriptions.next_push(budget, memory) } else { None }
    }

    fn stop_messages(&mut self, now: Instant) {
        self.messages.set_running(now, false);
        self.expiries.set_running(now, false);
        self.subscriptions.clear();
    }

    fn handle_gap(&mut self, backend: &mut Backend) {
        self.has_gap = true;
        self.stop_messages(backend.now);
        self.use_messages(backend);
    }

    pub(crate) fn handle_answer(&mut self, backend: &mut Backend, request: PubSubRequest, outcome: Outcome) {
        let now = backend.now;
        let result = match request {
            PubSubRequest::Setting(changes) => {
                return self.setting.handle_answer(now, &backend.audience, changes, outcome);
            }
            PubSubRequest::Announcement => return self.roster.handle_announced(now, outcome.is_ok()),
            PubSubRequest::Poll(Feed::Roster, id) => {
                return self.roster.handle_page(backend, &self.subscriptions.subscribers, (id, outcome));
            }
            PubSubRequest::Poll(Feed::Messages, id) => self.messages.handle_answer(now, id, outcome),
            PubSubRequest::Poll(Feed::Expiries, id) => self.expiries.handle_answer(now, id, outcome),
        };
        match (result, request) {
            (Err(Gap), _) => self.handle_gap(backend),
            (Ok(None), _) => {}
            (Ok(Some(page)), PubSubRequest::Poll(Feed::Expiries, _)) => {
                self.subscriptions.add_expiries(page, backend.audience.classes())
            }
            (Ok(Some(page)), _) => {
                // The subscribers came while this partition was unavailable, and a publisher may have reached it first.
                self.has_gap |= page.is_first && self.has_subscribers();
                self.subscriptions.add_posts(page);
            }
        }
    }

    /// Starts and stops following the feeds, and sends the requests that are due.
    pub(crate) fn run(&mut self, backend: &mut Backend) {
        let now = backend.now;
        self.setting.run(backend);
        if std::mem::take(&mut backend.audience.is_remote_used) {
            self.use_roster(backend);
        }
        backend.audience.knows_remote = self.roster.complete_at.is_some_and(|at| at <= now);
        if self.is_unannounced && (self.roster.has_announced_all() || !self.is_active()) {
            self.is_unannounced = false;
            backend.audience.local().write().unannounced -= 1;
        }
        if !self.is_active() {
            return;
        }
        self.remove_departed(&backend.audience, REMOVALS_BUDGET);
        if self.has_subscribers() {
            self.use_messages(backend);
        } else if self.messages_until <= now && self.messages.is_running() {
            self.stop_messages(now);
        }
        if self.subscriptions.has_room()
            && self.messages.poll(backend).and_then(|()| self.expiries.poll(backend)).is_err()
        {
            self.handle_gap(backend);
        }
        if self.roster_until <= now && self.waiters.is_empty() {
            self.roster.stop(backend);
        } else {
            self.roster.run(backend, &self.subscriptions.subscribers);
        }
    }

    pub(crate) fn poll_timeout(&self, backend: &Backend) -> Option<Instant> {
        let setting = self.setting.due;
        if !self.is_active() {
            return setting;
        }
        let has_work =
            self.has_gap || !self.departed.is_empty() || self.subscriptions.has_work() && self.may_deliver();
        earliest([
            setting,
            has_work.then_some(backend.now),
            self.held.front().map(|(.., until)| *until),
            (!self.waiters.is_empty()).then(|| backend.now + WAIT_CHECK_PERIOD),
            earliest([self.messages.due, self.expiries.due]).filter(|_| self.subscriptions.has_room()),
            self.roster.poll_timeout(),
        ])
    }
}
