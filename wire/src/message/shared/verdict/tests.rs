use super::*;
use crate::message::ledger::{FailedRun, HostReport};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
const CREATED: u64 = 100 * DAY;
/// The start of a period.
const NIGHT: u64 = 200 * DAY + 3 * HOUR;
const N1: (NodeId, &str) = (NodeId([1; 16]), "n1");
const N2: (NodeId, &str) = (NodeId([2; 16]), "n2");

fn host(name: &str, every_ms: Option<u64>) -> HostReport {
    let schedule = every_ms.map(|every_ms| Schedule { every_ms, ..Schedule::DEFAULT });
    HostReport { host: name.to_owned(), schedule, has_copy: false, problem: String::new() }
}

/// A daily schedule, with yesterday's backup on n2 and tonight's on n1.
fn nightly() -> SharedConfig {
    let record = |began_ms, (node, host): (NodeId, &str)| Record {
        began_ms,
        host: host.to_owned(),
        node: Some(node),
        path: "/b".to_owned(),
        is_copied: false,
        is_present: true,
    };
    let mut shared = SharedConfig::default();
    shared.backups.good_ms = NIGHT;
    shared.extension.ledger.hosts = vec![host("n1", Some(DAY))];
    shared.extension.ledger.records = vec![record(NIGHT, N1), record(NIGHT - DAY, N2)];
    shared
}

fn times(shared: &SharedConfig, live: &[(NodeId, &str)]) -> [u64; 2] {
    let verdict = shared.backup_verdict(CREATED, true, live);
    [verdict.good_ms, verdict.overdue_ms]
}

#[test]
fn the_deadline_begins_at_bootstrap_unless_backups_are_off() {
    let mut shared = SharedConfig::default();
    assert_eq!(times(&shared, &[]), [0, CREATED + 4 * HOUR]);
    assert_eq!(shared.backup_verdict(CREATED, false, &[]), BackupVerdict::default());
    shared.extension.ledger.hosts = vec![host("n1", None)];
    assert_eq!(times(&shared, &[]), [0, 0]);
}

#[test]
fn a_backup_that_is_deleted_or_has_left_with_its_host_is_overdue_at_once() {
    let mut shared = nightly();
    assert_eq!(times(&shared, &[N1, N2]), [NIGHT, NIGHT + DAY + 4 * HOUR]);
    let reinstalled = (NodeId([3; 16]), "n1");
    assert_eq!(times(&shared, &[reinstalled, N2]), [NIGHT - DAY, NIGHT]);
    assert_eq!(times(&shared, &[])[0], 0);
    shared.extension.ledger.records[0].is_present = false;
    assert_eq!(times(&shared, &[N1, N2]), [NIGHT - DAY, NIGHT]);
    shared.extension.ledger.records[0].is_copied = true;
    assert_eq!(times(&shared, &[])[0], NIGHT);
}

#[test]
fn once_a_host_has_copied_only_copies_count_unless_the_setting_says_otherwise() {
    let mut shared = nightly();
    shared.extension.ledger.has_had_copy = true;
    shared.extension.ledger.records[1].is_copied = true;
    assert_eq!(times(&shared, &[N1, N2]), [NIGHT - DAY, NIGHT + 4 * HOUR]);
    shared.extension.settings.push((BACKUP_COPY.to_owned(), 0));
    assert_eq!(times(&shared, &[N1, N2])[0], NIGHT);
}

#[test]
fn a_failure_is_overdue_only_in_a_period_without_a_good_backup() {
    let mut shared = nightly();
    for (at_ms, overdue_ms) in [(NIGHT + HOUR, NIGHT + DAY + 4 * HOUR), (NIGHT + DAY + 1, NIGHT + DAY + 1)] {
        shared.extension.ledger.failure =
            Some(FailedRun { at_ms, host: "n1".to_owned(), message: String::new() });
        assert_eq!(times(&shared, &[N1]), [NIGHT, overdue_ms]);
    }
}

#[test]
fn the_setting_decides_the_schedule_and_otherwise_the_host_with_the_most_backups() {
    let mut shared = nightly();
    shared.extension.ledger.hosts.extend([host("n2", Some(HOUR)), host("n3", None)]);
    assert_eq!(shared.backup_schedule().unwrap().every_ms, HOUR);
    shared.extension.settings = vec![(BACKUP_AT.to_owned(), 5), (BACKUP_EVERY.to_owned(), 2 * DAY)];
    assert_eq!(shared.backup_schedule(), Some(Schedule { every_ms: 2 * DAY, at_ms: 5 }));
    shared.extension.settings[1].1 = 0;
    assert_eq!(shared.backup_schedule(), None);
}

#[test]
fn the_backup_and_the_deadline_of_feature_level_6_hold_until_a_host_reports() {
    let mut shared = SharedConfig::default();
    shared.backups.good_ms = NIGHT;
    shared.backups.overdue_ms = NIGHT + 7 * DAY;
    assert_eq!(times(&shared, &[]), [NIGHT, NIGHT + 7 * DAY]);
    shared.extension.ledger.hosts = vec![host("n1", Some(DAY))];
    assert_eq!(times(&shared, &[]), [0, CREATED + 4 * HOUR]);
}
