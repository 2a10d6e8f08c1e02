//! Compares the resident memory of a daemon with that of an unreplicated Valkey or Redis that holds the same records.

mod shapes;

use structopt::StructOpt;

use crate::Fallible;
use crate::report::machine;
use crate::variants::{Common, Variants};

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    #[structopt(flatten)]
    common: Common,
}

/// Measures one variant at a time, and prints the tables.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    let mut tables = Vec::new();
    for variant in options.variants.all() {
        tables.extend(shapes::measure(options, variant)?);
    }
    println!("{}", machine());
    tables.iter().for_each(|table| print!("{table}"));
    Ok(())
}
