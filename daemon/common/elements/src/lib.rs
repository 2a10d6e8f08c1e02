//! The elements of collections as users see them, and their JSON records (docs/reference/load-dump.md#collections).
//!
//! # Contract
//!
//! [`elements_of`] and [`part_of`] convert between a collection's rows and its [`Element`]s. [`Typed`] holds the fields
//! of a JSON record.
//!
//! # Invariants
//!
//! `haystackctl` and `haystackd salvage` share this crate, so that both write what `haystackctl load` reads.
//!
//! # Where to start
//!
//! `element.rs`, then `json.rs`.

mod deadlines;
mod element;
mod groups;
mod json;
mod lists;
#[cfg(test)]
mod tests;
mod text;

pub use deadlines::{deadlines_of, parse_ttl};
pub use element::{Element, elements_of, parse_id, part_of};
pub use groups::{Roster, groups_of, has_valid_names};
pub use json::Typed;
pub use text::BASE64;
