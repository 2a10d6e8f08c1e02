//! One daemon of a local cluster: a child process that reports on standard output and exits when its input closes.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};

use mio::unix::pipe::Receiver;
use mio::{Interest, Registry, Token};

use crate::config::Settings;
use crate::outlook::Replicas;
use crate::report::{Report, signal_name};

/// The maximum length of a daemon's report line in bytes; longer lines are truncated. The largest report, the placement
/// of 1,024 partitions with nine replicas each, is below 48 KiB.
const LINE_LIMIT: usize = 64 * 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Not ready, with the reason.
    Waits(String),
    /// The daemon knows a leader for every partition.
    Ready,
    /// The daemon's process has exited.
    Ended(ExitStatus),
}

/// A daemon of the local cluster.
#[derive(Debug)]
pub(super) struct Member {
    /// The daemon's name: `n1`, `n2`, ...
    pub(super) name: String,
    pub(super) addr: SocketAddr,
    pub(super) state: State,
    /// The replica placement that the daemon reported last.
    pub(super) replicas: Option<Replicas>,
    /// The short node ID; empty until the daemon listens.
    pub(super) id: String,
    /// Whether the daemon has ever been ready.
    pub(super) was_ready: bool,
    process: Child,
    /// The daemon exits when this pipe closes, so it cannot outlive `dev`.
    lifeline: Option<ChildStdin>,
    /// The stop signal that the daemon reported.
    stopped_by: Option<String>,
    reports: Receiver,
    line: Vec<u8>,
}

impl Member {
    /// Starts a daemon with these settings and watches it under `token`.
    pub(super) fn start(
        settings: &Settings,
        addr: SocketAddr,
        registry: &Registry,
        token: Token,
    ) -> io::Result<Self> {
        // Run the current executable, even if its file has been replaced.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("haystackd").arg("run").arg("--child-of-dev");
        flag(&mut command, "--name", settings.name.as_deref());
        flag(&mut command, "--listen", settings.listen.as_deref());
        flag(&mut command, "--founders", Some(settings.founders.join(",")));
        flag(&mut command, "--partitions", settings.partitions.map(|count| count.to_string()));
        flag(&mut command, "--replicas", settings.replicas.map(|count| count.to_string()));
        flag(&mut command, "--memory-limit", settings.memory_limit.map(|size| size.to_string()));
        flag(&mut command, "--memory-ceiling", settings.memory_ceiling.map(|size| size.to_string()));
        flag(&mut command, "--value-limit", settings.value_limit.map(|size| size.to_string()));
        flag(&mut command, "--key-file", settings.key_file.as_deref());
        flag(&mut command, "--durable", settings.durable.map(|durable| durable.to_string()));
        flag(&mut command, "--state-dir", settings.state_dir.as_deref());
        flag(&mut command, "--read-lease", settings.read_lease.map(|millis| millis.to_string()));
        flag(&mut command, "--busy-poll", settings.busy_poll.map(|micros| micros.to_string()));
        flag(&mut command, "--resp", settings.resp.as_deref());
        flag(&mut command, "--resp-cluster", settings.resp_cluster.as_deref());
        flag(&mut command, "--resp-users", settings.resp_users.as_deref());
        flag(&mut command, "--resp-redeliver", settings.resp_redeliver.map(|mode| mode.to_string()));
        flag(&mut command, "--metrics", settings.metrics.as_deref());
        flag(&mut command, "--log-level", settings.log_level.as_deref());
        flag(&mut command, "--log-format", settings.log_format.as_deref());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        // Use a separate process group, so that Ctrl-C reaches only `dev`, which then stops the daemons in order.
        let mut process = command.process_group(0).spawn()?;
        let lifeline = process.stdin.take();
        let stdout = process.stdout.take().ok_or_else(|| io::Error::other("no pipe to the daemon"))?;
        let mut reports = Receiver::from(stdout);
        reports.set_nonblocking(true)?;
        registry.register(&mut reports, token, Interest::READABLE)?;
        let name = settings.name.clone().unwrap_or_default();
        let state = State::Waits("starting".to_owned());
        Ok(Self {
            name,
            addr,
            state,
            replicas: None,
            id: String::new(),
            was_ready: false,
            process,
            lifeline,
            stopped_by: None,
            reports,
            line: Vec::new(),
        })
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(super) fn runs(&self) -> bool {
        !matches!(self.state, State::Ended(_))
    }

    /// Reads what the daemon reports, until there is no more for now.
    pub(super) fn read(&mut self) -> io::Result<()> {
        let mut bytes = [0; 1024];
        while self.runs() {
            match self.reports.read(&mut bytes) {
                // The pipe closes only when the process exits, so `wait` returns promptly.
                Ok(0) => self.state = State::Ended(self.process.wait()?),
                Ok(len) => bytes[..len].iter().for_each(|byte| self.take(*byte)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn take(&mut self, byte: u8) {
        if byte != b'\n' {
            if self.line.len() < LINE_LIMIT {
                self.line.push(byte);
            }
            return;
        }
        match String::from_utf8_lossy(&self.line).parse() {
            Ok(Report::Ready) => {
                self.state = State::Ready;
                self.was_ready = true;
            }
            Ok(Report::Waits(text)) => self.state = State::Waits(text),
            Ok(Report::Replicas(replicas)) => self.replicas = Some(replicas),
            Ok(Report::Stops(signal)) => self.stopped_by = Some(signal),
            Ok(Report::Listening(_, id)) => self.id = id,
            Err(()) => {}
        }
        self.line.clear();
    }

    /// Whether the daemon was stopped deliberately.
    pub(super) const fn was_stopped(&self) -> bool {
        self.stopped_by.is_some()
    }

    /// Describes the process's exit, or returns `None` while it runs.
    pub(super) fn how_it_ended(&self) -> Option<String> {
        let State::Ended(status) = self.state else { return None };
        Some(match (status.code(), status.signal()) {
            (Some(0), _) if let Some(signal) = &self.stopped_by => format!("was stopped by {signal}"),
            (Some(0), _) => "exited".to_owned(),
            (Some(code), _) => format!("exited with code {code}"),
            (None, Some(signal)) => format!("was killed by {}", signal_name(signal)),
            (None, None) => "ended".to_owned(),
        })
    }

    /// Makes the daemon exit without a leader transfer, since the whole cluster is stopping.
    pub(super) fn end(&mut self) {
        self.lifeline = None;
    }

    /// Ends the process by force, if it is still there.
    pub(super) fn kill(&mut self) -> io::Result<()> {
        if self.runs() {
            self.process.kill()?;
            self.state = State::Ended(self.process.wait()?);
        }
        Ok(())
    }
}

/// Adds a flag that has a value.
fn flag(command: &mut Command, name: &str, value: Option<impl AsRef<std::ffi::OsStr>>) {
    if let Some(value) = value {
        // Use `--name=value`, so that the value may start with a dash.
        let mut word = std::ffi::OsString::from(name);
        word.push("=");
        word.push(value);
        command.arg(word);
    }
}
