//! Runs the `haystackctl` executable without a real cluster.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod offline;
mod orders;
mod setup;
