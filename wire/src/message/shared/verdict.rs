//! Decides which backup counts, and when the next one is overdue. The status, the metrics and the scheduled runs all use
//! these rules.

#[cfg(test)]
mod tests;

use super::SharedConfig;
use crate::ids::NodeId;
use crate::message::format::{Amount, Flag, Maybe, Plain, Text, extensible};
use crate::message::ledger::{BACKUP_AT, BACKUP_COPY, BACKUP_EVERY, Ledger, Record, Schedule};
use crate::message::limits::TEXT_LIMIT;

/// The state of the scheduled backups. Times are milliseconds since 1970, and 0 means never.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupVerdict {
    /// The cluster's schedule, if it has one.
    pub schedule: Option<Schedule>,
    /// Whether a backup counts only once it is copied.
    pub requires_copy: bool,
    /// When the latest backup that counts began.
    pub good_ms: u64,
    /// The host and the path of that backup.
    pub place: String,
    /// When the lack of a newer one needs attention.
    pub overdue_ms: u64,
}

impl SharedConfig {
    /// The cluster's settings, completed from the host that asks for the most backups.
    pub fn backup_schedule(&self) -> Option<Schedule> {
        let reported = self.extension.ledger.hosts.iter().filter_map(|host| host.schedule).min();
        let every_ms = self.setting(BACKUP_EVERY).or(reported.map(|it| it.every_ms)).filter(|ms| *ms > 0)?;
        let at_ms = self.setting(BACKUP_AT).unwrap_or(reported.unwrap_or(Schedule::DEFAULT).at_ms);
        Some(Schedule { every_ms, at_ms })
    }

    /// Whether a backup counts only once it is copied.
    pub fn requires_copy(&self) -> bool {
        self.setting(BACKUP_COPY).map_or(self.extension.ledger.has_had_copy, |value| value > 0)
    }

    /// The time and the place of the latest backup that is available while these nodes are `live`, and is copied if it
    /// `needs_copy`.
    pub fn good_backup(&self, needs_copy: bool, live: &[(NodeId, &str)]) -> Option<(u64, String)> {
        let Ledger { hosts, records, .. } = &self.extension.ledger;
        // Runs below feature level 7, and those of an earlier release, leave no record by which to check their backup.
        if hosts.is_empty() && !needs_copy && self.backups.good_ms > 0 {
            return Some((self.backups.good_ms, self.backups.place.clone()));
        }
        let counts = |record: &&Record| (record.is_copied || !needs_copy) && record.is_available(live);
        records.iter().find(counts).map(|record| (record.began_ms, record.place()))
    }

    /// The verdict for a cluster that was created at `created_ms`. If backups are `expected`, the default schedule applies
    /// until a host reports another, so that a timer that never runs is noticed.
    pub fn backup_verdict(
        &self,
        created_ms: u64,
        is_expected: bool,
        live: &[(NodeId, &str)],
    ) -> BackupVerdict {
        let requires_copy = self.requires_copy();
        let (good_ms, place) = self.good_backup(requires_copy, live).unwrap_or_default();
        let verdict = BackupVerdict { requires_copy, good_ms, place, ..BackupVerdict::default() };
        let ledger = &self.extension.ledger;
        let is_unreported = ledger.hosts.is_empty() && self.setting(BACKUP_EVERY).is_none();
        if is_unreported && self.backups.overdue_ms > 0 {
            return BackupVerdict { overdue_ms: self.backups.overdue_ms, ..verdict };
        }
        let presumed = (is_unreported && is_expected).then_some(Schedule::DEFAULT);
        let Some(schedule) = self.backup_schedule().or(presumed) else { return verdict };
        let period = schedule.period(good_ms);
        let missed = if good_ms > 0 { period.next_overdue_ms() } else { created_ms + period.grace_ms() };
        // Neither a lost backup nor a period whose run has failed waits for that deadline.
        let newest = ledger.records.iter().find(|record| record.is_copied || !requires_copy);
        let lost = newest.filter(|it| it.began_ms > good_ms && !it.is_available(live)).map(|it| it.began_ms);
        let failed =
            ledger.failure.as_ref().map(|it| it.at_ms).filter(|at| good_ms < schedule.period(*at).start_ms);
        let overdue_ms = lost.into_iter().chain(failed).fold(missed, u64::min);
        BackupVerdict { schedule: Some(schedule), overdue_ms, ..verdict }
    }
}

extensible!(BackupVerdict {
    1 => schedule: Maybe(Plain),
    2 => requires_copy: Flag,
    3 => good_ms: Amount,
    4 => place: Text(TEXT_LIMIT),
    5 => overdue_ms: Amount,
});
