//! Cutting a failing seed down: which faults, clients, nodes and how much time it does not need.

use std::str::FromStr;

use crate::check::Violation;
use crate::run::{Options, run};
use crate::scenario::{MILLIS, Profile, Scenario};

macro_rules! sizes {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal: $smaller:expr,)*) => {
        /// What there may be less of than a seed draws.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Size {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Size {
            /// All of them, those first that save the most.
            const ALL: &[(Self, &[u64])] = &[$((Self::$variant, &$smaller),)*];

            /// The name, as switches know it.
            const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

sizes! {
    /// Milliseconds during which faults begin.
    Storm = "storm": [500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000],
    /// Daemons that join.
    Joiners = "joiners": [0, 1, 2],
    /// Daemons that found the cluster.
    Founders = "founders": [1, 3, 5],
    /// Partitions at the beginning.
    Partitions = "partitions": [1, 2, 4, 8],
    /// Clients.
    Clients = "clients": [1, 2, 3],
    /// Operations that a client has under way at once.
    Depth = "depth": [1, 2, 4, 8],
    /// Keys.
    Keys = "keys": [1, 2, 4, 16],
}

/// No more than so much of something: `founders=3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtMost {
    /// Of what.
    pub size: Size,
    /// How much.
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
            format!("{text} is not one of these with a number, as in founders=3: {}", names.join(", "))
        })
    }
}

impl AtMost {
    /// Cuts a scenario down, and says whether it had more.
    pub(crate) fn apply(self, scenario: &mut Scenario) -> bool {
        let most = self.most;
        let (shape, load) = (&mut scenario.shape, &mut scenario.load);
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

/// Leaves out of a failing seed what it does not need to fail in the same way: faults, time, daemons, partitions, clients,
/// keys. Gives the options that are left, and the violation that they lead to.
pub fn shrink(seed: u64, options: &Options) -> Option<(Options, Violation)> {
    let mut options = Options { history: false, verbose: false, ..options.clone() };
    let mut violation = run(seed, &options).violation?;
    let property = violation.property;
    let mut try_out = |tried: Options, options: &mut Options| {
        let left = run(seed, &tried).violation.filter(|left| left.property == property);
        let fails = left.is_some();
        if let Some(left) = left {
            (*options, violation) = (tried, left);
        }
        fails
    };
    for (size, smaller) in Size::ALL {
        for most in *smaller {
            let at_most = AtMost { size: *size, most: *most };
            let mut drawn = Scenario::draw(seed, &options);
            if !at_most.apply(&mut drawn) {
                break;
            }
            let mut tried = options.clone();
            tried.at_most.push(at_most);
            if try_out(tried, &mut options) {
                break;
            }
        }
    }
    for fault in crate::run::faults() {
        let mut tried = options.clone();
        tried.without.push(fault.to_owned());
        try_out(tried, &mut options);
    }
    Some((options, violation))
}

impl Options {
    /// The line that shows a seed again.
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
        if let Some(until) = self.until {
            line += &format!(" --until {}", until.as_secs_f64());
        }
        self.at_most.iter().for_each(|at_most| line += &format!(" --at-most {at_most}"));
        self.without.iter().for_each(|fault| line += &format!(" --without {fault}"));
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_is_written_as_it_is_read() {
        for (size, smaller) in Size::ALL {
            let at_most = AtMost { size: *size, most: smaller[0] };
            assert_eq!(at_most.to_string().parse(), Ok(at_most));
        }
        assert!("founders".parse::<AtMost>().is_err() && "daemons=3".parse::<AtMost>().is_err());
    }

    #[test]
    fn a_scenario_is_cut_down_and_keeps_what_is_small() {
        let mut drawn = Scenario::draw(3, &Options::default());
        for (size, _) in Size::ALL {
            let at_most = AtMost { size: *size, most: 1 };
            at_most.apply(&mut drawn);
            assert!(!at_most.apply(&mut drawn), "{size:?} is still too much");
        }
        assert_eq!((drawn.shape.founders, drawn.shape.degree, drawn.load.clients), (1, 1, 1));
    }

    #[test]
    fn a_replay_line_says_all_that_differs() {
        let options = Options {
            profile: Profile::Churn,
            without: vec!["loss".to_owned()],
            at_most: vec![AtMost { size: Size::Founders, most: 3 }],
            ..Options::default()
        };
        assert_eq!(options.replay(7), "haystack-sim --seed 7 --churn --at-most founders=3 --without loss");
    }
}
