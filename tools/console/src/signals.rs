//! Graceful shutdown on signals. A command that installs none of these handlers is terminated by the signal.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{io, thread};

use haystack_signals::{DUPLICATE_WINDOW, die_of, stop_signals, take_over};
use signal_hook::consts::{SIGHUP, SIGINT};
use signal_hook::flag;
use signal_hook::iterator::Signals;

use crate::clock::pause;
use crate::failure::Failure;

/// The time that a command gets after a stop signal to print its final report, which a full pipe or an unresponsive
/// cluster may block. It is shorter than the 10 s after which Docker sends SIGKILL.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(5);

/// The latest stop signal, or 0.
static RECEIVED: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);

/// Returns a flag that a stop signal sets, for a command that must clean up. A second signal ends the process.
///
/// # Errors
/// If the handlers cannot be installed.
pub fn stop_after_cleanup() -> Result<Arc<AtomicBool>, Failure> {
    catch(stop_signals(), None).map_err(failure)
}

/// Like [`stop_after_cleanup`], for a command that only has to print a final report. If the process is still running
/// `REPORT_WAIT_MAX` after the signal, it is terminated.
///
/// # Errors
/// If the handlers cannot be installed.
pub fn stop_after_report() -> Result<Arc<AtomicBool>, Failure> {
    catch(stop_signals(), Some(REPORT_WAIT_MAX)).map_err(failure)
}

/// As [`stop_after_report`], but only for Ctrl-C.
///
/// # Errors
/// If the handlers cannot be installed.
pub fn on_interrupt() -> Result<Arc<AtomicBool>, Failure> {
    catch(vec![SIGINT], Some(REPORT_WAIT_MAX)).map_err(failure)
}

/// Whether a stop signal was caught.
pub fn has_stop_signal() -> bool {
    RECEIVED.load(Ordering::SeqCst) != 0
}

/// If a stop signal was caught, terminates the process with that signal.
pub fn die_if_stopped() {
    if let signal @ 1.. = RECEIVED.load(Ordering::SeqCst) {
        die_of(signal as i32);
    }
}

/// The failure to install a handler.
pub fn failure(error: io::Error) -> Failure {
    Failure::usage(format!("cannot install signal handlers: {error}"))
}

fn catch(signals: Vec<i32>, limit: Option<Duration>) -> io::Result<Arc<AtomicBool>> {
    let stop = Arc::new(AtomicBool::new(false));
    let is_stopping = Arc::new(AtomicBool::new(false));
    let mut arrivals = Signals::new(&signals)?;
    for &signal in &signals {
        // A second SIGHUP does not force an exit: both the shell and the kernel may send one.
        if signal != SIGHUP {
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&is_stopping))?;
        }
        flag::register_usize(signal, Arc::clone(&RECEIVED), signal as usize)?;
        // Set the flag in the signal handler itself. If the same signal kills a pipe's writer, the command then sees
        // the flag before the end of its input.
        flag::register(signal, Arc::clone(&stop))?;
    }
    take_over(&signals);
    let result = Arc::clone(&stop);
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let Some(signal) = arrivals.forever().next() else { return };
        // Set the flag here too, in case the signal arrived before the flag's handler was registered.
        stop.store(true, Ordering::SeqCst);
        pause(DUPLICATE_WINDOW);
        is_stopping.store(true, Ordering::SeqCst);
        if let Some(limit) = limit {
            pause(limit);
            die_of(signal);
        }
    })?;
    Ok(result)
}
