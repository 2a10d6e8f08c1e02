//! Copies data into and out of a cluster.
//!
//! # Contract
//! | Modules | Other side |
//! |---|---|
//! | [`dump`], [`load`] | A text file of [`lines`] |
//! | [`backup`], [`restore`] | A backup file |
//! | [`migrate`] | A running Redis |
//!
//! Each reports its own progress. The caller parses arguments, schedules backups and prepares a cluster for a restore.
//!
//! # Invariants
//! Each key is read at one instant, and appears atomically. The records of a key are written in order. A write of unknown
//! outcome is never sent again before it has been resolved or its session has expired ([`Fate`]).
//!
//! # Where to start
//! Keys travel as [`lines::Record`]. [`reader`] reads them, and `writer.rs` writes them.

mod archive;
pub mod backup;
mod code;
mod collections;
pub mod dump;
mod fate;
#[cfg(test)]
#[path = "../../../daemon/status/src/fixtures.rs"]
#[expect(dead_code, reason = "other crates use the rest")]
mod fixtures;
mod functions;
pub mod fuzz;
pub mod lines;
pub mod load;
pub mod migrate;
mod rdb;
pub mod restore;
mod walk;
mod wall_clocks;
mod writer;

pub use collections::reader;
pub use fate::{Fate, Settled};
pub use functions::previous::{delete_libraries, has_libraries, libraries_remedy, stamp_restored_libraries};
pub use haystack_commands::functions::Owner as LibraryOwner;
use haystack_console::{clock, context, cue, failure, meter, output, signals};
use haystack_status::units;
pub use writer::unacked::{JOBS_RETURN, holds_unacked};
