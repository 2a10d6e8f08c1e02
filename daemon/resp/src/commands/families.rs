//! The commands that always run as optimistic jobs, in one file per family. Each file has a table of
//! [definitions](super::family).

mod bits;
mod hash;
mod stream;

use super::family::Definition;

pub(super) static FAMILIES: &[&[Definition]] = &[bits::COMMANDS, hash::COMMANDS, stream::COMMANDS];
