//! Deliberate bugs that the simulator must detect (docs/internals/testing.md#mutations).
//!
//! The core's `Mutation::GATEWAY` lists them. This crate does not depend on the core, so it refers to them by name.

/// The enabled mutation, if any. Without the feature `mutations`, none can be enabled.
#[derive(Debug, Default)]
pub(crate) struct Mutation {
    #[cfg(feature = "mutations")]
    pub(crate) name: String,
}

impl Mutation {
    #[cfg(feature = "mutations")]
    pub(crate) fn is(&self, name: &str) -> bool {
        self.name == name
    }

    #[cfg(not(feature = "mutations"))]
    pub(crate) const fn is(&self, _name: &str) -> bool {
        false
    }
}
