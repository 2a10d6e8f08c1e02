//! The elements of collections as users see them, and their JSON records (docs/reference/load-dump.md#collections).
//!
//! `haystackctl` and `haystackd salvage` share this crate, so that both write what `haystackctl load` reads.

mod element;
mod groups;
mod json;
#[cfg(test)]
mod tests;
mod text;

pub use element::{Element, elements_of, parse_id, part_of};
pub use groups::{Roster, groups_of, has_valid_names};
pub use json::Typed;
pub use text::BASE64;
