//! Measures a cache that overflows: its misses beside Valkey's or Redis's, and the cost of its evictions.

mod misses;
mod writes;

use std::error::Error;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use redis::Connection;
use structopt::StructOpt;

use crate::daemons::Daemons;
use crate::hosts::HOSTS;
use crate::process::until;
use crate::report::machine;
use crate::samples::Samples;
use crate::turns;
use crate::variants::{Variant, Variants, select};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;
type Part = fn(&Options, Variant, &mut Samples, &AtomicBool) -> Outcome<()>;

const PATIENCE: Duration = Duration::from_secs(60);
const PARTS: [(&str, Part); 2] = [("misses", misses::measure), ("writes", writes::measure)];

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Parts to measure [default: both]
    #[structopt(long, use_delimiter = true, possible_values = &PARTS.map(|(name, _)| name))]
    parts: Vec<String>,
    /// The memory limit in MiB for writes of small values. Ten times as much is written
    #[structopt(long, default_value = "16")]
    small_limit: u32,
    /// The same for values of up to 1 MB
    #[structopt(long, default_value = "64")]
    mixed_limit: u32,
    /// First of four TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    port: u16,
}

impl Options {
    /// Starts a cluster in which these databases are caches.
    fn start(&self, variant: Variant, limit_mib: u64, caches: &[u8], over: &AtomicBool) -> Outcome<Daemons> {
        let caches = Vec::from_iter(caches.iter().map(u8::to_string));
        let settings = format!("memory_limit = '{limit_mib}MiB'\ncaches = {caches:?}");
        let daemons = Daemons::with_redis_ports(variant, &self.variants.dir, &settings, self.port + 1, over)?;
        for database in &caches {
            // This returns once every daemon follows the rule.
            daemons.ctl(&["cache", "add", "--db", database])?;
        }
        // A daemon opens its Redis port only once it has learned that the cluster is ready.
        let serves = |host| connect(self.port + 1 + host).is_ok();
        until(PATIENCE, || (0..HOSTS).all(serves))
            .then_some(daemons)
            .ok_or_else(|| "a Redis port stays closed".into())
    }
}

fn connect(port: u16) -> Outcome<Connection> {
    Ok(redis::Client::open(("127.0.0.1", port))?.get_connection()?)
}

/// Prints a table for each part.
pub(crate) fn run(options: &Options) -> Outcome<()> {
    let over = &*turns::catch_signals()?;
    print!("{}", machine());
    for part in select(&PARTS, &options.parts) {
        for variant in options.variants.all() {
            let mut table = Samples::new(variant);
            (0..options.variants.runs.get()).try_for_each(|_| part(options, variant, &mut table, over))?;
            print!("\n{table}");
        }
    }
    Ok(())
}
