//! Reads the state directories of this host's daemons.
//!
//! This tool often runs as root, and the unprivileged daemon controls those directories. So no link in them is followed,
//! and no read can block or grow without a bound.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use haystack_wire::codec::Reader;
use haystack_wire::ids::NodeId;
use haystack_wire::keys::KeyRing;
use haystack_wire::message::directory::{NAME_LIMIT, SUCCEEDS_LIMIT};
use haystack_wire::message::shared::{SHARED_BYTES_MAX, SHARED_FILE, SharedConfig};
use rustix::fs::{Mode, OFlags};

/// Revocations and keys can take a configuration beyond the limit for new users.
const FILE_BYTES_MAX: u64 = 4 * SHARED_BYTES_MAX as u64;
/// The daemon replaces its identity file when it learns of a new member.
const IDENTITY_FILE: &str = "life";
/// How often, and at what interval, to look whether a replacement has ended.
const REPLACEMENT_CHECKS: usize = 500;
const REPLACEMENT_PAUSE: Duration = Duration::from_millis(10);
/// The lowest tag of a grant that names a cluster.
const GRANT_FOUNDED: u8 = 2;

/// The shared configuration in `dir`, if it has an intact one that this user may read.
pub(crate) fn shared(dir: &Path) -> Option<SharedConfig> {
    SharedConfig::from_file(&read(&dir.join(SHARED_FILE))?).ok()
}

/// The name and the ID of the latest daemon that has run in `dir`.
pub(crate) fn node(dir: &Path) -> Option<(String, NodeId)> {
    identity(dir).map(|(name, node, _)| (name, node))
}

/// Whether a daemon in `dir` has founded or joined a cluster.
pub(crate) fn has_joined(dir: &Path) -> bool {
    identity(dir).is_some_and(|(.., grant)| grant >= GRANT_FOUNDED)
}

/// Every version of the identity file begins with 16 bytes of magic, the name, a list of IDs, and the tag of the grant.
fn identity(dir: &Path) -> Option<(String, NodeId, u8)> {
    let bytes = read(&dir.join(IDENTITY_FILE))?;
    let mut reader = Reader::new(bytes.get(16..)?);
    let name = String::from_utf8(reader.bytes(NAME_LIMIT, "name").ok()?.to_vec()).ok()?;
    let count = reader.size(SUCCEEDS_LIMIT + 1, "IDs").ok()?;
    let node = NodeId(*reader.take(count * size_of::<NodeId>(), "IDs").ok()?.last_chunk()?);
    Some((name, node, reader.u8("grant").ok()?))
}

fn read(path: &Path) -> Option<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    file.metadata().ok().filter(fs::Metadata::is_file)?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// The keys that the daemons with these state directories use, if their key file has the `local` ones.
pub(crate) fn keys_in_effect(dirs: &[PathBuf], local: &KeyRing) -> KeyRing {
    let newest = dirs.iter().filter_map(|dir| shared(dir)).max_by_key(|shared| shared.version);
    newest.filter(|_| local.is_cluster()).map_or_else(|| local.clone(), |shared| shared.keys_over(local))
}

/// Whether a daemon has run in `dir`.
pub(crate) fn is_used(dir: &Path) -> bool {
    dir.join(IDENTITY_FILE).symlink_metadata().is_ok()
}

/// A value that differs once a daemon has replaced its shared configuration or its identity file.
pub(crate) fn stamp(dirs: &[PathBuf]) -> impl PartialEq + use<> {
    let of = |path| fs::symlink_metadata(path).ok().map(|it| (it.ino(), it.ctime(), it.ctime_nsec()));
    watched(dirs).map(of).collect::<Vec<_>>()
}

/// Waits briefly while a daemon is replacing one of those files. It writes the new one under a temporary name first.
#[expect(clippy::disallowed_methods, reason = "the wait is short, and the file may be left from a crash")]
pub(crate) fn await_replacements(dirs: &[PathBuf]) {
    let is_replacing = || watched(dirs).any(|path| path.with_extension("next").symlink_metadata().is_ok());
    for _ in (0..REPLACEMENT_CHECKS).take_while(|_| is_replacing()) {
        thread::sleep(REPLACEMENT_PAUSE);
    }
}

fn watched(dirs: &[PathBuf]) -> impl Iterator<Item = PathBuf> {
    dirs.iter().flat_map(|dir| [SHARED_FILE, IDENTITY_FILE].map(|name| dir.join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_that_has_begun_is_awaited() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [dir.path().to_owned()];
        let path = dir.path().join(IDENTITY_FILE);
        fs::write(path.with_extension("next"), "new").unwrap();
        let before = stamp(&dirs);
        let daemon = thread::spawn(move || fs::rename(path.with_extension("next"), path).unwrap());
        await_replacements(&dirs);
        assert!(stamp(&dirs) != before);
        daemon.join().unwrap();
    }

    #[test]
    fn only_a_regular_file_is_read() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [regular, linked, piped] = dirs.each_ref().map(|dir| dir.path().join(SHARED_FILE));
        fs::write(&regular, SharedConfig::default().to_file()).unwrap();
        std::os::unix::fs::symlink(&regular, linked).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(piped).status().unwrap().success());
        assert_eq!(dirs.each_ref().map(|dir| shared(dir.path()).is_some()), [true, false, false]);
    }
}
