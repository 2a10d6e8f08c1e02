//! What the node's components share in order to be observed and tested: counters and mutations.
//!
//! # Contract
//!
//! [`counters!`] declares a component's counters together with their metric names and help texts. [`mutated!`] asks
//! whether a test has switched one of the component's rules off.
//!
//! # Invariants
//!
//! - Without the feature `mutations`, no switch can be set and [`mutated!`] is the constant `false`. Only tests and the
//!   simulator enable the feature.
//! - The components have no such feature of their own, so a build has either all of their switches or none.
//!
//! # Where to start
//!
//! `mutation.rs` lists every switch with the rule that it breaks.

mod counters;
pub mod mutation;

pub use haystack_wire::link::Counter;
