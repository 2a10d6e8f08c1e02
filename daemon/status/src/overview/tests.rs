use haystack_wire::message::admin::NodeStatus;

use super::*;
use crate::fixtures::{node, status_of, view_of, without};

/// Simulates one page refresh at the given second.
fn render(overview: &mut Overview, second: u64, answers: &[Status], events: &[EventRecord]) -> Value {
    let now = Duration::from_secs(second);
    answers.iter().for_each(|status| overview.observe(now, status, &Details::default()));
    overview.render(now, answers[0].node, &view_of(answers.to_vec()), events)
}

/// The details of a daemon that has not heard from `peer` for this long.
fn silent(peer: u8, millis: u64) -> Details {
    let mut details = Details::default();
    details.nodes.entry(node(peer)).or_default().silence_ms = Some(millis);
    details
}

#[test]
fn a_cut_is_one_way_only_if_the_other_direction_delivers() {
    for (at_n1, at_n2, states, problem) in [
        (200, 5000, ["one-way", "arriving"], Some("one-way cut: packets from n1 do not reach n2")),
        (
            5000,
            5000,
            ["silent", "silent"],
            Some("network cut: n1 and n2 both run, but cannot reach each other"),
        ),
        (1400, 1600, ["silent", "arriving"], None),
    ] {
        let answers = [1, 2, 3].map(status_of);
        let mut overview = Overview::default();
        for (status, details) in answers.iter().zip([silent(2, at_n1), silent(1, at_n2), Details::default()])
        {
            overview.observe(Duration::ZERO, status, &details);
        }
        let page = overview.render(Duration::ZERO, node(1), &view_of(answers), &[]);
        let rows = &page["links"]["rows"];
        assert_eq!([&rows[0][1]["state"], &rows[1][0]["state"]], states);
        assert_eq!(rows[2][0], json!({"state": "up", "rtt_us": 250, "loss_ppm": 1000}));
        assert_eq!(page["problems"][0].as_str(), problem);
        assert_eq!(page["health"], if problem.is_some() { "degraded" } else { "ok" });
    }
}

#[test]
fn a_dead_node_is_not_shown_as_a_cut_link_and_its_last_report_is_dropped() {
    let mut overview = Overview::default();
    render(&mut overview, 0, &[1, 2, 3].map(status_of), &[]);
    let mut view = view_of([1, 2].map(|number| without(status_of(number), 3)));
    view.silent.push("127.0.0.3:7400".to_owned());
    view.answers
        .iter()
        .for_each(|(_, status)| overview.observe(Duration::from_secs(2), status, &silent(3, 9000)));
    let page = overview.render(Duration::from_secs(2), node(1), &view, &[]);
    let rows = &page["links"]["rows"];
    assert_eq!([&rows[2][0]["state"], &rows[0][2]["state"]], ["silent", "unknown"]);
    assert!(!page["problems"].to_string().contains("cut"), "{page}");
    assert!(page["remedies"][0].as_str().unwrap().starts_with("On n3, check"), "{page}");
}

#[test]
fn traffic_is_computed_between_refreshes_and_skips_a_node_whose_counters_were_reset() {
    let with = |number, fast: u64, slow: u64| {
        let mut status = status_of(number);
        for (name, count) in [("read.100", 0), ("write.100", fast), ("write.500", slow), ("write.inf", 0)] {
            status.counters.push((format!("latency.{name}"), count));
        }
        status
    };
    let mut overview = Overview::default();
    assert_eq!(render(&mut overview, 0, &[with(1, 1000, 0), with(2, 0, 0)], &[])["traffic"], Value::Null);
    let traffic = &render(&mut overview, 2, &[with(1, 1100, 0), with(2, 0, 100)], &[])["traffic"];
    assert_eq!(traffic["writes"], json!({"per_s": 100.0, "p50_us": 100.0, "p99_us": 492.0}));
    assert_eq!(traffic["reads"], json!({"per_s": 0.0, "p50_us": null, "p99_us": null}));
    let traffic = &render(&mut overview, 4, &[with(1, 5, 0), with(2, 0, 120)], &[])["traffic"];
    assert_eq!((&traffic["nodes"], &traffic["writes"]["per_s"]), (&json!(1), &json!(10.0)));
}

#[test]
#[ignore = "tests/run full-size"]
fn a_large_cluster_is_polled_in_rotation_and_a_cut_link_stays_visible() {
    let mut own = status_of(1);
    let row = |number: u8| NodeStatus {
        node: Some(node(number)),
        name: format!("n{number}"),
        addr: ([127, 0, 0, number], 7400).into(),
        ..own.nodes[0].clone()
    };
    own.nodes = (1..=100).map(row).collect();
    let mut overview = Overview::default();
    let asked: BTreeSet<_> = (0..13).flat_map(|_| overview.targets(&own)).collect();
    assert_eq!((asked.len(), overview.targets(&own).len()), (99, ASKED_MAX));
    let mut answers = Vec::from_iter((1..=100).map(|number| Status { node: node(number), ..own.clone() }));
    render(&mut overview, 0, &answers, &[]);
    overview.observe(Duration::ZERO, &answers[98], &silent(100, 100));
    overview.observe(Duration::ZERO, &answers[99], &silent(99, 9000));
    let page = overview.render(Duration::ZERO, node(1), &view_of(answers.clone()), &[]);
    assert_eq!(page["links"]["nodes"].as_array().unwrap().len(), 32);
    assert_eq!(page["problems"][0], "one-way cut: packets from n99 do not reach n100");
    let ends = [99, 100].map(|number| SocketAddr::from(([127, 0, 0, number], 7400)));
    assert_eq!(overview.targets(&own)[..2], ends);
    // Without a new report from n99, a cut link cannot be distinguished from a crash.
    answers.remove(98);
    assert!(!render(&mut overview, 2, &answers, &[]).to_string().contains("one-way"));
}

#[test]
fn a_burst_of_leader_events_is_merged_so_that_the_earlier_failure_stays_listed() {
    let elections = (1..=500).map(|group| ClusterEvent::Leader { group: GroupId(group), leader: None });
    let events = [ClusterEvent::Suspect { node: node(3) }].into_iter().chain(elections);
    let records: Vec<_> = (1..)
        .zip(events)
        .map(|(number, event)| EventRecord { number, age_ms: 1000 - number, event })
        .collect();
    let page = render(&mut Overview::default(), 0, &[status_of(1)], &records);
    assert_eq!((&page["events"][0]["count"], &page["events"][1]["label"]), (&json!(500), &json!("suspect")));
    assert_eq!(page["events"][1]["subject"], "n3 has stopped answering this node");
}
