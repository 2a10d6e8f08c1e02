//! The elements of collections as users see them, and their JSON records (docs/reference/load-dump.md#collections).
//!
//! `haystackctl` and `haystackd salvage` share this crate, so that both write what `haystackctl load` reads.

mod element;
mod json;
#[cfg(test)]
mod tests;

pub use element::{Element, elements_of, parse_id, part_of};
pub use json::{BASE64, Typed};
