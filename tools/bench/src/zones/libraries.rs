//! Runs BullMQ and ioredis in one process per zone. The processes last for all measurements, so that their JIT compilers
//! stay warm.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::Fallible;
use crate::closed_loop::{Load, Outcome};
use crate::hosts::{HOSTS, Hosts};
use crate::process::{LIBRARIES, Process};
use crate::system::thread_usage;

#[derive(Default)]
pub(super) struct Libraries(Vec<Process>);

impl Libraries {
    /// Fills a queue up to `backlog` jobs, and measures how fast a BullMQ worker in each zone processes them.
    pub(super) fn bullmq(&mut self, load: &Load<'_>, backlog: u64, duration: Duration) -> Fallible<Outcome> {
        let filled = self.ask(load, |zone| (zone == 0).then(|| format!("fill {backlog}")))?;
        let millis = 2 * duration.as_millis();
        let replicas = u8::from(load.awaits_replica);
        let jobs = |zone| load.clients.saturating_sub(zone).div_ceil(HOSTS).max(1);
        let outcome = self.ask(load, |zone| Some(format!("work {} {millis} {replicas}", jobs(zone))))?;
        Ok(Outcome { errors: filled.errors + outcome.errors, ..outcome })
    }

    /// Measures transactions whose callers all share one connection in the first zone of the load.
    pub(super) fn shared_connection(&mut self, load: &Load<'_>, duration: Duration) -> Fallible<Outcome> {
        let request = format!("transact {} {}", load.clients, 2 * duration.as_millis());
        let own = load.places[0] % usize::from(HOSTS);
        self.ask(load, |zone| (usize::from(zone) == own).then(|| request.clone()))
    }

    /// Sends the zones their requests, and adds up the answers.
    fn ask(&mut self, load: &Load<'_>, request: impl Fn(u16) -> Option<String>) -> Fallible<Outcome> {
        // An error drops the processes, since their answers may then be out of step.
        let mut processes = std::mem::take(&mut self.0);
        for zone in processes.len() as u16..HOSTS {
            let mut command = Hosts::Zones.command(zone, Path::new("bash"));
            command.args(["-ec", &format!("{LIBRARIES}; exec node tests/clients/apps/zone.js")]);
            processes.push(Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?));
        }
        // The address is the same in every zone.
        let address = load.system.addresses()[0];
        let mut outcome = Outcome::default();
        let (operations, times) = thread_usage(load.system, || {
            let mut asked = Vec::new();
            for (Process(child), zone) in processes.iter_mut().zip(0..) {
                if let (Some(request), Some(stdin)) = (request(zone), &mut child.stdin) {
                    writeln!(stdin, "{address} {request}")?;
                    asked.extend(&mut child.stdout);
                }
            }
            let mut operations = 0;
            for stdout in asked {
                let mut line = String::new();
                BufReader::new(stdout).read_line(&mut line)?;
                let [rate, done, errors] = Vec::from_iter(line.split_whitespace())[..] else {
                    return Err("a Node.js process has exited".into());
                };
                outcome.rate += rate.parse::<f64>()?;
                operations += done.parse::<u32>()?;
                outcome.errors += errors.parse::<u64>()?;
            }
            Ok(operations)
        })?;
        outcome.cost = times.iter().sum::<Duration>() / operations.max(1);
        self.0 = processes;
        Ok(outcome)
    }
}
