//! The directory of one scheduled backup (docs/reference/backup-format.md).

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use haystack_wire::message::shared::{SHARED_FILE, SharedConfig};

use crate::context::say;
use crate::failure::Failure;
use crate::instances::{self, BUNDLE, CLUSTER_KEY};
use crate::state_dir;

/// The backup file.
pub(crate) const DATA: &str = "data.backup";
/// The copy of the host's config directory.
pub(crate) const CONFIG_COPY: &str = "config";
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

/// Creates a directory that only its owner can enter, and any missing parents.
pub(super) fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Stores everything apart from the data that a new cluster needs to take this one's place.
pub(super) fn add_config(folder: &Path, config_dir: &Path, shared: &SharedConfig) -> io::Result<()> {
    let copy = folder.join(CONFIG_COPY);
    create(&copy)?;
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
        } else if name != BUNDLE {
            write(&copy.join(name), &fs::read(path)?)?;
        }
    }
    write(&folder.join(SHARED_FILE), &shared.to_file())?;
    File::open(copy)?.sync_all()?;
    File::open(folder)?.sync_all()
}

fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
