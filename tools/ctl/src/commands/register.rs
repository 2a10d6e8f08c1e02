//! `register`: keeps a key alive while a command runs.
//!
//! Unlike `lock`, it never stops the command, since an outage of the cluster must not end the services that register
//! in it. It therefore needs no supervising process.

use std::ffi::OsString;
use std::io;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_client::Registered;
use haystack_client::core::data::Standing;
use rustix::process::Pid;
use signal_hook::consts::{SIGINT, SIGTERM};

use super::child::{self, Caught, Relay};
use crate::cli::Register;
use crate::clock::{pause, uptime};
use crate::context::{Context, DEFAULT_TIMEOUT, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// How often the registration's standing is reported, and a client is created if that has failed.
const REVIEW_PERIOD: Duration = Duration::from_millis(250);

/// Writes the key, runs the command, deletes the key, and exits this process with the command's status.
///
/// # Errors
/// If the options are invalid or the cluster refuses the key. The command has then not been started.
pub(crate) fn register(asked: &Register, context: &Context) -> Result<Exit, Failure> {
    let name = output::quoted(asked.key.as_encoded_bytes());
    let mut keeper = Keeper {
        key: asked.db.key(&asked.key).to_vec(),
        value: asked.value.as_encoded_bytes().to_vec(),
        ttl: asked.ttl,
        // A long timeout would hide an outage.
        context: Context { timeout: context.timeout.min(DEFAULT_TIMEOUT), ..context.clone() },
        registered: None,
        name: name.clone(),
        reported: Report::Registered,
    };
    match keeper.review(true) {
        Err(failure) if !matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => return Err(failure),
        result => keeper.report(result),
    }
    let (stop, stopped) = sync_channel(0);
    let keeping = thread::spawn(move || keeper.keep(&stopped));
    let (status, was_interrupted) = run(&asked.command, stop)
        .unwrap_or_else(|error| (child::cannot_run(&asked.command[0], &error).into(), false));
    if child::clean_up(asked.ttl, || keeping.join().unwrap_or(false)) != Some(true) {
        say(&format!("warning: the deletion of {name} was not confirmed, so it is left to expire"));
    }
    child::exit(status, was_interrupted)
}

/// Runs the command to its end. Returns its status, and whether Ctrl-C was pressed. Closes `stop` as soon as the command is
/// told to stop, since it may then close its port long before it ends.
fn run(words: &[OsString], stop: SyncSender<()>) -> io::Result<(i32, bool)> {
    let mut stop = Some(stop);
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
            stop.take_if(|_| matches!(signal, SIGINT | SIGTERM));
            relay.push(signal, is_from_terminal);
        }
        relay.forward(Duration::MAX);
    }
}

/// What the user was last told about the key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Report {
    Registered,
    Replaced,
    Failing,
}

/// Starts a registration, and tells the user when its standing changes.
struct Keeper {
    key: Vec<u8>,
    value: Vec<u8>,
    ttl: Duration,
    context: Context,
    /// `None` until a client could be created.
    registered: Option<Registered>,
    /// The key, for messages.
    name: String,
    reported: Report,
}

impl Keeper {
    /// Keeps the key until `stop` is closed, and then deletes it. Returns whether that was confirmed.
    fn keep(mut self, stop: &Receiver<()>) -> bool {
        while stop.recv_timeout(REVIEW_PERIOD) == Err(RecvTimeoutError::Timeout) {
            let result = self.review(false);
            self.report(result);
        }
        self.registered.is_none_or(Registered::withdraw)
    }

    /// Whether the key is registered, as opposed to holding another client's write.
    fn review(&mut self, is_first: bool) -> Result<bool, Failure> {
        let registered = match &mut self.registered {
            Some(registered) => registered,
            none => none.insert(Registered::start(
                &self.context.client()?,
                &self.key,
                &self.value,
                self.ttl,
                is_first,
            )),
        };
        match registered.standing() {
            Standing::Registered => Ok(true),
            Standing::Replaced => Ok(false),
            Standing::Failing(error) if error.ticket().is_none() => {
                Err(self.context.client_failure(&error.into(), false))
            }
            // The registration resolves a write of unknown outcome itself, so the message must not ask the user to.
            _ => Err(Failure::new(Exit::Unreachable, "no leader answered in time; see `haystackctl status`")),
        }
    }

    fn report(&mut self, result: Result<bool, Failure>) {
        let name = &self.name;
        let (report, message) = match result {
            Ok(true) => (Report::Registered, format!("{name} is registered")),
            Ok(false) => (
                Report::Replaced,
                format!(
                    "warning: another client has written {name}; it is registered again once it is absent"
                ),
            ),
            Err(failure) => (
                Report::Failing,
                format!("warning: cannot register {name}; still trying: {}", failure.message),
            ),
        };
        if std::mem::replace(&mut self.reported, report) != report {
            say(&message);
        }
    }
}
