//! `lock`: runs a command while holding a named lock.

mod descendants;
mod supervisor;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use haystack_client::{BlockingClient, BlockingLockGuard, ClientError, LockOptions};

use super::child::{self, Caught};
use crate::cli::Lock;
use crate::clock::uptime;
use crate::context::{Context, DEFAULT_TIMEOUT, say, say_contact};
use crate::failure::{Exit, Failure};
use crate::{output, platform};
pub(crate) use supervisor::run_if_helper;
use supervisor::{Order, Outcome, Schedule, Supervisor};

/// Acquires the lock, runs the command, releases the lock, and exits this process with the command's status.
///
/// # Errors
/// If the command was not started, or was stopped.
pub(crate) fn lock(asked: &Lock, context: &Context) -> Result<Exit, Failure> {
    let name = output::quoted(asked.name.as_bytes());
    let acquired = acquire(&context.client()?, asked, context).map_err(|error| match error {
        ClientError::LockHeld { owner, .. } => Failure::new(
            Exit::No,
            format!("the lock {name} is held by {}; the command did not run", holder(&owner)),
        ),
        ClientError::LockTimeout { waited, .. } => Failure::new(
            Exit::No,
            format!("the lock {name} is still held after {waited:?}; the command did not run"),
        ),
        // If the acquisition was applied despite the error, the lock expires by itself.
        error => match context.client_failure(&error, false) {
            Failure { exit: Exit::Unknown, message, .. } => Failure::new(Exit::Unreachable, message),
            failure => failure,
        },
    });
    if let (Err(failure @ Failure { exit: Exit::No, .. }), Some(status)) =
        (&acquired, asked.conflict_exit_code)
    {
        crate::tell(failure, context.json);
        std::process::exit(status.into());
    }
    let guard = acquired?;
    let (outcome, was_interrupted) =
        run(&guard, asked).unwrap_or_else(|error| (Some(Outcome::NotStarted(error.to_string())), false));
    let stopped =
        |what: &str| Failure::new(Exit::Unknown, format!("{what}; it may have done part of its work"));
    let status = match outcome {
        Some(Outcome::Exited(status)) => status,
        Some(Outcome::NotStarted(why)) => {
            return Err(Failure::usage(format!("cannot start the command: {why}")));
        }
        Some(Outcome::Stopped) => {
            return Err(stopped(&format!(
                "the lock {name} was lost: it was not renewed in time (see `haystackctl status`, or raise --ttl), or \
                 its key was changed. The command was stopped"
            )));
        }
        None => return Err(stopped("the supervising process was killed, so the command was stopped")),
        Some(Outcome::Survived) => {
            // Letting the lock expire keeps the next holder out for as long as possible.
            std::mem::forget(guard);
            let message = format!(
                "the command could not be stopped, and may still run without the lock {name}: end its processes"
            );
            return Err(Failure::new(Exit::Unknown, message));
        }
    };
    release(guard, &name, asked.ttl);
    child::exit(status, was_interrupted)
}

fn acquire(
    client: &BlockingClient,
    asked: &Lock,
    context: &Context,
) -> Result<BlockingLockGuard, ClientError> {
    let label = asked.label.clone().unwrap_or_else(|| {
        format!("pid {} on {}", std::process::id(), rustix::system::uname().nodename().to_string_lossy())
    });
    let name = &asked.db.key(&asked.name);
    let options = LockOptions::new().ttl(asked.ttl).label(label);
    // Try without waiting first, so that an unreachable cluster is reported as an error. The waiting call below keeps
    // retrying through outages.
    match client.lock(name, options.clone().no_wait()) {
        Err(ClientError::LockHeld { owner, .. }) if !asked.no_wait => {
            say(&format!(
                "waiting for the lock {}, which is held by {}",
                output::quoted(asked.name.as_bytes()),
                holder(&owner)
            ));
            // `--timeout` bounds the whole wait for the lock and may be long. Cap the timeout per request, so that an
            // outage is still reported promptly.
            let client = client.with_timeout(context.timeout.min(DEFAULT_TIMEOUT));
            client.lock_with(name, context.limit.into_iter().fold(options, LockOptions::wait), say_contact)
        }
        result => result,
    }
}

fn release(guard: BlockingLockGuard, name: &str, ttl: Duration) {
    match child::clean_up(ttl, || guard.release()) {
        Some(Ok(())) => {}
        Some(Err(ClientError::LockLost)) => {
            say(&format!("warning: the lock {name} was lost as the command ended"))
        }
        Some(Err(error)) if error.ticket().is_none() => {
            say(&format!("warning: cannot release the lock {name}, which expires within {ttl:?}: {error}"))
        }
        _ => say(&format!(
            "warning: the release of the lock {name} was not confirmed, so it is left to expire"
        )),
    }
}

/// The label in a lock's value, without its random suffix.
fn holder(owner: &[u8]) -> String {
    if owner.is_empty() {
        return "a client whose key was deleted, until its time to live ends".to_owned();
    }
    output::quoted(&owner[..owner.iter().rposition(|byte| *byte == b' ').unwrap_or(owner.len())])
}

/// Runs the command to its end. Returns the outcome (`None` if the supervisor was killed), and whether Ctrl-C was
/// pressed.
fn run(guard: &BlockingLockGuard, asked: &Lock) -> io::Result<(Option<Outcome>, bool)> {
    let schedule = || {
        // Read the clock before the remaining time, so that a pause in between makes the schedule early, never late.
        let now = uptime();
        Schedule::new(now + guard.remaining(), asked.ttl)
    };
    platform::adopt_orphans()?;
    let (mut signals, mut supervisor) =
        Caught::around(|| Supervisor::start(&asked.command, guard.fencing_token()))?;
    loop {
        if guard.remaining() == Duration::ZERO {
            supervisor.stop();
        } else {
            supervisor.send(Order::Renewed(schedule()));
        }
        for (signal, is_from_terminal) in signals.take() {
            supervisor.send(Order::Signal { signal, is_from_terminal });
        }
        if supervisor.has_exited() {
            break;
        }
    }
    let was_interrupted = signals.was_interrupted();
    let outcome =
        supervisor.outcome().or_else(|| (!schedule().stop(BTreeSet::new())).then_some(Outcome::Survived));
    Ok((outcome, was_interrupted))
}
