//! The commands of subscribers (docs/reference/redis.md#pubsub).

use bytes::Bytes;
use haystack_wire::level::Feature;

use super::awaited::{Awaited, Form, Request, Work};
use super::connection::Connection;
use super::shared::Shared;
use super::subscriptions::put_push;
use crate::commands::event_classes::EventClasses;
use crate::commands::pubsub::Topic;
use crate::commands::table::{Command, Kind, Local, PubSub};
use crate::execution::backend::Failure;
use crate::execution::pubsub::{Gate, Setting};
use crate::execution::unit::Step;
use crate::limits::SUBSCRIBER_BYTES_MAX;
use crate::protocol::reply::{OK, Reply};

/// Whether the words of a `CONFIG` command set `notify-keyspace-events` and nothing else.
pub(super) fn sets_event_classes(words: &[Bytes]) -> bool {
    matches!(words, [_, verb, name, _] if verb.eq_ignore_ascii_case(b"set") && name.eq_ignore_ascii_case(b"notify-keyspace-events"))
}

impl Connection {
    /// Refuses a command that subscriber mode forbids. Otherwise returns whether the command must wait at a [`Gate`], in
    /// which case it is dispatched again later.
    pub(super) fn waits_for_pubsub(
        &mut self,
        shared: &mut Shared,
        command: &Command,
        words: &[Bytes],
        position: u64,
    ) -> Result<bool, Reply> {
        let is_allowed = matches!(
            command.kind,
            Kind::PubSub(PubSub::Subscribe(_) | PubSub::Unsubscribe(_))
                | Kind::Local(Local::Ping)
                | Kind::Quit
                | Kind::Reset
        );
        if self.session.is_in_subscriber_mode() && !is_allowed {
            return Err(Reply::error(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            )));
        }
        if std::mem::take(&mut self.session.subscriber.has_waited)
            || !shared.backend.level.has(Feature::Collections)
        {
            return Ok(false);
        }
        let gate = match self.session.multi() {
            Some(multi) if matches!(command.kind, Kind::Exec) => {
                // A transaction waits at one gate, and that of `SUBSCRIBE` is the only one that delivery depends on.
                let queued = || multi.queued.iter();
                let subscribe =
                    queued().find(|(it, _)| matches!(it.kind, Kind::PubSub(PubSub::Subscribe(_))));
                subscribe
                    .into_iter()
                    .chain(queued())
                    .find_map(|(command, words)| self.session.gate(shared, command, words))
            }
            _ => self.session.gate(shared, command, words),
        };
        if matches!(gate, Some(Gate::Subscribe(_))) {
            // Taken before the wait, since some clients publish without waiting for the reply to `SUBSCRIBE`.
            self.session.subscriber.horizon = shared.pubsub.horizon(&shared.backend.audience);
        }
        if gate.is_none_or(|gate| shared.pubsub.pass(&mut shared.backend, self.id, gate, self.deadline)) {
            return Ok(false);
        }
        self.awaited = Some(Awaited::Gate(Request::resumed(words.to_vec(), position)));
        Ok(true)
    }

    /// Ends the wait at a gate.
    pub(super) fn handle_gate(&mut self, shared: &mut Shared, may_run: bool) {
        let Some(Awaited::Gate(request)) = self.awaited.take() else { return };
        if may_run {
            self.input.held = Some(request);
            self.session.subscriber.has_waited = true;
        } else {
            let failure = Failure::timeout(
                "the partition that carries pub/sub did not answer; see `haystackctl status`",
            );
            self.fail(shared, &Form::Lookup(request), &failure);
        }
    }

    pub(super) fn pubsub(
        &mut self,
        shared: &mut Shared,
        command: &Command,
        verb: PubSub,
        words: &[Bytes],
    ) -> Result<Reply, Reply> {
        shared.context(self.session.database).check_level()?;
        self.session.check_pubsub(command, verb, words)?;
        let (PubSub::Subscribe(kind) | PubSub::Unsubscribe(kind)) = verb else {
            return self.session.inspect_pubsub(shared, words);
        };
        let is_wanted = matches!(verb, PubSub::Subscribe(_));
        let mut topics: Vec<Topic> = words[1..].iter().map(|name| Topic::new(kind, name)).collect();
        if is_wanted {
            self.session.check_room(shared, &topics)?;
        } else if topics.is_empty() {
            let from_first = self.session.subscriber.topics().range(Topic::new(kind, b"")..);
            topics.extend(from_first.take_while(|topic| topic.kind == kind).cloned());
        }
        let mut confirmations = Vec::new();
        if topics.is_empty() {
            self.session.confirm(&mut confirmations, command, kind, Reply::Nil);
        }
        for topic in topics {
            self.session.set_subscription(shared, &topic, is_wanted);
            self.session.confirm(&mut confirmations, command, kind, Reply::Bulk(topic.name));
        }
        // Confirmations are pushes, which `CLIENT REPLY` does not silence.
        if self.session.muted_replies > 0 {
            self.output.buffer().append(&mut confirmations);
        }
        Ok(Reply::Encoded(confirmations.into()))
    }

    /// Queues a message for the client. Returns false if the client has too many unread bytes for that.
    pub(super) fn push(&mut self, frame: &Bytes, is_shared: bool) -> bool {
        // A shared message may be longer than the limit.
        let unread = self.output.len()
            + self.session.subscriber.deferred.len()
            + if is_shared { 0 } else { frame.len() };
        let protocol = self.session.protocol;
        if unread > SUBSCRIBER_BYTES_MAX {
            return false;
        } else if self.awaited.as_ref().is_some_and(Awaited::is_work) {
            put_push(&mut self.session.subscriber.deferred, protocol, frame);
        } else if is_shared {
            put_push(self.output.buffer(), protocol, &frame[..1]);
            self.output.share(frame.slice(1..));
        } else {
            put_push(self.output.buffer(), protocol, frame);
        }
        true
    }

    /// Does what the end of a command, or of the connection, means for its subscriptions.
    #[inline]
    pub(super) fn tend_subscriber(&mut self, shared: &mut Shared) {
        if self.session.subscriber.is_subscribed() || self.session.subscriber.is_provisional {
            self.update_subscriber(shared);
        }
    }

    #[inline(never)]
    fn update_subscriber(&mut self, shared: &mut Shared) {
        if self.life.is_serving() && !self.awaited.as_ref().is_some_and(Awaited::is_work) {
            if self.session.subscriber.is_provisional {
                self.close(Some(Reply::error(
                    "ERR a transaction that changed subscriptions has failed; connect again",
                )));
            } else {
                let deferred = std::mem::take(&mut self.session.subscriber.deferred);
                self.output.buffer().extend(deferred);
            }
        }
        if !self.life.is_serving() {
            shared.stats.subscribers -= u64::from(self.session.subscriber.is_subscribed());
            let topics = std::mem::take(&mut self.session.subscriber).into_topics();
            shared.pubsub.depart(&shared.backend.audience, self.id, topics);
        }
    }

    /// Closes the connection if its user has changed, and may not have all its subscriptions.
    pub(super) fn check_subscriptions(&mut self) {
        let Some(user) = &self.session.user else { return };
        let checked = self.session.subscriber.topics().iter().try_for_each(|topic| {
            user.check_right(user.rights.read, "subscribe")
                .and_then(|()| topic.check_subscriber(&user.name, &user.prefixes))
        });
        if let Err(error) = checked {
            self.close(Some(error));
        }
    }

    /// `CONFIG SET notify-keyspace-events`.
    pub(super) fn set_event_classes(&self, shared: &Shared, letters: &[u8]) -> Result<Work, Reply> {
        let classes = EventClasses::parse(letters)?;
        let user = self.session.user()?;
        let allowed = user
            .check_right(user.rights.admin, "config|set")
            .and_then(|()| shared.context(self.session.database).check_level());
        if allowed.is_ok() && classes != shared.backend.audience.classes() {
            self.session.record_action(shared, &format!("CONFIG SET notify-keyspace-events {classes}"));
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
