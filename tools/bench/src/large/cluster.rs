//! Three durable daemons with the settings of `haystackctl init`, whose data fills 60 % of their memory limit.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client::{GroupId, GroupStatus, LogIndex};
use tempfile::TempDir;

use super::system::System;
use super::{Bench, Fallible};
use crate::daemons::{Daemons, counter, partitions};
use crate::fill::{Records, Writer};
use crate::hosts::{HOSTS, Hosts};
use crate::pipelines;
use crate::process::{lifetime_processor_time, now};
use crate::variants::{Partitions, Variant};

const VARIANT: Variant = Variant { partitions: Partitions::Auto, durable: true, binaries: None };
const FULL_PERCENT: u64 = 60;
/// The least memory limit, which leaves a small store room for the data of the parts.
const LIMIT_MIN_MIB: u64 = 256;
const CONNECTIONS: usize = 8;
/// The size of the values that fill the log cheaply, and the number that is written between two looks at the metrics.
const LONG_VALUE: usize = 100_000;
const LONG_WRITES: usize = 80;
/// The depth of the pipelines of small writes, and their number between two looks at the metrics.
const DEPTH: usize = 500;
const SMALL_PIPELINES: usize = 16;
/// The time without a checkpoint after which the last one counts as ended. Partitions and nodes write theirs in turn.
const QUIET: Duration = Duration::from_millis(300);

pub(super) struct Cluster<'a> {
    bench: Bench<'a>,
    records: Records,
    pub(super) daemons: Daemons,
    victim: usize,
    backups: TempDir,
}

impl<'a> Cluster<'a> {
    pub(super) fn start(bench: Bench<'a>, records: Records) -> Fallible<Self> {
        let daemons = bootstrap(bench, records)?;
        let backups = tempfile::Builder::new().prefix("haystack-bench-").tempdir_in(&bench.options.dir)?;
        let mut cluster = Self { bench, records, daemons, victim: 0, backups };
        cluster.fill()?;
        eprintln!("keys and bytes of each partition: {:?}", cluster.daemons.partition_sizes()?);
        Ok(cluster)
    }

    fn backup_file(&self) -> String {
        self.backups.path().join("backup").display().to_string()
    }

    fn ctl(&self, args: &[&str]) -> Fallible<()> {
        let timeout = format!("--timeout={}ms", self.bench.options.timeout.as_millis());
        Ok(self.daemons.ctl(&[args, &[&timeout]].concat()).map(drop)?)
    }

    /// Waits until every Redis port serves reads.
    fn await_ports(&self) -> Fallible<()> {
        let read = |daemon| {
            let server = Hosts::Loopback.addr(0, self.bench.options.port + daemon);
            redis::cmd("EXISTS").arg("ready").exec(&mut pipelines::connect(server)?)
        };
        self.bench.wait("the Redis ports", || Ok((0..HOSTS).try_for_each(read).is_ok()))
    }

    /// Kills the victim and starts it again. Returns once it has applied all that was decided before.
    fn revive(&mut self, decided: &BTreeMap<GroupId, LogIndex>, loses_disk: bool) -> Fallible<()> {
        self.daemons.restart(self.victim, loses_disk);
        self.bench.wait("the node to catch up", || {
            self.daemons.check()?;
            let Ok(status) = self.daemons.status(self.victim) else { return Ok(false) };
            let has_applied = |(id, index): (&GroupId, &LogIndex)| {
                let replicas =
                    partitions(&status).filter(|group| group.group == *id).flat_map(|it| &it.replicas);
                let mut own = replicas.filter(|replica| replica.node == status.node);
                own.any(|replica| replica.report.is_some_and(|report| report.applied >= *index))
            };
            Ok(decided.iter().all(has_applied))
        })
    }

    /// Each partition's decided index.
    fn decided(&self) -> Fallible<BTreeMap<GroupId, LogIndex>> {
        let highest = |group: &GroupStatus| {
            let reports = group.replicas.iter().filter_map(|replica| replica.report);
            Some((group.group, reports.map(|report| report.decided).max()?))
        };
        let all: Option<_> = partitions(&self.daemons.status(self.victim)?).map(highest).collect();
        Ok(all.ok_or("a partition has no replica that answers")?)
    }

    /// Overwrites records until the victim is far into a checkpoint, and returns the bytes of its log.
    fn lengthen_log(&mut self) -> Fallible<u64> {
        const WRITTEN: &str = "storage.checkpoint_written_bytes";
        let server = Hosts::Loopback.addr(0, self.ports()?[0]);
        let mut writer = Writer::new(self.records.value);
        // The values are random, so a checkpoint is larger than they are.
        let mut wanted = self.records.keys * self.records.value as u64;
        let mut before = counter(&[self.daemons.status(self.victim)?], WRITTEN);
        let mut log = 0;
        self.bench.repeat("a checkpoint", || {
            pipelines::send(server, CONNECTIONS, 0..SMALL_PIPELINES, |_, pipeline| {
                for _ in 0..DEPTH {
                    let number = writer.rng.below(self.records.keys);
                    writer.set_expiring(number, pipeline);
                }
            })?;
            let status = [self.daemons.status(self.victim)?];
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
}

fn bootstrap(bench: Bench<'_>, records: Records) -> Fallible<Daemons> {
    let limit = ((records.bytes() * 100 / FULL_PERCENT) >> 20).max(LIMIT_MIN_MIB);
    let settings = format!("memory_limit = '{limit}MiB'\n");
    Ok(Daemons::with_redis_ports(VARIANT, &bench.options.dir, &settings, bench.options.port, bench.over)?)
}

impl System for Cluster<'_> {
    fn name(&self) -> String {
        VARIANT.to_string()
    }

    /// The victim is the daemon that leads the fewest partitions.
    fn ports(&mut self) -> Fallible<Vec<u16>> {
        let ranked = self.daemons.by_leadership()?;
        self.victim = ranked[usize::from(HOSTS) - 1];
        Ok(ranked.into_iter().map(|daemon| self.bench.options.port + daemon as u16).collect())
    }

    fn fill(&mut self) -> Fallible<()> {
        Ok(self.daemons.store(self.records, self.bench.over)?)
    }

    fn begin_checkpoint(&mut self) -> Fallible<()> {
        let server = Hosts::Loopback.addr(0, self.ports()?[0]);
        let mut writer = Writer::new(LONG_VALUE);
        let mut observe = self.daemons.observer()?;
        self.bench.repeat("a checkpoint", || {
            pipelines::send(server, CONNECTIONS, 0..LONG_WRITES, |number, pipeline| {
                writer.write(&[b"SET", format!("long:{}", number % CONNECTIONS).as_bytes()], pipeline);
            })?;
            Ok(counter(&observe()?, "storage.checkpointing") > 0)
        })
    }

    fn await_checkpoints(&mut self) -> Fallible<()> {
        let mut observe = self.daemons.observer()?;
        let mut last_seen = now();
        self.bench.wait("the end of a checkpoint", || {
            if counter(&observe()?, "storage.checkpointing") > 0 {
                last_seen = now();
            }
            Ok(last_seen.elapsed() > QUIET)
        })
    }

    fn replace(&mut self) -> Fallible<()> {
        self.revive(&self.decided()?, true)
    }

    fn prepare_restart(&mut self, wants_longest_log: bool) -> Fallible<Option<u64>> {
        wants_longest_log.then(|| self.lengthen_log()).transpose()
    }

    fn restart(&mut self) -> Fallible<Duration> {
        self.revive(&self.decided()?, false)?;
        Ok(lifetime_processor_time(self.daemons.pids()[self.victim])?)
    }

    fn await_redundancy(&mut self) -> Fallible<()> {
        self.ctl(&["rolling-check", "--wait"])?;
        self.await_ports()
    }

    fn backup(&mut self) -> Fallible<()> {
        self.ctl(&["backup", "--force", &self.backup_file()])
    }

    fn prepare_restore(&mut self) -> Fallible<()> {
        if !std::fs::exists(self.backup_file())? {
            self.backup()?;
        }
        // The new cluster needs the ports and the memory of the old one.
        self.daemons.kill();
        self.daemons = bootstrap(self.bench, self.records)?;
        Ok(self.daemons.await_rest(self.bench.over)?)
    }

    fn restore(&mut self) -> Fallible<()> {
        self.ctl(&["restore", &self.backup_file()])?;
        self.await_ports()
    }
}
