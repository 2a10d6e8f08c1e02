//! Measures the daemons of a `haystackd dev` cluster.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use haystack_e2e::Dev;

use crate::process;

/// The path of an executable in the same directory as this program.
pub(crate) fn program(name: &str) -> Result<PathBuf, String> {
    process::program_in(None, name)
}

/// A local cluster that is stopped on drop.
pub(crate) struct Cluster {
    addresses: Vec<SocketAddr>,
    processes: Vec<u32>,
    /// `None` only during `drop`.
    dev: Option<Dev>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Wait for the daemons to exit, so that they do not disturb the next measurement.
        self.dev.take().map(Dev::stop);
    }
}

impl Cluster {
    /// Starts `haystackd dev` with `flags`, and waits until it is ready.
    ///
    /// # Errors
    /// If `haystackd` has not been built.
    pub(crate) fn start(flags: &[&str]) -> Result<Self, String> {
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "TERM"])
            .arg(program("haystackd")?)
            .args(["dev", "--port", "0"])
            .args(flags);
        // Without `HAYSTACK_DUMPABLE`, only root may read the memory maps of the daemons.
        let dev =
            Dev::spawn(command.env("HAYSTACK_DUMPABLE", "1").stdin(Stdio::null()).stdout(Stdio::piped()));
        let daemons =
            dev.daemons.values().map(|(addr, pid)| addr.parse::<SocketAddr>().map(|addr| (addr, *pid)));
        let (addresses, processes) = daemons.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        Ok(Self { addresses, processes, dev: Some(dev) })
    }

    pub(crate) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The fraction of a core that the busiest daemon uses without load, measured after `settling`.
    ///
    /// # Errors
    /// If a daemon has exited.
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
    /// If a daemon has exited.
    pub(crate) fn resident(&self) -> Result<f64, String> {
        let all = self.processes.iter();
        all.copied()
            .try_fold(0.0, |largest: f64, process| Ok(largest.max(process::memory(process, "VmRSS:")?)))
    }
}
