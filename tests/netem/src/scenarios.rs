//! The list of scenarios.

mod cuts;
mod drawn;
mod hosts;
mod impairments;
mod operations;
mod sickness;
mod sites;

use crate::report::Row;

/// A sequence of faults that is applied to one cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    /// The scenario's name on the command line.
    pub(crate) name: &'static str,
    /// The description that `--list` prints.
    pub(crate) about: &'static str,
    /// Whether the faults depend on the seed.
    pub(crate) draws: bool,
    /// Whether it runs only by name, or with `--all`.
    is_long: bool,
    /// Runs the scenario with a seed.
    pub(crate) run: fn(u64) -> Vec<Row>,
}

const fn scenario(name: &'static str, about: &'static str, run: fn(u64) -> Vec<Row>) -> Scenario {
    Scenario { name, about, draws: false, is_long: false, run }
}

const fn long(name: &'static str, about: &'static str, run: fn(u64) -> Vec<Row>) -> Scenario {
    Scenario { is_long: true, ..scenario(name, about, run) }
}

/// All scenarios, in execution order.
pub(crate) const ALL: &[Scenario] = &[
    scenario(
        "loss",
        "every host loses 1 to 30 % of what it sends and of what it receives",
        impairments::loss,
    ),
    scenario("bursts", "1 to 30 % loss in bursts", impairments::bursts),
    scenario("delay", "delay, jitter, reordering and duplication", impairments::delay),
    scenario("corruption", "corruption with a valid UDP checksum", impairments::corruption),
    scenario("narrow", "low bandwidth during a snapshot transfer; a small MTU", impairments::narrow),
    scenario("writers", "64 clients, with and without loss", impairments::writers),
    scenario("one-way", "the leader is not heard, or hears nobody", cuts::one_way),
    scenario("bridge", "two of three hosts reach each other only through the third", cuts::bridge),
    scenario("partial", "five hosts of which few reach each other", cuts::partial),
    scenario("blackout", "no daemon reaches another", hosts::blackout),
    scenario("flapping", "a link comes and goes", hosts::flapping),
    scenario("pause", "the leader is paused and resumed", hosts::pause),
    scenario("address", "a host gets another address", hosts::address),
    scenario("clock", "a host's clock is set", hosts::clock),
    scenario(
        "operations",
        "counters, transactions, locks and a watch under loss, reordering, a cut and a kill",
        operations::operations,
    ),
    scenario("sites", "a rolling restart while one of two sites is 40 ms away", sites::rolling_restart),
    scenario("sick-loss", "the Sentinel primary's host loses 30 % of its packets", sickness::loss),
    long("sick-delay", "that host has 200 ms of delay", sickness::delay),
    long("sick-mtu", "that host drops large packets", sickness::mtu),
    long("sick-mute", "one peer does not hear that host", sickness::mute),
    long("sick-deaf", "that host does not hear one peer", sickness::deaf),
    long("sick-freezes", "its daemon keeps freezing", sickness::freezes),
    long("sick-processor", "its daemon gets a tenth of a core", sickness::processor),
    Scenario { draws: true, ..scenario("drawn", "combinations of faults, drawn from --seed", drawn::drawn) },
];

/// Looks up a scenario by name.
pub(crate) fn named(name: &str) -> Option<&'static Scenario> {
    ALL.iter().find(|scenario| scenario.name == name)
}

/// Looks up scenarios, or returns `None` if a name is unknown. An empty list selects all, but the long ones only
/// `with_long`.
pub(crate) fn choose(names: &[String], with_long: bool) -> Option<Vec<&'static Scenario>> {
    if names.is_empty() {
        Some(ALL.iter().filter(|it| with_long || !it.is_long).collect())
    } else {
        names.iter().map(|name| named(name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_select_scenarios_only_if_each_names_one() {
        let chosen = |line: &str| {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            choose(&words, true).map(|chosen| Vec::from_iter(chosen.iter().map(|scenario| scenario.name)))
        };
        assert_eq!(chosen("delay loss"), Some(vec!["delay", "loss"]));
        assert_eq!(chosen("delay 20ms loss 10%"), None);
        assert_eq!(chosen("").unwrap().len(), ALL.len());
    }
}
