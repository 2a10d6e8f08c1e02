//! The config files of this host's daemons, from which commands learn how to reach the cluster.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use haystack_wire::address::Address;
use serde::Deserialize;

use crate::cli::{Addresses, Options};
use crate::context::say;

/// The directory that the systemd units read.
pub(crate) const CONFIG_DIR: &str = "/etc/haystack";
/// The config of a daemon that is alone on its host.
pub(crate) const CONFIG: &str = "haystackd.toml";
/// The names for the certificates. Only hosts that `init --redis` or `install` has set up have this file.
pub(crate) const TLS_NAMES: &str = "redis.names";

/// The keys of a daemon's config that matter to this tool.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Config {
    instance: Option<String>,
    listen: String,
    founders: Vec<String>,
    seeds: Vec<String>,
    cluster: Option<String>,
    key_file: Option<PathBuf>,
    pub(crate) resp_announce: Option<String>,
}

impl Config {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| error.message().to_owned())
    }

    /// The addresses of the members that it names.
    pub(crate) fn members(&self) -> Vec<String> {
        [&self.founders[..], &self.seeds].concat()
    }

    /// The member on `host` that this config is for: the only one there, or else the one with the port of `listen`.
    pub(crate) fn own_entry(&self, host: &str) -> Option<String> {
        let split = |text: &str| match text.parse().ok()? {
            Address::Ip(addr) => Some((addr.ip().to_string(), addr.port())),
            Address::Name(name, port) => Some((name.to_ascii_lowercase(), port)),
        };
        let port = split(&self.listen).map(|(_, port)| port);
        let on_host = self.members().into_iter().filter_map(|entry| Some((split(&entry)?, entry)));
        on_host
            .filter(|((name, _), _)| name == host)
            .max_by_key(|((_, own), _)| Some(*own) == port)
            .map(|(_, entry)| entry)
    }
}

pub(crate) fn file_name(number: u16) -> String {
    format!("instance-{number}.toml")
}

pub(crate) fn is_file_name(name: &str) -> bool {
    let number = name.strip_prefix("instance-").and_then(|rest| rest.strip_suffix(".toml"));
    number.is_some_and(|number| number.parse::<u16>().is_ok())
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

/// Unless `options` has addresses, fills in the addresses, key file and cluster name of the daemons in `dir`.
///
/// A single daemon counts only if it was set up from a bundle. On other hosts, commands without addresses have always
/// gone to `haystackd dev`, and must not reach a production cluster instead.
///
/// An unreadable file is skipped, because it may be an operator's own config that only has the name of an instance's.
pub(crate) fn complete(mut options: Options, dir: &Path) -> Options {
    if options.connect.is_some() {
        return options;
    }
    let mut configs = Vec::new();
    let mut problem = None;
    let mut names = files_in(dir);
    let is_single = names.is_empty() && dir.join(TLS_NAMES).exists();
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
    for peer in first.members() {
        if !addresses.contains(&peer) {
            addresses.push(peer);
        }
    }
    options.connect = Some(Addresses(addresses));
    options.cluster = options.cluster.or_else(|| first.cluster.clone());
    options.key_file = options.key_file.or_else(|| first.key_file.as_ref().map(|file| dir.join(file)));
    options
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn a_single_config_supplies_the_options_only_if_it_came_from_a_bundle() {
        let dir = tempfile::tempdir().unwrap();
        let found = || complete(Options::default(), dir.path());
        fs::write(dir.path().join(CONFIG), "listen = '[::]'\nfounders = ['n1']\nkey_file = 'k'").unwrap();
        assert_eq!(found(), Options::default());
        fs::write(dir.path().join(TLS_NAMES), "").unwrap();
        assert_eq!(found().connect.unwrap().0, ["127.0.0.1:7400", "n1"]);
        assert_eq!(found().key_file, Some(dir.path().join("k")));
    }
}
