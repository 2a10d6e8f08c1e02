//! Which sessions the leader finds idle.

use haystack_wire::time::{Duration, Instant};

use super::*;

const IDLE: Duration = Duration::from_secs(60);

fn at(seconds: u64) -> Instant {
    Instant::ZERO + Duration::from_secs(seconds)
}

#[test]
fn idle_timeout_counts_from_last_use_or_first_scan() {
    let mut log = Log::new();
    log.apply(&Command::OpenSession);
    let mut activity = Activity::new(IDLE);
    assert_eq!(activity.idle(at(0), &log.store, 10), vec![]);
    activity.note(at(50), id(1));
    assert_eq!(activity.idle(at(60), &log.store, 10), vec![]);
    assert_eq!(activity.idle(at(61), &log.store, 10), vec![id(0)]);
    assert_eq!(activity.idle(at(62), &log.store, 10), vec![], "already reported as idle");
    assert_eq!(activity.idle(at(111), &log.store, 10), vec![id(1)]);
    assert_eq!(activity.idle(at(123), &log.store, 10), vec![id(0)], "still open, so reported again");
}

#[test]
fn idle_scan_is_bounded_and_eventually_covers_all_sessions() {
    let mut log = Log::new();
    for _ in 0..24 {
        log.apply(&Command::OpenSession);
    }
    let mut activity = Activity::new(IDLE);
    let mut found = Vec::new();
    for second in 0..20 {
        let idle = activity.idle(at(second * 20), &log.store, 10);
        assert!(idle.len() <= 10);
        found.extend(idle);
        if found.len() >= 25 {
            break;
        }
    }
    found.sort_unstable();
    found.dedup();
    assert_eq!(found, (0..25).map(id).collect::<Vec<_>>());
}

#[test]
fn activity_records_of_ended_sessions_are_dropped() {
    let mut log = Log::new();
    let mut activity = Activity::new(IDLE);
    for index in 0..5000 {
        activity.note(at(1), id(index));
    }
    activity.idle(at(2), &log.store, 10);
    log.apply(&Command::OpenSession);
    assert!(activity.noted() <= 2, "{}", activity.noted());
}

#[test]
fn activity_is_recorded_again_after_a_session_was_reported_idle() {
    let log = Log::new();
    let mut activity = Activity::new(IDLE);
    for _ in 0..2 {
        activity.note(at(0), id(0));
        assert_eq!(activity.idle(at(61), &log.store, 10), vec![id(0)]);
    }
}
