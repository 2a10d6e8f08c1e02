//! The script worker process. It reads length-prefixed batches and supplies from standard input, and answers each with
//! a report on standard output.
//!
//! The process has none of the daemon's environment, and no file but its pipes. A seccomp filter allows it only to read,
//! write and allocate, and the kernel limits its processor time and its memory.
//!
//! The process starts a script of a batch only if that can still have its full time and memory, and the gateway sends the
//! rest again. If the process dies, each script of the batch runs again alone and without guesses, so that only the one
//! at fault fails.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::{Duration, Instant};

use haystack_commands::limits::Limits;
use haystack_commands::protocol::{Limit, LimitError};
use haystack_commands::script::{Batch, Demand, Outcomes, Sources, Supply};
use nix::libc;
use nix::sys::signal::{SigEvent, SigSet, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use serde::de::DeserializeOwned;

use crate::Interpreter;
use crate::frames::{self, LENGTH_BYTES, PIPE_BYTES, Report};

/// A batch starts no further script after this CPU time, so that slow scripts do not hold back the finished ones.
const BATCH_TIME_MAX: Duration = Duration::from_millis(5);
/// The CPU timer's signal. Its default action ends the process without a core dump (signal(7)).
const TIME_SIGNAL: Signal = Signal::SIGVTALRM;
/// Signals that are meant for the daemon. A worker blocks them, and exits when its standard input closes.
const DAEMON_SIGNALS: [Signal; 6] =
    [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGUSR1, Signal::SIGUSR2];
/// The system calls for the two pipes, the allocator and the timer. A worker has no other open file.
const ALLOWED_CALLS: [libc::c_long; 14] = [
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getrandom,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_read,
    libc::SYS_timer_settime,
    libc::SYS_write,
];

/// The worker's ends of its pipes.
struct Pipes {
    input: BufReader<io::Stdin>,
    output: File,
}

impl Pipes {
    /// Returns `None` once the daemon has closed the pipe.
    fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        let mut len = [0; LENGTH_BYTES];
        if self.input.read_exact(&mut len).is_err() {
            return Ok(None);
        }
        let mut body = vec![0; u32::from_be_bytes(len) as usize];
        self.input.read_exact(&mut body)?;
        frames::decode(&body).map(Some)
    }

    fn send(&mut self, report: &Report) -> io::Result<()> {
        frames::write_report(report, &mut self.output)
    }

    /// If a pipe fails, the script guesses, and the worker ends when it reports the batch.
    fn demand(&mut self, demand: Demand) -> Supply {
        self.send(&Report::Suspended(demand)).and_then(|()| self.receive()).ok().flatten().unwrap_or_default()
    }
}

/// Explains why a script was aborted, given its worker's exit status.
pub fn explain_exit(status: ExitStatus, limits: &Limits) -> LimitError {
    if status.signal() == Some(TIME_SIGNAL as i32) {
        let remedy = if limits.policy().runs_long_scripts {
            "; shorten it, or raise `resp_script_timeout`"
        } else {
            ""
        };
        Limit::ScriptTime.abort(format!("it ran for more than {} ms{remedy}", limits.script_time.as_millis()))
    } else if status.signal() == Some(Signal::SIGKILL as i32) {
        Limit::Internal
            .abort("its interpreter stalled or was killed; check the host's load and memory, and try again")
    } else {
        Limit::Internal.abort(format!("its interpreter ended ({status})"))
    }
}

/// Installs a seccomp filter that keeps this process from opening files or sockets, starting programs and signaling
/// other processes.
fn confine() -> Result<(), Box<dyn std::error::Error>> {
    let rules: BTreeMap<_, _> = ALLOWED_CALLS.into_iter().map(|call| (call as _, Vec::new())).collect();
    let refuse = SeccompAction::Errno(libc::EPERM as u32);
    let arch = std::env::consts::ARCH.try_into()?;
    let program: BpfProgram = SeccompFilter::new(rules, refuse, SeccompAction::Allow, arch)?.try_into()?;
    Ok(seccompiler::apply_filter(&program)?)
}

/// Runs the first script of a batch, and the following ones for as long as each still gets its full time and memory.
#[expect(clippy::disallowed_methods, reason = "the worker process drives the interpreter")]
fn run_batch(
    interpreter: &mut Interpreter,
    batch: Batch,
    mut set_timer: impl FnMut(Duration) -> nix::Result<()>,
) -> Outcomes {
    let cpu_time = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().ok().map(Duration::from);
    let started = Instant::now();
    let cpu_before = cpu_time();
    let mut armed_limit = None;
    let standing = batch.standing;
    // The elapsed time needs no system call, but it includes suspensions and waits for a processor.
    let is_late = || {
        started.elapsed() > BATCH_TIME_MAX
            && cpu_before.zip(cpu_time()).is_none_or(|(before, now)| before + BATCH_TIME_MAX < now)
    };
    batch.run(|call| {
        // A bulk batch holds one transaction. Sending its keys again would take longer than preparing each script.
        if call.scope.limits().policy().runs_long_scripts
            && armed_limit.take().is_some()
            && let Err(error) = interpreter.tidy(standing)
        {
            return Some(Err(error));
        }
        if armed_limit.is_some() && (is_late() || interpreter.needs_tidying(standing)) {
            return None;
        }
        // Scripts with the same limit share one timer, which also covers the time before the last of them starts.
        let limit = call.time_limit();
        if armed_limit != Some(limit)
            && let Err(error) = set_timer(limit + BATCH_TIME_MAX)
        {
            return Some(Err(Limit::Internal.abort(format!("cannot set its timer: {error}"))));
        }
        armed_limit = Some(limit);
        Some(interpreter.run(call))
    })
}

/// Runs scripts until standard input closes. The kernel kills the process if a script exceeds its CPU time limit.
///
/// # Errors
/// If a pipe or the timer fails.
pub fn serve() -> io::Result<()> {
    // Block the daemon's signals: a service manager may send them to workers too, but running scripts must finish
    // before the daemon stops. Replacing the inherited mask also unblocks the timer's signal.
    SigSet::from_iter(DAEMON_SIGNALS).thread_set_mask()?;
    let input = BufReader::with_capacity(PIPE_BYTES, io::stdin());
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let pipes = Rc::new(RefCell::new(Pipes { input, output }));
    let notify = SigevNotify::SigevSignal { signal: TIME_SIGNAL, si_value: 0 };
    let mut timer = Timer::new(ClockId::CLOCK_THREAD_CPUTIME_ID, SigEvent::new(notify))?;
    let mut set_timer = |time| {
        timer.set(
            Expiration::OneShot(nix::sys::time::TimeSpec::from_duration(time)),
            TimerSetTimeFlags::empty(),
        )
    };
    let confined = confine().map_err(|error| {
        Limit::Internal.abort(format!("the daemon cannot confine scripts with seccomp: {error}"))
    });
    let shared = Rc::clone(&pipes);
    let supplier = Rc::new(move |demand| shared.borrow_mut().demand(demand));
    let mut interpreter = confined.and_then(|()| Interpreter::new(supplier));
    let next_batch = || pipes.borrow_mut().receive();
    let mut sources = Sources::default();
    while let Some(mut batch) = next_batch()? {
        sources.restore(&mut batch);
        let standing = batch.standing;
        let outcomes = match &mut interpreter {
            Ok(interpreter) => Ok(run_batch(interpreter, batch, &mut set_timer)),
            Err(reason) => Err(reason.clone()),
        };
        set_timer(Duration::ZERO)?;
        pipes.borrow_mut().send(&Report::Ended(outcomes))?;
        interpreter =
            interpreter.and_then(|mut interpreter| interpreter.tidy(standing).map(|()| interpreter));
    }
    // Dropping the timer would make a system call that the sandbox forbids.
    std::mem::forget(timer);
    Ok(())
}
