//! The counts and problems of an import or export.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_status::json;
use haystack_wire::database::Database;
use schemars::JsonSchema;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::clients::Writers;
use super::direction::Direction;
use crate::failure::{ErrorJson, Exit, Failure};
use crate::output::{count, quoted};

/// The most keys that the JSON report names for each cause.
const EXAMPLES_MAX: usize = 100;
/// The most keys that the text names for each cause.
const EXAMPLES_SHOWN: usize = 5;

/// Why a key in the destination is not the same as in the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Changed,
    Conflict,
    TooLarge,
    Module,
    Name,
    Database,
    Unreadable,
    Rejected,
    Unlisted,
    Claimed,
    Leftover,
    ConsumerGroups,
    FieldExpiry,
}

impl Cause {
    pub(super) fn with(self, detail: impl Into<String>) -> Problem {
        Problem { cause: self, detail: Some(detail.into()) }
    }

    /// Whether the key's data is copied, although a feature of the key is lost.
    const fn is_copied(self) -> bool {
        matches!(self, Self::ConsumerGroups)
    }

    /// The name in JSON, and the explanation with its remedy.
    fn describe(self, direction: Direction) -> (&'static str, String) {
        let verb = direction.verb();
        let destination = direction.destination();
        let (kind, message) = match self {
            Self::Changed => (
                "changed",
                &*format!(
                    "changed during the {verb}. Stop the writers of both sides, and {verb} again with --mirror, which \
                     also deletes the keys that only {destination} has. --overwrite keeps those, even if the source has \
                     deleted them"
                ),
            ),
            Self::Conflict => (
                "conflict",
                &*format!(
                    "NOT copied: {destination} has a different key of that name. --overwrite replaces it{}",
                    direction.pick(", unless it is a native lock", "")
                ),
            ),
            Self::TooLarge => (
                "too_large",
                "NOT copied: a value is too large. Raise `value_limit` on all nodes, to at most 64 MiB, or shorten the value",
            ),
            Self::Module => (
                "module_type",
                "NOT copied: module types are not supported. Convert the data to strings or hashes",
            ),
            Self::Name => {
                ("invalid_name", "NOT copied: the name is reserved or too long. Rename the key in the source")
            }
            Self::Database => (
                "database",
                direction.pick(
                    "NOT copied: the cluster has databases 0 to 15. Import each higher one with /DB in the URL and --db N",
                    "NOT copied: the destination has no such database. Export each with --db N and another /DB in the URL",
                ),
            ),
            Self::Unreadable => (
                "unreadable",
                &*format!(
                    "NOT readable in {}. Grant the user `~* +@read`, let any resharding finish, and {verb} again",
                    direction.pick("the source", destination)
                ),
            ),
            Self::Rejected => (
                "rejected",
                &*format!(
                    "NOT written: the destination answered with an error. Grant the user `{}`, let any resharding \
                     finish, and export again",
                    direction.rights()
                ),
            ),
            Self::Unlisted => (
                "unlisted",
                "NOT listed by the source's SCAN. Stop its writers, and name the primary instead of a proxy or replica. If \
                 its counts are stale, refresh them (Kvrocks: DBSIZE SCAN)",
            ),
            Self::Claimed => (
                "claimed",
                &*format!(
                    "with popped elements that the cluster may redeliver. Stop the cluster's workers, wait until the \
                     elements have returned, and {verb} again{}",
                    direction.pick("", " with --overwrite")
                ),
            ),
            Self::Leftover => (
                "leftover",
                "only in the cluster, which seems to hold an earlier import, so the source may have deleted them since. \
                 Start again with --mirror to delete them all. If some are the cluster's own, delete the others, and \
                 start again with --keep-leftovers",
            ),
            Self::ConsumerGroups => (
                "consumer_groups",
                "copied WITHOUT consumer groups. Shorten any name above 1000 bytes, and import again with --overwrite",
            ),
            Self::FieldExpiry => (
                "field_expiry",
                "NOT copied: the destination has no deadlines of hash fields. Export to Valkey 9, Redis 7.4 or later, \
                 or remove the deadlines with HPERSIST",
            ),
        };
        (kind, message.to_owned())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) cause: Cause,
    detail: Option<String>,
}

impl Problem {
    pub(super) const fn is_copied(&self) -> bool {
        self.cause.is_copied()
    }

    /// Whether Redis's key holds something that the cluster cannot.
    pub(super) const fn is_about_contents(&self) -> bool {
        matches!(self.cause, Cause::TooLarge | Cause::Module | Cause::ConsumerGroups)
    }
}

impl From<Cause> for Problem {
    fn from(cause: Cause) -> Self {
        Self { cause, detail: None }
    }
}

/// An affected key, or a whole database if `name` is `None`.
struct Example {
    database: u32,
    name: Option<Bytes>,
    detail: Option<String>,
}

#[derive(Default)]
struct Affected {
    keys: u64,
    examples: Vec<Example>,
}

impl Affected {
    fn add(&mut self, keys: u64, example: Example) {
        self.keys += keys;
        self.examples.extend((self.examples.len() < EXAMPLES_MAX).then_some(example));
    }

    fn text(&self, message: &str) -> String {
        let mut text = format!("\n{} {message}", count(self.keys, "key"));
        for Example { database, name, detail } in self.examples.iter().take(EXAMPLES_SHOWN) {
            text += &format!("\n  database {database}");
            text.extend(name.as_deref().map(|name| format!(": {}", quoted(name))));
            text.extend(detail.as_ref().map(|detail| format!(" ({detail})")));
        }
        if self.examples.len() > EXAMPLES_SHOWN {
            text += &format!("\n  and others; --json names up to {EXAMPLES_MAX}");
        }
        text
    }

    fn to_json(&self) -> ExtraKeys<'_> {
        let examples = self.examples.iter().map(|example| ExampleJson {
            key: example.name.as_deref().map(json::Bytes::new),
            db: example.database,
            detail: example.detail.as_deref(),
        });
        ExtraKeys { keys: self.keys, examples: examples.collect() }
    }
}

#[derive(Default)]
pub(super) struct Report {
    direction: Direction,
    /// Whether the keys that only the destination has are to be deleted.
    pub(super) is_mirror: bool,
    pub(super) deleted: u64,
    /// The number of keys that the source reported at the start.
    pub(super) total: u64,
    pub(super) copied: u64,
    /// Copied keys that replaced an existing key.
    pub(super) overwritten: u64,
    /// Keys that existed in the destination, and were left alone.
    pub(super) kept: u64,
    /// Keys that were the same on both sides after the copy.
    pub(super) verified: u64,
    pub(super) elapsed: Duration,
    /// Whether the destination may have changed in ways that the counts do not show.
    pub(super) is_uncertain: bool,
    /// Whether the command is `import --follow`.
    pub(super) follows: bool,
    /// Whether applications may have begun to use the destination, so that another import would destroy their writes.
    pub(super) may_be_live: bool,
    /// For a follower that has finished, the time since its cue.
    pub(super) pause: Option<Duration>,
    /// The times that the copy started over.
    pub(super) restarts: u32,
    /// The source's function libraries and loaded scripts that were not copied.
    pub(super) libraries: u64,
    pub(super) scripts: u64,
    /// Whether one of those libraries should have been.
    pub(super) has_lost_library: bool,
    /// The possible writers that were connected to the source at the end of a plain import.
    pub(super) writers: Writers,
    /// Why the transfer ended early.
    pub(super) stop: Option<Failure>,
    /// Keys that only the destination has, and that were kept.
    extra: Affected,
    /// The databases in which the source of a plain import reports keys.
    pub(super) used: BTreeSet<u32>,
    /// The databases of the extra keys.
    extra_databases: BTreeSet<u32>,
    /// A hash of each stored key that one side has evicted during the transfer.
    evicted: HashSet<u64>,
    problems: BTreeMap<Cause, Affected>,
    /// A hash of each key with a problem, and whether its data was copied. This keeps a key from being counted twice.
    reported: HashSet<(u8, u64, bool)>,
}

impl Report {
    pub(super) fn new(direction: Direction, is_mirror: bool) -> Self {
        Self { direction, is_mirror, ..Self::default() }
    }

    /// An empty report of the same kind.
    pub(super) fn blank(&self) -> Self {
        Self::new(self.direction, self.is_mirror)
    }

    pub(super) fn causes(&self) -> impl Iterator<Item = Cause> {
        self.problems.keys().copied()
    }

    pub(super) fn has_problems(&self) -> bool {
        !self.problems.is_empty()
    }

    /// Each kind of problem with its remedy and examples, after a line feed.
    pub(super) fn problems_text(&self) -> String {
        self.problems
            .iter()
            .map(|(cause, affected)| affected.text(&cause.describe(self.direction).1))
            .collect()
    }

    /// Forgets what was compared, but not what was changed.
    pub(super) fn start_over(&mut self) {
        self.kept = 0;
        self.verified = 0;
        self.restarts += 1;
        self.evicted.clear();
        self.extra_databases.clear();
        (self.extra, self.problems, self.reported) = Default::default();
    }

    /// Notes a problem of the stored key `key` of `database`.
    pub(super) fn add(&mut self, database: Database, key: &[u8], Problem { cause, detail }: Problem) {
        let name = &key[database.prefix().len()..];
        if self.reported.insert((database.number(), xxh3_64(name), cause.is_copied())) {
            let example =
                Example { database: database.number().into(), name: Some(name.to_vec().into()), detail };
            self.problems.entry(cause).or_default().add(1, example);
        }
    }

    /// Whether the key with this name is already reported as missing or different.
    pub(super) fn has_failed(&self, database: Database, name: &[u8]) -> bool {
        self.reported.contains(&(database.number(), xxh3_64(name), false))
    }

    pub(super) fn add_evicted(&mut self, key: &[u8]) {
        self.evicted.insert(xxh3_64(key));
    }

    /// Notes a key that only the destination has, in its database with this number.
    pub(super) fn add_extra(&mut self, database: u32, name: &[u8]) {
        self.extra_databases.insert(database);
        self.extra.add(1, Example { database, name: Some(name.to_vec().into()), detail: None });
    }

    /// Notes a problem of `keys` keys of the source's `database`, without their names.
    pub(super) fn add_database(&mut self, database: u32, keys: u64, Problem { cause, detail }: Problem) {
        self.problems.entry(cause).or_default().add(keys, Example { database, name: None, detail });
    }

    /// The number of named keys that are missing or different.
    pub(super) fn failed_keys(&self) -> u64 {
        self.reported.iter().filter(|(_, _, is_copied)| !is_copied).count() as u64
    }

    /// Whether extra keys are deleted. A source that changes or hides keys may be the wrong one, or have lost its data.
    pub(super) fn may_delete(&self) -> bool {
        let doubts = [Cause::Changed, Cause::Unreadable, Cause::Unlisted];
        self.is_mirror && !doubts.iter().any(|cause| self.problems.contains_key(cause))
    }

    pub(super) fn exit(&self) -> Exit {
        match &self.stop {
            // Statuses 2, 3 and 5 mean that nothing was changed.
            Some(stop) if (self.copied + self.deleted > 0 || self.is_uncertain) && stop.exit != Exit::No => {
                Exit::Unknown
            }
            Some(stop) => stop.exit,
            None if self.problems.is_empty() && !self.has_lost_library => Exit::Done,
            None => Exit::No,
        }
    }

    pub(super) fn text(&self, redis: &str) -> String {
        let direction = self.direction;
        let verb = direction.verb();
        let toward = direction.toward();
        let destination = direction.destination();
        let copied = count(self.copied, "key");
        let seconds = self.elapsed.as_secs_f64();
        let mut text =
            format!("copied {copied} {toward} {redis} and verified {} in {seconds:.2} s", self.verified);
        for (verb, keys) in [("overwrote", self.overwritten), ("kept", self.kept), ("deleted", self.deleted)]
        {
            text.extend((keys > 0).then(|| format!("; {verb} {}", count(keys, "existing key"))));
        }
        if !self.evicted.is_empty() {
            let keys = count(self.evicted.len() as u64, "key");
            text +=
                &format!("\n{keys} missing on one side, whose full cache has evicted keys during the {verb}");
        }
        if self.libraries > 0 {
            text += &format!(
                "\nfunction libraries of the source ({}) were NOT copied. None are with --prefix or a confined key",
                self.libraries
            );
        }
        if self.scripts > 0 {
            text += &format!(
                "\nthe source's loaded scripts ({}) were not copied; most clients load theirs again",
                self.scripts
            );
        }
        if self.extra.keys > 0 {
            let reason: &str = match (self.is_mirror, self.may_delete()) {
                (false, _)
                    if let Some(used) = self.used.first()
                        && !self.extra_databases.is_subset(&self.used) =>
                {
                    &format!(
                        ". --mirror would also empty the databases that the source does not use: to spare those, end \
                         the URL with a database's number, such as /{used}"
                    )
                }
                (false, _) => &format!(". If they are left from an earlier {verb}, --mirror deletes them"),
                (true, false) => ", because the source changed or could not be read completely",
                (true, true) => ", because the source has no such database",
            };
            text += &self.extra.text(&format!("found only in {destination}, and kept{reason}"));
        }
        text += &self.problems_text();
        if !self.writers.is_empty() {
            text += &format!(
                "\nwarning: {}\nTheir later writes are NOT copied. Before the applications move, stop these clients and \
                 import again. If none of them writes, add --ignore-clients",
                self.writers
            );
        }
        match &self.stop {
            Some(stop) if self.may_be_live => format!(
                "{text}\nthe import has STOPPED: {}\nIf applications already use the cluster, do NOT import again: that \
                 would overwrite their writes. `import` without --follow and --mirror adds only the missing keys, and names \
                 those that differ. If they do not, keep other clients away from the source's keys, and import \
                 again with --overwrite or --mirror",
                stop.message
            ),
            Some(stop) => format!(
                "{text}\nthe {verb} is NOT complete: {}\n{} the same command again to continue{}",
                stop.message,
                if stop.exit == Exit::Refused { "Fix the cause, and then run" } else { "Run" },
                if self.follows && !self.is_mirror {
                    ". Add --mirror, which also deletes the copies of keys that the source deletes meanwhile. If the cluster \
                     has keys of its own, add --overwrite instead, and delete those copies yourself"
                } else {
                    ""
                }
            ),
            None if self.problems.is_empty() => match self.pause.map(|pause| pause.as_secs_f64()) {
                Some(pause) => format!(
                    "{text}\nfinished in {pause:.2} s, and the source has had no write since the last copy. Start the \
                     applications on the cluster now"
                ),
                None => text,
            },
            None => format!("{text}\n{destination} DIFFERS from the source in these keys"),
        }
    }

    /// The report as JSON (docs/reference/json.md#export).
    pub(super) fn to_json<'a>(&'a self, redis: &'a str) -> MigrationJson<'a> {
        let problems = self.problems.iter().map(|(cause, affected)| {
            let (kind, message) = cause.describe(self.direction);
            CopyProblem { affected: affected.to_json(), kind, message }
        });
        MigrationJson {
            result: self.exit().word(),
            source: self.direction.pick(Some(redis), None),
            destination: self.direction.pick(None, Some(redis)),
            source_keys: self.total,
            copied: self.copied,
            overwritten: self.overwritten,
            kept: self.kept,
            deleted: self.deleted,
            verified: self.verified,
            evicted: self.evicted.len() as u64,
            seconds: self.elapsed.as_secs_f64(),
            pause_seconds: self.pause.map(|pause| pause.as_secs_f64()),
            left_behind: LeftBehind { function_libraries: self.libraries, scripts: self.scripts },
            other_clients: self.writers.count,
            extra: self.extra.to_json(),
            problems: problems.collect(),
            error: self.stop.as_ref().map(|stop| stop.to_json().error),
        }
    }
}

/// The output of an import or export.
#[derive(Serialize, JsonSchema)]
pub struct MigrationJson<'a> {
    /// `done`, `no`, `usage`, `refused`, `unknown` or `unreachable`, matching the exit status.
    result: &'static str,
    /// For `import`: the address of Redis.
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<&'a str>,
    /// For `export`: the address of Redis.
    #[serde(skip_serializing_if = "Option::is_none")]
    destination: Option<&'a str>,
    /// The number of keys in the source at the start.
    source_keys: u64,
    /// The number of keys written. This count, `overwritten` and `kept` include keys that the source's
    /// `SCAN` repeated.
    copied: u64,
    /// The number of written keys that already existed.
    overwritten: u64,
    /// The number of existing keys that were left alone.
    kept: u64,
    /// The number of keys that `--mirror` deleted.
    deleted: u64,
    /// The number of keys that were equal on both sides. With `--follow`, a key counts here and in `copied` each time
    /// that it is copied.
    verified: u64,
    /// The number of cached keys that one side has evicted meanwhile.
    evicted: u64,
    /// The time that the command took.
    seconds: f64,
    /// For `import --follow`: the time from the request to finish until the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pause_seconds: Option<f64>,
    /// What the source has besides keys, which is not copied.
    left_behind: LeftBehind,
    /// For `import` without `--follow`: the number of possible writers that remained connected to the source.
    other_clients: u64,
    /// The keys that only the destination has, and that were kept.
    extra: ExtraKeys<'a>,
    /// The keys that differ or cannot be copied, by kind of problem.
    problems: Vec<CopyProblem<'a>>,
    /// Why the command stopped early.
    error: Option<ErrorJson>,
}

#[derive(Serialize, JsonSchema)]
struct LeftBehind {
    /// The number of function libraries.
    function_libraries: u64,
    /// The number of cached scripts.
    scripts: u64,
}

#[derive(Serialize, JsonSchema)]
struct CopyProblem<'a> {
    #[serde(flatten)]
    affected: ExtraKeys<'a>,
    /// The kind of problem.
    kind: &'static str,
    /// Its description and remedy.
    message: String,
}

#[derive(Serialize, JsonSchema)]
struct ExtraKeys<'a> {
    /// The number of such keys.
    keys: u64,
    /// Up to 100 of them.
    examples: Vec<ExampleJson<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Example")]
struct ExampleJson<'a> {
    /// The key. It is absent if the entry concerns a whole database.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<json::Bytes>,
    /// The database.
    db: u32,
    /// Further detail on this key.
    detail: Option<&'a str>,
}
