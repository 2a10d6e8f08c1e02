//! Where scenarios are played: a founded cluster on hosts of its own, under constant load by clients that write down what
//! they see.

use std::cell::RefCell;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;
use std::{fmt, fs};

use haystack_client::Connection;
use haystack_e2e::linear::Operation;
use haystack_e2e::load::{Load, Seen};
use haystack_e2e::{Cluster, Place, linear, metrics, text};
use haystack_wire::slot::slot_of;
use serde_json::Value;

use crate::network::Network;
use crate::report::{Row, percentile};

/// Clients that work all the time.
const CLIENTS: u64 = 4;
/// Keys that each works on; as many partitions, or fewer.
const KEYS: u16 = 4;
/// Bytes of a large value.
const LARGE: usize = 100_000;
/// Operations without a known end on one key, up to which its history is judged. Where there are any, the scenario has
/// failed already.
const OPEN_ENDS: usize = 10;
/// How often each of many clients begins an operation. Without a pause one processor for all of them and the daemons
/// would be what is measured.
const PAUSE_OF_MANY: Duration = Duration::from_millis(400);
/// A recovery that takes longer is worth a word.
const LONG: Duration = Duration::from_secs(5);
/// Where daemons serve their numbers.
const METRICS_PORT: u16 = 9742;

/// What must hold while something is broken, and until all is well again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    /// The longest time without a success that any key may see.
    pub(crate) silence: Duration,
    /// Counters of dropped datagrams, by reason, of which one at least must grow.
    pub(crate) drops: &'static [&'static str],
}

impl Expected {
    /// Something is served all the time, but for pauses of so many seconds.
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

/// What was broken, by the clock of the load.
struct Fault {
    name: String,
    expected: Expected,
    from: Duration,
    to: Duration,
    dropped: f64,
}

impl Fault {
    /// What came of it.
    fn row(&self, seen: &Seen) -> Row {
        let answered =
            seen.keys.values().flatten().filter_map(|operation| Some((operation.begun, operation.ended?.0)));
        let meanwhile = answered.filter(|(_, ended)| *ended > self.from && *ended < self.to);
        let latencies: Vec<Duration> = meanwhile.map(|(begun, ended)| ended - begun).collect();
        let silence = seen.longest_silence(self.from, self.to);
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
            problems,
        }
    }
}

/// The stage.
pub(crate) struct Stage {
    pub(crate) network: Network,
    pub(crate) cluster: Cluster,
    load: Load,
    faults: Vec<Fault>,
}

/// Keys that lie evenly among the slots, and so among the partitions.
fn keys() -> Vec<String> {
    let part = |key: &String| slot_of(key.as_bytes()).0 / (16_384 / KEYS);
    let key = |wanted| (0..).map(|number| format!("key{number}")).find(|key| part(key) == wanted);
    (0..KEYS).filter_map(key).collect()
}

/// Clients that begin as many operations in every second.
fn steady(cluster: &Cluster) -> Load {
    Load::start(CLIENTS, &cluster.client(), &keys())
}

/// Clients have processors of their own elsewhere; here they must leave the daemons theirs. So do this thread, and all
/// that it begins.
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

/// The command that starts another one with a host's own clock. Only the time of day is its own, as that alone can be set.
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
    /// Founds a cluster on so many hosts, and begins a steady load.
    pub(crate) fn new(hosts: usize, partitions: u16) -> Self {
        Self::found(hosts, partitions, &|_| Vec::new(), &steady)
    }

    /// The same, where daemons have clocks of their own.
    pub(crate) fn with_clocks(hosts: usize, partitions: u16) -> Self {
        Self::found(hosts, partitions, &clock_of, &steady)
    }

    /// The same with many clients, two at each key.
    pub(crate) fn with_many(hosts: usize, clients: u64) -> Self {
        let keys = |client: u64| vec![format!("key{}", client / 2)];
        let many = |cluster: &Cluster| Load::with_period(clients, &cluster.client(), PAUSE_OF_MANY, keys);
        Self::found(hosts, KEYS, &|_| Vec::new(), &many)
    }

    /// `within` starts a program on a host in a way of its own.
    fn found(
        hosts: usize,
        partitions: u16,
        within: &dyn Fn(&str) -> Vec<String>,
        load: &(dyn Fn(&Cluster) -> Load + Sync),
    ) -> Self {
        let network = Network::new(hosts);
        let place = |number| {
            let host = format!("n{number}");
            let enter = ["nsenter".to_owned(), format!("--net=/run/netns/{host}")];
            Place {
                addr: format!("{}:7400", network.address(&host)),
                listen: "0.0.0.0".to_owned(),
                within: enter.into_iter().chain(within(&host)).collect(),
            }
        };
        let replicas = format!("--replicas={hosts}");
        let partitions = format!("--partitions={partitions}");
        let metrics = format!("--metrics=0.0.0.0:{METRICS_PORT}");
        let flags = [replicas.as_str(), &partitions, &metrics];
        let cluster = Cluster::found_at((1..=hosts).map(place).collect(), &flags);
        let load = with_low_priority(|| load(&cluster));
        Self { network, cluster, load, faults: Vec::new() }
    }

    /// Breaks something for a while, heals the network, and waits until all is well.
    pub(crate) fn fault(&mut self, name: &str, expected: Expected, strike: impl FnOnce(&mut Self)) {
        let before = self.dropped(expected);
        let from = self.load.now();
        strike(self);
        self.network.heal();
        self.until_well();
        let to = self.load.now();
        let dropped = self.dropped(expected) - before;
        self.faults.push(Fault { name: name.to_owned(), expected, from, to, dropped });
    }

    /// Waits until every daemon is there, and nothing is missing. If that takes long, what was missing last is told.
    pub(crate) fn until_well(&self) {
        let (begun, missing) = (self.load.now(), RefCell::new(Value::Null));
        self.cluster.ask_until(&["status"], |status| {
            let is_well = status["health"] == "ok";
            if !is_well {
                missing.replace(status["problems"].clone());
            }
            is_well
        });
        let took = self.load.now() - begun;
        if took > LONG {
            eprintln!(
                "  all was well again after {took:.1?} only; the last that was missing: {}",
                missing.take()
            );
        }
    }

    /// Writes values that take many datagrams, and reads them back.
    ///
    /// # Panics
    /// If that fails, or they are not the same.
    pub(crate) fn large_values(&self) {
        let mut connection = Connection::connect(self.cluster.client()).unwrap();
        for number in 0..KEYS {
            let (key, value) = (format!("large{number}"), vec![number as u8; LARGE]);
            connection.put(&key, &value).unwrap();
            assert!(connection.get(&key).unwrap().is_some_and(|found| found.value == value), "{key}");
        }
    }

    /// Sets the clock of a host that has one of its own, by so many seconds.
    ///
    /// # Panics
    /// If programs there do not see it.
    pub(crate) fn set_clock(&self, host: &str, seconds: i64) {
        let time = |command: &[String]| {
            let seen = Command::new(&command[0]).args(&command[1..]).args(["date", "+%s"]).output().unwrap();
            text(&seen.stdout).trim().parse::<i64>().unwrap()
        };
        fs::write(clock_file(host), format!("{seconds:+}")).unwrap();
        let off = time(&clock_of(host)) - time(&["env".to_owned()]);
        assert!((off - seconds).abs() < 60, "the clock is {off} s off, not {seconds} s");
    }

    /// Lets time pass while something is broken.
    #[expect(clippy::disallowed_methods, reason = "a fault lasts for a while, and nothing tells its end")]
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
        let answer = self.cluster.ask_until(&["partitions"], |answer| leader(answer).is_some());
        leader(&answer).unwrap_or_else(|| unreachable!("it was there"))
    }

    /// Datagrams that all daemons dropped for the reasons that are expected.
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

    /// Ends the load, and judges what its clients saw.
    pub(crate) fn end(mut self) -> Vec<Row> {
        let seen = self.load.stop();
        let mut rows: Vec<Row> = self.faults.iter().map(|fault| fault.row(&seen)).collect();
        // What nobody knows the end of stays possible for ever, and the judge has to follow all of it.
        let open =
            |history: &[Operation]| history.iter().filter(|operation| operation.ended.is_none()).count();
        let judged = seen.keys.iter().filter(|(_, history)| open(history) <= OPEN_ENDS);
        let unordered = judged.filter_map(|(key, history)| Some((key, linear::check(history).err()?)));
        let failures = seen.failures.iter().cloned();
        let broken = unordered.map(|(key, why)| format!("{key} is not linearizable: {why}")).chain(failures);
        if let Some(last) = rows.last_mut() {
            last.problems.extend(broken);
        }
        if rows.iter().any(|row| !row.problems.is_empty()) {
            self.cluster.keep_logs();
        }
        rows
    }
}
