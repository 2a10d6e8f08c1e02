//! The commands that copy data into or out of a cluster, and their file formats.
//!
//! | Commands | Other side | Format |
//! |---|---|---|
//! | [`dump`], [`load`] | A text file | [`lines`] |
//! | [`backup`], [`restore`] | A backup file | [`archive`] |
//! | `import`, `export` ([`migrate`]) | A running Redis | |
//!
//! All of them pass keys around as [`lines::Record`], and read and write them through [`collections`].

pub(crate) mod archive;
pub(super) mod backup;
pub(super) mod collections;
pub(super) mod dump;
pub(crate) mod lines;
pub(super) mod load;
pub(super) mod migrate;
pub(super) mod restore;
mod walk;
