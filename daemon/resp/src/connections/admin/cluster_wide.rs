//! The commands that cover all daemons: `CLIENT LIST`, `KILL` and `UNBLOCK`, `SLOWLOG`, and `CONFIG SET` of a [`Setting`].
//!
//! The connection's daemon checks the user's rights. Each daemon then computes its share from the command's words.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use haystack_commands::context::integer;
use haystack_commands::protocol::{
    Limit, OK, Reply, SYNTAX, echoed, lowercase, unknown_subcommand, wrong_arity,
};
use haystack_commands::table::Local;
use haystack_wire::Instant;
use haystack_wire::message::inspection::{RedisCommand, Share, SlowCommand};

use super::settings::{Setting, config};
use crate::connections::clients::{Clients, Effects, Filter, unconfirmed_by_daemon};
use crate::connections::config::Port;
use crate::connections::pool::Pool;
use crate::connections::session::Session;
use crate::connections::shared::Shared;
use crate::connections::statistics::anonymize;
use crate::execution::survey::{SURVEY_BYTES_MAX, Total};

/// `CLIENT KILL` has six filters besides `MAXAGE`, and each costs a pass over all connections.
const FILTERS_MAX: usize = 6;
const SLOW_LOG_HELP: [&str; 9] = [
    "SLOWLOG <subcommand> [<arg> ...]. Subcommands are:",
    "GET [<count>]",
    "    List the newest entries of all daemons: 10 by default, all for -1. Each has an ID, a Unix time, the",
    "    microseconds until the reply, the arguments, and the client's address and name.",
    "LEN",
    "    Count the entries.",
    "RESET",
    "    Remove the entries.",
    "HELP",
];

#[derive(Debug)]
enum Task {
    List(Vec<Filter>),
    Kill {
        filters: Vec<Filter>,
        skips_caller: bool,
    },
    /// The old form of `CLIENT KILL`, which has another reply.
    KillAddress(Filter),
    /// With the reply that the blocked client gets.
    Unblock(u64, Reply),
    GetEntries(usize),
    CountEntries,
    ResetEntries,
    Configure(Vec<Setting>),
}

impl Task {
    /// `None` for a subcommand that concerns only its own daemon.
    fn parse(words: &[Bytes]) -> Result<Option<Self>, Reply> {
        let [name, verb, arguments @ ..] = words else { return Ok(None) };
        Ok(Some(match (&*lowercase(name), &*lowercase(verb), arguments) {
            (b"client", b"list", []) => Self::List(Vec::new()),
            (b"client", b"list", [name, ids @ ..]) if name.eq_ignore_ascii_case(b"id") && !ids.is_empty() => {
                Self::List(vec![Filter::ids(ids)?])
            }
            (b"client", b"list", [name, value]) => Self::List(vec![Filter::parse(name, value)?]),
            (b"client", b"list", _) => return Err(SYNTAX),
            (b"client", b"kill", [address]) => Self::KillAddress(Filter::parse(b"addr", address)?),
            (b"client", b"kill", [_, ..]) => Self::parse_kill(arguments)?,
            (b"client", b"unblock", [id, reason @ ..]) if reason.len() <= 1 => {
                let reply = match reason.first().map(|reason| lowercase(reason)).as_deref() {
                    None | Some(b"timeout") => Reply::NilArray,
                    Some(b"error") => Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
                    Some(_) => {
                        return Err(Reply::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
                    }
                };
                Self::Unblock(integer(id)?.cast_unsigned(), reply)
            }
            (b"slowlog", b"get", []) => Self::GetEntries(10),
            (b"slowlog", b"get", [count]) => match integer(count) {
                Ok(count @ -1..) => Self::GetEntries(usize::try_from(count).unwrap_or(usize::MAX)),
                _ => return Err(Reply::error("ERR count should be greater than or equal to -1")),
            },
            (b"slowlog", b"len", []) => Self::CountEntries,
            (b"slowlog", b"reset", []) => Self::ResetEntries,
            (b"config", b"set", pairs) => {
                let settings =
                    pairs.as_chunks().0.iter().filter_map(|[name, value]| Setting::parse(name, value));
                let settings = settings.collect::<Result<Vec<_>, _>>()?;
                return Ok((!settings.is_empty()).then_some(Self::Configure(settings)));
            }
            _ => return Ok(None),
        }))
    }

    /// Whether a daemon that has not answered may have something left to change, if the others have counted this much.
    fn concerns_silent_daemons(&self, count: u64) -> bool {
        let names_one_client = |filter: &Filter| matches!(filter, Filter::Ids(_) | Filter::Remote(_));
        match self {
            Self::List(_) | Self::GetEntries(_) | Self::CountEntries => false,
            Self::Kill { filters, .. } => count == 0 || !filters.iter().any(names_one_client),
            Self::KillAddress(_) | Self::Unblock(..) => count == 0,
            Self::ResetEntries | Self::Configure(_) => true,
        }
    }

    fn parse_kill(arguments: &[Bytes]) -> Result<Self, Reply> {
        let (pairs, rest) = arguments.as_chunks();
        let mut filters = Vec::new();
        let mut skips_caller = true;
        let mut age = None;
        let counted = pairs.iter().filter(|[name, _]| !name.eq_ignore_ascii_case(b"maxage"));
        if !rest.is_empty() || counted.count() > FILTERS_MAX {
            return Err(SYNTAX);
        }
        for [name, value] in pairs {
            match (&*lowercase(name), &*lowercase(value)) {
                (b"skipme", answer @ (b"yes" | b"no")) => skips_caller = answer == b"yes",
                // As in Redis, the last one applies.
                (b"maxage", _) => age = Some(Filter::parse(name, value)?),
                _ => filters.push(Filter::parse(name, value)?),
            }
        }
        filters.extend(age);
        Ok(Self::Kill { filters, skips_caller })
    }
}

fn describe(entry: SlowCommand) -> Reply {
    let numbers = [entry.id, entry.unix_s, entry.micros].map(Reply::count);
    let rest = [Reply::strings(entry.words), Reply::bulk(entry.addr.to_string()), Reply::bulk(entry.name)];
    Reply::Array(numbers.into_iter().chain(rest).collect())
}

/// What these commands read and change on one daemon.
pub(crate) struct ThisDaemon<'a> {
    now: Instant,
    clients: &'a mut Clients,
    pool: &'a Pool,
    /// What the command has asked of connections.
    pub(crate) effects: Effects,
}

impl<'a> ThisDaemon<'a> {
    pub(crate) fn new(now: Instant, clients: &'a mut Clients, pool: &'a Pool) -> Self {
        Self { now, clients, pool, effects: Effects::default() }
    }

    fn perform(&mut self, task: &Task, command: &RedisCommand, page_bytes: usize) -> Share {
        let owner = command.owner.as_deref();
        let effects = &mut self.effects;
        let count = match task {
            Task::List(filters) => {
                let mut lines = String::new();
                let last = self.clients.matching(self.now, command, filters).find(|client| {
                    lines += &client.line(self.now);
                    lines.len() >= page_bytes
                });
                return Share { lines: lines.into(), next: last.map(|it| it.id.0), ..Share::default() };
            }
            Task::Kill { filters, skips_caller } => {
                self.clients.kill(self.now, command, filters, *skips_caller, effects)
            }
            Task::KillAddress(filter) => {
                self.clients.kill(self.now, command, std::slice::from_ref(filter), false, effects)
            }
            Task::Unblock(id, reply) => {
                let client = self.clients.matching(self.now, command, &[]).find(|it| it.number == *id);
                let client = client.filter(|it| it.is_blocked.load(Relaxed));
                self.clients.interrupts.extend(client.and_then(|it| effects.unblock(&it, reply.clone())));
                effects.count
            }
            Task::GetEntries(count) => {
                return self.pool.slow_log.page(owner, *count, command.after, page_bytes);
            }
            Task::CountEntries => self.pool.slow_log.len(owner),
            Task::ResetEntries => {
                self.pool.slow_log.reset(owner);
                0
            }
            Task::Configure(settings) => {
                settings.iter().for_each(|setting| setting.apply(self.pool));
                0
            }
        };
        Share { count: count as u64, ..Share::default() }
    }

    /// About `page_bytes` of this daemon's result for another daemon's command.
    pub(crate) fn share(&mut self, command: &RedisCommand, page_bytes: usize) -> Option<Share> {
        Some(self.perform(&Task::parse(&command.words).ok()??, command, page_bytes))
    }

    /// Runs a command on this daemon, and makes the reply from its result and those of the other daemons. The reply
    /// holds only once the `effects` are confirmed.
    pub(crate) fn conclude(
        &mut self,
        command: &RedisCommand,
        mut total: Total,
        shows_clients: bool,
    ) -> Result<Reply, Reply> {
        if total.bytes > SURVEY_BYTES_MAX {
            return Err(Limit::DataSize.error(format!(
                "ERR the other daemons' replies exceed {SURVEY_BYTES_MAX} bytes; use a filter or a lower count"
            )));
        }
        let task = Task::parse(&command.words)?.ok_or(SYNTAX)?;
        total.add(self.perform(&task, command, usize::MAX));
        // The logs of all daemons appear as one, of the configured length.
        let length = self.pool.slow_log.length();
        if total.silent > 0 && task.concerns_silent_daemons(total.count) {
            return Err(unconfirmed_by_daemon());
        }
        Ok(match task {
            Task::List(_) => Reply::Text(total.lines),
            Task::Kill { .. } | Task::Unblock(..) => Reply::count(total.count),
            Task::KillAddress(_) if total.count == 0 => Reply::error("ERR No such client"),
            Task::GetEntries(count) => {
                total.entries.iter_mut().filter(|_| !shows_clients).for_each(anonymize);
                total.entries.sort_by_key(|entry| Reverse(entry.id));
                Reply::Array(total.entries.into_iter().take(count.min(length)).map(describe).collect())
            }
            Task::CountEntries => Reply::count(total.count.min(length as u64)),
            Task::KillAddress(_) | Task::ResetEntries | Task::Configure(_) => OK,
        })
    }

    /// Runs a command for all daemons on this one alone. `None` if it is no such command.
    pub(crate) fn run(mut self, session: &mut Session, words: &[Bytes]) -> Result<Option<Reply>, Reply> {
        let Some(command) = cluster_command(session, words)? else { return Ok(None) };
        let reply = self.conclude(&command, Total::default(), sees_clients(session, &command))?;
        session.set_effects(self.effects);
        Ok(Some(reply))
    }

    pub(crate) fn slow_log(self, session: &mut Session, words: &[Bytes]) -> Result<Reply, Reply> {
        match (self.run(session, words)?, &*lowercase(&words[1])) {
            (Some(reply), _) => Ok(reply),
            (_, b"get") if words.len() <= 3 => Ok(Reply::Array(Vec::new())),
            (_, b"len") if words.len() == 2 => Ok(Reply::Integer(0)),
            (_, b"help") if words.len() == 2 => {
                Ok(Reply::Array(SLOW_LOG_HELP.map(|line| Reply::Status(line.into())).into()))
            }
            (_, verb @ (b"get" | b"len" | b"reset" | b"help")) => {
                Err(wrong_arity(&format!("slowlog|{}", echoed(verb))))
            }
            _ => Err(unknown_subcommand(words, "GET, HELP, LEN or RESET")),
        }
    }
}

/// Whether a command kills clients by an address that this daemon has. Loopback and NAT repeat addresses on other hosts,
/// whose clients must then stay.
fn has_address(now: Instant, clients: &Clients, command: &RedisCommand) -> bool {
    let mut filters = match Task::parse(&command.words) {
        Ok(Some(Task::Kill { filters, .. })) => filters,
        Ok(Some(Task::KillAddress(filter))) => vec![filter],
        _ => return false,
    };
    filters.retain(|filter| matches!(filter, Filter::Remote(_) | Filter::Local(_)));
    !filters.is_empty() && clients.matching(now, command, &filters).next().is_some()
}

/// Checks a command's arguments and the user's rights, if it is a command for all daemons.
fn cluster_command(session: &Session, words: &[Bytes]) -> Result<Option<RedisCommand>, Reply> {
    // A Sentinel client needs no user for the other subcommands.
    let Some(task) = Task::parse(words)? else { return Ok(None) };
    let user = session.user()?;
    let is_admin_of_all = user.sees_other_users();
    let (sees_all, is_change) = match task {
        Task::List(_) => (is_admin_of_all, false),
        // Entries hold values, so such a user gets an empty log.
        Task::GetEntries(_) | Task::CountEntries if !user.rights.read => return Ok(None),
        Task::GetEntries(_) | Task::CountEntries => (user.reads_all(), false),
        Task::Unblock(..) | Task::ResetEntries => (is_admin_of_all, true),
        Task::Kill { .. } | Task::KillAddress(_) => {
            user.check_right(user.rights.admin, "client|kill")?;
            (is_admin_of_all, true)
        }
        // Other users can only set the values that their own daemon already has.
        Task::Configure(_) if !is_admin_of_all => return Ok(None),
        Task::Configure(_) => (true, true),
    };
    if matches!(task, Task::Kill { .. } | Task::KillAddress(_) | Task::ResetEntries) && user.rights.admin {
        session.record_command(words);
    }
    let owner = (!sees_all).then(|| user.name.clone());
    let caller = is_change.then_some(session.client.number);
    Ok(Some(RedisCommand { words: words.to_vec(), owner, caller, after: None }))
}

/// Whether the result of a command may say which clients it is about.
pub(crate) fn sees_clients(session: &Session, command: &RedisCommand) -> bool {
    command.owner.is_some() || session.user().is_ok_and(|user| user.rights.admin)
}

/// The command to run on the other daemons first, if any. Cluster clients ask every primary themselves.
pub(crate) fn survey_for(
    session: &Session,
    shared: &Shared,
    local: Local,
    words: &[Bytes],
) -> Result<Option<RedisCommand>, Reply> {
    if session.port == Port::Cluster || !matches!(local, Local::Client | Local::Config | Local::SlowLog) {
        return Ok(None);
    }
    let has_others = || !shared.cluster.surveyed_nodes(&shared.backend).is_empty();
    let is_wider =
        |command: &RedisCommand| has_others() && !has_address(shared.now, &shared.clients, command);
    let command = cluster_command(session, words)?.filter(is_wider);
    if command.is_some() {
        // The other daemons get only a valid command.
        Task::parse(words)?;
    }
    if command.is_some() && local == Local::Config {
        // Nothing changes elsewhere unless all pairs are valid.
        config(session, shared, words)?;
    }
    Ok(command)
}
