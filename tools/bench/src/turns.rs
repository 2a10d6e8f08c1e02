//! Measures several systems in alternating turns, so that a host whose speed varies affects them all alike.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haystack_wire::rng::Rng;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::report::Measured;

/// The minimum number of turns per measurement.
const TURNS: u32 = 20;
/// The longest turn. A longer measurement gets more turns, which makes the ratios steadier.
const TURN: Duration = Duration::from_millis(100);
/// The unmeasured time at the start of each turn. It keeps work that the previous system deferred out of the
/// measurement.
pub(crate) const WARM_UP: Duration = Duration::from_millis(100);

/// Measures one system for the given time.
pub(crate) type Run<'a> = Box<dyn Fn(Duration) -> Result<Measured, String> + 'a>;

/// Returns a flag that SIGINT, SIGTERM and SIGHUP set. Every measurement checks the flag and returns early, so that
/// processes and files are cleaned up.
pub(crate) fn catch_signals() -> Result<Arc<AtomicBool>, String> {
    let over = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&over)).map_err(|error| error.to_string())?;
    }
    Ok(over)
}

/// Fails once a signal has set the flag.
pub(crate) fn check(over: &AtomicBool) -> Result<(), String> {
    if over.load(Ordering::Relaxed) { Err("interrupted".to_owned()) } else { Ok(()) }
}

/// Measures each run for `duration` in total, and prints the results.
pub(crate) fn alternate(runs: &[Run<'_>], duration: Duration, over: &AtomicBool) -> Result<(), String> {
    let mut all: Vec<Option<Measured>> = runs.iter().map(|_| None).collect();
    let mut order = (0..runs.len()).collect::<Vec<_>>();
    let mut rng = Rng::from_u64(0);
    let turns = TURNS.max(duration.div_duration_f64(TURN) as u32);
    for _ in 0..turns {
        // Shuffle the order, so that a system does not always run after the same predecessor.
        rng.shuffle(&mut order);
        for at in order.iter().copied() {
            let measured = runs[at](duration / turns);
            let measured = check(over).and(measured)?;
            match &mut all[at] {
                Some(sum) => sum.add(&measured),
                none => *none = Some(measured),
            }
        }
    }
    all.iter().flatten().for_each(|measured| eprintln!("{}", measured.line()));
    Ok(())
}
