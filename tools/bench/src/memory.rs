//! Compares the resident memory of a daemon with that of an unreplicated Valkey or Redis that holds the same records.

mod shapes;

use std::num::NonZeroU32;
use std::time::Duration;

use haystack_wire::rng::Rng;
use structopt::StructOpt;

use crate::keys::Choice;
use crate::load::{Load, Mix, numbered};
use crate::report::machine;
use crate::samples::{Ratios, Samples, Unit};
use crate::system::{Daemons, MEMORY, Setup, System as _, Valkey};
use crate::variants::{Common, Variants};
use crate::{Fallible, client, interrupt, process, runner};

const CONNECTIONS: usize = 4;
/// The writes in flight on each connection, and on all.
const OUTSTANDING: usize = 64;
const IN_FLIGHT: usize = CONNECTIONS * OUTSTANDING;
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
    #[structopt(flatten)]
    common: Common,
    /// Number of records, each with a key of 16 bytes and a value of random bytes
    #[structopt(long, default_value = "1000000")]
    records: NonZeroU32,
    /// Value sizes in bytes [default: 100,1000, followed by thirteen typical shapes of data]
    #[structopt(long, use_delimiter = true)]
    values: Vec<usize>,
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
    runner::compare(options.common.runs, values, |_, &value| {
        let row = format!("Values of {value} B");
        let valkey = Valkey::start(false, Setup::single(MEMORY, options.common.port))?;
        // The keys are in the order in which the daemons get them.
        let mut rng = Rng::from_u64(0);
        let names = (0..keys).map(|number| numbered(Choice::Permuted.pick(keys, number, &mut rng)));
        let sets = names.map(|name| format!("SET {} <noise:{value}>", name.escape_ascii()));
        client::send_templates(valkey.address(0), 1, IN_FLIGHT, sets)?;
        process::pause(IDLE);
        table.compare(&row, valkey.name(), Unit::Megabytes, valkey.resident()?);
        drop(valkey);
        let load = Load {
            connections: CONNECTIONS,
            outstanding: OUTSTANDING,
            value,
            keys,
            choice: Choice::Permuted,
            mix: Mix::RandomValues,
        };
        for variant in options.variants.all() {
            let daemons = Daemons::start(variant, Setup::new(&options.common.dir, None))?;
            eprintln!("{variant}: {row} {}", load.run(&daemons.client(), TIMEOUT, operations)?);
            interrupt::check()?;
            process::pause(IDLE);
            table.compare(&row, variant, Unit::Megabytes, daemons.resident()?);
            daemons.expect_records(keys)?;
        }
        Ok(())
    })?;
    Ok(table)
}
