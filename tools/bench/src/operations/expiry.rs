//! The latency of PUTs while many keys expire at once.
#![expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::daemons::{BULK, Daemons, counter};
use crate::load::{self, Load, Mix};
use crate::report::Measured;
use crate::turns;

/// The time budget per key for writing the expiring keys. It determines how far ahead their common deadline is set.
const FILL_TIME: Duration = Duration::from_micros(30);
/// How often the daemons are asked how many keys they have freed.
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// Writes `keys` keys that all expire at the same deadline, and runs continuous PUTs to other keys. Returns the PUT
/// results for the `duration` before the deadline, and for the time from the deadline until all expired keys are freed.
pub(super) fn measure(
    daemons: &Daemons,
    clients: usize,
    keys: u64,
    duration: Duration,
    over: &AtomicBool,
) -> Result<[Measured; 2], String> {
    let deadline = Instant::now() + FILL_TIME * keys as u32 + duration;
    let fill = Load {
        mix: Mix::Expiring(deadline),
        operations: keys,
        ..daemons.puts("keys that expire", BULK, keys)
    };
    eprintln!("{}", load::run_until(&fill, over)?.line());
    let warm_up =
        deadline.checked_duration_since(Instant::now() + duration).ok_or("writing the keys took too long")?;
    let puts = Load { warm_up, ..daemons.puts("PUT during the expiry", (clients, 1), keys) };

    let (mut observe, done) = (daemons.observer()?, &AtomicBool::new(false));
    let mut is_freed = move || Ok::<_, String>(counter(&observe()?, "store.keys_expired") >= 3 * keys);
    thread::scope(|scope| {
        let monitor = scope.spawn(move || {
            let result = loop {
                thread::sleep(POLL_PERIOD);
                match turns::check(over).and_then(|()| is_freed()) {
                    Ok(false) if !done.load(Ordering::Relaxed) => {}
                    result => break result,
                }
            };
            done.store(true, Ordering::Relaxed);
            result
        });
        let (mut before, mut has_begun) = (Measured::new("PUT before the expiry"), false);
        let during = load::run_observed(&puts, done, |measured| {
            if !has_begun && Instant::now() >= deadline {
                has_begun = true;
                before.add(measured);
                measured.clear();
            }
        });
        done.store(true, Ordering::Relaxed);
        monitor.join().map_err(|_| "the monitor has panicked")??;
        let mut during = during?;
        (before.took, during.took) = (during.took.saturating_sub(deadline.elapsed()), deadline.elapsed());
        eprintln!("{}\n{}", before.line(), during.line());
        Ok([before, during])
    })
}
