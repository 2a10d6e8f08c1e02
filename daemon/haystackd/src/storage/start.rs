//! Opens the state directory, and reports the progress of its replay.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use haystack_core::config::Config;
use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::node::Node;
use haystack_core::storage::{self, DATA, ForkDecision, Once, Opened, Original};
use haystack_wire::Instant;
use haystack_wire::rng::Rng;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use signal_hook_mio::v1_0::Signals;
use slog::{Logger, info, warn};

use super::ceiling;
use crate::advice;
use crate::clock;
use crate::config::memory::Ceilings;
use crate::disk::{FileDisk, Room};
use crate::error::Failure;
use crate::identity_file::{self, interruptible_with};
use crate::random;
use crate::report::Reporter;

/// The file system magic numbers of tmpfs and ramfs (statfs(2)).
const VOLATILE: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// The time between two log lines about a replay.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// What a durable node starts from.
pub(crate) enum Start {
    Opened(Box<Opened>),
    /// The directory stays closed until it is known whether this cluster is to be forked.
    Undecided(Original),
}

impl Start {
    pub(crate) fn into_node(self, config: Config, now: Instant, rng: Rng, log: Logger) -> Node {
        match self {
            Self::Opened(opened) => Node::durable(config, *opened, now, rng, log),
            Self::Undecided(origin) => Node::undecided(config, origin, now, rng, log),
        }
    }
}

/// Replays or initializes a state directory that this process has locked, once `quiesce` has returned. Returns `None` if a
/// stop signal came first.
///
/// # Errors
/// If the directory cannot be used.
pub(crate) fn open(
    dir: &Path,
    (config, ceilings): (&Config, Ceilings),
    (once, decision): (Once, Option<ForkDecision>),
    quiesce: impl FnOnce() + Send + 'static,
    signals: &mut Signals,
    reporter: Reporter,
    log: &Logger,
) -> Result<Option<Start>, Failure> {
    let mut disk = FileDisk::new(dir);
    // A default ceiling does not count, since it follows a lowered `memory_limit`.
    let memory = ceilings.configured().unwrap_or(u64::MAX).min(ceilings.available());
    let config = config.clone();
    let rng = Rng::from_seed(random::bytes()?);
    let bytes_read = disk.bytes_read();
    let path = dir.to_owned();
    let open_log = log.clone();
    let open = move || {
        let limit = if ceiling::is_lowered(&path, memory) { memory } else { ceilings.available() };
        let room = Arc::new(Room::new(memory, limit));
        disk.limit_memory(Arc::clone(&room));
        // The node cannot replace a data directory that is a mount point or a symbolic link. Refuse such a directory
        // only while it is empty, so that existing installations still start.
        if is_mount_or_link(&path.join(DATA)) && storage::has_data(&mut disk) == Ok(false) {
            return Err(Failure::MountedData { dir: path });
        }
        if let Some(token) = once.claim_moved(&mut disk, &config).map_err(Failure::storage(&path))? {
            warn!(open_log, "claimed the state directory as moved, because `storage_moved` names it"; "token" => token);
        }
        let undecided = match decision {
            Some(decision) => once.decide(&mut disk, decision).map(|()| None),
            None => once.prepare(&mut disk, &config),
        };
        if let Some(origin) = undecided.map_err(Failure::storage(&path))? {
            return Ok(Start::Undecided(origin));
        }
        // A lone node has no peers that a copy could disturb, and in a container it gets a new host name at each start.
        let foreign = identity_file::peek(&path)
            .filter(|persisted| persisted.name != config.name && !persisted.is_alone());
        let result = storage::open(&mut disk, &config, clock::unix_millis(), rng);
        let may_keep_id = |persisted: &IdentityRecord| match &result {
            Ok(opened) => Some(opened.node) == persisted.durable_node(),
            Err(error) => matches!(error, storage::Error::Relocated { .. }),
        };
        if let Some(persisted) = foreign.filter(may_keep_id) {
            advice::log_other_name(&open_log, &path, &persisted.name);
        }
        let opened = result.map_err(|error| match room.exhausted() {
            // The kernel's own needs never explain a quarter of the limit.
            Some(bytes) if bytes < limit / 4 * 3 => Failure::Crowded { dir: path.clone(), bytes },
            Some(bytes) => Failure::Memory { dir: path.clone(), bytes },
            None => Failure::storage(&path)(error),
        })?;
        ceiling::record(&path, ceilings.configured());
        Ok(Start::Opened(Box::new(opened)))
    };
    let began = clock::now();
    let mut reported = 0;
    let mut logged = 0;
    let mut next_log = began;
    let mut on_wait = || {
        let read = bytes_read.load(Ordering::Relaxed);
        let has_advanced = std::mem::replace(&mut reported, read) < read;
        // Report only real progress, so that systemd times out a stuck replay.
        if has_advanced {
            reporter.progress(&format!("replaying the state directory: {} MiB read", read >> 20));
        }
        if clock::now() >= next_log {
            next_log = clock::now() + LOG_INTERVAL;
            if std::mem::replace(&mut logged, read) < read {
                info!(log, "replaying the state directory"; "read_bytes" => read);
            } else {
                warn!(log, "start-up is waiting for the state directory; check its disk");
            }
        }
    };
    // This step of its own lets the main thread return the memory of an earlier node before the replay takes more.
    let quiesce = || {
        quiesce();
        Ok(())
    };
    if interruptible_with(signals, &mut on_wait, quiesce)?.is_none() {
        return Ok(None);
    }
    info!(log, "loading the state directory"; "dir" => %dir.display(), "memory_bytes" => memory);
    let opened = match interruptible_with(signals, on_wait, open)? {
        Some(Start::Opened(opened)) => opened,
        other => return Ok(other),
    };
    if is_volatile(dir) {
        warn!(log, "the state directory is on a memory file system, so its data will not survive a reboot; move it to a disk";
            "dir" => %dir.display());
    }
    opened.notices.iter().for_each(|notice| advice::log_notice(log, dir, opened.node, notice));
    info!(log, "state directory opened"; "id" => opened.node.short(), "replicas" => opened.stored.replicas.len(),
        "read_bytes" => bytes_read.load(Ordering::Relaxed),
        "took_ms" => clock::now().saturating_since(began).as_millis() as u64);
    Ok(Some(Start::Opened(opened)))
}

fn is_mount_or_link(path: &Path) -> bool {
    let stats = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    path.is_symlink() || stats.is_ok_and(|stats| stats.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Whether a directory is on a memory file system.
pub(crate) fn is_volatile(dir: &Path) -> bool {
    rustix::fs::statfs(dir).is_ok_and(|stats| VOLATILE.contains(&(stats.f_type as u32)))
}

/// Checks that `dir` holds no durable data, which a node in memory mode would silently ignore.
///
/// # Errors
/// If there is such data.
pub(crate) fn refuse_durable_data(dir: &Path) -> Result<(), Failure> {
    match storage::has_data(&mut FileDisk::new(dir)) {
        Ok(false) => Ok(()),
        Ok(true) => Err(Failure::NotDurable { dir: dir.to_owned() }),
        // The data directory's path is taken by an unrelated file, so there is no durable data.
        Err(storage::Error::Io { kind: std::io::ErrorKind::NotADirectory, .. }) => Ok(()),
        Err(error) => Err(Failure::storage(dir)(error)),
    }
}
