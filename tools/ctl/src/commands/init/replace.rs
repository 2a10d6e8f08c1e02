//! `install --replace`: brings a host that is already set up to the state of a bundle.
//!
//! It takes a flag, because nothing in two sets of keys shows which is newer, and scripts install saved bundles for years.

use std::path::Path;

use haystack_input::presets;
use haystack_wire::keys::KeyRing;

use super::bundle::{Bundle, HOST_SETTINGS, authority_in};
use super::files::{
    self, ADMIN_KEY, BACKUP, BOOTSTRAP, CA_CERT, CA_KEY, CLUSTER_KEY, Files, TLS, TLS_NAMES, USERS, is_config,
};
use super::tls::{has_names_of, is_from_init};
use super::{mandate, refresh, statements};
use crate::cli::Install;
use crate::clock::unix_ms;
use crate::context::say;
use crate::failure::Failure;
use crate::instances::{self, Config};
use crate::{backup_folder, state_dir};

pub(super) const KEPT_CERTIFICATE: &str =
    "warning: kept this host's own certificate. To replace it, pass --tls-cert and --tls-key";
/// Holds the former files. Backups leave subdirectories out.
const REPLACED: &str = "replaced";
/// The files that are the same on all hosts.
const SHARED: [&str; 4] = [CLUSTER_KEY, USERS, CA_CERT, CA_KEY];

/// Whether `--replace` would update this file on a host that shares a key with the bundle.
pub(super) fn covers(dir: &Path, name: &str, own: &str, wanted: &str) -> bool {
    SHARED.contains(&name)
        || [ADMIN_KEY, TLS, TLS_NAMES].contains(&name)
        || is_config(name) && !mandate::has_joined(dir) && members(own) != members(wanted)
}

/// The refusal of a bundle that shares no key with the host. It has the whole remedy.
pub(super) fn refusal(dir: &Path, name: &str) -> Failure {
    let remedy = if mandate::has_joined(dir) {
        "This host has a cluster's data. If this is the current bundle of that very cluster, repeat the command with \
         --replace --keep-data"
    } else {
        "If this bundle is the current one, repeat the command with --replace"
    };
    Failure::usage(format!(
        "{} already exists, and differs from the bundle's; nothing was written. One of the two is outdated, or belongs to \
         another cluster. {remedy}",
        dir.join(name).display()
    ))
}

/// Replaces the outdated ones among the existing files, and returns their names. `wanted` has the files of a new host.
pub(super) fn outdated_files(
    asked: &Install,
    bundle: &Bundle,
    wanted: &Files,
    shares_key: bool,
) -> Result<Vec<String>, Failure> {
    let dir = &asked.dir;
    let _lock = files::lock(dir)?;
    let has_joined = mandate::has_joined(dir);
    // With the key of another cluster, this host's daemon could fence that cluster.
    if has_joined && !shares_key && !asked.keep_data {
        return Err(refusal(dir, CLUSTER_KEY));
    }
    check_keys_apply(dir, bundle)?;
    check_authority(dir, bundle, shares_key)?;
    let mandate =
        (BOOTSTRAP.to_owned(), mandate::of_install(bundle.get(BOOTSTRAP).unwrap_or_default(), unix_ms()));
    let mut former = Files::new();
    let mut changed = Files::new();
    // The cluster key comes last, so that a second attempt after a crash makes the same choices.
    for (name, text) in wanted.iter().chain([&mandate]).rev().filter(|(name, _)| files::is_taken(dir, name)) {
        let own = files::read(&dir.join(name))?;
        let new = match name.as_str() {
            name if SHARED.contains(&name) => text.clone(),
            TLS if asked.certificate.tls_cert.is_some() => text.clone(),
            TLS => certificate(bundle, &own, text)?,
            TLS_NAMES => with_lines_of(&own, text),
            BACKUP if own != *text => {
                say(&format!(
                    "warning: kept this host's {BACKUP}, which differs from the bundle's: check its `copy`"
                ));
                continue;
            }
            // A member knows its peers, and its settings may differ on purpose.
            _ if has_joined => continue,
            BOOTSTRAP if !shares_key => text.clone(),
            name if is_config(name) && (!shares_key || members(&own) != members(text)) => {
                config(asked, &own, text)
            }
            _ => continue,
        };
        if new != own {
            former.push((name.clone(), own));
            changed.push((name.clone(), new));
        }
    }
    files::check_no_links(dir, files::names(&changed))?;
    if !former.is_empty() {
        let kept = dir.join(REPLACED).join(unix_ms().to_string());
        backup_folder::create(&kept).map_err(|error| files::cannot("create", &kept, &error))?;
        files::create(&kept, &former)?;
        say(&format!("the former files are in {}", kept.display()));
    }
    refresh::request_reload(dir)?;
    changed.into_iter().map(|(name, text)| files::replace(dir, &name, &text).map(|()| name)).collect()
}

/// Refuses a bundle from before a `key rotate`. The daemons would ignore its key, but not its other secrets.
fn check_keys_apply(dir: &Path, bundle: &Bundle) -> Result<(), Failure> {
    let keys = KeyRing::from_file_text(bundle.get(CLUSTER_KEY).unwrap_or_default()).ok();
    let state_dirs = instances::state_dirs(dir);
    if keys.is_some_and(|it| state_dir::keys_in_effect(&state_dirs, &it).cluster_keys().ne(it.cluster_keys()))
    {
        return Err(Failure::usage(
            "the bundle is older than this host's cluster key; nothing was written. Run `haystackctl bundle` on a running \
             member, and install that one",
        ));
    }
    Ok(())
}

/// Refuses a bundle that would bring back a retired CA, which applications no longer trust, and which may have leaked.
fn check_authority(dir: &Path, bundle: &Bundle, shares_key: bool) -> Result<(), Failure> {
    let Some((bundled, own)) = bundle.authority().zip(authority_in(dir).ok().flatten()) else {
        return Ok(());
    };
    // The age of another cluster's CA means nothing.
    let is_same_cluster = shares_key || bundled.has_issued(&own.certificate);
    if is_same_cluster && (bundled.predates(&own) || bundled.revives_retired(&own)) {
        return Err(Failure::usage(format!(
            "a CA in the bundle is older than this host's; nothing was written. Run `haystackctl bundle` on a running member \
             whose CA `haystackctl status` does not report, and install that one. To return to the older CA, first move \
             {CA_CERT} and {CA_KEY} away"
        )));
    }
    Ok(())
}

/// The certificate for a host that has `served` one so far, where a new host would get the `fresh` one.
fn certificate(bundle: &Bundle, served: &str, fresh: &str) -> Result<String, Failure> {
    let authority = bundle.authority();
    // Clients may use any name of the operator's own certificate.
    let is_successor = authority.is_none() && has_names_of(fresh, served);
    if !is_from_init(served) && !is_successor {
        say(KEPT_CERTIFICATE);
        return Ok(served.to_owned());
    }
    let Some(authority) = authority else { return Ok(fresh.to_owned()) };
    Ok(authority.take_over(served, fresh)?.map_or_else(|| served.to_owned(), |it| it.to_pem()))
}

fn with_lines_of(own: &str, other: &str) -> String {
    let missing = other.lines().filter(|line| own.lines().all(|it| it.trim() != line.trim()));
    missing.fold(own.to_owned(), |text, line| format!("{}\n{line}\n", text.trim_end()))
}

fn members(config: &str) -> Option<(Vec<String>, Vec<String>)> {
    Config::parse(config).ok().map(|it| (it.members(), it.founders))
}

/// The `fresh` config with the settings that describe this host. `--zone` and `--metrics` are applied afterwards.
fn config(asked: &Install, own: &str, fresh: &str) -> String {
    let own: toml::Table = presets::without_overridden(own).parse().unwrap_or_default();
    let is_given = |key: &&str| asked.announce.is_some() && ["advertise", "resp_announce"].contains(key);
    let keys = HOST_SETTINGS.into_iter().chain(["metrics", "state_dir"]).filter(|key| !is_given(key));
    keys.filter_map(|key| Some((key, serde_json::Value::from(own.get(key)?.as_str()?))))
        .fold(fresh.to_owned(), |text, (key, value)| statements::with(&text, key, &value.to_string()))
}
