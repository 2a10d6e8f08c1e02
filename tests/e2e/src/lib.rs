//! Workloads for real daemons, shared by the end-to-end tests and the network faults.
//!
//! # Contract
//!
//! [`load`] records the histories of reads and writes for the [`linear`] checker. [`operations`] checks the guarantees of
//! transactions, counters, watches and locks, and [`smoke`] the basic operations. The items of `haystack_launcher`, which
//! starts the daemons, are re-exported.
//!
//! # Invariants
//!
//! A test that is not ignored needs no privileges, and no other programs than Bash, coreutils and `cmp`. An ignored
//! test names what it needs.
//!
//! # Where to start
//!
//! `tests/e2e/tests/smoke/basics.rs`, then `load.rs`.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

pub mod load;
pub mod operations;
pub mod smoke;

use std::ffi::OsString;
use std::process::Command;

pub use haystack_launcher::*;
pub use haystack_linear as linear;

/// The real Redis server of most tests: Debian's, whatever the search path has (tests/scripts/servers.sh).
/// `HAYSTACK_REDIS_SERVER` may name another program.
pub fn redis_program() -> OsString {
    std::env::var_os("HAYSTACK_REDIS_SERVER").unwrap_or("/usr/bin/redis-server".into())
}

/// The server of Valkey 9, which tests/scripts/servers.sh installs.
pub fn valkey_program() -> OsString {
    std::env::var_os("HAYSTACK_VALKEY_9").expect("HAYSTACK_VALKEY_9 must name a valkey-server")
}

/// Builds the command of [`redis_program`], which saves nothing.
pub fn redis_server(address: &str) -> Command {
    redis_server_of(redis_program(), address)
}

/// Like [`redis_server`], with another program.
pub fn redis_server_of(program: OsString, address: &str) -> Command {
    let (host, port) = address.split_once(':').unwrap();
    let mut command = process::command(program);
    command.args(["--bind", host, "--port", port, "--save", ""]);
    command
}

/// 100,000 distinct words as input for `haystackctl load`: each word is a key, and its line number the value.
pub fn word_lines() -> Vec<Vec<u8>> {
    // One for each decimal digit. None is a prefix of another, so different numbers give different words.
    const SYLLABLES: [&str; 10] = ["a", "Be", "cho", "dé", "e", "fü", "gra", "'s", "Ing", "tion"];
    let line = |number: u32| {
        let word: String =
            number.to_string().bytes().map(|digit| SYLLABLES[usize::from(digit - b'0')]).collect();
        format!("{word}\t{number}").into_bytes()
    };
    (1..=100_000).map(line).collect()
}
