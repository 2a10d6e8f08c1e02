//! The measurements that both systems undergo.

use std::fmt::Display;
use std::time::Duration;

use redis::cmd;

use super::Options;
use super::maintenance::Maintenance;
use super::probe::{during, ranked_ports};
use crate::process::{TIMEOUT, lifetime_processor_time, now, temp_dir_in, wait};
use crate::samples::{Samples, Unit};
use crate::{Fallible, client};

/// The number of SETs with whose median a flush is compared.
const SETS: usize = 201;

/// A part begins when no checkpoint runs.
pub(super) type Part = fn(&mut Trial<'_>) -> Fallible<()>;

/// Every part, with its name on the command line. Those that discard data are last.
pub(super) const PARTS: [(&str, Part); 8] = [
    ("rest", rest),
    ("checkpoint", checkpoint),
    ("replace", replace),
    ("restart", restart),
    ("longest-log", longest_log),
    ("backup", backup),
    ("restore", restore),
    ("flush", flush),
];

/// One run of a part on one system.
pub(super) struct Trial<'a> {
    pub(super) options: &'a Options,
    pub(super) system: &'a mut dyn Maintenance,
    pub(super) table: &'a mut Samples,
}

impl Trial<'_> {
    fn add(&mut self, row: impl Display, unit: Unit, value: f64) {
        self.table.add_and_print(row, self.system.name(), unit, value);
    }

    /// Records how long `work` takes, and how a load on `ports` fares meanwhile.
    fn observe(
        &mut self,
        row: &str,
        ports: &[u16],
        work: impl FnOnce(&mut dyn Maintenance) -> Fallible<()>,
    ) -> Fallible<()> {
        let (took, load) = during(row, ports, self.options.records(), || {
            let start = now();
            work(self.system).map(|()| start.elapsed())
        });
        if !ports.is_empty() {
            self.add(format!("{row}: failed requests"), Unit::Total, load.failed as f64);
        }
        self.add(format!("{row}: time"), Unit::Seconds, took?.as_secs_f64());
        if !ports.is_empty() {
            for (figure, quantile) in [("p99", 0.99), ("p99.9", 0.999), ("longest wait", 1.0)] {
                self.add(format!("{row}: {figure}"), Unit::Micros, load.percentile(quantile));
            }
        }
        Ok(())
    }

    /// Fails unless the store holds as many keys as were written.
    fn expect_records(&self) -> Fallible<()> {
        let found: u64 = cmd("DBSIZE").query(&mut client::connect(self.system.fastest()?)?)?;
        let keys = self.options.records().keys;
        if found < keys { Err(format!("the store holds only {found} of {keys} keys").into()) } else { Ok(()) }
    }
}

fn rest(trial: &mut Trial<'_>) -> Fallible<()> {
    let (ports, _) = ranked_ports(trial.system)?;
    let start = now();
    let duration = trial.options.duration;
    trial.observe("At rest", &ports, |_| wait("the end of --duration", || Ok(start.elapsed() >= duration)))
}

fn checkpoint(trial: &mut Trial<'_>) -> Fallible<()> {
    let (ports, _) = ranked_ports(trial.system)?;
    trial.system.begin_checkpoint()?;
    trial.observe("Checkpoint", &ports, |system| system.await_checkpoints())
}

fn replace(trial: &mut Trial<'_>) -> Fallible<()> {
    let (mut ports, victim) = ranked_ports(trial.system)?;
    // A single server stays, and gains a replica.
    ports.truncate((ports.len() - 1).max(1));
    trial.observe("Replacing a node", &ports, |system| system.replace(victim))?;
    trial.system.await_redundancy()
}

fn restart(trial: &mut Trial<'_>) -> Fallible<()> {
    let (mut ports, victim) = ranked_ports(trial.system)?;
    ports.pop();
    trial.system.prepare_restart(victim, None)?;
    trial.observe("Restart", &ports, |system| system.restart(victim))?;
    trial.system.await_redundancy()?;
    trial.expect_records()
}

fn longest_log(trial: &mut Trial<'_>) -> Fallible<()> {
    const ROW: &str = "Restart with the longest log: processor time";
    let (_, victim) = ranked_ports(trial.system)?;
    let log = trial.system.prepare_restart(victim, Some(trial.options.records()))?;
    trial.system.restart(victim)?;
    let used = lifetime_processor_time(trial.system.pids()[victim])?.as_secs_f64();
    let name = trial.system.name();
    trial.add(ROW, Unit::Seconds, used);
    if let Some((other, baseline)) = trial.table.medians(ROW).into_iter().find(|(column, _)| *column != name)
    {
        trial.add(format!("{ROW}, to {other} after a rewrite"), Unit::Ratio, used / baseline);
    }
    if let Some(bytes) = log {
        trial.add("Restart with the longest log: log", Unit::Megabytes, bytes as f64 / 1e6);
    }
    trial.system.await_redundancy()?;
    trial.expect_records()
}

fn backup(trial: &mut Trial<'_>) -> Fallible<()> {
    let (ports, _) = ranked_ports(trial.system)?;
    let dir = temp_dir_in(&trial.options.common.dir)?;
    trial.observe("Backup", &ports, |system| system.backup(&dir.path().join("backup")))
}

fn restore(trial: &mut Trial<'_>) -> Fallible<()> {
    let dir = temp_dir_in(&trial.options.common.dir)?;
    let file = dir.path().join("backup");
    trial.system.backup(&file)?;
    trial.system.discard()?;
    trial.observe("Restore", &[], |system| system.restore(&file))?;
    trial.expect_records()
}

fn flush(trial: &mut Trial<'_>) -> Fallible<()> {
    if trial.expect_records().is_err() {
        trial.system.store(trial.options.records())?;
        trial.system.await_checkpoints()?;
    }
    let mut connection = client::connect(trial.system.fastest()?)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    let mut time = |command: &redis::Cmd| {
        let start = now();
        command.exec(&mut connection).map(|()| start.elapsed())
    };
    let sets = (0..SETS).map(|number| time(cmd("SET").arg("timed").arg(number)));
    let mut sets = sets.collect::<Result<Vec<Duration>, _>>()?;
    sets.sort_unstable();
    let took = time(cmd("FLUSHDB").arg("ASYNC"))?;
    let left: u64 = cmd("DBSIZE").query(&mut connection)?;
    if left > 0 {
        return Err(format!("{left} keys are left after the flush").into());
    }
    trial.add("FLUSHDB ASYNC: time", Unit::Micros, took.as_secs_f64() * 1e6);
    trial.add("FLUSHDB ASYNC: in SETs", Unit::Ratio, took.div_duration_f64(sets[SETS / 2]));
    Ok(())
}
