//! Compares the daemon's Redis port on loopback with a Valkey primary that has two asynchronous replicas.

mod bulk;
mod commands;
mod costs;
mod queues;
mod rates;
mod tool;

use std::path::Path;
use std::time::Duration;

use structopt::StructOpt;

use crate::closed_loop::Load;
use crate::fill::Fill;
use crate::hosts::HOSTS;
use crate::report::machine;
use crate::samples::Samples;
use crate::system::{Product, Setup, System};
use crate::variants::{Common, Variants, seconds};
use crate::workloads::Workload;
use crate::{Fallible, workloads};

/// The number of connections, or of jobs at a time.
const CLIENTS: u16 = 64;

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    #[structopt(flatten)]
    common: Common,
    #[structopt(flatten)]
    fill: Fill,
    /// Workloads to measure; set-100k needs up to 10 GB of disk, and bullmq and costs install their libraries
    #[structopt(
        long,
        default_value = "get,set,set-p16,get-p16,hset",
        use_delimiter = true,
        possible_values = &[workloads::names(), vec![bulk::NAME, commands::NAME, costs::NAME]].concat()
    )]
    workloads: Vec<String>,
    /// Ratios that `costs` measures [default: all]
    #[structopt(long, use_delimiter = true, possible_values = &costs::ratio_names())]
    ratios: Vec<String>,
    /// Commands that `commands` measures [default: all]
    #[structopt(long, use_delimiter = true, case_insensitive = true, hide_possible_values = true)]
    #[structopt(possible_values = &Vec::from_iter(haystack_resp::command_names()))]
    commands: Vec<String>,
    /// Seconds per measurement; `commands` takes a hundredth of that
    #[structopt(long, default_value = "3", parse(try_from_str = seconds))]
    duration: Duration,
}

impl Options {
    /// The setup of the system number `index`, with room for the `added` bytes of the workloads.
    fn setup(&self, dir: &Path, index: usize, added: u64) -> Setup {
        Setup::new(dir, self.common.port + HOSTS * index as u16).with_memory_limit(self.fill.limit_mib(added))
    }

    /// Starts and fills a system.
    fn start(&self, product: Product, setup: Setup) -> Fallible<Box<dyn System>> {
        let system = product.start(setup)?;
        system.store(self.fill.records())?;
        Ok(system)
    }
}

/// A load whose clients all use one server. None sends WAIT, so Valkey's replicas are asynchronous.
fn load<'a>(system: &'a dyn System, workload: &'a Workload, server: usize) -> Load<'a> {
    Load { system, workload, clients: CLIENTS, places: vec![server], awaits_replica: false }
}

/// Runs the selected measurements and prints the tables.
pub(crate) fn run(options: &Options) -> Fallible<()> {
    let is_selected = |wanted| options.workloads.iter().any(|name| name == wanted);
    let workloads = workloads::named(&options.workloads);
    let mut tables = String::new();
    if !workloads.is_empty() {
        tables += &rates::run(options, &workloads)?;
    }
    if is_selected(bulk::NAME) {
        tables += &bulk::run(options)?.to_string();
    }
    let mut result = if is_selected(commands::NAME) { commands::run(options, &mut tables) } else { Ok(()) };
    let mut ratios = Samples::new("Processor time of all servers");
    if is_selected(costs::NAME) {
        result = result.and(costs::run(options, &mut ratios));
    }
    print!("{}; filled with {} keys\n{tables}{ratios}", machine(), options.fill.records().keys);
    result
}
