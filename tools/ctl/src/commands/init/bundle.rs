//! The bundle: one file with everything that a cluster's hosts have in common.

use std::collections::BTreeMap;
use std::path::Path;

use haystack_input::presets;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::files::{
    self, BACKUP, BOOTSTRAP, BUNDLE, CA_CERT, CA_KEY, CLUSTER_KEY, CONFIG, TLS, TLS_NAMES, USERS, is_config,
};
use super::host::without_ports;
use super::tls::Authority;
use super::{mandate, site, statements};
use crate::failure::Failure;
use crate::instances::{self, Config};

/// The version in which a config without `durable` means memory mode. It is only read.
const VERSION_1: u32 = 1;
/// The version in which such a config is durable.
const VERSION_2: u32 = 2;
const ABOUT: &str =
    "Secret: the keys of a stormy-haystack cluster. Set up a host with `haystackctl install FILE`.";
/// The files that earlier releases would reject.
const EXTRA_FILES: [&str; 2] = [BACKUP, BOOTSTRAP];
/// The settings that describe one host, and would be wrong on the next.
pub(super) const HOST_SETTINGS: [&str; 5] = ["name", "advertise", "resp_announce", "zone", "host"];

/// Files by name. The names are fixed, so a bundle cannot write anywhere else.
pub(super) struct Bundle(BTreeMap<String, String>);

#[derive(Deserialize, Serialize)]
struct Stored {
    #[serde(default)]
    about: String,
    version: u32,
    #[serde(default)]
    files: BTreeMap<String, String>,
    #[serde(default)]
    checksum: String,
    /// The files that earlier releases would reject in `files`. They ignore this field.
    #[serde(default)]
    extra_files: BTreeMap<String, String>,
    #[serde(default)]
    extra_checksum: String,
}

impl Bundle {
    /// Checks that the files are those of a complete bundle.
    pub(super) fn new(files: impl IntoIterator<Item = (String, String)>) -> Result<Self, Failure> {
        let bundle = Self(files.into_iter().collect());
        let tls: &[&str] = if bundle.get(TLS).is_some() { &[TLS] } else { &[CA_CERT, CA_KEY] };
        let needed = [&[CLUSTER_KEY, USERS, TLS_NAMES], tls].concat();
        let is_known = |name: &str| is_config(name) || EXTRA_FILES.contains(&name) || needed.contains(&name);
        if let Some(name) = bundle.0.keys().find(|name| !is_known(name)) {
            return Err(Failure::usage(format!("unexpected file {name:?}")));
        }
        let config = bundle.configs().next().is_none().then_some(CONFIG);
        match needed.into_iter().find(|name| bundle.get(name).is_none()).or(config) {
            Some(name) => Err(Failure::usage(format!("{name} is missing"))),
            None => Ok(bundle),
        }
    }

    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        let remedy = format!("Copy {BUNDLE} again from a host of the cluster");
        // The parser's own message could quote a secret.
        let mut stored: Stored = serde_json::from_str(text)
            .map_err(|_| Failure::usage(format!("this is not a bundle, or only part of one. {remedy}")))?;
        if ![VERSION_1, VERSION_2].contains(&stored.version) {
            return Err(Failure::usage("a newer release wrote this bundle: upgrade this host's package"));
        }
        let has_extra = !stored.extra_files.is_empty() || !stored.extra_checksum.is_empty();
        if stored.checksum != checksum(&stored.files)
            || has_extra && stored.extra_checksum != checksum(&stored.extra_files)
        {
            return Err(Failure::usage(format!(
                "the bundle is damaged or was edited. {remedy}. To change it, edit that host's files and run \
                 `haystackctl bundle`"
            )));
        }
        if stored.version == VERSION_1 {
            for (_, text) in
                stored.files.iter_mut().filter(|(name, text)| is_config(name) && omits_mode(text))
            {
                *text = in_memory_mode(text);
            }
        }
        Self::new(
            stored.files.into_iter().chain(
                stored.extra_files.into_iter().filter(|(name, _)| EXTRA_FILES.contains(&name.as_str())),
            ),
        )
    }

    /// The bundle with the current files of the host in `dir`, without the settings that describe only that host.
    pub(super) fn of_host(dir: &Path) -> Result<Self, Failure> {
        Self::read(dir, |config| config.was_durable(dir))
    }

    /// The bundle with a backup's copy of a host's files. This host's state directories say nothing about that one.
    pub(super) fn of_backup(dir: &Path) -> Result<Self, Failure> {
        Self::read(dir, |_| None)
    }

    fn read(dir: &Path, was_durable: impl Fn(&Config) -> Option<bool>) -> Result<Self, Failure> {
        let configs = installed_configs(dir)?;
        let read = |name: &str| Ok::<_, Failure>((name.to_owned(), files::read(&dir.join(name))?));
        let key = instances::rotated_keys(dir)
            .map_or_else(|| read(CLUSTER_KEY), |text| Ok((CLUSTER_KEY.to_owned(), text)));
        let mut all = vec![key?, read(USERS)?, read(TLS_NAMES)?];
        all.extend(files::is_taken(dir, BACKUP).then(|| read(BACKUP)).transpose()?);
        all.extend(read(BOOTSTRAP).ok().filter(|(_, text)| mandate::is_from_init(text)));
        // New hosts get the kind of certificate that this one serves, since the applications trust that.
        let served = read(TLS)?;
        match authority_in(dir)?.filter(|authority| authority.has_issued(&served.1)) {
            Some(Authority { certificate, key }) => {
                all.extend([(CA_CERT.to_owned(), certificate), (CA_KEY.to_owned(), key)]);
            }
            None => all.push(served),
        }
        for name in configs {
            let (name, text) = read(&name)?;
            // A host with an earlier release would reject the repeated keys.
            let text = presets::without_overridden(&text);
            let config =
                Config::parse(&text).map_err(|problem| Failure::usage(format!("{name}: {problem}")))?;
            let mut text = statements::without(&text, &HOST_SETTINGS);
            let is_durable = (config.durable().or_else(|| was_durable(&config)))
                .unwrap_or_else(|| !text.contains(presets::MEMORY_MODE_COMMENT));
            // A new host has no state directory that would keep it in memory mode.
            if !is_durable && config.durable().is_none() {
                text = in_memory_mode(&text);
            }
            if let Some(shared) = site::without_own_metrics(&text) {
                text = shared;
            }
            // A cluster that has only its initial host has nobody to join.
            let configured = without_ports(&config.members());
            let has_others = |members: &Vec<String>| match &without_ports(members)[..] {
                [only] => !configured.contains(only),
                _ => true,
            };
            match config.current_members(dir).filter(has_others) {
                // Without `founders`, new hosts can only join, even if they have the addresses of the first ones.
                Some(members) if is_durable => text = statements::with_members(&text, "seeds", &members),
                // A cluster in memory mode bootstraps again after each total outage.
                Some(members) => {
                    let seeds = statements::list("seeds", &members);
                    text = statements::without(&text, &["seeds"]) + &seeds;
                }
                None => {}
            }
            all.push((name, text));
        }
        Self::new(all)
    }

    pub(super) fn to_text(&self) -> String {
        let (extra_files, files) =
            self.0.clone().into_iter().partition(|(name, _)| EXTRA_FILES.contains(&name.as_str()));
        let stored = Stored {
            about: ABOUT.to_owned(),
            version: VERSION_2,
            checksum: checksum(&files),
            files,
            extra_checksum: checksum(&extra_files),
            extra_files,
        };
        serde_json::to_string_pretty(&stored).expect("strings and a number are valid JSON") + "\n"
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter()
    }

    pub(super) fn configs(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().filter(|(name, _)| is_config(name))
    }

    pub(super) fn authority(&self) -> Option<Authority> {
        Some(Authority { certificate: self.get(CA_CERT)?.to_owned(), key: self.get(CA_KEY)?.to_owned() })
    }
}

fn omits_mode(config: &str) -> bool {
    Config::parse(config).is_ok_and(|config| config.durable().is_none())
}

fn in_memory_mode(config: &str) -> String {
    statements::with(&presets::without_overridden(config), "durable", "false")
}

fn checksum(files: &BTreeMap<String, String>) -> String {
    let joined: String = files.iter().flat_map(|(name, text)| [name, "\0", text, "\0"]).collect();
    format!("{:016x}", xxh3_64(joined.as_bytes()))
}

/// The configs of a host that `init --redis` or `install` has set up.
pub(super) fn installed_configs(dir: &Path) -> Result<Vec<String>, Failure> {
    let configs = files::configs_in(dir);
    if configs.is_empty() || !files::is_taken(dir, TLS_NAMES) {
        return Err(Failure::usage(format!(
            "{} was not set up by `haystackctl init --redis` or `haystackctl install`. For other clusters, copy and edit \
             the files by hand, and add hosts with `haystackctl init --join`",
            dir.display()
        )));
    }
    Ok(configs)
}

/// The authority of a host, unless its cluster was set up with the operator's certificate.
pub(super) fn authority_in(dir: &Path) -> Result<Option<Authority>, Failure> {
    let read = |name| files::read(&dir.join(name));
    files::is_taken(dir, CA_KEY)
        .then(|| Ok(Authority { certificate: read(CA_CERT)?, key: read(CA_KEY)? }))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_has_exactly_the_known_files() {
        let parse = |names: &[&str]| {
            let bundle = Bundle(names.iter().map(|name| ((*name).to_owned(), "text".to_owned())).collect());
            Bundle::parse(&bundle.to_text()).map(drop).map_err(|failure| failure.message)
        };
        let complete = [CLUSTER_KEY, USERS, TLS_NAMES, TLS, "instance-1.toml"];
        assert_eq!(parse(&complete), Ok(()));
        for index in 0..complete.len() {
            let rest = [&complete[..index], &complete[index + 1..]].concat();
            assert!(parse(&rest).unwrap_err().contains("is missing"), "{rest:?}");
        }
        for extra in ["../users", "/tmp/users", "instance-1.toml/x", "other.toml", CA_KEY] {
            assert!(
                parse(&[&complete[..], &[extra]].concat()).unwrap_err().contains("unexpected"),
                "{extra}"
            );
        }
    }
}
