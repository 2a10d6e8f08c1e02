//! The servers that are compared, and the tables of their rates.

use std::cell::{Cell, RefCell};
use std::fmt::{self, Display};
use std::iter::once;
use std::sync::atomic::AtomicBool;

use super::Options;
use crate::daemons::{Daemons, partitions};
use crate::hosts::HOSTS;
use crate::others::{Other, Running};
use crate::report::Measured;
use crate::samples::{Samples, Unit};
use crate::turns::{self, Run};
use crate::variants::Variant;

pub(super) struct Cluster {
    pub(super) variant: Variant,
    /// The Redis port of the first daemon. The other daemons use the following ports.
    pub(super) port: u16,
    pub(super) daemons: Daemons,
}

pub(super) struct Comparison<'a> {
    pub(super) options: &'a Options,
    pub(super) over: &'a AtomicBool,
    pub(super) redis: Running,
    pub(super) clusters: Vec<Cluster>,
    means: Samples,
    roles: Samples,
    sizes: Samples,
}

impl<'a> Comparison<'a> {
    /// Starts and fills the servers. The workloads will add up to `added` bytes to each.
    pub(super) fn start(options: &'a Options, added: u64, over: &'a AtomicBool) -> Result<Self, String> {
        // The replicas are asynchronous, because no workload sends WAIT.
        let redis = Other::Replicated.start(options.port)?.ok_or("redis-server is not installed")?;
        redis.store(options.fill.records(), over)?;
        let settings = options.fill.settings(added);
        let mut clusters = Vec::new();
        for (variant, port) in
            options.variants.all().into_iter().zip((options.port + HOSTS..).step_by(HOSTS.into()))
        {
            let daemons = Daemons::with_redis_ports(variant, &options.variants.dir, &settings, port, over)?;
            daemons.store(options.fill.records(), over)?;
            clusters.push(Cluster { variant, port, daemons });
        }
        Ok(Self {
            options,
            over,
            redis,
            clusters,
            means: Samples::new("Mean of the three daemons"),
            roles: Samples::new("By the daemon's role"),
            sizes: Samples::new("Relative to the small collection"),
        })
    }

    /// Measures one workload on all servers in alternating turns. `rows` has a title for each size of the data, smallest
    /// first. `prepare` returns the benchmark for a row's index, a name and a port.
    pub(super) fn measure(
        &mut self,
        rows: &[String],
        prepare: impl Fn(usize, String, u16) -> Result<Run<'static>, String>,
    ) -> Result<(), String> {
        let clusters = self.clusters.iter().map(|cluster| (cluster.variant.to_string(), cluster.port, HOSTS));
        let systems: Vec<_> =
            once((self.redis.version.clone(), self.options.port, 1)).chain(clusters).collect();
        let mut rotations = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            for (system, first, servers) in &systems {
                turns::check(self.over)?;
                let runs =
                    (*first..first + servers).map(|port| prepare(index, format!("{system}: {row}"), port));
                rotations.push(Rotation::new(runs.collect::<Result<_, _>>()?));
            }
        }
        let runs: Vec<_> = rotations.iter().map(Rotation::run).collect();
        for _ in 0..self.options.variants.runs.get() {
            let before = self.leaders()?;
            turns::alternate(&runs, self.options.duration, self.over)?;
            let leaders: Vec<_> = before
                .into_iter()
                .zip(self.leaders()?)
                .map(|(before, after)| before.filter(|_| before == after))
                .collect();
            let all: Vec<_> = rotations.iter().map(Rotation::take_rates).collect();
            for (row, rates) in rows.iter().zip(all.chunks(systems.len())) {
                self.record(row, rates, &leaders);
            }
            for (row, rates) in rows.iter().zip(all.chunks(systems.len())).skip(1) {
                for (((system, ..), large), small) in systems.iter().zip(rates).zip(&all) {
                    self.sizes.add(row, system, Unit::Ratio, mean(large) / mean(small));
                }
            }
        }
        Ok(())
    }

    /// Adds one run to the tables. `rates` has the rate of Redis, and then those of each cluster's daemons.
    fn record(&mut self, row: &str, rates: &[Vec<f64>], leaders: &[Option<usize>]) {
        let baseline = mean(&rates[0]);
        self.means.add(row, &self.redis.version, Unit::Rate, baseline);
        for ((Cluster { variant, .. }, rates), leader) in self.clusters.iter().zip(&rates[1..]).zip(leaders) {
            self.means.add(row, variant, Unit::Ratio, mean(rates) / baseline);
            if let Some(leader) = *leader {
                let mut followers = rates.clone();
                self.roles.add(
                    row,
                    format!("{variant}: leader"),
                    Unit::Ratio,
                    followers.remove(leader) / baseline,
                );
                self.roles.add(row, format!("{variant}: follower"), Unit::Ratio, mean(&followers) / baseline);
            }
        }
    }

    fn leaders(&self) -> Result<Vec<Option<usize>>, String> {
        self.clusters.iter().map(|cluster| sole_leader(&cluster.daemons)).collect()
    }
}

impl Display for Comparison<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.means, self.roles, self.sizes)
    }
}

fn mean(rates: &[f64]) -> f64 {
    rates.iter().sum::<f64>() / rates.len() as f64
}

/// The index of the daemon that leads all partitions, if one does.
fn sole_leader(daemons: &Daemons) -> Result<Option<usize>, String> {
    Ok(daemons.observer()?()?.iter().position(|status| {
        partitions(status).all(|group| group.leader.is_some_and(|ballot| ballot.node == status.node))
    }))
}

/// Sends each turn to the next daemon of a cluster, because the port of a partition's leader is faster than the others.
struct Rotation<'a> {
    /// Each daemon's benchmark, and the sum of its turns.
    daemons: Vec<(Run<'a>, RefCell<Measured>)>,
    turns: Cell<usize>,
}

impl<'a> Rotation<'a> {
    fn new(runs: Vec<Run<'a>>) -> Self {
        Self {
            daemons: runs.into_iter().map(|run| (run, RefCell::new(Measured::new("")))).collect(),
            turns: Cell::new(0),
        }
    }

    fn run(&self) -> Run<'_> {
        Box::new(|duration| {
            let (run, sum) = &self.daemons[self.turns.replace(self.turns.get() + 1) % self.daemons.len()];
            run(duration).inspect(|measured| sum.borrow_mut().add(measured))
        })
    }

    /// Each daemon's requests per second since the previous call.
    fn take_rates(&self) -> Vec<f64> {
        self.daemons.iter().map(|(_, sum)| sum.replace(Measured::new("")).rate()).collect()
    }
}
