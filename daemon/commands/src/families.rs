//! The commands on the store, in one file per family. Each file has a table of [definitions](super::family).
//! `algebra`, `arguments`, `cursor` and `ranks` hold what several families share.

mod algebra;
mod arguments;
mod bits;
mod cursor;
mod expiry;
pub(crate) mod geo;
mod hash;
mod hash_expiry;
mod hyperloglog;
mod keys;
mod list;
mod ranks;
mod set;
mod sort;
mod sorted_set;
pub(crate) mod stream;
mod string;
mod subsequence;
#[cfg(test)]
mod tests;

use crate::family::{Definition, publish};
use crate::pubsub::TopicKind;

pub(crate) static FAMILIES: &[&[Definition]] = &[
    bits::COMMANDS,
    expiry::COMMANDS,
    geo::COMMANDS,
    hash::COMMANDS,
    hash_expiry::COMMANDS,
    hyperloglog::COMMANDS,
    keys::COMMANDS,
    list::COMMANDS,
    set::COMMANDS,
    sort::COMMANDS,
    sorted_set::COMMANDS,
    stream::COMMANDS,
    string::COMMANDS,
    subsequence::COMMANDS,
    &[publish("publish", TopicKind::Channel), publish("spublish", TopicKind::Shard)],
];
