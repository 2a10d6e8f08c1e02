//! Compares haystack's default configuration with a raw UDP baseline and with other systems, all in one run.

mod chart;
mod table;

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::daemons::{Daemons, VALUE};
use crate::floor::{self, Relay};
use crate::hosts::Hosts;
use crate::keys::Choice;
use crate::load::{self, Load, Mix};
use crate::others::{Operation, Other, Running, Shape};
use crate::report::{Measured, machine};
use crate::stream;
use crate::turns::{self, Run, WARM_UP};

/// The number of keys loaded into each system before the measurements.
const KEYS: u64 = 1_000_000;
/// The number of keys for [`Subject::BestCase`].
const FEW_KEYS: u64 = 10_000;
/// The longest that storing the keys may take.
const FILL_TIMEOUT: Duration = Duration::from_secs(1200);
/// Bytes of a request to the baseline: a value and its overhead.
const REQUEST: usize = 160;
/// The datagram size in bytes and the number of datagrams in flight for the baseline's bulk transfer. The size is close
/// to the most that the kernel accepts in one call.
const BULK: (usize, usize) = (60_000, 16);
/// The number of time slices in the bulk transfer measurement. It is small because each slice starts new processes.
const BULK_TURNS: u32 = 3;
const CORES: usize = 2;

/// The number of clients, and the number of operations that each keeps in flight.
type Clients = (usize, usize);
const ONE: Clients = (1, 1);
const MANY: Clients = (64, 1);
const PIPELINED: Clients = (4, 64);

/// A system or configuration under measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Installed,
    ThreePartitions,
    OnePartition,
    /// One partition, with [`FEW_KEYS`] keys written in order.
    BestCase,
    BusyPoll,
    ReadLease,
    /// The installed configuration, with CAS instead of PUT.
    Cas,
    /// A raw UDP relay that exchanges the same pattern of datagrams as a replicated write.
    Relay,
    /// A single raw UDP round trip.
    Echo,
    Other(Other),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Workload {
    name: &'static str,
    clients: Clients,
    /// The percentage of reads.
    reads: u32,
    is_zipfian: bool,
}

impl Workload {
    const PUT_ONE: Self = Self { name: "PUT, 1 client", clients: ONE, reads: 0, is_zipfian: false };
    const GET_ONE: Self = Self { name: "GET, 1 client", reads: 100, ..Self::PUT_ONE };
    const PUT: Self = Self { name: "PUT, 64 clients", clients: MANY, ..Self::PUT_ONE };
    const GET: Self = Self { name: "GET, 64 clients", reads: 100, ..Self::PUT };
    const PIPELINED: Self = Self { name: "PUT, 4 clients x 64 pipelined", clients: PIPELINED, ..Self::PUT };
    const YCSB_A: Self = Self { name: "YCSB A (50 % reads)", reads: 50, is_zipfian: true, ..Self::PUT };
    const YCSB_B: Self = Self { name: "YCSB B (95 % reads)", reads: 95, ..Self::YCSB_A };
    const YCSB_C: Self = Self { name: "YCSB C (reads only)", reads: 100, ..Self::YCSB_A };
    /// The workloads whose throughput is reported.
    const THROUGHPUT: [Self; 6] =
        [Self::PUT, Self::GET, Self::PIPELINED, Self::YCSB_A, Self::YCSB_B, Self::YCSB_C];

    /// The additional subjects that this workload is measured on.
    fn beside(self) -> &'static [Subject] {
        use Subject::{BestCase, BusyPoll, Cas, Echo, OnePartition, ReadLease, Relay, ThreePartitions};
        match self {
            Self::PUT_ONE => &[Relay, BusyPoll],
            Self::GET_ONE => &[Relay, BusyPoll, ReadLease, Echo],
            Self::PUT => &[ThreePartitions, OnePartition, BestCase, Relay, Cas],
            Self::GET | Self::PIPELINED => &[ThreePartitions, OnePartition, BestCase],
            _ => &[],
        }
    }
}

/// Everything that one run measured.
#[derive(Debug, Default)]
struct Results {
    /// A description of the machine, the network and the software versions.
    setup: String,
    /// The systems that are installed, ours first, with their names.
    systems: Vec<(Subject, String)>,
    measured: Vec<(Workload, Subject, Measured)>,
    /// Resident memory in MB of the host that uses the most: first when empty, then with [`KEYS`] records.
    memory: Vec<(Subject, [f64; 2])>,
    /// One-way bulk throughput in bytes per second: first over a haystack link, then over raw UDP. Measured only on
    /// loopback, because the baseline's datagrams exceed other networks' MTU.
    bulk: Option<[f64; 2]>,
}

impl Results {
    fn get(&self, workload: Workload, subject: Subject) -> Option<&Measured> {
        self.measured
            .iter()
            .find(|(of, by, _)| (*of, *by) == (workload, subject))
            .map(|(.., measured)| measured)
    }

    fn rate(&self, workload: Workload, subject: Subject) -> Option<f64> {
        self.get(workload, subject).map(Measured::rate)
    }
}

/// The running systems.
struct Bench<'a> {
    port: u16,
    ours: Vec<(Subject, Daemons)>,
    others: Vec<Running>,
    /// A plain relay for single-client workloads, and a batching relay for workloads with many clients.
    relays: [Relay; 2],
    echo: Relay,
    over: &'a AtomicBool,
}

/// Runs all measurements and prints the tables. If `chart` is given, also writes an SVG chart to that path.
pub(crate) fn run(hosts: Hosts, port: u16, duration: Duration, chart: Option<&Path>) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let cores = pin()?;
    let bench = Bench::start(hosts, port, over)?;
    let mut versions =
        vec![format!("haystack {}", bench.daemons(Subject::Installed).observer()?()?[0].version)];
    versions.extend(bench.others.iter().map(|other| other.version.clone()));
    versions.dedup();
    let others = bench.others.iter().map(|other| (Subject::Other(other.system), other.name.clone()));
    let mut results = Results {
        setup: format!("{}; {cores} cores; {}; {}", machine(), hosts.name(), versions.join(", ")),
        systems: [(Subject::Installed, "haystack".to_owned())].into_iter().chain(others).collect(),
        memory: bench.fill()?,
        bulk: (hosts == Hosts::Loopback).then(|| bench.bulk(duration)).transpose()?,
        ..Results::default()
    };
    for workload in [Workload::PUT_ONE, Workload::GET_ONE].into_iter().chain(Workload::THROUGHPUT) {
        let systems = results.systems.iter().map(|(subject, _)| subject);
        let subjects: Vec<Subject> = systems.chain(workload.beside()).copied().collect();
        let runs = subjects.iter().map(|subject| bench.run_of(workload, *subject));
        let measured = turns::alternate(&runs.collect::<Result<Vec<_>, _>>()?, duration, over)?;
        results.measured.extend(subjects.into_iter().zip(measured).map(|(by, it)| (workload, by, it)));
    }
    print!("{}", table::render(&results));
    chart.map_or(Ok(()), |file| {
        std::fs::write(file, chart::render(&results)).map_err(|error| format!("{}: {error}", file.display()))
    })
}

/// Restricts this process and its children to at most [`CORES`] cores, and returns the number of cores selected.
fn pin() -> Result<usize, String> {
    let allowed =
        sched_getaffinity(None).map_err(|error| format!("cannot read the CPU affinity: {error}"))?;
    let mut set = CpuSet::new();
    // Take the last cores, because the first usually handles interrupts.
    (0..CpuSet::MAX_CPU)
        .rev()
        .filter(|core| allowed.is_set(*core))
        .take(CORES)
        .for_each(|core| set.set(core));
    sched_setaffinity(None, &set).map_err(|error| format!("cannot set the CPU affinity: {error}"))?;
    Ok(set.count() as usize)
}

impl<'a> Bench<'a> {
    fn start(hosts: Hosts, port: u16, over: &'a AtomicBool) -> Result<Self, String> {
        let configurations = [
            (Subject::Installed, ""),
            (Subject::ThreePartitions, "partitions = 3"),
            (Subject::OnePartition, "partitions = 1"),
            (Subject::BestCase, "partitions = 1"),
            (Subject::BusyPoll, "busy_poll = \"100us\""),
            (Subject::ReadLease, "read_lease = \"500ms\""),
        ];
        let mut ours = Vec::new();
        for (subject, settings) in configurations {
            ours.push((subject, Daemons::in_memory(hosts, settings, over)?));
        }
        let (mut others, mut next) = (Vec::new(), port);
        for (other, ports) in Other::ALL {
            others.extend(other.start(hosts, next)?);
            next += ports;
        }
        let text = |error: std::io::Error| error.to_string();
        let relays = [
            Relay::start(hosts, port, false).map_err(text)?,
            Relay::start(hosts, port + 3, true).map_err(text)?,
        ];
        let echo = Relay::sink(hosts, port + 6).map_err(text)?;
        Ok(Self { port, ours, others, relays, echo, over })
    }

    fn daemons(&self, subject: Subject) -> &Daemons {
        &self.ours.iter().find(|(other, _)| *other == subject).unwrap_or(&self.ours[0]).1
    }

    /// Loads the keys into every system, and returns each system's resident memory before and after.
    fn fill(&self) -> Result<Vec<(Subject, [f64; 2])>, String> {
        let mut memory = Vec::new();
        for (subject, daemons) in &self.ours {
            let idle = daemons.resident()?;
            daemons.fill(
                if *subject == Subject::BestCase { FEW_KEYS } else { KEYS },
                Choice::Permuted,
                self.over,
            )?;
            memory.push((*subject, [idle, daemons.resident()?]));
        }
        let all = Shape {
            choice: Choice::Permuted,
            operations: KEYS,
            duration: FILL_TIMEOUT,
            warm_up: Duration::ZERO,
            ..shape(Workload::PIPELINED)
        };
        for other in &self.others {
            let idle = other.resident()?;
            eprintln!("{}", other.load(&format!("{KEYS} records"), &all, self.over)?.line());
            memory.push((Subject::Other(other.system), [idle, other.resident()?]));
        }
        Ok(memory)
    }

    fn run_of(&self, workload: Workload, subject: Subject) -> Result<Run<'_>, String> {
        let (name, shape) = (format!("{subject:?}: {}", workload.name), shape(workload));
        if let Some(other) = self.others.iter().find(|other| subject == Subject::Other(other.system)) {
            return Ok(Box::new(move |duration| {
                other.load(workload.name, &Shape { duration, ..shape }, self.over)
            }));
        }
        let relay = match subject {
            Subject::Relay => &self.relays[usize::from(workload.clients != ONE)],
            Subject::Echo => &self.echo,
            _ => {
                let load = Load {
                    choice: shape.choice,
                    mix: Mix::Plain(shape.reads, 100 - shape.reads, 0),
                    ..self.daemons(subject).puts(&name, workload.clients, KEYS)
                };
                let load = match subject {
                    Subject::BestCase => Load { keys: FEW_KEYS, choice: Choice::Sequential, ..load },
                    Subject::Cas => Load { mix: Mix::Plain(0, 0, 1), ..load },
                    _ => load,
                };
                return load::in_turns(load, self.over);
            }
        };
        Ok(Box::new(move |duration| {
            let measured = floor::run(&name, relay, shape.connections, REQUEST, WARM_UP, duration);
            // Datagrams that the kernel dropped were resent, so they are not failures.
            Ok(Measured { failed: 0, ..measured.map_err(|error| error.to_string())? })
        }))
    }

    fn bulk(&self, duration: Duration) -> Result<[f64; 2], String> {
        let ((bytes, in_flight), duration) = (BULK, duration / BULK_TURNS);
        let (mut link, mut bare) = (0.0, 0.0);
        for _ in 0..BULK_TURNS {
            let run = floor::run("bulk", &self.echo, in_flight, bytes, Duration::ZERO, duration);
            bare += run.map_err(|error| error.to_string())?.rate() * bytes as f64;
            link += stream::measure(self.port + 7, duration).map_err(|error| error.to_string())?;
            turns::check(self.over)?;
        }
        Ok([link, bare].map(|sum| sum / f64::from(BULK_TURNS)))
    }
}

fn shape(Workload { clients: (connections, outstanding), reads, is_zipfian, .. }: Workload) -> Shape {
    Shape {
        connections,
        outstanding,
        operation: Operation::Put,
        reads,
        value: VALUE,
        keys: KEYS,
        choice: if is_zipfian { Choice::zipfian(KEYS) } else { Choice::Uniform },
        operations: u64::MAX,
        duration: Duration::ZERO,
        warm_up: WARM_UP,
    }
}
