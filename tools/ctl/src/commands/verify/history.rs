//! The history of a `verify` run: the clients' operations, their latencies, and the outages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_client::{Error, GroupId};
use haystack_linear::{self as linear, Action, Answer, Operation, Violation};

use super::plan::{Plan, READER};
use crate::output::count;

/// An operation that takes at least this long counts as an outage. The value is much longer than a round trip, but
/// shorter than a failover.
pub(super) const SLOW: Duration = Duration::from_millis(200);
pub(super) const KINDS: [&str; 3] = ["get", "put", "cas"];

/// An operation that has ended. Times count from the start of the run.
#[derive(Clone, Debug)]
pub(super) struct Record {
    /// The number of the client that ran the operation, or 0 for the final reads.
    pub(super) client: u32,
    /// An index into the keys of the plan.
    pub(super) key: usize,
    /// The key's partition at that time.
    pub(super) partition: GroupId,
    pub(super) action: Action,
    pub(super) begun: Duration,
    pub(super) ended: Duration,
    pub(super) outcome: Result<Answer, Error>,
}

impl Record {
    /// Whether the operation is a write that may or may not have been applied.
    pub(super) fn is_unknown(&self) -> bool {
        self.action != Action::Get && self.outcome.as_ref().is_err_and(|error| !error.is_definite())
    }
}

/// The action's index in [`KINDS`].
pub(super) const fn kind(action: Action) -> usize {
    match action {
        Action::Get => 0,
        Action::Put(_) | Action::Delete => 1,
        Action::Cas { .. } => 2,
    }
}

/// Statistics for one kind of operation.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The latencies of the answered operations.
    pub(super) latencies_us: Vec<u32>,
    pub(super) failed: u64,
    pub(super) unknown: u64,
}

/// A period during which operations failed or were slow.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Window {
    pub(super) begun: Duration,
    pub(super) ended: Duration,
    pub(super) partitions: BTreeSet<GroupId>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    last_answer: Duration,
    /// The operations on each key. Operations that certainly had no effect and returned nothing are left out.
    operations: BTreeMap<usize, Vec<Operation>>,
    /// Begin, end and partition of the operations that failed or were slow.
    outages: Vec<(Duration, Duration, GroupId)>,
    /// Keys whose final read failed, so that a lost write could have gone unnoticed.
    unread: BTreeSet<usize>,
    pub(super) tallies: [Tally; KINDS.len()],
    pub(super) first_error: Option<Error>,
}

impl History {
    pub(super) fn add(&mut self, record: &Record) {
        let tally = &mut self.tallies[kind(record.action)];
        let took = record.ended - record.begun;
        match &record.outcome {
            Ok(_) => {
                tally.latencies_us.push(u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
                self.last_answer = record.ended;
            }
            Err(error) => {
                *(if record.is_unknown() { &mut tally.unknown } else { &mut tally.failed }) += 1;
                self.first_error.get_or_insert_with(|| error.clone());
            }
        }
        // Do not count the read-only client's failures as outages: it deliberately asks nodes that may be cut off.
        if record.client != READER && (took >= SLOW || record.outcome.is_err()) {
            self.outages.push((record.begun, record.ended, record.partition));
        }
        self.keep(record);
    }

    /// Records a key's final read. It is checked for linearizability, but excluded from the latency and outage
    /// statistics.
    pub(super) fn add_final_read(&mut self, record: &Record) {
        self.unread.extend(record.outcome.is_err().then_some(record.key));
        self.keep(record);
    }

    fn keep(&mut self, record: &Record) {
        if record.outcome.is_ok() || record.is_unknown() {
            let ended = record.outcome.as_ref().ok().map(|answer| (record.ended, *answer));
            self.operations.entry(record.key).or_default().push(Operation {
                begun: record.begun,
                action: record.action,
                ended,
            });
        }
    }

    fn operations_on(&self, key: usize) -> impl Iterator<Item = &Operation> {
        self.operations.get(&key).into_iter().flatten()
    }

    pub(super) fn may_exist(&self, key: usize) -> bool {
        self.operations_on(key).any(|operation| operation.action != Action::Get)
    }

    /// Whether the key has an acknowledged write and was read at the end.
    pub(super) fn is_tested(&self, key: usize) -> bool {
        let is_acknowledged = |operation: &Operation| matches!(operation.ended, Some((_, Answer::Written)));
        self.operations_on(key).any(is_acknowledged) && !self.unread.contains(&key)
    }

    pub(super) fn answered(&self) -> u64 {
        self.tallies.iter().map(|tally| tally.latencies_us.len() as u64).sum()
    }

    pub(super) fn progress(&self, elapsed: Duration, plan: &Plan) -> String {
        let answered = count(self.answered(), "operation");
        let troubled = self.outages.len();
        let time = match elapsed <= plan.duration {
            true => format!("{} of {} s", elapsed.as_secs(), plan.duration.as_secs()),
            false => "waiting for pending operations".to_owned(),
        };
        let silence = match elapsed.saturating_sub(self.last_answer + plan.period()).as_secs() {
            0 => String::new(),
            seconds => format!(", no answer for {seconds} s"),
        };
        format!("{time}: {answered} answered, {troubled} slow or failed{silence}")
    }

    /// Merges the outages into windows, in time order. Outages that are only about one burst `period` apart share a
    /// window, because a key is not probed between bursts.
    pub(super) fn windows(&mut self, period: Duration) -> Vec<Window> {
        self.outages.sort_unstable();
        let mut windows: Vec<Window> = Vec::new();
        for &(begun, ended, partition) in &self.outages {
            match windows.last_mut() {
                Some(last) if begun <= last.ended + period + SLOW / 4 => {
                    last.ended = last.ended.max(ended);
                    last.partitions.insert(partition);
                }
                _ => windows.push(Window { begun, ended, partitions: BTreeSet::from([partition]) }),
            }
        }
        windows
    }

    /// The keys whose histories are not linearizable.
    pub(super) fn into_violations(self) -> Vec<(usize, Box<Violation>)> {
        let check = |(key, operations)| Some((key, linear::check(&without_unobserved(operations)).err()?));
        self.operations.into_iter().filter_map(check).collect()
    }
}

/// Drops the writes of unknown outcome whose value no operation observed, since each would double the checker's work.
/// Values are unique and keys are never deleted, so it is safe to treat these writes as never applied.
fn without_unobserved(mut operations: Vec<Operation>) -> Vec<Operation> {
    let observed = |operation: &Operation| match (operation.action, operation.ended?.1) {
        (_, Answer::Found(value) | Answer::Kept(value)) | (Action::Cas { expect: value, .. }, _) => value,
        _ => None,
    };
    let observed: BTreeSet<u64> = operations.iter().filter_map(observed).collect();
    operations.retain(|operation| match operation.action {
        Action::Put(new) | Action::Cas { new, .. } => operation.ended.is_some() || observed.contains(&new),
        _ => true,
    });
    operations
}

#[cfg(test)]
mod tests {
    use haystack_client::{Refusal, Wait};

    use super::*;

    const UNKNOWN: Result<Answer, Error> = Err(Error::Timeout(Wait::Connection));
    const REFUSED: Result<Answer, Error> = Err(Error::Refused(Refusal::Full));

    fn history(records: impl IntoIterator<Item = (u64, u64, Action, Result<Answer, Error>)>) -> History {
        let ms = Duration::from_millis;
        let mut history = History::default();
        for (begun, ended, action, outcome) in records {
            history.add(&Record {
                client: 1,
                key: 0,
                partition: GroupId(1),
                action,
                begun: ms(begun),
                ended: ms(ended),
                outcome,
            });
        }
        history
    }

    /// Whether this history is linearizable: an acknowledged write of 1, then 100 writes that end with `outcome`, then
    /// a read that returns `found`.
    fn may_find(found: Option<u64>, outcome: &Result<Answer, Error>) -> bool {
        let others = (2..102).map(|value| (value, value + 1, Action::Put(value), outcome.clone()));
        let ends =
            [(0, 1, Action::Put(1), Ok(Answer::Written)), (200, 201, Action::Get, Ok(Answer::Found(found)))];
        history(others.chain(ends)).into_violations().is_empty()
    }

    #[test]
    fn reading_a_write_of_unknown_outcome_is_valid_but_reading_a_refused_write_is_not() {
        assert!(may_find(Some(1), &UNKNOWN) && may_find(Some(50), &UNKNOWN) && may_find(Some(1), &REFUSED));
        assert!(!may_find(Some(50), &REFUSED));
        assert!(!may_find(None, &UNKNOWN), "an acknowledged write is lost");
        assert!(!may_find(Some(1), &Ok(Answer::Written)), "the read is stale");
    }

    #[test]
    fn a_key_that_cannot_be_read_at_the_end_is_untested() {
        let mut history = history([(0, 1, Action::Put(1), Ok(Answer::Written))]);
        assert!(history.is_tested(0));
        let begun = Duration::from_secs(1);
        let ended = Duration::from_secs(2);
        history.add_final_read(&Record {
            client: 0,
            key: 0,
            partition: GroupId(1),
            action: Action::Get,
            begun,
            ended,
            outcome: UNKNOWN,
        });
        assert!(!history.is_tested(0));
    }

    #[test]
    fn slow_and_failed_operations_merge_into_windows() {
        let found = || Ok(Answer::Found(None));
        let mut history = history([
            (0, 100, Action::Get, found()),
            (1100, 1600, Action::Get, found()),
            (1000, 1400, Action::Get, found()),
            (3000, 3001, Action::Put(1), REFUSED),
            (3100, 3101, Action::Put(2), REFUSED),
        ]);
        let spans: Vec<_> = history
            .windows(Duration::from_millis(100))
            .iter()
            .map(|it| (it.begun.as_millis(), it.ended.as_millis()))
            .collect();
        assert_eq!(spans, [(1000, 1600), (3000, 3101)]);
        assert!(!history.may_exist(0) && !history.is_tested(0));
    }
}
