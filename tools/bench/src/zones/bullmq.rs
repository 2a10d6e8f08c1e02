//! Runs one BullMQ worker per zone. The processes last for all measurements, so that their JIT compilers stay warm.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::Fallible;
use crate::closed_loop::{Load, Outcome};
use crate::hosts::{HOSTS, Hosts};
use crate::process::{LIBRARIES, Process};

#[derive(Default)]
pub(super) struct BullMq(Vec<Process>);

impl BullMq {
    /// Fills the queue up to `backlog` jobs, and measures how fast they are processed.
    pub(super) fn run(&mut self, load: &Load<'_>, backlog: u64, duration: Duration) -> Fallible<Outcome> {
        // An error drops the processes, since their answers may then be out of step.
        let mut workers = std::mem::take(&mut self.0);
        for zone in workers.len() as u16..HOSTS {
            let mut command = Hosts::Zones.command(zone, Path::new("bash"));
            command.args(["-ec", &format!("{LIBRARIES}; exec node tests/clients/apps/bullmq_zone.js")]);
            workers.push(Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?));
        }
        // The address is the same in every zone.
        let address = load.system.addresses()[0];
        let millis = 2 * duration.as_millis();
        let mut outcome = Outcome::default();
        ask(&mut workers, &mut outcome, |zone| {
            format!("fill {address} {}", if zone == 0 { backlog } else { 0 })
        })?;
        ask(&mut workers, &mut outcome, |zone| {
            format!("work {address} {} {millis}", (load.clients - zone).div_ceil(HOSTS))
        })?;
        self.0 = workers;
        Ok(outcome)
    }
}

/// Sends each zone its request, and adds up the answers.
fn ask(workers: &mut [Process], outcome: &mut Outcome, request: impl Fn(u16) -> String) -> Fallible<()> {
    for (stdin, zone) in workers.iter_mut().flat_map(|worker| &mut worker.0.stdin).zip(0..) {
        writeln!(stdin, "{}", request(zone))?;
    }
    outcome.rate = 0.0;
    for stdout in workers.iter_mut().flat_map(|worker| &mut worker.0.stdout) {
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line)?;
        let (rate, errors) = line.trim().split_once(' ').ok_or("a BullMQ process has exited")?;
        outcome.rate += rate.parse::<f64>()?;
        outcome.errors += errors.parse::<u64>()?;
    }
    Ok(())
}
