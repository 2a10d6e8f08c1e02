//! `haystackd`: the daemon of stormy-haystack.
//!
//! # Contract
//!
//! [`main`] runs the command line. The protocol logic is in `haystack-core` and `haystack-resp`, which do no I/O. This
//! crate provides their clock, sockets, disk, signals and logs.
//!
//! # Invariants
//!
//! - The event loop calls the node in the order that the node's contract gives, as the simulator does.
//! - Nothing blocks the event loop. Other threads write to the disk and the logs, and serve the Redis port
//!   (docs/internals/architecture.md#backpressure).
//!
//! # Where to start
//!
//! `run.rs` is the startup sequence, and `event_loop.rs` the loop.

mod advice;
mod background;
mod backlog;
mod busy_poll;
mod cli;
mod clock;
mod config;
mod connection_limit;
mod dev;
mod disk;
mod error;
mod event_loop;
mod footprint;
pub mod fuzz;
mod gate;
mod heap;
mod identity_file;
mod inflow;
mod local;
mod logging;
mod metrics;
mod outlook;
mod processor;
mod random;
mod report;
mod resolver;
mod resp;
mod run;
mod shared_file;
mod stopped;
mod storage;
mod supervisor;
mod users;
mod waiting;

use std::io::Write as _;
use std::process::ExitCode;

use cli::Cli;
use error::Failure;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use signal_hook::consts::{SIGUSR1, SIGUSR2};

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    footprint::disable_huge_pages();
    if std::env::args_os().nth(1).is_some_and(|command| command == "script-worker") {
        // Ask the kernel to kill an interpreter before the daemon. Once core dumps are disabled, only root can write this.
        let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
        // An interpreter has no secrets before its first request, and must stay visible until then (`footprint::watch`).
        let _ = poll(&mut [PollFd::new(&std::io::stdin(), PollFlags::IN)], None);
    }
    disable_core_dumps();
    match cli::parse().and_then(|command| command.map_or(Ok(()), start)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure @ Failure::Logged(_)) => ExitCode::from(failure.code()),
        Err(failure) => {
            // Not `eprintln!`, which would turn a closed standard error into a crash.
            let line = config::Environment::of_process().respell(&format!("haystackd: {failure}\n"));
            background::with_timeout(move || drop(std::io::stderr().write_all(line.as_bytes())));
            ExitCode::from(failure.code())
        }
    }
}

/// Disables core dumps, which would contain keys and data. Setting `RLIMIT_CORE` is not enough: the kernel ignores it
/// when dumps are piped to a program such as systemd-coredump (core(5)).
fn disable_core_dumps() {
    if std::env::var_os("HAYSTACK_DUMPABLE").is_none_or(|value| value != "1")
        && let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable)
    {
        let _ = writeln!(std::io::stderr(), "haystackd: cannot disable core dumps: {error}");
    }
}

fn start(command: Cli) -> Result<(), Failure> {
    haystack_signals::emulate_defaults().map_err(Failure::system("install signal handlers"))?;
    if matches!(command, Cli::Run(_) | Cli::Dev(_)) {
        // Log rotation scripts may send these signals on all hosts at once. By default they would kill every daemon,
        // and a cluster in memory mode would lose its data.
        haystack_signals::discard(&[SIGUSR1, SIGUSR2]).map_err(Failure::system("install signal handlers"))?;
    }
    match command {
        Cli::Run(options) => run::run(*options),
        Cli::Dev(options) => dev::dev(&options),
        Cli::Storage(command) => storage::offline::run(command),
        Cli::User(command) => users::run(command),
        Cli::Completions { shell } => cli::print_completions(shell),
        Cli::ScriptWorker => {
            // Name the process, which `ps` would otherwise show as `exe`.
            let _ = rustix::thread::set_name(c"haystackd-lua");
            haystack_script::serve().map_err(Failure::system("run scripts"))
        }
        Cli::CheckConfig { file, config } => run::check_config(file.or(config)),
    }
}
