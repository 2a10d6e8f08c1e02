//! The time from sending a write until its watchers have the change. One write is in flight at a time.
#![expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]

use std::cell::RefCell;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use haystack_wire::rng::Rng;

use crate::report::{Measured, Stopwatch};
use crate::turns::{self, Run, WARM_UP};

/// The number of connections that carry watchers. The writer uses a separate connection.
pub(crate) const CONNECTIONS: usize = 10;
/// Watchers per connection.
pub(crate) const PER_CONNECTION: usize = 100;
const WATCHERS: usize = CONNECTIONS * PER_CONNECTION;
/// A run fails if a watcher waits this long for an event.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// What the watchers watch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Audience {
    /// Each watcher has its own key, and each write goes to a random watcher's key.
    OwnKeys,
    /// All watchers share one key, and every write goes to that key.
    OneKey,
}

impl Audience {
    /// The key that a watcher watches. Other workloads use different keys, because a transaction left over from one of
    /// them could commit a second later and cause an unexpected event.
    pub(crate) fn key(self, watcher: usize) -> Vec<u8> {
        match self {
            Self::OwnKeys => format!("bench-w-{watcher:08}").into_bytes(),
            Self::OneKey => b"bench-w-everyone".to_vec(),
        }
    }

    const fn events_per_write(self) -> usize {
        match self {
            Self::OwnKeys => 1,
            Self::OneKey => WATCHERS,
        }
    }
}

/// The result of one poll.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Arrived {
    pub(crate) events: usize,
    pub(crate) is_acknowledged: bool,
}

/// A system with its watchers established.
pub(crate) trait Watched {
    /// Sends a write.
    fn write(&mut self, key: &[u8]) -> Result<(), String>;

    /// Waits briefly for input, and processes it.
    fn poll(&mut self) -> Result<Arrived, String>;
}

/// Returns a run that records, for each event, the time from sending the write until the watcher receives the event.
pub(crate) fn run_of<'a>(
    name: &'a str,
    system: impl Watched + 'a,
    audience: Audience,
    over: &'a AtomicBool,
) -> Run<'a> {
    let state = RefCell::new((system, Rng::from_u64(0)));
    Box::new(move |duration| {
        let (system, rng) = &mut *state.borrow_mut();
        let (mut measured, mut watch) = (Measured::new(name), Stopwatch::start(WARM_UP));
        while watch.read(&mut measured) < duration {
            let sent = Instant::now();
            system.write(&audience.key(rng.below(WATCHERS as u64) as usize))?;
            let (mut missing, mut is_acknowledged) = (audience.events_per_write(), false);
            while missing > 0 || !is_acknowledged {
                let arrived = system.poll()?;
                let latency = sent.elapsed();
                (0..arrived.events).for_each(|_| measured.record(latency));
                missing = missing.checked_sub(arrived.events).ok_or(format!("{name}: too many events"))?;
                is_acknowledged |= arrived.is_acknowledged;
                turns::check(over)?;
                if latency > PATIENCE {
                    return Err(format!("{name}: {missing} events did not arrive"));
                }
            }
        }
        measured.took = watch.read(&mut measured);
        Ok(measured)
    })
}
