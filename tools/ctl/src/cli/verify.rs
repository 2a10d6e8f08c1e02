//! Arguments of `verify`.

use std::path::PathBuf;
use std::time::Duration;

use structopt::StructOpt;

use super::timeout;

const HELP: &str = "Four clients read, write and compare-and-swap one new key per partition. Meanwhile, cause any faults you \
like. No other key is touched, and the new keys are removed at the end, also after Ctrl-C. To check a backup file, use \
`backup --verify FILE` instead.

EXIT STATUS:
    0  the history is linearizable
    1  it is not: a read was stale, or an acknowledged write was lost or applied twice
    3  refused: the client key needs the rights r and w
    4  it is linearizable, but some keys could not be removed
    5  inconclusive: no node answered, or a partition acknowledged no write or no final read";

/// Arguments of `verify`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = HELP)]
pub(crate) struct Verify {
    /// How long to run, up to 1d
    #[structopt(long, value_name = "DURATION", default_value = "60s", parse(try_from_str = timeout), allow_hyphen_values = true)]
    pub(crate) duration: Duration,
    /// Most operations per second, and 10 million in all [default: 5000, or less for a long run]
    #[structopt(long, value_name = "N", parse(try_from_str = rate), allow_hyphen_values = true)]
    pub(crate) rate: Option<u32>,
    /// Prefix of the keys; a random run ID is appended
    #[structopt(long, value_name = "PREFIX", default_value = "haystack-verify/")]
    pub(crate) prefix: String,
    /// Write every operation to this file, as JSON lines
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) history: Option<PathBuf>,
}

fn rate(text: &str) -> Result<u32, String> {
    let rate = text.trim_end_matches("/s").parse().ok().filter(|rate| (1..=1_000_000).contains(rate));
    rate.ok_or_else(|| format!("invalid rate `{text}`: use a whole number from 1 to 1000000"))
}
