//! `register`: keeps a key alive while a command runs.
//!
//! Unlike `lock`, it never stops the command, since an outage of the cluster must not end the services that register
//! in it. It therefore needs no supervising process.

mod registration;

use std::ffi::OsString;
use std::io;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_client::BlockingClient;
use rustix::process::Pid;

use super::child::{self, Caught, Relay};
use crate::cli::Register;
use crate::clock::{pause, uptime};
use crate::context::{Context, DEFAULT_TIMEOUT, say};
use crate::failure::{Exit, Failure};
use crate::output;
use registration::Registration;

/// The longest time from the start of a failed refresh to the next one.
const RETRY_PERIOD: Duration = Duration::from_millis(500);

/// Writes the key, runs the command, deletes the key, and exits this process with the command's status.
///
/// # Errors
/// If the options are invalid or the cluster refuses the key. The command has then not been started.
pub(crate) fn register(asked: &Register, context: &Context) -> Result<Exit, Failure> {
    let name = output::quoted(asked.key.as_encoded_bytes());
    let value = asked.value.as_encoded_bytes().to_vec();
    let mut keeper = Keeper {
        registration: Registration::new(asked.db.key(&asked.key), value, asked.ttl),
        // A long timeout would hide an outage.
        context: Context { timeout: context.timeout.min(DEFAULT_TIMEOUT), ..context.clone() },
        client: None,
        name: name.clone(),
        period: asked.ttl / 3,
        standing: Standing::Registered,
    };
    let start = uptime();
    match keeper.refresh() {
        Err(failure) if !matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => return Err(failure),
        result => keeper.report(result),
    }
    keeper.registration.end_takeover();
    let (stop, stopped) = sync_channel(0);
    let keeping = thread::spawn(move || keeper.keep(start, &stopped));
    let (status, was_interrupted) = run(&asked.command)
        .unwrap_or_else(|error| (child::cannot_run(&asked.command[0], &error).into(), false));
    drop(stop);
    if child::clean_up(asked.ttl, || keeping.join().unwrap_or(false)) != Some(true) {
        say(&format!("warning: the deletion of {name} was not confirmed, so it is left to expire"));
    }
    child::exit(status, was_interrupted)
}

/// Runs the command to its end. Returns its status, and whether Ctrl-C was pressed.
fn run(words: &[OsString]) -> io::Result<(i32, bool)> {
    let (mut signals, command) = Caught::around(|| Command::new(&words[0]).args(&words[1..]).spawn())?;
    let command = Pid::from_child(&command);
    let mut relay = Relay::start(command.as_raw_pid(), Duration::MAX);
    loop {
        // The exit of a child ends the wait below, so none is missed after this check.
        if let Some(status) = child::reap(command) {
            return Ok((child::shell_status(status), signals.was_interrupted()));
        }
        let arrived = match relay.next_due() {
            Some(due) => {
                pause(due.saturating_sub(uptime()));
                signals.take()
            }
            None => signals.wait(),
        };
        for (signal, is_from_terminal) in arrived {
            relay.push(signal, is_from_terminal);
        }
        relay.forward(Duration::MAX);
    }
}

/// The result of the latest refresh.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Registered,
    Replaced,
    Failing,
}

/// Drives a [`Registration`], and tells the user when its standing changes.
struct Keeper {
    registration: Registration,
    context: Context,
    /// `None` until the cluster has first been reached.
    client: Option<BlockingClient>,
    /// The key, for messages.
    name: String,
    period: Duration,
    standing: Standing,
}

impl Keeper {
    /// Refreshes the key until `stop` is closed, and then deletes it. Returns whether that was confirmed. `start` is the
    /// [`uptime`] at which the latest refresh began.
    fn keep(mut self, mut start: Duration, stop: &Receiver<()>) -> bool {
        while stop.recv_timeout((start + self.interval()).saturating_sub(uptime()))
            == Err(RecvTimeoutError::Timeout)
        {
            start = uptime();
            let result = self.refresh();
            self.report(result);
        }
        self.client.is_none_or(|client| self.registration.withdraw(&client).is_ok())
    }

    fn interval(&self) -> Duration {
        if self.standing == Standing::Failing { self.period.min(RETRY_PERIOD) } else { self.period }
    }

    fn refresh(&mut self) -> Result<bool, Failure> {
        let client = match &mut self.client {
            Some(client) => client,
            none => none.insert(self.context.client()?),
        };
        // The registration resolves a write of unknown outcome itself, so the message must not ask the user to.
        self.registration.refresh(client).map_err(|error| match error.ticket() {
            Some(_) => {
                Failure::new(Exit::Unreachable, "no leader answered in time; see `haystackctl status`")
            }
            None => self.context.client_failure(&error, false),
        })
    }

    fn report(&mut self, result: Result<bool, Failure>) {
        let name = &self.name;
        let (standing, message) = match result {
            Ok(true) => (Standing::Registered, format!("{name} is registered")),
            Ok(false) => (
                Standing::Replaced,
                format!(
                    "warning: another client has written {name}; it is registered again once it is absent"
                ),
            ),
            Err(failure) => (
                Standing::Failing,
                format!("warning: cannot register {name}; still trying: {}", failure.message),
            ),
        };
        if std::mem::replace(&mut self.standing, standing) != standing {
            say(&message);
        }
    }
}
