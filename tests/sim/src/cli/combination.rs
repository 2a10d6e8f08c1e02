//! The flags that select the kind of run. `soak` runs every combination of them that the parser accepts.

use crate::{Options, Profile};
use structopt::StructOpt;

// A doc comment would replace the description of each command that includes these flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, StructOpt)]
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
    /// Adds Redis gateways and their clients. Not with --founding or --operations.
    #[structopt(long, conflicts_with_all = &["founding", "operations"])]
    pub(crate) redis: bool,
    /// Gives the daemons disks, and adds power cuts and disk faults.
    #[structopt(long)]
    durable: bool,
    /// Uses `partitions = "auto"` with tiny thresholds.
    #[structopt(long)]
    auto: bool,
    /// Reconfigures a single group under faults, without the link and node layers. Not with another kind of run.
    #[structopt(long, conflicts_with_all = &[
        "storms", "founding", "churn", "steady", "memory", "operations", "redis", "durable", "auto",
    ])]
    pub(crate) views: bool,
}

/// The long options that a command's `--help` lists, except for those of every command.
pub(crate) fn flags_of<T: StructOpt>() -> Vec<String> {
    let mut help = Vec::new();
    T::clap().set_term_width(0).write_help(&mut help).expect("writing to a Vec cannot fail");
    let help = String::from_utf8_lossy(&help);
    let lines = help.lines().map(str::trim_start).filter(|line| line.starts_with('-'));
    let flags = lines.filter_map(|line| line.split(' ').find(|word| word.starts_with("--")));
    flags.filter(|flag| !["--help", "--version"].contains(flag)).map(str::to_owned).collect()
}

impl Combination {
    /// All valid combinations, each with its flags.
    pub(crate) fn all() -> Vec<(Self, Vec<String>)> {
        let mut all = vec![(Self::default(), Vec::new())];
        for flag in flags_of::<Self>() {
            // Flags only exclude each other, so each subset of a valid combination is valid.
            let extended = all.iter().filter_map(|(_, flags)| {
                let flags = [flags, std::slice::from_ref(&flag)].concat();
                let words = std::iter::once("haystack-sim").chain(flags.iter().map(String::as_str));
                Some((Self::from_iter_safe(words).ok()?, flags))
            });
            all.extend(extended.collect::<Vec<_>>());
        }
        all
    }

    /// The options of a whole-cluster run.
    pub(crate) fn options(self) -> Options {
        let Self { storms, founding, churn, steady, memory, operations, redis, durable, auto, views: _ } =
            self;
        let profiles = [
            (storms, Profile::Storm),
            (founding, Profile::Founding),
            (churn, Profile::Churn),
            (steady, Profile::Steady),
            (memory, Profile::Memory),
        ];
        let asked = profiles.into_iter().find(|(is_asked, _)| *is_asked);
        let profile = asked.map_or(Profile::Swarm, |(_, profile)| profile);
        Options { profile, durable, operations, redis, auto, ..Options::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A flag that another one overrides would be missing from the command.
    #[test]
    fn the_replay_command_of_each_combination_has_all_its_flags() {
        let all = Combination::all();
        for (combination, flags) in &all {
            if combination.views {
                assert_eq!(flags, &["--views"]);
                continue;
            }
            let replay = combination.options().replay(7);
            let words = replay.split(' ').filter(|word| !["--seed", "7"].contains(word));
            assert_eq!(Combination::from_iter_safe(words).unwrap(), *combination, "{replay}");
        }
        for flag in flags_of::<Combination>() {
            assert!(all.iter().any(|(_, flags)| flags.contains(&flag)), "{flag} is never run");
        }
        let widest = ["--auto", "--durable", "--redis", "--storms"];
        assert!(all.iter().any(|(_, flags)| *flags == widest));
    }
}
