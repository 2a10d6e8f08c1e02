//! Measures a cache that overflows: its misses beside Valkey's or Redis's, and the cost of its evictions.

pub(crate) mod disk;
mod misses;
mod writes;

use structopt::StructOpt;

use crate::report::machine;
use crate::samples::Samples;
use crate::system::{Daemons, Setup};
use crate::variants::{Common, Variant, Variants, select};
use crate::{Fallible, runner};

type Part = fn(&Options, Variant, &mut Samples) -> Fallible<()>;

const PARTS: [(&str, Part); 2] = [("misses", misses::measure), ("writes", writes::measure)];

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    #[structopt(flatten)]
    common: Common,
    /// Parts to measure [default: both]
    #[structopt(long, use_delimiter = true, possible_values = &PARTS.map(|(name, _)| name))]
    parts: Vec<String>,
    /// The memory limit in MiB for writes of small values. Ten times as much is written
    #[structopt(long, default_value = "16")]
    small_limit: u32,
    /// The same for values of up to 1 MB
    #[structopt(long, default_value = "64")]
    mixed_limit: u32,
}

impl Options {
    /// Starts a cluster in which these databases are caches.
    fn start(&self, variant: Variant, limit_mib: u64, caches: &[u8]) -> Fallible<Daemons> {
        let caches = Vec::from_iter(caches.iter().map(u8::to_string));
        let setup = Setup {
            settings: format!("caches = {caches:?}\n"),
            ..Setup::new(&self.common.dir, self.common.port + 1)
        };
        let daemons = Daemons::start(variant, setup.with_memory_limit(limit_mib))?;
        for database in &caches {
            // This returns once every daemon follows the rule.
            daemons.ctl(&["cache", "add", "--db", database])?;
        }
        Ok(daemons)
    }
}

/// Prints a table for each part.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    print!("{}", machine());
    for part in select(&PARTS, &options.parts) {
        for variant in options.variants.all() {
            let mut table = Samples::new(variant);
            runner::repeat(options.common.runs, |_| part(options, variant, &mut table))?;
            print!("\n{table}");
        }
    }
    Ok(())
}
