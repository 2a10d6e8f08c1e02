//! Reads, writes and scripts on a million string keys.

use std::cell::Cell;
use std::thread;

use haystack_client::Operation;
use haystack_wire::rng::Rng;

use super::comparison::Comparison;
use super::tool;
use crate::daemons::Daemons;
use crate::keys::VALUE;
use crate::turns::Run;

const KEYS: u64 = 1_000_000;
/// An upper bound on the bytes that the strings and counters add to a store.
pub(super) const ADDED_BYTES: u64 = KEYS * 200;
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
pub(super) const WORKLOADS: [(&str, Workload); 7] = [
    ("set", ("SET", SET, (64, 1))),
    ("get", ("GET", GET, (64, 1))),
    ("set-p16", ("SET", SET, (64, 16))),
    ("get-p16", ("GET", GET, (64, 16))),
    ("set-p100", ("SET", SET, (1, 100))),
    ("script", ("Script", SCRIPT, (64, 1))),
    ("script-p100", ("Script", SCRIPT, (1, 100))),
];

fn benchmark<'a>(
    name: String,
    port: u16,
    command: &'a [&str],
    (clients, pipeline): (usize, usize),
) -> Run<'a> {
    let rate = Cell::new(FIRST_RATE);
    Box::new(move |duration| {
        let requests = ((rate.get() * duration.as_secs_f64() * TURN_FACTOR) as usize)
            .max(1)
            .next_multiple_of(clients * pipeline);
        let flags = format!("-c {clients} -P {pipeline} -r {KEYS} -d {VALUE}");
        tool::measure(&name, port, requests as u64, &flags, command)
            .inspect(|measured| rate.set(measured.rate()))
    })
}

pub(super) fn run(comparison: &mut Comparison<'_>, workloads: &[Workload]) -> Result<(), String> {
    if workloads.is_empty() {
        return Ok(());
    }
    // Every system starts with all the keys that `redis-benchmark` uses. Otherwise a slower system would hold fewer keys,
    // and would answer more reads with a cheap miss.
    let mut keys: Vec<String> = (0..KEYS).map(|number| format!("key:{number:012}")).collect();
    Rng::from_u64(0).shuffle(&mut keys);
    fill_redis(comparison.options.port, &keys)
        .map_err(|error| format!("filling {}: {error}", comparison.redis.version))?;
    comparison.clusters.iter().try_for_each(|cluster| fill(&cluster.daemons, &keys))?;
    workloads.iter().try_for_each(|&(title, command, shape @ (clients, pipeline))| {
        let row = format!("{title}, `-c {clients} -P {pipeline}`");
        comparison.measure(&[row], |_, name, port| Ok(benchmark(name, port, command, shape)))
    })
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
