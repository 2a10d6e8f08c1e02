//! The cluster's feature level, and how far its nodes would let it be raised.

use haystack_client::Status;

use super::view::{View, counter};

/// Feature levels, as one status shows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Levels {
    /// The level in force.
    pub(crate) current: u32,
    /// The highest level that all reporting members support.
    pub(crate) common: u32,
    /// The highest level that any member supports.
    pub(crate) newest: u32,
}

impl Levels {
    /// `None` if the answering daemon runs the first release, which has no levels.
    pub(crate) fn of(view: &View) -> Option<Self> {
        let current = Self::current(&view.base)?;
        let supported =
            || view.members().filter_map(|row| view.condition(row.node)).map(|node| node.supported);
        Some(Self {
            current,
            common: supported().min().unwrap_or(current),
            newest: supported().max().unwrap_or(current),
        })
    }

    /// The level that one daemon knows to be in force. `None` as above.
    pub(crate) fn current(status: &Status) -> Option<u32> {
        u32::try_from(counter(status, "cluster.feature_level")?).ok()
    }
}
