//! Measures the rates of workloads that share one set of servers.

use std::iter::once;
use std::net::SocketAddr;
use std::path::Path;

use haystack_wire::rng::Rng;

use super::{CLIENTS, Options, load, queues, tool};
use crate::Fallible;
use crate::client;
use crate::closed_loop::Length;
use crate::keys::VALUE;
use crate::report::Measured;
use crate::runner::{self, Turn};
use crate::samples::{Samples, Unit};
use crate::system::{MEMORY, Product, System};
use crate::workloads::{Driver, Workload};

/// The number of string keys.
const KEYS: u64 = 1_000_000;
const HASH_SIZES: [u64; 2] = [1000, KEYS];
/// An upper bound on the bytes of the strings, and on those of the hashes.
const DATA_BYTES: u64 = KEYS * 200;
/// The number of strings or fields that are stored at a time.
const BATCH: usize = 1000;
/// The factor by which the turns on strings are lengthened, because `redis-benchmark` has no warm-up and measures time in
/// whole milliseconds.
const TURN_FACTOR: f64 = 3.0;
/// The assumed requests per second, from which the first turn's request count is computed. Later turns use the measured
/// rate.
const FIRST_RATE: f64 = 20_000.0;
/// The HSETs of one call of `redis-benchmark`. Fewer would be timed poorly.
const BURST: u64 = 80 * CLIENTS as u64;

/// Starts Valkey and every selected variant, and returns the tables.
pub(super) fn run(options: &Options, workloads: &[&Workload]) -> Fallible<String> {
    let Options { variants, common, duration, .. } = options;
    let has_strings = workloads.iter().any(|workload| matches!(workload.driver, Driver::Strings(_)));
    let added_by = |workload: &&Workload| match workload.driver {
        // With the warm-up of each turn, a measurement takes less than twice its duration.
        Driver::Own | Driver::SharedConnection => workload.added_bytes(*duration * 2 * common.runs.get()),
        Driver::Strings(_) => 0,
        Driver::Hashes => DATA_BYTES,
        Driver::BullMq => queues::added_bytes(*duration) * u64::from(common.runs.get()),
    };
    let added = workloads.iter().map(added_by).sum::<u64>() + if has_strings { DATA_BYTES } else { 0 };
    let valkey = (Product::Valkey { durable: false }, Path::new(MEMORY));
    let clusters =
        variants.all().into_iter().map(|variant| (Product::Haystack(variant), common.dir.as_path()));
    let start = |(index, (product, dir))| options.start(product, options.setup(dir, index, added));
    let systems = once(valkey).chain(clusters).enumerate().map(start).collect::<Fallible<Vec<_>>>()?;

    let mut jobs = Samples::new("Jobs per second, database 0");
    if workloads.iter().any(|workload| workload.driver == Driver::BullMq) {
        // The library starts too slowly for short turns, so each run uses the next daemon of a cluster.
        runner::compare(common.runs, &systems, |run, system| {
            let rates = queues::rates(system.enter(run as usize)?, *duration)?;
            for (phase, rate) in ["enqueued", "processed"].into_iter().zip(rates) {
                jobs.compare(
                    format!("bullmq, concurrency {CLIENTS}, {phase}"),
                    system.name(),
                    Unit::Whole,
                    rate,
                );
            }
            Ok(())
        })?;
    }
    if has_strings {
        // Without all the keys, a slower system would hold fewer, and would answer more reads with a cheap miss.
        systems.iter().try_for_each(|system| store_shuffled(system.fastest()?, "SET", 1, KEYS))?;
    }
    let mut means = Samples::new("Mean of the three daemons");
    for workload in workloads.iter().filter(|workload| workload.driver != Driver::BullMq) {
        measure(options, &systems, workload, &mut means)?;
    }
    Ok(format!("{means}{jobs}"))
}

/// Measures one workload on all servers in alternating turns. Valkey is the first system.
fn measure(
    options: &Options,
    systems: &[Box<dyn System>],
    workload: &Workload,
    means: &mut Samples,
) -> Fallible<()> {
    // A title for each size of the data, smallest first.
    let rows = match workload.driver {
        Driver::Strings(test) => vec![format!("{test}, `-c {CLIENTS} -P {}`", workload.depth)],
        Driver::Hashes => HASH_SIZES.map(|size| format!("HSET, {size} elements")).into(),
        _ => vec![workload.name.clone()],
    };
    let mut turns = Vec::new();
    for (row, system) in (0..rows.len()).flat_map(|row| systems.iter().map(move |system| (row, &**system))) {
        let prepare = |server| match workload.driver {
            Driver::Strings(test) => Ok(strings_turn(system.enter(server)?, test, workload.depth as u64)),
            Driver::Hashes => hash_turn(system.enter(server)?, HASH_SIZES[row]),
            _ => Ok(own_turn(system, workload, server)),
        };
        turns.push((0..system.addresses().len()).map(prepare).collect::<Fallible<_>>()?);
    }
    runner::repeat(options.common.runs, |run| {
        let all = runner::alternate(&mut turns, run, options.duration)?;
        for (row, rates) in rows.iter().zip(all.chunks(systems.len())) {
            for (system, rates) in systems.iter().zip(rates) {
                let name = system.name();
                eprintln!("{name}: {row}: {rates:.0?} per second");
                means.compare(row, &name, Unit::Rate, rates.iter().sum::<f64>() / rates.len() as f64);
            }
        }
        Ok(())
    })
}

fn own_turn<'a>(system: &'a dyn System, workload: &'a Workload, server: usize) -> Turn<'a> {
    let load = load(system, workload, server);
    let mut backlog = 0;
    Box::new(move |took| {
        let rate = load.with_backlog(&mut backlog, |_| load.run(Length::Time(took)))?.without_errors()?;
        Ok(Measured { done: (rate * took.as_secs_f64()).round() as u64, took, ..Measured::new() })
    })
}

fn strings_turn(server: SocketAddr, test: &str, depth: u64) -> Turn<'static> {
    let arguments = format!("-c {CLIENTS} -P {depth} -r {KEYS} -d {VALUE} -t {test}");
    let mut rate = FIRST_RATE;
    Box::new(move |duration| {
        let requests = ((rate * duration.as_secs_f64() * TURN_FACTOR) as u64).max(1);
        let measured =
            tool::measure(server, requests.next_multiple_of(u64::from(CLIENTS) * depth), &arguments)?;
        rate = measured.rate();
        Ok(measured)
    })
}

/// Each HSET gives an existing field one of as many random values as there are fields, so at most 0.1 % change nothing.
fn hash_turn(server: SocketAddr, size: u64) -> Fallible<Turn<'static>> {
    let key = format!("Hash:{size}");
    let arguments = format!("-c {CLIENTS} -r {size} HSET {key} key:__rand_int__ {:v>VALUE$}", "__rand_int__");
    let mut connection = client::connect(server)?;
    if !redis::cmd("EXISTS").arg(&key).query::<bool>(&mut connection)? {
        store_shuffled(server, &format!("HSET {key}"), BATCH, size)?;
    }
    Ok(Box::new(move |duration| {
        let mut sum = Measured::new();
        while sum.took < duration {
            sum.add(&tool::measure(server, BURST, &arguments)?);
        }
        let found: u64 = redis::cmd("HLEN").arg(&key).query(&mut connection)?;
        if found == size { Ok(sum) } else { Err(format!("{key} has {found} fields").into()) }
    }))
}

/// Stores the first `count` names that `redis-benchmark` makes of `key:__rand_int__`, in random order. Each `command` gets
/// `pairs` names with their values.
fn store_shuffled(server: SocketAddr, command: &str, pairs: usize, count: u64) -> Fallible<()> {
    let mut numbers = Vec::from_iter(0..count);
    Rng::from_u64(0).shuffle(&mut numbers);
    let pair = |number: &u64| format!(" key:{number:012} <value>");
    let template = |numbers: &[u64]| command.to_owned() + &String::from_iter(numbers.iter().map(pair));
    client::send_templates(server, 1, BATCH / pairs, numbers.chunks(pairs).map(template))
}
