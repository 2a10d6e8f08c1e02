//! A watcher sees every change once and in order, so its copy equals a dump.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use haystack_client::{BlockingWatch, EventKind, WatchOptions};

use super::{PREFIX, Worker, counters};
use crate::{Cluster, poll, text};

/// After this many events, the watcher starts again from its resume token.
const EVENTS_PER_WATCH: u64 = 200;
/// Keys that expire start with this.
const EXPIRING: &str = "ops/expiring/";

type Records = BTreeMap<String, String>;

/// A copy of the workload's keys, built from events alone.
#[derive(Debug)]
pub(super) struct Mirror {
    copy: Arc<Mutex<Records>>,
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Mirror {
    pub(super) fn start(worker: Worker) -> Self {
        let watch = worker.client.watch_prefix(PREFIX).unwrap();
        let copy = Arc::default();
        let is_over = Arc::default();
        let shared = (Arc::clone(&copy), Arc::clone(&is_over));
        Self { copy, is_over, thread: thread::spawn(move || follow(&worker, watch, &shared.0, &shared.1)) }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits until all expiring keys are gone and the watcher's copy equals a dump, then stops the watcher.
    pub(super) fn check(self, cluster: &Cluster) {
        let dump = || {
            let dump = cluster.order(&["--timeout", "60", "dump"]);
            let pairs =
                dump.lines().filter(|line| line.starts_with(PREFIX)).filter_map(|line| line.split_once('\t'));
            pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect::<Records>()
        };
        let settled = |dump: &Records| !dump.keys().any(|key| key.starts_with(EXPIRING));
        poll("the watcher's copy to equal a dump", || {
            assert!(!self.has_ended(), "the watcher has failed");
            Some(dump()).filter(|dump| settled(dump) && *dump == *self.copy.lock().unwrap())
        });
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
    }
}

fn follow(worker: &Worker, mut watch: BlockingWatch, copy: &Mutex<Records>, is_over: &AtomicBool) {
    let mut events = 0;
    while !is_over.load(Ordering::Relaxed) {
        let Some(event) = watch.next_timeout(Duration::from_millis(100)).unwrap() else { continue };
        let key = text(&event.key);
        let value = event.value().map(|value| text(value));
        let before = match &value {
            Some(value) => copy.lock().unwrap().insert(key.clone(), value.clone()),
            None => copy.lock().unwrap().remove(&key),
        };
        assert!(before.is_some() || value.is_some(), "{event:?} for a key that does not exist");
        if key.starts_with(counters::PREFIX) {
            let next = before.map_or(0, |before| before.parse::<u64>().unwrap()) + 1;
            assert_eq!(value, Some(next.to_string()), "a change of {key} was skipped or repeated");
        }
        worker.count("events");
        if event.kind == EventKind::Expired {
            worker.count("events of expiry");
        }
        events += 1;
        if events % EVENTS_PER_WATCH == 0 {
            let token = watch.resume_token().to_string().parse().unwrap();
            watch = worker.client.watch_with(WatchOptions::prefix(PREFIX).resume(token)).unwrap();
            worker.count("resumed watches");
        }
    }
}

/// Sets and deletes keys, and lets some expire.
pub(super) fn churn(mut worker: Worker) {
    while worker.keep_running() {
        let number = worker.rng.below(32);
        let value = worker.rng.below(1000).to_string();
        let key = format!("{PREFIX}plain/{number}");
        let ttl = Duration::from_millis(1 + worker.rng.below(300));
        match worker.rng.below(3) {
            0 => _ = worker.client.put(key, value).unwrap(),
            1 => _ = worker.client.delete(key).unwrap(),
            _ => _ = worker.client.put_with_ttl(format!("{EXPIRING}{number}"), value, ttl).unwrap(),
        }
    }
}
