//! What is played.

mod cuts;
mod drawn;
mod hosts;
mod operations;
mod weather;

use crate::report::Row;

/// A course of faults that one cluster goes through.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    /// Its name on the command line.
    pub(crate) name: &'static str,
    /// What is broken.
    pub(crate) about: &'static str,
    /// Whether another seed is another course.
    pub(crate) draws: bool,
    /// Plays it, given a seed.
    pub(crate) play: fn(u64) -> Vec<Row>,
}

const fn scenario(name: &'static str, about: &'static str, play: fn(u64) -> Vec<Row>) -> Scenario {
    Scenario { name, about, draws: false, play }
}

/// All of them, in their order.
pub(crate) const ALL: &[Scenario] = &[
    scenario("loss", "every host loses 1 to 30 % of what it sends and of what it receives", weather::loss),
    scenario("bursts", "the same shares, some datagrams in a row at a time", weather::bursts),
    scenario("delay", "long and uneven ways, and datagrams that come late or twice", weather::delay),
    scenario("corruption", "bytes change on the way, and UDP's checksum fits", weather::corruption),
    scenario(
        "narrow",
        "little bandwidth for consensus and a copy of the data; only short packets pass",
        weather::narrow,
    ),
    scenario("writers", "64 clients, with and without loss", weather::writers),
    scenario("one-way", "the leader is not heard, or hears nobody", cuts::one_way),
    scenario("bridge", "two of three hosts reach each other only through the third", cuts::bridge),
    scenario("partial", "five hosts of which few reach each other", cuts::partial),
    scenario("blackout", "no daemon reaches another", hosts::blackout),
    scenario("flapping", "a link comes and goes", hosts::flapping),
    scenario("pause", "a daemon stands still, and goes on", hosts::pause),
    scenario("address", "a host gets another address", hosts::address),
    scenario("clock", "a host's clock is set", hosts::clock),
    scenario(
        "operations",
        "counters, transactions, locks and a watch under loss, reordering, a cut and a kill",
        operations::operations,
    ),
    Scenario { draws: true, ..scenario("drawn", "combinations of faults, drawn from --seed", drawn::drawn) },
];

/// The scenarios of these names, or all.
///
/// # Errors
/// If there is none of a name.
pub(crate) fn choose(names: &[String]) -> Result<Vec<&'static Scenario>, String> {
    let of = |name: &String| {
        let found = ALL.iter().find(|scenario| scenario.name == name);
        found.ok_or_else(|| format!("there is no scenario `{name}`; --list shows all"))
    };
    if names.is_empty() { Ok(ALL.iter().collect()) } else { names.iter().map(of).collect() }
}
