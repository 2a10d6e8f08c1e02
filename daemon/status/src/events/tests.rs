use haystack_wire::ids::{Epoch, GroupId, ViewId};
use haystack_wire::message::directory::NodeInfo;
use haystack_wire::message::plan::{PlanId, Purpose};
use serde_json::json;

use super::*;
use crate::fixtures::{ballot, node};
use crate::json::to_value;

/// One event of each kind.
fn all() -> Vec<ClusterEvent> {
    let info = NodeInfo {
        zone: "east".to_owned(),
        ..NodeInfo::new(node(2), "n2", "127.0.0.2:7400".parse().unwrap())
    };
    vec![
        ClusterEvent::Alive { info },
        ClusterEvent::Suspect { node: node(2) },
        ClusterEvent::Restore { node: node(2) },
        ClusterEvent::Dead { node: node(9) },
        ClusterEvent::Left { node: node(2) },
        ClusterEvent::Decided { node: node(2), state: NodeState::Down },
        ClusterEvent::Leader { group: GroupId(5), leader: Some(ballot(7, 2)) },
        ClusterEvent::Leader { group: GroupId(0), leader: None },
        ClusterEvent::View { group: GroupId(5), view: ViewId(2) },
        ClusterEvent::Coordinator { leader: ballot(4, 2) },
        ClusterEvent::Map { epoch: Epoch(3) },
        ClusterEvent::Conflict("two daemons are called `n1`".to_owned()),
        ClusterEvent::Planned {
            plan: PlanId(7),
            group: GroupId(5),
            purpose: Purpose::Repair,
            replicas: vec![node(2), node(9)],
        },
        ClusterEvent::Done { plan: PlanId(7), group: GroupId(5) },
        ClusterEvent::Aborted { plan: PlanId(8), group: GroupId(0) },
    ]
}

fn names() -> BTreeMap<NodeId, String> {
    BTreeMap::from([(node(2), "n2".to_owned())])
}

#[test]
fn event_text_shows_time_sequence_number_kind_and_node_names() {
    let expected = [
        "alive       n2 (127.0.0.2:7400)",
        "suspect     n2 has stopped answering this node",
        "reachable   n2 answers this node again",
        "unreachable 09090909 has stopped answering its peers",
        "left        n2",
        "state       the coordinator has marked n2 as down, and no longer waits for it to return",
        "leader      n2 leads partition 5",
        "leader      the directory has no leader",
        "replicas    partition 5 has a new set of replicas",
        "coordinator n2 is the coordinator",
        "map         the partition map has changed",
        "conflict    two daemons are called `n1`",
        "planned     plan 7: partition 5 to n2, 09090909 (repair)",
        "done        plan 7: partition 5",
        "aborted     plan 8: the directory",
    ];
    for (event, expected) in all().into_iter().zip(expected) {
        let record = EventRecord { number: 17, age_ms: 0, event };
        assert_eq!(text(&record, None, "T", &names()), format!("T     17 {expected}"));
    }
}

#[test]
fn events_have_the_documented_shape() {
    let n2 = json!({ "id": "02".repeat(16), "name": "n2" });
    let leader = |n: u64| json!({ "id": "02".repeat(16), "name": "n2", "ballot": n });
    let expected = [
        json!({ "event": "alive", "node": n2, "address": "127.0.0.2:7400", "zone": "east", "host": "" }),
        json!({ "event": "suspect", "node": n2 }),
        json!({ "event": "restore", "node": n2 }),
        json!({ "event": "dead", "node": { "id": "09".repeat(16), "name": null } }),
        json!({ "event": "left", "node": n2 }),
        json!({ "event": "decided", "node": n2, "state": "down" }),
        json!({ "event": "leader", "group": 5, "leader": leader(7) }),
        json!({ "event": "leader", "group": 0, "leader": null }),
        json!({ "event": "view", "group": 5, "view": 2 }),
        json!({ "event": "coordinator", "leader": leader(4) }),
        json!({ "event": "map", "epoch": 3 }),
        json!({ "event": "conflict", "message": "two daemons are called `n1`" }),
        json!({
            "event": "planned",
            "plan": 7,
            "group": 5,
            "purpose": "repair",
            "replicas": [n2, { "id": "09".repeat(16), "name": null }],
        }),
        json!({ "event": "done", "plan": 7, "group": 5 }),
        json!({ "event": "aborted", "plan": 8, "group": 0 }),
    ];
    for (event, mut expected) in all().into_iter().zip(expected) {
        let record = EventRecord { number: 17, age_ms: 0, event };
        let all = expected.as_object_mut().unwrap();
        all.extend([
            ("number".into(), 17.into()),
            ("time".into(), "T".into()),
            ("seen_by".into(), "n1".into()),
        ]);
        assert_eq!(to_value(&json(&record, None, "T", "n1", &names())), expected);
    }
}

#[test]
fn event_times_are_formatted_in_utc() {
    let at = SystemTime::UNIX_EPOCH + Duration::from_millis(1_767_225_600_123);
    assert_eq!(time(at, 0), "2026-01-01T00:00:00.123Z");
    assert_eq!(time(at, 124), "2025-12-31T23:59:59.999Z");
    assert_eq!(time(at, u64::MAX), "1970-01-01T00:00:00.000Z");
}
