//! The `INFO`, `LASTSAVE` and `ROLE` commands (docs/reference/redis.md#monitoring).
//!
//! A field of Redis for which the daemon has no true value is omitted.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use haystack_commands::protocol::{Limit, Reply};
use haystack_commands::pubsub::TopicKind;
use haystack_commands::table::{COMMANDS, Command};
use haystack_wire::database::Database;
use haystack_wire::message::census::KeyCounts;
use haystack_wire::slot::SLOTS;

use super::latency::buckets;
use super::policy::policy_name;
use crate::connections::config::{Port, REDIS_VERSION};
use crate::connections::session::Session;
use crate::connections::shared::Shared;
use crate::connections::statistics::{Figure, Stats};

/// A user who may not read all keys sees the used memory in steps of this size, which hide the sizes of others' writes.
const RESTRICTED_STEP_BYTES: u64 = 64 << 10;

/// Formats the lines of a section.
macro_rules! fields {
    ($($name:ident: $value:expr),* $(,)?) => {
        format!(concat!($(stringify!($name), ":{}\r\n"),*), $($value),*)
    };
}

/// Which users see a section.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    Everyone,
    /// The section reveals something about the keys of all users.
    ReadersOfAll,
    /// The section reveals something about all keys in the user's databases.
    ReadersOfDatabases,
}

type Section = (&'static str, Audience, fn(&Session, &Shared) -> String);

const SECTIONS: [Section; 12] = [
    ("Server", Audience::Everyone, server),
    ("Clients", Audience::Everyone, clients),
    ("Memory", Audience::Everyone, memory),
    ("Persistence", Audience::Everyone, persistence),
    ("Stats", Audience::Everyone, stats),
    ("Replication", Audience::Everyone, replication),
    ("CPU", Audience::ReadersOfAll, processor),
    ("Modules", Audience::Everyone, |_, _| String::new()),
    ("Commandstats", Audience::ReadersOfAll, command_stats),
    ("Errorstats", Audience::ReadersOfAll, error_stats),
    ("Cluster", Audience::Everyone, cluster),
    ("Keyspace", Audience::ReadersOfDatabases, keyspace),
];

/// Valkey's other sections.
const UNMEASURED_SECTIONS: [&[u8]; 5] =
    [b"cluster_info", b"debug", b"latencystats", b"scriptingengines", b"tls"];

fn is_wanted(section: &str, wanted: &[Bytes]) -> bool {
    let has = |name: &str| wanted.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    has(section)
        || has("all")
        || has("everything")
        || section != "Commandstats" && (wanted.is_empty() || has("default"))
}

/// A size as Redis abbreviates it.
fn human(bytes: u64) -> String {
    match bytes.max(1).ilog(1024) as usize {
        0 => format!("{bytes}B"),
        power => {
            format!("{:.2}{}", bytes as f64 / (1_u64 << (10 * power)) as f64, char::from(b"BKMGTPE"[power]))
        }
    }
}

fn server(session: &Session, shared: &Shared) -> String {
    let uptime = shared.now.saturating_since(shared.process.started).as_secs();
    let mut text = fields! {
        redis_version: REDIS_VERSION,
        server_name: "stormy-haystack",
        haystack_version: env!("CARGO_PKG_VERSION"),
        redis_mode: session.mode(),
        server_mode: session.mode(),
        os: "Linux",
        arch_bits: usize::BITS,
        multiplexing_api: "epoll",
        tcp_port: session.client.addresses.0.port(),
        server_time_usec: shared.unix_ms * 1000,
        uptime_in_seconds: uptime,
        uptime_in_days: uptime / (24 * 3600),
    };
    text.extend(shared.pool.node.read().process_id.map(|id| fields! { process_id: id }));
    text.extend(shared.backend.node.map(|node| fields! { run_id: shared.sentinel.server_run_id(node) }));
    text
}

fn clients(_: &Session, shared: &Shared) -> String {
    let stats = daemon_stats(shared);
    fields! {
        connected_clients: stats.connections,
        blocked_clients: stats.blocked,
        tracking_clients: stats.tracking_clients,
        pubsub_clients: stats.subscribers,
        maxclients: shared.pool.connection_limit().count,
    }
}

fn memory(session: &Session, shared: &Shared) -> String {
    let database = usize::from(session.database.number());
    let step = if session.reads_all() { 1 } else { RESTRICTED_STEP_BYTES };
    // Redis never reports 0, and monitors divide by these figures.
    let shown = |bytes: u64| (bytes - bytes % step).max(1);
    let used = shown(shared.pool.node.read().used_bytes[database]);
    let peak = shown(shared.pool.peak_bytes.read()[database]);
    let resident = shared.process.resident_bytes;
    let accounted = shown(shared.pool.memory().accounted());
    let limit = shared.config.memory_limit;
    let ceiling = shared.pool.memory().effective_ceiling();
    let (libraries, functions) =
        shared.functions.counts(session.layers(shared.backend.level), session.functions.as_ref());
    let mut text = fields! {
        used_memory: used,
        used_memory_human: human(used),
        used_memory_rss: resident,
        used_memory_rss_human: human(resident),
        used_memory_peak: peak,
        used_memory_peak_human: human(peak),
        used_memory_peak_perc: format!("{:.2}%", 100.0 * used as f64 / peak as f64),
        total_system_memory: ceiling,
        total_system_memory_human: human(ceiling),
        // Redis's `used_memory` includes buffers and logs. Ours does not, so it would overstate the ratio.
        mem_fragmentation_ratio: format!("{:.2}", resident as f64 / accounted as f64),
        number_of_functions: functions,
        number_of_libraries: libraries,
        maxmemory: limit,
        maxmemory_human: human(limit),
        maxmemory_policy: policy_name(session, &shared.pool),
    };
    if session.reads_all() {
        text += &fields! {
            used_memory_dataset: used,
            mem_clients_normal: daemon_stats(shared).buffered_bytes,
            number_of_cached_scripts: shared.scripts.cached(),
        };
    }
    text
}

/// The Unix time up to which acknowledged writes are saved.
pub(crate) fn last_save(shared: &Shared) -> u64 {
    // Redis reports its start until it has saved.
    let unsaved_for = if shared.config.is_durable {
        0
    } else {
        shared.now.saturating_since(shared.process.started).as_secs()
    };
    (shared.unix_ms / 1000).saturating_sub(unsaved_for)
}

fn persistence(session: &Session, shared: &Shared) -> String {
    let mut text = fields! {
        loading: 0,
        async_loading: 0,
        rdb_last_save_time: last_save(shared),
        rdb_bgsave_in_progress: 0,
        aof_enabled: u8::from(shared.config.is_durable),
        aof_rewrite_in_progress: 0,
        aof_rewrite_scheduled: 0,
    };
    if session.reads_all() {
        // A durable cluster saves each write before acknowledging it, and any other cluster never does.
        let unsaved = COMMANDS.iter().filter(|it| !shared.config.is_durable && it.flags().contains(&"write"));
        let succeeded =
            unsaved.map(|it| figures(shared, it)).map(|[calls, .., failed]| calls.saturating_sub(failed));
        text += &fields! { rdb_changes_since_last_save: succeeded.sum::<u64>() };
    }
    text
}

/// The gauges of the Stats section that reveal what other users do.
fn activity(shared: &Shared) -> String {
    let [input, output] =
        shared.pool.node.read().traffic_per_s.map(|bytes| format!("{:.2}", bytes as f64 / 1024.0));
    let tracked_keys = daemon_stats(shared).tracked_keys;
    let topics = &shared.backend.audience.local().read().subscriptions;
    fields! {
        instantaneous_input_kbps: input,
        instantaneous_output_kbps: output,
        tracking_total_items: tracked_keys,
        pubsub_channels: topics.len_of(TopicKind::Channel),
        pubsub_patterns: topics.len_of(TopicKind::Pattern),
        pubsubshard_channels: topics.len_of(TopicKind::Shard),
    }
}

fn stats(session: &Session, shared: &Shared) -> String {
    let activity = session.reads_all().then(|| activity(shared));
    let rate = fields! { instantaneous_ops_per_sec: shared.pool.node.read().commands_per_s };
    let counters = counters(shared).into_iter().filter(|(_, audience, _)| is_in(session, *audience));
    let baseline = shared.pool.baseline.read();
    let since_reset =
        |name, count: u64| count.saturating_sub(baseline.counters.get(name).copied().unwrap_or(0));
    counters
        .map(|(name, _, count)| format!("{name}:{}\r\n", since_reset(name, count)))
        .chain([rate])
        .chain(activity)
        .collect()
}

/// A primary reports no replicas, or Redisson would expect `WAIT` to count them.
fn replication(session: &Session, shared: &Shared) -> String {
    match upstream(session, shared) {
        None => fields! { role: "master", connected_slaves: 0 },
        Some((primary, offset)) => fields! {
            role: "slave",
            master_host: primary.ip(),
            master_port: primary.port(),
            master_link_status: "up",
            master_last_io_seconds_ago: 0,
            master_sync_in_progress: 0,
            slave_repl_offset: offset,
            slave_read_only: 0,
            connected_slaves: 0,
            master_repl_offset: offset,
        },
    }
}

fn processor(_: &Session, shared: &Shared) -> String {
    let Some(times) = shared.pool.node.read().processor_times else { return String::new() };
    let [user, system] = times.map(|time| format!("{:.6}", time.as_secs_f64()));
    fields! { used_cpu_sys: system, used_cpu_user: user }
}

fn command_stats(_: &Session, shared: &Shared) -> String {
    let baseline = shared.pool.baseline.read();
    let line = |command: &Command| {
        let new = figures(shared, command);
        let old = baseline.commands.get(command.index).unwrap_or(&[0; 4]);
        let [calls, nanos, rejected, failed] = std::array::from_fn(|at| new[at].wrapping_sub(old[at]));
        let name = command.name;
        let micros = nanos / 1000;
        let mean = nanos as f64 / 1000.0 / calls.max(1) as f64;
        (calls > 0 || rejected > 0).then(|| {
            format!(
                "cmdstat_{name}:calls={calls},usec={micros},usec_per_call={mean:.2},rejected_calls={rejected},\
                 failed_calls={failed}\r\n"
            )
        })
    };
    COMMANDS.iter().filter_map(line).collect()
}

fn error_stats(_: &Session, shared: &Shared) -> String {
    errors(shared).into_iter().map(|(code, count)| format!("errorstat_{code}:count={count}\r\n")).collect()
}

fn cluster(session: &Session, shared: &Shared) -> String {
    let mut text = fields! { cluster_enabled: u8::from(session.port == Port::Cluster) };
    text.extend(shared.topology().map(|it| fields! { haystack_cluster_id: it.map.cluster }));
    if session.reads_all() {
        let stale = u64::from(SLOTS).saturating_sub(shared.key_counter.fresh_slots);
        text += &fields! { haystack_keyspace_stale_slots: stale };
    }
    text
}

fn keyspace(session: &Session, shared: &Shared) -> String {
    let topology = shared.topology();
    let primary = topology.as_ref().and_then(|it| it.shard_primary());
    let is_own = |slot| {
        topology.is_some_and(|it| it.map.partition_of(slot).is_some_and(|part| it.owner(part) == primary))
    };
    let line = |database: Database| {
        let number = database.number();
        let includes = |slot| session.port == Port::Standalone || number == 0 && is_own(slot);
        let KeyCounts { keys, expiring, mean_ttl_ms } = shared.key_counter.total(database, includes);
        (keys > 0).then(|| format!("db{number}:keys={keys},expires={expiring},avg_ttl={mean_ttl_ms}\r\n"))
    };
    session.databases().iter().filter_map(line).collect()
}

fn daemon_stats(shared: &Shared) -> Stats {
    shared.pool.stats_without(shared.index).plus(&Stats {
        blocked: shared.blocking.count(),
        lookups: shared.executor.counts.lookups,
        auth_failures: shared.logins.failures(),
        tracking_clients: shared.tracking.clients() as u64,
        tracked_keys: shared.tracking.holds() as u64,
        ..shared.stats.own
    })
}

/// The counters of the Stats section, since the daemon started.
fn counters(shared: &Shared) -> Vec<(&'static str, Audience, u64)> {
    use Audience::{Everyone, ReadersOfAll};
    let stats = daemon_stats(shared);
    let errors = errors(shared).values().sum();
    let node = *shared.pool.node.read();
    vec![
        ("total_connections_received", Everyone, stats.accepted),
        ("total_commands_processed", Everyone, stats.commands),
        ("total_net_input_bytes", ReadersOfAll, stats.input_bytes),
        ("total_net_output_bytes", ReadersOfAll, stats.output_bytes),
        ("rejected_connections", Everyone, stats.rejected),
        ("expired_keys", ReadersOfAll, node.expired_keys),
        ("evicted_keys", Everyone, node.evicted_keys),
        ("evicted_clients", ReadersOfAll, stats.evicted),
        ("keyspace_hits", ReadersOfAll, stats.lookups.hits),
        ("keyspace_misses", ReadersOfAll, stats.lookups.misses),
        ("total_error_replies", ReadersOfAll, errors),
        ("acl_access_denied_auth", ReadersOfAll, stats.auth_failures),
    ]
}

/// A command's figures in all gateways, since the daemon started.
fn figures(shared: &Shared, command: &Command) -> [u64; 4] {
    [Figure::Calls, Figure::Nanoseconds, Figure::Rejected, Figure::Failed].map(|figure| {
        shared.pool.commands.iter().map(|stats| stats.get(command, figure)).fold(0, u64::wrapping_add)
    })
}

fn errors(shared: &Shared) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for (code, count) in shared.pool.commands.iter().flat_map(|stats| stats.errors.read().clone()) {
        *sums.entry(code).or_default() += count;
    }
    sums
}

/// Makes `INFO` count from now on. The daemon's metrics keep counting from its start.
pub(super) fn reset_info(shared: &Shared) {
    shared.pool.commands.iter().for_each(|stats| stats.errors.write().clear());
    let counters = counters(shared).into_iter().map(|(name, _, count)| (name, count)).collect();
    let mut baseline = shared.pool.baseline.write();
    baseline.counters = counters;
    baseline.commands = COMMANDS.iter().map(|it| figures(shared, it)).collect();
    baseline.histograms = COMMANDS.iter().map(|it| buckets(&shared.pool, it)).collect();
}

/// On the cluster port of a replica, the address of its primary and their replication offset.
pub(crate) fn upstream(session: &Session, shared: &Shared) -> Option<(SocketAddr, u64)> {
    let topology = shared.topology().filter(|_| session.port == Port::Cluster)?;
    Some((topology.upstream()?.addr, topology.offset()))
}

/// The reply to `ROLE`.
pub(crate) fn role(session: &Session, shared: &Shared) -> Reply {
    Reply::Array(match upstream(session, shared) {
        None => vec![Reply::bulk("master"), Reply::Integer(0), Reply::Array(Vec::new())],
        Some((primary, offset)) => vec![
            Reply::bulk("slave"),
            Reply::bulk(primary.ip().to_string()),
            Reply::count(primary.port()),
            Reply::bulk("connected"),
            Reply::count(offset),
        ],
    })
}

fn is_in(session: &Session, audience: Audience) -> bool {
    match audience {
        Audience::Everyone => true,
        Audience::ReadersOfAll => session.reads_all(),
        Audience::ReadersOfDatabases => {
            session.user().is_ok_and(|user| user.rights.read && user.has_all_names())
        }
    }
}

/// Whether the keys should be counted before `INFO` is answered with these sections.
pub(crate) fn needs_census(session: &Session, wanted: &[Bytes]) -> bool {
    is_in(session, Audience::ReadersOfDatabases) && is_wanted("Keyspace", wanted)
}

/// Whether `INFO` with these arguments reports the numbers of functions and libraries.
pub(crate) fn counts_functions(wanted: &[Bytes]) -> bool {
    is_wanted("Memory", wanted)
}

pub(crate) fn info(session: &Session, shared: &Shared, wanted: &[Bytes]) -> Reply {
    let sections =
        SECTIONS.iter().filter(|(name, audience, _)| is_in(session, *audience) && is_wanted(name, wanted));
    let texts: Vec<String> =
        sections.map(|(name, _, text)| format!("# {name}\r\n{}", text(session, shared))).collect();
    // An empty reply would claim that the section has nothing to report. Redis gives it for a name that it does not know.
    if texts.is_empty()
        && UNMEASURED_SECTIONS.iter().any(|name| wanted.iter().any(|it| it.eq_ignore_ascii_case(name)))
    {
        return Limit::Subcommand.error(
            "ERR stormy-haystack does not measure this section of INFO; see LATENCY HISTOGRAM, or the daemon's metrics",
        );
    }
    Reply::Text(texts.join("\r\n"))
}
