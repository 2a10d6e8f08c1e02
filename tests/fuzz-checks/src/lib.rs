//! The bodies of the targets in `tests/fuzz`. They do not depend on libFuzzer, so ordinary tests can replay the seeds.

pub mod core;
pub mod disk;
#[cfg(test)]
mod golden;
pub mod link;
pub mod node;
pub mod redis;
#[cfg(test)]
mod seeds;
pub mod state_dir;
pub mod wire;

// These targets are defined in `haystackctl` and `haystackd`, because they call private parsers.
pub use haystackctl::fuzz as ctl;
pub use haystackd::fuzz as daemon;
