//! Writes a backup's records: [`write_all`] to a cluster that is reserved for it, [`restore_prefix`] to one that serves.

mod chunks;
mod conflicts;
mod feed;
mod fields;
mod merge;
mod prefix;
mod queues;
mod selection;
mod suffix;

pub use crate::load::loader::FLIGHTS;
pub use crate::wall_clocks::Clocks;
pub use feed::write_all;
pub use fields::Pruner;
pub use prefix::{Existing, RestorePrefixJson, restore_prefix, with_wait_advice};
pub use selection::{Expiries, ExpiryJson, Selection};
pub use suffix::Suffix;
