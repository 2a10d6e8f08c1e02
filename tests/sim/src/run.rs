//! One run of one seed.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use slog::{Drain, Logger, OwnedKVList, o};

use crate::actor::Record;
use crate::check::{Check, Property, Violation, ensure};
use crate::clock::time;
use crate::cluster::Cluster;
use crate::features::Feature;
use crate::phases::interruptions::run_interruptions;
use crate::phases::recovery::recover_lost;
use crate::phases::restore::restore_backup;
use crate::phases::run_phases;
use crate::phases::secession::recover_and_reunite;
use crate::phases::workloads::check_operations;
use crate::report::{self, Report};
use crate::scenario::Scenario;
use crate::scenario::options::Options;
use crate::verdict::{self, SearchCounts};
use crate::world::World;
use crate::world::describe::describe;

/// Identifies a run in a panic report.
#[derive(Debug)]
enum Subject {
    /// A seed, and the command that reproduces it.
    Seed(u64, String),
    Schedule(&'static str),
    Views(u64),
}

impl Subject {
    fn replay(&self) -> String {
        match self {
            Self::Seed(_, replay) => replay.clone(),
            _ => format!("haystack-sim --{self}"),
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Seed(seed, _) => write!(f, "seed {seed}"),
            Self::Schedule(name) => write!(f, "scenario {name}"),
            Self::Views(seed) => write!(f, "seed {seed} --views"),
        }
    }
}

thread_local! {
    /// This thread's current run, for the panic hook.
    static SUBJECT: Cell<Option<Subject>> = const { Cell::new(None) };
    /// The message of the last panic.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a hook that turns a panic inside a run into a violation. If panics abort, the hook prints the violation and
/// exits with status 1.
fn catch_panics() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let Some(subject) = SUBJECT.take() else { return before(info) };
            let at = info.location().map(ToString::to_string).unwrap_or_default();
            let what = format!("{} at {at}, at {} ns", info.payload_as_str().unwrap_or("panic"), time());
            if cfg!(panic = "unwind") {
                PANIC.set(Some(what));
            } else {
                let violation = Violation::new(Property::Assertion, what);
                println!("VIOLATION {subject}: {violation}\n  replay: {}", subject.replay());
                std::process::exit(1);
            }
        }));
    });
}

/// Calls `run` and returns its violation, if any. A panic counts as a violation.
fn guard(subject: Subject, run: impl FnOnce() -> Check) -> Option<Violation> {
    catch_panics();
    SUBJECT.set(Some(subject));
    let outcome = catch_unwind(AssertUnwindSafe(run));
    SUBJECT.set(None);
    match outcome {
        Ok(outcome) => outcome.err(),
        Err(_) => {
            let what = PANIC.take().unwrap_or_else(|| "panic".to_owned());
            Some(Violation::new(Property::Assertion, what))
        }
    }
}

/// Runs a named scenario, and turns a panic into a violation.
pub(crate) fn guarded(name: &'static str, play: impl FnOnce() -> Check) -> Option<Violation> {
    guard(Subject::Schedule(name), play)
}

/// Runs a `--views` seed, and turns a panic into a violation.
pub(crate) fn guarded_views(seed: u64, course: impl FnOnce() -> Check) -> Option<Violation> {
    guard(Subject::Views(seed), course)
}

/// Runs a seed.
pub fn run(seed: u64, options: &Options) -> Report {
    let mut report = run_once(seed, options);
    if options.twice && report.violation.is_none() {
        let again = run_once(seed, options).trace;
        let what = format!("the traces of two runs are {:016x} and {again:016x}", report.trace);
        report.violation = (again != report.trace).then(|| Violation::new(Property::Deterministic, what));
    }
    report
}

fn run_once(seed: u64, options: &Options) -> Report {
    let mut sim = Cluster::new(seed, Scenario::draw(seed, options), options.mutations);
    if options.verbose {
        println!("{:#?}", sim.world.scenario);
        sim.world.setup.log = Logger::root(Printer, o!());
    }

    let until = options.until.map_or(u64::MAX, |until| until.as_nanos() as u64);
    let mut searches = SearchCounts::default();
    let safety_only = options.safety_only || sim.world.scenario.memory_limit.is_some();
    let violation = guard(Subject::Seed(seed, options.replay(seed)), || {
        let mut course = run_phases(&mut sim, until);
        // A cluster that is short of memory need not recover, and outages begin with a healed one.
        if course.is_ok() && options.until.is_none() && sim.world.scenario.memory_limit.is_none() {
            course = run_interruptions(&mut sim);
        }
        // Prefer reporting a wrong answer over the liveness violation that it may have caused.
        if course.as_ref().err().is_none_or(|violation| violation.property == Property::Live) {
            check_operations(&sim.world)?;
            sim.world.record.redis.borrow_mut().settle_sequences(&sim.world.record.references.commits)?;
            sim.world.record.redis.borrow().check()?;
            let Record { redis, references, excuses, .. } = &sim.world.record;
            redis.borrow().check_mirrors(references, excuses)?;
            redis.borrow().check_flushes(&sim.world.scenario)?;
            redis.borrow().check_expiry(&sim.world.scenario, &sim.world.record.observed.borrow(), excuses)?;
        }
        course?;
        check_history(&sim.world, &mut searches)?;
        if options.until.is_none() && sim.world.scenario.features.contains(&Feature::Secession) {
            recover_and_reunite(&mut sim)
        } else if options.until.is_some() || safety_only {
            Ok(())
        } else if sim.world.scenario.features.contains(&Feature::Backups) {
            restore_backup(&mut sim.world)
        } else if sim.world.scenario.operations.is_none() {
            recover_lost(&mut sim)
        } else {
            Ok(())
        }
    });
    let violation = violation.filter(|violation| !safety_only || violation.property != Property::Live);
    if options.verbose && violation.is_some() {
        println!("{}", describe(&sim.world, true));
    }
    report::count_all(&mut sim, searches);
    let drawn = sim.world.scenario.features.clone();
    Report {
        seed,
        exercised: drawn.iter().copied().filter(|it| it.is_shown_by(&sim.world.coverage)).collect(),
        drawn,
        trace: sim.world.trace.hash(),
        violation,
        simulated: Duration::from_nanos(sim.world.now()),
        ops: sim.world.record.history.counts(),
        entries: sim.world.record.references.iter().map(|(_, reference)| reference.own()).sum(),
        coverage: sim.world.coverage,
    }
}

fn check_history(world: &World, searches: &mut SearchCounts) -> Check {
    let amplified = world.packets.amplified;
    ensure!(
        amplified == 0,
        Amplification,
        "replies to a spoofed address exceeded its requests by {amplified} bytes"
    );
    verdict::check(&world.record, searches)
}

/// Prints the daemons' logs with the simulated time.
struct Printer;

impl Drain for Printer {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &slog::Record<'_>, values: &OwnedKVList) -> Result<(), slog::Never> {
        struct Pairs(String);
        impl slog::Serializer for Pairs {
            fn emit_arguments(&mut self, key: slog::Key, value: &std::fmt::Arguments<'_>) -> slog::Result {
                self.0.push_str(&format!(" {key}={value}"));
                Ok(())
            }
        }
        let mut pairs = Pairs(String::new());
        use slog::KV as _;
        // Writing to a string does not fail.
        let _ = values.serialize(record, &mut pairs);
        let _ = record.kv().serialize(record, &mut pairs);
        println!("{:>15} ns {}{}", time(), record.msg(), pairs.0);
        Ok(())
    }
}
