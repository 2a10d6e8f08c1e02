//! Disk access before the event loop runs.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;

use signal_hook::consts::SIGHUP;
use signal_hook_mio::v1_0::Signals;
use slog::{Logger, warn};

use super::SLOW_DISK;
use crate::error::Failure;

/// Runs `access` on another thread, so that a stalled disk is logged and cannot keep the daemon from being stopped.
/// Returns `None` if a stop signal ended the wait; signals are checked every [`SLOW_DISK`].
///
/// # Errors
/// Those of `access`, or if no thread can be started.
pub(crate) fn interruptible<T: Send + 'static>(
    signals: &mut Signals,
    log: &Logger,
    access: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<Option<T>, Failure> {
    let mut warned = false;
    let warn_once = || {
        if !std::mem::replace(&mut warned, true) {
            warn!(log, "start-up is waiting for the state directory; check its disk");
        }
    };
    interruptible_with(signals, warn_once, access)
}

/// Like [`interruptible`], but calls `on_wait` every [`SLOW_DISK`] instead of logging.
///
/// # Errors
/// As for [`interruptible`].
pub(crate) fn interruptible_with<T: Send + 'static>(
    signals: &mut Signals,
    mut on_wait: impl FnMut(),
    access: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<Option<T>, Failure> {
    let (done, wait) = mpsc::sync_channel(1);
    let thread = thread::Builder::new().name("life".to_owned());
    let thread = thread
        .spawn(move || drop(done.send(access())))
        .map_err(Failure::system("start the identity file thread"))?;
    let mut reload = false;
    let result = loop {
        match wait.recv_timeout(SLOW_DISK) {
            Ok(result) => break result,
            Err(error) => assert_eq!(error, RecvTimeoutError::Timeout, "the identity file thread panicked"),
        }
        on_wait();
        for signal in signals.pending() {
            if signal != SIGHUP {
                return Ok(None);
            }
            reload = true;
        }
    };
    // The main thread adopts the ended thread's heap, with the records that it has loaded. Otherwise the next new thread
    // would, and that may never return memory.
    thread.join().expect("the thread has sent its result");
    haystack_allocator::release();
    if reload {
        // Raise the signal again for the event loop.
        signal_hook::low_level::raise(SIGHUP).map_err(Failure::system("defer a reload"))?;
    }
    result.map(Some)
}
