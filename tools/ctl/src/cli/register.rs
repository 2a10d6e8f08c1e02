//! Arguments of `register`.

use std::ffi::OsString;
use std::time::Duration;

use structopt::StructOpt;

use super::Db;
use super::lock::renewed_ttl;

const HELP: &str = "THE KEY:
    It is written before the command starts, whatever it held, and deleted when the command ends, or on SIGTERM or
    SIGINT. After each third of --ttl, it is renewed, which watchers do not see. If another client has written it, as
    a successor does, it is neither renewed nor deleted. It is recreated as soon as it is absent

OUTAGES:
    The command is never stopped. If the cluster cannot be reached, the command starts after --timeout (at most 10s),
    and the key is written later. After an outage, a key has the time to be renewed. If haystackctl is killed, the
    command continues and the key expires

SIGNALS:
    The command shares the terminal. SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2 are passed on to it

EXIT STATUS:
    any       that of the command, or 128 plus the signal that ended it
    2, 3      as for other commands; the command did not run
    126, 127  the command is not executable, or was not found";

/// Arguments of `register`.
#[derive(Debug, StructOpt)]
#[structopt(usage = "haystackctl register KEY VALUE [OPTIONS] -- COMMAND [ARGUMENT...]", after_help = HELP)]
pub(crate) struct Register {
    /// Key, such as services/web/n1
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    /// Value, such as the address of the service
    #[structopt(value_name = "VALUE", parse(from_os_str))]
    pub(crate) value: OsString,
    /// Time after which the key of a dead or disconnected host expires; at least 1s
    #[structopt(
        long,
        value_name = "DURATION",
        default_value = "15s",
        parse(try_from_str = renewed_ttl),
        allow_hyphen_values = true
    )]
    pub(crate) ttl: Duration,
    #[structopt(flatten)]
    pub(crate) db: Db,
    /// Program to run, and its arguments
    #[structopt(value_name = "COMMAND", parse(from_os_str), required = true, last = true)]
    pub(crate) command: Vec<OsString>,
}
