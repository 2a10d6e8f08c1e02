//! Options that select and restrict the scenario of a seed.

use std::str::FromStr;
use std::time::Duration;

use haystack_core::mutation::Mutations;

use super::faults::Fault;
use super::gateways::redis_workloads;
use super::operations::workloads;
use super::{MILLIS, Profile, Scenario};
use crate::features::{Feature, Features};

/// How to run a seed.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Ends the faults, and the run, at this simulated time.
    pub until: Option<Duration>,
    /// Faults to leave out, by name ([`faults`]).
    pub without: Vec<String>,
    /// Upper limits on the sizes that the seed draws.
    pub at_most: Vec<AtMost>,
    /// The kind of scenario to generate.
    pub profile: Profile,
    /// Whether the daemons run in durable mode, from the start or after a conversion from memory mode.
    pub durable: bool,
    /// Whether clients use the operations of feature level 3 too.
    pub operations: bool,
    /// Whether most clients are Redis gateways.
    pub redis: bool,
    /// Whether the coordinator splits partitions by itself, at tiny thresholds.
    pub auto: bool,
    /// Whether the seed draws a combination of all features. It then has at least those that the other options select.
    pub combined: bool,
    /// Further features that the combination must have.
    pub with: Vec<Feature>,
    /// The deliberate bugs to enable.
    pub mutations: Mutations,
    /// Whether to ignore liveness violations. A mutation often stops progress before it shows its safety violation.
    pub safety_only: bool,
    /// Whether to run the seed twice and compare the traces.
    pub twice: bool,
    /// Whether the daemons' logs are printed.
    pub verbose: bool,
}

/// The names that [`Options::without`] accepts.
pub fn faults() -> impl Iterator<Item = &'static str> {
    let network = [
        "loss",
        "burst",
        "duplication",
        "reordering",
        "corruption",
        "truncation",
        "drift",
        "leases",
        "lease_changes",
        "versions",
        "early_wakeups",
        "losses",
        "joiners",
        "founding_in_storm",
        "buggify",
        "consensus_storm",
        "churn",
        "orders",
        "rolling",
        "conversion",
        "interrupts",
        "threads",
        "bulk",
        "reference",
    ];
    let faults = Fault::ALL.iter().map(|fault| fault.name()).chain(network);
    let others: Vec<_> = faults.chain(workloads()).chain(redis_workloads()).collect();
    let mut features: Vec<_> = Feature::ALL.iter().map(|feature| feature.name()).collect();
    features.retain(|name| !others.contains(name));
    features.into_iter().chain(others)
}

macro_rules! sizes {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal: $smaller:expr,)*) => {
        /// A dimension of a scenario that `--at-most` can limit.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Size {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Size {
            /// Every dimension, with the limits that `--shrink` tries for it. The most effective reductions come first.
            pub(crate) const ALL: &[(Self, &[u64])] = &[$((Self::$variant, &$smaller),)*];

            /// The name used by `--at-most`.
            const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

sizes! {
    /// The length of the fault phase, in milliseconds.
    Storm = "storm": [500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000],
    /// Daemons that join.
    Joiners = "joiners": [0, 1, 2],
    /// Initial members.
    Founders = "founders": [1, 3, 5],
    /// Partitions at the beginning.
    Partitions = "partitions": [1, 2, 4, 8],
    /// Clients.
    Clients = "clients": [1, 2, 3],
    /// Concurrent operations per client.
    Depth = "depth": [1, 2, 4, 8],
    /// Keys.
    Keys = "keys": [1, 2, 4, 16],
}

/// An upper limit on one dimension of a scenario, such as `founders=3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtMost {
    /// The dimension to limit.
    pub size: Size,
    /// The largest allowed value.
    pub most: u64,
}

impl std::fmt::Display for AtMost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}={}", self.size.name(), self.most)
    }
}

impl FromStr for AtMost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = || Size::ALL.iter().map(|(size, _)| *size);
        let found = text.split_once('=').and_then(|(name, most)| {
            Some(Self { size: known().find(|size| size.name() == name)?, most: most.parse().ok()? })
        });
        found.ok_or_else(|| {
            let names: Vec<_> = known().map(Size::name).collect();
            format!("{text} is not NAME=NUMBER, as in founders=3; valid names: {}", names.join(", "))
        })
    }
}

impl AtMost {
    /// Applies the limit, and returns whether the scenario exceeded it.
    pub(crate) fn apply(self, scenario: &mut Scenario) -> bool {
        let most = self.most;
        let shape = &mut scenario.shape;
        let load = &mut scenario.load;
        let cut = |value: &mut usize| {
            let more = *value as u64 > most;
            *value = (*value).min(most as usize);
            more
        };
        match self.size {
            Size::Storm => {
                let more = scenario.storm > most * MILLIS;
                scenario.storm = scenario.storm.min(most * MILLIS);
                more
            }
            Size::Joiners => {
                let more = shape.joiners.len() as u64 > most;
                shape.joiners.truncate(most as usize);
                more
            }
            Size::Founders => {
                let more = cut(&mut shape.founders);
                shape.degree = shape.degree.min(shape.founders as u32);
                for joiner in &mut shape.joiners {
                    joiner.know_founders(shape.founders);
                }
                more
            }
            Size::Partitions => {
                let more = u64::from(shape.partitions) > most;
                shape.partitions = shape.partitions.min(most as u32);
                more
            }
            Size::Clients => cut(&mut load.clients),
            Size::Depth => {
                let more = load.depth.1 > most;
                load.depth = (load.depth.0.min(most), load.depth.1.min(most));
                more
            }
            Size::Keys => cut(&mut load.keys),
        }
    }
}

impl Options {
    /// Whether a fault, workload or feature is not left out.
    pub(crate) fn allows(&self, name: &str) -> bool {
        !self.without.iter().any(|left_out| left_out == name)
    }

    /// The features that every combination must have.
    pub(crate) fn required(&self) -> Features {
        let profile = match self.profile {
            Profile::Swarm => None,
            Profile::Storm => Some(Feature::Storms),
            Profile::Founding => Some(Feature::Founding),
            Profile::Churn => Some(Feature::Churn),
            Profile::Steady => Some(Feature::Steady),
            Profile::Memory => Some(Feature::Full),
        };
        let flags = [
            profile,
            self.durable.then_some(Feature::Durable),
            self.operations.then_some(Feature::Operations),
            self.redis.then_some(Feature::Redis),
            self.auto.then_some(Feature::Auto),
        ];
        flags.into_iter().flatten().chain(self.with.iter().copied()).collect()
    }

    /// The command line that reproduces a seed with these options.
    pub fn replay(&self, seed: u64) -> String {
        let mut line = format!("haystack-sim --seed {seed}");
        line += match self.profile {
            Profile::Swarm => "",
            Profile::Storm => " --storms",
            Profile::Founding => " --founding",
            Profile::Churn => " --churn",
            Profile::Steady => " --steady",
            Profile::Memory => " --memory",
        };
        if self.durable {
            line += " --durable";
        }
        if self.operations {
            line += " --operations";
        }
        if self.redis {
            line += " --redis";
        }
        if self.auto {
            line += " --auto";
        }
        if self.combined {
            line += " --combined";
        }
        self.with.iter().for_each(|feature| line += &format!(" --with {}", feature.name()));
        if self.twice {
            line += " --twice";
        }
        if let Some(until) = self.until {
            line += &format!(" --until {}", until.as_secs_f64());
        }
        self.at_most.iter().for_each(|at_most| line += &format!(" --at-most {at_most}"));
        self.without.iter().for_each(|fault| line += &format!(" --without {fault}"));
        line
    }
}
