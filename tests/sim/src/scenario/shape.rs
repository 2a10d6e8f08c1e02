//! The cluster's topology: initial members, joiners, partitions, replicas and zones.

use std::time::Duration;

use haystack_kit::{Dice, Ppm};

use super::{MILLIS, SECONDS, Scenario};

/// Share of seeds in which daemons join.
const JOINED: Ppm = 400_000;

/// The name and state directory that a joining daemon starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Provisioning {
    /// A unique name and an empty state directory.
    Own,
    /// The name of the initial member with the given index, which causes a name conflict.
    UsedName(usize),
    /// A copy of the state directory of the initial member with the given index.
    CopiedState(usize),
}

/// A daemon that joins the cluster after bootstrap.
#[derive(Clone, Debug)]
pub(crate) struct Joiner {
    /// The start time, in nanoseconds after the fault phase begins.
    pub(crate) starts: u64,
    pub(crate) provisioning: Provisioning,
    /// The hosts that the daemon contacts to find the cluster.
    pub(crate) seeds: Vec<usize>,
}

impl Joiner {
    /// Adjusts the joiner's seeds and provisioning so that they refer only to the first `count` initial members.
    pub(crate) fn know_founders(&mut self, count: usize) {
        self.seeds.retain(|at| *at < count);
        if self.seeds.is_empty() {
            self.seeds.push(0);
        }
        match &mut self.provisioning {
            Provisioning::Own => {}
            Provisioning::UsedName(founder) | Provisioning::CopiedState(founder) => *founder %= count.max(1),
        }
    }
}

/// The shape of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) founders: usize,
    pub(crate) joiners: Vec<Joiner>,
    pub(crate) partitions: u32,
    /// The replication factor.
    pub(crate) degree: u32,
    /// The number of failure zones; 0 if zones are not configured.
    pub(crate) zones: usize,
    /// The number of `host` labels that the daemons share; 0 if they have none.
    pub(crate) hosts: usize,
    /// How long a node may be unreachable before it is marked down.
    pub(crate) repair_after: Duration,
}

impl Shape {
    /// Draws a shape from a separate random stream.
    pub(crate) fn draw(seed: u64, enabled: &impl Fn(&str) -> bool) -> Self {
        let mut dice = Dice::new(seed, "shape");
        let dice = &mut dice;
        let founders = [3, 5, 7, 9][dice.weighted(&[40, 40, 12, 8]).unwrap_or(0)];
        let degree = [3, 5, founders as u32][dice.weighted(&[45, 15, 40]).unwrap_or(2)].min(founders as u32);
        let partitions = dice.magnitude(1, 16) as u32;
        let zones = dice.pick(&[0, 0, 2, 3, 5]).unwrap_or(0);
        let mut joiners = Vec::new();
        if dice.chance(JOINED) && enabled("joiners") {
            let count = dice.magnitude(1, 3);
            joiners = (0..count).map(|_| joiner(dice, founders)).collect();
        }
        let repair_after = Duration::from_secs(dice.pick(&[1, 3, 10]).unwrap_or(3));
        Self { founders, joiners, partitions, degree, zones, hosts: 0, repair_after }
    }

    /// The number of daemons, including joiners.
    pub(crate) const fn daemons(&self) -> usize {
        self.founders + self.joiners.len()
    }
}

fn joiner(dice: &mut Dice, founders: usize) -> Joiner {
    let founder = dice.index(founders);
    let provisioning = match dice.below(10) {
        0 | 1 => Provisioning::UsedName(founder),
        2 | 3 => Provisioning::CopiedState(founder),
        _ => Provisioning::Own,
    };
    let mut seeds: Vec<usize> = (0..founders).collect();
    dice.shuffle(&mut seeds);
    seeds.truncate(dice.range(1, 3) as usize);
    Joiner { starts: dice.range(0, 8 * SECONDS).max(MILLIS), provisioning, seeds }
}

impl Scenario {
    /// The joiner that runs on a host, if any.
    pub(crate) fn joiner(&self, host: usize) -> Option<&Joiner> {
        self.shape.joiners.get(host.checked_sub(self.shape.founders)?)
    }

    /// The configured name of the daemon on a host.
    pub(crate) fn name(&self, host: usize) -> String {
        match self.joiner(host).map(|joiner| joiner.provisioning) {
            Some(Provisioning::UsedName(founder)) => format!("n{}", founder + 1),
            _ => format!("n{}", host + 1),
        }
    }
}
