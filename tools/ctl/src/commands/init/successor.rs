//! `init --redis --from`: sets up a cluster that takes the place of a lost one, from one of its scheduled backups.

use std::fs;
use std::path::Path;

use haystack_status::END_ISOLATION;
use haystack_wire::keys::KeyRing;
use haystack_wire::message::shared::SharedConfig;

use super::bundle::Bundle;
use super::files::{self, BACKUP, CA_CERT, CA_KEY, CLUSTER_KEY, Files, TLS, TLS_NAMES, USERS};
use super::tls::{Identity, is_from_init};
use super::users::{has_user, users_in_effect};
use super::{layout, statements};
use crate::backup_folder::{self, CONFIG_COPY};
use crate::backup_settings::as_inherited;
use crate::cli::Init;
use crate::context::say;
use crate::failure::Failure;
use crate::instances::{self, CONFIG, Config};

/// The lost cluster's files, with the new hosts as initial members.
pub(super) fn files(asked: &Init, backup: &Path) -> Result<Files, Failure> {
    let shared = backup_folder::shared(backup)?;
    backup_folder::warn_of_changes(backup);
    let old = read_bundle(&backup.join(CONFIG_COPY), &shared)?;
    let instances = old.configs().filter(|(name, _)| *name != CONFIG).count() as u16;
    let founders =
        if instances == 0 { asked.hosts.clone() } else { layout::founders(&asked.hosts, instances)? };
    let mut files = Files::new();
    for (name, text) in old.files() {
        let text = match name.as_str() {
            CLUSTER_KEY => primary_key(text),
            USERS => users_in_effect(text, &shared),
            // Settings that were prepared for this host take the place of the backup's.
            BACKUP if !files::is_taken(&asked.dir, BACKUP) => backup_settings(text),
            _ if old.configs().any(|(config, _)| config == name) => config(name, text, &founders)?,
            _ => text.clone(),
        };
        files.push((name.clone(), text));
    }
    Ok(files)
}

/// Checks the config in a scheduled backup, as far as that is possible without knowing the new hosts.
///
/// # Errors
/// If it could not set them up.
pub(crate) fn check_backup(backup: &Path, shared: &SharedConfig) -> Result<(), Failure> {
    let dir = &backup.join(CONFIG_COPY);
    if [TLS_NAMES, CA_KEY].iter().any(|name| files::is_taken(dir, name)) {
        let bundle = read_bundle(dir, shared)?;
        // The bundle's configs may have been completed, so look at the files themselves.
        let is_empty = |name: &str| fs::metadata(dir.join(name)).is_ok_and(|it| it.len() == 0);
        if let Some((name, _)) = bundle.files().find(|(name, _)| *name != BACKUP && is_empty(name)) {
            return Err(Failure::usage(format!("{} is empty", dir.join(name).display())));
        }
        let Some(served) = bundle.get(TLS) else { return Ok(()) };
        if is_from_init(served) {
            return Err(Failure::usage(format!(
                "{CA_CERT} or {CA_KEY} in {} is missing or damaged",
                dir.display()
            )));
        }
        return Identity::parse(served, served).map(drop).map_err(|failure| failure.prefixed(TLS));
    }
    // Other clusters are set up by hand or by the chart, from files of any names.
    let configs = instances::configs(dir);
    let named = configs.iter().filter_map(|config| config.key_file.as_deref());
    // The chart's Secret has no config.
    let present = (configs.is_empty() || files::is_taken(dir, CLUSTER_KEY)).then_some(Path::new(CLUSTER_KEY));
    let mut key_files = named.filter(|path| path.iter().count() == 1).chain(present);
    key_files.try_for_each(|name| check_key(name, &files::read(&dir.join(name))?))
}

/// Reads the files that `init --redis` had written, and refuses those with which no host would serve.
fn read_bundle(dir: &Path, shared: &SharedConfig) -> Result<Bundle, Failure> {
    let bundle = Bundle::of_backup(dir)?;
    check_key(&dir.join(CLUSTER_KEY), bundle.get(CLUSTER_KEY).unwrap_or_default())?;
    let users = users_in_effect(bundle.get(USERS).unwrap_or_default(), shared);
    if !has_user(&users) {
        return Err(Failure::usage(format!("{} has no user", dir.join(USERS).display())));
    }
    bundle.authority().map(|authority| authority.issue(vec!["localhost".to_owned()])).transpose()?;
    Ok(bundle)
}

fn check_key(path: &Path, text: &str) -> Result<(), Failure> {
    if KeyRing::from_file_text(text).is_ok_and(|ring| ring.is_cluster()) {
        return Ok(());
    }
    Err(Failure::usage(format!("{} has no cluster key", path.display())))
}

fn config(name: &str, old: &str, founders: &[String]) -> Result<String, Failure> {
    let text = statements::with_members(old, "founders", founders);
    match Config::parse(&text).map_err(Failure::usage)?.missing_port() {
        None => Ok(text),
        Some(port) => Err(Failure::usage(format!(
            "the backup's {name} listens on port {port}: list the hosts with the ports of the lost cluster, or edit `listen` \
             in that file"
        ))),
    }
}

/// The original cluster may still be running, and copying its backups to the same place.
fn backup_settings(old: &str) -> String {
    say(&format!(
        "in case this is a rehearsal, the new cluster's backups will be isolated, and NOT run `copy`. {END_ISOLATION} after \
         the restore"
    ));
    as_inherited(old)
}

/// A backup may be from the middle of a key rotation, which the new cluster could not complete.
fn primary_key(text: &str) -> String {
    let primary = KeyRing::from_file_text(text).ok().and_then(|ring| ring.cluster_lines().next());
    primary.unwrap_or_else(|| text.to_owned())
}
