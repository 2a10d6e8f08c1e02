//! Lets SIGINT, SIGTERM and SIGHUP end a measurement by an error, so that processes and files are cleaned up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::Fallible;

static IS_REQUESTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// From now on, the signals only set a flag, which every long loop must check.
pub(crate) fn catch() -> Fallible<()> {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&IS_REQUESTED))?;
    }
    Ok(())
}

pub(crate) fn is_requested() -> bool {
    IS_REQUESTED.load(Ordering::Relaxed)
}

/// Fails once a signal has arrived.
pub(crate) fn check() -> Fallible<()> {
    if is_requested() { Err("interrupted".into()) } else { Ok(()) }
}
