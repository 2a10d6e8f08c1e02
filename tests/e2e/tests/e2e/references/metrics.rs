//! The page of metrics, from a scrape of a daemon that has all of them.

use std::collections::{BTreeMap, BTreeSet};

use haystack_e2e::metrics::get;
use haystack_e2e::{Cluster, poll, ports};

use super::{check_page, table};

/// The labels whose values depend on the cluster or its state. The page lists the values of all others.
const VARIABLE_LABELS: [&str; 7] = ["group", "peer", "process", "role", "standing", "version", "zone"];

#[derive(Default)]
struct Family<'a> {
    help: &'a str,
    kind: &'a str,
    labels: BTreeMap<&'a str, BTreeSet<&'a str>>,
    has_series: bool,
}

/// The metric families of a scrape, by name.
fn families(scrape: &str) -> BTreeMap<&str, Family<'_>> {
    let mut families = BTreeMap::new();
    for block in scrape.split("# HELP ").skip(1) {
        let mut lines = block.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let mut family = Family { help, kind, ..Family::default() };
        for series in lines.filter(|line| !line.starts_with('#')) {
            family.has_series = true;
            let labels = series.split(['{', '}']).nth(1).unwrap_or_default();
            // `le` belongs to the type of a histogram.
            for (label, value) in
                labels.split(',').filter_map(|pair| pair.split_once('=')).filter(|it| it.0 != "le")
            {
                family.labels.entry(label).or_default().insert(value.trim_matches('"'));
            }
        }
        families.insert(name, family);
    }
    families
}

fn row((name, family): (&str, Family<'_>)) -> [String; 4] {
    let mut meaning = family.help.to_owned();
    for (label, values) in family.labels.iter().filter(|(label, _)| !VARIABLE_LABELS.contains(label)) {
        meaning += &format!(" Values of `{label}`: {}.", quoted(values));
    }
    [format!("`{name}`"), family.kind.to_owned(), quoted(family.labels.keys()), meaning]
}

fn quoted<'a>(words: impl IntoIterator<Item = &'a &'a str>) -> String {
    Vec::from_iter(words.into_iter().map(|word| format!("`{word}`"))).join(", ")
}

#[test]
fn the_page_of_metrics_is_current() {
    // Some metrics need a peer, a disk, a zone, a Redis port or a certificate.
    let mut cluster =
        Cluster::unstarted(2, &["--partitions=1", "--replicas=2", "--durable=true", "--zone=a"]);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    cluster.add_flags("n1", &["--resp-tls-cert", &format!("{dir}/redis.pem")]);
    cluster.add_flags("n1", &["--resp-tls-key", &format!("{dir}/redis.pem")]);
    let address = ports::address();
    cluster.add_flags("n1", &["--resp", &ports::address(), "--metrics", &address]);
    let init =
        haystack_e2e::ctl_command("127.0.0.1", &["init", "--redis", "127.0.0.1", "--dir", dir]).output();
    assert!(init.as_ref().unwrap().status.success(), "{init:?}");
    cluster.start_all();
    let scrape = poll("a series of every metric, and a replica of both groups", || {
        let (status, scrape) = get(&address, "/metrics");
        let is_complete = status == 200 && families(&scrape).values().all(|family| family.has_series);
        (is_complete && scrape.contains("haystack_group_keys{group=\"1\"}")).then_some(scrape)
    });
    let page = format!(
        "# Metrics\n\n\
         A daemon serves these metrics at [`/metrics`](settings.md#http-routes). Those of the Redis port (`resp`) appear only\n\
         on nodes that have one, and most of those of the disk (`storage`) only on durable nodes. Those of zones appear only\n\
         if some node has a zone.\n{}",
        table(["Metric", "Type", "Labels", "Meaning"], families(&scrape).into_iter().map(row))
    );
    check_page("metrics.md", "the `# HELP` lines of a running daemon", &page);
}
