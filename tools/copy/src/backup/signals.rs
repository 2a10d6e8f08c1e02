//! Ends a backup on SIGINT, SIGTERM, SIGHUP or SIGQUIT, without leaving its temporary file.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, thread};

use haystack_signals::{stop_signals, take_over};
use signal_hook::consts::SIGQUIT;
use signal_hook::{iterator, low_level};

use crate::clock::pause;
use crate::context::say;
use crate::failure::{Exit, Failure};
use crate::signals::failure;

/// How long the backup has to stop cleanly before the process is forced to exit. The backup may be blocked on a full
/// pipe or an unresponsive cluster.
const GRACE: Duration = Duration::from_secs(1);
/// How long to wait for the final message to be printed, since standard error may be blocked too.
const MESSAGE_WAIT: Duration = Duration::from_millis(50);

/// Tells a running backup to stop.
#[derive(Default)]
pub struct Signals {
    stop: OnceLock<Failure>,
    temporary: OnceLock<PathBuf>,
}

impl Signals {
    /// Starts the thread that waits for the first signal. Later signals are ignored.
    pub fn install() -> Result<Arc<Self>, Failure> {
        let caught = [stop_signals(), vec![SIGQUIT]].concat();
        let mut incoming = iterator::Signals::new(&caught).map_err(failure)?;
        take_over(&caught);
        let signals = Arc::new(Self::default());
        let shared = Arc::clone(&signals);
        let wait = move || {
            let Some(_) = incoming.forever().next() else { return };
            shared.abort(Failure::new(Exit::No, "interrupted"));
            pause(GRACE);
            // Ignore errors: the backup may have just removed or renamed the file itself.
            drop(shared.temporary.get().map(fs::remove_file));
            drop(thread::Builder::new().spawn(|| say("the backup was interrupted")));
            pause(MESSAGE_WAIT);
            low_level::exit(Exit::No as i32);
        };
        thread::Builder::new().name("signals".into()).spawn(wait).map_err(failure)?;
        Ok(signals)
    }

    /// Names the file to remove if the backup does not end in time.
    pub(super) fn set_temporary(&self, path: &Path) {
        self.temporary.get_or_init(|| path.to_owned());
    }

    /// Makes the backup end with this failure.
    pub fn abort(&self, failure: Failure) {
        self.stop.get_or_init(|| failure);
    }

    /// Fails once a signal has arrived, or the backup was aborted.
    pub(super) fn check(&self) -> Result<(), Failure> {
        self.stop.get().cloned().map_or(Ok(()), Err)
    }
}
