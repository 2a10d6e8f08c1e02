//! Deterministic simulation of whole clusters. The real nodes and clients run in virtual time, and one seed determines
//! all faults.
//!
//! A run bootstraps a cluster and injects faults under client load. It then heals a majority and requires progress,
//! heals the remaining hosts, and checks the clients' histories. Throughout, every replica is compared with a reference
//! log ([`check`]).

mod actor;
mod admin;
pub mod check;
pub mod cli;
mod clock;
mod cluster;
mod coverage;
mod directed;
mod disk;
mod faults;
mod features;
mod harness;
mod history;
mod lab;
#[cfg(test)]
mod membership;
mod monitor;
mod operations;
mod pairs;
mod phases;
mod quorum;
mod redis;
mod report;
mod run;
mod scenario;
mod shrink;
mod soak;
#[cfg(test)]
mod tests;
mod transcript;
mod value;
mod verdict;
mod views;
mod world;

pub use coverage::Coverage;
pub use directed::Schedule;
pub use disk::Files;
pub use features::{Feature, Features};
pub use lab::failover::Drill;
pub use lab::wipe::{Survivors, Wipe};
pub use report::Report;
pub use run::run;
pub use scenario::Profile;
pub use scenario::gateways::redis_workloads;
pub use scenario::operations::workloads;
pub use scenario::options::{AtMost, Options, Size, faults};
pub use shrink::shrink;
pub use soak::{Soak, first_seeds, soak};
pub use transcript::play as play_transcript;
pub use views::{Views, views, views_soak};

// Only its features matter (Cargo.toml).
#[cfg(test)]
use csv as _;
#[cfg(test)]
use slog_async as _;
#[cfg(test)]
use x509_parser as _;
