//! Checks the history of one key for linearizability.
//!
//! The check is exact: just-in-time linearization (Lowe, "Testing for linearizability", 2017) with memoization. It visits
//! invocations and responses in order, and keeps all possible *configurations*: the key's value, and which pending
//! operations have taken effect. Operations take effect only at a response, their own or a later one, since no client can
//! tell that from an earlier moment. If no configuration is left, the history is not linearizable.
//!
//! It depends on nothing in the product, and shares no code with the simulator's checkers.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// What a client asked for. Values stand for themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads.
    Get,
    /// Sets the value.
    Put(u64),
    /// Removes the value.
    Delete,
    /// Sets the value `new` if `expect` is there; none: if nothing is.
    Cas {
        /// What must be there.
        expect: Option<u64>,
        /// The new value.
        new: u64,
    },
}

/// What the client was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The read found this.
    Found(Option<u64>),
    /// The value is set.
    Written,
    /// The value is gone; whether there was one.
    Deleted(bool),
    /// The CAS found this, and changed nothing.
    Kept(Option<u64>),
}

/// An operation as its client saw it, by one monotonic clock for all clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// When it began, at the latest.
    pub begun: Duration,
    /// What was asked.
    pub action: Action,
    /// When it had ended, and how. None if nobody knows: it may have taken effect at any time since, or will, or never
    /// does.
    pub ended: Option<(Duration, Answer)>,
}

/// The first operation that no order explains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The operation.
    pub operation: Operation,
    /// The values that the key could have had before it ended.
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

/// A way in which the key can be now.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    value: Option<u64>,
    /// Operations under way that have taken effect, by their places in the history.
    done: BTreeSet<usize>,
}

impl Operation {
    /// What the operation makes of a value, if it can have been answered as it was.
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
            // Without effect it may as well never happen.
            None => (after != value).then_some(after),
        }
    }
}

/// Judges the history of one key, which has no value at first.
///
/// # Errors
/// If it is not linearizable.
pub fn check(history: &[Operation]) -> Result<(), Box<Violation>> {
    // At the same moment begins come first: what only touches was under way together.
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

/// All that can be once the operation at `place`, which ends, has taken effect.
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
