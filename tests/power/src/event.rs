//! The events that the guest reports over its serial line, one JSON value per line.

use std::io::Write as _;

use serde::{Deserialize, Serialize};

/// A write to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Write {
    /// The write's sequence number for its key, starting at 1. The stored value is derived from it.
    pub(crate) number: u64,
    /// The log index of the write's version. A key never changes its partition in this test.
    pub(crate) index: u64,
}

/// A daemon's own view of its state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) name: String,
    pub(crate) id: String,
    /// Whether the daemon has a cluster ID.
    pub(crate) has_cluster: bool,
    /// Whether every group has a leader, and all its replicas respond.
    pub(crate) is_whole: bool,
    pub(crate) is_checkpointing: bool,
    pub(crate) checkpoints: u64,
    pub(crate) wal_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The daemons' processes exist.
    Started,
    /// A key, and the write that a read found in it after the boot, before any new write.
    Found(usize, Option<Write>),
    /// Every key was read, and the load begins.
    Serving,
    Acknowledged(usize, Write),
    Report(Report),
    /// A line of a daemon's log, or an operation that failed without breaking a guarantee.
    Log(String),
    /// A violation that the guest can see by itself.
    Violation(String),
}

/// Sends events to the host in one write. Events sent just before a power cut may be lost.
pub(crate) fn send(events: impl IntoIterator<Item = Event>) {
    let lines: String =
        events.into_iter().map(|event| serde_json::to_string(&event).unwrap() + "\n").collect();
    std::io::stdout().write_all(lines.as_bytes()).unwrap();
}
