//! The scheduled backups in `status`.

pub(crate) mod paths;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::time::Duration;

use haystack_input::units::format_millis;
use haystack_wire::history::CLOCK_COUNTER;
use haystack_wire::message::ledger::{BACKUP_AT, BACKUP_EVERY, HostReport, Ledger, Record};
use haystack_wire::message::shared::{BackupVerdict, is_isolated};
use schemars::JsonSchema;
use serde::Serialize;

use crate::units::about_time;
use crate::view::{View, counter};
use paths::{ISOLATED_DIR, Omission};

/// The remedy in every message about isolated backups.
pub const END_ISOLATION: &str =
    "If this cluster replaces the original, run `haystackctl config set backup_isolation no`";
/// The most hosts that a warning names.
const NAMES_MAX: usize = 5;

struct State<'a> {
    verdict: &'a BackupVerdict,
    ledger: &'a Ledger,
    settings: &'a [(String, u64)],
    /// The daemon's clock, in milliseconds since 1970.
    now: u64,
}

impl<'a> State<'a> {
    /// `None` if the daemon has sent no details.
    fn of(view: &'a View) -> Option<Self> {
        let details = view.base_details();
        Some(Self {
            verdict: details.backups.as_ref()?,
            ledger: &details.ledger,
            settings: details.settings.as_deref().unwrap_or_default(),
            now: counter(&view.base, CLOCK_COUNTER)?,
        })
    }

    const fn since(&self, unix_ms: u64) -> Duration {
        Duration::from_millis(self.now.saturating_sub(unix_ms))
    }

    /// The age of the last good backup.
    fn age(&self) -> Option<Duration> {
        (self.verdict.good_ms > 0).then(|| self.since(self.verdict.good_ms))
    }

    /// Whether the cluster lacks a backup that it should have, because that is overdue or was lost.
    fn is_missing(&self) -> bool {
        (1..=self.now).contains(&self.verdict.overdue_ms)
    }

    /// The latest backup, if it would count but is no longer available, and its successor is not late yet.
    fn lost(&self) -> Option<&Record> {
        let newest = self.newer().filter(|_| !self.verdict.requires_copy)?;
        (self.now < self.verdict.schedule?.period(newest.began_ms).next_overdue_ms()).then_some(newest)
    }

    fn is_overdue(&self) -> bool {
        self.is_missing() && self.lost().is_none()
    }

    /// The latest backup, unless it is the last good one.
    fn newer(&self) -> Option<&Record> {
        self.ledger.records.first().filter(|it| it.began_ms > self.verdict.good_ms)
    }

    /// The rest of a sentence that begins with a backup, and says why that does not count.
    fn flaw(&self, record: &Record) -> String {
        if self.verdict.requires_copy {
            format!("on {} was not copied", name(&record.host))
        } else if record.is_present {
            format!("is only on {}, which is down or gone", record.host)
        } else {
            format!("on {} was deleted", name(&record.host))
        }
    }

    /// The record of the last good backup.
    fn good(&self) -> Option<&Record> {
        self.ledger.records.iter().find(|record| record.began_ms == self.verdict.good_ms)
    }

    /// What the last good backup lacks.
    fn omission(&self) -> Option<Omission> {
        self.good().map(|record| Omission::from_path(Path::new(&record.path)))
    }

    /// Warns only if the cluster takes scheduled backups.
    fn isolation(&self) -> Option<String> {
        (is_isolated(self.settings) && self.verdict.schedule.is_some()).then(|| {
            format!(
                "in case this cluster is a rehearsal, its backups go to the subdirectory {ISOLATED_DIR}, and are not copied. \
                 {END_ISOLATION}"
            )
        })
    }

    /// The latest failure, unless a good backup has followed.
    fn failure(&self) -> Option<String> {
        let failure = self.ledger.failure.as_ref().filter(|it| it.at_ms > self.verdict.good_ms)?;
        let ago = about_time(self.since(failure.at_ms));
        Some(format!(
            "{ago} ago, a backup failed on {}: {}",
            name(&failure.host),
            printable(&failure.message)
        ))
    }

    fn problem(&self) -> Option<String> {
        if !self.is_missing() {
            return None;
        }
        let last = self.age().map_or_else(
            || "there is no good one".to_owned(),
            |age| format!("the last good one is {} old", about_time(age)),
        );
        if let Some(lost) = self.lost() {
            return Some(format!(
                "the backup from {} ago {}, and {last}. To take another now, run `haystackctl backup --scheduled --force \
                 /etc/haystack/backup.conf`",
                about_time(self.since(lost.began_ms)),
                self.flaw(lost)
            ));
        }
        let cause = match self.newer() {
            Some(newer) => format!("A newer one {}. ", self.flaw(newer)),
            None if self.verdict.schedule.is_some() && self.ledger.hosts.is_empty() => {
                "No host has looked for a due one: check `systemctl list-timers haystack-backup.timer`, or turn backups off \
                 with `haystackctl config set backup_every never`. "
                    .to_owned()
            }
            None if self.verdict.schedule.is_some() && self.failure().is_none() => {
                "No run has reported a failure, so check that `systemctl list-timers haystack-backup.timer` lists the timer. "
                    .to_owned()
            }
            None => String::new(),
        };
        Some(format!(
            "the scheduled backup is overdue, and {last}. {cause}See `journalctl --unit haystack-backup` on each host, or \
             the log of the CronJob"
        ))
    }

    /// Why no backup is expected, or when the first one is.
    fn outlook(&self) -> Option<String> {
        let is_off = self.settings.iter().any(|(name, value)| name == BACKUP_EVERY && *value == 0);
        Some(match self.verdict.overdue_ms {
            0 if is_off => "backups are off, because the setting `backup_every` is never".to_owned(),
            0 if self.ledger.hosts.is_empty() => "no host has reported a backup schedule".to_owned(),
            0 => "backups are off, because each host's backup.conf has `every = \"never\"`".to_owned(),
            _ if self.is_missing() || self.age().is_some() => return None,
            at => format!("one is expected within {}", about_time(Duration::from_millis(at - self.now))),
        })
    }

    /// The hosts that take backups.
    fn takers(&self) -> impl Iterator<Item = &HostReport> {
        self.ledger.hosts.iter().filter(|host| host.schedule.is_some() && self.verdict.schedule.is_some())
    }

    fn missing_copies(&self) -> Option<String> {
        let hosts = names(self.takers().filter(|host| self.verdict.requires_copy && !host.has_copy))?;
        Some(format!(
            "a backup counts only once it is copied, but backup.conf has no `copy` on {hosts}. Add it there, or set `every = \
             \"never\"` there, or run `haystackctl config set backup_copy no`"
        ))
    }

    fn other_schedules(&self) -> Option<String> {
        let schedule = self.verdict.schedule?;
        let is_set = |name| self.settings.iter().any(|(other, _)| other == name);
        let differs = |host: &&HostReport| {
            host.schedule.is_some_and(|own| {
                own.every_ms != schedule.every_ms && !is_set(BACKUP_EVERY)
                    || own.at_ms != schedule.at_ms && !is_set(BACKUP_AT)
            })
        };
        Some(format!(
            "backups are taken every {}, counted from {} UTC, although backup.conf says otherwise on {}. Make the files \
             equal, or set `backup_every` and `backup_at` for all hosts with `haystackctl config set`",
            format_millis(schedule.every_ms),
            time_of_day(schedule.at_ms),
            names(self.takers().filter(differs))?
        ))
    }
}

/// Formats milliseconds after midnight as `03:00`, with seconds only if there are any.
pub fn time_of_day(millis: u64) -> String {
    let seconds = millis / 1000;
    let time = format!("{:02}:{:02}", seconds / 3600, seconds / 60 % 60);
    if seconds.is_multiple_of(60) { time } else { format!("{time}:{:02}", seconds % 60) }
}

fn name(host: &str) -> &str {
    if host.is_empty() { "a machine without a node" } else { host }
}

fn names<'a>(hosts: impl Iterator<Item = &'a HostReport>) -> Option<String> {
    let mut names = Vec::from_iter(hosts.map(|report| name(&report.host)));
    if names.len() > NAMES_MAX {
        names.splice(NAMES_MAX.., ["..."]);
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// A message may quote a file.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

pub(crate) fn line(view: &View) -> Option<String> {
    let state = State::of(view)?;
    let none = if state.ledger.records.is_empty() { "none yet" } else { "none" };
    let age = state.age().map_or_else(|| none.to_owned(), |age| format!("{} ago", about_time(age)));
    let place = match state.good() {
        Some(record) if record.is_copied => ", copied".to_owned(),
        Some(record) if !record.host.is_empty() => format!(", only on {}", record.host),
        None if state.age().is_none()
            && state.verdict.requires_copy
            && state.ledger.records.iter().any(|it| it.is_present) =>
        {
            " that was copied".to_owned()
        }
        _ => String::new(),
    };
    let outlook = state.outlook().map_or_else(String::new, |outlook| format!("; {outlook}"));
    let omission =
        state.omission().and_then(|it| it.describe()).map_or_else(String::new, |it| format!("; it {it}"));
    Some(format!("last good backup: {age}{place}{omission}{outlook}"))
}

/// An overdue or lost backup degrades the cluster. It is no reason to delay a restart, which may be the remedy.
pub(crate) fn problem(view: &View) -> Option<String> {
    State::of(view)?.problem()
}

pub(crate) fn warnings(view: &View) -> Vec<String> {
    let Some(state) = State::of(view) else { return Vec::new() };
    let unusable = state.ledger.hosts.iter().filter(|host| !host.problem.is_empty()).take(NAMES_MAX);
    let unusable =
        unusable.map(|it| format!("{} takes no backups: {}", name(&it.host), printable(&it.problem)));
    // That of an unusable file is already listed with its host.
    let is_listed = |message: &str| state.ledger.hosts.iter().any(|host| host.problem == message);
    let has_failed = state.verdict.schedule.is_some()
        && state.ledger.failure.as_ref().is_some_and(|it| !is_listed(&it.message));
    let warnings = [
        state.isolation(),
        state.failure().filter(|_| has_failed),
        state.missing_copies(),
        state.other_schedules(),
    ];
    warnings.into_iter().flatten().chain(unusable).collect()
}

#[derive(Serialize, JsonSchema)]
struct BackupFailureJson {
    /// The time since it failed.
    age_s: u64,
    /// The host that made it.
    host: String,
    /// The cause.
    message: String,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct ScheduledBackupsJson {
    /// Whether a schedule is active.
    scheduled: bool,
    /// Whether a backup is overdue.
    overdue: bool,
    /// The age of the last good backup.
    age_s: Option<u64>,
    /// Where that backup is.
    place: Option<String>,
    /// Whether that backup was copied off its host.
    copied: Option<bool>,
    /// The databases whose evictable keys that backup omits, because of `caches = false`.
    omitted_caches: Vec<u8>,
    /// Whether a backup counts only once it is copied.
    requires_copy: bool,
    /// The time between backups.
    every_s: Option<u64>,
    /// The latest failed attempt.
    last_failure: Option<BackupFailureJson>,
}

pub(crate) fn json(view: &View) -> Option<ScheduledBackupsJson> {
    let state = State::of(view)?;
    let failure = state.ledger.failure.as_ref();
    Some(ScheduledBackupsJson {
        scheduled: state.verdict.overdue_ms > 0,
        overdue: state.is_overdue(),
        age_s: state.age().map(|age| age.as_secs()),
        place: Some(&state.verdict.place).filter(|place| !place.is_empty()).cloned(),
        copied: state.good().map(|record| record.is_copied),
        omitted_caches: state.omission().map_or_else(Vec::new, |it| Vec::from_iter(it.0)),
        requires_copy: state.verdict.requires_copy,
        every_s: state.verdict.schedule.map(|schedule| schedule.every_ms / 1000),
        last_failure: failure.map(|it| BackupFailureJson {
            age_s: state.since(it.at_ms).as_secs(),
            host: it.host.clone(),
            message: it.message.clone(),
        }),
    })
}
