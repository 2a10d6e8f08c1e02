//! Arguments of `watch`.

use std::ffi::OsString;

use structopt::StructOpt;
use structopt::clap::ArgGroup;

use super::Options;

/// Arguments of `watch`.
#[derive(Debug, StructOpt)]
#[structopt(
    usage = "haystackctl watch (KEY | --prefix PREFIX) [--resume TOKEN] [OPTIONS]",
    group = ArgGroup::with_name("keys").required(true)
)]
pub(crate) struct Watch {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str), group = "keys")]
    pub(crate) key: Option<OsString>,
    /// Watch all keys that start with PREFIX
    #[structopt(long, value_name = "PREFIX", parse(from_os_str), group = "keys")]
    pub(crate) prefix: Option<OsString>,
    /// Continue an earlier watch of the same keys, from the token that it printed. Changes are kept for up to 5 minutes
    #[structopt(long, value_name = "TOKEN", allow_hyphen_values = true)]
    pub(crate) resume: Option<String>,
    #[structopt(flatten)]
    pub(super) options: Options,
}
