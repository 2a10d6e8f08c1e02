//! The directory, from [`haystack_coordinator`], and how a node comes to belong to one: bootstrap and the identity file.

pub mod bootstrap;
pub mod identity_file;
pub(crate) mod seniority;

pub use haystack_coordinator::*;
