//! The command line.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

use haystack_input::args::{self, Checked};
use haystack_input::completions;
use haystack_wire::grant::Databases;
use haystack_wire::keys::Rights;
use structopt::StructOpt;
use structopt::clap::{AppSettings, ArgGroup, ErrorKind, Shell};

use crate::config::{Partitions, Settings, values};
use crate::error::{EXIT_CODES, Failure};

const USERS_FILE: &str = "/etc/haystack/users";

/// Node of a stormy-haystack cluster, a partitioned, replicated key-value store
#[derive(Debug, StructOpt)]
#[structopt(
    name = "haystackd",
    after_help = EXIT_CODES,
    setting = AppSettings::SubcommandRequiredElseHelp,
    global_setting = AppSettings::VersionlessSubcommands,
    global_setting = AppSettings::UnifiedHelpMessage,
    global_setting = AppSettings::DeriveDisplayOrder,
)]
pub(crate) enum Cli {
    /// Run a node. On SIGTERM or SIGINT it transfers leadership and exits
    #[structopt(usage = "haystackd run [--config FILE] [OPTIONS]")]
    Run(Box<Run>),
    /// Run a local development cluster until Ctrl-C; without --data-dir, its data is discarded on exit
    #[structopt(
        usage = "haystackd dev [OPTIONS]",
        after_help = "It reads no config file and no HAYSTACK_* variables"
    )]
    Dev(Box<Dev>),
    /// Validate a config file and the HAYSTACK_* variables for this host, and print the effective settings
    CheckConfig {
        /// Config file
        #[structopt(value_name = "FILE", parse(from_os_str))]
        file: Option<PathBuf>,
        /// The same, as for `run`
        #[structopt(long, value_name = "FILE", parse(from_os_str), conflicts_with = "file")]
        config: Option<PathBuf>,
    },
    /// Inspect, salvage, discard, purge, fork or claim the files of a durable node
    Storage(Storage),
    /// Add, change, remove or list the users of the Redis port
    User(User),
    /// Print a shell completion script
    Completions {
        /// Shell
        #[structopt(value_name = "SHELL", possible_values = &completions::SHELLS)]
        shell: Shell,
    },
    /// Run the scripts of the parent daemon
    #[structopt(setting = AppSettings::Hidden)]
    ScriptWorker,
}

#[derive(Debug, StructOpt)]
pub(crate) enum User {
    /// Add a user, and print its random token unless you choose a password
    Add {
        /// User name. Clients that send only a password are the user `default`
        #[structopt(value_name = "NAME")]
        name: String,
        /// Users file, as in `resp_users`; it is created if it does not exist
        #[structopt(long, value_name = "FILE", default_value = USERS_FILE, parse(from_os_str))]
        file: PathBuf,
        /// Any of read, write and admin, with commas. Without --db or --prefix, FLUSHDB needs admin
        #[structopt(long, value_name = "RIGHTS", default_value = "read,write", parse(try_from_str = Rights::from_words))]
        rights: Rights,
        /// Allow only these databases, such as 5 or 1,2
        #[structopt(long, value_name = "LIST", default_value = "all")]
        db: Databases,
        /// Allow only the keys that begin with this text; may be repeated [default: all keys]
        #[structopt(long, value_name = "TEXT", number_of_values = 1)]
        prefix: Vec<String>,
        /// File with the password to use instead of a token; - reads standard input, or asks on a terminal
        #[structopt(long, value_name = "FILE", parse(from_os_str))]
        password_file: Option<PathBuf>,
    },
    /// Replace a user's password or token, and keep its rights. A reload then closes its connections
    Passwd {
        /// User name
        #[structopt(value_name = "NAME")]
        name: String,
        /// Users file
        #[structopt(long, value_name = "FILE", default_value = USERS_FILE, parse(from_os_str))]
        file: PathBuf,
        /// File with the new password; - reads standard input, or asks on a terminal [default: -]
        #[structopt(long, value_name = "FILE", parse(from_os_str))]
        password_file: Option<PathBuf>,
        /// Print a new random token instead
        #[structopt(long, conflicts_with = "password-file")]
        new_token: bool,
    },
    /// Remove a user. A reload then closes its connections
    Remove {
        /// User name
        #[structopt(value_name = "NAME")]
        name: String,
        /// Users file
        #[structopt(long, value_name = "FILE", default_value = USERS_FILE, parse(from_os_str))]
        file: PathBuf,
    },
    /// List the users with their rights and prefixes
    List {
        /// Users file
        #[structopt(long, value_name = "FILE", default_value = USERS_FILE, parse(from_os_str))]
        file: PathBuf,
    },
}

impl User {
    /// Explains an unexpected argument of `add` or `passwd`. It may be a password, which the usual errors would repeat.
    fn refuse_password(args: &[OsString]) -> Result<(), Failure> {
        let [_, command, verb, rest @ ..] = args else { return Ok(()) };
        if command != "user" || verb != "add" && verb != "passwd" {
            return Ok(());
        }
        let is_flag = |arg: &OsString| {
            matches!(arg.to_string_lossy().split('=').next(), Some("--password" | "--pass" | "--token"))
        };
        let is_unexpected = Cli::from_iter_safe(args).is_err_and(|it| it.kind == ErrorKind::UnknownArgument);
        if !is_unexpected && !rest.iter().any(is_flag) {
            return Ok(());
        }
        Err(Failure::Usage(format!(
            "unexpected argument. A password cannot be an argument, because other users can see those: use \
             `--password-file FILE`, or `--password-file -` to type it. `haystackd user {} --help` lists the options",
            verb.display()
        )))
    }
}

// This enum has no doc comment, because structopt would show it in `storage --help` instead of the text on
// `Cli::Storage`.
#[derive(Debug, StructOpt)]
pub(crate) enum Storage {
    /// Verify stored data and list its replicas, without changing anything. Exits with 65 if it is damaged
    Inspect {
        /// State directories (with their quarantine), quarantined directories or checkpoint files
        #[structopt(value_name = "PATH", required = true, parse(from_os_str))]
        paths: Vec<PathBuf>,
    },
    /// Print the newest readable records for `haystackctl load`. Exits with 65 if they are incomplete
    Salvage {
        /// State directories (with their quarantine), quarantined directories or checkpoint files, of any nodes of one
        /// cluster
        #[structopt(value_name = "PATH", required = true, parse(from_os_str))]
        paths: Vec<PathBuf>,
    },
    /// Discard damaged replicas that have no other copy, so that the node can start
    Discard {
        /// Confirm the loss of their records. Without this flag, the replicas are only listed
        #[structopt(long)]
        accept_data_loss: bool,
        /// State directory
        #[structopt(value_name = "DIR", parse(from_os_str))]
        dir: PathBuf,
    },
    /// Delete the quarantined files, also while the node runs. Do so only once `haystackctl status` is ok
    Purge {
        /// Confirm the loss of any writes that only these files hold. Without this flag, they are only listed
        #[structopt(long)]
        accept_data_loss: bool,
        /// State directory
        #[structopt(value_name = "DIR", parse(from_os_str))]
        dir: PathBuf,
    },
    /// Turn copies of a cluster's state directories into an independent cluster with the same data
    ///
    /// Run this on every copy, then start the daemons with `founders` that list all the copies and nothing else. They
    /// bootstrap a cluster with new ids, and take each partition from its newest copy. The original cluster is never
    /// contacted. The copies may be from different times.
    Fork {
        /// Copied state directories on this host
        #[structopt(value_name = "DIR", required = true, parse(from_os_str))]
        dirs: Vec<PathBuf>,
    },
    /// Allow a node to start on a state directory that was copied or moved to another file system
    #[structopt(group = ArgGroup::with_name("claim").required(true))]
    Claim {
        /// It is the node's latest state, and the original will never run again. The node keeps its id and its data
        #[structopt(long, group = "claim")]
        moved: bool,
        /// It is a duplicate or out of date. The node joins the original cluster under a new id, and copies the data from its peers
        #[structopt(long, group = "claim")]
        copy: bool,
        /// State directory
        #[structopt(value_name = "DIR", parse(from_os_str))]
        dir: PathBuf,
    },
}

/// Options of `run`.
#[derive(Debug, StructOpt)]
pub(crate) struct Run {
    /// Config file. Each option below overrides the key of the same name, and its variable: --key-file overrides
    /// HAYSTACK_KEY_FILE, which overrides `key_file`
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) config: Option<PathBuf>,
    /// The settings made by flags.
    #[structopt(flatten)]
    pub(crate) settings: Settings,
    /// Reports to `haystackd dev` on standard output, and ends when standard input does.
    #[structopt(long, hidden = true)]
    pub(crate) child_of_dev: bool,
}

/// Options of `dev`.
#[derive(Clone, Debug, StructOpt)]
pub(crate) struct Dev {
    /// Run durable nodes that keep their data in this directory. Later runs reuse its nodes, partitions, replicas and
    /// ports
    #[structopt(long, value_name = "DIR", parse(from_os_str))]
    pub(crate) data_dir: Option<PathBuf>,
    /// Number of nodes, 1 to 16 [default: 3]
    #[structopt(long, value_name = "COUNT")]
    pub(crate) nodes: Option<u16>,
    /// Number of partitions, or `auto` to start with one and split it when that helps [default: auto]
    #[structopt(long, value_name = "COUNT")]
    pub(crate) partitions: Option<Partitions>,
    /// Replicas per partition [default: 3, or the number of nodes if lower]
    #[structopt(long, value_name = "COUNT")]
    pub(crate) replicas: Option<u32>,
    /// First of the consecutive UDP ports on 127.0.0.1; 0 picks free ports [default: 7400]
    #[structopt(long, value_name = "PORT", parse(try_from_str = port))]
    pub(crate) port: Option<u16>,
    /// First of the consecutive TCP ports for Redis clients; 0 picks free ports [default: 6379, or free ports if that is
    /// taken or --port is set]. With --key-file, Redis clients are served only if this or --resp-cluster-port is
    /// given, and need no key
    #[structopt(long, value_name = "PORT", parse(try_from_str = port))]
    pub(crate) resp_port: Option<u16>,
    /// The same for Redis Cluster clients [default: 7379, or free ports if that is taken or --port is set]
    #[structopt(long, value_name = "PORT", parse(try_from_str = port))]
    pub(crate) resp_cluster_port: Option<u16>,
    /// Requeue the element of a blocking pop even if its client reads it and then disconnects without QUIT, as
    /// `redis-cli blpop` does: `resp_redeliver = true` instead of "unread"
    #[structopt(long)]
    pub(crate) resp_redeliver: bool,
    /// Users file, created by `haystackd user add`; Redis clients must then authenticate
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) resp_users: Option<PathBuf>,
    /// First of the consecutive TCP ports for the status page and metrics; 0 picks free ports [default: 9742, or free
    /// ports if that is taken or --port is set]
    #[structopt(long, value_name = "PORT", parse(try_from_str = port))]
    pub(crate) metrics_port: Option<u16>,
    /// Cluster key file; enables encryption and authentication
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) key_file: Option<PathBuf>,
    /// Memory limit of each node [default: as for `run`, with this host's memory divided among the nodes]
    #[structopt(long, value_name = "SIZE")]
    pub(crate) memory_limit: Option<crate::config::Size>,
    /// Maximum size of a value, as for `run`
    #[structopt(long, value_name = "SIZE")]
    pub(crate) value_limit: Option<crate::config::Size>,
    /// Read lease duration, as for `run`
    #[structopt(long, value_name = "DURATION", parse(try_from_str = values::millis))]
    pub(crate) read_lease: Option<u32>,
    /// Busy-poll duration, as for `run`
    #[structopt(long, value_name = "DURATION", parse(try_from_str = values::micros))]
    pub(crate) busy_poll: Option<u32>,
    /// Log levels, as for `run`
    #[structopt(long, value_name = "LEVELS", default_value = "warning")]
    pub(crate) log_level: String,
    /// Log format: `terminal` or `json`
    #[structopt(long, value_name = "FORMAT", default_value = "terminal")]
    pub(crate) log_format: String,
}

/// A port, or 0 for any.
fn port(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("invalid port `{text}`: use 1 to 65535, or 0 to pick free ports"))
}

/// Reads the command line. Returns `None` if the help or the version was printed.
///
/// # Errors
/// [`Failure::Usage`] if the arguments are invalid. It replaces clap's own exit, which would use status 1.
pub(crate) fn parse() -> Result<Option<Cli>, Failure> {
    let args: Vec<_> = std::env::args_os().collect();
    User::refuse_password(&args)?;
    refuse_secrets(&args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect::<Vec<_>>())?;
    let Checked::Args(args) = args::check(&Cli::clap(), args).map_err(Failure::Usage)? else {
        return print_help(concat!("haystackd ", env!("CARGO_PKG_VERSION"))).map(|()| None);
    };
    match Cli::from_iter_safe(args) {
        Ok(cli) => Ok(Some(cli)),
        Err(error) => match error.kind {
            ErrorKind::HelpDisplayed => print_help(&error.message).map(|()| None),
            // For this error, clap's message is the full help text.
            ErrorKind::MissingArgumentOrSubcommand => {
                Err(Failure::Usage(format!("missing command\n\n{}", error.message)))
            }
            _ => Err(Failure::Usage(error.message.trim_start_matches("error: ").to_owned())),
        },
    }
}

/// Refuses the command lines that may hold a password, before clap can repeat them in its message.
fn refuse_secrets(args: &[String]) -> Result<(), Failure> {
    // A Compose file may have kept the `command` of its Redis service.
    let program = args.first().and_then(|first| first.split(' ').next()?.rsplit('/').next());
    let is_foreign = ["redis-server", "valkey-server", "sh", "bash", "--appendonly", "--save", "--maxmemory"];
    let is_password = |arg: &String| {
        ["--requirepass", "--resp-password"].contains(&arg.split(['=', ' ']).next().unwrap_or_default())
    };
    let problem = if program.is_some_and(|program| is_foreign.contains(&program)) {
        "this is not redis-server or a shell: remove the container's command"
    } else if args.iter().any(is_password) {
        "no flag takes a password, which other users could see"
    } else {
        return Ok(());
    };
    Err(Failure::Usage(format!(
        "{problem}. Set the password in HAYSTACK_RESP_PASSWORD or --resp-password-file, and other settings in \
         HAYSTACK_* variables; `haystackd run --help` lists them"
    )))
}

pub(crate) fn print_completions(shell: Shell) -> Result<(), Failure> {
    print_help(&completions::script(Cli::clap(), shell))
}

/// Prints help or the version. Ignores a broken pipe, since a pager may exit early.
fn print_help(text: &str) -> Result<(), Failure> {
    match crate::report::try_print(text) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::system("write to standard output")(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_flags_match_config_keys() {
        let line = "haystackd run --config f --listen 127.0.0.1:1 --founders a,b --memory-limit 2MiB";
        let Cli::Run(run) = Cli::from_iter_safe(line.split(' ')).unwrap() else { panic!("not run") };
        assert_eq!(run.settings.listen.as_deref(), Some("127.0.0.1:1"));
        assert_eq!(run.settings.founders, ["a", "b"]);
        assert_eq!(run.settings.memory_limit, Some(crate::config::Size(2 << 20)));
        assert!(!run.child_of_dev);
    }

    #[test]
    fn a_command_of_redis_is_refused_without_its_password() {
        let refusal =
            |args: &[&str]| refuse_secrets(&args.iter().map(ToString::to_string).collect::<Vec<_>>());
        for args in [
            &["redis-server", "--requirepass", "hunter2"][..],
            &["redis-server --requirepass hunter2"],
            &["/bin/sh", "-c", "redis-server --requirepass hunter2"],
            &["--requirepass=hunter2"],
            &["run", "--resp-password", "hunter2"],
        ] {
            let message = refusal(args).unwrap_err().to_string();
            assert!(message.contains("HAYSTACK_RESP_PASSWORD") && !message.contains("hunter2"), "{message}");
        }
        refusal(&["run", "--resp-password-file", "sh"]).unwrap();
    }

    #[test]
    fn a_wrong_command_line_is_refused() {
        for line in ["haystackd", "haystackd go", "haystackd run --listn x", "haystackd dev --nodes many"] {
            assert!(Cli::from_iter_safe(line.split(' ')).is_err(), "{line}");
        }
    }
}
