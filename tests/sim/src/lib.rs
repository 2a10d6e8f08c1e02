//! Deterministic simulation of whole clusters: the very daemons and clients of the product, under virtual time, with
//! everything that can go wrong drawn from one seed.
//!
//! A run founds a cluster, breaks the network and the processes in every way that its seed enables while clients work,
//! heals a part that should suffice, demands progress of it, heals the rest, and looks at what clients were told. All
//! the while every replica is held against one canonical history ([`check`]).

mod actor;
mod admin;
mod births;
pub mod check;
mod churn;
mod cluster;
pub mod cost;
mod coverage;
mod daemon;
mod directed;
mod disk;
mod drill;
mod durable;
mod faults;
mod founding;
mod history;
mod host;
pub mod loss;
pub mod membership;
mod operations;
mod order;
mod packets;
mod parts;
mod phases;
mod promise;
mod recovery;
mod redis;
mod report;
mod roster;
mod run;
mod scenario;
mod shape;
mod shrink;
mod soak;
mod steady;
mod storm;
mod transcript;
mod value;
mod verdict;
mod views;
mod wipe;

pub use coverage::Coverage;
pub use directed::Schedule;
pub use disk::Files;
pub use drill::Drill;
pub use operations::workloads;
pub use report::Report;
pub use run::{Options, faults, run};
pub use scenario::Profile;
pub use shrink::{AtMost, Size, shrink};
pub use soak::{Soak, first_seeds, soak};
pub use transcript::play as play_transcript;
pub use views::{Views, views, views_soak};
pub use wipe::{Survivors, Wipe};
