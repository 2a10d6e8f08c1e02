//! Runs the `haystackctl` executable without a real cluster.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

#[path = "../../../../daemon/status/src/fixtures.rs"]
#[expect(dead_code, reason = "other crates use the rest")]
mod fixtures;
mod offline;
mod orders;
mod setup;
