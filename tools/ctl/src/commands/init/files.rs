//! The files in a host's config directory: their names, their modes, and how they are written.

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use schemars::JsonSchema;
use serde::Serialize;

use crate::failure::Failure;
use crate::instances::{self, CONFIG_DIR};
pub(super) use crate::instances::{BOOTSTRAP, BUNDLE, CLUSTER_KEY, CONFIG, TLS_NAMES};
use crate::state_dir;

pub(super) const ADMIN_KEY: &str = "admin.key";
/// The settings of the scheduled backups, which run only on hosts that have this file.
pub(super) const BACKUP: &str = "backup.conf";
pub(super) const USERS: &str = "users";
pub(super) const CA_CERT: &str = "ca.crt";
pub(super) const CA_KEY: &str = "ca.key";
/// The Redis port's certificate chain and key. They share a file, so that one rename renews both.
pub(super) const TLS: &str = "redis.pem";

/// The only setting in the Debian package's default config, which may be replaced.
const UNTOUCHED: &str = "founders = [\"127.0.0.1:7400\"]";

/// The name and text of each file, in the order of writing.
pub(super) type Files = Vec<(String, String)>;

/// The package's directory gives new files the daemon's group, so 0640 means root and the daemon.
fn mode(name: &str) -> u32 {
    match name {
        ADMIN_KEY | BACKUP | BUNDLE | CA_KEY => 0o600,
        CLUSTER_KEY | USERS | TLS => 0o640,
        _ => 0o644,
    }
}

/// Whether a file exists and must not be overwritten.
pub(super) fn is_taken(dir: &Path, name: &str) -> bool {
    let path = dir.join(name);
    path.symlink_metadata().is_ok() && (name != CONFIG || !is_untouched(&path))
}

fn is_untouched(path: &Path) -> bool {
    let says = |line: &&str| !line.is_empty() && !line.starts_with('#');
    fs::read_to_string(path).is_ok_and(|text| text.lines().map(str::trim).filter(says).eq([UNTOUCHED]))
}

pub(super) fn is_config(name: &str) -> bool {
    name == CONFIG || instances::is_file_name(name)
}

/// The names of the configs in `dir`, of a single daemon and of instances.
pub(super) fn configs_in(dir: &Path) -> Vec<String> {
    let single = is_taken(dir, CONFIG).then(|| CONFIG.to_owned());
    single.into_iter().chain(instances::files_in(dir)).collect()
}

pub(super) fn in_the_way(dir: &Path, name: &str) -> Failure {
    Failure::usage(format!(
        "{} already exists; nothing was written. Overwriting it could make its cluster inaccessible: move it away, or \
         use another --dir",
        dir.join(name).display()
    ))
}

/// Refuses a host whose service has already run, as in a trial. Its daemon would take the new key to its old cluster, which
/// would then fence the new one for being younger. `otherwise` ends the message.
pub(super) fn check_no_former_cluster(dir: &Path, otherwise: &str) -> Result<(), Failure> {
    match former_cluster(Path::new("/var/lib")).filter(|_| dir == Path::new(CONFIG_DIR)) {
        None => Ok(()),
        Some(cleanup) => Err(Failure::usage(format!(
            "a daemon has already run on this host; nothing was written. If you no longer need its data, run `{cleanup}`, \
             and repeat this command{otherwise}"
        ))),
    }
}

/// The command that removes the units' state directories in `parent`, if a daemon has used one.
fn former_cluster(parent: &Path) -> Option<String> {
    let units = [
        ("haystack", "haystack", "haystackd"),
        ("haystack@instance-1", "haystack@instance-*", "haystackd.target"),
    ];
    let (_, all, unit) = units.into_iter().find(|(first, ..)| state_dir::is_used(&parent.join(first)))?;
    Some(format!("systemctl stop {unit} && rm -r {}", parent.join(all).display()))
}

/// Replacing a link would detach the file from whatever manages its target.
pub(super) fn check_no_links<'a>(
    dir: &Path,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<(), Failure> {
    let links = Vec::from_iter(names.into_iter().filter(|name| dir.join(name).is_symlink()));
    if links.is_empty() {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "cannot replace a symbolic link ({} in {}); nothing was written. Change its target, or put a copy in its place",
        links.join(", "),
        dir.display()
    )))
}

pub(super) fn read(path: &Path) -> Result<String, Failure> {
    haystack_input::text::read_file(path).map_err(|error| cannot("read", path, &error))
}

pub(super) fn cannot(verb: &str, path: &Path, error: &io::Error) -> Failure {
    let remedy = if error.kind() == io::ErrorKind::PermissionDenied { ". Run this as root" } else { "" };
    Failure::usage(format!("cannot {verb} {}: {error}{remedy}", path.display()))
}

/// Writes all of these new files, or none.
pub(super) fn create(dir: &Path, files: &Files) -> Result<(), Failure> {
    fs::create_dir_all(dir).map_err(|error| cannot("create", dir, &error))?;
    for (done, (name, text)) in files.iter().enumerate() {
        // The files written so far would make the next attempt fail.
        let undo =
            |_: &Failure| files[..done].iter().for_each(|(name, _)| drop(fs::remove_file(dir.join(name))));
        write(dir, name, text, None).inspect_err(undo)?;
    }
    Ok(())
}

/// Keeps other commands from changing the files in `dir`, for as long as the result lives.
pub(super) fn lock(dir: &Path) -> Result<File, Failure> {
    File::open(dir).and_then(|file| file.lock().map(|()| file)).map_err(|error| cannot("lock", dir, &error))
}

/// Writes a file that may exist, under the [`lock`]. It keeps its owner and group, so that the daemon can still read it,
/// and gains no permission.
pub(super) fn replace(dir: &Path, name: &str, text: &str) -> Result<(), Failure> {
    // What a crash has left must not stop the renewals for good.
    drop(fs::remove_file(dir.join(name).with_extension("next")));
    write(dir, name, text, fs::metadata(dir.join(name)).ok().as_ref())
}

/// Writes a file atomically and durably. It never has wider permissions than its mode.
fn write(dir: &Path, name: &str, text: &str, old: Option<&Metadata>) -> Result<(), Failure> {
    let mode = mode(name) & old.map_or(u32::MAX, Metadata::mode);
    let path = dir.join(name);
    let next = path.with_extension("next");
    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next);
    let mut file = opened.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::usage(format!(
            "cannot write {}: it exists. Unless another haystackctl is writing here, delete it and try again",
            next.display()
        )),
        _ => cannot("write", &path, &error),
    })?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| old.map_or(Ok(()), |old| fchown(&file, Some(old.uid()), Some(old.gid()))))
        .and_then(|()| file.set_permissions(Permissions::from_mode(mode)))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&next, &path))
        .and_then(|()| File::open(dir)?.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(&next))).map_err(|error| cannot("write", &path, &error))
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct WrittenJson {
    /// The paths of the written files.
    written: Vec<String>,
}

/// The report of the written files, as text and as JSON.
pub(super) fn written<'a>(dir: &Path, names: impl IntoIterator<Item = &'a str>) -> (String, WrittenJson) {
    let names: Vec<&str> = names.into_iter().collect();
    let paths: Vec<String> = names.iter().map(|name| dir.join(name).display().to_string()).collect();
    let text = match &names[..] {
        [] => format!("{} has this cluster's files already", dir.display()),
        _ => format!("wrote {} in {}", names.join(", "), dir.display()),
    };
    (text, WrittenJson { written: paths })
}

pub(super) fn names(files: &Files) -> impl Iterator<Item = &str> {
    files.iter().map(|(name, _)| name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_state_directory_is_found_by_its_identity_file() {
        for name in ["haystack", "haystack@instance-1"] {
            let parent = tempfile::tempdir().unwrap();
            fs::create_dir_all(parent.path().join(name).join("data")).unwrap();
            assert_eq!(former_cluster(parent.path()), None);
            fs::write(parent.path().join(name).join("life"), "").unwrap();
            assert!(former_cluster(parent.path()).unwrap().contains(name.trim_end_matches('1')));
        }
    }

    #[test]
    fn the_debian_default_config_is_recognized_as_unmodified() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        assert!(is_untouched(&root.join("daemon/haystackd/haystackd.toml")));
    }
}
