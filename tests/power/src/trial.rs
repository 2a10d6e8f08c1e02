//! A series of boots and power cuts of one cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use haystack_wire::rng::Rng;

use crate::checker::{Checker, Violation};
use crate::event::{Event, Report};
use crate::guest::NODES;
use crate::machine::{Boot, Machine};

/// The timeout for a boot to reach the [`Moment`] of its power cut.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The number of writes that must be acknowledged before a power cut under load, so that the cut puts data at risk.
const WRITES_MIN: u64 = 500;

/// When the power is cut: a random delay after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Moment {
    /// A daemon has learned its cluster's id.
    Bootstrap,
    /// The daemons were started. They initialize or replay their disks, and elect leaders.
    Start,
    /// Writes were acknowledged.
    Load,
    /// A daemon under load is writing a checkpoint.
    Checkpoint,
    /// Every key was read, and every replica is back. Ends the trial.
    Recovered,
}

impl Moment {
    /// Chooses the moment of each power cut. Four cuts cover every moment except `Recovered`, and further ones are
    /// random. Runs of 20 or more begin with extra cuts during startup and bootstrap.
    pub(crate) fn plan(cuts: usize, rng: &mut Rng) -> Vec<Self> {
        let early = [Self::Start, Self::Bootstrap].into_iter().cycle().take(cuts / 20);
        let each = [Self::Bootstrap, Self::Load, Self::Checkpoint, Self::Start];
        let mix = [Self::Start, Self::Checkpoint, Self::Load, Self::Load];
        let random = std::iter::repeat_with(|| mix[rng.below(mix.len() as u64) as usize]);
        early.chain(each).chain(random).take(cuts).collect()
    }
}

/// The progress that the guest has reported in one boot.
#[derive(Default)]
struct Progress {
    started: Option<Instant>,
    /// The time from the start of the daemons until every key was read.
    recovery: Option<Duration>,
    writes: u64,
    reports: BTreeMap<String, Report>,
}

impl Progress {
    fn has_reached(&self, moment: Moment) -> bool {
        let count = |is: fn(&Report) -> bool| self.reports.values().filter(|report| is(report)).count();
        match moment {
            Moment::Bootstrap => count(|report| report.has_cluster) > 0,
            Moment::Start => self.started.is_some(),
            Moment::Load => self.writes >= WRITES_MIN,
            Moment::Checkpoint => self.writes >= WRITES_MIN && count(|report| report.is_checkpointing) > 0,
            Moment::Recovered => self.recovery.is_some() && count(|report| report.is_whole) == NODES.len(),
        }
    }
}

pub(crate) struct Trial<'a> {
    machine: &'a Machine,
    rng: Rng,
    log: File,
    checker: Checker,
    progress: Progress,
    /// How long the last recovery took. A cut at [`Moment::Start`] comes after a random delay of up to this long.
    recovery: Duration,
    writes: u64,
    checkpoints: u64,
    /// How often a node's log was seen to shrink, which frees segments for reuse.
    truncations: u64,
}

#[expect(clippy::disallowed_methods, reason = "real power cuts happen in real time")]
fn now() -> Instant {
    Instant::now()
}

impl<'a> Trial<'a> {
    pub(crate) fn new(machine: &'a Machine, rng: Rng) -> Self {
        Self {
            machine,
            rng,
            log: File::create(machine.log()).unwrap(),
            checker: Checker::default(),
            progress: Progress::default(),
            recovery: Duration::from_secs(1),
            writes: 0,
            checkpoints: 0,
            truncations: 0,
        }
    }

    /// Cuts the power at each of these moments, boots once more, and returns a summary.
    pub(crate) fn run(mut self, moments: &[Moment]) -> Result<String, Violation> {
        let began = now();
        let mut aimed = BTreeMap::new();
        for (moment, number) in moments.iter().copied().chain([Moment::Recovered]).zip(1..) {
            writeln!(self.log, "--- boot {number}, until {moment:?}").unwrap();
            let delay = self.boot(moment, number % 2 == 0)?;
            let Progress { recovery, writes, reports, .. } = std::mem::take(&mut self.progress);
            let checkpoints: u64 = reports.values().map(|report| report.checkpoints).sum();
            println!(
                "{:4} s  boot {number:3}: {}, {writes:5} writes, {checkpoints:3} checkpoints, {}",
                began.elapsed().as_secs(),
                recovery.map_or("not yet serving        ".into(), |took| format!(
                    "all keys read in {:4.1} s",
                    took.as_secs_f64()
                )),
                if moment == Moment::Recovered {
                    "all replicas back".into()
                } else {
                    format!("cut {} ms after {moment:?}", delay.as_millis())
                },
            );
            self.recovery = recovery.unwrap_or(self.recovery);
            self.writes += writes;
            self.checkpoints += checkpoints;
            *aimed.entry(moment).or_insert(0) += 1;
        }
        aimed.remove(&Moment::Recovered);
        let Self { writes, checkpoints, truncations, .. } = self;
        Ok(format!(
            "{} cuts {aimed:?}, {writes} acknowledged writes, {checkpoints} checkpoints, {truncations} log truncations",
            moments.len()
        ))
    }

    /// Boots the guest and cuts the power. Returns the delay between `moment` and the cut.
    fn boot(&mut self, moment: Moment, is_cached: bool) -> Result<Duration, Violation> {
        let longest = match moment {
            Moment::Bootstrap | Moment::Checkpoint => Duration::from_millis(100),
            Moment::Start => self.recovery,
            Moment::Load => Duration::from_secs(2),
            Moment::Recovered => Duration::ZERO,
        };
        let delay = Duration::from_micros(self.rng.below(longest.as_micros() as u64 + 1));
        let boot = self.machine.boot(self.rng.u64(), is_cached);
        let deadline = now() + TIMEOUT;
        while !self.progress.has_reached(moment) {
            if !self.take_next(&boot, deadline)? {
                return Err(Violation::Other(format!("the cluster did not reach {moment:?} in {TIMEOUT:?}")));
            }
        }
        let deadline = now() + delay;
        while self.take_next(&boot, deadline)? {}
        boot.cut().into_iter().try_for_each(|event| self.take(event))?;
        Ok(delay)
    }

    /// Handles the guest's next event. Returns false once the deadline has passed.
    fn take_next(&mut self, boot: &Boot, deadline: Instant) -> Result<bool, Violation> {
        match boot.next_event(deadline.saturating_duration_since(now())) {
            Ok(event) => self.take(event).map(|()| now() < deadline),
            Err(RecvTimeoutError::Timeout) => Ok(false),
            Err(RecvTimeoutError::Disconnected) => {
                Err(Violation::Other("the guest stopped by itself".into()))
            }
        }
    }

    fn take(&mut self, event: Event) -> Result<(), Violation> {
        self.checker.check(&event)?;
        let progress = &mut self.progress;
        match event {
            Event::Started => progress.started = Some(now()),
            Event::Serving => progress.recovery = progress.started.map(|started| started.elapsed()),
            Event::Acknowledged(..) => progress.writes += 1,
            Event::Report(report) => {
                let before = progress.reports.get(&report.name).map_or(0, |before| before.wal_bytes);
                self.truncations += u64::from(report.wal_bytes < before);
                progress.reports.insert(report.name.clone(), report);
            }
            Event::Log(line) => writeln!(self.log, "{line}").unwrap(),
            Event::Found(..) | Event::Violation(_) => {}
        }
        Ok(())
    }
}
