//! Parsing of operator input, shared by `haystackd` and `haystackctl` so that both accept the same spellings.

pub mod args;
pub mod certificate;
pub mod completions;
pub mod near;
pub mod routes;
pub mod text;
pub mod units;
