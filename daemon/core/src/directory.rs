//! The directory: cluster bootstrap, the partition map, and replica placement.

pub mod admin;
pub mod bootstrap;
pub mod command;
pub mod coordinator;
pub(crate) mod deltas;
#[cfg(test)]
mod fixture;
pub mod fork;
pub mod health;
pub mod history;
pub(crate) mod hosts;
pub mod identity_file;
pub mod loads;
pub mod machine;
pub mod mode;
pub mod placement;
pub mod planner;
pub mod rejection;
pub(crate) mod seniority;
mod splitter;
pub mod weights;
