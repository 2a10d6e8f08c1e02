use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::details::Details;
use haystack_wire::message::ledger::{FailedRun, Schedule};
use haystack_wire::message::plan::Plans;
use serde_json::json;

use super::*;
use crate::fixtures::{node, status_of, view_of};
use crate::health::{Health, before_restart, judge, missing};
use crate::json::to_value;

/// The view at 9 s of a cluster with this last good backup and this deadline.
fn timed(good_ms: u64, overdue_ms: u64) -> View {
    let mut status = status_of(1);
    status.counters.push((CLOCK_COUNTER.to_owned(), 9000));
    let mut view = view_of([status]);
    details(&mut view).backups = Some(BackupVerdict { good_ms, overdue_ms, ..BackupVerdict::default() });
    view
}

fn details(view: &mut View) -> &mut Details {
    view.details.get_mut(&node(1)).unwrap()
}

/// The problem and the warnings about a cluster whose hosts n1 and n2 have the default settings, after `change`.
fn warned(change: impl Fn(&mut BackupVerdict, &mut Ledger)) -> String {
    let schedule = Some(Schedule::DEFAULT);
    let host =
        |name: &str| HostReport { host: name.to_owned(), schedule, has_copy: false, problem: String::new() };
    let mut ledger = Ledger { hosts: vec![host("n1"), host("n2")], ..Ledger::default() };
    let mut verdict = BackupVerdict { schedule, good_ms: 1000, overdue_ms: 9001, ..BackupVerdict::default() };
    change(&mut verdict, &mut ledger);
    let mut view = timed(0, 0);
    view.details.insert(node(1), Details { backups: Some(verdict), ledger, ..Details::default() });
    Vec::from_iter(problem(&view).into_iter().chain(warnings(&view))).join("\n")
}

#[test]
fn a_missed_deadline_degrades_the_cluster_but_holds_up_nothing() {
    for view in [timed(0, 0), timed(0, 9001), timed(1000, 0)] {
        assert!(judge(&view).health == Health::Ok && warnings(&view).is_empty());
    }
    for (view, said) in [(timed(0, 9000), "no good one"), (timed(1000, 2000), "is 8 s old")] {
        let report = judge(&view);
        assert!(report.health == Health::Degraded && report.problems[0].contains(said), "{report:?}");
        assert!(
            view.is_ready()
                && missing(&view).is_empty()
                && before_restart(&view, &Plans::default()).is_empty()
        );
    }
    assert_eq!(line(&timed(1000, 9001)).unwrap(), "last good backup: 8 s ago");
    assert_eq!(
        to_value(&json(&timed(1000, 2000))),
        json!({
            "scheduled": true, "overdue": true, "age_s": 8, "place": null, "copied": null, "requires_copy": false,
            "every_s": null, "last_failure": null, "omitted_caches": []
        })
    );
}

#[test]
fn each_way_to_lose_backups_is_reported_with_its_host() {
    assert_eq!(warned(|_, _| {}), "");
    let uncopied = warned(|verdict, ledger| {
        verdict.requires_copy = true;
        ledger.hosts[0].has_copy = true;
    });
    assert!(uncopied.contains("has no `copy` on n2."), "{uncopied}");
    let differing =
        warned(|_, ledger| ledger.hosts[1].schedule = Some(Schedule { at_ms: 1 << 25, ..Schedule::DEFAULT }));
    assert!(differing.contains("from 03:00 UTC, although backup.conf says otherwise on n2."), "{differing}");
    assert_eq!(
        warned(|_, ledger| ledger.hosts[1].problem = "line\n3".to_owned()),
        "n2 takes no backups: line 3"
    );
    let failure = FailedRun { at_ms: 2000, host: "n1".to_owned(), message: "no room".to_owned() };
    assert_eq!(
        warned(|_, ledger| ledger.failure = Some(failure.clone())),
        "7 s ago, a backup failed on n1: no room"
    );
    let idle = warned(|verdict, ledger| {
        verdict.overdue_ms = 1;
        ledger.hosts.clear();
    });
    assert!(idle.contains("No host has looked") && idle.contains("list-timers"), "{idle}");
    let stopped = warned(|verdict, _| verdict.overdue_ms = 1);
    assert!(
        stopped.contains("No run has reported a failure") && stopped.contains("list-timers"),
        "{stopped}"
    );
    let failed = warned(|verdict, ledger| {
        verdict.overdue_ms = 1;
        ledger.failure = Some(failure.clone());
    });
    assert!(failed.contains("no room") && !failed.contains("list-timers"), "{failed}");
}

/// A cluster with these named settings, whose last good backup is at `path`.
fn with_backup(path: &str, settings: &[(&str, u64)]) -> View {
    let path = path.to_owned();
    let record =
        Record { began_ms: 1000, host: String::new(), node: None, path, is_copied: false, is_present: true };
    let ledger = Ledger { records: vec![record], ..Ledger::default() };
    let settings = Some(settings.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect());
    let mut view = timed(1000, 9001);
    details(&mut view).ledger = ledger;
    details(&mut view).settings = settings;
    view
}

#[test]
fn the_status_says_what_the_last_good_backup_omits_whatever_the_rules_are_now() {
    let rules = CacheRules::new(["0:a", "0:b", "12"].map(|rule| rule.parse().unwrap()).into()).unwrap();
    let label = Omission::of(&rules).label();
    let partial = with_backup(&format!("/b/2027Z_1a_{label}5-keys"), &[]);
    assert!(line(&partial).unwrap().contains("omits the evictable keys of database 0, database 12,"));
    assert_eq!(to_value(&json(&partial))["omitted_caches"], json!([0, 12]));
    let complete = with_backup(&format!("/b_{label}/2027Z_1a_5-keys"), &[]);
    assert_eq!(line(&complete).unwrap(), "last good backup: 8 s ago");
}

#[test]
fn the_line_tells_a_missing_copy_from_a_missing_backup() {
    let mut view = with_backup("/b/5-keys", &[]);
    let verdict = BackupVerdict { requires_copy: true, overdue_ms: 1, ..BackupVerdict::default() };
    details(&mut view).backups = Some(verdict);
    assert_eq!(line(&view).unwrap(), "last good backup: none that was copied");
}

#[test]
fn isolation_is_a_warning_while_backups_are_scheduled() {
    let warns = |settings: &[(&str, u64)], schedule| {
        let mut view = with_backup("/b/5-keys", settings);
        details(&mut view).backups.as_mut().unwrap().schedule = schedule;
        warnings(&view).concat().contains(END_ISOLATION)
    };
    let daily = Some(Schedule::DEFAULT);
    // Release 0.6.0 stored 0 if the original had no `copy`, and otherwise a digest.
    for inherited in [0, 1, 4711].map(|value| ("backup_inherited", value)) {
        assert!(warns(&[inherited], daily) && !warns(&[inherited], None));
        assert!(!warns(&[inherited, ("backup_isolation", 0)], daily));
    }
    assert!(warns(&[("backup_isolation", 1)], daily) && !warns(&[], daily));
}

#[test]
fn the_line_says_when_the_first_backup_is_expected_or_why_none_is() {
    assert_eq!(line(&timed(0, 12_000)).unwrap(), "last good backup: none yet; one is expected within 3 s");
    assert_eq!(line(&timed(0, 9000)).unwrap(), "last good backup: none yet");
    let unscheduled = |details: Details| {
        let mut view = timed(0, 0);
        view.details.insert(node(1), Details { backups: Some(BackupVerdict::default()), ..details });
        line(&view).unwrap()
    };
    assert!(unscheduled(Details::default()).ends_with("; no host has reported a backup schedule"));
    let settings = Some(vec![(BACKUP_EVERY.to_owned(), 0)]);
    assert!(unscheduled(Details { settings, ..Details::default() }).ends_with("`backup_every` is never"));
    let never = HostReport { host: "n1".to_owned(), schedule: None, has_copy: false, problem: String::new() };
    let ledger = Ledger { hosts: vec![never], ..Ledger::default() };
    assert!(unscheduled(Details { ledger, ..Details::default() }).contains("each host's backup.conf"));
}

#[test]
fn a_lost_backup_is_a_problem_at_once_but_overdue_only_when_its_successor_is() {
    let deadline = Schedule::DEFAULT.period(1000).next_overdue_ms();
    for (is_present, flaw) in [(true, "is only on n3, which is down or gone"), (false, "on n3 was deleted")] {
        for (now, is_overdue) in [(9000, false), (deadline - 1, false), (deadline, true)] {
            let mut view = with_backup("/b/5-keys", &[]);
            view.base.counters = vec![(CLOCK_COUNTER.to_owned(), now)];
            let details = details(&mut view);
            details.ledger.records[0].host = "n3".to_owned();
            details.ledger.records[0].is_present = is_present;
            let schedule = Some(Schedule::DEFAULT);
            details.backups = Some(BackupVerdict { schedule, overdue_ms: 1000, ..BackupVerdict::default() });
            let said = problem(&view).unwrap();
            assert!(said.contains(flaw) && said.contains("overdue") == is_overdue, "{said}");
            assert_eq!(to_value(&json(&view))["overdue"], is_overdue);
            assert_eq!(line(&view).unwrap(), "last good backup: none");
        }
    }
}
