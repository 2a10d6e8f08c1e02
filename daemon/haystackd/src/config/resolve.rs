//! Validates the settings against each other and against this host, and fills in defaults.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use haystack_core::config::Config;
use haystack_core::storage::Once;
use haystack_input::units::format_millis;
use haystack_wire::ids::{DEFAULT_CLUSTER_NAME, NetworkId};
use haystack_wire::keys::KeyRing;
use haystack_wire::message::caches::{CacheRules, WrittenRule};
use haystack_wire::message::directory::{
    AUTO_PARTITIONS, FOUNDERS_LIMIT, GROUPS_LIMIT, NAME_LIMIT, REPLICAS_LIMIT,
};
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN};
use haystack_wire::message::large::LARGE_VALUE_LIMIT;

use super::dns::{self, Answers};
use super::host::Host;
use super::places::Places;
use super::secret::read_keys;
use super::values::{Threads, auto_threads};
use super::{INSECURE_WORDS, METRICS_PORT, Partitions, Resolved, Settings, Size, mandate};
use crate::error::{Failure, Problem, Problems};
use crate::gate;

/// The default `leave_within` in seconds, enough for 60 GiB at 100 MiB/s.
const LEAVE_WITHIN: u32 = 600;
/// Longest `leave_within`, in seconds: an hour, about what systemd can be asked to wait for.
const LEAVE_WITHIN_MAX: u64 = 60 * 60;
/// Longest `repair_after`, in seconds: a day.
const REPAIR_AFTER_MAX: u64 = 24 * 60 * 60;
/// Longest `busy_poll`, in microseconds. For longer waits, the wake-up latency that polling saves is negligible.
const BUSY_POLL_MAX: u64 = 1_000;
const INHERITED_MEMORY_MODE: &str = "`durable` is not set, and the state directory is that of a node in memory mode, so data \
     is kept in memory only. Set `durable = true` and restart one node at a time, or set `durable = false`";

/// Checks and completes the settings. `password` is that of the Redis user `default`, from the environment.
pub(crate) fn resolve_on(
    host: &Host,
    settings: Settings,
    password: Option<&[u8]>,
    mut places: Places,
) -> Result<Resolved, Failure> {
    let problems = core::mem::take(&mut places.problems);
    let texts = [&settings.founders, &settings.seeds].map(|list| list.iter().take(FOUNDERS_LIMIT));
    let answers =
        Answers::fetch(host.lookup, texts.into_iter().flatten().chain(&settings.advertise), dns::TIMEOUT);
    let mut check = Check { host, answers, places: &places, problems, transient: 0, absent: Vec::new() };
    let mut resp = check.resp(&settings, password);
    let listen = check.listen(settings.listen.as_deref());
    let state_dir =
        settings.state_dir.as_ref().map_or("/var/lib/haystack".into(), |dir| check.path("state_dir", dir));
    let mut node = Config::new("", listen, Vec::new());
    let names = check.addresses(&settings, listen, (host.members)(&state_dir).as_deref(), &mut node);
    let key_file = settings.key_file.as_ref().map(|file| check.path("key_file", file));
    let keys = key_file.as_deref().and_then(|path| check.accept("key_file", read_keys(path)));
    check.exposure(listen, keys.as_ref(), settings.insecure_listen_without_key.as_deref());
    let is_open = key_file.is_none() && settings.insecure_listen_without_key.is_some();
    if key_file.is_none() && !is_open && resp.as_ref().is_some_and(|resp| resp.users.is_some()) {
        check.gate();
        node.tags.push((gate::LOGIN_TAG.to_owned(), String::new()));
    }
    let instance = settings.instance.as_deref().and_then(|text| check.instance(text));
    let daemons = instance.map_or(1, |(_, count)| count);
    let ceilings = check.memory(&settings, daemons, &mut node);
    if let (Some(resp), None | Some(Threads::Auto)) = (&mut resp, settings.resp_threads) {
        resp.threads = auto_threads((host.cores)() / daemons, node.memory.ceiling());
    }
    let host_label = settings.host.or_else(|| instance.map(|_| (host.name)())).unwrap_or_default();
    let name = settings
        .name
        .unwrap_or_else(|| instance.map_or_else(host.name, |(number, _)| format!("{host_label}-{number}")));
    check.name("name", &name);
    let cluster = settings.cluster.unwrap_or_else(|| DEFAULT_CLUSTER_NAME.to_owned());
    check.name("cluster", &cluster);
    node.name = name;
    node.network = NetworkId::of_cluster(&cluster);
    node.zone = settings.zone.unwrap_or_default();
    node.host = host_label;
    for (key, value) in [("zone", &node.zone), ("host", &node.host)] {
        if !value.is_empty() {
            check.name(key, value);
        }
    }
    let mandate = settings.bootstrap.and_then(|text| check.accept("bootstrap", mandate::parse(&text)));
    node.mandate = mandate.unwrap_or_default();
    if let Some(replicas) = settings.replicas {
        check.range("replicas", u64::from(replicas), 1, REPLICAS_LIMIT as u64, |n| n.to_string());
        node.replicas = replicas;
    }
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    if let Some(time) = settings.repair_after {
        check.range("repair_after", millis(time), 1000, REPAIR_AFTER_MAX * 1000, format_millis);
        node.repair_after = time;
        node.repair_after_durable = time;
    }
    let within = settings.leave_within.unwrap_or(Duration::from_secs(LEAVE_WITHIN.into()));
    check.range("leave_within", millis(within), 1000, LEAVE_WITHIN_MAX * 1000, format_millis);
    let leave_within = settings.leave_on_stop.unwrap_or_default().then_some(within);
    node.keys = keys.unwrap_or_else(KeyRing::empty);
    node.partitions = AUTO_PARTITIONS;
    if let Some(Partitions::Count(partitions)) = settings.partitions {
        check.range("partitions", u64::from(partitions), 1, GROUPS_LIMIT as u64, |n| n.to_string());
        node.partitions = partitions;
    }
    if let Some(Size(limit)) = settings.value_limit {
        check.range("value_limit", limit, 1, LARGE_VALUE_LIMIT as u64, |n| Size(n).to_string());
        node.value_limit = usize::try_from(limit).unwrap_or(usize::MAX);
    }
    let mut warnings = places.warnings.clone();
    // Converting a node discards its replicas, and must be done one node at a time. So only the operator starts that.
    let inherits_memory_mode = settings.durable.is_none() && (host.is_in_memory_mode)(&state_dir);
    if inherits_memory_mode {
        warnings.push(INHERITED_MEMORY_MODE.to_owned());
    }
    match Result::from_iter(settings.caches.into_iter().map(WrittenRule::checked)).map(CacheRules::new) {
        Ok(Ok(rules)) => node.caches = rules,
        Ok(Err(problem)) => check.wrong("caches", problem),
        // A config that an earlier release accepted may have such a rule. The other rules are dropped as well, because
        // this one may have been meant to narrow them.
        Err(problem) => warnings.push(format!(
            "`caches` is ignored: {problem}. `haystackctl cache list` shows the rules in force"
        )),
    }
    node.links.congestion = check.parsed("congestion", settings.congestion.as_deref());
    if let Some(millis) = settings.read_lease.filter(|millis| *millis > 0) {
        let show = |n: u64| format!("{n}ms");
        check.range("read_lease", u64::from(millis), u64::from(LEASE_MIN), u64::from(LEASE_MAX), show);
        node.read_lease = Duration::from_millis(u64::from(millis));
    }
    let busy_poll = settings.busy_poll.unwrap_or_default();
    check.range("busy_poll", u64::from(busy_poll), 0, BUSY_POLL_MAX, |n| format!("{n}us"));
    let busy_poll = Duration::from_micros(u64::from(busy_poll));
    let levels = check.parsed("log_level", settings.log_level.as_deref());
    let format = check.parsed("log_format", settings.log_format.as_deref());
    let metrics = check.tcp_address("metrics", settings.metrics.as_deref(), METRICS_PORT);
    resp.iter().for_each(|resp| node.tags.extend(resp.tags()));
    node.local.users = resp.as_ref().and_then(|resp| resp.records.clone());
    settings.storage_fork.iter().for_each(|label| check.name("storage_fork", label));
    settings.storage_moved.iter().for_each(|token| check.name("storage_moved", token));
    check.end(Resolved {
        node,
        cluster,
        names,
        listen,
        key_file,
        is_open,
        ceilings,
        leave_within,
        busy_poll,
        metrics,
        resp,
        durable: settings.durable.unwrap_or(!inherits_memory_mode),
        inherits_memory_mode,
        state_dir,
        once: Once {
            fork: settings.storage_fork,
            moved: settings.storage_moved,
            rejoin_if_outdated: settings.rejoin_if_outdated.unwrap_or_default(),
        },
        levels,
        format,
        pending: Problems::default(),
        absent: Problems::default(),
        warnings,
    })
}

/// Collects the problems that validation finds.
pub(super) struct Check<'a> {
    pub(super) host: &'a Host,
    pub(super) answers: Answers,
    pub(super) places: &'a Places,
    problems: Vec<Problem>,
    /// How many of the problems depend on DNS or on this host's addresses, and so may clear without an edit.
    transient: usize,
    /// Initial members that do not resolve, possibly including this daemon.
    pub(super) absent: Vec<Problem>,
}

impl Check<'_> {
    pub(super) fn wrong(&mut self, key: &str, text: impl Into<String>) {
        if !self.places.is_broken(key) {
            self.problems.push(Problem { place: self.places.of(key), text: text.into() });
        }
    }

    /// Records a problem with an address. If all problems are transient, the daemon waits for them to clear.
    pub(super) fn wrong_address(&mut self, key: &str, text: impl Into<String>, transient: bool) {
        self.transient += usize::from(transient && !self.places.is_broken(key));
        self.wrong(key, text);
    }

    /// Makes the initial members that do not resolve a reason not to start yet.
    pub(super) fn require_founders(&mut self) {
        self.transient += self.absent.len();
        self.problems.append(&mut self.absent);
    }

    fn end(mut self, mut resolved: Resolved) -> Result<Resolved, Failure> {
        if self.problems.is_empty() {
            // Catches any rule of the core that the checks above have missed.
            if let Err(error) = resolved.node.check() {
                self.wrong("configuration", error.to_string());
            }
        }
        if self.problems.is_empty() {
            resolved.absent = Problems(self.absent);
            return Ok(resolved);
        }
        self.require_founders();
        if self.problems.len() > self.transient {
            return Err(Failure::Config(Problems(self.problems)));
        }
        Ok(Resolved { pending: Problems(self.problems), ..resolved })
    }

    fn parsed<T: FromStr<Err = String> + Default>(&mut self, key: &str, text: Option<&str>) -> T {
        text.and_then(|text| self.accept(key, text.parse())).unwrap_or_default()
    }

    pub(super) fn range(&mut self, key: &str, value: u64, least: u64, most: u64, show: fn(u64) -> String) {
        if value < least {
            self.wrong(key, format!("{} is too small: the minimum is {}", show(value), show(least)));
        } else if value > most {
            self.wrong(key, format!("{} is too large: the maximum is {}", show(value), show(most)));
        }
    }

    fn name(&mut self, key: &str, name: &str) {
        if name.is_empty() || name.len() > NAME_LIMIT || name.chars().any(char::is_control) {
            self.wrong(key, format!("a name must have 1 to {NAME_LIMIT} bytes and no control characters"));
        }
    }

    /// Parses the daemon's number on its host, and the count of daemons there.
    fn instance(&mut self, text: &str) -> Option<(u64, u64)> {
        let parsed =
            text.split_once('/').and_then(|(number, count)| number.parse().ok().zip(count.parse().ok()));
        let valid = parsed.filter(|(number, count): &(u64, u64)| (1..=*count).contains(number));
        if valid.is_none() {
            self.wrong(
                "instance",
                format!("invalid value `{text}`: use `2/4` for the second of four daemons"),
            );
        }
        valid
    }

    pub(super) fn path(&self, key: &str, path: &Path) -> PathBuf {
        self.places.base(key).join(path)
    }

    /// Returns the value, or records the problem with `key`.
    pub(super) fn accept<T>(&mut self, key: &str, result: Result<T, String>) -> Option<T> {
        result.map_err(|problem| self.wrong(key, problem)).ok()
    }

    /// Rejects a Redis password that any account could bypass, because the native port cannot be closed to them.
    fn gate(&mut self) {
        if let Err(error) = gate::probe() {
            let problem = format!("cannot close the native port to other accounts of this host ({error})");
            self.wrong("key_file", format!("{problem}: {}", gate::REMEDY));
        }
    }

    /// Rejects a non-loopback listener without a key, unless explicitly allowed: anyone who reached the port would have
    /// admin access.
    fn exposure(&mut self, listen: SocketAddr, keys: Option<&KeyRing>, words: Option<&str>) {
        if let Some(words) = words.filter(|words| *words != INSECURE_WORDS) {
            let text =
                format!("invalid value `{words}`: use `{INSECURE_WORDS}` or, preferably, set `key_file`");
            self.wrong("insecure_listen_without_key", text);
        } else if keys.is_none() && words.is_none() && !listen.ip().is_loopback() {
            let key_file_failed = self.places.is_broken("key_file")
                || self.places.is_broken("insecure_listen_without_key")
                || self.problems.iter().any(|problem| problem.place == self.places.of("key_file"));
            if !key_file_failed {
                let text = format!(
                    "{listen} is open to other hosts, and without a key anyone who can reach it can read, change \
                     and delete all data. Create a key with `haystackctl key new`, copy it to every host and set \
                     `key_file`; or listen on 127.0.0.1"
                );
                self.wrong("listen", text);
            }
        }
    }
}
