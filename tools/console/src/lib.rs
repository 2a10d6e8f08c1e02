//! What every command of `haystackctl` needs: its connection settings, output, signals and exit status.
//!
//! # Contract
//! A command takes a [`context::Context`], and returns a [`failure::Exit`] or a [`failure::Failure`].
//!
//! # Invariants
//! Data goes to standard output, and diagnostics to standard error. Closing either causes no panic.
//!
//! # Where to start
//! `context.rs`, then `failure.rs`.

pub mod clock;
pub mod context;
pub mod cue;
pub mod failure;
pub mod meter;
pub mod output;
pub mod release;
pub mod signals;
