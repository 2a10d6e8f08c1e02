//! A seeded soak of daemons in real cgroups, sized as by `init`, and a store that is 90 % full. The suite
//! `memory-soak` runs it for longer, and at more sizes.
//!
//! The seed fixes what each client does, but not how the clients interleave.

mod churn;
mod large;
mod operator;

use std::net::SocketAddr;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use haystack_e2e::cgroup::Cgroup;
use haystack_e2e::requests::{Client, Request, Tally};
use haystack_e2e::{Cluster, Timing, poll};
use haystack_wire::rng::Rng;

use super::reserve_address;
use churn::Churn;
use operator::Operator;

const MIB: u64 = 1 << 20;
/// How many times as long the clients pause in an emulated machine, which would otherwise starve the daemon.
const EMULATED_SLOWDOWN: u32 = 10;
const FILL_PERCENT: u64 = 90;
const RELEASE_TIME: Duration = Duration::from_secs(60);
const PROBE_PERIOD: Duration = Duration::from_millis(20);

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

/// Whether the processor is emulated, and too slow for the default deadlines.
fn is_emulated() -> bool {
    setting("HAYSTACK_SOAK_EMULATED", 0) == 1
}

/// The daemons. Three hold the data at any time, and the fourth is the target of the next move. In an emulated machine, the
/// timers of several daemons would leave no time for clients.
fn names() -> &'static [&'static str] {
    if is_emulated() { &["n1"] } else { &["n1", "n2", "n3", "n4"] }
}

#[expect(clippy::disallowed_methods, reason = "the clients send at a set rate")]
fn pause(time: Duration) {
    thread::sleep(if is_emulated() { time * EMULATED_SLOWDOWN } else { time });
}

/// A daemon's container, as its clients see it.
struct Host {
    addr: SocketAddr,
    cgroup: Cgroup,
    /// Whether the daemon is up. Clients that must get no error hold the lock during a command.
    is_up: RwLock<bool>,
}

/// What the threads of a run share.
struct Run {
    hosts: Vec<Host>,
    /// The bytes that the churn has overwritten or added.
    written: AtomicU64,
    is_over: AtomicBool,
}

impl Run {
    fn goes_on(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }
}

/// Ends the run when the operator is done, or fails.
struct End<'a>(&'a Run);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

/// Writes, reads and runs a script on a key of its own, whenever its daemon is up.
fn probe(run: &Run, host: &Host) -> Tally {
    let key = format!("probe:{}", host.addr.port());
    let script = "return(redis.call('incr',KEYS[1]))";
    let lines = [format!("SET {key} 1"), format!("GET {key}"), format!("EVAL {script} 1 {key}")];
    let requests = lines.map(|line| Request::new(&line));
    let mut tally = Tally::default();
    let mut client = Client::new(host.addr.port());
    for request in requests.iter().cycle().take_while(|_| run.goes_on()) {
        let is_up = host.is_up.read().unwrap();
        if *is_up {
            client.call(request);
        } else {
            tally.add(std::mem::replace(&mut client, Client::new(host.addr.port())).tally);
        }
        drop(is_up);
        pause(PROBE_PERIOD);
    }
    tally.add(client.tally);
    tally
}

/// The highest resident memory of any container, in MiB.
fn peak_mib(run: &Run) -> u64 {
    let mut peak = 0;
    while run.goes_on() {
        peak = run.hosts.iter().map(|host| host.cgroup.resident()).fold(peak, u64::max);
        pause(PROBE_PERIOD);
    }
    peak / MIB
}

/// The `memory` of each node in `status`: the counted bytes, and the limit.
fn usage(cluster: &Cluster) -> Vec<(u64, u64)> {
    let of = |node: &serde_json::Value| {
        Some((node["memory"]["used_bytes"].as_u64()?, node["memory"]["limit_bytes"].as_u64()?))
    };
    poll("the memory of all nodes", || {
        let status = cluster.ask(&["status"]);
        let nodes = status["nodes"].as_array()?;
        names().iter().map(|name| of(nodes.iter().find(|node| node["name"] == *name)?)).collect()
    })
}

/// Waits for up to a minute until the resident memory of each idle daemon follows its data.
#[expect(clippy::disallowed_methods, reason = "a test of real daemons ends in real time")]
fn await_release(run: &Run, cluster: &Cluster) {
    let begin = Instant::now();
    loop {
        let resident = run.hosts.iter().map(|host| host.cgroup.resident() / MIB);
        let pairs: Vec<_> = usage(cluster).iter().map(|(used, _)| used / MIB).zip(resident).collect();
        let report = format!("counted and resident MiB after {:.0?}: {pairs:?}", begin.elapsed());
        if pairs.iter().all(|(used, resident)| *resident <= used * 14 / 10 + 48) {
            return eprintln!("{report}");
        }
        assert!(begin.elapsed() < RELEASE_TIME, "{report}");
        pause(Duration::from_millis(500));
    }
}

fn start(container: u64) -> (Run, Cluster) {
    let host = |number| Host {
        addr: reserve_address(),
        cgroup: Cgroup::with_memory(None, number, container).unwrap(),
        is_up: RwLock::new(true),
    };
    let hosts: Vec<Host> = (0..).take(names().len()).map(host).collect();
    let mut cluster = Cluster::for_redis(names().len(), &[]);
    cluster.set_timing(if is_emulated() { Timing::Tolerant } else { Timing::Default });
    for (name, host) in names().iter().zip(&hosts) {
        cluster.add_flags(name, &["--resp", &host.addr.to_string()]);
        cluster.wrap(name, &host.cgroup.wrapper().iter().map(String::as_str).collect::<Vec<_>>());
    }
    cluster.start_all();
    (Run { hosts, written: AtomicU64::new(0), is_over: AtomicBool::new(false) }, cluster)
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines; needs the right to create cgroups"]
#[expect(clippy::disallowed_methods, reason = "a soak lasts for a set time")]
fn the_kernel_kills_no_daemon_of_a_nearly_full_store() {
    let container = setting("HAYSTACK_SOAK_MIB", 256) * MIB;
    let duration = Duration::from_secs(60 * setting("HAYSTACK_SOAK_MINUTES", 0));
    let mut rng = Rng::from_u64(setting("HAYSTACK_SOAK_SEED", 1));
    let (run, mut cluster) = start(container);
    let run = &run;
    let limit = usage(&cluster)[0].1;
    let mut operator = Operator::new(run, &mut cluster, limit, rng.fork());
    large::load(run.hosts[0].addr, limit);
    let loaded = usage(operator.cluster).iter().map(|(used, _)| *used).max().unwrap();
    let mut churn = Churn::fill(run, limit * FILL_PERCENT / 100 - loaded, rng.fork());
    let commands = large::Commands::new(limit);

    let end = Instant::now() + duration;
    let mut others = Tally::default();
    let peak = thread::scope(|scope| {
        let guard = End(run);
        let peak = scope.spawn(|| peak_mib(run));
        let probes: Vec<_> = run.hosts.iter().map(|host| scope.spawn(|| probe(run, host))).collect();
        scope.spawn(|| churn.run());
        for _ in 0..names().len().div_ceil(2) {
            let commands = &commands;
            let mut sender = rng.fork();
            scope.spawn(move || commands.send(run, &mut sender));
            let mut reader = rng.fork();
            scope.spawn(move || large::dawdle(run, &mut reader));
        }
        let mut deaf = rng.fork();
        scope.spawn(move || large::stop_receiving(run, &mut deaf));
        operator.round();
        while Instant::now() < end {
            // An emulated backup takes minutes, so another round would end long after the set time.
            if is_emulated() { pause(PROBE_PERIOD) } else { operator.round() }
        }
        drop(guard);
        probes.into_iter().for_each(|probe| others.add(probe.join().unwrap()));
        peak.join().unwrap()
    });

    commands.report();
    others.report("other keys");
    eprintln!(
        "{} MiB written; peak: {peak} of {} MiB",
        run.written.load(Ordering::Relaxed) / MIB,
        container / MIB
    );
    operator.assert_nothing_was_killed();
    await_release(run, &cluster);
    churn.verify();
    assert!(others.failed() == 0 || is_emulated(), "clients on other keys got errors");
}
