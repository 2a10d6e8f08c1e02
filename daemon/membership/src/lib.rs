//! Cluster membership and failure detection (docs/internals/membership.md).
//!
//! # Contract
//!
//! [`swim::Swim`] spreads the list of members among all nodes by gossip. [`detector::Detector`] notices failures
//! faster, among the nodes that share a group. [`vetting`] keeps a copied state directory away from the original's
//! cluster, and [`primary`] chooses the daemon that Sentinel ports name. [`health`] tells whether a node works clearly
//! worse than its peers, and [`terms`] whether it would refuse their clients. Nothing here does I/O.
//!
//! # Invariants
//!
//! - A suspicion is a hint. Nothing here changes a group's voters, so a false one cannot break consistency.
//! - The detector eventually suspects every crashed peer. If delays stay bounded, it eventually suspects no other.
//! - The tables and queues of gossip have fixed bounds (`swim/config.rs`), whatever peers send.
//!
//! # Where to start
//!
//! `swim.rs`, then `detector.rs`.

pub mod detector;
pub mod health;
pub mod primary;
pub mod swim;
pub mod terms;
pub mod vetting;
