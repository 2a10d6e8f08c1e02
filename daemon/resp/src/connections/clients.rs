//! What the other threads of a daemon can see of a connection.

mod backlog;
mod confirmation;
mod effects;
mod interrupts;
mod library;
mod users;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use bytes::Bytes;
use haystack_commands::context::integer;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Reply, SYNTAX, echoed, lowercase};
use haystack_commands::table::{COMMANDS, Command};
use haystack_wire::Instant;
use haystack_wire::address::canonical;
use haystack_wire::database::Database;
use haystack_wire::message::inspection::{RedisCommand, Share};

use self::backlog::Backlog;
pub(super) use self::confirmation::Outcome;
pub use self::confirmation::{Acknowledgement, Confirmation};
pub(super) use self::effects::{Effects, POLL_PERIOD, unconfirmed_by_daemon};
pub(super) use self::interrupts::Action;
use self::interrupts::Inbox;
pub use self::interrupts::Interrupt;
pub(super) use self::library::{Library, Refresh, Resends};
pub use self::users::{User, Users};
use crate::execution::backend::ConnectionId;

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
    /// The flags for the connection's tracking, `CLIENT NO-TOUCH` and `MONITOR`.
    pub(super) modes: String,
    /// With tracking, the ID of the connection that gets the invalidations, or 0 for this one.
    pub(super) redirect: Option<u64>,
}

/// A connection's entry in `CLIENT LIST`. Only the connection's own gateway writes it, except for the inbox and its backlog.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) id: ConnectionId,
    /// The ID that clients see, which is unique in the cluster.
    pub(super) number: u64,
    /// The index of the gateway that has accepted the connection. It may move from there for a while.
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
        Self {
            id,
            number: id_base + id.0,
            gateway,
            addresses,
            profile: Locked::default(),
            is_blocked: false.into(),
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
            name, user, library, database, protocol, queued, subscriptions, modes, redirect, ..
        } = &*self.profile.read();
        let flags = [('P', is_subscriber), ('x', queued.is_some()), ('b', self.is_blocked.load(Relaxed))];
        let flags = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag));
        let flags: String = flags.chain(modes.chars()).collect();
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
    /// `None` for a text that is no address, and so matches no client.
    Remote(Option<SocketAddr>),
    Local(Option<SocketAddr>),
    User(Bytes),
    IsSubscriber(bool),
    /// The connections that are at least this many seconds old.
    Age(u64),
}

impl Filter {
    pub(super) fn ids(words: &[Bytes]) -> Result<Self, Reply> {
        let ids = words.iter().map(|word| integer(word).map(i64::cast_unsigned));
        ids.collect::<Result<_, _>>().map(Self::Ids).map_err(|_| Reply::error("ERR Invalid client ID"))
    }

    pub(super) fn parse(name: &[u8], value: &Bytes) -> Result<Self, Reply> {
        let address = || str::from_utf8(value).ok()?.parse().ok().map(canonical);
        Ok(match (&*lowercase(name), &*lowercase(value)) {
            (b"id", _) => Self::ids(std::slice::from_ref(value))?,
            (b"addr", _) => Self::Remote(address()),
            (b"laddr", _) => Self::Local(address()),
            (b"maxage", _) => match integer(value) {
                Ok(seconds @ 1..) => Self::Age(seconds.cast_unsigned()),
                Ok(_) => return Err(Reply::error("ERR maxage should be greater than 0")),
                Err(_) => return Err(Reply::error("ERR maxage is not an integer or out of range")),
            },
            (b"user", _) => Self::User(value.clone()),
            (b"type", kind @ (b"normal" | b"pubsub")) => Self::IsSubscriber(kind == b"pubsub"),
            (b"type", b"master" | b"replica" | b"slave") => Self::Ids(BTreeSet::new()),
            (b"type", _) => return Err(Reply::error(format!("ERR Unknown client type '{}'", echoed(value)))),
            _ => return Err(SYNTAX),
        })
    }

    pub(super) fn matches(&self, now: Instant, client: &Client) -> bool {
        match self {
            Self::Ids(ids) => ids.contains(&client.number),
            Self::Remote(addr) => Some(client.addresses.1) == *addr,
            Self::Local(addr) => Some(client.addresses.0) == *addr,
            Self::User(name) => client.profile.read().user == *name,
            Self::IsSubscriber(wanted) => client.is_subscriber() == *wanted,
            Self::Age(seconds) => now.saturating_since(client.opened).as_secs() >= *seconds,
        }
    }
}

/// The connections of all gateways of a daemon, apart from those to the Sentinel port.
pub(super) type Registry = Locked<BTreeMap<ConnectionId, Arc<Client>>>;

/// A gateway's requests to the daemon's connections.
#[derive(Default)]
pub(super) struct Clients {
    registry: Registry,
    id_base: u64,
    pub(super) interrupts: VecDeque<Interrupt>,
    /// The requests that this iteration has applied. They are confirmed at its end, when the statistics show them too.
    pub(super) kept_acks: Vec<Acknowledgement>,
}

impl Clients {
    pub(super) fn new(registry: Registry, id_base: u64) -> Self {
        Self { registry, id_base, ..Self::default() }
    }

    /// The connection with this [number](Client::number).
    pub(super) fn get(&self, number: u64) -> Option<Arc<Client>> {
        self.registry.read().get(&ConnectionId(number.wrapping_sub(self.id_base))).cloned()
    }

    /// The connections that a command may see, and that match all filters.
    pub(super) fn matching(
        &self,
        now: Instant,
        command: &RedisCommand,
        filters: &[Filter],
    ) -> impl Iterator<Item = Arc<Client>> {
        let first = ConnectionId(command.after.map_or(0, |after| after + 1));
        let clients: Vec<_> = self.registry.read().range(first..).map(|(_, it)| Arc::clone(it)).collect();
        clients.into_iter().filter(move |client| {
            command.owner.as_ref().is_none_or(|owner| client.profile.read().user == *owner)
                && filters.iter().all(|filter| filter.matches(now, client))
        })
    }

    /// Asks the gateways to close connections, and returns their number.
    pub(super) fn kill(
        &mut self,
        now: Instant,
        command: &RedisCommand,
        filters: &[Filter],
        skips_caller: bool,
        effects: &mut Effects,
    ) -> usize {
        for client in Vec::from_iter(self.matching(now, command, filters)) {
            if Some(client.number) != command.caller {
                self.interrupts.extend(effects.kill(&client));
            } else if !skips_caller {
                self.registry.write().remove(&client.id);
                effects.kills_caller = true;
            }
        }
        effects.count + usize::from(effects.kills_caller)
    }

    pub(super) fn confirm_kill(&mut self, id: ConnectionId, ack: Acknowledgement) {
        // Until now, a repeated `CLIENT KILL` had to find the connection, in order to wait for it too.
        self.registry.write().remove(&id);
        ack.report(Outcome::Applied);
        self.kept_acks.push(ack);
    }

    /// The answer to `Control::CountLogins`.
    pub(super) fn count_passwords(&self) -> Share {
        let clients = Vec::from_iter(self.registry.read().values().cloned());
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for user in clients.iter().filter_map(|client| client.profile.read().login.clone()) {
            *counts.entry(format!("{} {}", user.name, user.credential)).or_default() += 1;
        }
        let lines: String = counts.iter().map(|(login, count)| format!("{login} {count}\n")).collect();
        Share { lines: lines.into(), ..Share::default() }
    }
}
