//! The flags that select the kind of run. With `--combined` and in a soak, they select what each combination must have.

use crate::features::{conflict, names};
use crate::{Feature, Options, Profile};
use structopt::StructOpt;

// A doc comment would replace the description of each command that includes these flags.
#[derive(Clone, Debug, Default, PartialEq, Eq, StructOpt)]
pub(crate) struct Combination {
    /// Makes every seed a consensus storm: rapid leader changes while logs differ.
    #[structopt(long)]
    storms: bool,
    /// Makes every seed a bootstrap under faults.
    #[structopt(long, conflicts_with = "storms")]
    founding: bool,
    /// Makes nodes join and leave in every seed, while administrators send requests.
    #[structopt(long, conflicts_with_all = &["storms", "founding"])]
    churn: bool,
    /// Runs five daemons at 100 operations per second, to measure the simulator's speed. The only faults are those of
    /// --durable, --operations and --redis.
    #[structopt(long, conflicts_with_all = &["storms", "founding", "churn"])]
    steady: bool,
    /// Gives the daemons memory limits that the workload reaches, and checks safety only.
    #[structopt(long, conflicts_with_all = &["storms", "founding", "churn", "steady"])]
    memory: bool,
    /// Adds workloads for expiry, counters, transactions, prefixes, watches and locks. Not with --founding.
    #[structopt(long, conflicts_with = "founding")]
    operations: bool,
    /// Adds Redis gateways and their clients. Not with --founding.
    #[structopt(long, conflicts_with = "founding")]
    redis: bool,
    /// Gives the daemons disks, and adds power cuts and disk faults.
    #[structopt(long)]
    durable: bool,
    /// Uses `partitions = "auto"` with tiny thresholds.
    #[structopt(long)]
    auto: bool,
    /// Makes every seed draw its own combination of all features, which includes those that other flags select.
    #[structopt(long)]
    combined: bool,
    /// Like --combined, with this feature in every combination; may be repeated.
    #[structopt(long, number_of_values = 1)]
    with: Vec<Feature>,
    /// Reconfigures a single group under faults, without the link and node layers. Not with another kind of run.
    #[structopt(long, conflicts_with_all = &[
        "storms", "founding", "churn", "steady", "memory", "operations", "redis", "durable", "auto", "combined",
        "with",
    ])]
    pub(crate) views: bool,
}

/// The long options that a command's `--help` lists, except for those of every command.
#[cfg(test)]
pub(crate) fn flags_of<T: StructOpt>() -> Vec<String> {
    let mut help = Vec::new();
    T::clap().set_term_width(0).write_help(&mut help).expect("writing to a Vec cannot fail");
    let help = String::from_utf8_lossy(&help);
    let lines = help.lines().map(str::trim_start).filter(|line| line.starts_with('-'));
    let flags = lines.filter_map(|line| line.split(' ').find(|word| word.starts_with("--")));
    flags.filter(|flag| !["--help", "--version"].contains(flag)).map(str::to_owned).collect()
}

impl Combination {
    /// The options of a whole-cluster run.
    pub(crate) fn options(&self) -> Result<Options, String> {
        let Self {
            storms,
            founding,
            churn,
            steady,
            memory,
            operations,
            redis,
            durable,
            auto,
            combined,
            with,
            views: _,
        } = self.clone();
        let profiles = [
            (storms, Profile::Storm),
            (founding, Profile::Founding),
            (churn, Profile::Churn),
            (steady, Profile::Steady),
            (memory, Profile::Memory),
        ];
        let asked = profiles.into_iter().find(|(is_asked, _)| *is_asked);
        let profile = asked.map_or(Profile::Swarm, |(_, profile)| profile);
        let combined = combined || !with.is_empty();
        let options =
            Options { profile, durable, operations, redis, auto, combined, with, ..Options::default() };
        match conflict(options.required()) {
            Some(reason) => {
                Err(format!("cannot combine {}, because {reason}; remove one", names(&options.required())))
            }
            None => Ok(options),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, String> {
        Combination::from_iter_safe(line.split(' ')).unwrap().options()
    }

    #[test]
    fn each_flag_selects_a_feature_of_the_table_and_is_replayed() {
        for flag in flags_of::<Combination>() {
            if !["--views", "--combined", "--with"].contains(&&*flag) {
                let options = parse(&format!("haystack-sim {flag} --with zones")).unwrap();
                assert_eq!(options.required().len(), 2, "the soak never runs {flag}");
                assert_eq!(
                    options.replay(7),
                    format!("haystack-sim --seed 7 {flag} --combined --with zones")
                );
            }
        }
    }

    #[test]
    fn an_impossible_combination_is_refused_with_its_reason() {
        assert!(parse("haystack-sim --founding --with locks").unwrap_err().contains("the run ends"));
    }
}
