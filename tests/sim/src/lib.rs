//! Deterministic simulation of whole clusters: the very daemons and clients of the product, under virtual time, with
//! everything that can go wrong drawn from one seed.
//!
//! A run founds a cluster, breaks the network and the processes in every way that its seed enables while clients work,
//! heals a part that should suffice, demands progress of it, heals the rest, and looks at what clients were told. All
//! the while every replica is held against one canonical history ([`check`]).

mod actor;
mod admin;
pub mod check;
mod clock;
mod cluster;
pub mod cost;
mod coverage;
mod directed;
mod disk;
mod faults;
mod harness;
mod history;
mod lab;
pub mod loss;
pub mod membership;
mod monitor;
mod operations;
mod phases;
mod quorum;
mod redis;
mod report;
mod run;
mod scenario;
mod shrink;
mod soak;
mod transcript;
mod value;
mod verdict;
mod views;
mod world;

pub use coverage::Coverage;
pub use directed::Schedule;
pub use disk::Files;
pub use lab::failover::Drill;
pub use lab::wipe::{Survivors, Wipe};
pub use report::Report;
pub use run::run;
pub use scenario::Profile;
pub use scenario::operations::workloads;
pub use scenario::options::{AtMost, Options, Size, faults};
pub use shrink::shrink;
pub use soak::{Soak, first_seeds, soak};
pub use transcript::play as play_transcript;
pub use views::{Views, views, views_soak};
