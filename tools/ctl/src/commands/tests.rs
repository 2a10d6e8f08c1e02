//! The reference of the commands' JSON output.

mod references;
mod schema;
