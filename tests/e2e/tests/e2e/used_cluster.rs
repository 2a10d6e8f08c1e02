//! A cluster that has been through a [`life`] behaves like a new one with the same partitions.
//!
//! The life is expensive, so one test runs all checks, each on both clusters, and reports all their failures.

mod contents;
mod deadlines;
mod life;
mod pipelines;
mod users;

use std::fmt::Debug;
use std::panic::{self, AssertUnwindSafe};
use std::process::Command;
use std::thread;

use haystack_client::BlockingClient;
use haystack_e2e::process::TIMEOUT;
use haystack_e2e::smoke;

use crate::redis_port::Store;
use crate::redis_port::differential::comparisons;

/// A cluster under test, with what it was given to keep.
struct Subject {
    store: Store,
    users: [users::User; 2],
    contents: Vec<contents::Contents>,
    /// The deadlines that were set at the cluster's beginning.
    deadlines: Vec<deadlines::Deadline>,
    /// The power cuts since then.
    outages: i64,
}

impl Subject {
    fn client(&self) -> BlockingClient {
        BlockingClient::connect(self.store.cluster.client()).unwrap()
    }

    fn ctl(&self, args: &[&str]) -> Command {
        self.store.cluster.ctl_command(&[&["--timeout", &TIMEOUT.as_secs().to_string()], args].concat())
    }
}

/// Runs checks on the used and the new cluster, and collects their failures.
struct Examination {
    subjects: [(&'static str, Subject); 2],
    failures: Vec<String>,
}

impl Examination {
    /// Runs a check that must succeed on both clusters, with equal results.
    fn check<T: PartialEq + Send + Debug>(&mut self, name: &str, check: impl Fn(&Subject) -> T + Sync) {
        let outcomes = thread::scope(|scope| {
            let threads =
                self.subjects.each_ref().map(|(_, subject)| scope.spawn(|| outcome(|| check(subject))));
            threads.map(|thread| thread.join().unwrap())
        });
        println!("{name}: {:.300}", format!("{outcomes:?}"));
        for ((cluster, _), outcome) in self.subjects.iter().zip(&outcomes) {
            if let Err(failure) = outcome {
                self.failures.push(format!("{name}, on the {cluster} cluster: {failure:.2000}"));
            }
        }
        if let [Ok(used), Ok(new)] = outcomes
            && used != new
        {
            self.failures.push(format!("{name} differs\n  used: {used:?}\n  new:  {new:?}"));
        }
    }
}

/// The result of a check, or the message of its panic.
fn outcome<T>(check: impl FnOnce() -> T) -> Result<T, String> {
    panic::catch_unwind(AssertUnwindSafe(check)).map_err(|payload| {
        let literal = payload.downcast_ref::<&str>().map(|message| (*message).to_owned());
        literal.or_else(|| payload.downcast_ref::<String>().cloned()).unwrap_or_default()
    })
}

#[test]
#[ignore = "tests/run e2e: needs redis-server and Valkey 9"]
fn used_cluster_behaves_like_a_new_one() {
    let used = life::used();
    let new = life::new_like(&used);
    let mut both = Examination { subjects: [("used", used), ("new", new)], failures: Vec::new() };

    both.check("stored data", contents::check_all);
    both.check("native commands", |subject| smoke::check_exit_statuses(&|args| subject.ctl(args)));
    both.check("native values", |subject| {
        smoke::check_binary_value(&|args| subject.ctl(args), &subject.store.cluster.addresses());
    });
    both.check("confined users", users::check_native);
    both.check("the date", deadlines::check_date);
    both.check("new deadlines", deadlines::check_new);
    both.check("expiry", deadlines::check_expiry);
    both.check("old deadlines", deadlines::check_old);
    both.check("log entries per pipeline", pipelines::count_entries);
    both.check("pipelines under a watcher", pipelines::check_under_watcher);
    both.check("pipelines after a watcher", pipelines::check_after_watcher);
    // The comparisons delete all keys, so they follow the checks that need the large store.
    for (name, comparison) in comparisons::ALL {
        both.check(name, |subject| comparison(&subject.store));
    }

    assert!(both.failures.is_empty(), "{} failures:\n\n{}", both.failures.len(), both.failures.join("\n\n"));
}
