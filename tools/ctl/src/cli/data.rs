//! Arguments of the commands that read and write keys.

use std::ffi::{OsStr, OsString};

use bytes::Bytes;
use haystack_client::Version;
use haystack_input::units;
use haystack_wire::database::Database;
use haystack_wire::message::data::TTL_MAX_MS;
use structopt::StructOpt;
use structopt::clap::{AppSettings, ArgGroup};

use super::version;

/// The option that selects a database.
#[derive(Clone, Copy, Debug, StructOpt)]
pub(crate) struct Db {
    /// Redis database, from 0 to 15. Keys and prefixes are in database 0 by default
    #[structopt(long = "db", value_name = "N", parse(try_from_str = database), allow_hyphen_values = true)]
    pub(crate) given: Option<Database>,
}

impl Db {
    pub(crate) fn get(self) -> Database {
        self.given.unwrap_or_default()
    }

    /// The stored form of a key or prefix.
    pub(crate) fn key(self, name: &OsStr) -> Bytes {
        [self.get().prefix(), name.as_encoded_bytes()].concat().into()
    }

    /// Reverses [`Self::key`].
    pub(crate) fn name(self, key: &Bytes) -> Bytes {
        key.slice(self.get().prefix().len()..)
    }
}

pub(super) fn database(text: &str) -> Result<Database, String> {
    // `INFO` and `status` write `db3`.
    text.strip_prefix("db")
        .unwrap_or(text)
        .parse::<u8>()
        .ok()
        .and_then(Database::new)
        .ok_or_else(|| format!("invalid database `{text}`: use a number from 0 to 15"))
}

const GET_HELP: &str = "OUTPUT:
    A value is printed unchanged, with a final newline only on a terminal

COLLECTIONS:
    A hash, list, set, sorted set or stream is printed as it was at one instant, with one element per line and tabs
    within an element. An element that is binary, has control characters or would be ambiguous is printed as JSON.
    Reading a collection needs the leader, even with --stale. `put`, `delete` and `cas --version` replace or delete a
    whole collection, whereas `incr` and tests of the value fail";

/// Arguments of `get`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = GET_HELP)]
pub(crate) struct Get {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    /// Read from any replica, even a stale one; print the staleness to standard error
    #[structopt(long)]
    pub(crate) stale: bool,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Arguments of `put`.
#[derive(Debug, StructOpt)]
pub(crate) struct Put {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    /// Value, or `-` to read standard input; if it starts with `-`, put `--` before it
    #[structopt(value_name = "VALUE", parse(from_os_str))]
    pub(crate) value: OsString,
    /// Delete the key after this time, such as 30s or 12h
    /// [default: never, even if the key had a time to live]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = ttl_ms), allow_hyphen_values = true)]
    pub(crate) ttl: Option<u64>,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Arguments of `delete`.
#[derive(Debug, StructOpt)]
#[structopt(
    usage = "haystackctl delete (KEY | --prefix PREFIX [--yes]) [OPTIONS]",
    group = ArgGroup::with_name("keys").required(true)
)]
pub(crate) struct Delete {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str), group = "keys")]
    pub(crate) key: Option<OsString>,
    /// Delete all keys that start with PREFIX, and print their number. Not atomic: repeat it if it is interrupted
    #[structopt(long, value_name = "PREFIX", parse(from_os_str), group = "keys")]
    pub(crate) prefix: Option<OsString>,
    /// Do not ask for confirmation of an empty prefix, which deletes every key of the database
    #[structopt(long)]
    pub(crate) yes: bool,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Arguments of `cas`.
#[derive(Debug, StructOpt)]
#[structopt(
    usage = "haystackctl cas KEY (--absent | --expect VALUE | --version VERSION) NEW [OPTIONS]",
    group = ArgGroup::with_name("expected").required(true)
)]
pub(crate) struct Cas {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    /// Require that the key does not exist
    #[structopt(long = "absent", group = "expected")]
    _absent: bool,
    /// Require this current value
    #[structopt(
        long,
        value_name = "VALUE",
        parse(from_os_str),
        group = "expected",
        allow_hyphen_values = true
    )]
    pub(crate) expect: Option<OsString>,
    /// Require this current version, as printed by `put`, `cas` or `get --json`
    #[structopt(long, value_name = "VERSION", parse(try_from_str = version), group = "expected")]
    pub(crate) version: Option<Version>,
    /// New value, or `-` to read standard input; if it starts with `-`, put `--` before it
    #[structopt(value_name = "NEW", parse(from_os_str))]
    pub(crate) new: OsString,
    /// Delete the key after this time, such as 30s or 12h
    /// [default: never, even if the key had a time to live]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = ttl_ms), allow_hyphen_values = true)]
    pub(crate) ttl: Option<u64>,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Arguments of `ttl` and `persist`.
#[derive(Debug, StructOpt)]
pub(crate) struct OneKey {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Arguments of `expire`.
#[derive(Debug, StructOpt)]
pub(crate) struct Expire {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    /// Time to live from now, such as 30s or 12h
    #[structopt(value_name = "DURATION", parse(try_from_str = ttl_ms))]
    pub(crate) ttl: u64,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Arguments of `incr`.
#[derive(Debug, StructOpt)]
#[structopt(setting = AppSettings::AllowNegativeNumbers)]
pub(crate) struct Incr {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    /// Amount to add; may be negative. An absent key counts as 0
    #[structopt(value_name = "BY", default_value = "1", parse(try_from_str = amount))]
    pub(crate) by: i64,
    /// If this creates the key, delete it after this time, as for a fixed-window rate limit. An existing key keeps its
    /// expiry
    #[structopt(long, value_name = "DURATION", parse(try_from_str = ttl_ms), allow_hyphen_values = true)]
    pub(crate) ttl: Option<u64>,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

const LIST_HELP: &str = r#"OUTPUT:
    One key per line. A key that is blank, binary, has control characters or looks like JSON is printed as JSON, such as
    {"key":"a\nb"}. Scripts should use -0 or --json, which also gives the type of a collection.
    Without --db, only database 0 is listed. A prefix that begins with `{haystack.` shows internal keys"#;

/// Arguments of `list`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = LIST_HELP)]
pub(crate) struct List {
    /// List only keys that start with this [default: all keys]
    #[structopt(value_name = "PREFIX", parse(from_os_str))]
    operand: Option<OsString>,
    /// The same, spelled as for `dump`, `delete` and `watch`
    #[structopt(long, value_name = "PREFIX", parse(from_os_str), conflicts_with = "operand")]
    prefix: Option<OsString>,
    /// Print each key unchanged and end it with a NUL, as for `xargs -0`. Stops at a key that contains a NUL
    #[structopt(short = "0", long)]
    pub(crate) null: bool,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

impl List {
    /// The prefix, whether it was given as an operand or with `--prefix`.
    pub(crate) fn prefix(&self) -> &OsStr {
        self.operand.as_deref().or(self.prefix.as_deref()).unwrap_or_default()
    }
}

const DUMP_HELP: &str = r#"OUTPUT:
    One line per key: the key, a tab and the value, or only the key if its value is empty. A record that expires, is
    binary, has control characters or would be ambiguous is printed as JSON, such as
    {"key":"k","value":"v","ttl_ms":500}

COLLECTIONS AND DATABASES:
    These are JSON records, such as {"key":"k","db":1,"type":"list","elements":["a","b"]}. A large collection takes
    several records, all from one instant. Without --db and --prefix, all databases are exported

EXPIRY:
    A dump stores the remaining time to live. After `load`, a key or a held lock returns with that time"#;

/// Arguments of `dump`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = DUMP_HELP)]
pub(crate) struct Dump {
    /// Export only keys that start with PREFIX, in key order
    #[structopt(long, value_name = "PREFIX", parse(from_os_str))]
    pub(crate) prefix: Option<OsString>,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Parses a time to live, and rounds it up to milliseconds. A unit is required, because other stores disagree on
/// whether a bare number means seconds or milliseconds.
pub(crate) fn ttl_ms(text: &str) -> Result<u64, String> {
    let invalid = |problem: &str| format!("invalid time to live `{text}`: {problem}");
    let range = "use a duration from 1ms to 100,000 years, such as 30s, 5min, 12h or 7d";
    if text.trim().parse::<f64>().is_ok_and(|number| number.is_finite() && number > 0.0) {
        return Err(invalid(&format!("it needs a unit, as in {0}s or {0}ms", text.trim())));
    }
    if text.trim().starts_with('-') {
        return Err(invalid(&format!("it is negative; {range}")));
    }
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(invalid("`M` could mean minutes or months; use `min` or `d`, as in 1min or 30d"));
    }
    let nanos = units::seconds(text).map_err(|_| invalid(range))?.as_nanos();
    match u64::try_from(nanos.div_ceil(1_000_000)) {
        Ok(0) => Err(invalid(&format!(
            "it is zero; {range}. `delete` removes a key now, and `persist` its expiry"
        ))),
        _ if nanos < 1_000_000 => Err(invalid(&format!("it is too short; {range}"))),
        Ok(ms) if ms <= TTL_MAX_MS => Ok(ms),
        _ => Err(invalid(&format!("it is too long; {range}"))),
    }
}

fn amount(text: &str) -> Result<i64, String> {
    text.parse()
        .map_err(|_| format!("invalid amount `{text}`: use a whole number from {} to {}", i64::MIN, i64::MAX))
}
