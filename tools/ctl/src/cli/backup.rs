//! Arguments of `backup`.

use std::path::{Path, PathBuf};

use haystack_wire::message::caches::CacheRules;
use structopt::StructOpt;

const HELP: &str = "CONSISTENCY:
    A backup holds all keys as they were at one instant, with whole transactions. That needs a key
    with the rights `r` and `a`. Writes pause for about one round trip, and slow down if they outrun the backup.
    Attempts that splits, moves or failures interrupt are retried for 90 s. A backup that fails replaces nothing

STREAMS:
    A backup to standard output, a pipe or a device is first collected in an unnamed file in $TMPDIR (default /tmp),
    which needs room for all of it

EXPIRY:
    After `restore`, a key expires at its original time. Until then, a held lock returns too";

/// Arguments of `backup`.
#[derive(Clone, Debug, StructOpt)]
#[structopt(after_help = HELP)]
pub(crate) struct Backup {
    /// Backup file, or `-` for standard output (with --verify, standard input). With --scheduled, the settings file
    #[structopt(value_name = "FILE", parse(from_os_str))]
    pub(crate) file: PathBuf,
    /// Check an existing backup instead, or all files in the directory of a scheduled one; needs no cluster
    #[structopt(long)]
    pub(crate) verify: bool,
    /// Take the cluster's dated backup if it is due and no other host does, as the timer and the CronJob do. FILE is
    /// /etc/haystack/backup.conf, and the backup includes all files in its directory
    #[structopt(long, conflicts_with = "verify")]
    pub(crate) scheduled: bool,
    /// With --verify, fail unless the backup is a point-in-time copy, as every new one is
    #[structopt(long)]
    pub(crate) consistent: bool,
    /// Replace FILE even if it is not an earlier backup of this cluster, or if it has keys and the cluster has none. With
    /// --scheduled, take a backup even if none is due
    #[structopt(long, conflicts_with = "verify")]
    pub(crate) force: bool,
}

impl Backup {
    /// With `--scheduled`, the directory of the settings file.
    pub(crate) fn config_dir(&self) -> &Path {
        self.file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }
}

impl From<&Backup> for haystack_copy::backup::Backup {
    fn from(asked: &Backup) -> Self {
        Self { file: asked.file.clone(), force: asked.force, omitted: CacheRules::default() }
    }
}
