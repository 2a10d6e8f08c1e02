//! The table of figures: ours beside the floor and beside other systems, measured in one run.

mod table;

use std::cell::Cell;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haystack_client::core::Config;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::cluster::{Cluster, Parts};
use crate::floor::{self, Relay};
use crate::load::{self, Load};
use crate::others::{Operation, Other, Running, Shape};
use crate::report::Measured;
use crate::stream;
use crate::turns::{self, Run, WARM_UP, exactly};

/// Bytes of each value.
const VALUE: usize = 100;
/// Bytes of a request to the floor: a value and what goes with it.
const REQUEST: usize = 160;
/// Bytes of a datagram to the floor of what is sent one way, about as many as the kernel takes in one call, and how many are
/// under way.
const BULK: (usize, usize) = (60_000, 16);
/// Different keys, but where memory is measured.
const KEYS: u64 = 10_000;
/// Keys where memory is measured.
const MEMORY_KEYS: u64 = 1_000_000;
/// Most that storing those may take.
const PATIENCE: Duration = Duration::from_secs(600);
/// Microseconds for which daemons look for more before they sleep, where that is measured.
const BUSY_POLL: &str = "100";
/// Milliseconds of a leader's lease, where that is measured.
const READ_LEASE: &str = "500";
/// Partitions where they are several: as many as `tools/dev` has. Else there is one, with one leader, as others have it.
const PARTITIONS: &str = "8";
/// Those of what goes one way begin with new processes, which takes a while.
const BULK_TURNS: u32 = 3;
/// Most cores that are measured on.
const CORES: usize = 2;

/// What a system showed.
struct Figures {
    /// One client that writes, and one that reads.
    put: Measured,
    get: Measured,
    /// The same with 64.
    puts: Measured,
    gets: Measured,
    /// 64 writes under way from each of four.
    piped: Measured,
    /// 64 clients that compare and swap; measured of ours alone.
    cas: Option<Measured>,
    /// Bytes per second that go one way over a link; measured of ours alone.
    bulk: Option<f64>,
    /// 64 clients that write, and 64 writes under way from each of four, to several partitions; measured of ours alone.
    spread: Option<[Measured; 2]>,
    /// One client that writes and one that reads, of daemons that poll before they sleep; measured of ours alone.
    polling: Option<[Measured; 2]>,
    memory: Option<Memory>,
}

/// Resident memory of the largest process, in MB.
#[derive(Clone, Copy)]
struct Memory {
    idle: f64,
    full: f64,
}

/// Where memory goes, by when that was.
type Accounts = Vec<(&'static str, Parts)>;

/// What was measured on so many cores.
struct Regime {
    cores: usize,
    /// One client beside those that write, and one beside those that read.
    floor: [Measured; 2],
    floor_batched: Measured,
    /// One client that reads from a leader with a lease, and one bare round trip.
    leased: [Measured; 2],
    /// Bytes per second that go one way, bare.
    floor_bulk: f64,
    ours: Figures,
    /// Nothing of a system that is not installed.
    others: Vec<(Other, Option<Figures>)>,
    /// Where our memory goes, idle and full, if that was measured.
    parts: Accounts,
    /// Operations that failed, of all systems.
    failed: u64,
}

struct Bench {
    port: u16,
    duration: Duration,
    over: Arc<AtomicBool>,
    failed: Cell<u64>,
}

/// What can be measured like any other.
trait System {
    fn load(&self, what: &str, shape: &Shape, over: &AtomicBool) -> Result<Measured, String>;
    fn resident(&self) -> Result<f64, String>;
}

impl System for Running {
    fn load(&self, what: &str, shape: &Shape, over: &AtomicBool) -> Result<Measured, String> {
        self.load(what, shape, over)
    }

    fn resident(&self) -> Result<f64, String> {
        self.resident()
    }
}

impl System for Cluster {
    fn load(&self, what: &str, shape: &Shape, over: &AtomicBool) -> Result<Measured, String> {
        let mix = if shape.operation == Operation::Get { (1, 0, 0) } else { (0, 1, 0) };
        load::run_until(&ours(self, what, shape, mix), over)
    }

    fn resident(&self) -> Result<f64, String> {
        self.resident()
    }
}

fn ours(cluster: &Cluster, what: &str, shape: &Shape, (get, put, cas): (u32, u32, u32)) -> Load {
    Load {
        name: format!("haystack: {what}"),
        connections: shape.connections,
        outstanding: shape.outstanding,
        value: shape.value,
        keys: shape.keys,
        random: shape.random,
        operations: shape.operations,
        mix: load::Mix::Plain(get, put, cas),
        duration: shape.duration,
        warm_up: shape.warm_up,
        client: Config::new(cluster.addresses().to_vec()),
    }
}

/// Measures everything and prints the table.
///
/// # Errors
/// If the cluster, the floor or a system that is installed cannot be run, or a signal ends it.
pub(crate) fn run(port: u16, seconds: f64) -> Result<(), String> {
    let over = turns::catch_signals()?;
    let bench = Bench { port, duration: Duration::from_secs_f64(seconds), over, failed: Cell::new(0) };
    let allowed =
        sched_getaffinity(None).map_err(|error| format!("cannot read the CPU affinity: {error}"))?;
    // The last ones first: interrupts mostly go to the others.
    let cores: Vec<usize> = (0..CpuSet::MAX_CPU).rev().filter(|core| allowed.is_set(*core)).collect();
    let most = cores.len().min(CORES);
    let mut regimes = Vec::new();
    for count in 1..=most {
        let mut set = CpuSet::new();
        cores[..count].iter().for_each(|core| set.set(*core));
        // Whatever is started from here on inherits it.
        sched_setaffinity(None, &set).map_err(|error| format!("cannot pin to {count} cores: {error}"))?;
        eprintln!("\n{count} of {} cores", cores.len());
        // Memory does not depend on their number.
        let regime = bench.regime(count, count == most);
        if bench.over.load(Ordering::Relaxed) {
            return Err("interrupted".to_owned());
        }
        regimes.push(regime?);
    }
    table::print(&regimes);
    Ok(())
}

impl Bench {
    fn regime(&self, cores: usize, memory: bool) -> Result<Regime, String> {
        let (memory, parts) = if memory { self.memory()? } else { Default::default() };
        let mut memory = memory.into_iter();
        let [floor_bulk, bulk] = self.bulk()?;
        let leased = self.leased()?;
        let one = Cluster::start(&["--partitions", "1"])?;
        let several = Cluster::start(&["--partitions", PARTITIONS])?;
        let polling = (cores > 1).then(|| Cluster::start(&["--partitions", "1", "--busy-poll", BUSY_POLL]));
        let polling = polling.transpose()?;
        let [bare, batched] = [(0, false), (3, true)]
            .map(|(port, batch)| Relay::start(self.port + port, batch).map_err(|error| error.to_string()));
        let (bare, batched) = (bare?, batched?);
        let others = self.others()?;
        let running = others.iter().filter_map(|(_, running)| running.as_ref());
        let systems: Vec<&dyn System> =
            iter::once(&one as &dyn System).chain(running.map(|running| running as &dyn System)).collect();

        let all = |what, clients, operation, more: Vec<Run<'_>>| {
            let runs = systems.iter().map(|system| self.load(*system, what, clients, operation));
            let mut measured = self.in_turns(&runs.chain(more).collect::<Vec<_>>())?;
            let more = measured.split_off(systems.len());
            Ok::<_, String>((measured.into_iter(), more))
        };
        let polls = |what, operation| polling.iter().map(move |it| self.load(it, what, (1, 1), operation));
        let one_client = |what, operation, polling| {
            let more = iter::once(self.floor("baseline", &bare, 1)).chain(polls(polling, operation));
            all(what, (1, 1), operation, more.collect())
        };
        let (put, mut floor) = one_client("PUT, 1 client", Operation::Put, "PUT, 1 client, polling")?;
        let (get, mut more) = one_client("GET, 1 client", Operation::Get, "GET, 1 client, polling")?;
        let polled = floor.drain(1..).chain(more.drain(1..)).collect();
        floor.append(&mut more);
        let cas = |duration| {
            let shape = Shape { duration, ..self.shape((64, 1), Operation::Put) };
            load::run_until(&ours(&one, "CAS, 64 clients", &shape, (0, 0, 1)), &self.over)
        };
        let spread = |what, clients| self.load(&several, what, clients, Operation::Put);
        let more = vec![
            self.floor("baseline, batched", &batched, 64),
            Box::new(cas),
            spread("PUT, 64 clients, 8 partitions", (64, 1)),
        ];
        let (puts, more) = all("PUT, 64 clients", (64, 1), Operation::Put, more)?;
        let [floor_batched, cas, spread_puts] = exactly(more)?;
        let (gets, _) = all("GET, 64 clients", (64, 1), Operation::Get, Vec::new())?;
        let more = vec![spread("PUT, 4 clients x 64, 8 partitions", (4, 64))];
        let (piped, more) = all("PUT, 4 clients x 64", (4, 64), Operation::Put, more)?;
        let [spread_piped] = exactly(more)?;

        let mut rows = [put, get, puts, gets, piped];
        let mut figures = Vec::new();
        for _ in &systems {
            let [put, get, puts, gets, piped] =
                exactly(rows.iter_mut().filter_map(Iterator::next).collect())?;
            let memory = memory.next();
            let (cas, bulk, spread, polling) = (None, None, None, None);
            figures.push(Figures { put, get, puts, gets, piped, cas, bulk, spread, polling, memory });
        }
        let mut figures = figures.into_iter();
        let ours = Figures {
            cas: Some(cas),
            bulk: Some(bulk),
            spread: Some([spread_puts, spread_piped]),
            polling: exactly(polled).ok(),
            ..figures.next().ok_or("nothing was measured")?
        };
        let others =
            others.iter().map(|(other, running)| (*other, running.as_ref().and_then(|_| figures.next())));
        let floor = exactly(floor)?;
        let (others, failed) = (others.collect(), self.failed.take());
        Ok(Regime { cores, floor, floor_batched, leased, floor_bulk, ours, others, parts, failed })
    }

    /// Reads that the leader answers alone, beside their floor.
    fn leased(&self) -> Result<[Measured; 2], String> {
        let cluster = Cluster::start(&["--partitions", "1", "--read-lease", READ_LEASE])?;
        // So that there is something to read.
        let all = Shape { operations: KEYS, duration: PATIENCE, ..self.shape((4, 64), Operation::Put) };
        self.whole(cluster.load("keys", &all, &self.over))?;
        let echo = Relay::sink(self.port).map_err(|error| error.to_string())?;
        let ours = self.load(&cluster, "GET, 1 client, leased", (1, 1), Operation::Get);
        exactly(self.in_turns(&[ours, self.floor("baseline, one round trip", &echo, 1)])?)
    }

    /// The other systems, on ports of their own.
    fn others(&self) -> Result<Vec<(Other, Option<Running>)>, String> {
        let ports = [0, 1, 4].map(|offset| self.port + offset);
        Other::ALL.into_iter().zip(ports).map(|(other, port)| Ok((other, other.start(port)?))).collect()
    }

    fn in_turns(&self, runs: &[Run<'_>]) -> Result<Vec<Measured>, String> {
        let all = turns::alternate(runs, self.duration, &self.over)?;
        self.failed.set(self.failed.get() + all.iter().map(|measured| measured.failed).sum::<u64>());
        Ok(all)
    }

    fn load<'a>(
        &'a self,
        system: &'a dyn System,
        what: &'a str,
        clients: (usize, usize),
        operation: Operation,
    ) -> Run<'a> {
        Box::new(move |duration| {
            system.load(what, &Shape { duration, ..self.shape(clients, operation) }, &self.over)
        })
    }

    fn floor<'a>(&'a self, name: &'a str, relay: &'a Relay, clients: usize) -> Run<'a> {
        Box::new(move |duration| {
            let measured = floor::run(name, relay, clients, REQUEST, WARM_UP, duration)
                .map_err(|error| error.to_string())?;
            // What the kernel lost there was sent again.
            Ok(Measured { failed: 0, ..measured })
        })
    }

    /// What all that are installed take, idle and with a million records, each alone; and where ours goes.
    fn memory(&self) -> Result<(Vec<Memory>, Accounts), String> {
        let cluster = Cluster::start(&["--partitions", "1"])?;
        let idle = ("idle", cluster.memory()?);
        let mut all = vec![self.fill(&cluster)?];
        let parts = vec![idle, ("1M x 100 B", cluster.memory()?)];
        drop(cluster);
        for other in Other::ALL {
            let running = other.start(self.port)?;
            all.extend(running.map(|running| self.fill(&running)).transpose()?);
        }
        Ok((all, parts))
    }

    /// Stores a million records, and tells what the largest process takes before and then.
    fn fill(&self, system: &dyn System) -> Result<Memory, String> {
        let idle = system.resident()?;
        let shape = self.shape((4, 64), Operation::Put);
        let shape = Shape {
            keys: MEMORY_KEYS,
            operations: MEMORY_KEYS,
            duration: PATIENCE,
            warm_up: Duration::ZERO,
            ..shape
        };
        let measured = self.whole(system.load("1M x 100 B", &shape, &self.over))?;
        eprintln!("{}", measured.line());
        self.failed.set(self.failed.get() + measured.failed);
        Ok(Memory { idle, full: system.resident()? })
    }

    const fn shape(&self, (connections, outstanding): (usize, usize), operation: Operation) -> Shape {
        let (operations, duration) = (u64::MAX, self.duration);
        Shape {
            connections,
            outstanding,
            operation,
            value: VALUE,
            keys: KEYS,
            random: false,
            operations,
            duration,
            warm_up: WARM_UP,
        }
    }

    /// What goes one way between two processes, in bytes per second: bare, and over a link.
    fn bulk(&self) -> Result<[f64; 2], String> {
        let (bytes, under_way) = BULK;
        let duration = self.duration / BULK_TURNS;
        let (mut bare, mut link) = (0.0, 0.0);
        for _ in 0..BULK_TURNS {
            let sink = Relay::sink(self.port).map_err(|error| error.to_string())?;
            let run = floor::run("baseline, one way", &sink, under_way, bytes, Duration::ZERO, duration);
            bare += self.whole(run.map_err(|error| error.to_string()))?.rate() * bytes as f64;
            drop(sink);
            link += stream::measure(self.port, duration).map_err(|error| error.to_string())?;
        }
        let [bare, link] = [bare, link].map(|sum| sum / f64::from(BULK_TURNS));
        eprintln!("{:<28} {:>10.2} GB/s, baseline {:.2} GB/s", "one-way bulk", link / 1e9, bare / 1e9);
        Ok([bare, link])
    }

    /// A measurement, unless it was cut short.
    fn whole(&self, measured: Result<Measured, String>) -> Result<Measured, String> {
        turns::check(&self.over).and(measured)
    }
}
