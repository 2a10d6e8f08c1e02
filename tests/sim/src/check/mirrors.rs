//! Checks the copies that watchers keep, natively and through `HAYSTACK.CHANGES`.
//!
//! Once a copy is synced, its keys of each partition must be as they were at one position of that partition's log, and that
//! position must never decrease. The only latitude is that a watcher learns of an expiry when the key is freed.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use haystack_wire::ids::GroupId;
use haystack_wire::message::data::EventKind;

use super::excuses::{Excuses, HISTORY_AGE};
use super::model::Changed;
use super::references::ReferenceLogs;
use super::{Check, ensure};
use crate::scenario::SECONDS;

/// For how long after its decision a flush or a large commit may reach watchers in steps. A flush also deletes keys
/// that expired this long before it.
const STEPS_WITHIN: u64 = 2 * SECONDS;

/// The prefix of the mirrored keys. It lies within the one that Redis clients flush.
pub(crate) const PREFIX: &str = "flushed/mirrored/";
/// Most of these names share a partition, so that a write can change several pages of its listing.
pub(crate) const NAMES: [&str; 10] =
    ["a{1}", "b{1}", "c{1}", "d{1}", "e{1}", "a{2}", "d{2}", "e{2}", "b", "c"];

/// A synced copy.
#[derive(Debug)]
struct State {
    /// The keys and their values. A collection has an empty one.
    keys: BTreeMap<Bytes, Bytes>,
    /// The copy must reflect all changes before this time.
    fresh_at: u64,
}

/// One watcher's copy, from its start until it is reset or given up.
#[derive(Debug, Default)]
pub(crate) struct Mirror {
    /// The prefix of the stored keys.
    prefix: Bytes,
    keys: BTreeMap<Bytes, Bytes>,
    pub(crate) is_synced: bool,
    states: Vec<State>,
    started_at: u64,
    /// When the watcher was first reset, unless the workload may have overflowed the history of changes.
    pub(crate) reset_at: Option<u64>,
}

impl Mirror {
    pub(crate) fn new(prefix: Bytes, started_at: u64) -> Self {
        Self { prefix, started_at, ..Self::default() }
    }

    pub(crate) fn apply(&mut self, key: Bytes, value: Option<Bytes>) {
        match value {
            Some(value) => self.keys.insert(key, value),
            None => self.keys.remove(&key),
        };
    }

    pub(crate) fn sync(&mut self) -> Check {
        ensure!(!self.is_synced, Watch, "a watcher of {:?} is told twice that it is synced", self.prefix);
        self.is_synced = true;
        Ok(())
    }

    /// Notes that the application looks at the copy, and expects all changes before `fresh_at` in it.
    pub(crate) fn look(&mut self, fresh_at: u64) {
        if self.is_synced {
            self.states.push(State { keys: self.keys.clone(), fresh_at });
        }
    }
}

/// The changes of each key of one partition.
type Histories<'a> = Vec<(&'a Bytes, &'a [Changed])>;

pub(crate) fn check<'a>(
    mirrors: impl IntoIterator<Item = &'a Mirror>,
    references: &ReferenceLogs,
    excuses: &Excuses,
) -> Check {
    let histories = references.histories();
    for mirror in mirrors {
        if let Some(reset_at) = mirror.reset_at {
            check_reset(&mirror.prefix, &(mirror.started_at..reset_at), references, excuses)?;
        }
        let mut partitions: BTreeMap<GroupId, Histories> = BTreeMap::new();
        for (key, (group, past)) in histories.iter().filter(|(key, _)| key.starts_with(&mirror.prefix)) {
            partitions.entry(*group).or_default().push((key, past));
        }
        let is_known = |key: &Bytes| key.starts_with(&mirror.prefix) && histories.contains_key(key);
        let stranger = mirror.states.iter().flat_map(|state| state.keys.keys()).find(|key| !is_known(key));
        ensure!(stranger.is_none(), Watch, "the copy of {:?} has the key {stranger:?}", mirror.prefix);
        for (group, histories) in partitions {
            check_partition(mirror, group, &histories)?;
        }
    }
    Ok(())
}

/// Checks that a reset at the end of `life` has one of the causes in docs/concepts/consistency.md#watches.
fn check_reset(prefix: &Bytes, life: &Range<u64>, references: &ReferenceLogs, excuses: &Excuses) -> Check {
    if life.end - life.start > HISTORY_AGE {
        return Ok(());
    }
    let is_recent = |time: u64| time <= life.end && life.start <= time + STEPS_WITHIN;
    let histories = references.histories();
    let mut changes =
        histories.iter().filter(|(key, _)| key.starts_with(prefix)).flat_map(|(_, (_, past))| *past);
    let has_flush = changes.any(|change| change.flushed_at.is_some() && is_recent(change.time));
    let has_large_commit = references.large_commits.iter().map(|at| &references.commits[*at]).any(|commit| {
        is_recent(commit.time) && commit.changes.iter().any(|(key, _)| key.starts_with(prefix))
    });
    let has_cause =
        has_flush || has_large_commit || excuses.has_fault(life) || excuses.has_reconfiguration(life);
    ensure!(has_cause, Watch, "nothing during {life:?} explains the reset of a watcher of {prefix:?}");
    // The replicas' own state excuses nothing. It only rules out the resets that a fault did not make necessary.
    let is_needed = references.torn_at.is_some_and(|first| first <= life.end);
    ensure!(is_needed, Watch, "a watcher of {prefix:?} was reset, although no replica knew of a tear");
    Ok(())
}

fn check_partition(mirror: &Mirror, group: GroupId, histories: &Histories) -> Check {
    let mut position = 0;
    for (number, State { keys, fresh_at }) in mirror.states.iter().enumerate() {
        let required = histories.iter().flat_map(|(_, past)| *past).filter(|change| change.time < *fresh_at);
        let least = required.map(|change| change.version.index.0 + 1).fold(position, u64::max);
        let found = first_match(keys, histories, least);
        ensure!(
            found.is_some(),
            Watch,
            "copy {number} of {:?} is no state of group {group} from index {least} on: {keys:?}",
            mirror.prefix
        );
        position = found.unwrap_or(least);
    }
    Ok(())
}

/// The first position from `least` on at which a partition had these keys.
fn first_match(keys: &BTreeMap<Bytes, Bytes>, histories: &Histories, mut least: u64) -> Option<u64> {
    loop {
        let mut firsts = histories.iter().map(|(key, past)| first_with(keys.get(*key), past, least));
        let latest = firsts.try_fold(least, |latest, first| Some(latest.max(first?)))?;
        if std::mem::replace(&mut least, latest) == latest {
            return Some(latest);
        }
    }
}

/// The first position from `least` on at which a key had this value. A position reflects the entries below it.
fn first_with(value: Option<&Bytes>, past: &[Changed], least: u64) -> Option<u64> {
    (0..=past.len()).find_map(|applied| {
        let (earlier, later) = past.split_at(applied);
        let stored = match earlier.last() {
            Some(Changed { kind: EventKind::Put(value), .. }) => Some(value),
            _ => None,
        };
        let first = earlier.last().map_or(0, |change| change.version.index.0 + 1).max(least);
        // An expired key is freed by its next change at the latest.
        let next = later.iter().find(|change| change.kind != EventKind::Expired);
        (stored == value && next.is_none_or(|next| first <= next.version.index.0)).then_some(first)
    })
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::data::Change;

    use super::*;
    use crate::check::model::Commit;

    /// Whether a watcher may be reset between 10 s and 11 s, after a replica has reported a tear.
    fn allows_reset(large_commit: Option<(u64, &'static str)>, excuses: &Excuses) -> bool {
        let mut references = ReferenceLogs::default();
        references.torn_at = Some(0);
        if let Some((seconds, key)) = large_commit {
            references.large_commits.push(0);
            references
                .commits
                .push(Commit { time: seconds * SECONDS, changes: vec![(key.into(), Change::Delete)] });
        }
        let mirror = Mirror { reset_at: Some(11 * SECONDS), ..Mirror::new("a/".into(), 10 * SECONDS) };
        check([&mirror], &references, excuses).is_ok()
    }

    #[test]
    fn a_reset_needs_a_cause_in_the_life_of_its_watcher() {
        let mut excuses = Excuses::none();
        assert!(!allows_reset(None, &excuses));
        assert!(allows_reset(Some((10, "a/1")), &excuses));
        assert!(!allows_reset(Some((10, "b/1")), &excuses));
        assert!(!allows_reset(Some((1, "a/1")), &excuses));
        excuses.healthy.start = 9 * SECONDS;
        assert!(!allows_reset(None, &excuses));
        excuses.healthy.start = 12 * SECONDS;
        assert!(allows_reset(None, &excuses));
    }
}
