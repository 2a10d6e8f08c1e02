//! The scenario harness: a cluster with one host per daemon, under constant load from clients that record their
//! histories.

use std::cell::RefCell;
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;
use std::{fmt, fs};

use haystack_client::Connection;
use haystack_e2e::linear;
use haystack_e2e::load::{Load, Seen};
use haystack_launcher::{Cluster, Place, metrics, netns, text};
use haystack_wire::slot::slot_of;
use serde_json::Value;

use crate::network::Network;
use crate::report::{History, Row, percentile};
use crate::sentinel;

/// Keeps the disk's delays out of the measured pauses. As a variable, it yields to a scenario's own.
const IN_MEMORY: [&str; 2] = ["env", "HAYSTACK_DURABLE=false"];
/// The number of clients in the default load.
const CLIENTS: u64 = 4;
/// The number of keys in the default load. No scenario has more partitions than this, so every partition gets a key.
const KEYS: u16 = 4;
/// Bytes of a large value.
const LARGE: usize = 100_000;
/// A key's history is checked only if it has at most this many unknown outcomes. Any unknown outcome already fails the
/// scenario.
const UNKNOWN_OUTCOMES_MAX: usize = 10;
/// The interval between a client's operations in scenarios with many clients. Without it, the CPU would be the
/// bottleneck.
const PAUSE_OF_MANY: Duration = Duration::from_millis(800);
/// A recovery that takes longer than this is logged.
const LONG: Duration = Duration::from_secs(5);
const METRICS_PORT: u16 = 9742;

/// The requirements from the injection of a fault until the cluster has recovered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    /// The longest time that any key may go without a successful operation.
    pub(crate) silence: Duration,
    /// Values of the `reason` label of `haystack_drops_total`. If any are listed, at least one of those counters must
    /// increase.
    pub(crate) drops: &'static [&'static str],
}

impl Expected {
    /// Allows each key an outage of at most `seconds`.
    pub(crate) const fn silence(seconds: u64) -> Self {
        Self { silence: Duration::from_secs(seconds), drops: &[] }
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "served, pauses up to {} s", self.silence.as_secs())?;
        if !self.drops.is_empty() {
            write!(f, "; counted as {}", self.drops.join(" or "))?;
        }
        Ok(())
    }
}

/// An injected fault. Times are relative to the start of the load.
struct Fault {
    name: String,
    expected: Expected,
    from: Duration,
    to: Duration,
    dropped: f64,
}

impl Fault {
    /// Checks the clients' observations against this fault's requirements.
    fn row(&self, seen: &Seen, history: History) -> Row {
        let answered =
            seen.keys.values().flatten().filter_map(|operation| Some((operation.begun, operation.ended?.0)));
        let meanwhile = answered.filter(|(_, ended)| *ended > self.from && *ended < self.to);
        let latencies: Vec<Duration> = meanwhile.map(|(begun, ended)| ended - begun).collect();
        let silence = seen.longest_outage(self.from, self.to);
        let mut problems = Vec::new();
        let Expected { silence: longest, drops } = self.expected;
        if silence > longest {
            problems.push(format!("{silence:.1?} without a success are more than {longest:?}"));
        }
        if !drops.is_empty() && self.dropped == 0.0 {
            problems.push(format!("no datagram was counted as {}", drops.join(" or ")));
        }
        Row {
            fault: self.name.clone(),
            expected: self.expected.to_string(),
            seconds: (self.to - self.from).as_secs_f64(),
            silence: silence.as_secs_f64(),
            operations: latencies.len(),
            p99: percentile(latencies, 0.99).as_secs_f64(),
            is_served: silence <= longest && seen.failures.is_empty(),
            history,
            problems,
        }
    }
}

/// Checks each key's history for linearizability. Returns the worst result, and a description of each violation.
fn check_histories(seen: &Seen) -> (History, Vec<String>) {
    let mut worst = History::Linearizable;
    let mut violations = Vec::new();
    for (key, history) in &seen.keys {
        // An operation of unknown outcome may take effect at any later time, so many of them make the check too slow.
        let unknown = history.iter().filter(|operation| operation.ended.is_none()).count();
        if unknown > UNKNOWN_OUTCOMES_MAX {
            worst = worst.max(History::Unchecked);
        } else if let Err(why) = linear::check(history) {
            worst = History::Violated;
            violations.push(format!("{key} is not linearizable: {why}"));
        }
    }
    (worst, violations)
}

/// The network, cluster and load of one scenario.
pub(crate) struct Stage {
    pub(crate) network: Network,
    pub(crate) cluster: Cluster,
    load: Load,
    faults: Vec<Fault>,
    /// The share of one period's rate that the load must reach in another.
    share: Option<(f64, [Range<Duration>; 2])>,
}

/// Keys spread evenly over the slots, and therefore over the partitions.
fn keys() -> Vec<String> {
    let part = |key: &String| slot_of(key.as_bytes()).0 / (16_384 / KEYS);
    let key = |wanted| (0..).map(|number| format!("key{number}")).find(|key| part(key) == wanted);
    (0..KEYS).filter_map(key).collect()
}

/// Starts the default load, which has a constant rate.
fn steady(cluster: &Cluster) -> Load {
    Load::start(CLIENTS, &cluster.client(), &keys())
}

/// Lowers the priority of this thread and of those that it spawns, so that clients do not starve the daemons.
fn yield_processor() {
    let thread = fs::read_link("/proc/thread-self").unwrap();
    let id = thread.file_name().unwrap();
    let yielded =
        Command::new("renice").args(["-n", "10", "-p"]).arg(id).stdout(Stdio::null()).status().unwrap();
    assert!(yielded.success(), "renice: {yielded}");
}

/// Starts clients, whose threads inherit a low priority.
pub(crate) fn with_low_priority<T: Send>(start: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let started = scope.spawn(|| {
            yield_processor();
            start()
        });
        started.join().unwrap()
    })
}

fn clock_file(host: &str) -> PathBuf {
    std::env::temp_dir().join(format!("clock-{host}"))
}

/// A command prefix that gives a program the host's fake wall clock. The monotonic clock stays real.
fn clock_of(host: &str) -> Vec<String> {
    let file = clock_file(host);
    if !file.exists() {
        fs::write(&file, "+0").unwrap();
    }
    let file = format!("FAKETIME_TIMESTAMP_FILE={}", file.display());
    let preload = "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1";
    ["env", preload, &file, "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"].map(str::to_owned).into()
}

impl Stage {
    /// Bootstraps a cluster on `hosts` hosts, and starts the default load.
    pub(crate) fn new(hosts: usize, partitions: u16) -> Self {
        Self::found(hosts, partitions, &[], &|_| Vec::new(), &steady)
    }

    /// Like [`Stage::new`], with an adjustable wall clock for each daemon.
    pub(crate) fn with_clocks(hosts: usize, partitions: u16) -> Self {
        Self::with_redis(hosts, partitions, clock_of)
    }

    /// Like [`Stage::new`], with Redis and Sentinel ports. `settings` returns environment variables for a host's daemon.
    pub(crate) fn with_redis(hosts: usize, partitions: u16, settings: fn(&str) -> Vec<String>) -> Self {
        let port = format!("--resp-sentinel=0.0.0.0:{}", sentinel::PORT);
        let flags = ["--resp=0.0.0.0:6379", "--insecure-resp-without-tls=yes-i-know", &port];
        let password = ["env".to_owned(), format!("HAYSTACK_RESP_PASSWORD={}", sentinel::PASSWORD)];
        Self::found(hosts, partitions, &flags, &|host| [&password[..], &settings(host)].concat(), &steady)
    }

    /// Like [`Stage::new`], with `clients` clients, two per key.
    pub(crate) fn with_many(hosts: usize, clients: u64) -> Self {
        let keys = |client: u64| vec![format!("key{}", client / 2)];
        let many = |cluster: &Cluster| Load::with_period(clients, &cluster.client(), PAUSE_OF_MANY, keys);
        Self::found(hosts, KEYS, &[], &|_| Vec::new(), &many)
    }

    /// Like [`Stage::new`], with `clients` clients that each start an operation as soon as their last one has ended.
    /// Their rate therefore measures the throughput.
    pub(crate) fn with_closed_loop(hosts: usize, clients: u64) -> Self {
        let keys = keys();
        let key = |client: u64| vec![keys[client as usize % keys.len()].clone()];
        let load = |cluster: &Cluster| Load::with_period(clients, &cluster.client(), Duration::ZERO, key);
        Self::found(hosts, KEYS, &[], &|_| Vec::new(), &load)
    }

    /// Creates the hosts, bootstraps a cluster on them and starts `load`. `within` returns an additional command prefix
    /// for a host's daemon.
    fn found(
        hosts: usize,
        partitions: u16,
        flags: &[&str],
        within: &dyn Fn(&str) -> Vec<String>,
        load: &(dyn Fn(&Cluster) -> Load + Sync),
    ) -> Self {
        let network = Network::new(hosts);
        let place = |number| {
            let host = format!("n{number}");
            let enter = netns::within(&host);
            Place {
                addr: format!("{}:7400", network.address(&host)),
                listen: "0.0.0.0".to_owned(),
                within: enter.into_iter().chain(IN_MEMORY.map(str::to_owned)).chain(within(&host)).collect(),
            }
        };
        let replicas = format!("--replicas={hosts}");
        let partitions = format!("--partitions={partitions}");
        let metrics = format!("--metrics=0.0.0.0:{METRICS_PORT}");
        let flags = [&[replicas.as_str(), &partitions, &metrics], flags].concat();
        let cluster = Cluster::found_at((1..=hosts).map(place).collect(), &flags);
        let load = with_low_priority(|| load(&cluster));
        Self { network, cluster, load, faults: Vec::new(), share: None }
    }

    /// The time since the load started.
    pub(crate) fn now(&self) -> Duration {
        self.load.now()
    }

    /// Requires the load's rate in the `second` period to be at least a share of that in the `first`.
    pub(crate) const fn require_share(
        &mut self,
        share: f64,
        first: Range<Duration>,
        second: Range<Duration>,
    ) {
        self.share = Some((share, [first, second]));
    }

    /// Injects a fault, heals the network, and waits until the cluster is healthy.
    pub(crate) fn fault(&mut self, name: &str, expected: Expected, inject: impl FnOnce(&mut Self)) {
        self.measure(name, expected, |stage| {
            inject(stage);
            stage.recover();
        });
    }

    /// Heals the network, and waits until the cluster is healthy.
    pub(crate) fn recover(&mut self) {
        self.network.heal();
        self.until_healthy();
    }

    /// Adds a row to the report, for exactly the time that `period` takes.
    pub(crate) fn measure(&mut self, name: &str, expected: Expected, period: impl FnOnce(&mut Self)) {
        let before = self.dropped(expected);
        let from = self.load.now();
        period(self);
        let to = self.load.now();
        let dropped = self.dropped(expected) - before;
        self.faults.push(Fault { name: name.to_owned(), expected, from, to, dropped });
    }

    /// Waits until the cluster is healthy. After a slow recovery, logs the last reported problems.
    pub(crate) fn until_healthy(&self) {
        let begun = self.load.now();
        let missing = RefCell::new(Value::Null);
        self.cluster.poll_json(&["status"], |status| {
            let is_healthy = status["health"] == "ok";
            if !is_healthy {
                missing.replace(status["problems"].clone());
            }
            is_healthy
        });
        let took = self.load.now() - begun;
        if took > LONG {
            eprintln!("  recovery took {took:.1?}; last problems: {}", missing.take());
        }
    }

    /// Writes values that take many datagrams, and reads them back.
    ///
    /// # Panics
    /// If an operation fails or a value differs.
    pub(crate) fn large_values(&self) {
        let mut connection = Connection::connect(self.cluster.client()).unwrap();
        for number in 0..KEYS {
            let key = format!("large{number}");
            let value = vec![number as u8; LARGE];
            connection.put(&key, &value).unwrap();
            assert!(connection.get(&key).unwrap().is_some_and(|found| found.value == value), "{key}");
        }
    }

    /// Offsets a host's wall clock by `seconds`. Requires [`Stage::with_clocks`].
    ///
    /// # Panics
    /// If the offset has no effect.
    pub(crate) fn set_clock(&self, host: &str, seconds: i64) {
        let time = |command: &[String]| {
            let seen = Command::new(&command[0]).args(&command[1..]).args(["date", "+%s"]).output().unwrap();
            text(&seen.stdout).trim().parse::<i64>().unwrap()
        };
        fs::write(clock_file(host), format!("{seconds:+}")).unwrap();
        let off = time(&clock_of(host)) - time(&["env".to_owned()]);
        assert!((off - seconds).abs() < 60, "the clock is {off} s off, not {seconds} s");
    }

    /// Keeps the current faults active for `seconds`.
    #[expect(clippy::disallowed_methods, reason = "a fault lasts for a fixed time")]
    pub(crate) fn hold(&self, seconds: f64) {
        thread::sleep(Duration::from_secs_f64(seconds));
    }

    /// The name of the first partition's leader.
    pub(crate) fn leader(&self) -> String {
        let leader = |answer: &Value| {
            let groups = answer["groups"].as_array()?;
            let first = groups.iter().find(|group| group["group"] == 1)?;
            Some(first["leader"]["name"].as_str()?.to_owned())
        };
        let answer = self.cluster.poll_json(&["partitions"], |answer| leader(answer).is_some());
        leader(&answer).unwrap_or_else(|| unreachable!("it was there"))
    }

    /// The total number of datagrams that the daemons dropped for the reasons in `expected`.
    fn dropped(&self, expected: Expected) -> f64 {
        let reasons = expected.drops.iter();
        let pages = self.cluster.running().into_iter().map(|host| {
            let addr = format!("{}:{METRICS_PORT}", self.network.address(&host));
            metrics::get(&addr, "/metrics").1
        });
        let pages: Vec<String> = if expected.drops.is_empty() { Vec::new() } else { pages.collect() };
        let of = |reason: &&str| {
            let label = format!("reason=\"{reason}\"");
            pages.iter().map(|page| metrics::value(page, "haystack_drops_total", &label)).sum::<f64>()
        };
        reasons.map(of).sum()
    }

    /// Stops the load, and checks the clients' histories.
    pub(crate) fn end(self) -> Vec<Row> {
        self.end_with(Vec::new())
    }

    /// Like [`Stage::end`], with the problems that the scenario has found itself.
    pub(crate) fn end_with(mut self, mut problems: Vec<String>) -> Vec<Row> {
        let seen = self.load.stop();
        if let Some((share, periods)) = self.share {
            let ends = seen.answered().into_values().collect::<Vec<_>>().concat();
            let [first, second] = periods.map(|period| {
                ends.iter().filter(|end| period.contains(end)).count() as f64
                    / (period.end - period.start).as_secs_f64()
            });
            eprintln!("  the native clients have {:.2} of their rate", second / first);
            problems.extend(
                (second < share * first)
                    .then(|| format!("{second:.0} operations succeed per second, instead of {first:.0}")),
            );
        }
        let (history, violations) = check_histories(&seen);
        let mut rows: Vec<Row> = self.faults.iter().map(|fault| fault.row(&seen, history)).collect();
        if let Some(last) = rows.last_mut() {
            last.problems.extend(violations.into_iter().chain(seen.failures).chain(problems));
        }
        if rows.iter().any(|row| !row.problems.is_empty()) {
            self.cluster.keep_logs();
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use haystack_e2e::linear::{Action, Answer, Operation};

    use super::*;

    #[test]
    fn the_worst_key_decides_the_result_of_the_histories() {
        let read = |ended| Operation { begun: Duration::ZERO, action: Action::Get, ended };
        let found = |value| read(Some((Duration::from_secs(1), Answer::Found(value))));
        let valid = [found(None)];
        let never_written = [found(Some(1))];
        let unknown = [read(None); UNKNOWN_OUTCOMES_MAX + 1];
        let check = |histories: [&[Operation]; 2]| {
            let keys = ["a", "b"].map(str::to_owned).into_iter().zip(histories.map(<[_]>::to_vec)).collect();
            let (history, violations) = check_histories(&Seen { keys, failures: Vec::new() });
            (history, violations.len())
        };
        assert_eq!(check([&valid, &valid]), (History::Linearizable, 0));
        assert_eq!(check([&unknown, &valid]), (History::Unchecked, 0));
        assert_eq!(check([&never_written, &unknown]), (History::Violated, 1));
    }
}
