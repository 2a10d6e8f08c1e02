//! The identity file, `state_dir/life`. One daemon locks it, and replaces it atomically.

mod startup;
mod writer;

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use haystack_core::directory::identity_file::{IdentityFileError, IdentityRecord};
use haystack_core::node::Identity;
use haystack_core::storage::{self, Error, IDENTITY};
use haystack_wire::ids::{Boot, NodeId};
use rustix::fs::FlockOperation;

use crate::disk::FileDisk;
use crate::error::Failure;
use crate::random;
pub(crate) use startup::{interruptible, interruptible_with};
pub(crate) use writer::Writer;

/// The size limit of the identity file in bytes, far above any valid size.
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Disk access that takes longer than this is logged (a hundred times a usual sync).
const SLOW_DISK: Duration = Duration::from_secs(1);

/// Exclusive access to the identity file.
#[derive(Debug)]
pub(crate) struct IdentityFile {
    path: PathBuf,
    /// The locked state directory. A lock on the file would be lost whenever a write replaces it.
    dir: File,
}

impl IdentityFile {
    /// Locks the state directory for this process, and creates it if it is missing.
    ///
    /// # Errors
    /// If another daemon has the directory, or it cannot be used.
    pub(crate) fn lock(state_dir: &Path) -> Result<Self, Failure> {
        Ok(Self { path: state_dir.join(IDENTITY), dir: lock(state_dir)? })
    }

    /// The state directory.
    pub(crate) fn dir(&self) -> &Path {
        self.path.parent().expect("the path ends with the file's name")
    }

    /// Locks the state directory of a node in memory mode, and reads its identity file or starts an empty one for
    /// `name`.
    ///
    /// # Errors
    /// As [`Self::lock`], or if the file is damaged.
    pub(crate) fn open(state_dir: &Path, name: &str) -> Result<(Self, IdentityRecord), Failure> {
        let file = Self::lock(state_dir)?;
        let bytes =
            read(&file.path).map_err(|source| Failure::StateDir { dir: state_dir.to_owned(), source })?;
        let persisted = match bytes.as_deref().map(IdentityRecord::decode) {
            None => IdentityRecord::fresh(name),
            Some(Ok(persisted)) => persisted,
            Some(Err(IdentityFileError::Newer)) => {
                return Err(Failure::storage(state_dir)(Error::Newer { path: IDENTITY.to_owned() }));
            }
            Some(Err(error)) => {
                return Err(Failure::IdentityDamaged { path: file.path, problem: error.to_string() });
            }
        };
        Ok((file, persisted))
    }

    /// Generates a new node ID, and persists it before any peer can learn it.
    ///
    /// # Errors
    /// If there is no randomness, or the file cannot be written.
    pub(crate) fn begin(&self, mut persisted: IdentityRecord) -> Result<Identity, Failure> {
        let node = NodeId::new(random::bytes()?, false);
        persisted.begin(node);
        self.store(&persisted.encode())?;
        Ok(Identity { node, boot: Boot::default(), persisted })
    }

    /// Replaces the contents; they are on disk when this returns.
    ///
    /// # Errors
    /// If the contents may not be durable. Retrying is safe, since each call writes a new file.
    pub(crate) fn store(&self, bytes: &[u8]) -> Result<(), Failure> {
        replace(&self.path, 0o640, bytes)
            .and_then(|()| self.dir.sync_all())
            .map_err(|source| Failure::IdentityWrite { path: self.path.clone(), source })
    }
}

/// Locks a directory for as long as the result lives, and creates it durably if need be.
///
/// # Errors
/// If another process has the directory, or it cannot be used.
pub(crate) fn lock(state_dir: &Path) -> Result<File, Failure> {
    let unusable = |source: io::Error| Failure::StateDir { dir: state_dir.to_owned(), source };
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(state_dir).map_err(unusable)?;
    let dir = File::open(state_dir).map_err(unusable)?;
    match rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            return Err(Failure::Locked { dir: state_dir.to_owned(), holder: lock_holder(&dir) });
        }
        Err(error) => return Err(unusable(error.into())),
    }
    // Sync even if the directory existed, since it may just have been moved here.
    sync_ancestors(state_dir).map_err(unusable)?;
    Ok(dir)
}

/// The identity file of a state directory, if it can be read.
pub(crate) fn peek(state_dir: &Path) -> Option<IdentityRecord> {
    IdentityRecord::decode(&read(&state_dir.join(IDENTITY)).ok()??).ok()
}

/// The members in the identity file. `None` if it is unreadable, or records no cluster.
pub(crate) fn members(state_dir: &Path) -> Option<Vec<SocketAddr>> {
    peek(state_dir).filter(|persisted| persisted.grant.cluster().is_some()).map(|persisted| persisted.members)
}

/// Whether a node has used `state_dir`, and nothing there shows that it was durable.
pub(crate) fn is_in_memory_mode(state_dir: &Path) -> bool {
    state_dir.join(IDENTITY).exists()
        && peek(state_dir).is_none_or(|persisted| persisted.durable_node().is_none())
        && match storage::has_data(&mut FileDisk::new(state_dir)) {
            Ok(has_data) => !has_data,
            // An unrelated file has the name of the data directory.
            Err(error) => matches!(error, Error::Io { kind: io::ErrorKind::NotADirectory, .. }),
        }
}

fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let mut bytes = Vec::new();
    // One byte beyond the limit is enough to detect an oversized file.
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// Makes the path to a state directory durable, whoever created it: a directory's entry is stored in its parent
/// (fsync(2)).
fn sync_ancestors(state_dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let device = state_dir.metadata()?.dev();
    for ancestor in state_dir.canonicalize()?.ancestors().skip(1) {
        if ancestor.metadata()?.dev() != device {
            break;
        }
        match File::open(ancestor).and_then(|dir| dir.sync_all()) {
            // An ancestor may be unreadable, or not support syncing.
            Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | ReadOnlyFilesystem) => {}
            other => other?,
        }
    }
    Ok(())
}

/// The process that holds the lock on `dir`, according to `/proc/locks`.
fn lock_holder(dir: &File) -> Option<u32> {
    let inode = format!(":{}", dir.metadata().ok()?.ino());
    let locks = std::fs::read_to_string("/proc/locks").ok()?;
    locks.lines().find_map(|line| {
        // `1: FLOCK  ADVISORY  WRITE 4711 fe:00:1234 0 EOF`
        let fields: Vec<&str> = line.split_whitespace().collect();
        let ours = fields.get(1) == Some(&"FLOCK") && fields.get(5)?.ends_with(&inode);
        if ours { fields.get(4)?.parse().ok() } else { None }
    })
}

/// Replaces a file atomically. The change is durable once the caller has synced the directory.
pub(crate) fn replace(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    let next = path.with_extension("next");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&next)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&next, path)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn new_node_id_is_persisted_and_becomes_the_next_predecessor() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("made/on/the/way");
        let (file, persisted) = IdentityFile::open(&state, "n1").unwrap();
        let first = file.begin(persisted).unwrap();
        assert_eq!(
            IdentityRecord::decode(&std::fs::read(state.join("life")).unwrap()).unwrap(),
            first.persisted
        );
        drop(file);
        let (file, persisted) = IdentityFile::open(&state, "n1").unwrap();
        assert_eq!(persisted, first.persisted);
        let second = file.begin(persisted).unwrap();
        assert_ne!(first.node, second.node);
        assert_eq!(second.persisted.predecessors().collect::<Vec<_>>(), [first.node]);
    }

    #[test]
    fn state_directory_cannot_be_opened_while_another_daemon_holds_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (file, persisted) = IdentityFile::open(dir.path(), "n1").unwrap();
        file.begin(persisted).unwrap();
        let refused = IdentityFile::open(dir.path(), "n1").unwrap_err();
        assert_matches!(&refused, Failure::Locked { .. }, "{refused}");
        drop(file);
        IdentityFile::open(dir.path(), "n1").unwrap();
    }

    #[test]
    fn damaged_identity_file_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (file, persisted) = IdentityFile::open(dir.path(), "n1").unwrap();
        file.begin(persisted).unwrap();
        drop(file);
        let path = dir.path().join("life");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.pop();
        for damaged in [bytes, Vec::new(), b"hello".to_vec()] {
            std::fs::write(&path, &damaged).unwrap();
            let refused = IdentityFile::open(dir.path(), "n1").unwrap_err();
            assert_matches!(&refused, Failure::IdentityDamaged { .. }, "{refused}");
            assert_eq!(std::fs::read(&path).unwrap(), damaged);
        }
    }

    #[test]
    fn state_dir_that_is_a_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        let refused = IdentityFile::open(&file, "n1").unwrap_err();
        assert!(refused.to_string().contains(&file.display().to_string()), "{refused}");
    }
}
