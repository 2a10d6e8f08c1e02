//! The results as Markdown tables.

use super::{Results, Subject, Workload};
use crate::others::Other;

const REDIS: Subject = Subject::Other(Other::RedisWait);
const ETCD: Subject = Subject::Other(Other::Etcd);

/// The throughput ratios to report, each as a label, a workload, and the subjects of the numerator and denominator.
const RATIOS: [(&str, Workload, [Subject; 2]); 7] = {
    use Subject::{BestCase, Installed, OnePartition, ThreePartitions};
    [
        (
            "Pipelined PUT, one partition, to 10,000 keys in order",
            Workload::PIPELINED,
            [OnePartition, BestCase],
        ),
        ("PUT, 64 clients, 64 partitions to 3", Workload::PUT, [Installed, ThreePartitions]),
        ("GET, 64 clients, 64 partitions to 3", Workload::GET, [Installed, ThreePartitions]),
        ("Pipelined PUT, 64 partitions to 3", Workload::PIPELINED, [Installed, ThreePartitions]),
        ("PUT, 64 clients, to `WAIT 1`", Workload::PUT, [Installed, REDIS]),
        ("PUT, 64 clients, to etcd", Workload::PUT, [Installed, ETCD]),
        ("Pipelined PUT, to `WAIT 1`", Workload::PIPELINED, [Installed, REDIS]),
    ]
};

pub(super) fn render(results: &Results) -> String {
    let failed: u64 = results.measured.iter().map(|(.., measured)| measured.failed).sum();
    let tables = [systems(results), configurations(results), options(results), ratios(results)];
    format!("{}\n\n{}\nfailed operations: {failed}\n", results.setup, tables.join("\n"))
}

pub(super) fn rate(rate: f64) -> String {
    format!("{:.1}k/s", rate / 1e3)
}

fn micros(micros: f64) -> String {
    format!("{micros:.0} us")
}

fn latency(results: &Results, workload: Workload, subject: Subject, quantile: f64) -> Option<f64> {
    results.get(workload, subject).map(|measured| measured.percentile(quantile))
}

fn memory(results: &Results, subject: Subject, at: usize) -> Option<f64> {
    results.memory.iter().find(|(of, _)| *of == subject).map(|(_, megabytes)| megabytes[at])
}

fn row(name: &str, cells: impl IntoIterator<Item = Option<String>>) -> String {
    let cells: Vec<String> = cells.into_iter().map(Option::unwrap_or_default).collect();
    format!("| {name} | {} |\n", cells.join(" | "))
}

fn head(names: &[&str]) -> String {
    format!("| {} |\n|{}\n", names.join(" | "), "---|".repeat(names.len()))
}

fn systems(results: &Results) -> String {
    let systems = results.systems.iter().map(|(subject, name)| (*subject, &**name));
    let (subjects, names): (Vec<Subject>, Vec<&str>) = systems.chain([(Subject::Relay, "UDP relay")]).unzip();
    let mut table = head(&[&["Workload"], &*names].concat());
    let mut add = |name: &str, cell: &dyn Fn(Subject) -> Option<String>| {
        table += &row(name, subjects.iter().copied().map(cell));
    };
    for workload in Workload::THROUGHPUT {
        add(workload.name, &|subject| results.rate(workload, subject).map(rate));
    }
    for (name, workload, quantile) in [
        ("PUT p50, 1 client", Workload::PUT_ONE, 0.5),
        ("PUT p99, 1 client", Workload::PUT_ONE, 0.99),
        ("GET p50, 1 client", Workload::GET_ONE, 0.5),
        ("PUT p99, 64 clients", Workload::PUT, 0.99),
    ] {
        add(name, &|subject| latency(results, workload, subject, quantile).map(micros));
    }
    for (at, name) in ["Memory per host, idle", "Memory per host, 1M records"].into_iter().enumerate() {
        add(name, &|subject| memory(results, subject, at).map(|megabytes| format!("{megabytes:.0} MB")));
    }
    table
}

fn configurations(results: &Results) -> String {
    let workloads = [Workload::PUT, Workload::GET, Workload::PIPELINED];
    let rows = [
        ("One partition, 10,000 keys in order", Subject::BestCase),
        ("One partition", Subject::OnePartition),
        ("3 partitions", Subject::ThreePartitions),
        ("64 partitions, as installed", Subject::Installed),
    ]
    .map(|(name, subject)| row(name, workloads.map(|workload| results.rate(workload, subject).map(rate))));
    head(&[&["Configuration"][..], &workloads.map(|workload| workload.name)].concat()) + &rows.concat()
}

fn options(results: &Results) -> String {
    let p50 =
        |workload, subjects: [Subject; 2]| subjects.map(|it| latency(results, workload, it, 0.5).map(micros));
    let cas = results.rate(Workload::PUT, Subject::Cas).map(rate);
    let bulk = results.bulk.map(|both| both.map(|bytes| Some(format!("{:.2} GB/s", bytes / 1e9))));
    [
        head(&["Option", "haystack", "Baseline"]),
        row(
            "PUT p50 with `busy_poll`, and the relay",
            p50(Workload::PUT_ONE, [Subject::BusyPoll, Subject::Relay]),
        ),
        row(
            "GET p50 with `busy_poll`, and the relay",
            p50(Workload::GET_ONE, [Subject::BusyPoll, Subject::Relay]),
        ),
        row(
            "GET p50 with `read_lease`, and one round trip",
            p50(Workload::GET_ONE, [Subject::ReadLease, Subject::Echo]),
        ),
        row("CAS, 64 clients with one key each", [cas, None]),
        bulk.map_or_else(String::new, |bulk| row("Bulk transfer, and bare UDP", bulk)),
    ]
    .concat()
}

fn ratios(results: &Results) -> String {
    let mut table = head(&["Ratio", "Measured"]);
    let mut add = |name: &str, [ours, theirs]: [Option<f64>; 2]| {
        table.extend(
            ours.zip(theirs).map(|(ours, theirs)| row(name, [Some(format!("{:.2}", ours / theirs))])),
        );
    };
    for (name, workload, subjects) in RATIOS {
        add(name, subjects.map(|subject| results.rate(workload, subject)));
    }
    let p50 = [Subject::Installed, Subject::Relay].map(|it| latency(results, Workload::PUT_ONE, it, 0.5));
    add("PUT p50, 1 client, to the UDP relay", p50);
    let records = [Subject::Installed, Subject::Other(Other::Redis)]
        .map(|subject| Some(memory(results, subject, 1)? - memory(results, subject, 0)?));
    add("Memory per record, to the unreplicated server", records);
    table
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::report::Measured;

    #[test]
    fn a_ratio_is_omitted_unless_both_subjects_were_measured() {
        let put = |subject, done| {
            (Workload::PUT, subject, Measured { done, took: Duration::from_secs(1), ..Measured::new("") })
        };
        let measured =
            vec![put(Subject::Installed, 900), put(Subject::ThreePartitions, 900), put(REDIS, 750)];
        let table = ratios(&Results { measured, ..Results::default() });
        assert_eq!(
            table.lines().skip(2).collect::<Vec<_>>(),
            ["| PUT, 64 clients, 64 partitions to 3 | 1.00 |", "| PUT, 64 clients, to `WAIT 1` | 1.20 |",]
        );
    }
}
