//! The measurements that both systems undergo.

use std::time::Duration;

use redis::cmd;

use super::probe::Probe;
use super::system::System;
use super::{Bench, Fallible};
use crate::hosts::Hosts;
use crate::pipelines::connect;
use crate::process::now;
use crate::samples::{Samples, Unit};

/// The number of SETs with whose median a flush is compared.
const SETS: usize = 201;

pub(super) type Part = fn(Bench<'_>, &mut dyn System, &mut Samples) -> Fallible<()>;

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
    bench: Bench<'_>,
    system: &mut dyn System,
    table: &mut Samples,
    (row, ports): (&str, &[u16]),
    work: impl FnOnce(&mut dyn System) -> Fallible<()>,
) -> Fallible<()> {
    let name = system.name();
    let probe = Probe { ports, records: bench.records(), rate: bench.options.rate.get() };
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
fn expect_records(bench: Bench<'_>, system: &mut dyn System) -> Fallible<()> {
    let found: u64 = cmd("DBSIZE").query(&mut connect(Hosts::Loopback.addr(0, system.ports()?[0]))?)?;
    let keys = bench.records().keys;
    if found < keys { Err(format!("the store holds only {found} of {keys} keys").into()) } else { Ok(()) }
}

fn rest(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    system.await_checkpoints()?;
    let ports = system.ports()?;
    let start = now();
    observe(bench, system, table, ("At rest", &ports), |_| {
        bench.wait("the end of --duration", || Ok(start.elapsed() >= bench.options.duration))
    })
}

fn checkpoint(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    system.await_checkpoints()?;
    let ports = system.ports()?;
    system.begin_checkpoint()?;
    observe(bench, system, table, ("Checkpoint", &ports), |system| system.await_checkpoints())
}

fn replace(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    system.await_checkpoints()?;
    let mut ports = system.ports()?;
    // A single server stays, and gains a replica.
    ports.truncate((ports.len() - 1).max(1));
    observe(bench, system, table, ("Replacing a node", &ports), |system| system.replace())?;
    system.await_redundancy()
}

fn restart(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    system.await_checkpoints()?;
    let mut ports = system.ports()?;
    ports.pop();
    system.prepare_restart(false)?;
    observe(bench, system, table, ("Restart", &ports), |system| system.restart().map(drop))?;
    system.await_redundancy()?;
    expect_records(bench, system)
}

fn longest_log(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    const ROW: &str = "Restart with the longest log: processor time";
    system.await_checkpoints()?;
    let log = system.prepare_restart(true)?;
    let used = system.restart()?.as_secs_f64();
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
    system.await_redundancy()?;
    expect_records(bench, system)
}

fn backup(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    system.await_checkpoints()?;
    let ports = system.ports()?;
    observe(bench, system, table, ("Backup", &ports), |system| system.backup())
}

fn restore(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    system.prepare_restore()?;
    observe(bench, system, table, ("Restore", &[]), |system| system.restore())?;
    expect_records(bench, system)
}

fn flush(bench: Bench<'_>, system: &mut dyn System, table: &mut Samples) -> Fallible<()> {
    if expect_records(bench, system).is_err() {
        system.fill()?;
    }
    system.await_checkpoints()?;
    let mut connection = connect(Hosts::Loopback.addr(0, system.ports()?[0]))?;
    connection.set_read_timeout(Some(bench.options.timeout))?;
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
