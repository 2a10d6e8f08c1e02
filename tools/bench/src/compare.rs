//! Compares configurations of haystack with a raw UDP baseline and with other systems, all in one run.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use structopt::StructOpt;

use crate::chart::{self, Bar, Panel};
use crate::daemons::{Daemons, VALUE};
use crate::floor::{self, Relay};
use crate::hosts::Hosts;
use crate::keys::Choice;
use crate::load::{self, Load, Mix};
use crate::others::{Operation, Other, Running, Shape};
use crate::report::{Measured, machine};
use crate::samples::{Samples, Unit};
use crate::stream;
use crate::turns::{self, Run, WARM_UP};
use crate::variants::{Variant, Variants, seconds, select};

/// The number of keys loaded into each system before the measurements.
const KEYS: u64 = 1_000_000;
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

/// Every workload, with its name on the command line.
const WORKLOADS: [(&str, Workload); 8] = [
    ("put", Workload::PUT),
    ("get", Workload::GET),
    ("pipelined", Workload::PIPELINED),
    ("ycsb-a", Workload::YCSB_A),
    ("ycsb-b", Workload::YCSB_B),
    ("ycsb-c", Workload::YCSB_C),
    ("put-1", Workload::PUT_ONE),
    ("get-1", Workload::GET_ONE),
];

#[derive(StructOpt)]
pub(crate) struct Options {
    #[structopt(flatten)]
    variants: Variants,
    /// Workloads to measure [default: all]
    #[structopt(long, use_delimiter = true, possible_values = &WORKLOADS.map(|(name, _)| name))]
    workloads: Vec<String>,
    /// Systems to compare with; Valkey replaces Redis if it is installed [default: all that are installed]
    #[structopt(long, use_delimiter = true, possible_values = &Other::ALL.map(|(name, _)| name))]
    others: Vec<String>,
    /// First of 20 UDP and TCP ports for the baseline and the other systems; Redis Cluster also uses these plus 10,000
    #[structopt(long, default_value = "7480")]
    port: u16,
    /// Seconds per measurement
    #[structopt(long, default_value = "2", parse(try_from_str = seconds))]
    duration: Duration,
    /// Leave out the UDP baselines, CAS, `busy_poll` and `read_lease`
    #[structopt(long)]
    no_extras: bool,
    /// Run the servers in three network namespaces with an MTU of 1500, instead of on loopback
    #[structopt(long)]
    namespaces: bool,
    /// Also write the throughput as an SVG bar chart to this file
    #[structopt(long)]
    chart: Option<PathBuf>,
}

/// A system or configuration under measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Ours(Variant),
    /// The first variant, with `busy_poll`.
    BusyPoll,
    /// The first variant, with `read_lease`.
    ReadLease,
    /// The first variant, with CAS instead of PUT.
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

    /// The additional subjects that this workload is measured on.
    fn beside(self) -> &'static [Subject] {
        use Subject::{BusyPoll, Cas, Echo, ReadLease, Relay};
        match self {
            Self::PUT_ONE => &[Relay, BusyPoll],
            Self::GET_ONE => &[Relay, BusyPoll, ReadLease, Echo],
            Self::PUT => &[Relay, Cas],
            _ => &[],
        }
    }
}

struct Tables {
    systems: Samples,
    /// The subjects that [`Workload::beside`] adds.
    extras: Samples,
    ratios: Samples,
}

impl Tables {
    fn of(&mut self, subject: Subject) -> &mut Samples {
        if matches!(subject, Subject::Ours(_) | Subject::Other(_)) {
            &mut self.systems
        } else {
            &mut self.extras
        }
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

/// Runs the selected measurements and prints the tables.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let hosts = if options.namespaces { Hosts::unshare()? } else { Hosts::Loopback };
    let over = &*turns::catch_signals()?;
    let cores = pin()?;
    let workloads = select(&WORKLOADS, &options.workloads);
    let extras = |workload: &Workload| if options.no_extras { &[] } else { workload.beside() };
    let bench =
        Bench::start(hosts, options, &workloads.iter().flat_map(extras).copied().collect::<Vec<_>>(), over)?;
    let mut versions = vec![format!("haystack {}", bench.ours[0].1.observer()?()?[0].version)];
    versions.extend(bench.others.iter().map(|other| other.version.clone()));
    versions.dedup();
    let mut tables = Tables {
        systems: Samples::new("Workload"),
        extras: Samples::new("Baselines and options"),
        ratios: Samples::new("Ratio"),
    };
    for (subject, [idle, filled]) in bench.fill()? {
        tables.of(subject).add("Memory per host, idle", bench.name(subject), Unit::Megabytes, idle);
        tables.of(subject).add("Memory per host, 1M records", bench.name(subject), Unit::Megabytes, filled);
    }
    let mut failed = 0;
    for workload in &workloads {
        let mut subjects: Vec<Subject> = options.variants.all().into_iter().map(Subject::Ours).collect();
        subjects.extend(bench.others.iter().map(|other| Subject::Other(other.system)));
        subjects.extend(extras(workload));
        let runs = subjects
            .iter()
            .map(|subject| bench.run_of(*workload, *subject))
            .collect::<Result<Vec<_>, _>>()?;
        for _ in 0..options.variants.runs.get() {
            let measured = turns::alternate(&runs, options.duration, over)?;
            failed += measured.iter().map(|measured| measured.failed).sum::<u64>();
            bench.record(&mut tables, *workload, &subjects.iter().copied().zip(measured).collect::<Vec<_>>());
        }
    }
    println!("{}; {cores} cores; {}; {}", machine(), hosts.name(), versions.join(", "));
    println!("{}{}{}\nfailed operations: {failed}", tables.systems, tables.extras, tables.ratios);
    // The baseline's datagrams exceed the MTU of any network but loopback.
    if hosts == Hosts::Loopback && !options.no_extras {
        let [link, bare] = bench.bulk(options.duration)?.map(|bytes| bytes / 1e9);
        println!("bulk transfer: {link:.2} GB/s over a link, {bare:.2} GB/s over bare UDP");
    }
    let bar = |(name, rate)| Bar {
        is_highlighted: bench.others.iter().all(|other| other.name != name),
        name,
        rate,
    };
    let panels = workloads.iter().filter(|workload| workload.clients != ONE).map(|workload| Panel {
        title: workload.name,
        bars: tables.systems.medians(workload.name).into_iter().map(bar).collect(),
    });
    options.chart.as_ref().map_or(Ok(()), |file| chart::write(file, &panels.collect::<Vec<_>>()))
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
    fn start(
        hosts: Hosts,
        options: &Options,
        extras: &[Subject],
        over: &'a AtomicBool,
    ) -> Result<Self, String> {
        let (variants, port) = (options.variants.all(), options.port);
        let tuned =
            [(Subject::BusyPoll, "busy_poll = \"100us\""), (Subject::ReadLease, "read_lease = \"500ms\"")]
                .into_iter()
                .filter(|(subject, _)| extras.contains(subject))
                .map(|(subject, line)| (subject, variants[0].settings() + line));
        let mut ours = Vec::new();
        for (subject, settings) in
            variants.iter().map(|variant| (Subject::Ours(*variant), variant.settings())).chain(tuned)
        {
            ours.push((subject, Daemons::on(hosts, &options.variants.dir, &settings, over)?));
        }
        let (mut others, mut next) = (Vec::new(), port);
        for other in select(&Other::ALL, &options.others) {
            others.extend(other.start(hosts, next)?);
            next += other.ports();
        }
        let text = |error: std::io::Error| error.to_string();
        let relays = [
            Relay::start(hosts, port, false).map_err(text)?,
            Relay::start(hosts, port + 3, true).map_err(text)?,
        ];
        let echo = Relay::sink(hosts, port + 6).map_err(text)?;
        Ok(Self { port, ours, others, relays, echo, over })
    }

    fn name(&self, subject: Subject) -> String {
        match subject {
            Subject::Ours(variant) => format!("haystack, {variant}"),
            Subject::BusyPoll => "`busy_poll`".to_owned(),
            Subject::ReadLease => "`read_lease`".to_owned(),
            Subject::Cas => "CAS instead of PUT".to_owned(),
            Subject::Relay => "UDP relay".to_owned(),
            Subject::Echo => "UDP round trip".to_owned(),
            Subject::Other(system) => self
                .others
                .iter()
                .find(|other| other.system == system)
                .map(|other| other.name.clone())
                .unwrap_or_default(),
        }
    }

    /// Adds one run of a workload to the tables: the latency of a single client, or else the throughput.
    fn record(&self, tables: &mut Tables, workload: Workload, all: &[(Subject, Measured)]) {
        let is_latency = workload.clients == ONE;
        let figure =
            |measured: &Measured| if is_latency { measured.percentile(0.5) } else { measured.rate() };
        let (row, unit, baselines) = if is_latency {
            (format!("{}, p50", workload.name), Unit::Micros, &[Subject::Relay][..])
        } else {
            (
                workload.name.to_owned(),
                Unit::Rate,
                &[Subject::Other(Other::RedisWait), Subject::Other(Other::Etcd)][..],
            )
        };
        for (subject, measured) in all {
            let (table, name) = (tables.of(*subject), self.name(*subject));
            table.add(&row, &name, unit, figure(measured));
            if [Workload::PUT, Workload::PUT_ONE].contains(&workload) {
                table.add(format!("{}, p99", workload.name), &name, Unit::Micros, measured.percentile(0.99));
            }
            let Subject::Ours(variant) = subject else { continue };
            for (baseline, theirs) in all.iter().filter(|(other, _)| baselines.contains(other)) {
                let row = format!("{row}, to {}", self.name(*baseline));
                tables.ratios.add(row, variant, Unit::Ratio, figure(measured) / figure(theirs));
            }
        }
    }

    fn daemons(&self, subject: Subject) -> &Daemons {
        &self.ours.iter().find(|(other, _)| *other == subject).unwrap_or(&self.ours[0]).1
    }

    /// Loads the keys into every system, and returns each system's resident memory before and after.
    fn fill(&self) -> Result<Vec<(Subject, [f64; 2])>, String> {
        let mut memory = Vec::new();
        for (subject, daemons) in &self.ours {
            let idle = daemons.resident()?;
            daemons.fill(KEYS, Choice::Permuted, self.over)?;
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
        let (name, shape) = (format!("{}: {}", self.name(subject), workload.name), shape(workload));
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

    /// One-way bulk throughput in bytes per second: first over a haystack link, then over raw UDP.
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
