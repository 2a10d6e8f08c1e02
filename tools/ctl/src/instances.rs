//! The config files of this host's daemons, from which commands learn how to reach the cluster.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use haystack_input::memory::{auto_limit, most_limit};
use haystack_input::presets;
use haystack_wire::address::Address;
use haystack_wire::keys::KeyRing;
use serde::Deserialize;

use crate::cli::{Addresses, Options};
use crate::context::say;
use crate::state_dir;

/// The directory that the systemd units read.
pub(crate) const CONFIG_DIR: &str = "/etc/haystack";
/// The config of a daemon that is alone on its host.
pub(crate) const CONFIG: &str = "haystackd.toml";
/// The names for the certificates. Only hosts that `init --redis` or `install` has set up have this file.
pub(crate) const TLS_NAMES: &str = "redis.names";
pub(crate) const CLUSTER_KEY: &str = "cluster.key";
pub(crate) const BUNDLE: &str = "cluster.bundle";
/// The default of the daemons' `bootstrap` key.
pub(crate) const BOOTSTRAP: &str = "bootstrap.conf";
/// The addresses of the current members.
pub(crate) const MEMBERS: &str = "members";
/// The settings of the scheduled backups, as `init` writes them.
pub(crate) const BACKUP_TEMPLATE: &str = include_str!("../../../systemd/backup.conf");
/// The name under which Sentinel clients look for the cluster by default.
pub(crate) const MASTER_NAME: &str = "mymaster";
pub(crate) const DEFAULT_STATE_DIR: &str = "/var/lib/haystack";

/// The contents of [`MEMBERS`].
#[derive(Deserialize)]
struct Members {
    configured: Vec<String>,
    current: Vec<String>,
}

/// The keys of a daemon's config that matter to this tool.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Config {
    instance: Option<String>,
    listen: String,
    pub(crate) founders: Vec<String>,
    seeds: Vec<String>,
    cluster: Option<String>,
    pub(crate) key_file: Option<PathBuf>,
    state_dir: Option<PathBuf>,
    durable: Option<toml::Value>,
    memory_limit: Option<toml::Value>,
    memory_ceiling: Option<toml::Value>,
    memory_share: Option<toml::Value>,
    pub(crate) resp_announce: Option<String>,
    pub(crate) resp_password_file: Option<PathBuf>,
    pub(crate) resp_tls_cert: Option<String>,
    resp_sentinel_names: Vec<String>,
}

impl Config {
    /// The keys that name members.
    pub(crate) const MEMBER_KEYS: [&str; 2] = ["founders", "seeds"];

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(&presets::without_overridden(text)).map_err(|error| error.message().to_owned())
    }

    /// The value of `durable`, if it is set.
    pub(crate) fn durable(&self) -> Option<bool> {
        self.durable.as_ref().map(|value| match value {
            toml::Value::String(text) => haystack_input::units::boolean(text) == Ok(true),
            value => matches!(value, toml::Value::Boolean(true) | toml::Value::Integer(1)),
        })
    }

    /// Whether the latest daemon with this config in `dir` was durable, if one has run.
    pub(crate) fn was_durable(&self, dir: &Path) -> Option<bool> {
        state_dir::node(&self.state_dir(dir)).map(|(_, node)| node.is_durable())
    }

    /// Whether the daemon with this config in `dir` is durable at its next start.
    pub(crate) fn is_durable(&self, dir: &Path) -> bool {
        self.durable().or_else(|| self.was_durable(dir)).unwrap_or(true)
    }

    fn state_dir(&self, dir: &Path) -> PathBuf {
        dir.join(self.state_dir.as_deref().unwrap_or(Path::new(DEFAULT_STATE_DIR)))
    }

    /// The memory limit of a daemon that may use `available` bytes. `None` if the config sets neither it nor the ceiling.
    pub(crate) fn memory_limit(&self, available: u64) -> Option<u64> {
        let size = |value: &toml::Value| match value {
            toml::Value::Integer(bytes) => u64::try_from(*bytes).ok(),
            value => haystack_input::units::size(value.as_str()?).ok(),
        };
        let is_half = self.memory_share.as_ref().and_then(toml::Value::as_str) == Some("half");
        let ceiling = self.memory_ceiling.as_ref().map(|value| size(value).unwrap_or(available));
        self.memory_limit
            .as_ref()
            .and_then(size)
            .or_else(|| ceiling.map(if is_half { auto_limit } else { most_limit }))
    }

    /// The addresses of the members that it names.
    pub(crate) fn members(&self) -> Vec<String> {
        [&self.founders[..], &self.seeds].concat()
    }

    /// Whether all members that it names are on this host's loopback interface, so that no other host can hold their data.
    pub(crate) fn is_loopback(&self) -> bool {
        let is_loopback =
            |host: String| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        self.members().iter().filter_map(|member| split(member)).all(|(host, _)| is_loopback(host))
    }

    /// The members that `refresh` has last seen from the host with this config in `dir`. They are void once the config
    /// names others, as on a copy of the host that is to form a cluster of its own.
    pub(crate) fn current_members(&self, dir: &Path) -> Option<Vec<String>> {
        let Members { configured, current } =
            toml::from_str(&fs::read_to_string(dir.join(MEMBERS)).ok()?).ok()?;
        (configured == self.members() && !current.is_empty()).then_some(current)
    }

    pub(crate) fn master_name(&self) -> &str {
        self.resp_sentinel_names.first().map_or(MASTER_NAME, String::as_str)
    }

    /// The port of `listen`, if no member has it.
    pub(crate) fn missing_port(&self) -> Option<u16> {
        let (_, port) = split(&self.listen)?;
        self.members()
            .iter()
            .filter_map(|member| split(member))
            .all(|(_, other)| other != port)
            .then_some(port)
    }

    /// The member on `host` that this config is for: the only one there, or else the one with the port of `listen`.
    pub(crate) fn own_entry(&self, host: &str) -> Option<String> {
        let port = split(&self.listen).map(|(_, port)| port);
        let on_host = self.members().into_iter().filter_map(|entry| Some((split(&entry)?, entry)));
        on_host
            .filter(|((name, _), _)| name == host)
            .max_by_key(|((_, own), _)| Some(*own) == port)
            .map(|(_, entry)| entry)
    }
}

/// The host and the port of an address.
pub(crate) fn split(text: &str) -> Option<(String, u16)> {
    match text.parse().ok()? {
        Address::Ip(addr) => Some((addr.ip().to_string(), addr.port())),
        Address::Name(name, port) => Some((name.to_ascii_lowercase(), port)),
    }
}

pub(crate) fn file_name(number: u16) -> String {
    format!("instance-{number}.toml")
}

pub(crate) fn is_file_name(name: &str) -> bool {
    number_of(name).is_some()
}

/// The number of the instance whose config has this name.
pub(crate) fn number_of(name: &str) -> Option<u16> {
    name.strip_prefix("instance-")?.strip_suffix(".toml")?.parse().ok()
}

/// The names of the instances' config files in `dir`, sorted.
pub(crate) fn files_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| is_file_name(name))
        .collect();
    names.sort();
    names
}

/// The configs of the instances in `dir`, or else that of its single daemon, and the last problem with a file.
///
/// An unreadable file is skipped, because it may be an operator's own config that only has the name of an instance's.
fn read_configs(dir: &Path) -> (Vec<Config>, Option<String>) {
    let mut configs = Vec::new();
    let mut problem = None;
    let mut names = files_in(dir);
    let is_single = names.is_empty();
    names.extend(is_single.then(|| CONFIG.to_owned()));
    for path in names.into_iter().map(|name| dir.join(name)) {
        let text = haystack_input::text::read_file(&path).map_err(|error| error.to_string());
        match text.and_then(|text| Config::parse(&text)) {
            Ok(config) => configs.extend((is_single || config.instance.is_some()).then_some(config)),
            Err(error) => {
                problem =
                    Some(format!("cannot read {}: {error}. Fix the file, or pass --connect", path.display()))
            }
        }
    }
    (configs, problem)
}

/// The readable configs of the daemons in `dir`.
pub(crate) fn configs(dir: &Path) -> Vec<Config> {
    read_configs(dir).0
}

/// Whether systemd runs the daemons, and `refresh`, with the files in `dir`.
pub(crate) fn is_read_by_service(dir: &Path) -> bool {
    dir == Path::new(CONFIG_DIR) && Path::new("/run/systemd/system").exists()
}

/// The state directories of the daemons in `dir`.
pub(crate) fn state_dirs(dir: &Path) -> Vec<PathBuf> {
    configs(dir).iter().map(|config| config.state_dir(dir)).collect()
}

/// The text for the [`CLUSTER_KEY`] in `dir`, if `key rotate` has replaced its keys.
pub(crate) fn rotated_keys(dir: &Path) -> Option<String> {
    let text = haystack_input::text::read_file(&dir.join(CLUSTER_KEY)).ok()?;
    let local = KeyRing::from_file_text(&text).ok()?;
    let keys = state_dir::keys_in_effect(&state_dirs(dir), &local);
    keys.cluster_keys().ne(local.cluster_keys()).then(|| keys.cluster_lines().collect())
}

/// Like [`of_host`], but only if a config sets `listen`, as every config from `init` and `install` does. The package's
/// default config does not, so that commands on such a host also reach all nodes of `haystackd dev`.
pub(crate) fn complete(options: Options, dir: &Path) -> Options {
    let is_set_up = match read_configs(dir) {
        // `of_host` warns of the unreadable files.
        (configs, Some(_)) if configs.is_empty() => dir.join(CONFIG).exists() || !files_in(dir).is_empty(),
        (configs, _) => configs.iter().any(|config| !config.listen.is_empty()),
    };
    if is_set_up { of_host(options, dir) } else { options }
}

/// Unless `options` has addresses, fills in the addresses, key file and cluster name of the daemons in `dir`.
pub(crate) fn of_host(mut options: Options, dir: &Path) -> Options {
    if options.connect.is_some() {
        return options;
    }
    let (configs, problem) = read_configs(dir);
    let Some(first) = configs.first() else {
        problem.inspect(|problem| say(&format!("warning: {problem}")));
        return options;
    };
    let local = configs.iter().filter_map(|config| match config.listen.parse().ok()? {
        Address::Ip(addr) if addr.ip().is_unspecified() => {
            Some(SocketAddr::from((Ipv4Addr::LOCALHOST, addr.port())).to_string())
        }
        address => Some(address.to_string()),
    });
    // The other hosts answer while this host's daemons are stopped.
    let mut addresses: Vec<String> = local.collect();
    for peer in first.current_members(dir).unwrap_or_else(|| first.members()) {
        if !addresses.contains(&peer) {
            addresses.push(peer);
        }
    }
    options.connect = Some(Addresses(addresses));
    options.cluster = options.cluster.or_else(|| first.cluster.clone());
    options.config_dir = Some(dir.to_owned());
    if options.key_file.is_none() {
        options.state_dirs = state_dirs(dir);
    }
    options.key_file = options.key_file.or_else(|| first.key_file.as_ref().map(|file| dir.join(file)));
    options
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{self, Asked};
    use crate::context::Context;

    #[test]
    fn instance_configs_supply_the_options_unless_addresses_are_given() {
        let dir = tempfile::tempdir().unwrap();
        let found = || complete(Options::default(), dir.path());
        assert_eq!(found(), Options::default());
        fs::write(dir.path().join(file_name(1)), "listen =").unwrap();
        assert_eq!(found(), Options::default());

        let text = "instance = '2/2'\nlisten = '[::]:7501'\nseeds = ['n1.example']\nkey_file = 'k'";
        fs::write(dir.path().join(file_name(2)), text).unwrap();
        let Options { connect, key_file, .. } = found();
        assert_eq!(connect.clone().unwrap().0, ["127.0.0.1:7501", "n1.example"]);
        assert_eq!(key_file, Some(dir.path().join("k")));
        assert_eq!(complete(Options { connect, ..Options::default() }, dir.path()).key_file, None);
    }

    #[test]
    fn a_single_config_supplies_the_options_unless_it_is_the_default_of_the_package() {
        let dir = tempfile::tempdir().unwrap();
        let found = || complete(Options::default(), dir.path());
        fs::write(dir.path().join(CONFIG), include_str!("../../../daemon/haystackd/haystackd.toml")).unwrap();
        assert_eq!(found(), Options::default());
        fs::write(dir.path().join(CONFIG), "listen = '[::]'\nfounders = ['n1']\nkey_file = 'k'").unwrap();
        assert_eq!(found().connect.unwrap().0, ["127.0.0.1:7400", "n1"]);
        assert_eq!(found().key_file, Some(dir.path().join("k")));

        fs::write(dir.path().join(MEMBERS), "configured = ['n1']\ncurrent = ['n4']").unwrap();
        assert_eq!(found().connect.unwrap().0, ["127.0.0.1:7400", "n4"]);
        fs::write(dir.path().join(CONFIG), "listen = '[::]'\nfounders = ['copy']").unwrap();
        assert_eq!(found().connect.unwrap().0, ["127.0.0.1:7400", "copy"]);
    }

    #[test]
    fn the_files_of_a_plain_init_supply_the_addresses_and_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let line = ["haystackctl", "init", "n1.example", "n2.example", "--dir", dir.path().to_str().unwrap()];
        let Ok(Asked::Command(init, options)) = cli::parse(line.map(Into::into)) else {
            panic!("no command")
        };
        crate::commands::run(&init, &options.try_into().unwrap()).unwrap();
        let context = Context::try_from(complete(Options::default(), dir.path())).unwrap();
        assert_eq!(context.addresses, ["127.0.0.1:7400", "n1.example", "n2.example"]);
        assert!(context.keys.is_cluster());
    }
}
