//! Measures counters, transactions, watches and expiry in the default configuration, and compares them with etcd or
//! with plain PUTs.

mod expiry;
mod watchers;

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::daemons::{Daemons, VALUE};
use crate::keys::Choice;
use crate::load::{self, Load, Mix};
use crate::others::{MEMORY, Operation, Other, Running, Shape};
use crate::report::{Measured, machine};
use crate::turns::{self, Run, WARM_UP};
use crate::watch::{self, Audience};
use watchers::Watchers;

/// The size of the key space for transactions and PUTs, and also the number of keys that expire at once.
const KEYS: u64 = 1_000_000;
/// The number of key pairs that all clients share in the high-contention transaction workload.
const HOT_KEYS: u64 = 4;
const CLIENTS: usize = 64;

struct Systems<'a> {
    ours: Daemons,
    etcd: Running,
    duration: Duration,
    over: &'a AtomicBool,
}

/// Runs all measurements and prints the table. If `dir` is given, haystack and etcd both sync to the disk that holds
/// it. Otherwise both keep their data in memory.
pub(crate) fn run(dir: Option<&Path>, port: u16, duration: Duration) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let parent = dir.unwrap_or(Path::new(MEMORY));
    let etcd = Other::Etcd.start_durable(parent, port)?.ok_or("etcd is not installed")?;
    let systems = Systems { ours: Daemons::bootstrap(parent, dir.is_some(), over)?, etcd, duration, over };
    let [increments, puts] = systems.counters()?;
    let [pairs, etcd_pairs] = systems.transactions(KEYS)?;
    let [hot_pairs, etcd_hot_pairs] = systems.transactions(HOT_KEYS)?;
    let [own_key, etcd_own_key] = systems.watches(Audience::OwnKeys)?;
    let [one_key, etcd_one_key] = systems.watches(Audience::OneKey)?;
    let Systems { ours, etcd, .. } = systems;
    println!("{}; {} mode; {}", machine(), if dir.is_some() { "durable" } else { "memory" }, etcd.version);
    drop(etcd);
    let [before, during] = expiry::measure(&ours, CLIENTS, KEYS, duration, over)?;

    println!("\n| workload | measured | compared with | ratio |\n|---|---|---|---|");
    print_rates("increments of one key, to PUTs of it", [&increments, &puts]);
    print_rates("two-key transactions across partitions, to etcd", [&pairs, &etcd_pairs]);
    print_p99s("write to watcher, 1,000 watchers of their own keys, to etcd", [&own_key, &etcd_own_key]);
    print_p99s("write to watcher, 1,000 watchers of one key, to etcd", [&one_key, &etcd_one_key]);
    print_p99s("PUT while 1M keys expire, to before", [&during, &before]);
    print_rates(
        &format!("two-key transactions on {HOT_KEYS} pairs of keys, to etcd"),
        [&hot_pairs, &etcd_hot_pairs],
    );
    println!("\nthe expired keys were freed in {:.1} s", during.took.as_secs_f64());
    let failed: u64 =
        [increments, puts, pairs, hot_pairs, before, during].iter().map(|measured| measured.failed).sum();
    println!("failed operations: {failed}");
    Ok(())
}

impl Systems<'_> {
    fn run_of(&self, load: Load) -> Result<Run<'_>, String> {
        load::in_turns(load, self.over)
    }

    fn compare(&self, runs: &[Run<'_>; 2]) -> Result<[Measured; 2], String> {
        turns::exactly(turns::alternate(runs, self.duration, self.over)?)
    }

    fn counters(&self) -> Result<[Measured; 2], String> {
        let puts = Load { value: 8, ..self.ours.puts("PUT of one key", (CLIENTS, 1), 1) };
        let increments =
            Load { name: "increment of one key".to_owned(), mix: Mix::Increments, ..puts.clone() };
        self.compare(&[self.run_of(increments)?, self.run_of(puts)?])
    }

    fn transactions(&self, keys: u64) -> Result<[Measured; 2], String> {
        let what = "two-key transaction";
        let etcd = move |duration| {
            let shape = Shape {
                connections: CLIENTS,
                outstanding: 1,
                operation: Operation::PutPair,
                reads: 0,
                value: VALUE,
                keys,
                choice: Choice::Uniform,
                operations: u64::MAX,
                duration,
                warm_up: WARM_UP,
            };
            self.etcd.load(what, &shape, self.over)
        };
        let ours = Load { mix: Mix::Pairs, ..self.ours.puts(what, (CLIENTS, 1), keys) };
        self.compare(&[self.run_of(ours)?, Box::new(etcd)])
    }

    fn watches(&self, audience: Audience) -> Result<[Measured; 2], String> {
        let ours =
            watch::run_of("watch", Watchers::start(&self.ours.client(), audience)?, audience, self.over);
        let etcd = watch::run_of("etcd: watch", self.etcd.watchers(audience)?, audience, self.over);
        self.compare(&[ours, etcd])
    }
}

fn print_rates(what: &str, pair: [&Measured; 2]) {
    let [ours, other] = pair.map(|measured| measured.rate() / 1e3);
    println!("| {what} | {ours:.1}k/s | {other:.1}k/s | {:.2} |", ours / other);
}

fn print_p99s(what: &str, pair: [&Measured; 2]) {
    let [ours, other] = pair.map(|measured| measured.percentile(0.99) / 1e3);
    println!("| p99 of {what} | {ours:.2} ms | {other:.2} ms | {:.2} |", ours / other);
}
