//! The parts in which a frozen state is copied.

use bytes::Bytes;

use super::client::KEY_LIMIT;
use super::format::{Amount, Blob, Counter, Maybe, Plain, tagged};
use crate::ids::SessionId;

/// A part of a frozen state. Any replica that has frozen the same state can be asked for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// What there is: how much, and keys that divide the records into parts of similar size. All of a directory.
    Contents,
    /// Sessions, in the order of their ids.
    Sessions {
        /// The last one that is not wanted; none to begin with the first.
        after: Option<SessionId>,
        /// How many remembered replies of the next one are not wanted; if any, its head is not either.
        skip: u64,
    },
    /// Records, in the order of their keys.
    Records {
        /// The least key wanted.
        from: Bytes,
        /// The least key that is not wanted any more; none for all.
        until: Option<Bytes>,
    },
    /// The rows of a table of feature level 3, in the order of their keys.
    Table {
        /// The table's number.
        table: u32,
        /// The least key wanted: a prefix of up to 16 bytes, and a user's key.
        from: Bytes,
    },
}

tagged!(Part {
    1 => Contents,
    2 => Sessions { after: Maybe(Plain), skip: Counter },
    3 => Records { from: Blob(KEY_LIMIT), until: Maybe(Blob(KEY_LIMIT)) },
    4 => Table { table: Amount, from: Blob(KEY_LIMIT + 16) },
});
