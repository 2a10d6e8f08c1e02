//! Arguments of `lock`.

use std::ffi::OsString;
use std::time::Duration;

use structopt::StructOpt;

use super::{Db, ttl_ms};

/// The minimum time to live of a key that is renewed. With less, it would expire in every leader change.
const TTL_MIN: Duration = Duration::from_secs(1);

const HELP: &str = "ENVIRONMENT OF THE COMMAND:
    HAYSTACK_FENCING_TOKEN  A number that is higher for each later holder of this lock

LOSS OF THE LOCK:
    The lock is renewed after each third of --ttl, which must be several seconds to survive a failover. If renewals
    fail, the command and its descendants get SIGTERM a quarter of --ttl (at most 7.5 s) before the lock can expire,
    and SIGKILL a sixth of --ttl (at most 5 s) later. A supervising process does this even if haystackctl is suspended
    or killed. It cannot kill the processes of other users, as under sudo. If the supervisor is killed too, Linux
    kills the command but not its children, and other systems kill neither

BREAKING A LOCK:
    Delete its key. The holder stops at its next renewal, and the lock is free once it would have expired

SIGNALS:
    The command shares the terminal. SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2 are passed on to it

EXIT STATUS:
    any       that of the command, or 128 plus the signal that ended it
    1         the lock is held, with --no-wait or after --timeout; the command did not run. See --conflict-exit-code
    2, 3, 5   as for other commands; the command did not run
    4         the lock was lost, and the command was stopped
    126, 127  the command is not executable, or was not found";

/// Arguments of `lock`.
#[derive(Debug, StructOpt)]
#[structopt(usage = "haystackctl lock NAME [OPTIONS] -- COMMAND [ARGUMENT...]", after_help = HELP)]
pub(crate) struct Lock {
    /// Name of the lock, which is the key that holds it. Use a name that holds no data
    #[structopt(value_name = "NAME", parse(from_os_str))]
    pub(crate) name: OsString,
    /// Time after which the lock of a dead or disconnected holder expires; at least 1s
    #[structopt(
        long,
        value_name = "DURATION",
        default_value = "15s",
        parse(try_from_str = renewed_ttl),
        allow_hyphen_values = true
    )]
    pub(crate) ttl: Duration,
    /// Name of the holder, such as its address. The key holds this label, a space and a random suffix
    /// [default: pid PID on HOST]
    #[structopt(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,
    /// Exit 1 if the lock is held [default: wait in order of arrival, for at most --timeout if that is given]
    #[structopt(long)]
    pub(crate) no_wait: bool,
    /// Exit with N instead of 1 if the lock is held, to tell that from a failure of the command [default: 1]
    #[structopt(long, value_name = "N", parse(try_from_str = status), allow_hyphen_values = true)]
    pub(crate) conflict_exit_code: Option<u8>,
    #[structopt(flatten)]
    pub(crate) db: Db,
    /// Program to run, and its arguments
    #[structopt(value_name = "COMMAND", parse(from_os_str), required = true, last = true)]
    pub(crate) command: Vec<OsString>,
}

pub(super) fn renewed_ttl(text: &str) -> Result<Duration, String> {
    Some(Duration::from_millis(ttl_ms(text)?)).filter(|ttl| *ttl >= TTL_MIN).ok_or_else(|| {
        format!("invalid time to live `{text}`: use at least 1s, so that the key can be renewed")
    })
}

fn status(text: &str) -> Result<u8, String> {
    text.parse().map_err(|_| format!("invalid exit status `{text}`: use a number from 0 to 255"))
}
