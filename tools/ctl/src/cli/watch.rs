//! Arguments of `watch`.

use std::ffi::OsString;

use structopt::StructOpt;
use structopt::clap::ArgGroup;

use super::Db;

const HELP: &str = "OUTPUT:
    One line per change: the event (`put`, `delete` or `expire`), a tab and the key, and for `put` a tab and the value.
    As in `dump`, what follows the event is JSON if it is binary, has control characters or would be ambiguous.
    Changes are ordered only per key. `expire` means that a time to live has ended. Changing one is not an event,
    except through the Redis port, which writes the value again.
    A change of a collection is a `put` and then JSON with its `key` and `type`; `get` shows its elements.
    With --initial, the line `synced` follows the existing keys. The line `reset` means that changes were lost: forget
    all keys, since they follow again. Without --initial, standard error shows a resume token at the start and at the end.
    It always reports lost contact with the cluster";

/// Arguments of `watch`.
#[derive(Debug, StructOpt)]
#[structopt(
    after_help = HELP,
    usage = "haystackctl watch (KEY | --prefix PREFIX) [--initial | --resume TOKEN] [OPTIONS]",
    group = ArgGroup::with_name("keys").required(true)
)]
pub(crate) struct Watch {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str), group = "keys")]
    pub(crate) key: Option<OsString>,
    /// Watch all keys that start with PREFIX
    #[structopt(long, value_name = "PREFIX", parse(from_os_str), group = "keys")]
    pub(crate) prefix: Option<OsString>,
    /// Print the existing keys first, each as a `put`, and then every later change
    #[structopt(long, conflicts_with = "resume")]
    pub(crate) initial: bool,
    /// Continue an earlier watch of the same keys, from the token that it printed. Changes are kept for up to 5 minutes.
    /// If the token is too old, exit 3: then start a new watch with --initial
    #[structopt(long, value_name = "TOKEN", allow_hyphen_values = true)]
    pub(crate) resume: Option<String>,
    #[structopt(flatten)]
    pub(crate) db: Db,
}
