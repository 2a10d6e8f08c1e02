//! Repeats measurements. The systems take turns, so that a host whose speed varies affects them all alike.

use std::num::NonZeroU32;
use std::time::Duration;

use haystack_wire::rng::Rng;

use crate::report::Measured;
use crate::{Fallible, interrupt};

/// The minimum number of turns per measurement.
const TURNS: u32 = 20;
/// The longest turn. A longer measurement gets more turns, which makes the ratios steadier.
const TURN: Duration = Duration::from_millis(100);

/// Measures one system for the given time.
pub(crate) type Turn<'a> = Box<dyn FnMut(Duration) -> Fallible<Measured> + 'a>;

/// Calls `measure` with the number of each run, until it fails or a signal arrives.
pub(crate) fn repeat(runs: NonZeroU32, mut measure: impl FnMut(u32) -> Fallible<()>) -> Fallible<()> {
    (0..runs.get()).try_for_each(|run| interrupt::check().and_then(|()| measure(run)))
}

/// Measures every subject once in each run.
pub(crate) fn compare<S>(
    runs: NonZeroU32,
    subjects: impl IntoIterator<Item = S> + Clone,
    mut measure: impl FnMut(u32, S) -> Fallible<()>,
) -> Fallible<()> {
    repeat(runs, |run| {
        subjects.clone().into_iter().try_for_each(|subject| measure(run, subject).and(interrupt::check()))
    })
}

/// Measures each system for `duration` in total, in many short turns, and returns the rate at each of its ports.
///
/// A system has a [`Turn`] for each port. They rotate, because the port of a partition's leader is faster than the others.
pub(crate) fn alternate(
    systems: &mut [Vec<Turn<'_>>],
    run: u32,
    duration: Duration,
) -> Fallible<Vec<Vec<f64>>> {
    let empty = |ports: &Vec<Turn<'_>>| Vec::from_iter(ports.iter().map(|_| Measured::new()));
    let mut sums = Vec::from_iter(systems.iter().map(empty));
    let mut order = Vec::from_iter(0..systems.len());
    let mut rng = Rng::from_u64(0);
    let turns = TURNS.max(duration.div_duration_f64(TURN) as u32);
    for turn in run * turns..(run + 1) * turns {
        // Shuffle the order, so that a system does not always run after the same predecessor.
        rng.shuffle(&mut order);
        for &system in &order {
            let port = turn as usize % systems[system].len();
            let measured = systems[system][port](duration / turns);
            sums[system][port].add(&interrupt::check().and(measured)?);
        }
    }
    Ok(sums.iter().map(|ports| ports.iter().map(Measured::rate).collect()).collect())
}
