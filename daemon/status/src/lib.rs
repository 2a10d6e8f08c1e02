//! Interprets the statuses that daemons report.
//!
//! # Contract
//!
//! A [`View`] merges the statuses of one or more daemons, and [`judge`] derives the health of the cluster from it.
//! `haystackctl` and the status page both use this crate, so that they agree.
//!
//! # Invariants
//!
//! It does no I/O and reads no clock. The caller collects the statuses.
//!
//! # Where to start
//!
//! `view.rs`, then `health.rs`.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Status view | The statuses of several daemons, merged into one |

#[cfg(test)]
extern crate self as haystack_status;

mod backup;
pub mod caches;
mod changes;
pub mod cross_partition;
pub mod events;
mod facts;
mod findings;
#[cfg(test)]
mod fixtures;
mod health;
mod hosts;
pub mod json;
mod level;
mod memory;
mod overview;
pub mod plans;
mod private;
pub mod promotion;
mod redis;
mod remedies;
mod roster;
mod service;
mod shared;
pub mod show;
pub mod splits;
mod storage;
#[cfg(test)]
mod tests;
pub mod text;
pub mod units;
mod view;
pub mod zones;

pub use backup::paths::{ISOLATED_DIR, Omission};
pub use backup::{END_ISOLATION, time_of_day};
pub use facts::{Facts, lag};
pub use health::{
    Health, Report, before_restart, judge, missing, names, names_of, restart_risks, why_full, why_not_ready,
};
pub use hosts::share_host;
pub use level::Levels;
pub use overview::Overview;
pub use private::OMITTED;
pub use storage::{can_return, small_disk};
pub use view::{
    Coordinator, NotBootstrapped, Survey, View, awaits_restore, counter, group_name, is_restoring, who,
};
