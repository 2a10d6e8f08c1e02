//! What the daemon is told: one TOML file, the same on every host but for `listen`, `advertise` and `name`, with
//! flags of the same names over it.
//!
//! Everything that is wrong is told at once, each with its place (file and line, or flag) and its cure.

mod dns;
pub(crate) mod file;
mod local_address;
pub(crate) mod memory;
mod names;
pub(crate) mod resolve;
pub(crate) mod resp;
#[cfg(test)]
mod tests;
mod tls;
pub(crate) mod values;

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use haystack_input::units;
use serde::Deserialize;
use structopt::StructOpt;

use crate::error::Failure;
use crate::logging::{Format, Levels};
pub(crate) use names::{Looked, Names};
pub(crate) use values::Size;

/// The TCP port of metrics where their address names none.
pub(crate) const METRICS_PORT: u16 = 9742;

/// The words that lift the rule that a daemon without a key serves this host only.
pub(crate) const INSECURE_WORDS: &str = "yes-i-know";

/// The settings as written: keys of the file and flags of the same names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, StructOpt)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Settings {
    /// Node name, unique in the cluster [default: the hostname]
    #[structopt(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Cluster name; nodes and clients that use another name are ignored [default: haystack]
    #[structopt(long, value_name = "NAME")]
    pub(crate) cluster: Option<String>,
    /// UDP address to listen on; `[::]:7400` is every address of the host [default: 127.0.0.1:7400]
    #[structopt(long, value_name = "IP[:PORT]")]
    pub(crate) listen: Option<String>,
    /// Address at which peers reach this node [default: `listen`, or this host's entry in `founders`]
    #[structopt(long, value_name = "HOST[:PORT]")]
    pub(crate) advertise: Option<String>,
    /// Initial members that bootstrap the cluster; the list must be identical on all of them
    #[structopt(long, value_name = "HOST[:PORT],...", use_delimiter = true, require_delimiter = true)]
    pub(crate) founders: Vec<String>,
    /// Members of an existing cluster to join; names are resolved again if none responds
    #[structopt(long, value_name = "HOST[:PORT],...", use_delimiter = true, require_delimiter = true)]
    pub(crate) seeds: Vec<String>,
    /// Failure domain, such as a rack or site; replicas of a partition are spread across zones
    #[structopt(long, value_name = "NAME")]
    pub(crate) zone: Option<String>,
    /// Physical host, if the address does not identify it; replicas are spread across hosts
    #[structopt(long, value_name = "NAME")]
    pub(crate) host: Option<String>,
    /// Replicas per partition at bootstrap, 1 to 9 [default: 3]
    #[structopt(long, value_name = "COUNT")]
    pub(crate) replicas: Option<u32>,
    /// How long a node may be unreachable before its replicas are replaced, 1s to 1d [default: 10s, or 5min
    /// for a durable node]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = units::seconds))]
    #[serde(deserialize_with = "values::de_seconds")]
    pub(crate) repair_after: Option<Duration>,
    /// Move all replicas to other nodes before stopping: true or false [default: false]
    #[structopt(long, value_name = "BOOL", parse(try_from_str = units::boolean))]
    #[serde(deserialize_with = "values::de_boolean")]
    pub(crate) leave_on_stop: Option<bool>,
    /// Time limit for --leave-on-stop, 1s to 1h [default: 10min]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = units::seconds))]
    #[serde(deserialize_with = "values::de_seconds")]
    pub(crate) leave_within: Option<Duration>,
    /// Number of partitions at bootstrap [default: 64]
    #[structopt(long, value_name = "COUNT")]
    pub(crate) partitions: Option<u32>,
    /// Cluster key file, created by `haystackctl key new`
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) key_file: Option<PathBuf>,
    /// Sync writes to `state_dir` before acknowledging them, so that they survive a restart of all nodes: true or false
    /// [default: false]. To convert a running cluster, restart one node at a time
    #[structopt(long, value_name = "BOOL", parse(try_from_str = units::boolean))]
    #[serde(deserialize_with = "values::de_boolean")]
    pub(crate) durable: Option<bool>,
    /// Directory for the node's identity file and, if it is durable, its data [default: /var/lib/haystack]
    #[structopt(long, value_name = "DIR", parse(from_os_str))]
    pub(crate) state_dir: Option<PathBuf>,
    /// Memory for the keys, values and sessions of all partitions on this node; beyond it, writes that add data are
    /// refused [default: about half of the RAM or cgroup limit, at most 4GiB]
    #[structopt(long, value_name = "SIZE")]
    pub(crate) memory_limit: Option<Size>,
    /// Maximum value size [default: 1MiB]
    #[structopt(long, value_name = "SIZE")]
    pub(crate) value_limit: Option<Size>,
    /// Congestion control between nodes: `cubic` (loss-based, like TCP) or `model` (tolerates random loss) [default:
    /// cubic]
    #[structopt(long, value_name = "NAME")]
    pub(crate) congestion: Option<String>,
    /// Lease that lets a leader serve reads locally, 200ms to 1s; 0 disables it. A bare number is milliseconds
    /// [default: 0]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = values::millis))]
    #[serde(deserialize_with = "values::de_millis")]
    pub(crate) read_lease: Option<u32>,
    /// How long to poll for packets before sleeping, up to 1ms; lowers latency but may use a full core. A bare number
    /// is microseconds [default: 0]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = values::micros))]
    #[serde(deserialize_with = "values::de_micros")]
    pub(crate) busy_poll: Option<u32>,
    /// HTTP address for the status page, /metrics (Prometheus), /healthz and /readyz [default: none]
    #[structopt(long, value_name = "IP[:PORT]")]
    pub(crate) metrics: Option<String>,
    /// TCP address for Redis clients. Beyond loopback it needs --resp-users and TLS [default: none]
    #[structopt(long, value_name = "IP[:PORT]")]
    pub(crate) resp: Option<String>,
    /// TCP address for Redis Cluster clients, which send each command to the daemon that leads its key [default: none]
    #[structopt(long, value_name = "IP[:PORT]")]
    pub(crate) resp_cluster: Option<String>,
    /// Users file, created by `haystackd user add`; Redis clients must then authenticate
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) resp_users: Option<PathBuf>,
    /// PEM certificate chain; Redis clients must then use TLS
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) resp_tls_cert: Option<PathBuf>,
    /// PEM private key of that certificate
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) resp_tls_key: Option<PathBuf>,
    /// Time within which a Redis command is answered, 100ms to 5s; keep it below the clients' own timeout. A bare number is
    /// milliseconds [default: 1500ms]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = values::millis))]
    #[serde(deserialize_with = "values::de_millis")]
    pub(crate) resp_timeout: Option<u32>,
    /// Set to `yes-i-know` to serve Redis clients beyond loopback without TLS. Tokens and data then cross the network in clear
    /// text
    #[structopt(long, value_name = "WORDS")]
    pub(crate) insecure_resp_without_tls: Option<String>,
    /// Set to `yes-i-know` to listen on a non-loopback address without a key. Anyone who can reach the port can then
    /// read, change and delete all data
    #[structopt(long, value_name = "WORDS")]
    pub(crate) insecure_listen_without_key: Option<String>,
    /// Log level: error, warning, info, debug or trace (debug builds only), with optional overrides per component, as
    /// in `info,links=debug` [default: info]
    #[structopt(long, value_name = "LEVELS")]
    pub(crate) log_level: Option<String>,
    /// Log format on standard error: `terminal` or `json` [default: terminal]
    #[structopt(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<String>,
}

impl Settings {
    /// These settings, and `under` for what they leave open.
    fn over(self, under: Self) -> Self {
        Self {
            name: self.name.or(under.name),
            cluster: self.cluster.or(under.cluster),
            listen: self.listen.or(under.listen),
            advertise: self.advertise.or(under.advertise),
            founders: if self.founders.is_empty() { under.founders } else { self.founders },
            seeds: if self.seeds.is_empty() { under.seeds } else { self.seeds },
            zone: self.zone.or(under.zone),
            host: self.host.or(under.host),
            replicas: self.replicas.or(under.replicas),
            repair_after: self.repair_after.or(under.repair_after),
            leave_on_stop: self.leave_on_stop.or(under.leave_on_stop),
            leave_within: self.leave_within.or(under.leave_within),
            partitions: self.partitions.or(under.partitions),
            key_file: self.key_file.or(under.key_file),
            durable: self.durable.or(under.durable),
            state_dir: self.state_dir.or(under.state_dir),
            memory_limit: self.memory_limit.or(under.memory_limit),
            value_limit: self.value_limit.or(under.value_limit),
            congestion: self.congestion.or(under.congestion),
            read_lease: self.read_lease.or(under.read_lease),
            busy_poll: self.busy_poll.or(under.busy_poll),
            metrics: self.metrics.or(under.metrics),
            resp: self.resp.or(under.resp),
            resp_cluster: self.resp_cluster.or(under.resp_cluster),
            resp_users: self.resp_users.or(under.resp_users),
            resp_tls_cert: self.resp_tls_cert.or(under.resp_tls_cert),
            resp_tls_key: self.resp_tls_key.or(under.resp_tls_key),
            resp_timeout: self.resp_timeout.or(under.resp_timeout),
            insecure_resp_without_tls: self.insecure_resp_without_tls.or(under.insecure_resp_without_tls),
            insecure_listen_without_key: self
                .insecure_listen_without_key
                .or(under.insecure_listen_without_key),
            log_level: self.log_level.or(under.log_level),
            log_format: self.log_format.or(under.log_format),
        }
    }

    /// The keys that have a value, as the file spells them.
    fn given(&self) -> impl Iterator<Item = &'static str> {
        let given = [
            ("name", self.name.is_some()),
            ("cluster", self.cluster.is_some()),
            ("listen", self.listen.is_some()),
            ("advertise", self.advertise.is_some()),
            ("founders", !self.founders.is_empty()),
            ("seeds", !self.seeds.is_empty()),
            ("zone", self.zone.is_some()),
            ("host", self.host.is_some()),
            ("replicas", self.replicas.is_some()),
            ("repair_after", self.repair_after.is_some()),
            ("leave_on_stop", self.leave_on_stop.is_some()),
            ("leave_within", self.leave_within.is_some()),
            ("partitions", self.partitions.is_some()),
            ("key_file", self.key_file.is_some()),
            ("durable", self.durable.is_some()),
            ("state_dir", self.state_dir.is_some()),
            ("memory_limit", self.memory_limit.is_some()),
            ("value_limit", self.value_limit.is_some()),
            ("congestion", self.congestion.is_some()),
            ("read_lease", self.read_lease.is_some()),
            ("busy_poll", self.busy_poll.is_some()),
            ("metrics", self.metrics.is_some()),
            ("resp", self.resp.is_some()),
            ("resp_cluster", self.resp_cluster.is_some()),
            ("resp_users", self.resp_users.is_some()),
            ("resp_tls_cert", self.resp_tls_cert.is_some()),
            ("resp_tls_key", self.resp_tls_key.is_some()),
            ("resp_timeout", self.resp_timeout.is_some()),
            ("insecure_resp_without_tls", self.insecure_resp_without_tls.is_some()),
            ("insecure_listen_without_key", self.insecure_listen_without_key.is_some()),
            ("log_level", self.log_level.is_some()),
            ("log_format", self.log_format.is_some()),
        ];
        given.into_iter().filter(|(_, given)| *given).map(|(key, _)| key)
    }
}

/// Every key of the file.
const KEYS: [&str; 32] = [
    "name",
    "cluster",
    "listen",
    "advertise",
    "founders",
    "seeds",
    "zone",
    "host",
    "replicas",
    "repair_after",
    "leave_on_stop",
    "leave_within",
    "partitions",
    "key_file",
    "durable",
    "state_dir",
    "memory_limit",
    "value_limit",
    "congestion",
    "read_lease",
    "busy_poll",
    "metrics",
    "resp",
    "resp_cluster",
    "resp_users",
    "resp_tls_cert",
    "resp_tls_key",
    "resp_timeout",
    "insecure_resp_without_tls",
    "insecure_listen_without_key",
    "log_level",
    "log_format",
];

/// The settings understood, checked and completed: what the daemon runs with.
#[derive(Debug)]
pub(crate) struct Resolved {
    /// The node's configuration.
    pub(crate) node: haystack_core::config::Config,
    /// The name that `node.network` stands for.
    pub(crate) cluster: String,
    /// What is looked up again when nobody answers.
    pub(crate) names: Names,
    /// Where to bind.
    pub(crate) listen: SocketAddr,
    /// Where the key came from.
    pub(crate) key_file: Option<PathBuf>,
    /// How long a stop may take to empty this daemon first, if it is to.
    pub(crate) leave_within: Option<Duration>,
    /// How long to look for more before sleeping, at most.
    pub(crate) busy_poll: Duration,
    /// Where to serve metrics, if anywhere.
    pub(crate) metrics: Option<SocketAddr>,
    /// The Redis port, if there is one.
    pub(crate) resp: Option<resp::Resp>,
    /// Whether the node stores its data in `state_dir`.
    pub(crate) durable: bool,
    /// Where the life file is.
    pub(crate) state_dir: PathBuf,
    /// What to log.
    pub(crate) levels: Levels,
    /// How to log.
    pub(crate) format: Format,
}

/// Said of founders whose names have no address now, where that is no mistake.
pub(crate) const NOT_ALL_PRESENT: &str =
    "some names do not resolve; this node will rejoin its cluster through the other members";

/// What a running daemon takes up when its configuration is read again.
const RELOADED: [&str; 2] = ["seeds", "log_level"];

impl Resolved {
    /// The keys that differ from the configuration `shown` by its daemon, and count only from its next start on.
    pub(crate) fn settled_at_start(&self, shown: &str) -> Vec<String> {
        // Both were written by `Display`.
        let read = |text: &str| text.parse::<toml::Table>().unwrap_or_default();
        let (old, new) = (read(shown), read(&self.to_string()));
        let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        let is_reloaded = |key: &str| match key {
            "resp_users" => new.contains_key(key) && old.contains_key("resp_timeout"),
            "resp_tls_cert" | "resp_tls_key" => new.contains_key(key) && old.contains_key(key),
            _ => RELOADED.contains(&key),
        };
        let differ = |key: &&String| !is_reloaded(key) && old.get(*key) != new.get(*key);
        keys.into_iter().filter(differ).cloned().collect()
    }
}

impl fmt::Display for Resolved {
    /// As a file that says the same.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        writeln!(f, "name = {}", quoted(&node.name))?;
        writeln!(f, "cluster = {}", quoted(&self.cluster))?;
        writeln!(f, "listen = \"{}\"", self.listen)?;
        writeln!(f, "advertise = \"{}\"", node.advertise)?;
        let names: Vec<String> = node.founder_names.iter().map(|name| quoted(name)).collect();
        let addrs: Vec<String> = node.founders.iter().map(SocketAddr::to_string).collect();
        if !names.is_empty() {
            let addrs = if addrs.is_empty() { NOT_ALL_PRESENT.to_owned() } else { addrs.join(", ") };
            writeln!(f, "founders = [{}] # {addrs}", names.join(", "))?;
            writeln!(f, "partitions = {}", node.partitions)?;
            let founders = node.founder_names.len();
            if node.replicas as usize > founders {
                let count = if founders == 1 {
                    "limited to 1 by the number of founders".to_owned()
                } else {
                    format!("limited to {founders} by the number of founders")
                };
                writeln!(
                    f,
                    "replicas = {} # {count}: a node holds at most one replica of a partition",
                    node.replicas
                )?;
            } else {
                writeln!(f, "replicas = {}", node.replicas)?;
            }
        }
        let seeds: Vec<String> = node.seed_names.iter().map(|name| quoted(name)).collect();
        if !seeds.is_empty() {
            let addrs: Vec<String> = node.seeds.iter().map(SocketAddr::to_string).collect();
            writeln!(f, "seeds = [{}] # {}", seeds.join(", "), addrs.join(", "))?;
        }
        for (key, value) in [("zone", &node.zone), ("host", &node.host)] {
            if !value.is_empty() {
                writeln!(f, "{key} = {}", quoted(value))?;
            }
        }
        let repair_after = if self.durable { node.repair_after_durable } else { node.repair_after };
        writeln!(f, "repair_after = {}", repair_after.as_secs_f64())?;
        writeln!(f, "leave_on_stop = {}", self.leave_within.is_some())?;
        if let Some(within) = self.leave_within {
            writeln!(f, "leave_within = {}", within.as_secs_f64())?;
        }
        if let Some(file) = &self.key_file {
            writeln!(f, "key_file = {}", quoted(&file.display().to_string()))?;
        }
        writeln!(f, "durable = {}", self.durable)?;
        writeln!(f, "state_dir = {}", quoted(&self.state_dir.display().to_string()))?;
        writeln!(f, "memory_limit = \"{}\"", Size(node.memory_limit))?;
        writeln!(f, "value_limit = \"{}\"", Size(node.value_limit as u64))?;
        writeln!(f, "congestion = \"{}\"", node.links.congestion)?;
        writeln!(f, "read_lease = {}", node.read_lease.as_millis())?;
        writeln!(f, "busy_poll = {}", self.busy_poll.as_micros())?;
        if let Some(addr) = self.metrics {
            writeln!(f, "metrics = \"{addr}\"")?;
        }
        self.resp.iter().try_for_each(|resp| resp.fmt(f))?;
        if !self.listen.ip().is_loopback() && node.keys.is_empty() {
            writeln!(f, "insecure_listen_without_key = \"{INSECURE_WORDS}\"")?;
        }
        writeln!(f, "log_level = \"{}\"", self.levels)?;
        write!(f, "log_format = \"{}\"", self.format)
    }
}

/// A TOML basic string.
fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '\\' | '"' => format!("\\{c}"),
        c if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        c => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Reads `file`, if there is one, puts `flags` over it, and checks the whole.
///
/// # Errors
/// [`Failure::Config`] with everything that is wrong, or [`Failure::Unresolved`] if all that is wrong is that a name
/// has no address now.
pub(crate) fn load(file: Option<&Path>, flags: Settings) -> Result<Resolved, Failure> {
    let (written, places) = match file {
        Some(path) => file::read(path).map_err(Failure::Config)?,
        None => (Settings::default(), file::Places::default()),
    };
    let places = places.overlaid(&flags);
    resolve::resolve(flags.over(written), places)
}
