//! The random runs must detect every mutation.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use haystack_instrument::mutation::{Mutation, Mutations};

use super::random::{Chaos, run};

thread_local! {
    static EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `run` silently and returns its panic message, if any.
fn violation(run: impl FnOnce()) -> Option<String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !EXPECTED.get() {
                default(info);
            }
        }));
    });
    EXPECTED.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    EXPECTED.set(false);
    let panic = result.err()?;
    let text = panic.downcast_ref::<String>().cloned();
    Some(text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default())
}

/// Maximum number of seeds in which a mutation must be detected.
const SEEDS: u64 = 1000;

fn caught(what: &str, mutations: Mutations, adjust: impl Fn(&mut Chaos)) {
    let found = (0..SEEDS).find_map(|seed| {
        let text = violation(|| drop(run(seed, mutations, &adjust)))?;
        // Only safety violations count as detection, not a lack of progress.
        (!text.starts_with("no progress")).then_some((seed, text))
    });
    match found {
        Some((seed, text)) => println!("{what}: seed {seed}: {}", text.lines().next().unwrap_or_default()),
        None => panic!("{what} was not noticed in {SEEDS} seeds"),
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn every_mutation_is_detected() {
    for &mutation in Mutation::BROADCAST {
        match mutation {
            // Needs a precisely timed stale acknowledgement, so a rule 6 test covers it.
            Mutation::AckWithoutBallot => {}
            Mutation::BallotReused => {
                caught("BallotReused", Mutations::only(mutation), |chaos| chaos.reuse = true);
            }
            _ => caught(&format!("{mutation:?}"), Mutations::only(mutation), |_| ()),
        }
    }
}

#[test]
fn checker_catches_a_replica_that_restarts_with_its_old_id_and_no_state() {
    caught("amnesia", Mutations::none(), |chaos| chaos.amnesia = true);
}
