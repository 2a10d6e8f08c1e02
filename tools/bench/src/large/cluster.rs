//! The maintenance of three durable daemons.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::path::Path;
use std::time::Duration;

use haystack_client::{GroupId, GroupStatus, LogIndex};

use super::maintenance::Maintenance;
use crate::Fallible;
use crate::client;
use crate::fill::{Records, expiring_set};
use crate::process::{now, repeat, wait};
use crate::system::{Daemons, System as _, counter, partitions};

const CONNECTIONS: usize = 8;
/// A write that fills the log cheaply, and the number of those between two looks at the metrics.
const LONG_WRITE: &str = "SET long:<random:0..8> <noise:100000>";
const LONG_WRITES: usize = 80;
/// The depth of the pipelines of small writes, and their number between two looks at the metrics.
const DEPTH: usize = 500;
const SMALL_PIPELINES: usize = 16;
/// The time without a checkpoint after which the last one counts as ended. Partitions and nodes write theirs in turn.
const QUIET: Duration = Duration::from_millis(300);

/// Kills the victim and starts it again. Returns once it has applied all that was decided before.
fn revive(daemons: &mut Daemons, victim: usize, loses_disk: bool) -> Fallible<()> {
    let highest = |group: &GroupStatus| {
        let reports = group.replicas.iter().filter_map(|replica| replica.report);
        Some((group.group, reports.map(|report| report.decided).max()?))
    };
    let decided: Option<BTreeMap<_, _>> = partitions(&daemons.status(victim)?).map(highest).collect();
    let decided = decided.ok_or("a partition has no replica that answers")?;
    daemons.kill_and_start(victim, loses_disk);
    wait("the node to catch up", || {
        daemons.check()?;
        let Ok(status) = daemons.status(victim) else { return Ok(false) };
        let has_applied = |(id, index): (&GroupId, &LogIndex)| {
            let replicas = partitions(&status).filter(|group| group.group == *id).flat_map(|it| &it.replicas);
            let mut own = replicas.filter(|replica| replica.node == status.node);
            own.any(|replica| replica.report.is_some_and(|report| report.applied >= *index))
        };
        Ok(decided.iter().all(has_applied))
    })
}

/// Overwrites records until the victim is far into a checkpoint, and returns the bytes of its log.
fn lengthen_log(daemons: &Daemons, Records { keys, value }: Records, victim: usize) -> Fallible<u64> {
    const WRITTEN: &str = "storage.checkpoint_written_bytes";
    let server = daemons.fastest()?;
    let set = expiring_set(&format!("<record:0..{keys}>"), value);
    // The values are random, so a checkpoint is larger than they are.
    let mut wanted = keys * value as u64;
    let mut before = counter(&[daemons.status(victim)?], WRITTEN);
    let mut log = 0;
    repeat("a checkpoint", Duration::ZERO, || {
        client::send_templates(server, CONNECTIONS, DEPTH, repeat_n(&set, SMALL_PIPELINES * DEPTH))?;
        let status = [daemons.status(victim)?];
        let written = counter(&status, WRITTEN) - before;
        let is_running = counter(&status, "storage.checkpointing") > 0;
        log = counter(&status, "storage.wal_bytes");
        if written >= wanted && !is_running {
            // The checkpoint has ended between two looks, so stop earlier in the next one.
            before += written;
            wanted /= 2;
            return Ok(false);
        }
        Ok(written >= wanted)
    })?;
    Ok(log)
}

impl Maintenance for Daemons {
    fn begin_checkpoint(&mut self) -> Fallible<()> {
        let server = self.fastest()?;
        let mut observe = self.observer()?;
        repeat("a checkpoint", Duration::ZERO, || {
            client::send_templates(server, CONNECTIONS, 1, repeat_n(LONG_WRITE, LONG_WRITES))?;
            Ok(counter(&observe()?, "storage.checkpointing") > 0)
        })
    }

    fn await_checkpoints(&mut self) -> Fallible<()> {
        let mut observe = self.observer()?;
        let mut last_seen = now();
        wait("the end of a checkpoint", || {
            if counter(&observe()?, "storage.checkpointing") > 0 {
                last_seen = now();
            }
            Ok(last_seen.elapsed() > QUIET)
        })
    }

    fn replace(&mut self, victim: usize) -> Fallible<()> {
        revive(self, victim, true)
    }

    fn prepare_restart(&mut self, victim: usize, overwritten: Option<Records>) -> Fallible<Option<u64>> {
        overwritten.map(|records| lengthen_log(self, records, victim)).transpose()
    }

    fn restart(&mut self, victim: usize) -> Fallible<()> {
        revive(self, victim, false)
    }

    fn await_redundancy(&mut self) -> Fallible<()> {
        self.ctl(&["rolling-check", "--wait"])?;
        wait("the Redis ports", || Ok(self.serves_redis()))
    }

    fn backup(&mut self, file: &Path) -> Fallible<()> {
        self.ctl(&["backup", &file.to_string_lossy()]).map(drop)
    }

    fn discard(&mut self) -> Fallible<()> {
        self.start_anew()
    }

    fn restore(&mut self, file: &Path) -> Fallible<()> {
        self.ctl(&["restore", &file.to_string_lossy()])?;
        wait("the Redis ports", || Ok(self.serves_redis()))
    }
}
