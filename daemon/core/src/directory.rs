//! The directory: how a cluster comes to be, who serves what in it, and how that changes.

pub mod bootstrap;
pub mod command;
pub mod coordinator;
pub(crate) mod deltas;
#[cfg(test)]
mod fixture;
pub mod fork;
pub mod health;
pub mod history;
pub mod life;
pub mod machine;
pub mod mode;
pub mod orders;
pub mod placement;
pub mod planner;
pub mod rejection;
