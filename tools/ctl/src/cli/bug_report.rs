//! Arguments of `bug-report`.

use std::path::PathBuf;

use structopt::StructOpt;

const HELP: &str = "CONTENTS:
    The report is plain text. It has the versions, facts about this host, its daemons' effective config, metrics and
    recent journal, the names and sizes of their files, and the cluster's status, settings and events. A part that is
    unavailable is left out, with the reason. Run the command as root on the affected host

PRIVACY:
    The report has the names and addresses of hosts and clients, and paths. It has no keys, key prefixes, values, user
    names, passwords, tokens, cluster keys, TLS keys or backup commands. Log text that could quote those is omitted";

/// Arguments of `bug-report`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = HELP)]
pub(crate) struct BugReport {
    /// New file for the report, or `-` for standard output [default: haystack-report-TIME.txt]
    #[structopt(value_name = "FILE", parse(from_os_str))]
    pub(crate) file: Option<PathBuf>,
    /// Config directory
    #[structopt(long, value_name = "DIR", default_value = "/etc/haystack", parse(from_os_str))]
    pub(crate) dir: PathBuf,
}
