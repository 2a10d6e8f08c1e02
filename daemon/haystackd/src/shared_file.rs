//! The node's copy of the shared configuration, `state_dir/shared` (docs/internals/membership.md#shared-configuration).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use haystack_wire::message::shared::{SHARED_FILE, SharedConfig};
use slog::{Logger, warn};

use crate::error::Failure;
use crate::identity_file;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Reads the copy. A damaged one is left out, since the peers have it too.
///
/// # Errors
/// If the file exists, but cannot be read.
pub(crate) fn load(state_dir: &Path, log: &Logger) -> Result<SharedConfig, Failure> {
    let path = state_dir.join(SHARED_FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SharedConfig::default()),
        read => read.map_err(|source| Failure::StateDir { dir: state_dir.to_owned(), source })?,
    };
    Ok(SharedConfig::from_file(&bytes).unwrap_or_else(|error| {
        warn!(log, "the copy of the shared configuration is damaged; fetching it from the peers, with the keys of `key_file`";
            "path" => %path.display(), "error" => %error);
        SharedConfig::default()
    }))
}

/// The event loop's handle on the thread that writes the copy.
pub(crate) struct SharedWriter {
    requests: Sender<Arc<SharedConfig>>,
    results: Receiver<Arc<SharedConfig>>,
    is_writing: bool,
    /// The copy on disk.
    pub(crate) stored: Arc<SharedConfig>,
}

impl SharedWriter {
    /// Starts the thread, which calls `wake` after each write. The copy `stored` is on disk already.
    ///
    /// # Errors
    /// If no thread can be started.
    pub(crate) fn start(
        state_dir: PathBuf,
        stored: Arc<SharedConfig>,
        wake: impl Fn() + Send + 'static,
        log: Logger,
    ) -> io::Result<Self> {
        let (requests, requested) = mpsc::channel::<Arc<SharedConfig>>();
        let (done, results) = mpsc::channel();
        thread::Builder::new().name("shared".to_owned()).spawn(move || {
            for shared in requested {
                store_until_done(&state_dir, &shared.to_file(), &log);
                // This fails only if the loop has ended.
                let _ = done.send(shared);
                wake();
            }
        })?;
        Ok(Self { requests, results, is_writing: false, stored })
    }

    /// Works toward having `newest` on disk, one write at a time. Returns whether [`Self::stored`] has changed. Never blocks.
    pub(crate) fn advance(&mut self, newest: &Arc<SharedConfig>) -> bool {
        let written = self.results.try_recv().map(|shared| self.stored = shared).is_ok();
        self.is_writing &= !written;
        if !self.is_writing && !Arc::ptr_eq(newest, &self.stored) {
            self.is_writing = self.requests.send(Arc::clone(newest)).is_ok();
        }
        written
    }
}

fn store_until_done(state_dir: &Path, bytes: &[u8], log: &Logger) {
    let mut has_warned = false;
    while let Err(error) = store(state_dir, bytes) {
        if !std::mem::replace(&mut has_warned, true) {
            warn!(log, "cannot store the shared configuration; retrying until the state directory can be written";
                "error" => %error);
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "this thread has nothing else to do, and no event says that a disk works again"
        )]
        thread::sleep(RETRY_PAUSE);
    }
}

fn store(state_dir: &Path, bytes: &[u8]) -> io::Result<()> {
    identity_file::replace(&state_dir.join(SHARED_FILE), 0o600, bytes)?;
    File::open(state_dir)?.sync_all()
}
