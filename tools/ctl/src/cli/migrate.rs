//! Arguments of `import` and `export`.

use std::ffi::OsString;

use haystack_copy::migrate::Redis;
use haystack_wire::database::Database;
use structopt::StructOpt;

use super::data::database;

pub(super) const HELP: &str = "REDIS:
    Redis or Valkey, also as a cluster, named by a URL of redis-py or by the flags of valkey-cli. The password
    comes from --askpass, --password-file, --pass, the URL, $VALKEYCLI_AUTH or $REDISCLI_AUTH, in that order. Other
    users of this host can see --pass and the URL. A lost connection is retried for 1min, or for --timeout

    The source is only read. Stop its writers first, or use `import --follow`: otherwise, later changes are reported,
    not copied

EXIT STATUS:
    0        every key of the source is in the destination, with the same contents and expiry. With --mirror, the
             copied databases have no other keys than native locks
    1        some keys differ or cannot be copied, or a signal stopped the command; the report gives the remedies
    2, 3, 5  as for other commands; nothing was written
    4        the command stopped after writing or deleting some keys; run it again";

/// Arguments of `import`.
#[derive(Debug, StructOpt)]
pub(crate) struct Import {
    /// Copy while the source's writers run, and keep copying their changes. Once it is ready, stop the writers, and
    /// press Enter or send SIGUSR1 to finish
    #[structopt(long)]
    pub(crate) follow: bool,
    /// Neither wait for the source's other clients, nor warn of them. Their later writes are NOT copied
    #[structopt(long)]
    pub(crate) ignore_clients: bool,
    /// With --follow, keep the keys that only the cluster has, even if they may be left from an earlier import
    #[structopt(long, requires = "follow", conflicts_with = "mirror")]
    pub(crate) keep_leftovers: bool,
    #[structopt(flatten)]
    pub(crate) migration: Migration,
}

/// Arguments of `import` and `export`.
#[derive(Debug, StructOpt)]
pub(crate) struct Migration {
    /// Replace keys that exist in the destination [default: keep them, and report those that differ]
    #[structopt(long)]
    pub(crate) overwrite: bool,
    /// Like --overwrite, and also DELETE the keys that only the destination has in the copied databases, except
    /// the locks of native clients
    #[structopt(long)]
    pub(crate) mirror: bool,
    /// Do not ask for confirmation when --mirror would empty databases of the destination
    #[structopt(long)]
    pub(crate) yes: bool,
    /// The cluster's database, from 0 to 15 [default: the same number as in Redis]
    #[structopt(long, value_name = "N", parse(try_from_str = database), allow_hyphen_values = true)]
    pub(crate) db: Option<Database>,
    /// Copy, verify and delete only the keys with this prefix
    #[structopt(long, value_name = "PREFIX", parse(from_os_str))]
    pub(crate) prefix: Option<OsString>,
    #[structopt(flatten)]
    pub(crate) redis: Redis,
}

/// Spells out `-h HOST`. Without a value, or in any other command, `-h` asks for help.
pub(super) fn expand_host_flag(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = Vec::from_iter(args);
    let end = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
    let start = args[..end].iter().position(|arg| arg == "import" || arg == "export").unwrap_or(end);
    let is_host = |pair: &[OsString]| pair[0] == "-h" && !pair[1].as_encoded_bytes().starts_with(b"-");
    if let Some(at) = args[start..end].windows(2).position(is_host) {
        args[start + at] = "--host".into();
    }
    args
}

impl From<&Import> for haystack_copy::migrate::Migration {
    fn from(asked: &Import) -> Self {
        Self {
            follow: asked.follow,
            ignore_clients: asked.ignore_clients,
            keep_leftovers: asked.keep_leftovers,
            ..(&asked.migration).into()
        }
    }
}

impl From<&Migration> for haystack_copy::migrate::Migration {
    fn from(asked: &Migration) -> Self {
        Self {
            overwrite: asked.overwrite,
            mirror: asked.mirror,
            follow: false,
            ignore_clients: false,
            keep_leftovers: false,
            yes: asked.yes,
            db: asked.db,
            prefix: asked.prefix.clone(),
            redis: asked.redis.clone(),
        }
    }
}
