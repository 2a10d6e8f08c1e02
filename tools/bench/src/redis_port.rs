//! Compares the daemon's Redis port with a Redis primary that has two asynchronous replicas, using `redis-benchmark`.

use std::cell::{Cell, RefCell};
use std::process::Command;
use std::thread;
use std::time::Duration;

use haystack_client::Operation;
use haystack_wire::rng::Rng;
use structopt::StructOpt;

use crate::daemons::{Daemons, VALUE, partitions};
use crate::hosts::{HOSTS, Hosts};
use crate::others::{Other, installed};
use crate::report::{Measured, machine};
use crate::samples::{Samples, Unit};
use crate::turns::{self, Run};
use crate::variants::{Variants, seconds, select};

const KEYS: u64 = 1_000_000;
/// The factor by which `redis-benchmark` runs are lengthened, because that tool has no warm-up and measures time in
/// whole milliseconds.
const TURN_FACTOR: f64 = 3.0;
/// The assumed requests per second, from which the first run's request count is computed. Later runs use the measured
/// rate.
const FIRST_RATE: f64 = 20_000.0;
/// The number of connections that fill a cluster, and the number of keys in each of their pipelines.
const FILL: (usize, usize) = (4, 10_000);
const SET: &[&str] = &["-t", "SET"];
const GET: &[&str] = &["-t", "GET"];
const SCRIPT: &[&str] = &["EVAL", "return redis.call('incr', KEYS[1])", "1", "counter:__rand_int__"];
/// A title, a command, and the numbers of connections and of pipelined requests.
type Workload = (&'static str, &'static [&'static str], (usize, usize));
/// Every workload, with its name on the command line.
const WORKLOADS: [(&str, Workload); 7] = [
    ("set", ("SET", SET, (64, 1))),
    ("get", ("GET", GET, (64, 1))),
    ("set-p16", ("SET", SET, (64, 16))),
    ("get-p16", ("GET", GET, (64, 16))),
    ("set-p100", ("SET", SET, (1, 100))),
    ("script", ("Script", SCRIPT, (64, 1))),
    ("script-p100", ("Script", SCRIPT, (1, 100))),
];

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Workloads to measure [default: all]
    #[structopt(long, use_delimiter = true, possible_values = &WORKLOADS.map(|(name, _)| name))]
    workloads: Vec<String>,
    /// First TCP port on 127.0.0.1; Redis and each cluster use three
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds per measurement
    #[structopt(long, default_value = "3", parse(try_from_str = seconds))]
    duration: Duration,
}

/// Sends each turn to the next daemon of a cluster, because the port of a partition's leader is faster than the others.
struct Rotation<'a> {
    /// Each daemon's benchmark, and the sum of its turns.
    daemons: Vec<(Run<'a>, RefCell<Measured>)>,
    turns: Cell<usize>,
}

impl<'a> Rotation<'a> {
    fn new(runs: impl Iterator<Item = Run<'a>>) -> Self {
        Self {
            daemons: runs.map(|run| (run, RefCell::new(Measured::new("")))).collect(),
            turns: Cell::new(0),
        }
    }

    fn run(&self) -> Run<'_> {
        Box::new(|duration| {
            let (run, sum) = &self.daemons[self.turns.replace(self.turns.get() + 1) % self.daemons.len()];
            run(duration).inspect(|measured| sum.borrow_mut().add(measured))
        })
    }

    /// Each daemon's requests per second since the previous call.
    fn take_rates(&self) -> Vec<f64> {
        self.daemons.iter().map(|(_, sum)| sum.replace(Measured::new("")).rate()).collect()
    }
}

fn benchmark<'a>(
    name: String,
    port: u16,
    command: &'a [&str],
    (clients, pipeline): (usize, usize),
) -> Run<'a> {
    let program = installed("valkey-benchmark").unwrap_or_else(|| "redis-benchmark".into());
    let rate = Cell::new(FIRST_RATE);
    Box::new(move |duration| {
        let requests = ((rate.get() * duration.as_secs_f64() * TURN_FACTOR) as usize)
            .max(1)
            .next_multiple_of(clients * pipeline);
        let arguments =
            format!("--csv -p {port} -n {requests} -c {clients} -P {pipeline} -r {KEYS} -d {VALUE}");
        let output = Command::new(&program).args(arguments.split(' ')).args(command).output();
        let output = output.map_err(|error| format!("redis-benchmark: {error}; install redis-tools"))?;
        // The line after the header is `"SET","12345.6",...`. `redis-benchmark` exits early if it gets an error reply.
        let measured = String::from_utf8_lossy(&output.stdout)
            .lines()
            .nth(1)
            .and_then(|line| line.split('"').nth(3)?.parse().ok());
        let failed = || format!("redis-benchmark {arguments}: {}", String::from_utf8_lossy(&output.stderr));
        rate.set(
            measured.filter(|rate: &f64| output.status.success() && rate.is_normal()).ok_or_else(failed)?,
        );
        let took = Duration::from_secs_f64(requests as f64 / rate.get());
        Ok(Measured { done: requests as u64, took, ..Measured::new(&name) })
    })
}

/// Runs the selected measurements and prints the tables.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let (port, over) = (options.port, &*turns::catch_signals()?);
    // The replicas are asynchronous, because `redis-benchmark` sends no WAIT.
    let redis = Other::RedisWait.start(Hosts::Loopback, port)?.ok_or("redis-server is not installed")?;
    // Every system starts with all the keys that `redis-benchmark` uses. Otherwise a slower system would hold fewer keys,
    // and would answer more reads with a cheap miss.
    let mut keys: Vec<String> = (0..KEYS).map(|number| format!("key:{number:012}")).collect();
    Rng::from_u64(0).shuffle(&mut keys);
    fill_redis(port, &keys).map_err(|error| format!("filling {}: {error}", redis.version))?;
    let mut clusters = Vec::new();
    for (variant, first) in options.variants.all().into_iter().zip((port + HOSTS..).step_by(HOSTS.into())) {
        let daemons = Daemons::with_redis_ports(&options.variants.dir, &variant.settings(), first, over)?;
        fill(&daemons, &keys)?;
        clusters.push((variant, first, daemons));
    }
    let (mut means, mut roles) =
        (Samples::new("Mean of the three daemons"), Samples::new("By the daemon's role"));
    for (name, command, shape @ (clients, pipeline)) in select(&WORKLOADS, &options.workloads) {
        let what = format!("{name}, `-c {clients} -P {pipeline}`");
        let run_at = |server: &str, port| benchmark(format!("{server}: {what}"), port, command, shape);
        let rotations: Vec<Rotation<'_>> = clusters
            .iter()
            .map(|(variant, first, _)| {
                Rotation::new((*first..first + HOSTS).map(|port| run_at(&variant.to_string(), port)))
            })
            .collect();
        let mut runs = vec![run_at(&redis.version, port)];
        runs.extend(rotations.iter().map(Rotation::run));
        for _ in 0..options.variants.runs.get() {
            let leaders: Result<Vec<_>, _> =
                clusters.iter().map(|(.., daemons)| sole_leader(daemons)).collect();
            let baseline = turns::alternate(&runs, options.duration, over)?[0].rate();
            means.add(&what, &redis.version, Unit::Rate, baseline);
            let ratio = |rates: &[f64]| rates.iter().sum::<f64>() / rates.len() as f64 / baseline;
            for (((variant, _, daemons), rotation), leader) in clusters.iter().zip(&rotations).zip(leaders?) {
                let mut rates = rotation.take_rates();
                means.add(&what, variant, Unit::Ratio, ratio(&rates));
                if let Some(leader) = leader
                    && sole_leader(daemons)? == Some(leader)
                {
                    roles.add(
                        &what,
                        format!("{variant}: leader"),
                        Unit::Ratio,
                        rates.remove(leader) / baseline,
                    );
                    roles.add(&what, format!("{variant}: follower"), Unit::Ratio, ratio(&rates));
                }
            }
        }
    }
    print!("{}\n{means}{roles}", machine());
    Ok(())
}

/// The index of the daemon that leads all partitions, if one does.
fn sole_leader(daemons: &Daemons) -> Result<Option<usize>, String> {
    Ok(daemons.observer()?()?.iter().position(|status| {
        partitions(status).all(|group| group.leader.is_some_and(|ballot| ballot.node == status.node))
    }))
}

fn fill_redis(port: u16, keys: &[String]) -> redis::RedisResult<()> {
    let mut connection = redis::Client::open(("127.0.0.1", port))?.get_connection()?;
    let value = "v".repeat(VALUE);
    keys.chunks(FILL.1).try_for_each(|keys| {
        let pairs: Vec<_> = keys.iter().map(|key| (key, &value)).collect();
        redis::cmd("MSET").arg(pairs).query(&mut connection)
    })
}

fn fill(daemons: &Daemons, keys: &[String]) -> Result<(), String> {
    let store = |keys: &[String]| {
        let mut connection = daemons.connect()?;
        let stored = keys.chunks(FILL.1).try_for_each(|keys| {
            let puts = keys.iter().map(|key| Operation::put(key.clone(), &[b'v'; VALUE][..]));
            connection.pipeline(puts)?.into_iter().try_for_each(|outcome| outcome.map(drop))
        });
        stored.map_err(|error| format!("filling the cluster: {error}"))
    };
    thread::scope(|scope| {
        let threads: Vec<_> =
            keys.chunks(keys.len() / FILL.0).map(|keys| scope.spawn(move || store(keys))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a client panicked")?)
    })
}
