//! A command on the store, as the executor and scripts run it. The families define the commands.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::data::{OpResult, Transaction};
use serde::{Deserialize, Serialize};

use crate::buffer::{Listing, WriteBuffer};
use crate::context::{Context, check_flush_mode};
use crate::family::{Access, Arguments, Definition, Form, Prefetch, Request};
use crate::native::{Native, Plan};
use crate::protocol::{Limit, Reply};
use crate::pubsub::{Message, Topic};

/// A parsed command on data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Op {
    /// A command that the replicas can evaluate.
    Native(Native),
    /// A function on a write buffer. It checks its arguments when it runs.
    Family(Arc<Request>),
    /// `PUBLISH` or `SPUBLISH`. If it runs as a native transaction, the executor fills in `receivers`.
    Publish {
        /// The database whose mailbox gets the message.
        database: Database,
        /// What the subscribers receive.
        message: Message,
        /// The number of subscribers, as far as they have been counted.
        receivers: u64,
    },
    /// `KEYS`, `SCAN` or `DBSIZE` in a transaction or a script.
    // Skipped variants must come last, since only deserialization leaves them out of its numbering.
    #[serde(skip)]
    List(Box<Listing>),
    /// `FLUSHDB` or `FLUSHALL` in a transaction or a script, with a listing for each database.
    #[serde(skip)]
    Flush(Vec<Listing>),
}

impl Op {
    /// Parses a request whose number of words is right.
    #[inline]
    pub fn parse(definition: &'static Definition, words: &[Bytes], context: Context) -> Result<Self, Reply> {
        let arguments = Arguments { name: definition.name, words, context };
        match definition.form {
            Form::Native(parse) => {
                parse(&arguments).map(|native| Self::Native(native.counted(definition.is_use(context))))
            }
            Form::Function(_) => Ok(Self::Family(Arc::new(Request::new(definition, words, context)))),
            Form::Publish(kind) => {
                let channel = Topic { kind, name: words[1].clone() };
                let message =
                    Message { channel, publisher: context.publisher(), payload: arguments.value(2)? };
                Ok(Self::Publish { database: context.database, message, receivers: 0 })
            }
        }
    }

    /// Parses `FLUSHDB` or `FLUSHALL` as a step, for a caller with these prefixes.
    pub fn flush(words: &[Bytes], context: Context, prefixes: &[Bytes]) -> Result<Self, Reply> {
        if context.is_cluster {
            return Err(Limit::Unsupported.error(
                "ERR on the cluster port, a flush covers only one daemon's slots; send it by itself, or use the `resp` port",
            ));
        }
        check_flush_mode(&words[1..])?;
        let listing =
            |database| Listing { words: vec!["flushdb".into()], database, prefixes: prefixes.to_vec() };
        if words[0].eq_ignore_ascii_case(b"flushall") {
            return Ok(Self::Flush(context.databases.iter().map(listing).collect()));
        }
        Ok(Self::Flush([listing(context.check_database(context.database)?)].into()))
    }

    /// Calls `visit` with each key, and whether [`Self::execute`] needs its value.
    pub fn for_each_key<'a>(&'a self, mut visit: impl FnMut(&'a Bytes, bool)) {
        match self {
            Self::Native(native) => native.for_each_change(|key, _| visit(key, native.needs_value())),
            Self::Family(request) => {
                for (at, key) in request.keys.iter().enumerate() {
                    visit(
                        key,
                        matches!(
                            (request.definition.prefetch, at),
                            (Prefetch::Value | Prefetch::Parts(_), _)
                                | (Prefetch::Source | Prefetch::SourceLength, 0)
                        ),
                    );
                }
            }
            Self::List(_) | Self::Flush(_) | Self::Publish { .. } => {}
        }
    }

    /// Whether the command needs values, but only the length and some bytes of a long one.
    #[inline]
    pub fn allows_parts(&self) -> bool {
        match self {
            Self::Native(native) => native.allows_parts(),
            Self::Family(request) => {
                matches!(request.definition.prefetch, Prefetch::Parts(_) | Prefetch::SourceLength)
            }
            Self::List(_) | Self::Flush(_) | Self::Publish { .. } => false,
        }
    }

    /// The channel on which the command publishes.
    pub const fn channel(&self) -> Option<&Topic> {
        if let Self::Publish { message, .. } = self { Some(&message.channel) } else { None }
    }

    /// Whether the command may need a commit.
    #[inline]
    pub fn writes(&self) -> bool {
        match self {
            Self::Native(native) => native.writes(),
            Self::Family(request) => request.writes(),
            Self::Publish { .. } | Self::Flush(_) => true,
            Self::List(_) => false,
        }
    }

    /// Whether Redis counts the command as read-only. `PFCOUNT` may still store its result.
    #[inline]
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Family(request) => request.definition.access == Access::Read,
            op => !op.writes(),
        }
    }

    /// Whether a cache counts the command as a use of all keys that it reads.
    #[inline]
    pub fn is_use(&self) -> bool {
        match self {
            Self::Native(native) => native.is_use,
            Self::Family(request) => request.definition.is_use(request.context),
            Self::Publish { .. } => true,
            Self::List(_) | Self::Flush(_) => false,
        }
    }

    /// Whether the command needs read access.
    #[inline]
    pub fn reads(&self) -> bool {
        match self {
            Self::Native(native) => native.reads(),
            Self::Family(request) => request.reads(),
            Self::Publish { .. } => false,
            Self::List(_) | Self::Flush(_) => true,
        }
    }

    /// Runs the command on a buffer that has all its keys.
    pub fn execute(&self, buffer: &mut WriteBuffer) -> Reply {
        buffer.outbox.changed = buffer.outbox.classes.covers_commands().then(BTreeMap::new);
        let result = match self {
            Self::Native(native) => native.execute(buffer),
            Self::Family(request) => request.run(buffer),
            Self::Publish { database, message, .. } => buffer.publish(*database, message).map(Reply::count),
            Self::List(listing) => buffer.list(listing),
            Self::Flush(listings) => buffer.flush(listings),
        };
        if buffer.uses.is_recording() && self.is_use() {
            self.for_each_key(|key, _| buffer.note_use(key));
        }
        buffer.outbox.changed = None;
        buffer.end_command();
        result.unwrap_or_else(|error| error)
    }

    /// How the command can run as part of a native transaction.
    #[inline]
    pub const fn plan(&self) -> Plan {
        match self {
            Self::Native(native) => native.plan(),
            Self::Publish { .. } => Plan::Unconditional,
            Self::Family(_) | Self::List(_) | Self::Flush(_) => Plan::Optimistic,
        }
    }

    /// Adds a command that is not [`Plan::Optimistic`] to a transaction. The caller posts the messages.
    #[inline]
    pub fn add_to(&self, transaction: &mut Transaction) {
        if let Self::Native(native) = self {
            native.add_to(transaction);
        }
    }

    /// Builds such a command's reply, consuming its share of the results of the transaction branch that ran.
    #[inline]
    pub fn reply(&self, has_held: bool, results: &mut slice::Iter<'_, OpResult>) -> Reply {
        match self {
            Self::Native(native) => native.take_results(has_held, results),
            Self::Publish { receivers, .. } => Reply::count(*receivers),
            Self::Family(_) | Self::List(_) | Self::Flush(_) => {
                unreachable!("the command has no native form")
            }
        }
    }
}
