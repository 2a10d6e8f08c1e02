//! Golden samples of the messages about caches.

use super::*;
use crate::message::caches::{CacheReport, CacheRules, CacheUsage, DiskReport, RuleUsage};
use crate::message::details::{Details, NodeDetails};
use crate::message::memory::{DiskShortfall, PartitionSize};
use crate::message::recency::{LastRead, Milestone, RecencyMessage, RecencyPage};
use crate::message::shared::Extension;

pub(super) const RULES: &str = "02 00 01 'p' 02 0f 00 01";

pub(super) fn rules() -> CacheRules {
    CacheRules::new(vec!["15".parse().unwrap(), "0:p=volatile-lru".parse().unwrap()]).unwrap()
}

#[test]
fn idle_time_query_and_its_response_match_golden_bytes() {
    use crate::message::data::{Kind, Response};
    use crate::message::query::Query;

    let query = Query::IdleTime(text("k"));
    assert_eq!(Kind::of(&encode_whole(&query)), Kind::Query);
    check(&[(query, "46 01 'k'")]);
    check(&[(Response::IdleTime(None), "17 00"), (Response::IdleTime(Some(9)), "17 01 09")]);
}

pub(super) fn peers() -> Vec<(PeerMessage, String)> {
    let report = CacheReport {
        evictable: 1,
        freeing: 2,
        incoming: 3,
        wanted: 4,
        asked: 5,
        unpacked: 7,
        saved: 6,
        ..CacheReport::default()
    };
    let group = GroupId(5);
    let lists = CacheReport {
        ages: vec![9, 8],
        copies: vec![PartitionSize { group, bytes: 3 }],
        ..CacheReport::default()
    };
    let reads = vec![LastRead { hash: 0x0102_0304, age: 9 }];
    let page = RecencyPage {
        milestones: vec![Milestone { index: LogIndex(7), age: 8 }],
        reads: reads.clone(),
        next: Some(6),
    };
    let recency = |message, bytes: &str| (PeerMessage::Recency(Box::new(message)), bytes.to_owned());
    vec![
        (
            PeerMessage::Caches(Box::new(report)),
            "2b 01 01 01 02 01 02 03 01 03 04 01 04 05 01 05 06 01 07 07 01 06 00".to_owned(),
        ),
        (PeerMessage::Caches(Box::new(lists)), "2b 0a 03 02 09 08 0b 03 01 05 03 00".to_owned()),
        recency(RecencyMessage::Served(vec![(group, reads)]), "2d 01 01 05 01 01020304 09"),
        recency(RecencyMessage::Pull { group, cursor: 4 }, "2d 02 05 04"),
        recency(RecencyMessage::Page { group, cursor: 4, page }, "2d 03 05 04 01 07 08 01 01020304 09 01 06"),
    ]
}

#[test]
fn rules_and_their_figures_match_golden_bytes() {
    let extension = Extension { caches: Some(rules()), cache_seed: Some(7), ..Extension::default() };
    check(&[(extension, format!("04 09 01 {RULES} 05 09 01 00*7 07 00").as_str())]);
    check(&[(Details { caches: Some(CacheUsage::default()), ..Details::default() }, "07 02 01 00 00")]);
    check(&[(NodeDetails { evictable_bytes: 7, ..NodeDetails::default() }, "09 01 07 00")]);
}

#[test]
fn figures_about_disks_match_golden_bytes() {
    let disk = Some(DiskReport { limit: 5, can_recover: true });
    let disk_shortfall = Some(DiskShortfall { room: 6, needed: 7 });
    check(&[(
        CacheReport { disk, disk_shortfall, ..CacheReport::default() },
        "08 03 01 05 01 09 03 01 06 07 00",
    )]);
    check(&[(CacheReport { trimmable: 5, ..CacheReport::default() }, "0c 01 05 00")]);
    check(&[(NodeDetails { disk_shortfall, ..NodeDetails::default() }, "0a 03 01 06 07 00")]);
}

#[test]
fn cache_usage_matches_golden_bytes() {
    let usage = CacheUsage {
        rules: vec![RuleUsage { rule: "3=allkeys-lfu".parse().unwrap(), keys: 7, bytes: 8 }],
        databases: vec![9],
        evictable: 1,
        hits: 2,
        misses: 3,
        evictions: 4,
    };
    check(&[(usage, "01 06 01 03 00 03 07 08 02 02 01 09 03 01 01 04 01 02 05 01 03 06 01 04 00")]);
}
