//! Launches real daemons for tests and benchmarks, and drives them through the binaries as a user does.
//!
//! # Contract
//!
//! A [`Cluster`] starts, signals and restarts daemons on reserved ports, and runs `haystackctl` against them. It needs
//! no privileges, except for namespaces and cgroups, and no other program than `/bin/sh`. Helpers panic if an operation
//! fails or a wait takes more than two minutes.
//!
//! # Invariants
//!
//! - No daemon outlives the process that started it, even if that process is killed ([`process::command`]).
//! - Under `cargo test`, the programs match the source, unless `HAYSTACK_BINARIES` names others ([`binary`]).
//! - [`Cluster::new`] and [`Cluster::found_at`] keep the default deadlines. Other clusters have a tolerant [`Timing`].
//! - No two processes reserve the same port ([`ports`]).
//!
//! # Where to start
//!
//! `cluster.rs`.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod binaries;
pub mod cgroup;
mod cluster;
mod dev;
pub mod metrics;
pub mod netns;
mod pauses;
pub mod ports;
pub mod process;
pub mod requests;
mod timing;

use std::io::Write;
use std::process::{Command, Output, Stdio};

use rustix::process::Signal;

pub use binaries::{binary, locate, prebuilt, root};
pub use cluster::{Cluster, Place, has_preferred_leaders, is_whole};
pub use dev::Dev;
pub use process::poll;
pub use timing::Timing;

/// Builds a `haystackctl` command that connects to the addresses in `connect`.
pub fn ctl_command(connect: &str, args: &[&str]) -> Command {
    let mut command = Command::new(binary("haystackctl"));
    command.args(["--connect", connect]).args(args).stdin(Stdio::null());
    command.env_remove("REDISCLI_AUTH").env_remove("VALKEYCLI_AUTH");
    command
}

/// Sends a signal, named as for `kill -s`, to a process that this test started.
pub fn signal(process: u32, name: &str) {
    let signal = match name {
        "ABRT" => Signal::ABORT,
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "QUIT" => Signal::QUIT,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => panic!("unknown signal {name}"),
    };
    process::kill(process, signal);
}

/// Runs a command to completion with `input` as its standard input.
pub fn feed(command: &mut Command, input: &[u8]) -> Output {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The write fails if the child exits early. Its output then shows the reason.
    let _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

/// Decodes process output as UTF-8, replacing invalid bytes.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Parses a process's standard output as JSON.
pub fn json(output: &Output) -> serde_json::Value {
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}{}", text(&output.stdout), text(&output.stderr)))
}
