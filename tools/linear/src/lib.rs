//! Checks the history of one key for linearizability.
//!
//! # Contract
//!
//! The check is exact: just-in-time linearization (Lowe, "Testing for linearizability", 2017) with memoization. It
//! visits invocations and responses in order, and keeps all possible *configurations*: the key's value, and which
//! pending operations have taken effect. The checker applies pending operations only when it reaches a response, since
//! no client could tell if they took effect earlier. If no configuration is left, the history is not linearizable.
//!
//! # Invariants
//!
//! It depends on nothing in the product, and shares no code with the simulator's checkers.
//!
//! # Where to start
//!
//! [`check`], in this file.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// A client's request. Values are modelled as integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put(u64),
    /// Removes the value.
    Delete,
    /// Sets the value to `new` if it equals `expect`.
    Cas {
        /// The expected value, or `None` if the key must be absent.
        expect: Option<u64>,
        /// The new value.
        new: u64,
    },
}

/// The response that the client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The value that a read returned.
    Found(Option<u64>),
    /// The value is set.
    Written,
    /// A delete succeeded. The flag says whether the key existed.
    Deleted(bool),
    /// A CAS failed because the key had this value.
    Kept(Option<u64>),
}

/// An operation as its client observed it. All clients must take their times from the same monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The invocation time.
    pub begun: Duration,
    /// The request.
    pub action: Action,
    /// The response and its time. `None` if the outcome is unknown: the operation may take effect at any time after its
    /// invocation, or never.
    pub ended: Option<(Duration, Answer)>,
}

/// The first operation that cannot be linearized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The operation.
    pub operation: Operation,
    /// The values that the key could have had just before the operation's response.
    pub possible: BTreeSet<Option<u64>>,
    /// The other operations that were pending then.
    pub concurrent: Vec<Operation>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, possible, concurrent } = self;
        write!(
            f,
            "no order explains {operation:?}: possible values {possible:?}, concurrent operations {concurrent:#?}"
        )
    }
}

/// One possible state of the key at the current point of the history.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    value: Option<u64>,
    /// History indexes of the pending operations that have already taken effect.
    done: BTreeSet<usize>,
}

impl Operation {
    /// The key's value after this operation, or `None` if `value` contradicts the recorded response.
    fn apply(&self, value: Option<u64>) -> Option<Option<u64>> {
        let (after, answer) = match self.action {
            Action::Get => (value, Answer::Found(value)),
            Action::Put(new) => (Some(new), Answer::Written),
            Action::Delete => (None, Answer::Deleted(value.is_some())),
            Action::Cas { expect, new } if expect == value => (Some(new), Answer::Written),
            Action::Cas { .. } => (value, Answer::Kept(value)),
        };
        match self.ended {
            Some((_, told)) => (told == answer).then_some(after),
            // Skip an operation of unknown outcome that changes nothing: that is equivalent to never applying it.
            None => (after != value).then_some(after),
        }
    }
}

/// Checks the history of one key, which is initially absent.
///
/// # Errors
/// If it is not linearizable.
pub fn check(history: &[Operation]) -> Result<(), Box<Violation>> {
    // At equal times, invocations sort before responses, so the two operations count as concurrent.
    let begins = history.iter().enumerate().map(|(place, operation)| (operation.begun, false, place));
    let ends = history.iter().enumerate();
    let ends = ends.filter_map(|(place, operation)| Some((operation.ended?.0, true, place)));
    let mut events: Vec<(Duration, bool, usize)> = begins.chain(ends).collect();
    events.sort_unstable();

    let mut under_way = BTreeSet::new();
    let mut possible = BTreeSet::from([Configuration { value: None, done: BTreeSet::new() }]);
    for (_, ends, place) in events {
        if !ends {
            under_way.insert(place);
            continue;
        }
        let after = linearize(history, &under_way, &possible, place);
        if after.is_empty() {
            let others = under_way.iter().filter(|other| **other != place);
            return Err(Box::new(Violation {
                operation: history[place],
                possible: possible.iter().map(|way| way.value).collect(),
                concurrent: others.map(|other| history[*other]).collect(),
            }));
        }
        under_way.remove(&place);
        possible = after;
    }
    Ok(())
}

/// All reachable configurations in which the completing operation, at index `place`, has taken effect.
fn linearize(
    history: &[Operation],
    under_way: &BTreeSet<usize>,
    possible: &BTreeSet<Configuration>,
    place: usize,
) -> BTreeSet<Configuration> {
    let mut after = BTreeSet::new();
    let mut seen = possible.clone();
    let mut open: Vec<Configuration> = possible.iter().cloned().collect();
    while let Some(mut way) = open.pop() {
        if way.done.remove(&place) {
            after.insert(way);
            continue;
        }
        for next in under_way.difference(&way.done) {
            let Some(value) = history[*next].apply(way.value) else { continue };
            let mut done = way.done.clone();
            done.insert(*next);
            let next = Configuration { value, done };
            if seen.insert(next.clone()) {
                open.push(next);
            }
        }
    }
    after
}
