//! Compares the resident memory of a daemon with that of an unreplicated Valkey or Redis that holds the same records.

mod shapes;

use std::num::NonZeroU32;
use std::time::Duration;

use haystack_wire::rng::Rng;
use structopt::StructOpt;

use crate::client::{self, Pipeline};
use crate::keys::{Choice, randomize};
use crate::load::{self, Load, Mix, numbered};
use crate::report::machine;
use crate::samples::{Ratios, Samples, Unit};
use crate::system::{Daemons, MEMORY, Setup, System as _, Valkey};
use crate::variants::Variants;
use crate::{Fallible, interrupt, process, runner};

/// The number of connections, and of writes in flight on each.
const CLIENTS: (usize, usize) = (4, 64);
const IN_FLIGHT: usize = CLIENTS.0 * CLIENTS.1;
/// The longest that the writes may take.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// The time that every system gets to release its buffers after the last write.
const IDLE: Duration = Duration::from_secs(2);
/// The default value sizes.
const VALUES: [usize; 2] = [100, 1000];

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Number of records, each with a key of 16 bytes and a value of random bytes
    #[structopt(long, default_value = "1000000")]
    records: NonZeroU32,
    /// Value sizes in bytes [default: 100,1000, followed by thirteen typical shapes of data]
    #[structopt(long, use_delimiter = true)]
    values: Vec<usize>,
    /// First of 26 TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
}

/// Fills one system at a time, and prints the tables.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    let mut tables = vec![records(options)?];
    if options.values.is_empty() {
        for variant in options.variants.all() {
            tables.extend(shapes::measure(options, variant)?);
        }
    }
    println!("{}", machine());
    tables.iter().for_each(|table| print!("{table}"));
    Ok(())
}

fn records(options: &Options) -> Fallible<Samples> {
    let keys = u64::from(options.records.get());
    // Replies arrive out of order, so the load runs a little into a second pass over the keys.
    let operations = keys + IN_FLIGHT as u64;
    let mut table =
        Samples::comparing(format!("Resident memory of the largest process, {keys} records"), Ratios::Below);
    let values = if options.values.is_empty() { &VALUES[..] } else { &options.values };
    runner::compare(options.variants.runs, values, |_, &value| {
        let row = format!("Values of {value} B");
        let valkey = Valkey::start(false, Setup::single(MEMORY, options.port))?;
        client::send_all(&valkey.addresses(), 1, sets(keys, value))?;
        process::pause(IDLE);
        table.compare(&row, valkey.name(), Unit::Megabytes, valkey.resident()?);
        drop(valkey);
        for variant in options.variants.all() {
            let daemons = Daemons::start(variant, Setup::new(&options.variants.dir, None))?;
            let puts = Load::puts(&format!("{variant}: {row}"), daemons.client(), CLIENTS, keys);
            let load = Load {
                value,
                operations,
                choice: Choice::Permuted,
                mix: Mix::RandomValues,
                duration: TIMEOUT,
                ..puts
            };
            eprintln!("{}", load::run(&load)?.line());
            interrupt::check()?;
            process::pause(IDLE);
            table.compare(&row, variant, Unit::Megabytes, daemons.resident()?);
            daemons.expect_records(keys)?;
        }
        Ok(())
    })?;
    Ok(table)
}

/// SETs of `keys` records with random values of `value` bytes, in the order in which the daemons get them.
fn sets(keys: u64, value: usize) -> impl Iterator<Item = Fallible<Pipeline>> {
    let mut rng = Rng::from_u64(0);
    let mut value = vec![0; value];
    (0..keys).step_by(IN_FLIGHT).map(move |first| {
        let mut sets = Pipeline::default();
        for number in (first..keys).take(IN_FLIGHT) {
            randomize(&mut value, &mut rng);
            sets.push(&[b"SET", &numbered(Choice::Permuted.pick(keys, number, &mut rng)), &value]);
        }
        Ok(sets)
    })
}
