//! What a replica knows about its cached keys (docs/internals/partitions.md#caches). None of it is in the log, and applying an entry
//! never depends on it.

mod reads;
mod recency;
mod rulebook;
mod tally;
mod timeline;
mod weight;

use std::sync::Arc;

pub use recency::Recency;
pub use rulebook::Rulebook;
pub(super) use rulebook::Stretch;
pub(crate) use tally::{Summary, Tally, Totals};
pub(crate) use weight::{Load, Weight};

/// The state of a store in a cluster that has cache rules.
#[derive(Debug)]
pub(super) struct Caches {
    pub(super) rulebook: Arc<Rulebook>,
    pub(super) tally: Tally,
    pub(super) recency: Recency,
}

impl Caches {
    pub(super) fn new(rulebook: &Arc<Rulebook>) -> Box<Self> {
        Box::new(Self {
            rulebook: Arc::clone(rulebook),
            tally: Tally::new(rulebook.rules()),
            recency: Recency::default(),
        })
    }
}
