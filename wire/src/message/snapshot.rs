//! The parts in which a frozen state is copied.
//!
//! The tables are numbered: 0 deadlines, 1 schedule, 2 locks and 3 history are read with `Part::Table`. `Part::Range` reads
//! 4 heads, 5 rows, 6 garbage, 7 feeds, 8 parts, 9 long changes and 10 long posts. `daemon/store/src/frozen.rs` specifies
//! the encoding of the data.

use bytes::Bytes;

use super::client::KEY_LIMIT;
use super::format::{Amount, Blob, Counter, Maybe, Plain, tagged};
use crate::ids::SessionId;

const ROW_KEY: Blob = Blob(KEY_LIMIT + 16);

/// A part of a frozen state. Any replica that has frozen the same state can be asked for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// The table of contents: sizes, and keys that divide the records into ranges of similar size. For the directory
    /// group, this part holds the whole state.
    Contents,
    /// Sessions, in the order of their ids.
    Sessions {
        /// Start after this session; `None` starts at the first.
        after: Option<SessionId>,
        /// Cached replies of the next session to skip. If nonzero, its header is skipped too.
        skip: u64,
    },
    /// Records, in the order of their keys.
    Records {
        /// The inclusive start key.
        from: Bytes,
        /// The exclusive end key; `None` for no bound.
        until: Option<Bytes>,
    },
    /// The rows of a table of feature level 3, in the order of their keys.
    Table {
        /// The table's number.
        table: u32,
        /// The inclusive start key: a prefix of up to 16 bytes followed by a user key.
        from: Bytes,
    },
    /// A range of a table of a later level, in the order of its keys.
    Range {
        /// The table's number.
        table: u32,
        /// The inclusive start key.
        from: Bytes,
        /// The exclusive end key; `None` for no bound.
        until: Option<Bytes>,
    },
    /// The rest of a [`Self::Records`] or [`Self::Range`] that begins with a value too long for one piece.
    Long {
        /// The table's number; `None` for the records.
        table: Option<u32>,
        /// The value's key.
        key: Bytes,
        /// The bytes of the value that earlier pieces have covered.
        offset: u32,
        /// The range's exclusive end key; `None` for no bound.
        until: Option<Bytes>,
    },
}

tagged!(Part {
    1 => Contents,
    2 => Sessions { after: Maybe(Plain), skip: Counter },
    3 => Records { from: Blob(KEY_LIMIT), until: Maybe(Blob(KEY_LIMIT)) },
    4 => Table { table: Amount, from: ROW_KEY },
    5 => Range { table: Amount, from: ROW_KEY, until: Maybe(Blob(KEY_LIMIT)) },
    6 => Long { table: Maybe(Amount), key: ROW_KEY, offset: Amount, until: Maybe(Blob(KEY_LIMIT)) },
});
