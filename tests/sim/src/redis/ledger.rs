//! The Redis clients' writes and replies. This record survives gateway crashes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::data::Change;

use super::call::WriteOutcome;
use super::health::Health;
use super::histories::{
    caches, changes, dependencies, flushes, functions, groups, listings, messages, models, queues, wakeups,
};
use super::sightings::{Life, Sighting};
use crate::Feature;
use crate::check::excuses::Excuses;
use crate::check::model::{Commit, Eviction};
use crate::check::references::ReferenceLogs;
use crate::check::{Check, ensure, mirrors};
use crate::coverage::Coverage;
use crate::operations::Observed;
use crate::scenario::Scenario;
use crate::scenario::gateways::POLICY_DATABASE;

/// The number of writes per counter or string. Each write increments its own two-bit field of a counter or appends its
/// own letter to a string, so a write that is applied twice shows in the value.
pub(super) const TALLY_WRITES: usize = 20;
/// The number of keys to which each connection writes its ascending sequence.
pub(super) const SEQUENCE_KEYS: usize = 8;

/// The writes to one counter or string.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) fates: Vec<WriteOutcome>,
    /// The position of each acknowledged write among the key's applied writes, derived from its reply. No two writes
    /// may have the same position.
    pub(super) ranks: BTreeSet<i64>,
}

/// An atomic read of a sequence's keys.
#[derive(Debug)]
pub(super) struct SequenceRead {
    pub(super) sequence: usize,
    /// The number of the sequence's writes that preceded the read.
    pub(super) after: usize,
    pub(super) values: Vec<i64>,
}

/// An acknowledged write to a counter, a string or a sequence's key.
#[derive(Debug)]
pub(super) struct Acknowledged {
    pub(super) key: String,
    /// The number that the key held after the write, or the length of its string.
    pub(super) size: i64,
    /// When the client began to send the write.
    pub(super) sent: u64,
}

/// The state of an unfinished `SCAN` iteration.
#[derive(Debug)]
pub(super) struct Scan {
    pub(super) cursor: String,
    pub(super) missing: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The number of writes to each of four series of keys. A series moves to its next key after `TALLY_WRITES` writes.
    /// Series 0 and 2 hold counters, and series 1 and 3 hold strings.
    pub(super) lanes: [usize; 4],
    /// The writes to each key, by series (an index into `lanes`) and the key's number within that series.
    pub(super) tallies: BTreeMap<(usize, usize), Tally>,
    /// Per connection, the key and outcome of each write. A write's value is its position, starting at 1.
    pub(super) sequences: Vec<Vec<(usize, WriteOutcome)>>,
    pub(super) looks: Vec<SequenceRead>,
    pub(super) acknowledged: Vec<Acknowledged>,
    /// Keys that exist and are never deleted.
    pub(super) stable: BTreeSet<String>,
    pub(super) scans: Vec<Scan>,
    pub(super) watchers: Vec<changes::Watcher>,
    pub(super) sightings: Vec<Sighting>,
    pub(super) lives: Vec<Life>,
    pub(crate) health: Health,
    /// The keys that clients cache.
    pub(super) cached: Vec<caches::Key>,
    /// The stored names of the keys that were ever evicted.
    pub(super) evicted: BTreeSet<Bytes>,
    /// The number of evictions that have been noted.
    evictions: usize,
    pub(super) models: models::History,
    pub(super) dependencies: dependencies::History,
    pub(super) flushes: flushes::History,
    pub(super) functions: Vec<functions::History>,
    pub(super) listings: listings::History,
    pub(super) queues: queues::History,
    pub(super) groups: groups::History,
    pub(crate) waiters: wakeups::Waiters,
    pub(crate) messages: messages::History,
    counts: BTreeMap<&'static str, u64>,
}

impl Tally {
    /// Checks each write's outcome against how often it appears in the key's value.
    pub(super) fn check(&self, key: &str, times: impl Fn(usize) -> usize) -> Check {
        for slot in 0..TALLY_WRITES {
            let fate = self.fates.get(slot).copied().unwrap_or(WriteOutcome::Never);
            let times = times(slot);
            ensure!(
                fate != WriteOutcome::Never || times == 0,
                Definite,
                "write {slot} to {key} failed, but was applied"
            );
            ensure!(
                times == 1 || times == 0 && fate != WriteOutcome::Applied,
                Counter,
                "write {slot} to {key} is {fate:?}, and was applied {times} times"
            );
        }
        Ok(())
    }
}

/// Checks that a sequence's key can hold `value` after exactly these writes.
pub(super) fn check_sequence_value(
    reader: std::fmt::Arguments<'_>,
    writes: &[(usize, WriteOutcome)],
    key: usize,
    value: usize,
) -> Check {
    ensure!(value <= writes.len(), Linearizable, "{reader} found the later write {value}");
    let (earlier, later) = writes.split_at(value);
    if let Some((written, outcome)) = earlier.last() {
        ensure!(*written == key, Linearizable, "{reader} found write {value} under the wrong key");
        ensure!(*outcome != WriteOutcome::Never, Definite, "{reader} found the failed write {value}");
    }
    let has_missed = later.contains(&(key, WriteOutcome::Applied));
    ensure!(!has_missed, Linearizable, "{reader} missed an earlier write to its key {key}");
    Ok(())
}

fn parse<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The sequence and the value of a change to a sequence's key, whose name ends in `o/SEQUENCE/KEY`.
fn sequence_write((key, change): &(Bytes, Change)) -> Option<(usize, usize)> {
    let Change::Put { value, .. } = change else { return None };
    let mut parts = std::str::from_utf8(key).ok()?.rsplit('/');
    let sequence = parts.nth(1)?.trim_matches(['{', '}']).parse().ok()?;
    (parts.next()? == "o").then_some((sequence, parse(value)?))
}

impl Ledger {
    pub(crate) fn is_used(&self) -> bool {
        !self.counts.is_empty()
    }

    pub(super) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(crate) fn report(&self, coverage: &mut Coverage) {
        coverage.add("redis", "messages_received", self.messages.received());
        coverage.add_all(
            "redis",
            ["stale_keys_invalidated", "stale_caches_flushed"].map(|name| (name, 0)).into_iter(),
        );
        coverage.add_all("redis", self.queues.counters());
        coverage.add_all("redis", self.counts.iter().map(|(name, count)| (*name, *count)));
    }

    /// Catches up with the list of all evictions so far.
    pub(crate) fn note_evictions(&mut self, all: &[Eviction]) {
        for Eviction { key, value, .. } in &all[self.evictions..] {
            self.evicted.insert(key.clone());
            if Database::split(key).0.number() == POLICY_DATABASE {
                self.count("evicted_by_policy");
            }
            if let Some(id) = key.strip_prefix(caches::PREFIX.as_bytes()).and_then(parse::<usize>) {
                self.cached[id].evicted = parse(value).expect("cached values are numbers");
            }
        }
        self.evictions = all.len();
    }

    /// Checks that no write took effect after a later one of its connection, in any partition. Uncertain writes that took
    /// effect count as applied from here on, so [`Self::check`] fails if a later read of their connection has missed them.
    pub(crate) fn settle_sequences(&mut self, commits: &[Commit]) -> Check {
        let mut newest = vec![0; self.sequences.len()];
        for Commit { time, changes } in commits {
            // The writes of one commit take effect together, however it lists them.
            let writes: BTreeSet<_> = changes.iter().filter_map(sequence_write).collect();
            for (sequence, value) in writes {
                let outcome =
                    std::mem::replace(&mut self.sequences[sequence][value - 1].1, WriteOutcome::Applied);
                let write = format_args!(
                    "write {value} of sequence {sequence} ({outcome:?}) took effect at {time} ns"
                );
                ensure!(outcome != WriteOutcome::Never, Definite, "{write}");
                ensure!(newest[sequence] < value, Linearizable, "{write}, after write {}", newest[sequence]);
                newest[sequence] = value;
                if outcome == WriteOutcome::Unknown {
                    self.count("uncertain_applied");
                }
            }
        }
        Ok(())
    }

    pub(crate) fn check_mirrors(&self, references: &ReferenceLogs, excuses: &Excuses) -> Check {
        mirrors::check(self.watchers.iter().map(|watcher| &watcher.mirror), references, excuses)
    }

    pub(crate) fn check_expiry(&self, scenario: &Scenario, observed: &Observed, excuses: &Excuses) -> Check {
        for life in &self.lives {
            let is_evicted = self.evicted.iter().any(|stored| stored.ends_with(life.key.as_bytes()));
            life.check(scenario, observed, excuses, is_evicted)?;
        }
        self.sightings.iter().try_for_each(|sighting| sighting.check(excuses))
    }

    /// Flushes are atomic from feature level 10 on.
    pub(crate) fn check_flushes(&self, scenario: &Scenario) -> Check {
        if scenario.features.contains(&Feature::Upgrade) { Ok(()) } else { self.flushes.check_tears() }
    }

    pub(crate) fn check(&self) -> Check {
        self.check_sequences()?;
        self.models.check()?;
        self.listings.check()?;
        self.dependencies.check()
    }

    /// Checks that a read that sees a connection's write also sees that connection's earlier acknowledged writes, and
    /// that no read sees a failed write.
    fn check_sequences(&self) -> Check {
        for look @ SequenceRead { sequence, after, values } in &self.looks {
            let writes = &self.sequences[*sequence];
            let newest = values.iter().map(|value| *value as usize).fold(*after, usize::max);
            for (key, value) in values.iter().map(|value| *value as usize).enumerate() {
                check_sequence_value(
                    format_args!("{look:?}"),
                    &writes[..newest.min(writes.len())],
                    key,
                    value,
                )?;
            }
        }
        Ok(())
    }
}
