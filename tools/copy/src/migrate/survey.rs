//! What `INFO` tells about Redis's primaries, including the changes that the [feed](super::feed) does not report.

use std::collections::{BTreeMap, BTreeSet};

use redis::{InfoDict, cmd};

use super::databases::{self, Size};
use super::server::{Server, expired_fields};
use super::url::Address;
use crate::failure::Failure;

/// The stream commands that change nothing, or whose changes the feed reports. Any other command that begins with `x`
/// counts as an unreported change of a stream, so that those of future releases do too.
const TRACKED_STREAM_COMMANDS: [&str; 9] =
    ["xadd", "xdel", "xinfo", "xlen", "xpending", "xrange", "xread", "xrevrange", "xtrim"];

/// The commands by which a node of a Redis Cluster hands over keys or slots.
const RESHARDING_COMMANDS: [&str; 4] =
    ["migrate", "cluster|setslot", "cluster|migrateslots", "cluster|syncslots"];

/// A replica reports to its primary once a second.
const LAG_SECONDS_MAX: u64 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Calls {
    all: u64,
    failed: u64,
}

/// One server at one instant.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    pub(super) run_id: Option<String>,
    pub(super) is_replica: bool,
    /// For a replica, the history that it follows. Another one replaces all its keys.
    replication_id: Option<String>,
    is_cluster: bool,
    pub(super) sizes: BTreeMap<u32, Size>,
    /// The number of connections, without those of replicas.
    pub(super) clients: Option<u64>,
    /// The number of channels and patterns with a subscriber.
    pub(super) topics: u64,
    pub(super) libraries: u64,
    /// The `maxmemory-policy`, if the server ever evicts.
    pub(super) eviction: Option<String>,
    /// The replicas that keep up with this server.
    pub(super) replicas: Vec<Address>,
    expired: u64,
    pub(super) expired_fields: u64,
    pub(super) evicted: u64,
    /// By command, or by `command|subcommand` since Redis 7.
    calls: BTreeMap<String, Calls>,
}

impl Sample {
    pub(super) fn ask(server: &mut Server) -> Result<Self, Failure> {
        Ok(Self::parse(&server.query::<String>(cmd("INFO").arg("all"))?))
    }

    fn parse(text: &str) -> Self {
        let info = InfoDict::new(text);
        let calls = text.lines().filter_map(|line| {
            let (name, fields) = line.strip_prefix("cmdstat_")?.split_once(':')?;
            let field = |name| databases::field(fields, name);
            Some((
                name.to_owned(),
                Calls { all: field("calls=")?, failed: field("failed_calls=").unwrap_or(0) },
            ))
        });
        let replicas = text.lines().filter_map(|line| {
            let fields = line.strip_prefix("slave")?.split_once(':')?.1;
            let host = fields.split(',').find_map(|field| field.strip_prefix("ip="))?;
            let port = databases::field(fields, "port=")?.try_into().ok()?;
            (databases::field(fields, "lag=")? <= LAG_SECONDS_MAX)
                .then(|| Address::Tcp(host.to_owned(), port))
        });
        let number = |name| info.get::<u64>(name).unwrap_or(0);
        let is_replica = info.get::<String>("role").is_some_and(|role| role != "master");
        Self {
            clients: info.get("connected_clients"),
            topics: number("pubsub_channels") + number("pubsub_patterns"),
            libraries: number("number_of_libraries"),
            eviction: info
                .get::<String>("maxmemory_policy")
                .filter(|it| it != "noeviction" && number("maxmemory") > 0),
            replicas: replicas.collect(),
            run_id: info.get("run_id"),
            is_replica,
            replication_id: info.get("master_replid").filter(|_| is_replica),
            is_cluster: number("cluster_enabled") == 1,
            sizes: databases::sizes(text),
            expired: number("expired_keys"),
            expired_fields: expired_fields(&info).unwrap_or(0),
            evicted: number("evicted_keys"),
            calls: calls.collect(),
        }
    }

    /// Whether the server counts its commands. Without that, nothing would reveal a SWAPDB.
    pub(super) fn has_counters(&self) -> bool {
        !self.calls.is_empty()
    }

    pub(super) fn keys(&self) -> u64 {
        self.sizes.values().map(|size| size.keys).sum()
    }

    /// Whether this is the process of the `earlier` sample in the same role, so that its keys have not been replaced.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        self.run_id == earlier.run_id
            && self.is_replica == earlier.is_replica
            && self.replication_id == earlier.replication_id
    }

    /// Why any key may have changed or moved without a write since the `earlier` sample, if so.
    pub(super) fn break_since(&self, earlier: &Self) -> Option<&'static str> {
        let calls = |sample: &Self, name: &str| sample.calls.get(name).map_or(0, |calls| calls.all);
        let has_run = |name: &&str| calls(self, name) != calls(earlier, name);
        if !self.continues(earlier) {
            Some("has restarted or failed over")
        } else if earlier.calls.keys().any(|name| calls(self, name) < calls(earlier, name)) {
            Some("has reset its statistics")
        } else if self.is_cluster && RESHARDING_COMMANDS.iter().any(has_run) {
            // This also reveals a slot that has left and come back.
            Some("has moved slots")
        } else {
            has_run(&"swapdb").then_some("has swapped two databases")
        }
    }
}

/// All primaries, in the order of [`Remote::endpoints`](super::remote::Remote::endpoints).
#[derive(Clone, Debug, Default)]
pub(super) struct Survey(pub(super) Vec<Sample>);

impl Survey {
    pub(super) fn size(&self, node: usize, database: u32) -> Size {
        self.0[node].sizes.get(&database).copied().unwrap_or_default()
    }

    /// The commands that have run since a server started or reset its statistics, named as in [`Sample::calls`].
    pub(super) fn commands(&self) -> BTreeSet<&str> {
        let used = self.0.iter().flat_map(|sample| &sample.calls).filter(|(_, calls)| calls.all > 0);
        used.map(|(name, _)| name.as_str()).collect()
    }

    /// The most databases with keys on one server.
    pub(super) fn databases(&self) -> usize {
        self.0.iter().map(|sample| sample.sizes.len()).max().unwrap_or(0)
    }

    /// The most keys that the feed can have named although no client has changed their contents, and no field has expired.
    pub(super) fn harmless_changes(&self) -> u64 {
        let expired: u64 = self.0.iter().map(|sample| sample.expired).sum();
        expired + self.evicted() + self.pfcounts()
    }

    fn expired_fields(&self) -> u64 {
        self.0.iter().map(|sample| sample.expired_fields).sum()
    }

    /// The number of fields that have expired since an `earlier` survey.
    pub(super) fn fields_expired_since(&self, earlier: &Self) -> u64 {
        self.expired_fields().saturating_sub(earlier.expired_fields())
    }

    pub(super) fn pfcounts(&self) -> u64 {
        self.calls(|name| name == "pfcount").map(|calls| calls.all).sum()
    }

    pub(super) fn evicted(&self) -> u64 {
        self.0.iter().map(|sample| sample.evicted).sum()
    }

    /// The number of commands that may have changed a stream without a message.
    pub(super) fn stream_changes(&self) -> u64 {
        let is_untracked = |name: &str| {
            let command = name.split('|').next().unwrap_or(name);
            command.starts_with('x') && !TRACKED_STREAM_COMMANDS.contains(&command)
        };
        self.calls(is_untracked).map(|calls| calls.all).sum()
    }

    /// The number of commands that may have created a stream without a message, by `MKSTREAM`. Many workers try to
    /// create their group at each start, and fail.
    pub(super) fn stream_creations(&self) -> u64 {
        let calls = self.calls(|name| ["xgroup", "xgroup|create"].contains(&name));
        calls.map(|calls| calls.all.saturating_sub(calls.failed)).sum()
    }

    fn calls(&self, includes: impl Fn(&str) -> bool) -> impl Iterator<Item = Calls> {
        let all = self.0.iter().flat_map(|sample| &sample.calls);
        all.filter(move |(name, _)| includes(name)).map(|(_, calls)| *calls)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(lines: &str) -> Sample {
        Sample::parse(&lines.replace(' ', "\r\n"))
    }

    #[test]
    fn every_change_that_names_no_key_is_a_break() {
        let earlier = sample("run_id:a role:master cmdstat_subscribe:calls=1,usec=2");
        for (later, is_break) in [
            ("run_id:a role:master cmdstat_subscribe:calls=2 cmdstat_set:calls=9", false),
            ("run_id:b role:master cmdstat_subscribe:calls=1", true),
            ("run_id:a role:slave cmdstat_subscribe:calls=1", true),
            ("run_id:a role:master cmdstat_set:calls=9", true),
            ("run_id:a role:master cmdstat_subscribe:calls=1 cmdstat_swapdb:calls=1", true),
            ("run_id:a role:master cmdstat_subscribe:calls=1 cmdstat_migrate:calls=1", false),
            (
                "run_id:a role:master cmdstat_subscribe:calls=1 cmdstat_migrate:calls=1 cluster_enabled:1",
                true,
            ),
        ] {
            assert_eq!(sample(later).break_since(&earlier).is_some(), is_break, "{later}");
        }
    }

    #[test]
    fn unknown_stream_commands_count_as_changes_and_failed_creations_do_not() {
        let survey = Survey(vec![
            sample("cmdstat_xadd:calls=100 cmdstat_xinfo|stream:calls=100 cmdstat_xfuture:calls=1"),
            sample(
                "cmdstat_xgroup|create:calls=6,usec=9,rejected_calls=7,failed_calls=4 cmdstat_xack:calls=10",
            ),
        ]);
        assert_eq!((survey.stream_changes(), survey.stream_creations()), (17, 2));
    }
}
