use haystack_wire::ids::{LogIndex, ViewId};
use haystack_wire::message::splitting::SplitSettings;
use serde_json::{Value, json};

use super::super::health::judge;
use super::*;
use crate::fixtures::{founding, group, node, status_of, view_of, without, words};
use crate::json::to_value;
use crate::tests::{text_of, verbose_text_of};

#[test]
fn a_healthy_cluster_takes_four_lines_whatever_its_number_of_partitions() {
    for partitions in [1, 1024] {
        let mut status = status_of(1);
        status.groups.truncate(1);
        status.groups.extend((1..=partitions).map(|number| group(number, (number % 3 + 1) as u8, None)));
        status.counters.extend(SplitSettings { auto_split: true, partition_size: None }.to_counters());
        let view = view_of([status]);
        let text = text_of(&view);
        let starts = Vec::from_iter(text.lines().map(|line| line.split([';', ',']).next().unwrap()));
        let expected = [
            "ok: nothing needs attention",
            "the cluster can survive 1 host failure",
            "storage: memory",
            "ok: 3 of 3 nodes up",
        ];
        assert_eq!(starts, expected, "{text}");
        let verbose = verbose_text_of(&view);
        let rest = ["as seen by n1", "127.0.0.2:7400", "feature level: ", "partitions split automatically"];
        assert!(text.lines().chain(rest).all(|part| verbose.contains(part)), "{verbose}");
    }
}

#[test]
fn missing_replicas_are_summarized_above_the_health_line() {
    let text = text_of(&view_of([without(status_of(1), 3)]));
    let line = "missing: 2 replicas of 2 partitions; 1 of 3 replicas of the directory";
    assert!(text.contains(&format!("\n{line}\ndegraded: 2 of 3 nodes up")), "{text}");
    let text = text_of(&view_of([without(without(status_of(2), 3), 1)]));
    let line = "missing: 4 replicas of 2 partitions; 2 of 3 replicas of the directory; the leader of the directory, \
                partition 1; the majority of the directory, partitions 1, 2";
    assert!(text.contains(&format!("\n{line}\nunavailable: 1 of 3 nodes up")), "{text}");
    assert!(!text_of(&view_of([status_of(1)])).contains("missing"));
}

#[test]
fn the_text_begins_with_the_verdict_cause_and_remedy_and_ends_with_the_totals() {
    let view = view_of([without(status_of(1), 3)]);
    let text = text_of(&view);
    let lines = words(&text);
    let first = [
        "degraded: all data is served",
        "- n3 (127.0.0.3:7400) does not",
        "- the directory, ",
        "On n3, check",
    ];
    assert!(text.lines().zip(first).all(|(line, start)| line.starts_with(start)), "{text}");
    assert!(text.contains("\ncluster 09090909, coordinator n1, ready, as seen by n1\n"), "{text}");
    assert!(!text.contains("epoch") && !text.contains("view"), "{text}");
    assert!(
        lines.contains(&vec!["n2", "127.0.0.2:7400", "up", "yes", "2", "1", "0.25", "ms", "0.10", "%"]),
        "{text}"
    );
    assert!(
        lines.contains(&vec!["n3", "127.0.0.3:7400", "suspect", "NO", "0", "of", "2", "0", "-", "-"]),
        "{text}"
    );
    assert!(lines.contains(&vec!["2", "n2", "2/3", "0", "5", "50"]), "{text}");
    assert!(lines.contains(&vec!["directory", "n1", "2/3", "0", "-", "-"]), "{text}");
    assert!(
        text.ends_with("\ndegraded: 2 of 3 nodes up, 2 of 2 partitions have a leader, 10 keys"),
        "{text}"
    );
}

#[test]
fn processes_with_one_node_name_share_a_row_that_shows_the_problem() {
    let cases = [
        (without(status_of(1), 3), 7400, "was restarted and is standby", "degraded: 2 of 3 nodes up"),
        (
            status_of(1),
            7401,
            "has a duplicate name: the daemon at 127.0.0.3:7401",
            "degraded: 3 of 3 nodes up",
        ),
    ];
    for (mut status, port, cause, summary) in cases {
        let mut second = status_of(1).nodes[2].clone();
        second.node = Some(node(4));
        second.state = None;
        second.standing = Some(Standing::Standby);
        second.addr.set_port(port);
        status.nodes.push(second);
        let view = view_of([status]);
        let text = text_of(&view);
        assert_eq!(words(&text).iter().filter(|line| line.first() == Some(&"n3")).count(), 1, "{text}");
        assert!(
            text.contains(cause) && text.contains(summary) && !text.contains("does not answer"),
            "{text}"
        );
        assert_eq!(json_of(&view)["nodes"].as_array().unwrap().len(), 3);
    }
}

#[test]
fn healthy_groups_views_and_the_epoch_are_shown_only_on_request() {
    let mut status = status_of(1);
    status.groups[2].view = ViewId(4);
    let replica = &mut status.groups[2].replicas[2];
    replica.report.iter_mut().for_each(|report| report.applied = LogIndex(7));
    let view = view_of([status]);
    let row = vec!["2", "n2", "4", "3/3", "3", "10", "5", "50"];
    let short_text = text_of(&view);
    assert!(!words(&short_text).contains(&row), "{short_text}");
    let short = "3 of 3 groups (the directory and the partitions) have a leader and all replicas, views 0 to 4, largest lag 3 \
                 entries (partition 2)";
    let all = verbose_text_of(&view);
    assert!(all.contains(short) && all.contains(", epoch 1, "), "{all}");
    assert!(words(&all).contains(&row), "{all}");
}

#[test]
fn zone_and_host_columns_are_shown_only_if_a_node_sets_them() {
    let text = verbose_text_of(&view_of([status_of(1)]));
    assert!(!text.contains("zone") && !text.contains("  host "), "{text}");
    let mut status = status_of(1);
    status.nodes[1].zone = "east".to_owned();
    let text = verbose_text_of(&view_of([status]));
    let lines = words(&text);
    assert!(lines.iter().any(|line| line.starts_with(&["n2", "127.0.0.2:7400", "east", "up"])), "{text}");
    assert!(lines.iter().any(|line| line.starts_with(&["n1", "127.0.0.1:7400", "-", "up"])), "{text}");
    assert!(!text.contains("  host "), "{text}");
}

#[test]
fn an_unreachable_node_is_never_shown_as_up() {
    let mut status = without(status_of(1), 3);
    status.nodes[2].state = Some(NodeState::Up);
    let view = view_of([status]);
    assert_eq!(json_of(&view)["nodes"][2]["state"], "suspect");
    assert!(words(&text_of(&view)).iter().any(|line| line.starts_with(&["n3", "127.0.0.3:7400", "suspect"])));
}

fn json_of(view: &View) -> Value {
    to_value(&json(view, &judge(view)))
}

#[test]
fn the_status_has_the_documented_shape() {
    let mut status = status_of(1);
    let replica = &mut status.groups[2].replicas[2];
    replica.report.iter_mut().for_each(|report| report.applied = LogIndex(7));
    let view = view_of([without(status, 1)]);
    let json = json_of(&view);
    let names = |value: &Value| -> Vec<String> { value.as_object().unwrap().keys().cloned().collect() };
    let top = "answers backup caches cluster coordinator deficit degree epoch feature_level founders groups health history nodes \
               plans problems ready restoring seen_by shared silent storage tolerated_host_failures waits_for warnings zones";
    assert_eq!(names(&json).join(" "), top);
    assert_eq!(
        json["nodes"][1],
        json!({
            "id": "02020202020202020202020202020202", "name": "n2", "address": "127.0.0.2:7400", "up": true,
            "standing": "member", "state": "up", "member": "alive", "zone": "", "host": "", "replicas": 2,
            "reported_replicas": 2, "leads": 1, "rtt_us": 250, "loss_ppm": 1000, "answered": false, "redis": null,
            "cause": null, "concerns": [], "other_processes": [], "memory": null, "durable": false, "condition": null
        })
    );
    let reports = |number: u8, lag: u64| {
        json!({
            "id": format!("{number:02x}").repeat(16), "name": format!("n{number}"),
            "address": format!("127.0.0.{number}:7400"), "reports": true, "view": 0, "decided": 10, "applied": 10 - lag, "lag": lag
        })
    };
    let silent = json!({
        "id": "01".repeat(16), "name": "n1", "address": "127.0.0.1:7400", "reports": false, "view": null, "decided": null, "applied": null,
        "lag": null
    });
    assert_eq!(
        json["groups"][2],
        json!({
            "group": 2, "slots": [8192, 16383], "view": 0, "replicas": ["n1", "n2", "n3"], "live": 2, "len": 10,
            "decided": 10, "applied": 10, "keys": 5, "bytes": 50, "sessions": 1, "missing": 1, "lag": 3,
            "plan": null, "reports": [silent, reports(2, 0), reports(3, 3)],
            "leader": { "id": "02020202020202020202020202020202", "name": "n2", "address": "127.0.0.2:7400", "ballot": 1 }
        })
    );
    assert_eq!(
        names(&json["answers"][0]).join(" "),
        "address cluster counters id name standing version waits_for"
    );
    assert_eq!(json["answers"][0]["counters"]["node.requests"], 7);
    assert_eq!(json["plans"], json!(null), "plans were not requested");
    assert_eq!((&json["health"], &json["epoch"]), (&"unavailable".into(), &1.into()));
    assert_eq!(
        json["deficit"],
        json!({
            "replicas": 2, "partitions": 2, "directory_replicas": 1, "without_leader": [0, 1],
            "without_majority": []
        })
    );
    assert_eq!(
        json["coordinator"],
        json!({
            "id": "01".repeat(16), "name": "n1", "address": "127.0.0.1:7400", "ballot": 1, "answers": false
        })
    );
    let unfounded = view_of([founding()]);
    let early = json_of(&unfounded);
    assert_eq!(
        (&early["cluster"], &early["coordinator"], &early["ready"]),
        (&json!(null), &json!(null), &json!(false))
    );
    assert_eq!(early["waits_for"], "founding: waiting for 127.0.0.3:7400");
}

#[test]
fn status_text_fits_one_screen_with_a_thousand_unhealthy_partitions() {
    let mut status = status_of(1);
    // The dead node led every third partition, so the partition numbers cannot be collapsed into ranges.
    status.groups.truncate(1);
    status.groups.extend((1..=1024).map(|number| group(number, (number % 3 + 1) as u8, None)));
    let view = view_of([without(status, 3)]);
    let text = text_of(&view);
    assert!(text.lines().count() <= 24 && text.lines().all(|line| line.len() <= 160), "{text}");
    let lines = words(&text);
    assert!(
        lines.contains(&vec!["341", "partitions", "(2,", "5,", "8,", "...)", "NONE", "2/3", "n3"]),
        "{text}"
    );
    assert!(text.contains("the directory, 683 partitions (1, 3, 4, 6, 7, ...)"), "{text}");
    assert!(verbose_text_of(&view).lines().count() > 1024);
}
