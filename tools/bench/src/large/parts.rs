//! The measurements that both systems undergo.

use std::time::Duration;

use redis::cmd;

use super::Options;
use super::maintenance::Maintenance;
use super::probe::{Probe, ranked_ports};
use crate::process::{lifetime_processor_time, now, temp_dir_in};
use crate::samples::{Samples, Unit};
use crate::{Fallible, client};

/// The number of SETs with whose median a flush is compared.
const SETS: usize = 201;

/// A part begins when no checkpoint runs.
pub(super) type Part = fn(&Options, &mut dyn Maintenance, &mut Samples) -> Fallible<()>;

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

/// Records how long `work` takes, and how a load on `ports` fares meanwhile.
fn observe(
    options: &Options,
    system: &mut dyn Maintenance,
    table: &mut Samples,
    (row, ports): (&str, &[u16]),
    work: impl FnOnce(&mut dyn Maintenance) -> Fallible<()>,
) -> Fallible<()> {
    let name = system.name();
    let probe = Probe { ports, records: options.records(), rate: options.rate.get() };
    let (took, load) = probe.during(row, || {
        let start = now();
        work(system).map(|()| start.elapsed())
    });
    let mut add =
        |figure: &str, unit, value| table.add_and_print(format!("{row}: {figure}"), &name, unit, value);
    if !ports.is_empty() {
        add("failed requests", Unit::Total, load.failed as f64);
    }
    add("time", Unit::Seconds, took?.as_secs_f64());
    if !ports.is_empty() {
        for (figure, quantile) in [("p99", 0.99), ("p99.9", 0.999), ("longest wait", 1.0)] {
            add(figure, Unit::Micros, load.percentile(quantile));
        }
    }
    Ok(())
}

/// Fails unless the store holds as many keys as were written.
fn expect_records(options: &Options, system: &mut dyn Maintenance) -> Fallible<()> {
    let found: u64 = cmd("DBSIZE").query(&mut client::connect(system.fastest()?)?)?;
    let keys = options.records().keys;
    if found < keys { Err(format!("the store holds only {found} of {keys} keys").into()) } else { Ok(()) }
}

fn rest(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    let (ports, _) = ranked_ports(system)?;
    let start = now();
    observe(options, system, table, ("At rest", &ports), |_| {
        options.wait("the end of --duration", || Ok(start.elapsed() >= options.duration))
    })
}

fn checkpoint(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    let (ports, _) = ranked_ports(system)?;
    system.begin_checkpoint(options)?;
    observe(options, system, table, ("Checkpoint", &ports), |system| system.await_checkpoints(options))
}

fn replace(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    let (mut ports, victim) = ranked_ports(system)?;
    // A single server stays, and gains a replica.
    ports.truncate((ports.len() - 1).max(1));
    observe(options, system, table, ("Replacing a node", &ports), |system| system.replace(options, victim))?;
    system.await_redundancy(options)
}

fn restart(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    let (mut ports, victim) = ranked_ports(system)?;
    ports.pop();
    system.prepare_restart(options, victim, false)?;
    observe(options, system, table, ("Restart", &ports), |system| system.restart(options, victim))?;
    system.await_redundancy(options)?;
    expect_records(options, system)
}

fn longest_log(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    const ROW: &str = "Restart with the longest log: processor time";
    let (_, victim) = ranked_ports(system)?;
    let log = system.prepare_restart(options, victim, true)?;
    system.restart(options, victim)?;
    let used = lifetime_processor_time(system.pids()[victim])?.as_secs_f64();
    let name = system.name();
    table.add_and_print(ROW, &name, Unit::Seconds, used);
    if let Some((other, baseline)) = table.medians(ROW).into_iter().find(|(column, _)| *column != name) {
        table.add_and_print(
            format!("{ROW}, to {other} after a rewrite"),
            &name,
            Unit::Ratio,
            used / baseline,
        );
    }
    if let Some(bytes) = log {
        table.add_and_print("Restart with the longest log: log", &name, Unit::Megabytes, bytes as f64 / 1e6);
    }
    system.await_redundancy(options)?;
    expect_records(options, system)
}

fn backup(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    let (ports, _) = ranked_ports(system)?;
    let dir = temp_dir_in(&options.dir)?;
    observe(options, system, table, ("Backup", &ports), |system| {
        system.backup(options, &dir.path().join("backup"))
    })
}

fn restore(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    let dir = temp_dir_in(&options.dir)?;
    let file = dir.path().join("backup");
    system.backup(options, &file)?;
    system.discard()?;
    observe(options, system, table, ("Restore", &[]), |system| system.restore(options, &file))?;
    expect_records(options, system)
}

fn flush(options: &Options, system: &mut dyn Maintenance, table: &mut Samples) -> Fallible<()> {
    if expect_records(options, system).is_err() {
        system.store(options.records())?;
        system.await_checkpoints(options)?;
    }
    let mut connection = client::connect(system.fastest()?)?;
    connection.set_read_timeout(Some(options.timeout))?;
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
    let name = system.name();
    table.add_and_print("FLUSHDB ASYNC: time", &name, Unit::Micros, took.as_secs_f64() * 1e6);
    table.add_and_print("FLUSHDB ASYNC: in SETs", &name, Unit::Ratio, took.div_duration_f64(sets[SETS / 2]));
    Ok(())
}
