//! The directory of one scheduled backup (docs/reference/files.md#backup-format).

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

pub(crate) use haystack_copy::backup::DATA;
use haystack_status::Omission;
use haystack_wire::message::shared::{BACKUP_ISOLATION, SHARED_FILE, SharedConfig};
use xxhash_rust::xxh3::xxh3_64;

use crate::backup_passwords::{self, PasswordFiles};
use crate::backup_settings::Settings;
use crate::context::say;
use crate::failure::Failure;
use crate::instances::{self, BOOTSTRAP, BUNDLE, CLUSTER_KEY};
use crate::settings::{self, MEMORY_LIMIT, Records, Setting, Value};
use crate::state_dir;

/// The copy of the host's config directory.
pub(crate) const CONFIG_COPY: &str = "config";
/// The cluster's settings, as `config get` prints them.
const SETTINGS: &str = "settings";
/// A checksum and a name for each file, apart from [`DATA`], which has its own. [`SETTINGS`] comes last.
const CHECKSUMS: &str = "checksums";
/// No file that [`CHECKSUMS`] lists is larger.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The daemon reads no larger config, key or users file.
const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// The users and settings that `haystackctl` had changed when the backup in `folder` was taken.
///
/// # Errors
/// If the backup lacks them. Going on without them would bring back revoked passwords.
pub(crate) fn shared(folder: &Path) -> Result<SharedConfig, Failure> {
    state_dir::shared(folder).ok_or_else(|| {
        Failure::usage(format!(
            "{} is missing, unreadable or damaged: name the directory of one scheduled backup, and run this as its owner",
            folder.join(SHARED_FILE).display()
        ))
    })
}

/// The cluster's settings at the time of the backup. One without a file for them has only the memory limit, in `shared`.
///
/// # Errors
/// If that file is unreadable or invalid.
pub(crate) fn settings(
    folder: &Path,
    shared: &SharedConfig,
) -> Result<Vec<(&'static Setting, Value)>, Failure> {
    let path = folder.join(SETTINGS);
    let parsed = match read(&path) {
        Ok(bytes) => settings::parse_lines(&String::from_utf8_lossy(&bytes), |name| {
            say(&format!("warning: this release does not know the backup's setting {name:?}, and skips it"));
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Ok(vec![(settings::find(MEMORY_LIMIT)?, Value::Number(shared.memory_limit))])
        }
        Err(error) => Err(Failure::usage(error.to_string())),
    };
    parsed.map_err(|failure| {
        let remedy = "Correct the file, or delete it to do without these settings";
        Failure::usage(format!("{}: {}. {remedy}", path.display(), failure.message))
    })
}

/// The `backup.conf` of the host that took the backup, if it is there.
fn taken_with(folder: &Path) -> Option<Settings> {
    Settings::read(&folder.join(CONFIG_COPY).join("backup.conf")).ok()
}

/// Describes the caches that the backup lacks, if any.
pub(crate) fn omission(folder: &Path) -> Option<String> {
    // Release 0.5.0, which lacks this setting, omitted caches by default, and did not say so in the name.
    let omits_by_default = read(&folder.join(SETTINGS))
        .is_ok_and(|text| !String::from_utf8_lossy(&text).contains(BACKUP_ISOLATION));
    let omits =
        taken_with(folder).is_some_and(|it| !it.includes_caches || omits_by_default && !it.names_caches);
    if omits { Omission::of(&shared(folder).ok()?.caches()) } else { Omission::from_path(folder) }.describe()
}

/// The files that are missing, or have changed since the backup was taken. `None` if it has no checksums, like those of
/// release 0.4.0.
pub(crate) fn changed_files(folder: &Path) -> Option<Vec<String>> {
    let listed = match read(&folder.join(CHECKSUMS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !folder.join(SETTINGS).exists() => {
            return None;
        }
        bytes => bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default(),
    };
    // Without the last line, others may be missing too.
    if !listed.ends_with(&format!("  {SETTINGS}\n")) {
        return Some(vec![CHECKSUMS.to_owned()]);
    }
    let actual = checksums(folder);
    let changed = listed.lines().filter(|line| !actual.lines().any(|other| other == *line));
    Some(changed.map(|line| line.split_once("  ").map_or(CHECKSUMS, |(_, name)| name).to_owned()).collect())
}

/// Warns of [`changed_files`]. They stop no restore, because an operator may have adapted them to the new hosts.
pub(crate) fn warn_of_changes(folder: &Path) {
    if let Some(names) = changed_files(folder).filter(|names| !names.is_empty()) {
        say(&format!("warning: missing or changed since the backup was taken: {}", names.join(", ")));
    }
}

/// The text of [`CHECKSUMS`] for the files that are there and readable.
fn checksums(folder: &Path) -> String {
    let entries = fs::read_dir(folder.join(CONFIG_COPY)).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.map(|entry| Path::new(CONFIG_COPY).join(entry.file_name())));
    names.sort();
    names.extend([SHARED_FILE.into(), SETTINGS.into()]);
    let line = |name: &Path| {
        let checksum = xxh3_64(&read(&folder.join(name)).ok()?);
        Some(format!("{checksum:016x}  {}\n", name.to_string_lossy().replace('\n', "\\n")))
    };
    names.iter().filter_map(|name| line(name)).collect()
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Creates a directory that only its owner can enter, and any missing parents.
pub(crate) fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Stores everything apart from the data that a new cluster needs to take this one's place.
pub(crate) fn add_config(
    folder: &Path,
    config_dir: &Path,
    shared: &SharedConfig,
    settings: &Records,
) -> io::Result<()> {
    let copy = folder.join(CONFIG_COPY);
    create(&copy)?;
    // The named settings are among the others. Apart from the cache rules, the extension concerns only this cluster.
    let mut saved = shared.clone().without_extension();
    saved.extension.caches.clone_from(&shared.extension.caches);
    let password_files = PasswordFiles::of(config_dir);
    for entry in fs::read_dir(config_dir)? {
        let name = entry?.file_name();
        let path = config_dir.join(&name);
        // Links are followed, since Kubernetes presents each file of a Secret as one.
        let Some(metadata) = fs::metadata(&path).ok().filter(fs::Metadata::is_file) else { continue };
        if metadata.len() > CONFIG_BYTES_MAX {
            say(&format!("warning: the backup omits {}, which exceeds 1 MiB", path.display()));
        } else if let Some(text) =
            (name == CLUSTER_KEY).then(|| instances::rotated_keys(config_dir)).flatten()
        {
            write(&copy.join(name), text.as_bytes())?;
        } else if password_files.contains(&path) {
            match backup_passwords::salt(&path, &mut saved)? {
                Some(hash) => write(&copy.join(name), hash.as_bytes())?,
                None => say(&format!(
                    "warning: the backup omits {}, which holds no valid password",
                    path.display()
                )),
            }
        } else if name == BOOTSTRAP {
            // A host that is set up from these files by hand must not found an empty cluster.
            write(&copy.join(name), b"bootstrap = \"restore\"\n")?;
        } else if name != BUNDLE {
            write(&copy.join(name), &fs::read(path)?)?;
        }
    }
    write(&folder.join(SHARED_FILE), &saved.to_file())?;
    write(&folder.join(SETTINGS), settings.to_text().as_bytes())?;
    write(&folder.join(CHECKSUMS), checksums(folder).as_bytes())?;
    File::open(copy)?.sync_all()?;
    File::open(folder)?.sync_all()
}

fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::caches::CacheRules;

    use super::*;

    #[test]
    fn only_a_backup_of_release_0_5_omits_caches_by_default() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let mut shared = SharedConfig::default();
        shared.extension.caches = CacheRules::new(vec!["3".parse().unwrap()]).ok();
        fs::write(folder.join(SHARED_FILE), shared.to_file()).unwrap();
        create(&folder.join(CONFIG_COPY)).unwrap();
        for (settings, config, omits) in [
            ("backup_copy = default", "", true),
            ("backup_copy = default", "caches = true", false),
            ("backup_isolation = default", "", false),
            ("backup_isolation = default", "caches = false", true),
        ] {
            fs::write(folder.join(SETTINGS), settings).unwrap();
            fs::write(folder.join(CONFIG_COPY).join("backup.conf"), config).unwrap();
            assert_eq!(
                omission(folder).is_some_and(|it| it.contains("database 3")),
                omits,
                "{settings}; {config}"
            );
        }
    }
}
