//! What the directory records about the scheduled backups (daemon/coordinator/src/shared.rs).

use super::directory::{NAME_LIMIT, NODES_LIMIT};
use super::format::{Amount, Flag, Many, Maybe, Plain, Text, extensible, record};
use crate::ids::NodeId;

/// The most backups that a [`Ledger`] remembers.
pub const RECORDS_LIMIT: usize = 64;
/// The most bytes of a path, or of the description of a failure.
pub const NOTE_LIMIT: usize = 512;
const NOTE: Text = Text(NOTE_LIMIT);
const HOUR_MS: u64 = 3_600_000;

/// The cluster's setting for the time between backups, in milliseconds. With 0, there are none.
pub const BACKUP_EVERY: &str = "backup_every";
/// The cluster's setting for the time of day at which a backup is due, in milliseconds.
pub const BACKUP_AT: &str = "backup_at";
/// The cluster's setting for whether a backup counts only once it is copied, 0 or 1.
pub const BACKUP_COPY: &str = "backup_copy";

/// When backups are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Schedule {
    /// The time between backups.
    pub every_ms: u64,
    /// The time of day in UTC.
    pub at_ms: u64,
}

/// The time in which the cluster takes one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// When the backup is due, in milliseconds since 1970.
    pub start_ms: u64,
    /// The time until the next one is due.
    pub length_ms: u64,
}

impl Schedule {
    /// The schedule of an unchanged `backup.conf`.
    pub const DEFAULT: Self = Self { every_ms: 24 * HOUR_MS, at_ms: 3 * HOUR_MS };

    /// The period that contains this time.
    pub fn period(self, unix_ms: u64) -> Period {
        let length_ms = self.every_ms.max(1);
        Period { start_ms: unix_ms - unix_ms.saturating_sub(self.at_ms) % length_ms, length_ms }
    }
}

impl Period {
    /// How long a backup may take from the start of its period, including the wait for a timer.
    pub const fn grace_ms(self) -> u64 {
        HOUR_MS + self.length_ms / 8
    }

    /// When the backup of the next period is overdue.
    pub const fn next_overdue_ms(self) -> u64 {
        self.start_ms + self.length_ms + self.grace_ms()
    }
}

/// What the runs of `backup --scheduled` have reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The settings of each host, in the order of their names.
    pub hosts: Vec<HostReport>,
    /// The latest backups, newest first.
    pub records: Vec<Record>,
    /// The latest run that has failed.
    pub failure: Option<FailedRun>,
    /// Whether any host has ever had a `copy` command. The requirement must outlast the only host that met it.
    pub has_had_copy: bool,
}

/// What a host's `backup.conf` says, apart from the command itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostReport {
    /// The name of the host's first node. It is empty for a machine without one, such as a CronJob's pod.
    pub host: String,
    /// `None` if the host takes no backups.
    pub schedule: Option<Schedule>,
    /// Whether the host copies its backups elsewhere.
    pub has_copy: bool,
    /// Why the file is unusable, or empty. The other fields are then those of the last usable one.
    pub problem: String,
}

/// A backup that was complete and verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// When it began, in milliseconds since 1970.
    pub began_ms: u64,
    /// As in [`HostReport::host`].
    pub host: String,
    /// That node, if it is durable. A host that returns with another ID may have lost its disks.
    pub node: Option<NodeId>,
    /// The backup's directory.
    pub path: String,
    /// Whether the host's `copy` command has succeeded.
    pub is_copied: bool,
    /// Whether the directory was there at the host's latest run.
    pub is_present: bool,
}

/// A run that did not end with a good backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRun {
    /// When it ended, in milliseconds since 1970.
    pub at_ms: u64,
    /// As in [`HostReport::host`].
    pub host: String,
    /// The error message.
    pub message: String,
}

impl Record {
    /// Whether a restore could use the backup, while these nodes are `live`.
    pub fn is_available(&self, live: &[(NodeId, &str)]) -> bool {
        let is_host =
            |(node, name): &(NodeId, &str)| self.node.map_or(self.host == *name, |own| own == *node);
        self.is_copied || self.is_present && (self.host.is_empty() || live.iter().any(is_host))
    }

    /// The host and the path.
    pub fn place(&self) -> String {
        if self.host.is_empty() { self.path.clone() } else { format!("{}:{}", self.host, self.path) }
    }
}

record!(Schedule { every_ms: Amount, at_ms: Amount });
record!(HostReport { host: Text(NAME_LIMIT), schedule: Maybe(Plain), has_copy: Flag, problem: NOTE });
record!(Record {
    began_ms: Amount,
    host: Text(NAME_LIMIT),
    node: Maybe(Plain),
    path: NOTE,
    is_copied: Flag,
    is_present: Flag
});
record!(FailedRun { at_ms: Amount, host: Text(NAME_LIMIT), message: NOTE });
extensible!(Ledger {
    1 => hosts: Many::cut(NODES_LIMIT + 1, 4, Plain),
    2 => records: Many::cut(RECORDS_LIMIT, 6, Plain),
    3 => failure: Maybe(Plain),
    4 => has_had_copy: Flag,
});
