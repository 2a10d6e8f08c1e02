//! Arguments of `import`.

use std::path::PathBuf;

use haystack_wire::database::Database;
use structopt::StructOpt;

use super::Options;
use super::data::database;

const HELP: &str = "SOURCE:
    Redis or Valkey, also as a cluster. It is only read. Stop its writers first: later changes are reported, not copied.
    The password comes from --password-file, else the URL, else $REDISCLI_AUTH. rediss:// uses TLS, and trusts the
    system's certificates or $SSL_CERT_FILE

EXIT STATUS:
    0        every key of the source is in the cluster, with the same contents and expiry. With --mirror, the
             imported databases have no other keys
    1        some keys differ or cannot be copied, or a signal stopped the import; the report gives the remedies
    2, 3, 5  as for other commands; nothing was written
    4        the import stopped after writing or deleting some keys; run it again";

/// Arguments of `import`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = HELP)]
pub(crate) struct Import {
    #[structopt(
        value_name = "URL",
        help = "redis://[USER:PASSWORD@]HOST[:PORT][/DB]; without /DB, all databases are copied"
    )]
    pub(crate) url: String,
    /// File whose first line is the source's password
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) password_file: Option<PathBuf>,
    /// Replace keys that exist in the cluster [default: keep them, and report those that differ]
    #[structopt(long)]
    pub(crate) overwrite: bool,
    /// Like --overwrite, and also DELETE the keys that only the cluster has in the imported databases
    #[structopt(long)]
    pub(crate) mirror: bool,
    /// Do not ask for confirmation of --mirror from a source without keys, which empties the imported databases
    #[structopt(long)]
    pub(crate) yes: bool,
    /// Copy the URL's database into database N, from 0 to 15 [default: the same number]
    #[structopt(long, value_name = "N", parse(try_from_str = database), allow_hyphen_values = true)]
    pub(crate) db: Option<Database>,
    #[structopt(flatten)]
    pub(super) options: Options,
}
