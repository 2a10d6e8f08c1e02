//! Channels, patterns, and the messages that travel through the store (docs/internals/redis.md#pubsub).
//!
//! A message is a `Post` to a feed. The post's key, its *mailbox*, only selects the partition. Each of databases 1 to 15
//! has a mailbox in its own slot, so its commits stay in one partition. The mailbox of database 0 lies in the highest
//! slot. A mailbox is thus always in the partition that decides the transaction, and takes no lock, latch or condition.
//!
//! `PUBLISH` needs no read, so it runs as a native transaction, also together with other such commands. Single short
//! messages queue for their mailbox within a gateway, and then share a commit. In an optimistic transaction, messages
//! collect in the write buffer's outbox (`buffer/outbox.rs`). The outbox guesses that a channel has no receivers, and
//! the transaction repeats its pass with the real count if that was wrong.
//!
//! While keyspace notifications are on, a write remains a native transaction if it causes none, or if they follow from
//! the command alone and go to the partition of its keys. Any other write runs in an optimistic transaction, which
//! finds its notifications and puts them into the outbox.

mod party;

use std::sync::LazyLock;

use bytes::Bytes;
use haystack_wire::codec::{Reader, put_bytes, put_varint};
use haystack_wire::database::{Database, reserved_prefix};
use haystack_wire::grant::Grant;
use haystack_wire::level::{Feature, Level};
use haystack_wire::message::data::{Action, Feed, Op, Transaction, parse_number};
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use haystack_wire::slot::slot_of;
use serde::{Deserialize, Serialize};

pub use self::party::Party;
use crate::event_classes::EventClasses;
use crate::glob;
use crate::limits::{CHANNEL_BYTES_MAX, PATTERN_BYTES_MAX};
use crate::protocol::{Limit, LimitError, Reply, echoed};

/// The channel on which a RESP2 connection gets redirected invalidations. Any user may subscribe to it.
pub const INVALIDATIONS: &str = "__redis__:invalidate";
/// The mailbox of database 0. It lies in the highest slot, so its partition decides every transaction that uses it.
const MAIN_MAILBOX: &[u8] = b"{haystack.pubsub.bbei}";
/// The tag of an encoded [`Publication::Event`]. Lower tags are those of [`TopicKind`].
const EVENT_TAG: u8 = 3;
/// Begins a record of a feed that names [parties](Party). Below feature level 10, a record begins with its topic.
pub const PARTY_TAG: u8 = 4;

/// The key to which a database's messages are posted. It only selects a partition, and never holds a value.
pub fn mailbox(database: Database) -> &'static Bytes {
    static KEYS: LazyLock<Vec<Bytes>> =
        LazyLock::new(|| Database::all().map(|database| database.key(&MAIN_MAILBOX.into())).collect());
    &KEYS[usize::from(database.number())]
}

/// The database that has this key as its mailbox.
pub fn database_of_mailbox(key: &[u8]) -> Option<Database> {
    let (database, name) = Database::split(key);
    (name == MAIN_MAILBOX).then_some(database)
}

/// Whether a stored key has keyspace notifications. The gateway's own keys have none.
pub fn is_notified(key: &[u8]) -> bool {
    reserved_prefix(Database::split(key).1).is_none()
}

/// The database whose keyspace notifications a channel carries, if any.
fn notified_database(channel: &[u8]) -> Option<Database> {
    let rest = channel.strip_prefix(b"__keyspace@").or_else(|| channel.strip_prefix(b"__keyevent@"))?;
    let (digits, rest) = rest.split_at(rest.iter().position(|byte| !byte.is_ascii_digit())?);
    Database::new(parse_number(digits)?).filter(|_| rest.starts_with(b"__:"))
}

/// Whether a grant covers a channel.
pub fn may_use_channel(grant: &Grant, channel: &[u8]) -> bool {
    grant.has_prefix_of(channel) && notified_database(channel).is_none_or(|it| grant.databases.contains(it))
}

/// The namespace of a topic. The values are part of the encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TopicKind {
    /// A channel of `SUBSCRIBE` and `PUBLISH`.
    Channel = 0,
    /// A channel of `SPUBLISH`. No pattern matches it.
    Shard = 1,
    /// A glob pattern of `PSUBSCRIBE`.
    Pattern = 2,
}

/// Something that a connection can subscribe to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Topic {
    /// The namespace of the name.
    pub kind: TopicKind,
    /// The channel's name, or the pattern.
    pub name: Bytes,
}

impl Topic {
    /// Copies the name, so that the topic keeps no larger buffer alive.
    pub fn new(kind: TopicKind, name: &[u8]) -> Self {
        Self { kind, name: Bytes::copy_from_slice(name) }
    }

    /// Checks the name's length, and that all channels which the topic covers lie within a user's grant. A pattern may
    /// also match the notifications of other databases, which its subscriber does not get.
    pub fn check(&self, user: &str, grant: &Grant) -> Result<(), Reply> {
        let is_pattern = self.kind == TopicKind::Pattern;
        let (noun, limit) =
            if is_pattern { ("pattern", PATTERN_BYTES_MAX) } else { ("channel", CHANNEL_BYTES_MAX) };
        if self.name.len() > limit {
            return Err(Limit::NameSize
                .error(format!("ERR the {noun} has {} bytes; the maximum is {limit}", self.name.len())));
        }
        let start = if is_pattern { &glob::prefix(&self.name)[..] } else { &self.name[..] };
        if may_use_channel(grant, start) {
            return Ok(());
        }
        Err(Reply::error(format!(
            "NOPERM User {user} has no permissions to access the '{}' channel",
            echoed(&self.name)
        )))
    }

    /// Like [`Self::check`], for a subscriber.
    pub fn check_subscriber(&self, user: &str, grant: &Grant) -> Result<(), Reply> {
        if self.kind == TopicKind::Channel && self.name == INVALIDATIONS {
            Ok(())
        } else {
            self.check(user, grant)
        }
    }

    /// What a subscription counts towards the limits. A pattern counts for more than its memory, since it also costs time.
    pub const fn weight(&self) -> usize {
        if matches!(self.kind, TopicKind::Pattern) { 8192 } else { 512 + self.name.len() }
    }

    /// Appends the kind, and the name with its length.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        put_bytes(out, &self.name);
    }

    /// Reads what [`Self::encode`] has written. Returns `None` if it is malformed.
    pub fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let kinds = [TopicKind::Channel, TopicKind::Shard, TopicKind::Pattern];
        let kind = *kinds.get(usize::from(reader.u8("kind").ok()?))?;
        Some(Self { kind, name: reader.bytes(CHANNEL_BYTES_MAX, "topic").ok()? })
    }
}

/// A published message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Its destination, which is never a pattern.
    pub channel: Topic,
    /// Decides which subscribers of the channel get the message.
    pub publisher: Party,
    /// The publisher's bytes.
    pub payload: Bytes,
}

/// One item of a commit's post.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Publication {
    /// A message of `PUBLISH` or `SPUBLISH`.
    Message(Message),
    /// A keyspace notification about a stored key. The classes select its channels.
    Event {
        /// The stored key, which includes its database.
        key: Bytes,
        /// The event's name, such as `del`.
        name: Bytes,
        /// The setting at the time of the event, which selects the channels.
        classes: EventClasses,
    },
}

impl Publication {
    pub(crate) const fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Message(message) => message.channel.name.len() + message.payload.len(),
                Self::Event { key, name, .. } => key.len() + name.len(),
            }
    }

    fn encode(&self, level: Level, out: &mut Vec<u8>) {
        match self {
            Self::Message(Message { channel, publisher, payload }) => {
                if level.has(Feature::ConfinedChannels) {
                    out.push(PARTY_TAG);
                    publisher.encode(out);
                }
                channel.encode(out);
                put_bytes(out, payload);
            }
            Self::Event { key, name, classes } => {
                out.push(EVENT_TAG);
                put_bytes(out, key);
                put_bytes(out, name);
                put_varint(out, classes.0.into());
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let bytes = |reader: &mut Reader<'_>| reader.bytes(LARGE_VALUE_LIMIT, "publication").ok();
        let tag = *reader.rest().first()?;
        if tag != EVENT_TAG {
            let mut publisher = None;
            if tag == PARTY_TAG {
                reader.u8("tag").ok()?;
                publisher = Some(Party::decode(reader)?);
            }
            let channel = Topic::decode(reader).filter(|topic| topic.kind != TopicKind::Pattern)?;
            // Feature level 9 separates only the channels of notifications.
            let publisher = publisher
                .unwrap_or_else(|| notified_database(&channel.name).map_or(Party::ANYONE, Party::notifier));
            return Some(Self::Message(Message { channel, publisher, payload: bytes(reader)? }));
        }
        reader.u8("tag").ok()?;
        let key = bytes(reader)?;
        let name = bytes(reader)?;
        Some(Self::Event {
            key,
            name,
            classes: EventClasses(reader.varint("classes").ok()?.try_into().ok()?),
        })
    }

    /// The messages that subscribers get.
    pub fn into_messages(self) -> impl Iterator<Item = Message> {
        let messages = match self {
            Self::Message(message) => [Some(message), None],
            Self::Event { key, name, classes } => {
                let (database, rest) = Database::split(&key);
                let key = key.slice_ref(rest);
                [(b'K', "keyspace", &key, &name), (b'E', "keyevent", &name, &key)].map(
                    |(class, space, end, payload)| {
                        let name = [format!("__{space}@{}__:", database.number()).as_bytes(), end].concat();
                        (classes.has(class) && name.len() <= CHANNEL_BYTES_MAX).then(|| Message {
                            channel: Topic { kind: TopicKind::Channel, name: name.into() },
                            publisher: Party::notifier(database),
                            payload: payload.clone(),
                        })
                    },
                )
            }
        };
        messages.into_iter().flatten()
    }
}

/// The messages of a post, up to the first that cannot be decoded.
pub fn messages_of(post: &Bytes) -> impl Iterator<Item = Message> {
    let mut reader = Reader::shared(post);
    std::iter::from_fn(move || Publication::decode(&mut reader)).flat_map(Publication::into_messages)
}

/// The database whose mailbox gets the publications of a transaction with these keys, if there are any.
pub fn posting_database<'a>(
    publications: &[(Database, Publication)],
    mut keys: impl Iterator<Item = &'a Bytes>,
) -> Option<Database> {
    let &(database, _) = publications.first()?;
    // The mailbox must lie in the partition that decides the transaction, which is the one with the highest slot.
    let slot = slot_of(mailbox(database));
    let stays_in_database = database == Database::default()
        || publications.iter().all(|(other, _)| *other == database) && keys.all(|key| slot_of(key) == slot);
    Some(if stays_in_database { database } else { Database::default() })
}

/// Makes a transaction post these publications if its conditions hold. Each comes with its publisher's database.
pub fn add_post(
    transaction: &mut Transaction,
    publications: &[(Database, Publication)],
    limit_bytes: usize,
    level: Level,
) -> Result<(), LimitError> {
    let Some(database) = posting_database(publications, transaction.keys().map(|(key, _)| key)) else {
        return Ok(());
    };
    let mut payload = Vec::new();
    publications.iter().for_each(|(_, publication)| publication.encode(level, &mut payload));
    if payload.len() > limit_bytes {
        return Err(Limit::DataSize.error(format!(
            "ERR the messages and keyspace notifications of one command, transaction or script have {} bytes, and the \
             maximum is {limit_bytes}; split it",
            payload.len()
        )));
    }
    transaction.then.push(Op {
        key: mailbox(database).clone(),
        action: Action::Post { feed: Feed::Messages, payload: payload.into() },
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use haystack_wire::slot::SLOTS;

    use super::*;

    fn message() -> Message {
        let publisher = Party::publisher(Database::new(5).unwrap(), "5,6".parse().unwrap());
        Message { channel: Topic::new(TopicKind::Shard, b"c"), publisher, payload: "text".into() }
    }

    #[test]
    fn a_message_names_its_publisher_only_once_all_daemons_can_read_that() {
        for (level, bytes, publisher) in [
            (Level::new(9), &b"\x01\x01c\x04text"[..], Party::ANYONE),
            (Level::new(10), b"\x04\x00\x20\x00\x60\x01\x01c\x04text", message().publisher),
        ] {
            let mut post = Vec::new();
            Publication::Message(message()).encode(level, &mut post);
            assert_eq!(post, bytes);
            assert!(messages_of(&post.into()).eq([Message { publisher, ..message() }]));
        }
    }

    #[test]
    fn a_post_always_lies_in_the_primary_partition_of_its_transaction() {
        assert_eq!(slot_of(MAIN_MAILBOX).0, SLOTS - 1);
        let message = message();
        for (publisher, writer) in
            Database::all().flat_map(|one| Database::all().map(move |other| (one, other)))
        {
            let mut transaction = Transaction::single(writer.key(&"k".into()), Action::Delete);
            let publications = [(publisher, Publication::Message(message.clone()))];
            add_post(&mut transaction, &publications, 100, Level::LATEST).unwrap();
            let (key, _, post) = transaction.post().unwrap();
            assert_eq!(transaction.primary().unwrap().0, key);
            assert_eq!(
                database_of_mailbox(key),
                Some(if publisher == writer { writer } else { Database::default() })
            );
            assert!(messages_of(post).eq([message.clone()]));
            assert_eq!(messages_of(&post.slice(..post.len() - 1)).count(), 0);
        }
    }

    #[test]
    fn a_pattern_is_allowed_only_if_all_its_matches_are() {
        let grant = Grant::from_words("read", vec!["a*".into()]).unwrap();
        let is_allowed =
            |name: &str| Topic::new(TopicKind::Pattern, name.as_bytes()).check("u", &grant).is_ok();
        assert_eq!(["a\\**", "a*", "*", "[a]\\*"].map(is_allowed), [true, false, false, false]);
    }
}
