//! Parsing of operator input.
//!
//! # Contract
//!
//! Reads command lines ([`args`]), durations and sizes ([`units`]) and text files ([`text`]), and suggests a correction
//! for a misspelled word ([`near`]). [`memory`], [`cgroup`] and [`routes`] find the defaults that depend on the host.
//! [`presets`] lets the operator's lines override those of a generated config.
//!
//! # Invariants
//!
//! `haystackd` and `haystackctl` share this crate, so that both accept the same spellings.
//!
//! # Where to start
//!
//! `units.rs`. The modules are small, and can be read in any order.

pub mod args;
pub mod cgroup;
pub mod completions;
pub mod memory;
pub mod near;
pub mod presets;
pub mod routes;
pub mod text;
pub mod units;
