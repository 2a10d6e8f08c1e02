//! Checks and changes a session's subscriptions.

use bytes::Bytes;

use super::session::Session;
use super::shared::{Port, Shared};
use crate::commands::pubsub::{Topic, TopicKind};
use crate::commands::table::{Command, Kind, Local, PubSub};
use crate::execution::pubsub::Gate;
use crate::protocol::limit::Limit;
use crate::protocol::reply::{Protocol, Reply};

/// Appends an encoded array, as a push if the protocol has pushes.
pub(super) fn put_push(out: &mut Vec<u8>, protocol: Protocol, array: &[u8]) {
    out.push(if protocol == Protocol::V3 { b'>' } else { b'*' });
    out.extend_from_slice(&array[1..]);
}

pub(super) fn push(out: &mut Vec<u8>, protocol: Protocol, array: &Reply) {
    let mut encoded = Vec::new();
    array.encode(protocol, &mut encoded);
    put_push(out, protocol, &encoded);
}

impl Session {
    /// Whether the client could not tell an ordinary reply from a message.
    pub(super) fn is_in_subscriber_mode(&self) -> bool {
        self.subscriber.is_subscribed() && self.protocol == Protocol::V2
    }

    pub(super) fn gate(&self, shared: &mut Shared, command: &Command, words: &[Bytes]) -> Option<Gate> {
        let Shared { pubsub, backend, .. } = shared;
        Some(match (command.kind, words) {
            (Kind::PubSub(PubSub::Subscribe(_)), _) => Gate::Subscribe(self.database),
            (Kind::PubSub(PubSub::Inspect), _) if self.port == Port::Standalone => pubsub.count_gate(),
            _ if command.publishes() => Gate::Publish,
            _ if !self.subscriber.is_subscribed() => return None,
            (Kind::PubSub(PubSub::Unsubscribe(kind)), [_, name]) => {
                pubsub.delivery_gate(&backend.audience, Some(&Topic { kind, name: name.clone() }))
            }
            (
                Kind::PubSub(PubSub::Unsubscribe(_)) | Kind::Local(Local::Ping) | Kind::Quit | Kind::Reset,
                _,
            ) => pubsub.delivery_gate(&backend.audience, None),
            _ => return None,
        })
    }

    /// Checks that the connection's user may run a command.
    pub(super) fn check_pubsub(&self, command: &Command, verb: PubSub, words: &[Bytes]) -> Result<(), Reply> {
        let user = self.user()?;
        user.check_right(user.rights.read || matches!(verb, PubSub::Unsubscribe(_)), command.name)?;
        let PubSub::Subscribe(kind) = verb else { return Ok(()) };
        words[1..].iter().try_for_each(|name| {
            Topic { kind, name: name.clone() }.check_subscriber(&user.name, &user.prefixes)
        })
    }

    pub(super) fn check_room(&self, shared: &Shared, topics: &[Topic]) -> Result<(), Reply> {
        let added: usize =
            topics.iter().filter(|it| !self.subscriber.topics().contains(it)).map(Topic::weight).sum();
        let bytes_max = shared.memory.subscription_bytes_max();
        let holder = if self.subscriber.weight() + added > bytes_max / 2 {
            "connection"
        } else if shared.backend.audience.local().read().weight + added > bytes_max {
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

    pub(super) fn confirm(&self, out: &mut Vec<u8>, command: &Command, kind: TopicKind, name: Reply) {
        let shards = self.subscriber.count(TopicKind::Shard);
        let count = if kind == TopicKind::Shard { shards } else { self.subscriber.topics().len() - shards };
        push(out, self.protocol, &Reply::Array(vec![Reply::bulk(command.name), name, Reply::count(count)]));
    }

    pub(super) fn set_subscription(&mut self, shared: &mut Shared, topic: &Topic, is_wanted: bool) {
        if !self.subscriber.set(topic, is_wanted) {
            return;
        }
        self.subscriber.is_provisional |= self.exec.is_some();
        if is_wanted {
            shared.stats.subscribers += u64::from(self.subscriber.topics().len() == 1);
            self.subscriber.is_unannounced = true;
            shared.pubsub.subscribe(
                &shared.backend.audience,
                self.client.id,
                topic,
                &self.subscriber.horizon,
            );
        } else {
            shared.stats.subscribers -= u64::from(!self.subscriber.is_subscribed());
            shared.pubsub.unsubscribe(&shared.backend.audience, self.client.id, topic);
        }
    }

    pub(super) fn unsubscribe_all(&mut self, shared: &mut Shared) {
        while let Some(topic) = self.subscriber.topics().first().cloned() {
            self.set_subscription(shared, &topic, false);
        }
    }
}
