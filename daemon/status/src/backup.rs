//! The scheduled backups in `status`.

use std::time::Duration;

use haystack_wire::history::CLOCK_COUNTER;
use haystack_wire::message::shared::Summary;
use serde_json::{Value, json};

use crate::units::about_time;
use crate::view::{View, counter};

#[derive(Default)]
struct State {
    is_scheduled: bool,
    is_overdue: bool,
    /// The age of the last good backup.
    age: Option<Duration>,
}

/// `None` if the daemon's release has no scheduled backups.
fn state(view: &View) -> Option<State> {
    let Summary { backup_good_ms, backup_overdue_ms, .. } = Summary::from_status(&view.base)?;
    let now = counter(&view.base, CLOCK_COUNTER)?;
    Some(State {
        is_scheduled: backup_overdue_ms > 0,
        is_overdue: (1..=now).contains(&backup_overdue_ms),
        age: (backup_good_ms > 0).then(|| Duration::from_millis(now.saturating_sub(backup_good_ms))),
    })
}

pub(crate) fn line(view: &View) -> Option<String> {
    let State { is_scheduled, age, .. } = state(view)?;
    let age = age.map_or_else(|| "none yet".to_owned(), |age| format!("{} ago", about_time(age)));
    Some(format!("last good backup: {age}{}", if is_scheduled { "" } else { "; no schedule is active" }))
}

pub(crate) fn warning(view: &View) -> Option<String> {
    let State { is_overdue, age, .. } = state(view).unwrap_or_default();
    let last = age.map_or_else(
        || "there is no good one".to_owned(),
        |age| format!("the last good one is {} old", about_time(age)),
    );
    is_overdue.then(|| {
        format!(
            "the scheduled backup has failed or is overdue, and {last}. See `journalctl --unit haystack-backup` on each \
             host, or the log of the CronJob"
        )
    })
}

pub(crate) fn json(view: &View) -> Value {
    state(view).map_or(Value::Null, |State { is_scheduled, is_overdue, age }| {
        json!({ "scheduled": is_scheduled, "overdue": is_overdue, "age_s": age.map(|age| age.as_secs()) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{status_of, view_of};

    #[test]
    fn only_a_missed_deadline_is_a_warning() {
        let view = |backup_good_ms, backup_overdue_ms| {
            let mut status = status_of(1);
            status
                .counters
                .extend(Summary { backup_good_ms, backup_overdue_ms, ..Summary::default() }.to_counters());
            status.counters.push((CLOCK_COUNTER.to_owned(), 9000));
            view_of([status])
        };
        assert_eq!(
            [warning(&view(0, 0)), warning(&view(0, 9001)), warning(&view(1000, 0))],
            [None, None, None]
        );
        assert!(warning(&view(0, 9000)).unwrap().contains("no good one"));
        assert!(warning(&view(1000, 2000)).unwrap().contains("is 8 s old"));
        assert_eq!(line(&view(1000, 9001)).unwrap(), "last good backup: 8 s ago");
        assert_eq!(json(&view(1000, 2000)), json!({ "scheduled": true, "overdue": true, "age_s": 8 }));
    }
}
