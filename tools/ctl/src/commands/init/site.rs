//! `--zone` and `--metrics`: writes them to a host's configs, and decides what the other hosts inherit.
//!
//! A zone belongs to one host, and so does a metrics address that names one of its interfaces. The address of all interfaces,
//! or of loopback, suits every host. It travels in the bundle's configs, so the format of the bundle is not affected.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use haystack_input::routes::is_local;
use serde_json::Value;

use super::files::{self, CONFIG, Files};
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

/// Writes the settings to the configs among this host's files.
pub(super) fn apply(site: &Site, files: Files) -> Result<Files, Failure> {
    if let Some(ip) = site.metrics.map(|addr| addr.ip()).filter(|ip| !suits_all_hosts(*ip) && !is_local(*ip))
    {
        say(&format!(
            "warning: --metrics: this host lacks the address {ip}, and a daemon cannot start without it. Use one of its \
             own, or 0.0.0.0 for all of them"
        ));
    }
    files.into_iter().map(|(name, text)| with_settings(site, &name, &text).map(|text| (name, text))).collect()
}

/// Writes what suits all hosts to the configs among a new bundle's files.
pub(super) fn share(site: &Site, files: Files) -> Result<Files, Failure> {
    let shared = Site { zone: None, metrics: site.metrics.filter(|addr| suits_all_hosts(addr.ip())) };
    let mut files = apply(&shared, files)?;
    for (name, text) in &mut files {
        let is_config = name == CONFIG || instances::is_file_name(name);
        if is_config && site.zone.is_some() && !text.contains(ZONES_COMMENT) {
            text.extend(["\n", ZONES_COMMENT]);
        }
    }
    Ok(files)
}

/// A config for other hosts, if this one's metrics address would not suit them. They serve metrics on loopback.
pub(super) fn without_own_metrics(config: &str) -> Option<String> {
    let table: toml::Table = config.parse().ok()?;
    let own = metrics_address(table.get("metrics")?.as_str()?).filter(|addr| !suits_all_hosts(addr.ip()))?;
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, own.port()));
    Some(statements::with(config, "metrics", &format!("\"{loopback}\"")))
}

/// Whether an existing file equals the `wanted` one, once it has these settings. A host keeps its zone.
pub(super) fn agrees(site: &Site, name: &str, existing: &str, wanted: &str) -> bool {
    let without_zone = |text: &str| statements::without(text, &["zone"]).0;
    with_settings(site, name, existing).is_ok_and(|own| without_zone(&own) == without_zone(wanted))
}

/// Writes the settings to the existing configs in `dir`, and returns the names of those that have changed.
pub(super) fn update(site: &Site, dir: &Path) -> Result<Vec<String>, Failure> {
    let _lock = files::lock(dir)?;
    let mut changed = Vec::new();
    for name in files::configs_in(dir) {
        let old = files::read(&dir.join(&name))?;
        let new = with_settings(site, &name, &old)?;
        if new.contains(ZONES_COMMENT) && statements::without(&new, &["zone"]).1.is_empty() {
            say(&format!(
                "warning: the cluster uses zones, but {name} has none: repeat this command with --zone before you start \
                 the daemon"
            ));
        }
        if new != old {
            files::replace(dir, &name, &new)?;
            changed.push(name);
        }
    }
    Ok(changed)
}
