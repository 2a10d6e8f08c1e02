//! `refresh`: keeps a host's files current. systemd runs it every hour, and whenever a daemon has stored a change.
//! `bundle` runs the steps that the bundle depends on.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::message::directory::{FOUNDERS_LIMIT, Standing};

use super::bundle::{Bundle, authority_in, installed_configs};
use super::files::{self, ADMIN_KEY, BOOTSTRAP, BUNDLE, CLUSTER_KEY, TLS, TLS_NAMES};
use super::{mandate, report, statements};
use crate::cli::{self, Options};
use crate::commands::addresses::Names;
use crate::commands::status;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::instances::{self, Config, MEMBERS};
use crate::{clock, state_dir};

/// A daemon that does not answer this soon is starting or stopped, and the known members stay.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The most rounds of one run. Later changes wait for the next.
const ROUNDS_MAX: usize = 20;
/// Exists from a change until the daemons have reloaded, so that the next run repeats a failed reload.
const RELOAD_PENDING: &str = ".reload";

/// A step, which adds the names of the files that it writes.
type Step = fn(&Path, &mut Vec<&'static str>) -> Result<(), Failure>;

/// Updates the keys, the certificate, the list of members and the bundle.
///
/// # Errors
/// If one of them cannot be updated. The others still are.
pub(crate) fn refresh(asked: &cli::Bundle, context: &Context) -> Result<Exit, Failure> {
    let dir = &asked.dir;
    let state_dirs = instances::state_dirs(dir);
    if !state_dirs.iter().any(|state_dir| state_dir::is_used(state_dir)) {
        say(
            "warning: no daemon has used the config's `state_dir`, so the cluster's current keys and members are unknown",
        );
    }
    let mut written = Vec::new();
    let mut failures = Vec::new();
    // systemd does not report changes that happen while this runs.
    for _ in 0..ROUNDS_MAX {
        let before = state_dir::stamp(&state_dirs);
        let steps: [Step; 5] = [keys, founded, certificate, members, existing_bundle];
        let _lock = files::lock(dir)?;
        failures = steps.iter().filter_map(|step| step(dir, &mut written).err()).collect();
        state_dir::await_replacements(&state_dirs);
        if state_dir::stamp(&state_dirs) == before {
            break;
        }
    }
    failures.extend(files::lock(dir).and_then(|_lock| reload(dir)).err());
    written.sort_unstable();
    written.dedup();
    let (text, json) = files::written(dir, written.iter().copied());
    if !failures.is_empty() {
        let messages: Vec<String> = failures.into_iter().map(|failure| failure.message).collect();
        return Err(Failure::usage(messages.join("\n")));
    }
    report(context, if written.is_empty() { "all files are current" } else { &text }, &json)
}

/// `bundle`: writes the bundle again from this host's current files.
///
/// # Errors
/// If a file is missing or unreadable, or the bundle cannot be written.
pub(crate) fn bundle(asked: &cli::Bundle, context: &Context) -> Result<Exit, Failure> {
    let dir = &asked.dir;
    installed_configs(dir)?;
    let _lock = files::lock(dir)?;
    prepare_bundle(dir)?;
    files::replace(dir, BUNDLE, &Bundle::of_host(dir)?.to_text())?;
    let (text, json) = files::written(dir, [BUNDLE]);
    report(context, &text, &json)
}

/// Runs the steps that the bundle depends on.
pub(super) fn prepare_bundle(dir: &Path) -> Result<(), Failure> {
    founded(dir, &mut Vec::new())?;
    members(dir, &mut Vec::new())
}

/// Brings the derived files and the daemons up to date, once a command has replaced secrets.
pub(super) fn follow_change(dir: &Path, written: &mut Vec<&'static str>) -> Result<(), Failure> {
    keys(dir, written)?;
    existing_bundle(dir, written)?;
    reload(dir)
}

/// Writes a file unless it has this text already.
pub(super) fn update(
    dir: &Path,
    name: &'static str,
    text: &str,
    written: &mut Vec<&'static str>,
) -> Result<(), Failure> {
    if files::read(&dir.join(name)).ok().as_deref() != Some(text) {
        files::replace(dir, name, text)?;
        written.push(name);
    }
    Ok(())
}

/// Writes the keys of the last rotation. A link points to a file that something else manages.
fn keys(dir: &Path, written: &mut Vec<&'static str>) -> Result<(), Failure> {
    let is_regular = |name| dir.join(name).symlink_metadata().is_ok_and(|it| it.is_file());
    let rotated = instances::rotated_keys(dir);
    if let Some(text) = rotated.as_ref().filter(|_| is_regular(CLUSTER_KEY)) {
        update(dir, CLUSTER_KEY, text, written)?;
    }
    // `key rotate` rewrites the cluster key of its own host, so the admin key is checked in any case.
    let text = rotated.or_else(|| files::read(&dir.join(CLUSTER_KEY)).ok());
    // The operator may have stored a key with fewer rights there.
    let old = files::read(&dir.join(ADMIN_KEY)).ok().and_then(|old| KeyRing::from_file_text(&old).ok());
    let Some(Role::Client(rights)) = old.map(|old| old.client_role()) else { return Ok(()) };
    let admin = text.and_then(|text| KeyRing::from_file_text(&text).ok()?.client_key(rights));
    admin.filter(|_| is_regular(ADMIN_KEY)).map_or(Ok(()), |text| update(dir, ADMIN_KEY, &text, written))
}

fn certificate(dir: &Path, written: &mut Vec<&'static str>) -> Result<(), Failure> {
    let Some(authority) = authority_in(dir)?.filter(|_| files::is_taken(dir, TLS)) else { return Ok(()) };
    let served = files::read(&dir.join(TLS))?;
    let Some(renewed) = authority.renew(&served, Duration::from_millis(clock::unix_ms()))? else {
        return Ok(());
    };
    request_reload(dir)?;
    update(dir, TLS, &renewed.to_pem(), written)
}

/// Notes that the cluster is founded. This asks no daemon, since one that is slow to answer would leave the mandate in place.
fn founded(dir: &Path, written: &mut Vec<&'static str>) -> Result<(), Failure> {
    // A hand-made cluster in memory mode may be meant to bootstrap again whenever its state directories are emptied.
    let is_lasting = |config: &Config| {
        !config.is_loopback() && (config.is_durable(dir) || files::is_taken(dir, TLS_NAMES))
    };
    if mandate::has_joined(dir) && instances::configs(dir).first().is_some_and(is_lasting) {
        update(dir, BOOTSTRAP, &mandate::follow(), written)?;
    }
    Ok(())
}

/// Notes the current members, if this host's cluster answers.
fn members(dir: &Path, written: &mut Vec<&'static str>) -> Result<(), Failure> {
    let Some(config) = instances::configs(dir).into_iter().next() else { return Ok(()) };
    // Without state, the host has never been a member, and whatever answers on its ports is not its cluster.
    if !instances::state_dirs(dir).iter().any(|state_dir| state_dir::is_used(state_dir)) {
        return Ok(());
    }
    let options = instances::of_host(Options { timeout: Some(STATUS_TIMEOUT), ..Options::default() }, dir);
    let view = Context::try_from(options).and_then(|context| status::ask_one(&context));
    let Some(view) = view.ok().filter(|view| view.base.standing == Standing::Member) else { return Ok(()) };
    let configured = config.members();
    let names = Names::resolve(&configured);
    let located = view.members().filter(|row| !row.addr.ip().is_unspecified());
    let mut current: Vec<String> = located.map(|row| names.endpoint(row.addr, row.addr.port())).collect();
    current.sort();
    current.dedup();
    current.truncate(FOUNDERS_LIMIT);
    let text = format!(
        "# The cluster's members, as `haystackctl refresh` last saw them. They count while the config names the same ones.\n{}{}",
        statements::list("configured", &configured),
        statements::list("current", &current)
    );
    update(dir, MEMBERS, &text, written)
}

fn existing_bundle(dir: &Path, written: &mut Vec<&'static str>) -> Result<(), Failure> {
    if !files::is_taken(dir, BUNDLE) || files::configs_in(dir).is_empty() {
        return Ok(());
    }
    update(dir, BUNDLE, &Bundle::of_host(dir)?.to_text(), written)
}

/// Call this before changing a file that the daemons read.
pub(super) fn request_reload(dir: &Path) -> Result<(), Failure> {
    files::replace(dir, RELOAD_PENDING, "")
}

/// Reloads the running daemons, if that was requested. Without the lock, it could clear another command's request.
pub(super) fn reload(dir: &Path) -> Result<(), Failure> {
    let marker = dir.join(RELOAD_PENDING);
    if !marker.exists() {
        return Ok(());
    }
    if instances::is_read_by_service(dir) {
        // This leaves stopped units alone, and restarts none that can reload (systemctl(1)).
        let words = ["try-reload-or-restart", "haystackd.service", "haystackd@*.service"];
        if !Command::new("systemctl").args(words).status().is_ok_and(|status| status.success()) {
            return Err(Failure::usage(
                "the files are written, but a daemon did not reload: see `journalctl --unit 'haystackd*'`",
            ));
        }
    } else {
        say("send SIGHUP to the daemons, so that they read the new files");
    }
    fs::remove_file(&marker).map_err(|error| files::cannot("delete", &marker, &error))
}
