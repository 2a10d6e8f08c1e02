//! The config files of a host with several daemons, from which commands learn how to reach the cluster.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use haystack_wire::address::Address;
use serde::Deserialize;

use crate::cli::{Addresses, Options};
use crate::context::say;

/// The directory that the systemd units read.
pub(crate) const CONFIG_DIR: &str = "/etc/haystack";

/// The keys of a daemon's config that matter to a client.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    instance: Option<String>,
    listen: String,
    founders: Vec<String>,
    seeds: Vec<String>,
    cluster: Option<String>,
    key_file: Option<PathBuf>,
}

pub(crate) fn file_name(number: u16) -> String {
    format!("instance-{number}.toml")
}

/// The names of the instances' config files in `dir`, sorted.
pub(crate) fn files_in(dir: &Path) -> Vec<String> {
    let is_instance = |name: &String| {
        let number = name.strip_prefix("instance-").and_then(|rest| rest.strip_suffix(".toml"));
        number.is_some_and(|number| number.parse::<u16>().is_ok())
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(is_instance).collect();
    names.sort();
    names
}

/// Unless `options` has addresses, fills in the addresses, key file and cluster name of the instances in `dir`.
///
/// An unreadable file is skipped, because it may be an operator's own config that only has the name of an instance's.
pub(crate) fn complete(mut options: Options, dir: &Path) -> Options {
    if options.connect.is_some() {
        return options;
    }
    let (mut configs, mut problem) = (Vec::new(), None);
    for path in files_in(dir).into_iter().map(|name| dir.join(name)) {
        let text = haystack_input::text::read_file(&path).map_err(|error| error.to_string());
        match text
            .and_then(|text| toml::from_str::<Config>(&text).map_err(|error| error.message().to_owned()))
        {
            Ok(config) => configs.extend(config.instance.is_some().then_some(config)),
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
    for peer in first.founders.iter().chain(&first.seeds) {
        if !addresses.contains(peer) {
            addresses.push(peer.clone());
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
}
