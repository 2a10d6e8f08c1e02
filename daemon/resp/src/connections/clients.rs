//! What the other threads of a daemon can see of a connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::database::Database;

use super::backlog::Backlog;
use super::interrupts::Inbox;
use super::users::User;
use crate::commands::context::integer;
use crate::commands::table::{COMMANDS, Command};
use crate::execution::backend::ConnectionId;
use crate::locked::Locked;
use crate::protocol::reply::{Reply, SYNTAX, echoed};
use crate::protocol::words::lowercase;

/// The properties of a connection that commands on keys do not change.
#[derive(Debug, Default)]
pub(super) struct Profile {
    pub(super) name: String,
    /// Empty before authentication.
    pub(super) user: String,
    /// The user with the password that the connection has logged in with.
    pub(super) login: Option<Arc<User>>,
    pub(super) library: [String; 2],
    pub(super) database: Database,
    pub(super) protocol: i64,
    /// The number of queued commands, within a transaction.
    pub(super) queued: Option<usize>,
    /// The numbers of subscribed channels, patterns and shard channels.
    pub(super) subscriptions: [usize; 3],
    /// The flags that describe the connection's tracking.
    pub(super) tracking: String,
    /// With tracking, the ID of the connection that gets the invalidations, or 0 for this one.
    pub(super) redirect: Option<u64>,
}

/// A connection's entry in `CLIENT LIST`. Only the connection's own gateway writes it, except for the inbox and its backlog.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) id: ConnectionId,
    /// The ID that clients see, which is unique in the cluster.
    pub(super) number: u64,
    /// The index of the gateway that has accepted the connection. It may [move](super::moves) from there for a while.
    pub(super) gateway: usize,
    /// The local and the remote address.
    pub(super) addresses: (SocketAddr, SocketAddr),
    pub(super) profile: Locked<Profile>,
    pub(super) is_blocked: AtomicBool,
    pub(super) inbox: Locked<Inbox>,
    pub(super) backlog: Backlog,
    pub(super) opened: Instant,
    /// The index of the latest command, and when it began in nanoseconds.
    command: AtomicUsize,
    active_at: AtomicU64,
}

impl Client {
    pub(super) fn new(
        id: ConnectionId,
        id_base: u64,
        gateway: usize,
        addresses: (SocketAddr, SocketAddr),
        now: Instant,
    ) -> Self {
        let (profile, is_blocked) = Default::default();
        Self {
            id,
            number: id_base + id.0,
            gateway,
            addresses,
            profile,
            is_blocked,
            inbox: Locked::new(Inbox::new(gateway, id)),
            backlog: Backlog::default(),
            opened: now,
            command: usize::MAX.into(),
            active_at: now.as_nanos().into(),
        }
    }

    pub(super) fn note_command(&self, command: &Command, now: Instant) {
        self.command.store(command.index, Relaxed);
        self.active_at.store(now.as_nanos(), Relaxed);
    }

    fn is_subscriber(&self) -> bool {
        self.profile.read().subscriptions != [0; 3]
    }

    /// The connection's line in `CLIENT LIST`.
    pub(super) fn line(&self, now: Instant) -> String {
        let is_subscriber = self.is_subscriber();
        let Profile {
            name,
            user,
            library,
            database,
            protocol,
            queued,
            subscriptions,
            tracking,
            redirect,
            ..
        } = &*self.profile.read();
        let flags = [('P', is_subscriber), ('x', queued.is_some()), ('b', self.is_blocked.load(Relaxed))];
        let flags = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag));
        let flags: String = flags.chain(tracking.chars()).collect();
        let [age, idle] = [self.opened, Instant::from_nanos(self.active_at.load(Relaxed))]
            .map(|at| now.saturating_since(at).as_secs());
        let (local, remote) = self.addresses;
        let [library, version] = library;
        let [sub, psub, ssub] = subscriptions;
        format!(
            "id={} addr={remote} laddr={local} name={name} age={age} idle={idle} flags={} db={} sub={sub} psub={psub} \
             ssub={ssub} multi={} cmd={} user={user} redir={} resp={protocol} lib-name={library} \
             lib-ver={version}\n",
            self.number,
            if flags.is_empty() { "N" } else { &flags },
            database.number(),
            queued.map_or(-1, usize::cast_signed),
            COMMANDS.get(self.command.load(Relaxed)).map_or("NULL", |command| command.name),
            redirect.map_or(-1, u64::cast_signed),
        )
    }
}

/// A condition of `CLIENT LIST` or `CLIENT KILL`.
#[derive(Debug)]
pub(super) enum Filter {
    Ids(BTreeSet<u64>),
    Remote(Bytes),
    Local(Bytes),
    User(Bytes),
    IsSubscriber(bool),
}

impl Filter {
    pub(super) fn ids(words: &[Bytes]) -> Result<Self, Reply> {
        let ids = words.iter().map(|word| integer(word).map(i64::cast_unsigned));
        ids.collect::<Result<_, _>>().map(Self::Ids).map_err(|_| Reply::error("ERR Invalid client ID"))
    }

    pub(super) fn parse(name: &[u8], value: &Bytes) -> Result<Self, Reply> {
        Ok(match (&*lowercase(name), &*lowercase(value)) {
            (b"id", _) => Self::ids(std::slice::from_ref(value))?,
            (b"addr", _) => Self::Remote(value.clone()),
            (b"laddr", _) => Self::Local(value.clone()),
            (b"user", _) => Self::User(value.clone()),
            (b"type", kind @ (b"normal" | b"pubsub")) => Self::IsSubscriber(kind == b"pubsub"),
            (b"type", b"master" | b"replica" | b"slave") => Self::Ids(BTreeSet::new()),
            (b"type", _) => return Err(Reply::error(format!("ERR Unknown client type '{}'", echoed(value)))),
            _ => return Err(SYNTAX),
        })
    }

    pub(super) fn matches(&self, client: &Client) -> bool {
        match self {
            Self::Ids(ids) => ids.contains(&client.number),
            Self::Remote(addr) => client.addresses.1.to_string() == *addr,
            Self::Local(addr) => client.addresses.0.to_string() == *addr,
            Self::User(name) => client.profile.read().user == *name,
            Self::IsSubscriber(wanted) => client.is_subscriber() == *wanted,
        }
    }
}
