//! Arguments of `restore`.

use std::ffi::OsString;
use std::path::PathBuf;

use haystack_copy::restore::Suffix;
use haystack_wire::history::RESTORABLE_MAX;
use structopt::StructOpt;

use super::Db;

const HELP: &str = "EXPIRY:
    Keys expire at their original time, and those that have expired since the backup are left out

DATABASES:
    A prefix applies to database 0, or to that of --db. An empty prefix without --db matches the keys of all databases.
    --db without --prefix restores that whole database, while the cluster keeps serving

EXISTING KEYS:
    --prefix and --db keep existing keys, and name those that differ from the backup. With --suffix, the exit status is 1 if
    the new name of such a key exists with other contents

REHEARSALS:
    A restored cluster writes its scheduled backups to the subdirectory `.isolated`, and runs no `copy` command.
    If it replaces the original, run `haystackctl config set backup_isolation no`

TIMEOUT:
    A full restore gives up after 60 s without progress, or after --timeout if that is given";

/// Arguments of `restore`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = HELP)]
pub(crate) struct Restore {
    /// Backup file, the directory of a scheduled backup, or `-` for standard input
    #[structopt(value_name = "FILE", parse(from_os_str))]
    pub(crate) file: PathBuf,
    /// Restore only the missing keys that start with PREFIX, while the cluster keeps serving. Atomic per key
    #[structopt(long, value_name = "PREFIX", parse(from_os_str))]
    pub(crate) prefix: Option<OsString>,
    /// With --prefix or --db: also replace existing keys with their value and expiry in the backup
    #[structopt(long)]
    pub(crate) overwrite: bool,
    /// With --prefix or --db: if a key exists with other contents, restore it under its name plus SUFFIX
    #[structopt(long, value_name = "SUFFIX", conflicts_with = "overwrite")]
    pub(crate) suffix: Option<Suffix>,
    /// Do not ask for confirmation of --overwrite with an empty prefix, which matches every key
    #[structopt(long, requires = "overwrite")]
    pub(crate) yes: bool,
    /// Give each key the time to live that it had in the backup. This revives expired sessions and locks
    #[structopt(long)]
    pub(crate) keep_expired: bool,
    /// Issue only fencing tokens above TOKEN, the highest that was ever issued, and proceed even if clocks disagree
    #[structopt(long, value_name = "TOKEN", parse(try_from_str = token), conflicts_with_all = &["prefix", "given"])]
    pub(crate) tokens_above: Option<u64>,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

fn token(text: &str) -> Result<u64, String> {
    let token = text.parse().ok().filter(|token| *token <= RESTORABLE_MAX);
    token.ok_or_else(|| {
        format!("expected a fencing token, which is a whole number from 0 to {RESTORABLE_MAX}")
    })
}
