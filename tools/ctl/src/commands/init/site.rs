//! `--zone` and `--metrics`: writes them to a host's configs, and decides what the other hosts inherit.
//!
//! A zone belongs to one host, and so does a metrics address that names one of its interfaces. The address of all interfaces,
//! or of loopback, suits every host. It travels in the bundle's configs, so the format of the bundle is not affected.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use haystack_input::presets;
use haystack_input::routes::is_local;
use serde_json::Value;

use super::files::{self, BUNDLE, CONFIG, Files, is_config};
use super::statements;
use crate::cli::{Init, Site, metrics_address};
use crate::context::say;
use crate::failure::Failure;
use crate::instances;

/// Tells `install` that the cluster uses zones. Daemons and earlier releases ignore a comment.
const ZONES_COMMENT: &str = "# Each host of this cluster has a `zone`.\n";

fn suits_all_hosts(ip: IpAddr) -> bool {
    ip.is_unspecified() || ip.is_loopback()
}

/// The text that a config has under `key`.
fn setting(config: &str, key: &str) -> Option<String> {
    Some(presets::without_overridden(config).parse::<toml::Table>().ok()?.get(key)?.as_str()?.to_owned())
}

/// Refuses the settings of one host for files that all hosts will copy.
pub(super) fn check(asked: &Init) -> Result<(), Failure> {
    let Site { zone, metrics } = &asked.site;
    let problem = if asked.redis || asked.join || asked.hosts.len() == 1 {
        return Ok(());
    } else if zone.is_some() {
        "they would all have the same zone: add --redis, or set `zone` in each copy"
    } else if metrics.is_some_and(|addr| !suits_all_hosts(addr.ip())) {
        "only one of them has that metrics address: use --metrics 0.0.0.0"
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("without --redis, all hosts get a copy of this config, and {problem}")))
}

/// The file `name` with these settings, if it is a config. Instances take consecutive ports.
fn with_settings(site: &Site, name: &str, text: &str) -> Result<String, Failure> {
    let mut text = text.to_owned();
    let Some(number) = instances::number_of(name).or((name == CONFIG).then_some(1)) else { return Ok(text) };
    if let Some(zone) = &site.zone {
        text = statements::with(&text, "zone", &Value::from(zone.as_str()).to_string());
    }
    if let Some(first) = site.metrics {
        let port = first.port().checked_add(number.saturating_sub(1)).ok_or_else(|| {
            Failure::usage(format!("--metrics: the port for {name} would exceed 65535: use a lower one"))
        })?;
        text = statements::with(&text, "metrics", &format!("\"{}\"", SocketAddr::new(first.ip(), port)));
    }
    Ok(text)
}

/// The files with these settings. Refuses a metrics port that one of the host's daemons uses for Redis clients.
fn all_with_settings(site: &Site, files: &Files) -> Result<Files, Failure> {
    let edit = |(name, text): &(String, String)| Ok((name.clone(), with_settings(site, name, text)?));
    let files: Files = files.iter().map(edit).collect::<Result<_, Failure>>()?;
    let configs = || files.iter().filter(|(name, _)| is_config(name));
    let ports = |key| {
        configs().filter_map(move |(_, text)| Some(setting(text, key)?.parse::<SocketAddr>().ok()?.port()))
    };
    for key in ["resp", "resp_sentinel", "resp_cluster"] {
        if site.metrics.is_some()
            && let Some(port) = ports(key).find(|port| ports("metrics").any(|other| other == *port))
        {
            return Err(Failure::usage(format!(
                "--metrics: `{key}` already uses port {port}: choose another, or omit the port"
            )));
        }
    }
    Ok(files)
}

/// Writes the settings to the configs among this host's files.
pub(super) fn apply(site: &Site, files: Files) -> Result<Files, Failure> {
    if let Some(ip) = site.metrics.map(|addr| addr.ip()).filter(|ip| !suits_all_hosts(*ip) && !is_local(*ip))
    {
        say(&format!(
            "warning: --metrics: this host lacks the address {ip}, and a daemon cannot start without it. Use one of its \
             own, or 0.0.0.0 for all of them"
        ));
    }
    all_with_settings(site, &files)
}

/// Writes what suits all hosts to the configs among a new bundle's files.
pub(super) fn share(site: &Site, files: Files) -> Result<Files, Failure> {
    let shared = Site { zone: None, metrics: site.metrics.filter(|addr| suits_all_hosts(addr.ip())) };
    let mut files = apply(&shared, files)?;
    for (name, text) in &mut files {
        if is_config(name) && site.zone.is_some() && !text.contains(ZONES_COMMENT) {
            text.extend(["\n", ZONES_COMMENT]);
        }
    }
    Ok(files)
}

/// A config for other hosts, if this one's metrics address would not suit them. They serve metrics on loopback.
pub(super) fn without_own_metrics(config: &str) -> Option<String> {
    let own = metrics_address(&setting(config, "metrics")?).filter(|addr| !suits_all_hosts(addr.ip()))?;
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, own.port()));
    Some(statements::with(config, "metrics", &format!("\"{loopback}\"")))
}

/// Whether `install` has no reason to warn that an existing config differs from the `wanted` one. A host keeps its zone,
/// and an operator who passes a setting means to edit the existing config.
pub(super) fn is_expected(site: &Site, existing: &str, wanted: &str) -> bool {
    let without_zone = |text: &str| statements::without(&presets::without_overridden(text), &["zone"]);
    site.zone.is_some() || site.metrics.is_some() || without_zone(existing) == without_zone(wanted)
}

/// The command that sets up another host from a bundle with these configs.
pub(super) fn install_command<'a>(mut configs: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    let has_zones = configs.any(|(_, text)| text.contains(ZONES_COMMENT));
    format!("haystackctl install {BUNDLE}{}", if has_zones { " --zone ZONE" } else { "" })
}

/// Warns if the cluster uses zones, and a config among this host's files has none. `remedy` sets it.
pub(super) fn warn_of_missing_zone(files: &Files, remedy: &str) {
    for (name, text) in files {
        if is_config(name) && text.contains(ZONES_COMMENT) && setting(text, "zone").is_none() {
            say(&format!(
                "warning: the cluster uses zones, but {name} has none: {remedy} before you start the daemon"
            ));
        }
    }
}

/// Writes the settings to the existing configs in `dir`, and returns the names of those that have changed.
pub(super) fn update(site: &Site, dir: &Path) -> Result<Vec<String>, Failure> {
    let _lock = files::lock(dir)?;
    let read = |name: String| files::read(&dir.join(&name)).map(|text| (name, text));
    let old: Files = files::configs_in(dir).into_iter().map(read).collect::<Result<_, _>>()?;
    let mut new = all_with_settings(site, &old)?;
    warn_of_missing_zone(&new, "repeat this command with --zone");
    new.retain(|file| !old.contains(file));
    // Replacing a link would detach the config from whatever manages its target.
    if let Some(link) = files::names(&new).map(|name| dir.join(name)).find(|path| path.is_symlink()) {
        return Err(Failure::usage(format!(
            "{} is a symbolic link: set `zone` or `metrics` in its target",
            link.display()
        )));
    }
    new.into_iter().map(|(name, text)| files::replace(dir, &name, &text).map(|()| name)).collect()
}
