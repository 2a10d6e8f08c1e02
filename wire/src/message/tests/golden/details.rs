//! Golden samples of what feature level 7 adds: details, actions, mandates, and the shared configuration's extension.

use super::*;
use crate::ids::ClusterId;
use crate::level::Level;
use crate::message::actions::{Action, ActionRecord};
use crate::message::details::{Details, NodeDetails};
use crate::message::health::{Concern, Finding};
use crate::message::inspection::RedisLoad;
use crate::message::ledger::{FailedRun, HostReport, Ledger, Record, Schedule};
use crate::message::maintenance::{ClusterMode, Condition, Mandate};
use crate::message::memory::{Footprint, MemoryUsage};
use crate::message::shared::{BackupVerdict, Extension, SharedConfig};

const ACTION: &str = "01 75 04 0a000001 0007 01 64";
const SCHEDULE: Schedule = Schedule { every_ms: 2, at_ms: 3 };

fn action() -> Action {
    Action::new("u".to_owned(), ([10, 0, 0, 1], 7).into(), "d")
}

pub(super) fn peers() -> Vec<(PeerMessage, String)> {
    let mandates = [Mandate::Follow, Mandate::Presumed, Mandate::Ordered, Mandate::Restore];
    let mandates =
        mandates.into_iter().zip(1..).map(|(it, tag)| (PeerMessage::Mandate(it), format!("29 0{tag}")));
    mandates.chain([(PeerMessage::Action(Box::new(action())), format!("2a {ACTION}"))]).collect()
}

pub(super) fn clients() -> Vec<(ClientMessage, &'static str)> {
    vec![
        (ClientMessage::ReadActions { id: 77, from: 9 }, "0a 404d 09"),
        (ClientMessage::DeletesPrefix { id: 77, prefix: Bytes::from_static(b"p") }, "0b 404d 01 70"),
    ]
}

#[test]
fn details_and_actions_match_golden_bytes() {
    let about = NodeDetails {
        condition: Some(Condition::healthy(Level::new(7))),
        memory: Some(MemoryUsage { used: 1, limit: 2 }),
        footprint: Some(Footprint { resident: 1, ceiling: 2, is_near_ceiling: true }),
        redis_load: Some(RedisLoad::default()),
        findings: vec![Finding { concern: Concern::Lag, amount: 9 }],
        silence_ms: Some(9),
        is_misaddressed: true,
        ports: vec![("p".to_owned(), 9)],
        evictable_bytes: 0,
        disk_shortfall: None,
        leaderless_age_ms: None,
    };
    let place = "p".to_owned();
    let verdict =
        BackupVerdict { schedule: Some(SCHEDULE), requires_copy: true, good_ms: 4, place, overdue_ms: 5 };
    let details = Details {
        nodes: [(B, NodeDetails::default())].into(),
        sentinel_primary: Some(B),
        other_keys: vec![action().addr],
        settings: Some(Vec::new()),
        backups: Some(BackupVerdict::default()),
        ledger: Ledger { has_had_copy: true, ..Ledger::default() },
        ..Details::default()
    };
    let record = ActionRecord { number: 1, after_event: 2, age_ms: 3, via: "v".to_owned(), action: action() };
    check(&[(
        about,
        "01 07 01 07 01 00*4 02 03 01 01 02 03 04 01 01 02 01 04 06 01 00*5 05 03 01 0b 09 06 02 01 09 07 01 01 \
         08 04 01 01 70 09 00",
    )]);
    check(&[(verdict, "01 03 01 02 03 02 01 01 03 01 04 04 02 01 70 05 01 05 00")]);
    check(&borrowed(vec![
        (
            ServerMessage::Details(Box::new(details)),
            "07 01 12 01 bb*16 00 02 11 01 bb*16 03 08 01 04 0a000001 0007 04 02 01 00 05 02 01 00 06 04 04 01 01 00 00"
                .to_owned(),
        ),
        (ServerMessage::Actions { id: 77, records: vec![record] }, format!("08 404d 01 01 02 03 01 76 {ACTION}")),
    ]));
}

#[test]
fn the_stored_state_of_level_7_matches_golden_bytes() {
    let host = || "h".to_owned();
    let ledger = Ledger {
        hosts: vec![HostReport {
            host: host(),
            schedule: Some(SCHEDULE),
            has_copy: true,
            problem: String::new(),
        }],
        records: vec![Record {
            began_ms: 9,
            host: host(),
            node: None,
            path: "p".to_owned(),
            is_copied: true,
            is_present: false,
        }],
        failure: Some(FailedRun { at_ms: 9, host: host(), message: "m".to_owned() }),
        has_had_copy: true,
    };
    let extension = Extension {
        cluster: Some(ClusterId([7; 16])),
        settings: vec![("s".to_owned(), 9)],
        ledger,
        ..Extension::default()
    };
    check(&[(
        SharedConfig { version: 77, memory_limit: Some(9), extension, ..SharedConfig::default() },
        "404d 00 00 03 09 00*4 01 11 01 07*16 02 04 01 01 73 09 \
         03 21 01 08 01 01 68 01 02 03 01 00 02 09 01 09 01 68 00 01 70 01 00 03 06 01 09 01 68 01 6d 04 01 01 00 00",
    )]);
    check(&[(ClusterMode { level: Level::new(7), awaits_restore: true, ..ClusterMode::default() }, "07 08")]);
}

#[test]
fn preferred_zones_match_golden_bytes() {
    let zones = || vec!["b".to_owned(), "a".to_owned()];
    check(&[(Extension { preferred_zones: zones(), ..Extension::default() }, "06 05 02 01 'b' 01 'a' 00")]);
    check(&[(Details { preferred_zones: zones(), ..Details::default() }, "08 05 02 01 'b' 01 'a' 00")]);
}
