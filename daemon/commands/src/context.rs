//! What a command depends on besides its arguments and keys, and the argument checks that many commands share.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::grant::Databases;
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::parse_number;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use haystack_wire::message::rows::ROW_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::float::parse_double;
use crate::limits::PATTERN_BYTES_MAX;
use crate::protocol::{Limit, NOT_AN_INTEGER, Reply, SYNTAX, lowercase};
use crate::pubsub::Party;

/// What a command depends on, apart from its words and its keys.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Context {
    /// The wall clock time, for absolute expiry times and stream IDs.
    pub unix_ms: u64,
    /// The most bytes in a value.
    pub value_limit: usize,
    /// The database that the connection has selected.
    pub database: Database,
    /// The databases that the caller may use.
    pub databases: Databases,
    /// Whether the caller may write, which lets a read update a cache in its key.
    pub may_write: bool,
    /// Whether the client uses the cluster port, which has only database 0.
    pub is_cluster: bool,
    /// Whether the client has turned on `CLIENT NO-TOUCH`.
    pub is_no_touch: bool,
}

impl Context {
    /// Checks the length of a value or an element.
    pub fn check_value(self, bytes: usize) -> Result<(), Reply> {
        if bytes <= self.value_limit { Ok(()) } else { Err(value_too_long(bytes, self.value_limit)) }
    }

    /// The most bytes in the row of a stream's entry.
    pub(crate) fn entry_limit(self) -> usize {
        ROW_BYTES_MAX + 2 * self.value_limit.saturating_sub(VALUE_LIMIT)
    }

    /// The caller as a publisher. `PUBSUB` counts the subscribers that would hear it.
    pub const fn publisher(self) -> Party {
        Party::publisher(self.database, self.databases)
    }

    /// Checks that the caller may use a database.
    pub fn check_database(self, database: Database) -> Result<Database, Reply> {
        if self.databases.contains(database) {
            Ok(database)
        } else {
            Err(no_database(database, self.databases))
        }
    }

    /// Parses the argument of `SELECT`. Anyone may select database 0, since connections start there and pools return them
    /// there. Access therefore depends only on the database that is in effect when a key is used.
    pub fn parse_selection(self, word: &[u8]) -> Result<Database, Reply> {
        if word == b"0" { Ok(Database::default()) } else { self.parse_database(word) }
    }

    /// Parses the number of a database that the caller may use.
    pub fn parse_database(self, word: &[u8]) -> Result<Database, Reply> {
        let number = i32::try_from(integer(word)?).map_err(|_| {
            Reply::error("ERR value is out of range, value must between -2147483648 and 2147483647")
        })?;
        let database = Database::new(number).ok_or(Reply::error("ERR DB index is out of range"))?;
        if number != 0 && self.is_cluster {
            return Err(Reply::error(
                "ERR DB index is out of range: the cluster port has only database 0; use the `resp` port",
            ));
        }
        self.check_database(database)
    }
}

/// Parses an argument as an integer, with Redis's rules and error.
pub fn integer(word: &[u8]) -> Result<i64, Reply> {
    parse_number(word).ok_or(NOT_AN_INTEGER)
}

/// `ASYNC` and `SYNC` mean the same here.
pub fn check_flush_mode(options: &[Bytes]) -> Result<(), Reply> {
    let is_mode = |word: &Bytes| matches!(&*lowercase(word), b"async" | b"sync");
    if options.len() <= 1 && options.iter().all(is_mode) { Ok(()) } else { Err(SYNTAX) }
}

/// Parses the timeout of a blocking command, which is given in seconds. `None` means no limit.
pub(crate) fn timeout(word: &[u8]) -> Result<Option<Duration>, Reply> {
    let hexadecimal = || u64::from_str_radix(str::from_utf8(word.strip_prefix(b"0x")?).ok()?, 16).ok();
    let seconds = parse_double(word).or_else(|| hexadecimal().map(|seconds| seconds as f64));
    let seconds = seconds.ok_or(Reply::error("ERR timeout is not a float or out of range"))?;
    match (seconds * 1000.0).ceil() as i64 {
        ..0 => Err(Reply::error("ERR timeout is negative")),
        0 => Ok(None),
        i64::MAX => Err(Reply::error("ERR timeout is out of range")),
        ms => Ok(Some(Duration::from_millis(ms.unsigned_abs()))),
    }
}

#[cold]
fn value_too_long(bytes: usize, limit: usize) -> Reply {
    let setting = if bytes <= LARGE_VALUE_LIMIT {
        "Alternatively, set `value_limit` in the config of all daemons and restart them; it can be up to"
    } else {
        "No setting allows this size, since `value_limit` is at most"
    };
    Limit::ValueSize.final_error(format!(
        "ERR string exceeds maximum allowed size ({bytes} > {limit} bytes): compress it, or split it across keys. \
         {setting} {}MiB",
        LARGE_VALUE_LIMIT >> 20
    ))
}

/// The refusal of a pattern above [`PATTERN_BYTES_MAX`].
pub fn pattern_too_long() -> Reply {
    Limit::NameSize.error(format!("ERR the pattern is longer than {PATTERN_BYTES_MAX} bytes"))
}

/// The refusal of a database that the user's grant lacks.
#[cold]
pub(crate) fn no_database(database: Database, granted: Databases) -> Reply {
    let numbers = Vec::from_iter(granted.iter().map(|it| it.number().to_string()));
    Reply::error(format!(
        "NOPERM this user has no permissions to access database {}; select one of its databases: {}",
        database.number(),
        numbers.join(", ")
    ))
}
