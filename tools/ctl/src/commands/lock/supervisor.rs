//! The process between `haystackctl lock` and its command.
//!
//! It knows when the lock can expire, and stops the command before then, even if `haystackctl` is killed or suspended. It
//! is this program with a private first argument, and talks to `haystackctl` over a socket on its standard input. The
//! command stays in the process group of `haystackctl`, so the terminal and job control treat it as usual.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, ErrorKind, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_signals::{TERMINATING, is_ignored};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, WaitOptions, getpid, getppid, setsid, wait};
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGCHLD, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use super::descendants;
use crate::clock::uptime;
use crate::commands::child::{Relay, cannot_run, reap, shell_status};
use crate::platform;

/// The first command-line argument that makes this program run as the supervisor.
const SUPERVISE: &str = "__supervise-lock";
/// The first command-line argument that makes this program replace itself with the user's command.
const EXECUTE: &str = "__execute-locked";
/// The maximum time to block before rereading the clock. It is short because timeouts do not advance while the host is
/// suspended.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// The capacity of the queue of orders and child exits for the supervisor's main thread.
const QUEUE: usize = 16;

/// A message from `haystackctl` to the supervisor. Closing the socket stops the command.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) enum Order {
    /// Replaces the schedule. The first `Renewed` message also starts the command.
    Renewed(Schedule),
    /// Forwards a signal to the command, unless the command has already received it directly.
    Signal { signal: i32, is_from_terminal: bool },
}

/// When to stop the command unless the lock is renewed.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Schedule {
    /// The [`uptime`] at which to send SIGTERM.
    term_at: Duration,
    /// The time from SIGTERM to SIGKILL.
    grace: Duration,
}

impl Schedule {
    /// The schedule for a lock that can expire at the [`uptime`] `expiry`.
    pub(super) fn new(expiry: Duration, ttl: Duration) -> Self {
        let grace = (ttl / 6).min(Duration::from_secs(5));
        Self { term_at: expiry.saturating_sub(grace + grace / 2), grace }
    }

    /// Stops all descendants of this process, and returns whether they have exited.
    pub(super) fn stop(self, known: BTreeSet<i32>) -> bool {
        let reap = || while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {};
        descendants::stop(getpid(), known, self.term_at.min(uptime()) + self.grace, reap)
    }
}

/// The supervisor's final message to `haystackctl`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum Outcome {
    /// The command exited with this status, as a shell reports it.
    Exited(i32),
    /// The command was stopped so that it would not run without the lock.
    Stopped,
    /// Some of the command's processes survived SIGKILL.
    Survived,
    /// The command was not started, for this reason.
    NotStarted(String),
}

/// A running supervisor, as `haystackctl` sees it.
pub(super) struct Supervisor {
    process: Child,
    socket: UnixStream,
    received: Vec<u8>,
}

impl Supervisor {
    /// Starts a supervisor, which runs `command` once it has a schedule.
    pub(super) fn start(command: &[OsString], fencing_token: u64) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(WAIT_MAX / 4))?;
        socket.set_write_timeout(Some(WAIT_MAX))?;
        send_stdin(&socket, io::stdin().as_fd())?;
        let process = helper(SUPERVISE)?
            .args(command)
            .env("HAYSTACK_FENCING_TOKEN", fencing_token.to_string())
            .stdin(OwnedFd::from(theirs))
            .spawn()?;
        Ok(Self { process, socket, received: Vec::new() })
    }

    /// Sends a message to the supervisor. A failure is safe to ignore: the supervisor has either exited, or stops the
    /// command on its earlier schedule.
    pub(super) fn send(&self, order: Order) {
        send(&self.socket, &order);
    }

    /// Asks the supervisor to stop the command now.
    pub(super) fn stop(&self) {
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Waits briefly, and returns whether the supervisor has exited.
    pub(super) fn has_exited(&mut self) -> bool {
        let is_pending = |kind| matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut);
        !self.socket.read_to_end(&mut self.received).is_err_and(|error| is_pending(error.kind()))
    }

    /// The outcome, or `None` if the supervisor was killed.
    pub(super) fn outcome(mut self) -> Option<Outcome> {
        let _ = self.process.wait();
        serde_json::from_slice(&self.received).ok()
    }
}

/// Runs this process as a helper of `lock`, if its arguments say so.
pub(crate) fn run_if_helper() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    match args.next()?.to_str()? {
        SUPERVISE => {
            let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
            let outcome =
                supervise(&socket, args).unwrap_or_else(|error| Outcome::NotStarted(error.to_string()));
            send(&socket, &outcome);
            Some(ExitCode::SUCCESS)
        }
        EXECUTE => execute(args),
        _ => None,
    }
}

fn helper(role: &str) -> io::Result<Command> {
    let mut command = Command::new(platform::own_program()?);
    command.arg0("haystackctl").arg(role);
    Ok(command)
}

fn send(mut socket: &UnixStream, message: &impl Serialize) {
    if let Ok(line) = serde_json::to_string(message) {
        let _ = socket.write_all(format!("{line}\n").as_bytes());
    }
}

enum Event {
    Order(Order),
    Closed,
    /// A child may have exited.
    Signaled,
}

/// Runs and supervises the command. Fails only before the command starts.
fn supervise(socket: &UnixStream, command: impl Iterator<Item = OsString>) -> io::Result<Outcome> {
    let stdin = receive_stdin(socket.as_fd())?;
    let ending: Vec<i32> = TERMINATING
        .into_iter()
        .filter(|signal| !matches!(*signal, SIGUSR1 | SIGUSR2) && !is_ignored(*signal))
        .collect();
    platform::adopt_orphans()?;
    // Spawn the command's process before installing any handler, so that it inherits ignored signals, and before
    // starting the relay, so that it receives every signal that the witness does. The process waits to receive its
    // standard input over `gate` before it runs the command.
    let (gate, theirs) = UnixStream::pair()?;
    let command = helper(EXECUTE)?
        .arg(std::process::id().to_string())
        .args(command)
        .stdin(OwnedFd::from(theirs))
        .spawn()?;
    let command = Pid::from_child(&command);
    let events = listen(socket.try_clone()?)?;
    let too_late = || io::Error::other("the lock is about to expire; raise --ttl");
    let mut schedule = loop {
        match events.recv() {
            Ok(Event::Order(Order::Renewed(schedule))) => break schedule,
            Ok(Event::Signaled) => {}
            _ => return Err(too_late()),
        }
    };
    let mut relay = Relay::start(command.as_raw_pid(), schedule.term_at);
    // Leave the job's process group, so that neither Ctrl-Z nor killing the job affects the supervisor. Leave the
    // session too: otherwise the command's exit could orphan the job's group, and the kernel sends SIGHUP to a newly
    // orphaned group that has a stopped member (see `_exit(2)`).
    let _ = setsid();
    if uptime() >= schedule.term_at {
        return Err(too_late());
    }
    match send_stdin(&gate, stdin.as_fd()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error),
        // A broken pipe means that a signal has ended the command's process, which the loop below reports.
        _ => drop(stdin),
    }
    let mut was_asked_to_end = false;
    // Remember the descendants at the time of the last signal, because on some systems they cannot be found once
    // orphaned. The list expires, since process IDs are reused.
    let mut known = BTreeSet::new();
    let mut known_until = Duration::ZERO;
    loop {
        if uptime() >= known_until {
            known.clear();
        }
        if let Some(status) = reap(command) {
            drop(relay);
            // An interrupted script leaves its children behind, which must not go on without the lock.
            if (was_asked_to_end || status.signaled()) && !schedule.stop(known) {
                return Ok(Outcome::Survived);
            }
            return Ok(Outcome::Exited(shell_status(status)));
        }
        relay.forward(schedule.term_at);
        let left = schedule.term_at.saturating_sub(uptime());
        match events.recv_timeout(left.min(WAIT_MAX)) {
            Ok(Event::Order(Order::Renewed(renewed))) => schedule = renewed,
            Ok(Event::Order(Order::Signal { signal, is_from_terminal })) => {
                // Ctrl-C does not count as a request to end, because an interactive command may handle it and continue.
                was_asked_to_end |= !is_from_terminal && ending.contains(&signal);
                descendants::refresh(getpid(), &mut known);
                known_until = uptime() + schedule.grace;
                relay.push(signal, is_from_terminal);
            }
            Ok(Event::Closed) => break,
            Err(_) if left.is_zero() => break,
            Ok(Event::Signaled) | Err(_) => {}
        }
    }
    drop(relay);
    known.insert(command.as_raw_pid());
    Ok(if schedule.stop(known) { Outcome::Stopped } else { Outcome::Survived })
}

fn send_stdin(socket: &UnixStream, stdin: BorrowedFd<'_>) -> io::Result<()> {
    let descriptors = [stdin];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut rights = SendAncillaryBuffer::new(&mut space);
    rights.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut rights, SendFlags::empty())?;
    Ok(())
}

/// Receives the standard input of `haystackctl`.
fn receive_stdin(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut rights = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut rights, RecvFlags::empty())?;
    let stdin = rights.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let stdin = stdin.ok_or_else(|| io::Error::other("standard input was not passed on"))?;
    fcntl_setfd(&stdin, FdFlags::CLOEXEC)?;
    Ok(stdin)
}

/// Starts the threads that wait for messages from `haystackctl` and for SIGCHLD. Terminating signals are caught only so
/// that they do not kill the supervisor.
fn listen(socket: UnixStream) -> io::Result<Receiver<Event>> {
    let (orders, events) = sync_channel(QUEUE);
    let exits = orders.clone();
    let mut signals = Signals::new(TERMINATING.into_iter().chain([SIGCHLD]))?;
    thread::Builder::new().spawn(move || signals.forever().try_for_each(|_| exits.send(Event::Signaled)))?;
    thread::Builder::new().spawn(move || {
        let received =
            BufReader::new(socket).lines().map_while(|line| serde_json::from_str(&line.ok()?).ok());
        received.map(Event::Order).chain([Event::Closed]).try_for_each(|event| orders.send(event))
    })?;
    Ok(events)
}

/// Replaces this process with the command. The setup runs in this helper process because running it between `fork` and
/// `exec` would require `unsafe` code.
fn execute(mut args: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let supervisor = Pid::from_raw(args.next()?.to_str()?.parse::<u32>().ok()?.try_into().ok()?);
    let program = args.next()?;
    // Exit silently if the supervisor decides not to start the command. The supervisor reports the reason.
    let Ok(stdin) = receive_stdin(io::stdin().as_fd()) else { return Some(ExitCode::from(126)) };
    let error = match platform::die_with_parent() {
        Ok(()) if getppid() == supervisor => Command::new(&program).args(args).stdin(stdin).exec(),
        Ok(()) => io::Error::other("its supervisor has exited"),
        Err(error) => error,
    };
    Some(ExitCode::from(cannot_run(&program, &error)))
}
