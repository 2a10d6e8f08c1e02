//! A handle to `haystackd dev`, which launches and supervises its own daemons.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use rustix::process::Signal;

use crate::process::{Process, haystackd};
use crate::{ctl_command, ports, signal};

/// A running `haystackd dev`, which is killed when dropped.
#[derive(Debug)]
pub struct Dev {
    /// The supervising process.
    pub process: Process,
    /// The address and process ID of each daemon, by name.
    pub daemons: BTreeMap<String, (String, u32)>,
}

impl Dev {
    /// Starts a cluster on reserved ports, and waits until it is ready.
    pub fn start(flags: &[&str]) -> Self {
        Self::spawn(haystackd(&["dev", "--port", &ports::reserve().to_string()]).args(flags))
    }

    /// Like [`Dev::start`], with a complete `haystackd dev` command.
    pub fn spawn(command: &mut Command) -> Self {
        let process = Process::start(command.stderr(Stdio::inherit()));
        let mut daemons = BTreeMap::new();
        for line in process.until("ready after") {
            if let [name, addr, "process", pid] = line.split_whitespace().collect::<Vec<_>>()[..] {
                daemons.insert(name.to_owned(), (addr.to_owned(), pid.parse().unwrap()));
            }
        }
        Self { process, daemons }
    }

    /// All addresses, as `--connect` takes them.
    pub fn connect(&self) -> String {
        let addrs: Vec<&str> = self.daemons.values().map(|(addr, _)| addr.as_str()).collect();
        addrs.join(",")
    }

    /// Ends one daemon by SIGKILL.
    pub fn kill(&self, name: &str) {
        signal(self.daemons[name].1, "KILL");
    }

    /// Runs `haystackctl` with these arguments against this cluster.
    pub fn ctl(&self, args: &[&str]) -> Output {
        self.ctl_command(args).output().unwrap()
    }

    /// Runs `haystackctl` with these arguments against one daemon.
    pub fn ctl_at(&self, name: &str, args: &[&str]) -> Output {
        ctl_command(&self.daemons[name].0, args).output().unwrap()
    }

    /// Builds the command that [`Dev::ctl`] runs.
    pub fn ctl_command(&self, args: &[&str]) -> Command {
        ctl_command(&self.connect(), args)
    }

    /// Stops the cluster as Ctrl-C does, and returns its exit status.
    pub fn stop(self) -> Option<i32> {
        self.process.signal(Signal::INT);
        let code = self.process.end().0.code();
        for (_, process) in self.daemons.values() {
            assert!(
                !Path::new(&format!("/proc/{process}")).exists(),
                "process {process} outlived the cluster"
            );
        }
        code
    }
}
