//! Measures the speed, accuracy and traffic of crash detection, by running the daemon's failure detector and SWIM
//! directly on a lossy network.
//!
//! Heartbeats and gossip are fair-loss. Reliable gossip is retransmitted until it arrives, as a perfect link would do.
//! Each host's clock has its own offset, and one seed determines the run. The two protocols run in separate
//! simulations, so SWIM is measured without the help that it gets from heartbeats in the daemon.

mod condition;
mod gossip;
mod harness;
mod outcome;
mod table;
mod watch;

use std::time::Duration;

use structopt::StructOpt;

pub use condition::Condition;
use gossip::{Gossiper, Registry};
use harness::{cluster, measure};
pub use outcome::{Outcome, Samples};
use table::Pair;
use watch::Watcher;

use crate::scenario::{MILLIS, SECONDS};

/// The maximum time for all nodes to discover each other before the measurement, in seconds.
const DISCOVERY_MAX: u64 = 600;
/// Time for detectors to estimate the loss rate and for initial gossip to spread, in seconds.
const WARM_UP: u64 = 60;
/// The cluster sizes in the traffic table.
const TRAFFIC_NODES: [usize; 5] = [32, 64, 128, 256, 512];

/// Measures failure detector and membership in virtual time.
#[derive(Clone, Debug, StructOpt)]
pub struct Options {
    /// The random seed.
    #[structopt(long, default_value = "1")]
    seed: u64,
    /// Numbers of nodes.
    #[structopt(long, use_delimiter = true, default_value = "3,5,32,128")]
    nodes: Vec<usize>,
    /// Networks: loss-0, loss-1, loss-5, loss-10, loss-20, loss-30, bursts, one-way, pauses. All by default.
    #[structopt(long, use_delimiter = true)]
    networks: Vec<String>,
    /// Parts: epfd, swim, day (24 hours at 30 % loss, N = 5), traffic.
    #[structopt(long, use_delimiter = true, default_value = "epfd,swim,day,traffic")]
    parts: Vec<String>,
    /// Multiplies the simulated times.
    #[structopt(long, default_value = "1")]
    scale: f64,
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The random seed.
    pub seed: u64,
    /// The cluster size.
    pub nodes: usize,
    /// The fault that is active throughout the run.
    pub network: Condition,
    /// Whether nodes crash, one at a time. False suspicions are counted either way.
    pub crashes: bool,
    /// Simulated seconds that are measured.
    pub seconds: f64,
}

/// Measures the failure detector. Each node monitors at most 16 peers.
pub fn watch(plan: &Plan) -> Outcome {
    let mut sim = cluster::<Watcher>(plan, 100 * MILLIS, plan.nodes);
    sim.run(Duration::from_secs(WARM_UP));
    measure(sim, plan)
}

/// Measures SWIM.
pub fn gossip(plan: &Plan) -> Outcome {
    let spread = 50 * MILLIS * plan.nodes as u64;
    let mut sim = cluster::<Gossiper>(plan, spread, Registry::new(plan.seed, plan.nodes));
    sim.shared.outcome.converged = f64::INFINITY;
    while sim.now.as_nanos() < DISCOVERY_MAX * SECONDS {
        sim.run(Duration::from_millis(100));
        let known = sim.nodes.iter().map(|node| node.protocol.living()).min();
        if sim.nodes.len() == plan.nodes && known >= Some(plan.nodes - 1) {
            sim.shared.outcome.converged = sim.now.as_nanos() as f64 / 1e9;
            break;
        }
    }
    sim.run(Duration::from_secs(WARM_UP));
    measure(sim, plan)
}

/// The simulated seconds per table row for three runs: the failure detector, SWIM with crashes, and SWIM without
/// crashes. These durations give enough crashes for a 95th percentile, and let the whole table finish within two
/// minutes.
fn spans(nodes: usize) -> (f64, f64, f64) {
    let hours = match nodes {
        0..=8 => (4.0, 4.0, 4.0),
        9..=16 => (1.0, 2.0, 2.0),
        17..=64 => (0.25, 1.0, 0.5),
        _ => (0.1, 0.5, 0.2),
    };
    (hours.0 * 3_600.0, hours.1 * 3_600.0, hours.2 * 3_600.0)
}

/// Prints the tables. `Err` describes an invalid option.
pub fn tables(options: &Options) -> Result<(), String> {
    let networks = chosen(options)?;
    let has = |part: &str| options.parts.iter().any(|chosen| chosen == part);
    println!("seed {}", options.seed);
    let plan = |nodes, network, crashes, seconds: f64| Plan {
        seed: options.seed,
        nodes,
        network,
        crashes,
        seconds: seconds * options.scale,
    };
    if has("epfd") || has("swim") {
        for nodes in options.nodes.iter().copied() {
            println!("\n{}", table::heading(nodes));
            for network in networks.iter().copied() {
                let (watching, crashing, calm) = spans(nodes);
                let watched =
                    has("epfd").then(|| Pair::of(|crashes| watch(&plan(nodes, network, crashes, watching))));
                let gossiped = has("swim").then(|| {
                    let span = |crashes| if crashes { crashing } else { calm };
                    Pair::of(|crashes| gossip(&plan(nodes, network, crashes, span(crashes))))
                });
                println!("{}", table::row(network, watched.as_ref(), gossiped.as_ref()));
            }
        }
        println!("\n{}", table::REFERENCE);
    }
    if has("day") {
        println!("\n24 hours without a crash at 30 % loss\n{}", table::heading(5));
        let plan = plan(5, Condition::Loss(300_000), false, 24.0 * 3_600.0);
        let calm = |calm| Pair { crashing: Outcome::default(), calm };
        println!("{}", table::row(plan.network, Some(&calm(watch(&plan))), Some(&calm(gossip(&plan)))));
    }
    if has("traffic") {
        println!("\nSWIM at rest without loss, per node and second; bytes with all headers");
        println!(
            "{:>5} | {:>10} {:>10} {:>12} {:>12}",
            "N", "messages", "bytes", "busiest node", "all known, s"
        );
        for nodes in TRAFFIC_NODES {
            println!("{}", table::traffic(&gossip(&plan(nodes, Condition::Loss(0), false, 60.0))));
        }
        println!("\nEPFD, the same");
        for nodes in TRAFFIC_NODES {
            println!("{}", table::traffic(&watch(&plan(nodes, Condition::Loss(0), false, 20.0))));
        }
    }
    Ok(())
}

fn chosen(options: &Options) -> Result<Vec<Condition>, String> {
    if let Some(part) =
        options.parts.iter().find(|part| !["epfd", "swim", "day", "traffic"].contains(&part.as_str()))
    {
        return Err(format!("unknown part {part}; choose from: epfd, swim, day, traffic"));
    }
    if let Some(few) = options.nodes.iter().find(|nodes| !(2..=1_024).contains(*nodes)) {
        return Err(format!("cannot simulate {few} nodes; choose 2 to 1024"));
    }
    if options.networks.is_empty() {
        return Ok(Condition::ALL.to_vec());
    }
    let named = |name: &String| {
        let known = Condition::ALL.map(Condition::name).join(", ");
        let found = Condition::ALL.into_iter().find(|network| network.name() == *name);
        found.ok_or(format!("unknown network {name}; choose from: {known}"))
    };
    options.networks.iter().map(named).collect()
}
