//! `lock`: runs a command while holding a named lock.

mod descendants;
mod relay;
mod supervisor;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_client::{BlockingClient, BlockingLockGuard, ClientError, LockOptions};
use haystack_signals::{TERMINATING, die_of, is_ignored, take_over};
use rustix::process::Signal;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use signal_hook::iterator::{Signals, SignalsInfo};

use crate::cli::Lock;
use crate::clock::uptime;
use crate::context::{Context, DEFAULT_TIMEOUT, say, say_contact};
use crate::failure::{Exit, Failure};
use crate::{output, platform};
pub(crate) use supervisor::run_if_helper;
use supervisor::{Order, Outcome, Schedule, Supervisor};

/// The interval between checks for a signal while waiting for the lock's release.
const RELEASE_POLL: Duration = Duration::from_secs(1);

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
    if was_interrupted && status == 128 + SIGINT {
        die_of(SIGINT);
    }
    std::process::exit(status)
}

fn acquire(
    client: &BlockingClient,
    asked: &Lock,
    context: &Context,
) -> Result<BlockingLockGuard, ClientError> {
    let host = rustix::system::uname();
    let label = format!("pid {} on {}", std::process::id(), host.nodename().to_string_lossy());
    let name = asked.name.as_bytes();
    let options = LockOptions::new().ttl(asked.ttl).label(label);
    // Try without waiting first, so that an unreachable cluster is reported as an error. The waiting call below keeps
    // retrying through outages.
    match client.lock(name, options.clone().no_wait()) {
        Err(ClientError::LockHeld { owner, .. }) if !asked.no_wait => {
            say(&format!(
                "waiting for the lock {}, which is held by {}",
                output::quoted(name),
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

/// Releases the lock. Stops waiting for confirmation on a signal, or after `ttl`, when the lock has expired anyway.
/// `--timeout` alone could make the wait far longer.
fn release(guard: BlockingLockGuard, name: &str, ttl: Duration) {
    let (sender, released) = sync_channel(1);
    thread::spawn(move || sender.send(guard.release()));
    let start = uptime();
    let mut signals = Signals::new([SIGINT, SIGTERM]).ok();
    let result = loop {
        let result = released.recv_timeout(RELEASE_POLL);
        let is_stopped = signals.as_mut().is_some_and(|signals| signals.pending().count() > 0);
        if !matches!(result, Err(RecvTimeoutError::Timeout)) || is_stopped || uptime() >= start + ttl {
            break result;
        }
    };
    match result {
        Ok(Ok(())) => {}
        Ok(Err(ClientError::LockLost)) => {
            say(&format!("warning: the lock {name} was lost as the command ended"))
        }
        Ok(Err(error)) if error.ticket().is_none() => {
            say(&format!("warning: cannot release the lock {name}, which expires within {ttl:?}: {error}"))
        }
        _ => say(&format!(
            "warning: the release of the lock {name} was not confirmed, so it is left to expire"
        )),
    }
}

/// The label in a lock's value, without its random suffix.
fn holder(owner: &[u8]) -> String {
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
    let (ignored, caught): (Vec<i32>, _) = TERMINATING.iter().partition(|signal| is_ignored(**signal));
    let mut signals = SignalsInfo::<WithRawSiginfo>::new(caught)?;
    take_over(&TERMINATING);
    platform::adopt_orphans()?;
    let mut supervisor = Supervisor::start(&asked.command, guard.fencing_token())?;
    // Catch ignored signals only after the spawn, so that the command inherits them as ignored. They are still
    // forwarded, since the command may install its own handlers.
    ignored.into_iter().try_for_each(|signal| signals.add_signal(signal))?;
    let mut was_interrupted = false;
    loop {
        if guard.remaining() == Duration::ZERO {
            supervisor.stop();
        } else {
            supervisor.send(Order::Renewed(schedule()));
        }
        for info in signals.pending() {
            let is_from_terminal = Signal::from_named_raw(info.si_signo)
                .is_some_and(|signal| platform::is_from_terminal(signal, info.si_code));
            was_interrupted |= is_from_terminal;
            supervisor.send(Order::Signal { signal: info.si_signo, is_from_terminal });
        }
        if supervisor.has_exited() {
            break;
        }
    }
    was_interrupted |= signals.pending().any(|info| platform::is_from_terminal(Signal::INT, info.si_code));
    let outcome =
        supervisor.outcome().or_else(|| (!schedule().stop(BTreeSet::new())).then_some(Outcome::Survived));
    Ok((outcome, was_interrupted))
}
