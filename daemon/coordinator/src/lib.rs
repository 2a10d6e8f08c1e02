//! The directory, which records where each partition lives, and the coordinator, which changes it
//! (docs/internals/partitions.md#placement).
//!
//! # Contract
//!
//! [`machine::DirectoryMachine`] is the replicated state machine of group 0: the partition map, the node table and the
//! open plans. The leader of that group runs a [`Coordinator`], which turns node health and load reports into commands
//! for it. The [`planner`] chooses the replicas to move. Nothing here does I/O or reads a clock.
//!
//! # Invariants
//!
//! - The directory applies or rejects a command by its own state alone, so two coordinators may safely propose the same
//!   command.
//! - The coordinator's state is not replicated. A successor starts from the directory and new reports.
//! - Each plan is one view change of one group, and repairs come before rebalancing.
//! - From feature level 10 on, a plan stays open until the view that it was made for has ended.
//!
//! # Where to start
//!
//! `machine.rs` for the state, then `coordinator.rs` and `planner.rs` for the decisions.

pub mod admin;
pub mod command;
mod coordinator;
pub mod deltas;
pub mod finalizer;
#[cfg(test)]
mod fixture;
pub mod fork;
pub mod health;
pub mod history;
pub mod hosts;
mod limits;
pub mod loads;
pub mod machine;
pub mod mode;
pub mod placement;
pub mod planner;
pub mod rejection;
pub mod shared;
mod splitter;
pub mod weights;
pub mod zones;

pub use coordinator::{Coordinator, removed_members};
pub use limits::{Busy, SplitLimits};
