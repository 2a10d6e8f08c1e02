//! The end-to-end tests other than those of `../smoke`. They form one binary, so that they are linked once and their waits overlap.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod advice;
mod auto_split;
mod backup;
mod commands;
mod coordinator_death;
mod core_dumps;
mod daemon;
mod defaults;
mod durable;
mod input;
mod inspection;
mod instances;
mod lost_majority;
mod memory;
mod metrics;
mod operations;
mod redis_port;
mod redundancy;
mod references;
mod rolling_restart;
mod second_cluster;
mod upgrade;
mod used_cluster;
mod views;
