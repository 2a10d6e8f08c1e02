//! The directory: cluster bootstrap, the partition map, and replica placement.

pub mod admin;
pub mod command;
mod coordinator;
pub mod deltas;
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
mod splitter;
pub mod weights;

pub use coordinator::{Coordinator, removed_members};
pub use limits::{Busy, SplitLimits};
