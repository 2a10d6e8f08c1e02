//! Validates the settings against each other and against this host, and fills in defaults.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use haystack_core::config::{Config, LEASE_MIN};
use haystack_input::units::format_millis;
use haystack_wire::address::{Address, DEFAULT_PORT};
use haystack_wire::ids::{DEFAULT_CLUSTER_NAME, NetworkId};
use haystack_wire::keys::KeyRing;
use haystack_wire::message::directory::{
    AUTO_PARTITIONS, FOUNDERS_LIMIT, GROUPS_LIMIT, NAME_LIMIT, REPLICAS_LIMIT,
};
use haystack_wire::message::election::LEASE_MAX;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;

use super::dns::{self, Answers, is_name};
use super::file::Places;
use super::local_address::{is_local, source_for};
use super::names::Names;
use super::{INSECURE_WORDS, METRICS_PORT, Partitions, Resolved, Settings, Size};
use crate::error::{Failure, Problem, Problems};
use crate::identity_file;

/// The bootstrap delay of a sole initial member that its peers find through DNS, which learns a new address late. A first
/// start still fits the default timeout of `haystackctl`, 10 s.
const DNS_BOOTSTRAP_DELAY: Duration = Duration::from_secs(8);

/// The minimum `memory_limit` in bytes: one value of the default maximum size.
const MEMORY_LIMIT_MIN: u64 = 1 << 20;
/// The default `leave_within` in seconds, enough for 60 GiB at 100 MiB/s.
const LEAVE_WITHIN: u32 = 600;
/// Longest `leave_within`, in seconds: an hour, about what systemd can be asked to wait for.
const LEAVE_WITHIN_MAX: u64 = 60 * 60;
/// Longest `repair_after`, in seconds: a day.
const REPAIR_AFTER_MAX: u64 = 24 * 60 * 60;
/// Longest `busy_poll`, in microseconds. For longer waits, the wake-up latency that polling saves is negligible.
const BUSY_POLL_MAX: u64 = 1_000;
/// Longest key file in bytes, far above any real one.
const KEY_FILE_LIMIT: u64 = 64 * 1024;

/// Queries about the host, which tests replace.
pub(crate) struct Host {
    /// Addresses of a name.
    pub(crate) lookup: fn(&str, u16) -> io::Result<Vec<SocketAddr>>,
    /// Whether an address is one of this host's.
    pub(crate) owns: fn(IpAddr) -> bool,
    /// The address from which this host sends to a peer.
    pub(crate) source_for: fn(SocketAddr) -> Option<IpAddr>,
    /// Bytes of memory that the daemon may use.
    pub(crate) memory: fn() -> u64,
    /// The host's name.
    pub(crate) name: fn() -> String,
    /// Whether the daemon with this state directory belongs to a cluster already.
    pub(crate) belongs: fn(&Path) -> bool,
}

impl Host {
    pub(super) fn this() -> Self {
        Self {
            lookup: |name, port| (name, port).to_socket_addrs().map(Iterator::collect),
            owns: is_local,
            source_for,
            memory: super::memory::available,
            name: || rustix::system::uname().nodename().to_string_lossy().into_owned(),
            belongs: identity_file::belongs,
        }
    }

    /// The address to advertise if the node's name resolves to `own`. Debian maps a host's name to 127.0.1.1, which
    /// remote `peers` cannot reach. In that case, use the listen address or the source address of the route to them.
    pub(super) fn facing(&self, own: SocketAddr, listen: SocketAddr, peers: &[SocketAddr]) -> SocketAddr {
        let mut remote = peers.iter().filter(|peer| !peer.ip().is_loopback());
        let ip = match listen.ip() {
            ip if ip.is_loopback() || !own.ip().is_loopback() => None,
            ip if ip.is_unspecified() => remote.find_map(|peer| (self.source_for)(*peer)),
            ip => Some(ip),
        };
        ip.map_or(own, |ip| SocketAddr::new(ip, own.port()))
    }
}

/// Checks and completes the settings, on this host.
pub(super) fn resolve(settings: Settings, places: Places) -> Result<Resolved, Failure> {
    resolve_on(&Host::this(), settings, places)
}

/// Checks and completes the settings.
pub(crate) fn resolve_on(host: &Host, settings: Settings, mut places: Places) -> Result<Resolved, Failure> {
    let founders_open = settings.founders.is_empty() && !places.is_broken("founders");
    let joins = founders_open && !settings.seeds.is_empty();
    let problems = core::mem::take(&mut places.problems);
    let texts = [&settings.founders, &settings.seeds].map(|list| list.iter().take(FOUNDERS_LIMIT));
    let answers =
        Answers::fetch(host.lookup, texts.into_iter().flatten().chain(&settings.advertise), dns::TIMEOUT);
    let mut check =
        Check { host, answers, places: &places, problems, transient: 0, absent: Vec::new(), joins };
    let resp = check.resp(&settings);
    let listen = check.listen(settings.listen.as_deref());
    let founders = check.founders(&settings.founders, &settings.seeds, listen);
    let seeds = check.seeds(&settings.seeds, listen);
    let uses_dns = settings.founders.iter().chain(&settings.advertise).any(|text| is_name(text));
    let advertise = check.advertise(settings.advertise.as_deref(), listen, &founders, uses_dns);
    let state_dir =
        settings.state_dir.map_or("/var/lib/haystack".into(), |dir| check.path("state_dir", &dir));
    let (founders, others) = check.present(founders, advertise.is_some() && (host.belongs)(&state_dir));
    let peers = [seeds.concat(), others].concat();
    let advertise = advertise.map(|own| match &settings.advertise {
        Some(text) if founders.is_empty() && is_name(text) => host.facing(own, listen, &peers),
        Some(_) if joins && !(host.belongs)(&state_dir) => check.reachable(own, &peers),
        _ => own,
    });
    let key_file = settings.key_file.map(|file| check.path("key_file", &file));
    let keys = check.keys(key_file.as_deref());
    check.exposure(listen, keys.as_ref(), settings.insecure_listen_without_key.as_deref());
    let instance = settings.instance.as_deref().and_then(|text| check.instance(text));
    let host_label = settings.host.or_else(|| instance.map(|_| (host.name)())).unwrap_or_default();
    let name = settings
        .name
        .unwrap_or_else(|| instance.map_or_else(host.name, |(number, _)| format!("{host_label}-{number}")));
    check.name("name", &name);
    let cluster = settings.cluster.unwrap_or_else(|| DEFAULT_CLUSTER_NAME.to_owned());
    check.name("cluster", &cluster);
    let mut node = Config::new(&name, advertise.unwrap_or(listen), founders);
    node.network = NetworkId::of_cluster(&cluster);
    node.seeds = peers;
    if matches!(&settings.founders[..], [own] if is_name(own)) && !node.advertise.ip().is_loopback() {
        node.bootstrap_delay = DNS_BOOTSTRAP_DELAY;
    }
    let unresolved = settings.seeds.iter().zip(&seeds).filter(|(_, addrs)| addrs.is_empty());
    node.unresolved_seeds = unresolved.map(|(name, _)| name.clone()).collect();
    let names = Names {
        founders: settings.founders.clone(),
        seeds: settings.seeds.clone(),
        advertise: settings.advertise.clone(),
        known: seeds.clone(),
        listen: Some(listen),
    };
    node.founder_names = settings.founders;
    node.seed_names = settings.seeds;
    node.zone = settings.zone.unwrap_or_default();
    node.host = host_label;
    for (key, value) in [("zone", &node.zone), ("host", &node.host)] {
        if !value.is_empty() {
            check.name(key, value);
        }
    }
    if let Some(replicas) = settings.replicas {
        check.range("replicas", u64::from(replicas), 1, REPLICAS_LIMIT as u64, |n| n.to_string());
        node.replicas = replicas;
    }
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    if let Some(time) = settings.repair_after {
        check.range("repair_after", millis(time), 1000, REPAIR_AFTER_MAX * 1000, format_millis);
        (node.repair_after, node.repair_after_durable) = (time, time);
    }
    let within = settings.leave_within.unwrap_or(Duration::from_secs(LEAVE_WITHIN.into()));
    check.range("leave_within", millis(within), 1000, LEAVE_WITHIN_MAX * 1000, format_millis);
    let leave_within = settings.leave_on_stop.unwrap_or_default().then_some(within);
    node.keys = keys.unwrap_or_else(KeyRing::empty);
    if settings.partitions == Some(Partitions::Auto) {
        node.partitions = AUTO_PARTITIONS;
    } else if let Some(Partitions::Count(partitions)) = settings.partitions {
        check.range("partitions", u64::from(partitions), 1, GROUPS_LIMIT as u64, |n| n.to_string());
        node.partitions = partitions;
    }
    if let Some(Size(limit)) = settings.memory_limit {
        check.range("memory_limit", limit, MEMORY_LIMIT_MIN, u64::MAX, |n| Size(n).to_string());
        node.memory_limit = limit;
    } else {
        node.memory_limit =
            super::memory::default_limit((host.memory)() / instance.map_or(1, |(_, count)| count));
    }
    if let Some(Size(limit)) = settings.value_limit {
        check.range("value_limit", limit, 1, LARGE_VALUE_LIMIT as u64, |n| Size(n).to_string());
        node.value_limit = usize::try_from(limit).unwrap_or(usize::MAX);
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
    check.end(&node)?;
    Ok(Resolved {
        node,
        cluster,
        names,
        listen,
        key_file,
        leave_within,
        busy_poll,
        metrics,
        resp,
        durable: settings.durable.unwrap_or_default(),
        state_dir,
        levels,
        format,
    })
}

/// Collects the problems that validation finds.
pub(super) struct Check<'a> {
    host: &'a Host,
    answers: Answers,
    places: &'a Places,
    problems: Vec<Problem>,
    /// How many of the problems depend on DNS or on this host's addresses, and so may clear without an edit.
    transient: usize,
    /// Initial members that do not resolve, possibly including this daemon. They are errors only before bootstrap.
    absent: Vec<Problem>,
    /// Whether the node joins an existing cluster: `seeds` is set and `founders` is not.
    joins: bool,
}

impl Check<'_> {
    pub(super) fn wrong(&mut self, key: &str, text: impl Into<String>) {
        if self.places.is_broken(key) {
            return;
        }
        self.problems.push(Problem { place: self.places.of(key), text: text.into() });
    }

    /// Records a problem with an address. If all problems are transient, the exit status asks for a retry.
    fn wrong_address(&mut self, key: &str, text: impl Into<String>, transient: bool) {
        self.transient += usize::from(transient && !self.places.is_broken(key));
        self.wrong(key, text);
    }

    fn end(mut self, node: &Config) -> Result<(), Failure> {
        if self.problems.is_empty() {
            // Catches any rule of the core that the checks above have missed.
            if let Err(error) = node.check() {
                self.wrong("configuration", error.to_string());
            }
        }
        match self.problems.len() {
            0 => Ok(()),
            all if all == self.transient => Err(Failure::Unresolved(Problems(self.problems))),
            _ => Err(Failure::Config(Problems(self.problems))),
        }
    }

    fn parsed<T: FromStr<Err = String> + Default>(&mut self, key: &str, text: Option<&str>) -> T {
        text.map_or_else(|| Ok(T::default()), str::parse).unwrap_or_else(|problem| {
            self.wrong(key, problem);
            T::default()
        })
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

    fn listen(&mut self, text: Option<&str>) -> SocketAddr {
        let default = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT));
        match text.map(str::parse) {
            None => default,
            Some(Ok(Address::Ip(addr))) if addr.ip().is_multicast() => {
                self.wrong("listen", format!("{addr} is not a unicast address: use an address of this host"));
                default
            }
            Some(Ok(Address::Ip(addr))) => addr,
            Some(Ok(Address::Name(name, _))) => {
                self.wrong(
                    "listen",
                    format!("`{name}` is a hostname: use an IP address, or `[::]:7400` for all addresses"),
                );
                default
            }
            Some(Err(problem)) => {
                self.wrong("listen", problem);
                default
            }
        }
    }

    /// Resolves the seeds. An unresolved seed is not an error, since it may resolve later.
    fn seeds(&mut self, names: &[String], listen: SocketAddr) -> Vec<Vec<SocketAddr>> {
        if names.len() > FOUNDERS_LIMIT {
            self.wrong("seeds", format!("too many seeds ({}): the maximum is {FOUNDERS_LIMIT}", names.len()));
            return Vec::new();
        }
        let mut found = Vec::new();
        for name in names {
            match name.parse::<Address>() {
                Err(problem) => self.wrong("seeds", problem),
                Ok(Address::Ip(_)) => found.push(self.address("seeds", name, listen).into_iter().collect()),
                Ok(Address::Name(..)) => found.push(self.answers.addresses(name, Some(listen))),
            }
        }
        found
    }

    fn founders(&mut self, names: &[String], seeds: &[String], listen: SocketAddr) -> Vec<SocketAddr> {
        if names.is_empty() && seeds.is_empty() && !self.places.is_broken("seeds") {
            let text = "missing. List the addresses of all initial members, identically on each of them, as in `founders \
                 = [\"n1.example:7400\", \"n2.example:7400\", \"n3.example:7400\"]`. To join an existing cluster, \
                 list some of its members as `seeds`. For a local test cluster, run `haystackd dev`";
            self.wrong("founders", text);
        }
        if names.len() > FOUNDERS_LIMIT {
            self.wrong(
                "founders",
                format!("too many founders ({}): the maximum is {FOUNDERS_LIMIT}", names.len()),
            );
            return Vec::new();
        }
        let mut found: Vec<SocketAddr> = Vec::new();
        let mut resolved = Vec::new();
        for name in names {
            let Some(addr) = self.address("founders", name, listen) else { continue };
            if let Some(same) = found.iter().position(|other| *other == addr) {
                let other: &String = resolved[same];
                let text =
                    format!("`{other}` and `{name}` are the same address, {addr}: each daemon needs its own");
                self.wrong_address("founders", text, other != name && (is_name(other) || is_name(name)));
            }
            found.push(addr);
            resolved.push(name);
        }
        let inside = found.iter().position(|addr| addr.ip().is_loopback());
        let outside = found.iter().position(|addr| !addr.ip().is_loopback());
        if let (Some(inside), Some(outside), true) = (inside, outside, found.len() == names.len()) {
            let text = format!(
                "`{}` is {}, which no other host can reach, but `{}` is a remote address. If it is this host's \
                 name, correct its line in /etc/hosts; otherwise use IP addresses",
                names[inside], found[inside], names[outside]
            );
            // With a host name this may be transient: nss-myhostname maps it to loopback until the host has an address.
            self.wrong_address("founders", text, is_name(&names[inside]));
        }
        found
    }

    /// The address that `text` stands for, if a socket bound to `listen` can use it.
    fn address(&mut self, key: &str, text: &str, listen: SocketAddr) -> Option<SocketAddr> {
        let addr = match text.parse() {
            Err(problem) => {
                self.wrong(key, problem);
                return None;
            }
            Ok(Address::Ip(addr)) => addr,
            Ok(Address::Name(name, _)) => match self.answers.address(text, Some(listen)) {
                Some(addr) => addr,
                None => {
                    let kind = if listen.is_ipv4() { "IPv4 " } else { "" };
                    let text = format!("the name `{name}` has no {kind}address: check DNS or /etc/hosts");
                    if key == "founders" {
                        self.absent.push(Problem { place: self.places.of(key), text });
                    } else {
                        self.wrong_address(key, text, true);
                    }
                    return None;
                }
            },
        };
        if addr.ip().is_unspecified() || addr.ip().is_multicast() {
            self.wrong_address(
                key,
                format!("`{text}` is not a unicast address: use an address that peers can reach"),
                is_name(text),
            );
            return None;
        }
        if listen.is_ipv4() != addr.is_ipv4() && !(listen.is_ipv6() && listen.ip().is_unspecified()) {
            let text = format!(
                "this daemon listens on {listen} and cannot reach {addr}: listen on `[::]` for both IPv4 and IPv6"
            );
            self.wrong(key, text);
            return None;
        }
        Some(addr)
    }

    /// Returns the initial members and extra seeds. A cluster member tolerates initial members that no longer resolve,
    /// and uses the remaining ones as seeds.
    fn present(&mut self, found: Vec<SocketAddr>, belongs: bool) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        if !belongs {
            self.transient += self.absent.len();
            self.problems.append(&mut self.absent);
        }
        if self.absent.is_empty() { (found, Vec::new()) } else { (Vec::new(), found) }
    }

    fn advertise(
        &mut self,
        text: Option<&str>,
        listen: SocketAddr,
        founders: &[SocketAddr],
        uses_dns: bool,
    ) -> Option<SocketAddr> {
        let (key, advertise) = match text {
            Some(text) => ("advertise", self.address("advertise", text, listen)?),
            None if !listen.ip().is_unspecified() => ("listen", listen),
            None => {
                let own = founders
                    .iter()
                    .filter(|addr| addr.port() == listen.port() && (self.host.owns)(addr.ip()));
                match own.collect::<Vec<_>>()[..] {
                    [own] => ("advertise", *own),
                    _ if founders.is_empty() && self.joins => {
                        let text = "missing: required when a joining node listens on all addresses. Set it to the address \
                             at which peers reach this node";
                        self.wrong("advertise", text);
                        return None;
                    }
                    _ if founders.is_empty() || !self.absent.is_empty() => return None,
                    [] if founders.iter().any(|addr| addr.port() == listen.port()) => {
                        let text = "missing, and no founder has an address of this host (`ip addr` lists them): \
                                    retry once the network is up, or set it to this daemon's entry in `founders`";
                        self.wrong_address("advertise", text, true);
                        return None;
                    }
                    _ => {
                        let text = "missing, and this host's addresses do not identify exactly one founder: set it to \
                             this daemon's entry in `founders`";
                        self.wrong_address("advertise", text, uses_dns);
                        return None;
                    }
                }
            }
        };
        if !founders.is_empty() && !founders.contains(&advertise) && self.absent.is_empty() {
            let list = founders.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(", ");
            let text = format!(
                "{advertise} is not among the founders ({list}): add it, or set `advertise` to this daemon's entry"
            );
            // Stale DNS can make this error transient, except with a loopback listener, which other hosts can never
            // reach.
            self.wrong_address(key, text, uses_dns && !listen.ip().is_loopback());
        }
        Some(advertise)
    }

    /// Reports a problem if the node would advertise a loopback address to a seed on another host. Returns `own`.
    fn reachable(&mut self, own: SocketAddr, seeds: &[SocketAddr]) -> SocketAddr {
        if own.ip().is_loopback()
            && let Some(seed) =
                seeds.iter().find(|seed| !seed.ip().is_loopback() && !(self.host.owns)(seed.ip()))
        {
            let text = format!(
                "{own} is a loopback address, but the seed {seed} is on another host: use an address that it can reach"
            );
            self.wrong("advertise", text);
        }
        own
    }

    fn keys(&mut self, file: Option<&Path>) -> Option<KeyRing> {
        let path = file?;
        match read_keys(path) {
            Ok(keys) => Some(keys),
            Err(problem) => {
                self.wrong("key_file", format!("{}: {problem}", path.display()));
                None
            }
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

/// Reads a file with a cluster key.
fn read_keys(path: &Path) -> Result<KeyRing, String> {
    use std::os::unix::fs::PermissionsExt as _;
    let cannot = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => "no such file: create one with `haystackctl key new`".to_owned(),
        io::ErrorKind::PermissionDenied => {
            let path = path.display();
            format!(
                "permission denied: make it readable by the daemon's group. For the service, run `chgrp haystack \
                 {path}` and `chmod 640 {path}`"
            )
        }
        _ => format!("cannot read the key file: {error}"),
    };
    let metadata = std::fs::metadata(path).map_err(cannot)?;
    if !metadata.is_file() || metadata.len() > KEY_FILE_LIMIT {
        return Err("not a key file".to_owned());
    }
    if metadata.permissions().mode() & 0o007 != 0 {
        let path = path.display();
        return Err(format!(
            "accessible to all users on this host: run `chmod o= {path}`, and replace the key if others may have \
             read it"
        ));
    }
    let text = haystack_input::text::read_file(path).map_err(cannot)?;
    let keys = KeyRing::from_file_text(&text).map_err(|error| error.to_string())?;
    if !keys.is_cluster() {
        return Err(
            "contains a client key, but daemons need the cluster key: create one with `haystackctl key new`"
                .to_owned(),
        );
    }
    Ok(keys)
}
