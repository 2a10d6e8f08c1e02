//! Compares the Rust client with etcd's gRPC API in three zones: rates with and without packet loss, and failovers.
//!
//! The same loops drive both stores. Each client has a thread and a connection of its own, and waits for each reply.

mod etcd;
mod haystack;
mod workload;

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use structopt::StructOpt;

use crate::etcd::{Etcd, ROUND_TRIP, create_zones};
use crate::fill::{Fill, Records};
use crate::keys::{VALUE, record_key};
use crate::process::now;
use crate::report::machine;
use crate::samples::{Ratios, Samples, Unit};
use crate::system::Daemons;
use crate::variants::{Variant, seconds};
use crate::{Fallible, runner};
use workload::Workload;

const SYNC_MICROS: u32 = 1000;
/// The writes before and after a leader's death. They reach every partition of a store that has several.
const FAILOVER_WRITES: u64 = 100;

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Workloads to measure: `put`, `get`, `cas` or `put-30k`. Append `@N` to lose N % of the packets between zones
    #[structopt(long, default_value = "put,get,cas,put@1,put@10,put@30,put-30k@5", use_delimiter = true)]
    workloads: Vec<Workload>,
    /// Numbers of clients to measure
    #[structopt(long, default_value = "1,48", use_delimiter = true)]
    clients: Vec<NonZeroUsize>,
    /// Do not measure the pause after a leader's death
    #[structopt(long)]
    no_failover: bool,
    #[structopt(flatten)]
    fill: Fill,
    /// Seconds per measurement
    #[structopt(long, default_value = "3", parse(try_from_str = seconds))]
    duration: Duration,
    /// Repetitions of each measurement; the tables show medians
    #[structopt(long, default_value = "3")]
    runs: NonZeroU32,
}

/// A running store with one server in each zone.
trait Store {
    /// The title of its column in a table.
    fn name(&self) -> String;

    fn fill(&mut self, records: Records) -> Fallible<()>;

    /// Moves this thread to a client's zone, and connects. Consecutive numbers rotate over the zones.
    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>>;

    /// The number and the process ID of the server that leads.
    fn leader(&self) -> Fallible<(usize, u32)>;

    /// Kills a server, and starts it again.
    fn restart(&mut self, server: usize) -> Fallible<()>;

    /// Waits until all servers have recovered from loss or a restart.
    fn await_recovery(&mut self) -> Fallible<()>;
}

/// Reads are linearizable, and writes are durable on a majority.
trait Client: Send {
    fn put(&mut self, key: &str, value: &[u8]) -> Fallible<()>;

    fn get(&mut self, key: &str) -> Fallible<()>;

    /// Returns whether the key had the expected value.
    fn cas(&mut self, key: &str, expected: &[u8], value: &[u8]) -> Fallible<bool>;

    /// Puts a value as soon as the store has a leader again.
    fn put_through_failover(&mut self, key: &str, value: &[u8]) -> Fallible<()>;
}

pub(crate) fn run(options: &Options) -> Fallible<()> {
    let Options { fill, duration, runs, .. } = *options;
    let records = fill.records();
    let setup = create_zones(SYNC_MICROS)?.with_memory_limit(fill.limit_mib(0));
    let mut stores: [Box<dyn Store>; 2] =
        [Box::new(Etcd::start(&setup)?), Box::new(Daemons::start(Variant::DEFAULT, setup)?)];
    for store in &mut stores {
        store.await_recovery()?;
        store.fill(records)?;
    }

    let mut compare = |table: &mut Samples, row: &str, unit: Unit, measure: &Measure<'_>| {
        runner::compare(runs, 0..stores.len(), |_, index| {
            stores.iter_mut().try_for_each(|store| store.await_recovery())?;
            let store = &mut *stores[index];
            let value = measure(store)?;
            eprintln!("{}: {row}: {}", store.name(), unit.format(value));
            table.compare(row, store.name(), unit, value);
            Ok(())
        })
    };
    let mut rates = Samples::comparing("Operations per second", Ratios::Beside);
    for workload in &options.workloads {
        for clients in &options.clients {
            compare(&mut rates, &format!("{workload}, {clients} at a time"), Unit::Whole, &|store| {
                workload.rate(store, clients.get(), records.keys, duration)
            })?;
        }
    }
    let mut pauses = Samples::comparing("Pause of writes", Ratios::Beside);
    if !options.no_failover {
        // The kernel tells the peers of a killed process. A frozen one is as silent as a host without power.
        for (row, signal) in [("The leader is killed", Signal::KILL), ("The leader freezes", Signal::STOP)] {
            compare(&mut pauses, row, Unit::Seconds, &|store| {
                Ok(failover_pause(store, signal)?.as_secs_f64())
            })?;
        }
    }
    println!(
        "{}; round trip {ROUND_TRIP:?}, sync {SYNC_MICROS} us; filled with {} keys\n{rates}{pauses}",
        machine(),
        records.keys
    );
    Ok(())
}

/// Measures one cell once.
type Measure<'a> = dyn Fn(&mut dyn Store) -> Fallible<f64> + 'a;

/// The longest write of a client in another zone, after the leader has received a signal.
fn failover_pause(store: &mut dyn Store, signal: Signal) -> Fallible<Duration> {
    let (leader, pid) = store.leader()?;
    let mut client = store.connect(leader + 1)?;
    let mut longest_write = || {
        (0..FAILOVER_WRITES).try_fold(Duration::ZERO, |longest, number| -> Fallible<Duration> {
            let start = now();
            client.put_through_failover(&record_key(number), &[0; VALUE])?;
            Ok(longest.max(start.elapsed()))
        })
    };
    longest_write()?;
    kill_process(Pid::from_raw(pid.try_into()?).ok_or("the leader has no process")?, signal)?;
    let pause = longest_write()?;
    store.restart(leader)?;
    Ok(pause)
}
