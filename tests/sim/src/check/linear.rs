//! Exact search for a linearization of one key's history, without any help from the system under test.
//!
//! The algorithm is just-in-time linearization (Lowe, "Testing for linearizability", 2017) for a register. It walks the
//! history in time order, and tracks every possible configuration: the register's value, and which pending operations
//! have taken effect. When an operation returns, it tries each order of pending operations that ends with the returning
//! one. Configurations are memoized, so none is explored twice (Wing and Gong's search, with Lowe's memoization). An
//! operation of unknown outcome stays pending unless it is known that it can no longer take effect.
//!
//! Two reductions keep the search small. Every write has a unique value, so a write of unknown outcome whose value was
//! never observed can be omitted. Pending deletes of unknown outcome are interchangeable, so only the first is tried.

use std::collections::BTreeSet;

use crate::value::Value;

/// The register's value, or `None` if it is empty.
pub(crate) type Held = Option<Value>;

/// A request to the register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Get,
    Put(Value),
    /// Clears the register and returns its previous value.
    Delete,
    /// Writes `new` if the register holds `expect`.
    Cas {
        expect: Held,
        new: Value,
    },
}

/// The reply that the client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// No reply; the operation may have taken effect.
    Unknown,
    /// Success, with the value that a read or delete observed.
    Done(Held),
    /// The CAS failed because the register held this value.
    Mismatch(Held),
}

/// An operation on the register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    /// The invocation time.
    pub(crate) start: u64,
    /// The time of the reply, or the time after which the operation is known not to take effect.
    pub(crate) end: Option<u64>,
    pub(crate) action: Action,
    pub(crate) answer: Answer,
}

/// The result of the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// There is a linearization.
    Linearizable,
    /// There is no linearization. The index identifies the first call whose reply cannot be explained.
    Violation(usize),
    /// The search exceeded its budget of configurations.
    TooLarge,
}

/// The maximum number of concurrently pending operations.
const PENDING_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    done: u128,
    held: Held,
}

struct Search<'a> {
    calls: &'a [Call],
    /// Pending calls, indexed by their bit in `Configuration::done`.
    places: Vec<Option<usize>>,
    frontier: BTreeSet<Configuration>,
    budget: usize,
}

/// Searches for a linearization of the calls on a register that begins empty, exploring at most `budget`
/// configurations.
pub(crate) fn search(calls: &[Call], budget: usize) -> Verdict {
    let mut search = Search {
        calls,
        places: Vec::new(),
        frontier: BTreeSet::from([Configuration { done: 0, held: None }]),
        budget,
    };
    for (_, is_return, index) in steps(calls) {
        let went = if is_return { search.returns(index) } else { search.begins(index) };
        if let Err(verdict) = went {
            return verdict;
        }
    }
    Verdict::Linearizable
}

/// Invocations and returns in time order. Simultaneous events count as overlapping.
fn steps(calls: &[Call]) -> Vec<(u64, bool, usize)> {
    let seen = seen_values(calls);
    let mut steps = Vec::with_capacity(calls.len() * 2);
    for (index, call) in calls.iter().enumerate() {
        if is_idle(call, &seen) {
            continue;
        }
        steps.push((call.start, false, index));
        if let Some(end) = call.end {
            steps.push((end.max(call.start), true, index));
        }
    }
    steps.sort_unstable();
    steps
}

fn seen_values(calls: &[Call]) -> BTreeSet<Value> {
    let seen = calls.iter().flat_map(|call| {
        let answered = match call.answer {
            Answer::Done(held) | Answer::Mismatch(held) => held,
            Answer::Unknown => None,
        };
        let expected = match (call.action, call.answer) {
            (Action::Cas { expect, .. }, Answer::Done(_) | Answer::Unknown) => expect,
            _ => None,
        };
        [answered, expected]
    });
    seen.flatten().collect()
}

/// Whether a call can be omitted: its outcome is unknown and no client observed its effect.
fn is_idle(call: &Call, seen: &BTreeSet<Value>) -> bool {
    let unknown = call.answer == Answer::Unknown;
    match call.action {
        Action::Get => unknown,
        Action::Put(value) | Action::Cas { new: value, .. } => unknown && !seen.contains(&value),
        Action::Delete => false,
    }
}

impl Search<'_> {
    fn begins(&mut self, index: usize) -> Result<(), Verdict> {
        match self.places.iter().position(Option::is_none) {
            Some(free) => self.places[free] = Some(index),
            None if self.places.len() < PENDING_MAX => self.places.push(Some(index)),
            None => return Err(Verdict::TooLarge),
        }
        Ok(())
    }

    fn returns(&mut self, index: usize) -> Result<(), Verdict> {
        let Some(place) = self.places.iter().position(|held| *held == Some(index)) else { return Ok(()) };
        let bit = 1_u128 << place;
        let optional = self.calls[index].answer == Answer::Unknown;
        let mut next = BTreeSet::new();
        let mut explored = self.frontier.clone();
        let mut stack: Vec<Configuration> = std::mem::take(&mut self.frontier).into_iter().collect();
        while let Some(at) = stack.pop() {
            if at.done & bit != 0 {
                next.insert(Configuration { done: at.done & !bit, ..at });
                continue;
            }
            if optional {
                next.insert(at);
            }
            self.expand(at, &mut explored, &mut stack)?;
        }
        if next.is_empty() {
            return Err(Verdict::Violation(index));
        }
        self.frontier = next;
        self.places[place] = None;
        Ok(())
    }

    /// Explores the successors of a configuration, in each of which one more pending call has taken effect.
    fn expand(
        &mut self,
        at: Configuration,
        explored: &mut BTreeSet<Configuration>,
        stack: &mut Vec<Configuration>,
    ) -> Result<(), Verdict> {
        let mut delete_tried = false;
        for (place, index) in self.places.iter().enumerate() {
            let Some(index) = *index else { continue };
            if at.done & (1 << place) != 0 {
                continue;
            }
            let call = &self.calls[index];
            let is_lost_delete =
                call.action == Action::Delete && call.answer == Answer::Unknown && call.end.is_none();
            if is_lost_delete && std::mem::replace(&mut delete_tried, true) {
                continue;
            }
            let Some(held) = effect(call, at.held) else { continue };
            let reached = Configuration { done: at.done | (1 << place), held };
            if explored.insert(reached) {
                self.budget = self.budget.checked_sub(1).ok_or(Verdict::TooLarge)?;
                stack.push(reached);
            }
        }
        Ok(())
    }
}

/// The register's value after the call, or `None` if the call's reply contradicts `held`. A call of unknown outcome
/// that would change nothing also gives `None`, to prune the search.
fn effect(call: &Call, held: Held) -> Option<Held> {
    match (call.action, call.answer) {
        (Action::Get, Answer::Done(saw)) => (saw == held).then_some(held),
        (Action::Put(value), _) => Some(Some(value)),
        (Action::Delete, Answer::Done(saw)) => (saw == held).then_some(None),
        (Action::Delete, Answer::Unknown) => held.is_some().then_some(None),
        (Action::Cas { expect, new }, Answer::Done(_) | Answer::Unknown) => {
            (expect == held).then_some(Some(new))
        }
        (Action::Cas { expect, .. }, Answer::Mismatch(saw)) => {
            (saw == held && expect != held).then_some(held)
        }
        (Action::Get, _) | (Action::Delete, Answer::Mismatch(_)) => None,
    }
}
