use haystack_wire::message::admin::NodeStatus;
use haystack_wire::message::health::{Concern, Finding};

use super::*;
use crate::fixtures::{about, durable, node, status_of, view_of, without};

/// A node for each letter, of which the first three have the replicas. `-` stands for no zone.
fn zoned(zones: &str) -> Status {
    let mut status = status_of(1);
    let row = |(number, zone): (u8, char)| NodeStatus {
        node: Some(node(number)),
        name: format!("n{number}"),
        addr: ([127, 0, 0, number], 7400).into(),
        zone: zone.to_string().replace('-', ""),
        ..status_of(1).nodes.remove(0)
    };
    status.nodes = (1..).zip(zones.chars()).map(row).collect();
    status.counters.push((Settings::MIN_REPLICAS_COUNTER.to_owned(), 1));
    status
}

/// The zones whose loss stops service, in capitals if it also loses data. The metrics must agree.
fn critical(status: Status) -> String {
    critical_in(&view_of([status]))
}

fn critical_in(view: &View) -> String {
    assert_eq!(losses(view), losses_without_reports(view.base.clone(), view.base_details().clone()));
    let critical = losses(view).into_iter().filter(|loss| loss.stops_service);
    critical.map(|loss| if loss.loses_data { loss.zone.to_uppercase() } else { loss.zone }).collect()
}

#[test]
fn a_zone_that_may_hold_a_majority_is_critical() {
    for (zones, expected) in
        [("abc", ""), ("aab", "A"), ("aaa", "A"), ("ab-", "AB"), ("abc-", ""), ("---", "")]
    {
        assert_eq!(critical(zoned(zones)), expected, "{zones}");
    }
    assert!(lines(&view_of([zoned("---")])).is_empty());
    assert!(lines(&view_of([zoned("ab-")])).concat().ends_with("set the zone of n3"));
}

#[test]
fn a_replica_that_is_down_or_lags_makes_the_other_zones_critical() {
    assert_eq!(critical(durable(without(zoned("abc"), 3), &[1, 2, 3])), "ab");
    assert_eq!(critical(durable(without(zoned("abc"), 3), &[])), "AB");
    let mut lagging = view_of([zoned("abc")]);
    about(&mut lagging, 3).findings.push(Finding { concern: Concern::Lag, amount: 60 });
    assert_eq!(critical_in(&lagging), "ab");
}

#[test]
fn the_directory_alone_can_make_a_zone_critical() {
    let mut status = zoned("abca");
    status.groups[0].replicas[2].node = node(4);
    assert_eq!(
        lines(&view_of([status])),
        [
            "the loss of zone a would stop service (the directory), and could lose acknowledged writes",
            "the cluster can survive the loss of zone b or c"
        ]
    );
}

#[test]
fn a_request_gets_a_warning_for_each_zone_that_it_makes_critical() {
    let drain = || Order::Drain { node: node(3) };
    let remove = || Order::Remove { node: node(3), accept_data_loss: false };
    for (status, order, expected) in [
        (zoned("abca"), drain(), "a"),
        (zoned("abcab"), drain(), "ab"),
        (zoned("abc-"), drain(), "ab"),
        (zoned("abcac"), drain(), ""),
        (zoned("aabb"), drain(), ""),
        (zoned("abc"), drain(), ""),
        (zoned("abcac"), Order::Replace { old: node(3), new: node(4) }, "a"),
        (without(zoned("abca"), 3), remove(), "a"),
        (without(zoned("abcc"), 3), remove(), ""),
        (zoned("abca"), Order::Degree { degree: 4 }, "a"),
        (zoned("abcab"), Order::Degree { degree: 5 }, ""),
        (zoned("abc"), Order::Set(Settings { min_replicas_for_writes: 3, ..Settings::default() }), "abc"),
        (zoned("abc"), Order::Set(Settings::default()), ""),
    ] {
        let warnings = warnings_before(&view_of([status]), &order);
        let zones =
            warnings.iter().filter_map(|it| it.split_once("loss of zone ")).map(|(_, rest)| &rest[..1]);
        assert_eq!(String::from_iter(zones), expected, "{order:?}: {warnings:?}");
    }
}

#[test]
fn a_majority_that_stays_in_the_preferred_zone_causes_no_warning() {
    let mut view = view_of([zoned("aabab")]);
    let drain = Order::Drain { node: node(1) };
    assert_eq!(warnings_before(&view, &drain).len(), 1);
    view.details.values_mut().for_each(|details| details.preferred_zones = vec!["a".to_owned()]);
    assert!(warnings_before(&view, &drain).is_empty());
}

#[test]
fn the_preferred_zone_is_named_with_its_state() {
    for (zone, end) in [("a", "the preferred zone is a"), ("c", "down or drained")] {
        let mut view = view_of([without(zoned("abc"), 3)]);
        view.details.values_mut().for_each(|details| details.preferred_zones = vec![zone.to_owned()]);
        assert!(lines(&view).concat().ends_with(end), "{zone}");
    }
}
