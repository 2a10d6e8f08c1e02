//! What runs on other threads for as long as some work takes.

use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::Fallible;
use crate::process::{now, pause};

/// The time at which the work has ended, once it has.
pub(crate) type End = OnceLock<Instant>;

/// Runs `work` beside a thread for each item. A `task` must return once the work has ended.
pub(crate) fn beside<I: Send, R: Send, T>(
    items: impl IntoIterator<Item = I>,
    task: impl Fn(I, &End) -> R + Sync,
    work: impl FnOnce() -> T,
) -> (T, Vec<R>) {
    let end = &End::new();
    let task = &task;
    thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|item| scope.spawn(move || task(item, end))));
        let result = work();
        end.get_or_init(now);
        (result, threads.into_iter().map(|thread| thread.join().expect("a task does not panic")).collect())
    })
}

/// Runs `work`, and returns the highest `level` of any item meanwhile. It pauses for `period` between two samples.
pub(crate) fn peak<I: Sync, T>(
    items: &[I],
    level: impl Fn(&I) -> Fallible<f64> + Sync,
    period: Duration,
    work: impl FnOnce() -> T,
) -> Fallible<(T, f64)> {
    let sample = |(), end: &End| -> Fallible<f64> {
        let mut peak = 0.0;
        while end.get().is_none() {
            for item in items {
                peak = level(item)?.max(peak);
            }
            pause(period);
        }
        Ok(peak)
    };
    let (result, mut peaks) = beside([()], sample, work);
    Ok((result, peaks.remove(0)?))
}
