//! Measures how performance scales with the number of partitions, the number of clients and the value size.

use std::time::Duration;

use haystack_client::core::Config;

use crate::cluster::Cluster;
use crate::keys::Choice;
use crate::load::{self, Load};
use crate::report::Measured;

/// The partition counts to measure.
const PARTITIONS: [u32; 4] = [1, 8, 64, 512];
/// The client counts to measure. Each client has its own sessions.
const CLIENTS: [usize; 4] = [10, 100, 1_000, 10_000];
/// The value sizes to measure, in bytes.
const VALUES: [usize; 6] = [10, 100, 1 << 10, 10 << 10, 100 << 10, 1 << 20];
/// The number of clients while the partition count varies.
const CLIENTS_ELSE: usize = 64;
/// The number of clients while the value size varies.
const CLIENTS_FEW: usize = 16;
/// The value size while another parameter varies.
const VALUE_ELSE: usize = 100;
/// The limit on the total size of the stored values, in bytes.
const STORED: usize = 128 << 20;
/// Time for a new cluster to elect leaders and distribute the map.
const SETTLING: Duration = Duration::from_secs(2);

/// Measures everything and prints the tables.
///
/// # Errors
/// If a cluster cannot be run.
pub(crate) fn run(duration: Duration) -> Result<(), String> {
    println!("| partitions | idle CPU, % of a core | idle memory | PUT, {CLIENTS_ELSE} clients | p99 |");
    println!("|---|---|---|---|---|");
    for partitions in PARTITIONS {
        let cluster = Cluster::start(&["--partitions", &partitions.to_string()])?;
        let idle = cluster.idle(SETTLING, duration)?;
        let resident = cluster.resident()?;
        let measured = put(&cluster, CLIENTS_ELSE, VALUE_ELSE, duration)?;
        let (rate, p99) = told(&measured);
        println!("| {partitions} | {:.2} % | {resident:.1} MB | {rate} | {p99} |", 100.0 * idle);
    }
    println!("\n| clients | PUT, {VALUE_ELSE} B | p99 |\n|---|---|---|");
    let cluster = Cluster::start(&[])?;
    for clients in CLIENTS {
        let (rate, p99) = told(&put(&cluster, clients, VALUE_ELSE, duration)?);
        println!("| {clients} | {rate} | {p99} |");
    }
    drop(cluster);
    println!("\n| value | PUT, {CLIENTS_FEW} clients | value throughput | p99 |\n|---|---|---|---|");
    for value in VALUES {
        let cluster = Cluster::start(&[])?;
        let measured = put(&cluster, CLIENTS_FEW, value, duration)?;
        let (rate, p99) = told(&measured);
        println!("| {value} B | {rate} | {:.1} MB/s | {p99} |", measured.rate() * value as f64 / 1e6);
    }
    Ok(())
}

fn put(cluster: &Cluster, clients: usize, value: usize, duration: Duration) -> Result<Measured, String> {
    let measured = load::run(&Load {
        name: format!("{clients} clients, {value} B"),
        connections: clients,
        outstanding: 1,
        value,
        keys: (STORED / value).min(10_000) as u64,
        choice: Choice::Sequential,
        operations: u64::MAX,
        mix: load::Mix::Plain(0, 1, 0),
        duration,
        warm_up: Duration::ZERO,
        client: Config::new(cluster.addresses().to_vec()),
    })?;
    eprintln!("{}", measured.line());
    if measured.failed > 0 {
        return Err(format!("{} operations failed", measured.failed));
    }
    Ok(measured)
}

/// The formatted throughput and p99.
fn told(measured: &Measured) -> (String, String) {
    (format!("{:.1}k/s", measured.rate() / 1e3), format!("{:.2} ms", measured.percentile(0.99) / 1e3))
}
