//! Launches real daemons for tests and benchmarks, and drives them through the binaries as a user does.
//!
//! Helpers panic if an operation fails or a wait takes more than a minute.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cluster;
mod dev;
pub mod load;
pub mod metrics;
pub mod operations;
pub mod ports;
pub mod process;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

pub use cluster::{Cluster, Place, is_whole, poll};
pub use dev::Dev;
pub use haystack_linear as linear;

/// The directory of the checkout.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// A binary of the workspace, built by the same profile as this test.
pub fn binary(name: &str) -> PathBuf {
    let mut dir = std::env::current_exe().unwrap();
    dir.pop();
    if dir.ends_with("deps") {
        dir.pop();
    }
    let path = dir.join(name);
    assert!(
        path.exists(),
        "{} is missing: build it first, `cargo build --workspace --bins --examples`",
        path.display()
    );
    path
}

/// Builds a `haystackctl` command that connects to the addresses in `connect`.
pub fn ctl_command(connect: &str, args: &[&str]) -> Command {
    let mut command = Command::new(binary("haystackctl"));
    command.args(["--connect", connect]).args(args).stdin(Stdio::null());
    command
}

/// Sends a signal to a process that this test started.
pub fn signal(process: u32, name: &str) {
    let status = Command::new("kill").args(["-s", name, &process.to_string()]).status().unwrap();
    assert!(status.success(), "kill -s {name} {process}");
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

/// Debian's word list as input for `haystackctl load`: each word is a key, and its line number the value.
pub fn word_lines() -> Vec<Vec<u8>> {
    const WORDS: &str = "/usr/share/dict/words";
    let words =
        std::fs::read(WORDS).unwrap_or_else(|error| panic!("{WORDS}: {error}; install Debian's wamerican"));
    let words = words.split(|byte| *byte == b'\n').filter(|word| !word.is_empty());
    let lines: Vec<Vec<u8>> =
        words.zip(1..).map(|(word, number)| [word, format!("\t{number}").as_bytes()].concat()).collect();
    assert!(lines.len() > 100_000, "{} words are not the whole list", lines.len());
    lines
}
