//! The `CONFIG` command.

use bytes::Bytes;
use haystack_commands::context::integer;
use haystack_commands::glob;
use haystack_commands::limits::{PATTERN_BYTES_MAX, SPARSE_COUNTER_BYTES_MAX};
use haystack_commands::protocol::{Limit, OK, Reply, SYNTAX, lowercase, unknown_subcommand, wrong_arity};
use haystack_wire::database::Database;

use super::info::reset_info;
use super::latency::{LATENCY_TRACKING, tracks_latency};
use super::policy::policy_name;
use crate::connections::idle::IdleSetting;
use crate::connections::pool::Pool;
use crate::connections::session::Session;
use crate::connections::shared::Shared;
use crate::connections::statistics::SlowLog;

/// The settings that tune Redis's encodings and its sampling of keys to evict, with their defaults. They change no result,
/// so any number is accepted and remembered.
const INERT_SETTINGS: [(&str, i64); 19] = [
    ("hash-max-listpack-entries", 512),
    ("hash-max-listpack-value", 64),
    ("hash-max-ziplist-entries", 512),
    ("hash-max-ziplist-value", 64),
    ("lfu-decay-time", 1),
    ("lfu-log-factor", 10),
    ("list-compress-depth", 0),
    ("list-max-listpack-size", -2),
    ("list-max-ziplist-size", -2),
    ("maxmemory-samples", 5),
    ("set-max-intset-entries", 512),
    ("set-max-listpack-entries", 128),
    ("set-max-listpack-value", 64),
    ("stream-node-max-bytes", 4096),
    ("stream-node-max-entries", 100),
    ("zset-max-listpack-entries", 128),
    ("zset-max-listpack-value", 64),
    ("zset-max-ziplist-entries", 128),
    ("zset-max-ziplist-value", 64),
];

/// A new value of a setting that `CONFIG SET` changes on every daemon, until that restarts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Setting {
    SlowLogThreshold(i64),
    SlowLogLength(usize),
    Idle(IdleSetting, u32),
}

impl Setting {
    /// Parses a pair of `CONFIG SET`, unless it names another setting.
    pub(super) fn parse(name: &[u8], value: &[u8]) -> Option<Result<Self, Reply>> {
        let name = str::from_utf8(name).ok()?.to_ascii_lowercase();
        let number = |min: i64, max: i64| {
            integer(value).ok().filter(|number| (min..=max).contains(number)).ok_or_else(|| {
                Limit::Subcommand.error(format!(
                    "ERR CONFIG SET failed (possibly related to argument '{name}') - argument must be between {min} and \
                     {max} inclusive"
                ))
            })
        };
        Some(match &*name {
            SlowLog::THRESHOLD => number(-1, i64::MAX).map(Self::SlowLogThreshold),
            SlowLog::LENGTH => {
                number(0, SlowLog::LENGTH_MAX).map(|length| Self::SlowLogLength(length as usize))
            }
            _ => {
                let setting = IdleSetting::ALL.into_iter().find(|it| it.name() == name)?;
                number(0, IdleSetting::SECONDS_MAX.into()).map(|seconds| Self::Idle(setting, seconds as u32))
            }
        })
    }

    pub(super) fn apply(self, pool: &Pool) {
        match self {
            Self::SlowLogThreshold(micros) => pool.slow_log.set_threshold(micros),
            Self::SlowLogLength(length) => pool.slow_log.set_length(length),
            Self::Idle(setting, seconds) => pool.idle.set(setting, seconds),
        }
    }
}

fn unchangeable(name: &[u8]) -> Reply {
    Limit::Subcommand.error(if name == b"maxmemory-policy" {
        "ERR set maxmemory-policy in a CONFIG SET of its own, outside MULTI"
    } else if name == b"notify-keyspace-events" {
        "ERR set notify-keyspace-events in a CONFIG SET of its own, outside MULTI"
    } else if name == b"maxclients" {
        "ERR CONFIG SET cannot change maxclients; set `resp_max_connections` in each daemon's config and reload it. The \
         limit is lower if the daemon lacks open files (LimitNOFILE=) or memory (`memory_ceiling`)"
    } else {
        "ERR CONFIG SET cannot change settings here; edit the daemon's config file or variables, or see `haystackctl config`"
    })
}

/// Whether the words of a `CONFIG` command set this setting and nothing else.
pub(crate) fn sets_only(words: &[Bytes], setting: &[u8]) -> bool {
    matches!(words, [_, verb, name, _] if verb.eq_ignore_ascii_case(b"set") && name.eq_ignore_ascii_case(setting))
}

fn settings(session: &Session, shared: &Shared) -> Vec<(&'static str, String)> {
    let config = &shared.config;
    let context = shared.context(session);
    let databases = if context.is_cluster { 1 } else { Database::COUNT };
    let mut settings = vec![
        ("appendfsync", if config.is_durable { "always" } else { "no" }.to_owned()),
        ("appendonly", if config.is_durable { "yes" } else { "no" }.to_owned()),
        ("cluster-enabled", if context.is_cluster { "yes" } else { "no" }.to_owned()),
        ("databases", databases.to_string()),
        ("hll-sparse-max-bytes", SPARSE_COUNTER_BYTES_MAX.to_string()),
        ("latency-monitor-threshold", "0".to_owned()),
        (LATENCY_TRACKING, if tracks_latency(&shared.pool) { "yes" } else { "no" }.to_owned()),
        ("maxclients", shared.pool.connection_limit().count.to_string()),
        ("maxmemory", config.memory_limit.to_string()),
        ("maxmemory-policy", policy_name(session, &shared.pool).to_owned()),
        ("notify-keyspace-events", shared.backend.audience.classes().to_string()),
        ("port", session.client.addresses.0.port().to_string()),
        ("proto-max-bulk-len", shared.memory.requests.bytes.to_string()),
        ("save", String::new()),
    ];
    settings.extend(shared.pool.slow_log.settings());
    settings.extend(IdleSetting::ALL.map(|it| (it.name(), shared.pool.idle.seconds(it).to_string())));
    let changed = shared.pool.settings.read();
    settings.extend(
        INERT_SETTINGS.map(|(name, default)| (name, changed.get(name).unwrap_or(&default).to_string())),
    );
    settings
}

pub(crate) fn config(session: &Session, shared: &Shared, words: &[Bytes]) -> Result<Reply, Reply> {
    let user = session.user()?;
    let settings = settings(session, shared);
    match (&*lowercase(&words[1]), &words[2..]) {
        (b"get", patterns @ [_, ..]) => {
            if patterns.iter().map(|it| it.len() + 1).sum::<usize>() > PATTERN_BYTES_MAX {
                return Err(Limit::NameSize
                    .error(format!("ERR the patterns are longer than {PATTERN_BYTES_MAX} bytes")));
            }
            let patterns: Vec<Vec<u8>> = patterns.iter().map(|it| it.to_ascii_lowercase()).collect();
            let matching = settings
                .into_iter()
                .filter(|(name, _)| patterns.iter().any(|it| glob::matches(it, name.as_bytes())));
            Ok(Reply::Map(matching.map(|(name, value)| (Reply::bulk(name), Reply::bulk(value))).collect()))
        }
        (b"set", pairs @ [_, ..]) if pairs.len().is_multiple_of(2) => {
            let mut changes = Vec::new();
            let mut of_daemon = Vec::new();
            for [name, value] in pairs.as_chunks().0 {
                let name = name.to_ascii_lowercase();
                if !settings.iter().any(|it| it.0.as_bytes() == name && it.1 == *value) {
                    if let Some(setting) = Setting::parse(&name, value) {
                        // These can erase the slow log entries, or close the connections, of all users.
                        user.check_right(user.reads_all(), "config|set")?;
                        of_daemon.push(setting?);
                    } else if name == LATENCY_TRACKING.as_bytes() {
                        let is_on =
                            ["no", "yes"].iter().position(|it| value.eq_ignore_ascii_case(it.as_bytes()));
                        changes.push((LATENCY_TRACKING, is_on.ok_or(SYNTAX)? as i64));
                    } else {
                        let known = INERT_SETTINGS.iter().find(|it| it.0.as_bytes() == name);
                        changes.push((known.ok_or_else(|| unchangeable(&name))?.0, integer(value)?));
                    }
                    user.check_cluster_admin("config|set")?;
                }
            }
            if !changes.is_empty() || !of_daemon.is_empty() {
                // Every name is a known one by now, and none of those has a secret value.
                session.record_command(words);
            }
            shared.pool.settings.write().extend(changes);
            of_daemon.into_iter().for_each(|setting| setting.apply(&shared.pool));
            Ok(OK)
        }
        (b"resetstat", []) => {
            user.check_cluster_admin("config|resetstat")?;
            session.record_command(words);
            reset_info(shared);
            Ok(OK)
        }
        (b"get", _) => Err(wrong_arity("config|get")),
        (b"set", _) => Err(wrong_arity("config|set")),
        _ => Err(unknown_subcommand(words, "GET, RESETSTAT or SET")),
    }
}
