//! Measures sustained PUTs, with separate results for the periods with and without a checkpoint in progress.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use haystack_client::Status;

use crate::daemons::{Daemons, counter};
use crate::report::Measured;
use crate::{load, process, turns};

/// How often the daemons are polled for checkpoint activity. Polling more often would itself raise the p99 latency.
const WINDOW: Duration = Duration::from_millis(200);

pub(super) struct Split {
    pub(super) without: Measured,
    pub(super) during: Measured,
}

/// Runs PUTs until at least `duration` has been measured both with and without checkpoints, and no checkpoint is in
/// progress.
#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
pub(super) fn measure(
    daemons: &Daemons,
    clients: usize,
    keys: u64,
    duration: Duration,
    over: &AtomicBool,
) -> Result<Split, String> {
    let [without, during] =
        ["no checkpoint", "checkpoint"].map(|when| Measured::new(&format!("{when}: PUT x {clients}")));
    let mut split = Split { without, during };
    let (observer, stop) = (daemons.observer()?, &AtomicBool::new(false));
    let (sender, windows) = sync_channel(0);
    let mut began = None;
    thread::scope(|scope| {
        let watcher = scope.spawn(move || {
            let result = watch(observer, &sender, over);
            stop.store(true, Ordering::Relaxed);
            result
        });
        let result = load::run_observed(&daemons.puts("PUT", (clients, 1), keys), stop, |window| {
            let Ok(is_during) = windows.try_recv() else { return };
            // Discard the first window, because it overlaps the setup of the connections.
            if let Some(began) = began.replace(Instant::now()) {
                window.took = began.elapsed();
                if is_during { &mut split.during } else { &mut split.without }.add(window);
            }
            window.clear();
            if !is_during && split.during.took.min(split.without.took) >= duration {
                stop.store(true, Ordering::Relaxed);
            }
        });
        drop(windows);
        watcher.join().map_err(|_| "the watcher panicked")?.and(result)
    })?;
    if split.during.done.min(split.without.done) == 0 {
        return Err("checkpoints ran either always or never".to_owned());
    }
    eprintln!("{}\n{}", split.without.line(), split.during.line());
    Ok(split)
}

/// Reports after each window whether it overlapped a checkpoint. It also compares the bytes written, because the
/// `storage.checkpointing` gauge alone would miss a checkpoint shorter than a window.
fn watch(
    mut observer: impl FnMut() -> Result<Vec<Status>, String>,
    windows: &SyncSender<bool>,
    over: &AtomicBool,
) -> Result<(), String> {
    let mut before = 0;
    loop {
        let statuses = observer()?;
        let written = counter(&statuses, "storage.checkpoint_written_bytes");
        if windows.send(written > before || counter(&statuses, "storage.checkpointing") > 0).is_err() {
            return Ok(());
        }
        before = written;
        process::pause(WINDOW);
        turns::check(over)?;
    }
}
