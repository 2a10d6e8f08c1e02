//! Questions about one daemon's keys and clients, for diagnosis.
//!
//! They bypass the log, so a node answers them even without a majority.

mod port;

use core::net::SocketAddr;

use bytes::Bytes;

use super::MESSAGE_LIMIT;
use super::client::KEY_LIMIT;
use super::format::{Addr, Amount, Blob, Boxed, Many, Maybe, Plain, Text, record, tagged};
use super::rows::Type;
use crate::ids::{GroupId, NodeId};
pub use port::{Control, PortQuestion};

/// The most items in each ranking of a node.
pub const RANKING_MAX: usize = 100;
/// A [`KeyName`] keeps this many bytes.
const KEY_NAME_BYTES: usize = 512;

/// The most prefixes with transactions across partitions that a node reports.
const CROSS_PARTITION_MAX: usize = 8;

pub(super) const CROSS_PARTITION: Many<Plain> = Many::cut(CROSS_PARTITION_MAX, 3, Plain);
const LABEL: Text = Text(1024);
const WORDS: Many<Blob> = Many::of(MESSAGE_LIMIT, 1, Blob(MESSAGE_LIMIT));
const RANKING: Many<Plain> = Many::cut(RANKING_MAX, 3, Plain);

/// What a client asks a node. Every question needs the right to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// The node's recent requests, and its native clients. Answered by [`Findings::Activity`].
    Requests,
    /// The recent commands and the clients of the node's Redis port. Answered by [`Findings::Activity`].
    Commands,
    /// The largest among the next keys of a local replica. Answered by [`Findings::Sizes`].
    Sizes {
        /// The partition.
        group: GroupId,
        /// Where the previous answer ended.
        after: Option<Bytes>,
    },
    /// Runs a command on the node's Redis port. Needs all rights. Answered by [`Findings::Share`].
    Redis(RedisCommand),
}

/// A node's answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Findings {
    /// The node has no such replica, or no Redis port.
    Absent,
    /// The client's key lacks a right.
    Forbidden,
    /// What was busy recently.
    Activity(Box<Activity>),
    /// The largest of the examined keys.
    Sizes {
        /// The keys, largest first.
        keys: Vec<KeySize>,
        /// The last examined key, unless it is the replica's last.
        next: Option<Bytes>,
    },
    /// The node's part of the reply to a Redis command.
    Share(Share),
}

/// Estimates from the samples of a [`Tally`](crate::tally::Tally). Each ranking begins with its highest item.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The most used keys.
    pub keys: Vec<KeyRate>,
    /// The busiest clients. `None` without the right to administer.
    pub clients: Option<Vec<ClientRate>>,
    /// The slowest commands in the slow log.
    pub slow: Vec<SlowCommand>,
    /// The IDs under which the Redis port itself is a native client.
    pub gateways: Vec<NodeId>,
}

/// A stored key, shortened for display.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyName {
    /// The key's first bytes.
    pub start: Bytes,
    /// The length of the whole key.
    pub len: u64,
}

impl KeyName {
    /// Copies the start of `key`.
    pub fn of(key: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(&key[..key.len().min(KEY_NAME_BYTES)]), len: key.len() as u64 }
    }
}

/// How often a key is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRate {
    /// The key.
    pub key: KeyName,
    /// Its requests or commands per minute.
    pub per_minute: u64,
}

/// How large a key is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySize {
    /// The key.
    pub key: KeyName,
    /// The type of its collection, or `None` for a string.
    pub kind: Option<Type>,
    /// The number of its elements, or 0 for a string.
    pub elements: u64,
    /// The memory that it occupies in one replica.
    pub bytes: u64,
}

/// How busy a native client is, or the Redis connections that have the same host, user and name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientRate {
    /// The client's address. The port is 0 if it stands for several connections.
    pub addr: SocketAddr,
    /// The ID of a native client.
    pub native: Option<NodeId>,
    /// The user of a Redis client.
    pub user: String,
    /// The name that a Redis client has set.
    pub name: String,
    /// Its requests or commands per minute.
    pub per_minute: u64,
}

/// An entry of the slow log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowCommand {
    /// Rises with the time of the entry, also across daemons.
    pub id: u64,
    /// When the command ended, in seconds since 1970.
    pub unix_s: u64,
    /// How long it took.
    pub micros: u64,
    /// The command and its arguments, shortened and without passwords.
    pub words: Vec<Bytes>,
    /// The client's address.
    pub addr: SocketAddr,
    /// The client's user.
    pub user: String,
    /// The client's name.
    pub name: String,
}

/// A command about the connections or the slow logs of all daemons. The sender has checked the user's rights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisCommand {
    /// The command and its arguments.
    pub words: Vec<Bytes>,
    /// If set, the command sees only this user's connections and log entries.
    pub owner: Option<String>,
    /// The ID of the connection that sent the command, if the command changes anything.
    pub caller: Option<u64>,
    /// The [`Share::next`] of the previous page.
    pub after: Option<u64>,
}

impl RedisCommand {
    /// The words that ask how many connections use each password. The answer's lines are `NAME HASH COUNT`.
    pub const PASSWORDS: [&str; 2] = ["acl", "passwords"];
}

/// One page of a daemon's result for a [`RedisCommand`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// The number of affected connections, or of log entries.
    pub count: u64,
    /// Lines of `CLIENT LIST`.
    pub lines: Bytes,
    /// Entries of the slow log, newest first.
    pub entries: Vec<SlowCommand>,
    /// Where the next page begins, if there is one.
    pub next: Option<u64>,
}

/// The load on a daemon's Redis port during the last few seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedisLoad {
    /// The open connections.
    pub connections: u64,
    /// The commands received per minute.
    pub commands_per_minute: u64,
    /// The error replies per minute.
    pub errors_per_minute: u64,
    /// The median time until a reply, or 0 if there was none.
    pub p50_us: u64,
    /// The 99th percentile of that time.
    pub p99_us: u64,
}

tagged!(Question {
    1 => Requests,
    2 => Commands,
    3 => Sizes { group: Plain, after: Maybe(Blob(KEY_LIMIT)) },
    4 => Redis(command: Plain),
});

tagged!(Findings {
    1 => Absent,
    2 => Forbidden,
    3 => Activity(activity: Boxed),
    4 => Sizes { keys: RANKING, next: Maybe(Blob(KEY_LIMIT)) },
    5 => Share(share: Plain),
});

record!(Activity {
    keys: RANKING,
    clients: Maybe(RANKING),
    slow: RANKING,
    gateways: Many::cut(1024, 16, Plain)
});
record!(KeyName { start: Blob(KEY_NAME_BYTES), len: Amount });
record!(KeyRate { key: Plain, per_minute: Amount });
record!(KeySize { key: Plain, kind: Maybe(Plain), elements: Amount, bytes: Amount });
record!(ClientRate { addr: Addr, native: Maybe(Plain), user: LABEL, name: LABEL, per_minute: Amount });
record!(SlowCommand {
    id: Amount,
    unix_s: Amount,
    micros: Amount,
    words: WORDS,
    addr: Addr,
    user: LABEL,
    name: LABEL
});
record!(RedisCommand { words: WORDS, owner: Maybe(LABEL), caller: Maybe(Amount), after: Maybe(Amount) });
record!(Share {
    count: Amount,
    lines: Blob(MESSAGE_LIMIT),
    entries: Many::of(MESSAGE_LIMIT, 13, Plain),
    next: Maybe(Amount)
});
record!(RedisLoad {
    connections: Amount,
    commands_per_minute: Amount,
    errors_per_minute: Amount,
    p50_us: Amount,
    p99_us: Amount
});
