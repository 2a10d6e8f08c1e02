//! How the figures are printed: a table in Markdown, with ratios.

use super::{Figures, Regime};
use crate::others::Other;
use crate::report::{Measured, machine};

/// What a number counts.
#[derive(Clone, Copy)]
enum Unit {
    Micros,
    PerSecond,
    Megabytes,
    BytesPerSecond,
}

impl Unit {
    fn write(self, value: f64) -> String {
        match self {
            Self::Micros => format!("{value:.1} us"),
            Self::PerSecond => format!("{:.1}k/s", value / 1e3),
            Self::Megabytes if value < 50.0 => format!("{value:.1} MB"),
            Self::Megabytes => format!("{value:.0} MB"),
            Self::BytesPerSecond => format!("{:.2} GB/s", value / 1e9),
        }
    }
}

/// A line of the table.
struct Row<'a> {
    what: &'a str,
    /// What ours should reach, for people.
    aim: &'a str,
    unit: Unit,
    /// What ours is compared with first, if there is anything.
    floor: Option<f64>,
    /// The figure of a system.
    of: &'a dyn Fn(&Figures) -> Option<f64>,
}

impl Row<'_> {
    fn print(&self, regime: &Regime) {
        let Some(ours) = (self.of)(&regime.ours) else { return };
        let ratio = |other: Option<f64>| other.map_or(String::new(), |other| format!("{:.2}", ours / other));
        let written = |value: Option<f64>| value.map_or(String::new(), |value| self.unit.write(value));
        let mut cells = vec![
            regime.cores.to_string(),
            self.what.to_owned(),
            written(self.floor),
            written(Some(ours)),
            ratio(self.floor),
            self.aim.to_owned(),
        ];
        for (other, figures) in &regime.others {
            let Some(figures) = figures else {
                cells.push("not installed".to_owned());
                cells.extend(has_ratio(*other).then(String::new));
                continue;
            };
            let value = (self.of)(figures);
            cells.push(written(value));
            cells.extend(has_ratio(*other).then(|| ratio(value)));
        }
        println!("| {} |", cells.join(" | "));
    }
}

/// Whether it promises enough to be compared with.
fn has_ratio(other: Other) -> bool {
    other != Other::Redis
}

/// Prints all that was measured.
pub(super) fn print(regimes: &[Regime]) {
    let mut head = ["cores", "workload", "baseline", "haystack", "ratio to baseline", "target"]
        .map(str::to_owned)
        .to_vec();
    for other in Other::ALL {
        head.push(other.name().to_owned());
        head.extend(has_ratio(other).then(|| format!("ratio to {}", other.name())));
    }
    println!("{}\n", machine());
    println!("| {} |\n|{}", head.join(" | "), "---|".repeat(head.len()));
    for regime in regimes {
        rows(regime);
    }
    parts(regimes);
    println!("\nfailed operations: {}", regimes.iter().map(|regime| regime.failed).sum::<u64>());
}

fn rows(regime: &Regime) {
    let ([floor, beside_get], batched) = (&regime.floor, &regime.floor_batched);
    let latency = |what, aim, floor: Option<f64>, of: &dyn Fn(&Figures) -> Option<f64>| {
        Row { what, aim, unit: Unit::Micros, floor, of }.print(regime);
    };
    let p50 = |measured: &Measured| Some(measured.percentile(0.5));
    let p99 = |measured: &Measured| Some(measured.percentile(0.99));
    latency("PUT p50, 1 client", "1.15", p50(floor), &|of| p50(&of.put));
    latency("PUT p99, 1 client", "1.25", p99(floor), &|of| p99(&of.put));
    latency("GET p50, 1 client", "1.2", p50(beside_get), &|of| p50(&of.get));
    let [leased, round_trip] = &regime.leased;
    let ours_alone = |of: &Figures| p50(leased).filter(|_| std::ptr::eq(of, &regime.ours));
    latency("GET p50, 1 client, `read_lease`", "1.25", p50(round_trip), &ours_alone);
    if regime.ours.polling.is_some() {
        let polling = |of: &Figures, at: usize, usual: &Measured| {
            p50(of.polling.as_ref().map_or(usual, |polling| &polling[at]))
        };
        latency("PUT p50, 1 client, `busy_poll`", "1.15", p50(floor), &|of| polling(of, 0, &of.put));
        latency("GET p50, 1 client, `busy_poll`", "1.2", p50(beside_get), &|of| polling(of, 1, &of.get));
    }
    let rate = |what, aim, floor, of: &dyn Fn(&Figures) -> Option<f64>| {
        Row { what, aim, unit: Unit::PerSecond, floor, of }.print(regime);
    };
    rate("PUT, 64 clients", "0.85", Some(batched.rate()), &|of| Some(of.puts.rate()));
    let puts = regime.ours.puts.rate();
    rate("CAS to PUT, 64 clients", "0.97", Some(puts), &|of| of.cas.as_ref().map(Measured::rate));
    rate("GET, 64 clients", "", None, &|of| Some(of.gets.rate()));
    rate("PUT, 256 in flight from 4 clients", "1M/s", None, &|of| Some(of.piped.rate()));
    let spread = |of: &Figures, at: usize, usual: &Measured| {
        Some(of.spread.as_ref().map_or(usual, |spread| &spread[at]).rate())
    };
    rate("PUT, 64 clients, 8 partitions", "0.85", Some(batched.rate()), &|of| spread(of, 0, &of.puts));
    rate("PUT, 256 in flight, 8 partitions", "1M/s", None, &|of| spread(of, 1, &of.piped));
    let (unit, floor) = (Unit::BytesPerSecond, Some(regime.floor_bulk));
    Row { what: "one-way bulk", aim: "4 GB/s", unit, floor, of: &|of| of.bulk }.print(regime);
    let memory = |what, aim, of: &dyn Fn(&Figures) -> Option<f64>| {
        Row { what, aim, unit: Unit::Megabytes, floor: None, of }.print(regime);
    };
    memory("memory, idle", "6 MB", &|of| of.memory.map(|memory| memory.idle));
    memory("memory, 1M x 100 B", "150 MB", &|of| of.memory.map(|memory| memory.full));
}

/// Where our memory goes.
fn parts(regimes: &[Regime]) {
    let all: Vec<_> = regimes.iter().flat_map(|regime| &regime.parts).collect();
    let Some((_, first)) = all.first() else { return };
    let names: Vec<&str> = first.parts.iter().map(|(name, _)| &**name).collect();
    println!("\n| haystack memory, MB | resident | {} | accounted for |", names.join(" | "));
    println!("|{}", "---|".repeat(names.len() + 3));
    for (what, of) in all {
        let cells: Vec<String> = of.parts.iter().map(|(_, part)| format!("{part:.2}")).collect();
        let sum: f64 = of.parts.iter().map(|(_, part)| part).sum();
        let share = 100.0 * sum / of.resident;
        println!("| {what} | {:.1} | {} | {share:.0} % |", of.resident, cells.join(" | "));
    }
}
