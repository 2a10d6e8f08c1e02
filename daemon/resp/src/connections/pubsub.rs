//! A connection's subscriptions and messages (docs/reference/redis.md#pubsub). [`PubSub`] has those of the whole gateway.

mod channels;
mod follower;
pub(super) mod receiver;
mod roster;
mod setting;
mod subscriptions;

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_commands::limits::SUBSCRIBER_BYTES_MAX;
use haystack_commands::protocol::{Limit, Protocol, Reply};
use haystack_commands::pubsub::{Topic, TopicKind};
use haystack_commands::table::{Command, Kind, Local, PubSub as Verb};
use haystack_wire::Instant;

pub(super) use self::channels::inspect_pubsub;
use self::receiver::{Gate, Horizon, PubSub};
use super::clients::User;
use super::config::Port;
use super::pipeline::Output;
use super::session::Session;
use crate::execution::audience::Audience;
use crate::execution::backend::{Backend, ConnectionId};

#[derive(Debug, Default)]
pub(super) struct Subscriber {
    topics: BTreeSet<Topic>,
    shard_channels: usize,
    patterns: usize,
    weight: usize,
    /// The messages that arrived during the running command. They follow its reply, since it may have published them.
    deferred: Vec<u8>,
    /// Whether the running `EXEC` has changed the subscriptions. That cannot be undone if the transaction fails.
    is_provisional: bool,
    /// Whether the next request has already waited at its gate.
    has_waited: bool,
    /// The messages that preceded the latest command that subscribes.
    horizon: Horizon,
    /// Whether the unsent output confirms a subscription that other daemons do not know yet.
    is_unannounced: bool,
}

impl Subscriber {
    pub(super) const fn topics(&self) -> &BTreeSet<Topic> {
        &self.topics
    }

    pub(super) const fn is_subscribed(&self) -> bool {
        self.weight > 0
    }

    pub(super) fn count(&self, kind: TopicKind) -> usize {
        match kind {
            TopicKind::Channel => self.topics.len() - self.shard_channels - self.patterns,
            TopicKind::Shard => self.shard_channels,
            TopicKind::Pattern => self.patterns,
        }
    }

    /// Whether the end of a command or of the connection concerns the subscriptions.
    pub(super) const fn is_active(&self) -> bool {
        self.is_subscribed() || self.is_provisional
    }

    /// Whether the connection is in subscriber mode, where its client could not tell an ordinary reply from a message.
    pub(super) fn is_exclusive(&self, protocol: Protocol) -> bool {
        self.is_subscribed() && protocol == Protocol::V2
    }

    pub(super) const fn memory(&self) -> usize {
        self.deferred.capacity()
    }

    /// Refuses a command that subscriber mode forbids. Otherwise returns the gate that the command must pass.
    pub(super) fn gate(
        &mut self,
        pubsub: &mut PubSub,
        backend: &Backend,
        session: &Session,
        command: &Command,
        words: &[Bytes],
    ) -> Result<Option<Gate>, Reply> {
        let is_allowed = matches!(
            command.kind,
            Kind::PubSub(Verb::Subscribe(_) | Verb::Unsubscribe(_))
                | Kind::Local(Local::Ping)
                | Kind::Quit
                | Kind::Reset
        );
        if self.is_exclusive(session.protocol) && !is_allowed {
            return Err(Reply::error(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            )));
        }
        if std::mem::take(&mut self.has_waited) {
            return Ok(None);
        }
        let audience = &backend.audience;
        let mut gate_of = |command: &Command, words: &[Bytes]| {
            Some(match (command.kind, words) {
                (Kind::PubSub(Verb::Subscribe(_)), _) => Gate::Subscribe(session.database),
                (Kind::PubSub(Verb::Inspect), _) if session.port == Port::Standalone => pubsub.count_gate(),
                _ if command.publishes() => Gate::Publish,
                _ if !self.is_subscribed() => return None,
                (Kind::PubSub(Verb::Unsubscribe(kind)), [_, name]) => {
                    pubsub.delivery_gate(audience, Some(&Topic { kind, name: name.clone() }))
                }
                (
                    Kind::PubSub(Verb::Unsubscribe(_)) | Kind::Local(Local::Ping) | Kind::Quit | Kind::Reset,
                    _,
                ) => pubsub.delivery_gate(audience, None),
                _ => return None,
            })
        };
        let gate = match session.multi() {
            Some(multi) if matches!(command.kind, Kind::Exec) => {
                // A transaction waits at one gate, and that of `SUBSCRIBE` is the only one that delivery depends on.
                let queued = || multi.queued.iter();
                let subscribe = queued().find(|(it, _)| matches!(it.kind, Kind::PubSub(Verb::Subscribe(_))));
                subscribe.into_iter().chain(queued()).find_map(|(command, words)| gate_of(command, words))
            }
            _ => gate_of(command, words),
        };
        if matches!(gate, Some(Gate::Subscribe(_))) {
            // Taken before the wait, since some clients publish without waiting for the reply to `SUBSCRIBE`.
            self.horizon = pubsub.horizon(audience);
        }
        Ok(gate)
    }

    /// Lets the next request pass, since it has waited at its gate.
    pub(super) const fn open_gate(&mut self) {
        self.has_waited = true;
    }

    /// Subscribes or unsubscribes, and returns the encoded confirmations.
    pub(super) fn change(
        &mut self,
        pubsub: &mut PubSub,
        audience: &Audience,
        session: &Session,
        command: &Command,
        words: &[Bytes],
        bytes_max: usize,
    ) -> Result<Vec<u8>, Reply> {
        let Kind::PubSub(verb @ (Verb::Subscribe(kind) | Verb::Unsubscribe(kind))) = command.kind else {
            unreachable!("no other command changes subscriptions")
        };
        let is_wanted = matches!(verb, Verb::Subscribe(_));
        let mut topics: Vec<Topic> = words[1..].iter().map(|name| Topic::new(kind, name)).collect();
        if is_wanted {
            self.check_room(audience, bytes_max, &topics)?;
        } else if topics.is_empty() {
            let from_first = self.topics.range(Topic::new(kind, b"")..);
            topics.extend(from_first.take_while(|topic| topic.kind == kind).cloned());
        }
        let mut confirmations = Vec::new();
        let mut confirm = |Self { topics, shard_channels, .. }: &Self, name| {
            let count =
                if kind == TopicKind::Shard { *shard_channels } else { topics.len() - shard_channels };
            let words = vec![Reply::bulk(command.name), name, Reply::count(count)];
            push(&mut confirmations, session.protocol, &Reply::Array(words));
        };
        if topics.is_empty() {
            confirm(self, Reply::Nil);
        }
        for topic in topics {
            if self.topics.contains(&topic) != is_wanted {
                self.toggle(pubsub, audience, session, &topic);
            }
            confirm(self, Reply::Bulk(topic.name));
        }
        Ok(confirmations)
    }

    fn check_room(&self, audience: &Audience, bytes_max: usize, topics: &[Topic]) -> Result<(), Reply> {
        let added: usize = topics.iter().filter(|it| !self.topics.contains(it)).map(Topic::weight).sum();
        let holder = if self.weight + added > bytes_max / 2 {
            "connection"
        } else if audience.local().read().weight + added > bytes_max {
            "daemon"
        } else {
            return Ok(());
        };
        Err(Limit::Connections.error(format!(
            "ERR too many subscriptions on this {holder}: the daemon allows about {} channels or {} patterns, and a \
             connection half of that; unsubscribe from some, or use another {holder}",
            bytes_max / Topic::new(TopicKind::Channel, b"").weight(),
            bytes_max / Topic::new(TopicKind::Pattern, b"").weight(),
        )))
    }

    /// Ends a subscription if it exists, and begins it otherwise.
    fn toggle(&mut self, pubsub: &mut PubSub, audience: &Audience, session: &Session, topic: &Topic) {
        let is_wanted = !self.topics.remove(topic);
        let adjust = |total: &mut usize, by| *total = if is_wanted { *total + by } else { *total - by };
        adjust(&mut self.weight, topic.weight());
        adjust(&mut self.shard_channels, (topic.kind == TopicKind::Shard).into());
        adjust(&mut self.patterns, (topic.kind == TopicKind::Pattern).into());
        self.is_provisional |= session.exec.is_some();
        if is_wanted {
            self.topics.insert(topic.clone());
            self.is_unannounced = true;
            pubsub.subscribe(audience, session, topic, &self.horizon);
        } else {
            pubsub.unsubscribe(audience, session.client.id, topic);
        }
    }

    pub(super) fn unsubscribe_all(&mut self, pubsub: &mut PubSub, audience: &Audience, session: &Session) {
        while let Some(topic) = self.topics.first().cloned() {
            self.toggle(pubsub, audience, session, &topic);
        }
    }

    /// Queues a message for the client. Returns false if the client has too many unread bytes for that.
    pub(super) fn push(
        &mut self,
        output: &mut Output,
        protocol: Protocol,
        frame: &Bytes,
        is_shared: bool,
        is_working: bool,
    ) -> bool {
        // A shared message may be longer than the limit.
        let unread = output.len() + self.deferred.len() + if is_shared { 0 } else { frame.len() };
        if unread > SUBSCRIBER_BYTES_MAX {
            return false;
        } else if is_working {
            put_push(&mut self.deferred, protocol, frame);
        } else if is_shared {
            put_push(output.buffer(), protocol, &frame[..1]);
            output.share(frame.slice(1..));
        } else {
            put_push(output.buffer(), protocol, frame);
        }
        true
    }

    /// Sends the deferred messages once no command runs. The connection must close after an error.
    pub(super) fn end_command(&mut self, output: &mut Output) -> Result<(), Reply> {
        if self.is_provisional {
            return Err(Reply::error(
                "ERR a transaction that changed subscriptions has failed; connect again",
            ));
        }
        output.buffer().extend(std::mem::take(&mut self.deferred));
        Ok(())
    }

    /// Keeps the changes of a transaction that has succeeded.
    pub(super) const fn commit(&mut self) {
        self.is_provisional = false;
    }

    /// Returns whether the output must wait until other daemons know the subscriptions that it confirms.
    pub(super) fn hold_output(&mut self, now: Instant, pubsub: &mut PubSub, id: ConnectionId) -> bool {
        std::mem::take(&mut self.is_unannounced) && pubsub.hold_output(now, id)
    }

    pub(super) fn depart(&mut self, pubsub: &mut PubSub, audience: &Audience, id: ConnectionId) {
        pubsub.depart(audience, id, std::mem::take(self).topics);
    }

    /// Holds the subscriptions to the grant of a new or changed user. Fails unless the user may have them all.
    pub(super) fn set_user(
        &self,
        pubsub: &mut PubSub,
        audience: &Audience,
        id: ConnectionId,
        user: &User,
    ) -> Result<(), Reply> {
        // This comes first, since a connection that is closing may still get messages.
        self.topics.iter().for_each(|topic| pubsub.set_granted(audience, id, topic, user.databases));
        user.check_right(user.rights.read || self.topics.is_empty(), "subscribe")?;
        self.topics.iter().try_for_each(|topic| topic.check_subscriber(&user.name, user))
    }
}

/// Checks that the connection's user may run a command.
pub(super) fn check_pubsub(session: &Session, command: &Command, words: &[Bytes]) -> Result<(), Reply> {
    let Kind::PubSub(verb) = command.kind else { return Ok(()) };
    let user = session.user()?;
    user.check_right(user.rights.read || matches!(verb, Verb::Unsubscribe(_)), command.name)?;
    let Verb::Subscribe(kind) = verb else { return Ok(()) };
    words[1..]
        .iter()
        .try_for_each(|name| Topic { kind, name: name.clone() }.check_subscriber(&user.name, user))
}

/// Appends an encoded array, as a push if the protocol has pushes.
fn put_push(out: &mut Vec<u8>, protocol: Protocol, array: &[u8]) {
    out.push(if protocol == Protocol::V3 { b'>' } else { b'*' });
    out.extend_from_slice(&array[1..]);
}

pub(super) fn push(out: &mut Vec<u8>, protocol: Protocol, array: &Reply) {
    let mut encoded = Vec::new();
    array.encode(protocol, &mut encoded);
    put_push(out, protocol, &encoded);
}
