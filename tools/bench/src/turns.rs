//! Measures several systems in alternating turns, so that a host whose speed varies affects them all alike.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haystack_wire::rng::Rng;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::report::Measured;

/// Each measurement is made in so many parts at least, in turns with those that it is compared with.
const TURNS: u32 = 20;
/// A longer one has more parts and not longer ones: only so do ratios become steadier.
const TURN: Duration = Duration::from_millis(100);
/// Each part runs for so long before it counts. Systems put work off, etcd its commits for 100 ms: without this they would do it
/// in the time of the next one.
pub(crate) const WARM_UP: Duration = Duration::from_millis(100);

/// Something to measure, for as long as is said.
pub(crate) type Run<'a> = Box<dyn Fn(Duration) -> Result<Measured, String> + 'a>;

/// Returns a flag that a signal sets. Every measurement watches it, so that processes and files are cleaned up.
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

/// Measures each run for `duration` in total.
pub(crate) fn alternate(
    runs: &[Run<'_>],
    duration: Duration,
    over: &AtomicBool,
) -> Result<Vec<Measured>, String> {
    let mut all: Vec<Option<Measured>> = runs.iter().map(|_| None).collect();
    let (mut order, mut rng) = ((0..runs.len()).collect::<Vec<_>>(), Rng::from_u64(0));
    let turns = TURNS.max(duration.div_duration_f64(TURN) as u32);
    for _ in 0..turns {
        // Drawn anew, so that none always comes after the same one.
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
    let all: Vec<Measured> = all.into_iter().flatten().collect();
    all.iter().for_each(|measured| eprintln!("{}", measured.line()));
    Ok(all)
}

/// As many measurements as are wanted.
pub(crate) fn exactly<const N: usize>(measured: Vec<Measured>) -> Result<[Measured; N], String> {
    measured.try_into().map_err(|_| "a measurement is missing".to_owned())
}
