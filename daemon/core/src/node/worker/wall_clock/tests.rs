use haystack_wire::message::health::{Echo, Vitals};

use super::*;

const SECOND: i64 = 1_000_000;
const DAY: i64 = 86_400 * SECOND;
const PEER: NodeId = NodeId([2; 16]);

fn dates(clocks: &[i64], count: usize) -> [Option<i64>; 3] {
    let readings = Vec::from_iter(clocks.iter().map(|date| Reading { least: *date, most: *date }));
    let Dates { earliest, latest, attainable, .. } = dates_of(&readings, count, Some(-2 * DAY));
    [earliest, latest, attainable]
}

fn at(millis: u64) -> Instant {
    Instant::from_nanos(millis * 1_000_000)
}

/// A probe that answers at once the one that was sent at `asked_ms`.
fn probe(unix_ms: u64, asked_ms: u64) -> Probe {
    let echo =
        Echo { sent_us: asked_ms * 1000, held_us: 0, loss_percent: 0, lacks_checkups: false, usual_us: 0 };
    Probe { sequence: 1, sent_us: 0, unix_ms: Some(unix_ms), echo: Some(echo), vitals: Vitals::default() }
}

#[test]
fn a_minority_of_wall_clocks_moves_no_date() {
    assert_eq!(dates(&[7], 1), [Some(7); 3]);
    assert_eq!(dates(&[7, 7, DAY], 3), [Some(7); 3]);
    assert_eq!(dates(&[7, 7, -DAY], 3), [Some(7); 3]);
    assert_eq!(dates(&[DAY, 7, DAY, 7, 7], 5), [Some(7); 3]);
    assert_eq!(dates(&[DAY, 7, DAY, 7], 4), [Some(7), Some(DAY), Some(7)]);
}

#[test]
fn the_latest_date_covers_every_clock_that_is_heard_and_may_be_correct() {
    assert_eq!(dates(&[0, 0, 900], 3), [Some(0), Some(900), Some(0)]);
    assert_eq!(dates(&[0, 0], 3), [Some(0); 3]);
    assert_eq!(dates(&[0, DAY], 3), [Some(0), Some(DAY), Some(DAY)]);
    assert_eq!(dates(&[0], 3), [None; 3]);
}

#[test]
fn a_minority_of_clocks_before_the_last_logged_date_has_no_vote() {
    const PAST: i64 = -3 * DAY;
    assert_eq!(dates(&[7, PAST], 3)[0], Some(7));
    assert_eq!(dates(&[7, DAY, PAST], 5)[0], Some(7));
    assert_eq!(dates(&[PAST, PAST, DAY], 3)[0], Some(PAST));
    assert_eq!(dates(&[PAST], 3)[0], None);
}

#[test]
fn a_slow_probe_costs_no_precision_and_a_step_replaces_the_reading() {
    let mut clock = WallClock::default();
    let mut offsets_ms = |arrival_ms, probe: Probe| {
        clock.handle_probe(at(arrival_ms), PEER, &probe);
        let reading = clock.of_peer(at(arrival_ms), PEER).unwrap();
        [reading.least / 1000, reading.most / 1000]
    };
    assert_eq!(offsets_ms(1002, probe(51_001, 1000)), [49_999, 50_003]);
    assert_eq!(offsets_ms(3002, probe(52_500, 2000)), [49_997, 50_005]);
    assert_eq!(offsets_ms(4002, probe(14_001, 4000)), [9_999, 10_003]);
    // This echo is from before a restart of the receiver.
    assert_eq!(offsets_ms(4002, probe(99_000, 9000)), [9_999, 10_003]);
    assert!(offsets_ms(4002, probe(u64::MAX, 4000))[0] > 0);
    assert!(clock.of_peer(at(4003) + READING_TTL, PEER).is_none());
}

#[test]
fn a_stall_before_a_probe_is_received_does_not_put_the_peer_ahead() {
    let mut clock = WallClock::default();
    let mut late = probe(54_000, 1000);
    late.echo.as_mut().unwrap().held_us = 3_000_000;
    // The peer is 50 s ahead of the monotonic clock, which the receiver has read 3 s before it takes the probe.
    clock.handle_probe(at(1000), PEER, &late);
    let Reading { least, most } = clock.of_peer(at(1000), PEER).unwrap();
    assert!((least..=most).contains(&(50 * SECOND)), "{least} to {most}");
}

#[test]
fn clocks_that_disagree_have_no_majority_date() {
    let mut clock = WallClock::default();
    clock.set(at(1000), 900_000);
    assert_eq!(clock.majority_unix_ms(at(1000)), Some(900_000));
    clock.handle_probe(at(1000), PEER, &probe(50_000, 1000));
    assert_eq!(clock.majority_unix_ms(at(1000)), None);
    clock.handle_probe(at(1000), NodeId([3; 16]), &probe(50_000, 1000));
    assert_eq!(clock.majority_unix_ms(at(1000)), Some(50_000));
}

#[test]
fn of_two_clocks_that_disagree_the_earlier_one_counts_unless_it_was_never_set() {
    const TODAY_MS: u64 = 1_800_000_000_000;
    const TOMORROW_MS: u64 = TODAY_MS + 86_400_000;
    for (own, peer) in [(TOMORROW_MS, TODAY_MS), (TODAY_MS, TOMORROW_MS), (TODAY_MS, 5000), (5000, TODAY_MS)]
    {
        let mut clock = WallClock::default();
        clock.set(at(1000), own);
        clock.handle_probe(at(1000), PEER, &probe(peer, 1000));
        assert_eq!(clock.cautious_unix_ms(at(1000)), Some(TODAY_MS), "{own} beside {peer}");
    }
}

#[test]
fn an_outvoted_clock_stays_outvoted_while_the_third_node_is_down() {
    const TODAY_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3_600_000;
    let mut clock = WallClock::default();
    clock.set(at(0), TODAY_MS);
    clock.handle_probe(at(0), PEER, &probe(TODAY_MS - HOUR_MS, 0));
    clock.handle_probe(at(0), NodeId([3; 16]), &probe(TODAY_MS, 0));
    clock.review(at(0));
    let mut date_after_a_day = |peer_ms| {
        let now = 24 * HOUR_MS;
        clock.handle_probe(at(now), PEER, &probe(peer_ms + now, now));
        clock.review(at(now));
        clock.cautious_unix_ms(at(now)).unwrap() - now
    };
    assert_eq!(date_after_a_day(TODAY_MS - HOUR_MS), TODAY_MS);
    assert_eq!(date_after_a_day(TODAY_MS - 10_000), TODAY_MS - 10_000, "this host may have drifted ahead");
}

#[test]
fn probes_that_waited_out_a_stall_do_not_set_the_date_back() {
    const TODAY_MS: u64 = 1_800_000_000_000;
    for peers in [&[PEER][..], &[PEER, NodeId([3; 16])]] {
        let mut clock = WallClock::default();
        clock.set(at(0), TODAY_MS);
        let mut date_after = |sent_ms, arrival_ms, unix_ms| {
            peers.iter().for_each(|peer| clock.handle_probe(at(arrival_ms), *peer, &probe(unix_ms, sent_ms)));
            clock.review(at(arrival_ms));
            clock.cautious_unix_ms(at(arrival_ms)).unwrap() - arrival_ms
        };
        assert_eq!(date_after(0, 0, TODAY_MS), TODAY_MS);
        // The precise readings have expired, and these probes have waited for 3 s.
        assert!((TODAY_MS - 10..=TODAY_MS).contains(&date_after(4000, 7000, TODAY_MS + 4000)));
        // The peers' clocks are really set back.
        let expected = if peers.len() == 1 { TODAY_MS } else { TODAY_MS - 8000 };
        assert_eq!(date_after(8000, 8000, TODAY_MS), expected);
    }
}
