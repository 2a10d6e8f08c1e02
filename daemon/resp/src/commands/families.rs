//! The commands that always run as optimistic jobs, in one file per family. Each file has a table of
//! [definitions](super::family).

mod hash;

use super::family::Definition;

pub(super) static FAMILIES: &[&[Definition]] = &[hash::COMMANDS];
