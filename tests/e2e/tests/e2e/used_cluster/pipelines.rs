//! How many log entries a pipeline takes, which decides its speed on any host.
//!
//! A key's version names the entry that wrote it. The different versions of a pipeline's keys therefore count its
//! entries, and none that the cluster logs for other reasons.

use std::collections::BTreeSet;

use haystack_client::ListOptions;
use haystack_e2e::process::TIMEOUT;

use super::Subject;
use crate::redis_port::TAGS;

/// The keys of a pipeline. All its commands fit in one read of the daemon.
const KEYS: usize = 24;
/// A failover or a pause can divide a pipeline, but nothing joins its entries. So the least of several counts is the
/// product's own.
const SAMPLES: usize = 3;
/// The commands that write the key `@`, and the number of partitions over which the keys are spread.
const PIPELINES: [(&str, usize); 7] = [
    ("SET @ 1", 1),
    ("SET @ 1", 4),
    ("SET @ 1 EX 3600", 1),
    ("INCR @", 1),
    ("HSET @ f 1", 1),
    ("RPUSH @ 1", 1),
    ("MULTI; SET @ 1; EXEC", 1),
];

/// The fewest entries in which one daemon writes new keys with this prefix by a pipeline.
fn entries(subject: &Subject, daemon: usize, prefix: &str, (commands, partitions): (&str, usize)) -> usize {
    let client = subject.client();
    let mut redis = subject.store.raw(daemon);
    let count = |sample| {
        let prefix = format!("{prefix}{daemon}/{sample}/");
        let write = |key: usize| commands.replace('@', &format!("{prefix}{}{key}", TAGS[key % partitions]));
        let replies = redis.pipeline(&Vec::from_iter((0..KEYS).map(write)).join("; "));
        assert!(!replies.contains('-'), "{commands}: {replies}");
        let keys = client.list_with(ListOptions::prefix(&prefix).with_collections());
        let versions = Vec::from_iter(keys.map(|entry| entry.unwrap().version.to_string()));
        assert_eq!(versions.len(), KEYS, "{commands}");
        BTreeSet::from_iter(versions).len()
    };
    (0..SAMPLES).map(count).min().unwrap()
}

/// The entries of each of [`PIPELINES`] through each daemon.
pub(super) fn count_entries(subject: &Subject) -> Vec<((&'static str, usize), [usize; 3])> {
    let count = |(number, pipeline)| {
        (pipeline, [0, 1, 2].map(|daemon| entries(subject, daemon, &format!("pipeline{number}/"), pipeline)))
    };
    PIPELINES.into_iter().enumerate().map(count).collect()
}

pub(super) fn check_under_watcher(subject: &Subject) {
    let mut watch = subject.client().watch_prefix("watched/").unwrap();
    let watched = entries(subject, 0, "watched/", PIPELINES[0]);
    let seen = (0..SAMPLES * KEYS).map(|_| watch.next_timeout(TIMEOUT).unwrap().unwrap().key);
    assert_eq!(BTreeSet::from_iter(seen).len(), SAMPLES * KEYS);
    let unwatched = entries(subject, 0, "unwatched/", PIPELINES[0]);
    assert!(
        watched <= unwatched,
        "under a watcher, a pipeline takes {watched} log entries instead of {unwatched}"
    );
}

pub(super) fn check_after_watcher(subject: &Subject) {
    drop(subject.client().watch_prefix("abandoned/").unwrap());
    let abandoned = entries(subject, 0, "abandoned/", PIPELINES[0]);
    let unwatched = entries(subject, 0, "never-watched/", PIPELINES[0]);
    assert!(
        abandoned <= unwatched,
        "after a watcher has left, a pipeline takes {abandoned} log entries instead of {unwatched}"
    );
}
