//! Clients that use counters, transactions, locks and a watch at once, and check their guarantees while a test injects
//! faults.

mod bank;
mod counters;
mod locks;
mod mirror;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use haystack_client::{BlockingClient, Options, Resolution, Txn, TxnOutcome};
use haystack_wire::rng::Rng;
use haystack_wire::slot::{SLOTS, slot_of};

use crate::{Cluster, poll};

/// All keys of the workload start with this.
const PREFIX: &str = "ops/";
/// The timeout of calls that must succeed.
const PATIENT: Duration = Duration::from_secs(60);
/// The timeout used by every second writer. It is shorter than a failover, so that some writes end with an unknown
/// outcome.
const IMPATIENT: Duration = Duration::from_millis(250);
/// The kinds of operation that [`Workload::until_progress`] waits for.
const KINDS: [&str; 5] = ["increments", "transfers", "audits", "fenced writes", "events"];

/// Counts of operations and outcomes, by name.
pub type Figures = BTreeMap<&'static str, u64>;

/// `count` keys that start with `prefix`, one in each of `count` equal slot ranges, in slot order.
pub fn spread_keys(prefix: &str, count: u16) -> Vec<String> {
    let part = |key: &String| slot_of(key.as_bytes()).0 / (SLOTS / count);
    let key = |wanted| (0..).map(|number| format!("{prefix}{number}")).find(|key| part(key) == wanted);
    (0..count).filter_map(key).collect()
}

/// The running clients. Each has a thread and a connection of its own.
#[derive(Debug)]
pub struct Workload {
    run: Arc<Run>,
    counters: Vec<JoinHandle<counters::Seen>>,
    tellers: Vec<JoinHandle<bank::Ledger>>,
    holders: Vec<JoinHandle<locks::Seen>>,
    others: Vec<JoinHandle<()>>,
    mirror: mirror::Mirror,
}

#[derive(Debug)]
struct Run {
    options: Options,
    pause: Duration,
    is_over: AtomicBool,
    figures: Mutex<Figures>,
}

/// One client.
struct Worker {
    client: BlockingClient,
    rng: Rng,
    run: Arc<Run>,
}

impl Workload {
    /// Starts the clients. Each pauses for `pause` between operations.
    pub fn start(options: &Options, pause: Duration) -> Self {
        let options = options.clone().timeout(PATIENT);
        let run = Arc::new(Run { options, pause, is_over: false.into(), figures: Mutex::default() });
        let mirror = mirror::Mirror::start(run.worker(0));
        bank::open(&run.worker(0).client);
        Self {
            counters: run.spawn(16, counters::increment),
            tellers: run.spawn(4, bank::transfer),
            holders: run.spawn(3, locks::hold),
            others: [bank::audit, mirror::churn].into_iter().flat_map(|work| run.spawn(1, work)).collect(),
            mirror,
            run,
        }
    }

    /// Waits until every kind of operation has succeeded a few more times.
    ///
    /// # Panics
    /// If that takes a minute, or a client has found a violation.
    pub fn until_progress(&self) {
        let count = |kind| self.run.figures.lock().unwrap().get(kind).copied().unwrap_or_default();
        for (kind, before) in KINDS.map(|kind| (kind, count(kind))) {
            poll(&format!("more {kind}"), || {
                let has_failed = self.others.iter().any(JoinHandle::is_finished) || self.mirror.has_ended();
                assert!(!has_failed, "a client has failed");
                (count(kind) >= before + 3).then_some(())
            });
        }
    }

    /// Stops the clients and checks what they saw against the cluster's data.
    ///
    /// # Panics
    /// If a guarantee was violated.
    pub fn finish(self, cluster: &Cluster) -> Figures {
        self.run.is_over.store(true, Ordering::Relaxed);
        let counters = join(self.counters);
        let tellers = join(self.tellers);
        let holders = join(self.holders);
        join(self.others);
        let client = BlockingClient::connect(cluster.client().timeout(PATIENT)).unwrap();
        counters::check(&client, &counters);
        bank::check(&client, &tellers);
        locks::check(&client, &holders);
        self.mirror.check(cluster);
        self.run.figures.lock().unwrap().clone()
    }
}

fn join<T>(threads: Vec<JoinHandle<T>>) -> Vec<T> {
    threads.into_iter().map(|thread| thread.join().expect("a client has failed")).collect()
}

impl Run {
    fn worker(self: &Arc<Self>, number: u64) -> Worker {
        let client = BlockingClient::connect(self.options.clone()).unwrap();
        let client = if number % 2 == 1 { client.with_timeout(IMPATIENT) } else { client };
        Worker { client, rng: Rng::from_u64(number), run: Arc::clone(self) }
    }

    fn spawn<T: Send + 'static>(self: &Arc<Self>, count: u64, work: fn(Worker) -> T) -> Vec<JoinHandle<T>> {
        (0..count)
            .map(|number| self.worker(number))
            .map(|worker| thread::spawn(move || work(worker)))
            .collect()
    }
}

impl Worker {
    /// Pauses between operations. Returns false once the workload is stopping.
    fn keep_running(&self) -> bool {
        thread::park_timeout(self.run.pause);
        !self.run.is_over.load(Ordering::Relaxed)
    }

    fn count(&self, kind: &'static str) {
        *self.run.figures.lock().unwrap().entry(kind).or_default() += 1;
    }

    /// Runs a transaction, and resolves its outcome if that is unknown. Returns `None` if the transaction was not
    /// applied.
    fn settle(&self, txn: Txn) -> Option<TxnOutcome> {
        let error = match self.client.txn(txn) {
            Ok(outcome) => return Some(outcome),
            Err(error) => error,
        };
        assert!(self.client.timeout() < PATIENT, "{error}");
        let Some(ticket) = error.ticket() else {
            assert!(error.is_definite(), "{error}");
            self.count("definite failures");
            return None;
        };
        match self.client.with_timeout(PATIENT).resolve(ticket).unwrap() {
            Resolution::Applied(outcome) => {
                self.count("unknown, resolved as applied");
                Some(outcome)
            }
            Resolution::NeverApplies => {
                self.count("unknown, resolved as not applied");
                None
            }
            // No session expires during a test. But the new half of a split does not know the sessions that the old half
            // has opened since, whose writes it cannot have applied. The final checks would notice if it had.
            Resolution::Expired => {
                self.count("unknown, in a session that the partition does not know");
                None
            }
            other => panic!("{error}: {other:?}"),
        }
    }
}

/// Reads the integer values of `keys` in one transaction. An absent key counts as 0.
fn numbers(client: &BlockingClient, keys: &[String]) -> Vec<i64> {
    let outcome = client.txn(keys.iter().map(haystack_client::Op::get).collect()).unwrap();
    outcome.results.iter().map(|result| result.record().map_or(0, |found| found.number().unwrap())).collect()
}
