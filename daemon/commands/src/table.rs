//! The command table. `tools/references` generates docs/reference/redis-commands.md from it.

use std::sync::LazyLock;

use bytes::Bytes;
use indexmap::IndexMap;
use rustc_hash::FxBuildHasher;

use crate::context::integer;
use crate::families::FAMILIES;
use crate::family::{Access, Definition, Form, Keys};
use crate::protocol::{Limit, Reply, echoed, lowercase, wrong_arity};
use crate::pubsub::TopicKind::{self, Channel, Pattern, Shard};

/// Bytes of its arguments that the error about an unknown command repeats, as in Redis.
const ECHOED_ARGUMENT_BYTES: usize = 128;

/// An entry in the table of all commands.
#[derive(Clone, Debug)]
pub struct Command {
    /// The name in lowercase.
    pub name: &'static str,
    /// The exact number of words in a request. If negative, its absolute value is the minimum number.
    arity: i32,
    /// How the command is dispatched.
    pub kind: Kind,
    /// The command's position in [`COMMANDS`].
    pub index: usize,
}

/// The classes of commands that a connection treats differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A command of a family, which uses keys or publishes.
    Data(&'static Definition),
    /// `EVAL`, `FCALL` or one of their variants.
    Eval {
        /// What the first argument is.
        code: Code,
        /// Whether the script must not write.
        is_read_only: bool,
    },
    /// Answered by the gateway alone, also within a transaction.
    Local(Local),
    /// Not allowed within a transaction or a script, unless it [lists keys](Alone::is_listing) or flushes them.
    Alone(Alone),
    /// A command on subscriptions.
    PubSub(PubSub),
    /// Starts to queue a transaction.
    Multi,
    /// Runs the queued transaction.
    Exec,
    /// Drops the queued transaction.
    Discard,
    /// Makes the next transaction abort if some keys change.
    Watch,
    /// Closes the connection.
    Quit,
    /// Returns the connection to its initial state.
    Reset,
}

/// How a command of [`Kind::Eval`] names its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// By a script's source.
    Source,
    /// By a script's SHA-1 hash.
    Hash,
    /// By a function's name.
    Function,
}

/// The commands of [`Kind::Local`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Local {
    /// Inspects users.
    Acl,
    /// Inspects or configures connections.
    Client,
    /// Asks about Redis Cluster.
    Cluster,
    /// Describes this table.
    Command,
    /// Valkey's form of `SLOWLOG`.
    CommandLog,
    /// Reads or changes settings.
    Config,
    /// Returns its argument.
    Echo,
    /// Manages the libraries of functions. Its changes are not allowed within a transaction.
    Function,
    /// Reports statistics.
    Info,
    /// A command that cluster clients send as a routing hint. It has no effect here.
    Hint,
    /// Returns the time up to which writes are saved.
    LastSave,
    /// Asks about the times of commands.
    Latency,
    /// Asks about modules.
    Module,
    /// Streams the commands of the daemon's clients.
    Monitor,
    /// Tests the connection.
    Ping,
    /// Reports the replication role.
    Role,
    /// Chooses a database.
    Select,
    /// Reads or resets the log of slow commands.
    SlowLog,
    /// Returns the wall clock.
    Time,
    /// Forgets the watched keys.
    Unwatch,
    /// Asks how many replicas have the connection's writes.
    Wait,
    /// Asks how many disks have them.
    WaitAof,
}

/// The commands of [`Kind::Alone`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alone {
    /// Logs in.
    Auth,
    /// `HAYSTACK.CHANGES`, which lists the keys with a prefix and then follows them.
    Changes,
    /// Counts the database's keys.
    DbSize,
    /// `FLUSHDB` or `FLUSHALL`.
    Flush,
    /// Chooses the protocol version, and may log in.
    Hello,
    /// Lists all keys that match a pattern.
    Keys,
    /// Picks one key.
    RandomKey,
    /// `HAYSTACK.RESOLVE`, which settles a write of unknown outcome.
    Resolve,
    /// Lists one page of keys.
    Scan,
    /// Manages the stored scripts.
    Script,
}

impl Alone {
    /// Whether the command lists or counts keys.
    pub const fn is_listing(self) -> bool {
        matches!(self, Self::DbSize | Self::Keys | Self::Scan)
    }
}

/// The commands of pub/sub that publish nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PubSub {
    /// Adds subscriptions of this kind.
    Subscribe(TopicKind),
    /// Removes subscriptions of this kind.
    Unsubscribe(TopicKind),
    /// The command `PUBSUB`.
    Inspect,
}

const fn command(name: &'static str, arity: i32, kind: Kind) -> Command {
    Command { name, arity, kind, index: 0 }
}

const fn local(name: &'static str, arity: i32, local: Local) -> Command {
    command(name, arity, Kind::Local(local))
}

const fn alone(name: &'static str, arity: i32, alone: Alone) -> Command {
    command(name, arity, Kind::Alone(alone))
}

/// All supported commands, in alphabetical order.
pub static COMMANDS: LazyLock<Vec<Command>> = LazyLock::new(|| {
    let of_families = FAMILIES.iter().copied().flatten().map(|it| command(it.name, it.arity, Kind::Data(it)));
    let mut commands: Vec<Command> = BASIC_COMMANDS.iter().cloned().chain(of_families).collect();
    commands.sort_by_key(|command| command.name);
    commands.iter_mut().enumerate().for_each(|(index, command)| command.index = index);
    commands
});

/// The commands that belong to no family.
static BASIC_COMMANDS: &[Command] = &[
    local("acl", -2, Local::Acl),
    local("asking", 1, Local::Hint),
    alone("auth", -2, Alone::Auth),
    local("client", -2, Local::Client),
    local("cluster", -2, Local::Cluster),
    local("command", -1, Local::Command),
    local("commandlog", -2, Local::CommandLog),
    local("config", -2, Local::Config),
    alone("dbsize", 1, Alone::DbSize),
    command("discard", 1, Kind::Discard),
    local("echo", 2, Local::Echo),
    command("eval", -3, Kind::Eval { code: Code::Source, is_read_only: false }),
    command("eval_ro", -3, Kind::Eval { code: Code::Source, is_read_only: true }),
    command("evalsha", -3, Kind::Eval { code: Code::Hash, is_read_only: false }),
    command("evalsha_ro", -3, Kind::Eval { code: Code::Hash, is_read_only: true }),
    command("exec", 1, Kind::Exec),
    command("fcall", -3, Kind::Eval { code: Code::Function, is_read_only: false }),
    command("fcall_ro", -3, Kind::Eval { code: Code::Function, is_read_only: true }),
    alone("flushall", -1, Alone::Flush),
    alone("flushdb", -1, Alone::Flush),
    local("function", -2, Local::Function),
    alone("haystack.changes", -3, Alone::Changes),
    alone("haystack.resolve", 2, Alone::Resolve),
    alone("hello", -1, Alone::Hello),
    local("info", -1, Local::Info),
    alone("keys", 2, Alone::Keys),
    local("lastsave", 1, Local::LastSave),
    local("latency", -2, Local::Latency),
    local("module", -2, Local::Module),
    local("monitor", 1, Local::Monitor),
    command("multi", 1, Kind::Multi),
    local("ping", -1, Local::Ping),
    command("psubscribe", -2, Kind::PubSub(PubSub::Subscribe(Pattern))),
    command("pubsub", -2, Kind::PubSub(PubSub::Inspect)),
    command("punsubscribe", -1, Kind::PubSub(PubSub::Unsubscribe(Pattern))),
    command("quit", -1, Kind::Quit),
    alone("randomkey", 1, Alone::RandomKey),
    local("readonly", 1, Local::Hint),
    local("readwrite", 1, Local::Hint),
    command("reset", 1, Kind::Reset),
    local("role", 1, Local::Role),
    alone("scan", -2, Alone::Scan),
    alone("script", -2, Alone::Script),
    local("select", 2, Local::Select),
    local("slowlog", -2, Local::SlowLog),
    command("ssubscribe", -2, Kind::PubSub(PubSub::Subscribe(Shard))),
    command("subscribe", -2, Kind::PubSub(PubSub::Subscribe(Channel))),
    command("sunsubscribe", -1, Kind::PubSub(PubSub::Unsubscribe(Shard))),
    local("time", 1, Local::Time),
    command("unsubscribe", -1, Kind::PubSub(PubSub::Unsubscribe(Channel))),
    local("unwatch", 1, Local::Unwatch),
    local("wait", 3, Local::Wait),
    local("waitaof", 4, Local::WaitAof),
    command("watch", -2, Kind::Watch),
];

/// The prefixes of the commands of Redis's modules.
const MODULES: &str = "bf. cf. cms. ft. graph. json. tdigest. topk. ts.";

/// Redis's administrative commands, by what replaces them.
const REPLACED: [(&str, &str); 6] = [
    ("this is the Redis port; use the one that `resp_sentinel` sets, normally 26379", "sentinel"),
    (
        "a database is part of its keys' stored names; use MOVE, or point the clients to the other database",
        "swapdb",
    ),
    (
        "Redis's serialization is not supported; use COPY, or `haystackctl import`, `export`, `dump` and `load`",
        "dump migrate restore",
    ),
    ("use `haystackctl backup`", "bgrewriteaof bgsave psync save sync"),
    ("use `systemctl stop haystackd`", "shutdown"),
    (
        "the cluster manages its replicas; see `haystackctl status`. To copy a Redis, use `haystackctl import`",
        "failover replicaof slaveof",
    ),
];

/// Those of the [`REPLACED`] commands that only ask about the server.
const REPLACED_QUESTIONS: &str = "sentinel";

/// The names of all commands, in lowercase and in alphabetical order.
pub fn command_names() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().map(|command| command.name)
}

/// The error for a request that needs a missing feature.
///
/// A request that only asks about the server may be a library's probe, and its refusal loses nothing. It gets the label
/// that raises no alert.
pub(crate) fn unsupported(words: &[Bytes]) -> Option<Reply> {
    let name = echoed(&words[0]);
    let lower = lowercase(&words[0]);
    let stem = lower.split_inclusive(|byte| *byte == b'.').next()?;
    let lists = |names: &str| names.split(' ').any(|name| name.as_bytes() == stem);
    if let Some((remedy, _)) = REPLACED.iter().find(|(_, names)| lists(names)) {
        let limit = if lists(REPLACED_QUESTIONS) { Limit::Subcommand } else { Limit::Unsupported };
        return Some(limit.error(format!("ERR unknown command '{name}': {remedy}")));
    }
    // Redis may lack these too, so a script may test for them with `pcall`.
    lists(MODULES).then(|| {
        Reply::error(format!(
            "ERR unknown command '{name}': stormy-haystack does not support modules; COMMAND LIST shows what it does"
        ))
    })
}

/// The keys and the other arguments of `EVAL` or `FCALL`.
pub fn split_arguments(words: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), Reply> {
    let count = usize::try_from(integer(&words[2])?)
        .map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    words[3..]
        .split_at_checked(count)
        .ok_or(Reply::error("ERR Number of keys can't be greater than number of args"))
}

fn unknown(words: &[Bytes]) -> Reply {
    let name = echoed(&words[0]);
    let mut arguments = String::new();
    for word in &words[1..] {
        let Some(room @ 1..) = ECHOED_ARGUMENT_BYTES.checked_sub(arguments.len()) else { break };
        arguments += &format!("'{}' ", echoed(&word[..word.len().min(room)]));
    }
    Reply::error(format!("ERR unknown command '{name}', with args beginning with: {arguments}"))
}

impl Command {
    /// Looks a command up by its name.
    pub fn named(name: &[u8]) -> Option<&'static Self> {
        static BY_NAME: LazyLock<IndexMap<&[u8], &Command, FxBuildHasher>> =
            LazyLock::new(|| COMMANDS.iter().map(|command| (command.name.as_bytes(), command)).collect());
        BY_NAME.get(&*lowercase(name)).copied()
    }

    /// Looks up a request's command, and checks the number of arguments.
    pub fn of(words: &[Bytes]) -> Result<&'static Self, Reply> {
        let command =
            Self::named(&words[0]).ok_or_else(|| unsupported(words).unwrap_or_else(|| unknown(words)))?;
        let fits = |arity: i32| {
            let least = arity.unsigned_abs() as usize;
            words.len() == least || arity < 0 && words.len() > least
        };
        if !fits(command.arity) {
            return Err(wrong_arity(command.name));
        }
        if let Kind::Data(Definition { subcommands, .. }) = command.kind
            && let Some((name, arity)) =
                subcommands.iter().find(|it| words[1].eq_ignore_ascii_case(it.0.as_bytes()))
            && !fits(*arity)
        {
            return Err(wrong_arity(&format!("{}|{name}", command.name)));
        }
        Ok(command)
    }

    /// Whether this is `PUBLISH` or `SPUBLISH`.
    pub const fn publishes(&self) -> bool {
        matches!(self.kind, Kind::Data(Definition { form: Form::Publish(_), .. }))
    }

    /// Whether the command may write or publish, so that Redis refuses it in a read-only script.
    pub(crate) fn may_replicate(&self) -> bool {
        match self.kind {
            Kind::Data(definition) => definition.access != Access::Read || definition.is_caching,
            kind => kind == Kind::Alone(Alone::Flush),
        }
    }

    /// Whether Redis lets scripts run the command.
    pub(crate) const fn is_scriptable_in_redis(&self) -> bool {
        match self.kind {
            Kind::Local(local) => !matches!(
                local,
                Local::Acl
                    | Local::Client
                    | Local::Config
                    | Local::Function
                    | Local::Latency
                    | Local::Module
                    | Local::Monitor
                    | Local::Role
                    | Local::Unwatch
            ),
            Kind::Alone(alone) => !matches!(alone, Alone::Auth | Alone::Hello | Alone::Script),
            kind => matches!(kind, Kind::Data(_) | Kind::PubSub(PubSub::Inspect)),
        }
    }

    /// The positions of the first and the last key, and the step between keys, as `COMMAND` reports them.
    const fn key_range(&self) -> [i64; 3] {
        match self.kind {
            // Cluster clients route a shard channel like a key.
            Kind::Data(Definition { form: Form::Publish(Shard), .. }) => [1, 1, 1],
            Kind::PubSub(PubSub::Subscribe(Shard) | PubSub::Unsubscribe(Shard)) | Kind::Watch => [1, -1, 1],
            Kind::Data(definition) => match definition.keys {
                Keys::Pairs => [1, -1, 2],
                Keys::Between(first, last) => [first as i64, last as i64, 1],
                Keys::DestinationAndCounted | Keys::FirstAndOptions { .. } => [1, 1, 1],
                Keys::Counted(_) | Keys::CountedPairs | Keys::Found(_) => [0; 3],
            },
            _ => [0; 3],
        }
    }

    /// The keys among the words of a request. A script call with an invalid key count has none.
    pub fn keys<'a>(&self, words: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let mut more = &[][..];
        let (keys, step) = match self.kind {
            Kind::Data(Definition { keys, .. }) => {
                let [first, second] = keys.positions(words);
                more = &words[second];
                (&words[first], if matches!(keys, Keys::Pairs | Keys::CountedPairs) { 2 } else { 1 })
            }
            Kind::Eval { .. } => (split_arguments(words).map_or(&[][..], |(keys, _)| keys), 1),
            Kind::Watch => (&words[1..], 1),
            _ => (&[][..], 1),
        };
        keys.iter().step_by(step).chain(more)
    }

    /// Calls `check` with each key of a request, and with the prefix of each pattern by which it reads further keys.
    pub fn check_keys(
        &self,
        words: &[Bytes],
        check: impl Fn(&[u8]) -> Result<(), Reply>,
    ) -> Result<(), Reply> {
        if let Kind::Data(definition) = self.kind {
            match definition.keys {
                Keys::Between(1, 1) => return check(&words[1]),
                Keys::FirstAndOptions { prefixes, .. } => prefixes(words).into_iter().try_for_each(&check)?,
                _ => {}
            }
        }
        self.keys(words).try_for_each(|name| check(name))
    }

    /// The command's flags, as `COMMAND` reports them.
    pub const fn flags(&self) -> &'static [&'static str] {
        match self.kind {
            Kind::Data(Definition { form: Form::Publish(_), .. }) | Kind::PubSub(_) => &["pubsub"],
            Kind::Data(Definition { access, keys, .. }) => match (access, keys) {
                (Access::Read, Keys::Between(..)) => &["readonly"],
                (Access::Read, _) => &["readonly", "movablekeys"],
                (_, Keys::Between(..) | Keys::Pairs) => &["write"],
                _ => &["write", "movablekeys"],
            },
            Kind::Alone(Alone::Changes | Alone::DbSize | Alone::Keys | Alone::RandomKey | Alone::Scan) => {
                &["readonly"]
            }
            Kind::Alone(Alone::Flush) => &["write"],
            Kind::Eval { is_read_only: true, .. } => &["readonly", "noscript", "movablekeys"],
            Kind::Eval { .. } => &["noscript", "movablekeys"],
            Kind::Local(Local::Monitor) => &["admin", "noscript"],
            _ => &[],
        }
    }

    /// The command's entry in the reply to `COMMAND`.
    pub fn describe(&self) -> Reply {
        let flags = Reply::Set(self.flags().iter().map(|flag| Reply::Status((*flag).into())).collect());
        let mut fields = vec![Reply::bulk(self.name), Reply::Integer(self.arity.into()), flags];
        fields.extend(self.key_range().map(Reply::Integer));
        // Categories, tips, key specifications and subcommands.
        fields.extend(std::iter::repeat_n(Reply::Array(Vec::new()), 4));
        Reply::Array(fields)
    }

    /// Whether the command waits for `EXEC` within a transaction, instead of controlling that transaction.
    pub const fn is_queued(&self) -> bool {
        !matches!(
            self.kind,
            Kind::Multi | Kind::Exec | Kind::Discard | Kind::Watch | Kind::Quit | Kind::Reset
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lookup_is_case_insensitive() {
        for name in command_names() {
            assert_eq!(Command::named(name.to_uppercase().as_bytes()).unwrap().name, name);
        }
    }
}
