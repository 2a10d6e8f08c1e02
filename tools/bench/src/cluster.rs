//! Our own system, for the time of a measurement.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use crate::process::{self, Process};

/// The daemon beside this program.
pub(crate) fn haystackd() -> Result<PathBuf, String> {
    let mut daemon = std::env::current_exe().map_err(|error| error.to_string())?;
    daemon.set_file_name("haystackd");
    if !daemon.is_file() {
        return Err(format!("{} does not exist; build it first", daemon.display()));
    }
    Ok(daemon)
}

/// A local cluster, which ends when this is dropped.
pub(crate) struct Cluster {
    addresses: Vec<SocketAddr>,
    processes: Vec<u32>,
    _dev: Process,
}

impl Cluster {
    /// `haystackd dev` with these flags, once it is ready.
    ///
    /// # Errors
    /// If it is not built, or does not become ready.
    pub(crate) fn start(flags: &[&str]) -> Result<Self, String> {
        let daemon = haystackd()?;
        let started = Process::start(&daemon, |command| {
            command.args(["dev", "--port", "0"]).args(flags).stdout(Stdio::piped());
            // Otherwise only root may read the memory maps of the daemons.
            command.env("HAYSTACK_DUMPABLE", "1");
        });
        let mut dev = started.map_err(|error| format!("{}: {error}", daemon.display()))?;
        let output = dev.0.stdout.take().ok_or("no output")?;
        let mut cluster = Self { addresses: Vec::new(), processes: Vec::new(), _dev: dev };
        for line in BufReader::new(output).lines() {
            let line = line.map_err(|error| error.to_string())?;
            let words: Vec<&str> = line.split_whitespace().collect();
            if let [_, addr, "process", process] = words[..] {
                cluster.addresses.push(addr.parse().map_err(|_| format!("no address: {line}"))?);
                cluster.processes.push(process.parse().map_err(|_| format!("no process: {line}"))?);
            }
            if line.starts_with("ready") {
                return Ok(cluster);
            }
        }
        Err("the cluster exited before it was ready".to_owned())
    }

    /// Where its daemons are.
    pub(crate) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// What the busiest daemon takes of a core when nobody asks for anything, once it has settled.
    ///
    /// # Errors
    /// If one has ended.
    pub(crate) fn idle(&self, settling: Duration, duration: Duration) -> Result<f64, String> {
        let taken =
            || self.processes.iter().copied().map(process::processor_time).collect::<Result<Vec<_>, _>>();
        process::pause(settling);
        let before = taken()?;
        process::pause(duration);
        let most = taken()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before)).max();
        Ok(most.unwrap_or_default().as_secs_f64() / duration.as_secs_f64())
    }

    /// Resident memory of the largest daemon, in MB.
    ///
    /// # Errors
    /// If one has ended.
    pub(crate) fn resident(&self) -> Result<f64, String> {
        let all = self.processes.iter();
        all.copied()
            .try_fold(0.0, |largest: f64, process| Ok(largest.max(process::memory(process, "VmRSS:")?)))
    }
}
