//! The subcommands that print tables of traffic and latency.

use std::process::ExitCode;

use haystack_sim::check::Violation;
use haystack_sim::{cost, loss};
use structopt::StructOpt;

#[derive(Debug, StructOpt)]
pub(crate) struct Cost {
    /// Cluster sizes, each from 6 to 300.
    #[structopt(long, default_value = "10,100,300", use_delimiter = true)]
    nodes: Vec<usize>,
    /// Partitions, of three replicas each. Every node must get a replica.
    #[structopt(long, default_value = "256")]
    partitions: u32,
    /// Sends whole maps, as releases without map deltas do.
    #[structopt(long)]
    whole_maps: bool,
}

impl Cost {
    pub(crate) fn check(&self) -> Result<(), String> {
        if !(1..=1024).contains(&self.partitions) {
            return Err("--partitions must be from 1 to 1024".to_owned());
        }
        let most = (3 * self.partitions).min(300) as usize;
        match self.nodes.iter().find(|nodes| !(6..=most).contains(*nodes)) {
            Some(nodes) => {
                Err(format!("--nodes {nodes}: give 6 to 300 nodes, and at least a third as many partitions"))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn print(&self) -> Result<(), Violation> {
        println!("Per node, as mean / maximum:\n");
        println!(
            "| Nodes | Links | Idle datagrams/s | Idle kB/s | Map kB | Epochs of a repair | Map kB sent for it |"
        );
        println!("|---|---|---|---|---|---|---|");
        for nodes in &self.nodes {
            let cost = cost::measure(*nodes, self.partitions, !self.whole_maps)?;
            let [links, datagrams] =
                [cost.links, cost.datagrams].map(|[mean, most]| format!("{mean:.0} / {most:.0}"));
            let [bytes, traffic] = [cost.bytes, cost.map_traffic]
                .map(|[mean, most]| format!("{:.1} / {:.1}", mean / 1e3, most / 1e3));
            let (map, epochs) = (cost.map_bytes as f64 / 1e3, cost.epochs);
            println!("| {nodes} | {links} | {datagrams} | {bytes} | {map:.1} | {epochs} | {traffic} |");
        }
        Ok(())
    }
}

#[derive(Debug, StructOpt)]
pub(crate) struct Loss {
    /// The seed.
    #[structopt(long, default_value = "1")]
    seed: u64,
}

impl Loss {
    pub(crate) fn print(&self) -> Result<(), Violation> {
        println!("| Loss at each host | p50 | p99 | Maximum |\n|---|---|---|---|");
        for percent in [0, 5, 10, 20, 30] {
            let cells = loss::latencies(self.seed, 64, percent)?.map(|it| format!("{} ms", it.as_millis()));
            println!("| {percent} % | {} |", cells.join(" | "));
        }
        Ok(())
    }
}

pub(crate) fn status(printed: Result<(), Violation>) -> ExitCode {
    printed
        .inspect_err(|violation| println!("VIOLATION: {violation}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
