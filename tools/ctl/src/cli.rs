//! The command line.

mod admin;
mod authority;
mod backup;
mod bug_report;
mod cache;
mod data;
mod groups;
mod init;
mod key;
mod kubernetes;
mod load;
mod lock;
mod migrate;
mod register;
mod restore;
mod txn;
mod user;
mod verify;
mod watch;

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use haystack_client::{InvalidVersion, Version};
use haystack_input::args::{self, Checked, DASH_HINT};
use haystack_input::completions;
use haystack_input::near::did_you_mean;
use haystack_input::units;
use haystack_wire::address::Address;
use haystack_wire::database::Database;
use haystack_wire::keys::Rights;
use haystack_wire::message::inspection::RANKING_MAX;
use structopt::clap::{App, AppSettings, ArgGroup, ArgMatches, ArgSettings, Error, ErrorKind, Shell};
use structopt::{StructOpt, StructOptInternal as _};

use crate::failure::Failure;
pub(crate) use admin::{
    Abort, ConfigCommand, How, Keep, Leave, Plans, Recover, Remove, Replace, RollingCheck, SetCommand, Split,
    TransferLeader, UpgradeCommand,
};
pub(crate) use authority::AuthorityCommand;
pub(crate) use backup::Backup;
pub(crate) use bug_report::BugReport;
pub(crate) use cache::CacheCommand;
pub(crate) use data::{Cas, Db, Delete, Dump, Expire, Get, Incr, List, OneKey, Put, ttl_ms};
use groups::COMMANDS;
pub(crate) use init::{
    Bundle, Certificate, Init, Install, METRICS_PORT, OwnCertificate, Site, metrics_address,
};
pub(crate) use key::{KeyChange, KeyClient, KeyCommand, KeyRotate};
pub(crate) use kubernetes::{Kubernetes, KubernetesCommand, Pod};
pub(crate) use load::Load;
pub(crate) use lock::Lock;
pub(crate) use migrate::{Import, Migration};
pub(crate) use register::Register;
pub(crate) use restore::Restore;
pub(crate) use txn::Txn;
pub(crate) use user::UserCommand;
pub(crate) use verify::Verify;
pub(crate) use watch::Watch;

// Options of every command, before or after its name. A doc comment here would replace each command's description.
#[derive(Clone, Debug, Default, PartialEq, StructOpt)]
pub(crate) struct Options {
    /// Nodes to contact; one reachable node is enough [default: $HAYSTACK_CONNECT, or the cluster and key that
    /// `init` or `install` wrote to /etc/haystack, or 127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402]
    #[structopt(long, value_name = "HOST:PORT,...")]
    pub(crate) connect: Option<Addresses>,
    /// File with a client key or the cluster key [default: $HAYSTACK_KEY_FILE, or no key]
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) key_file: Option<PathBuf>,
    /// Cluster name [default: $HAYSTACK_CLUSTER, or haystack]
    #[structopt(long, value_name = "NAME")]
    pub(crate) cluster: Option<String>,
    /// Timeout, such as 500ms or 2min; per operation for `load`, `import`, `export`, `dump`, `list`, `delete --prefix`, `backup`, `restore` and
    /// `verify` [default: 10s; with `--wait`, `watch` and `lock`, only for the first response]
    #[structopt(long, value_name = "DURATION", parse(try_from_str = timeout), allow_hyphen_values = true)]
    pub(crate) timeout: Option<Duration>,
    /// Print JSON to standard output, also for errors other than an invalid command line
    #[structopt(long)]
    pub(crate) json: bool,
    /// The config directory that has supplied the addresses.
    #[structopt(skip)]
    pub(crate) config_dir: Option<PathBuf>,
    /// The state directories of the daemons whose config has supplied the key file.
    #[structopt(skip)]
    pub(crate) state_dirs: Vec<PathBuf>,
}

/// A list of addresses with commas between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Addresses(pub(crate) Vec<String>);

/// Read, write and administer a stormy-haystack cluster
#[derive(Debug, StructOpt)]
#[structopt(
    name = "haystackctl",
    after_help = groups::EXIT_STATUS,
    setting = AppSettings::SubcommandRequiredElseHelp,
    global_setting = AppSettings::VersionlessSubcommands,
    global_setting = AppSettings::UnifiedHelpMessage,
    global_setting = AppSettings::DeriveDisplayOrder,
    global_setting = AppSettings::AllArgsOverrideSelf,
)]
pub(crate) enum Command {
    /// Print the value or the elements of a key; exit 1 if it does not exist
    Get(Get),
    /// Set a key and print its new version
    Put(Put),
    /// Delete a key, or all keys with a prefix; exit 1 if the key does not exist
    Delete(Delete),
    /// Compare and swap a key; exit 1 if the comparison fails
    Cas(Cas),
    /// Add to a counter and print its new value
    Incr(Incr),
    /// Print the remaining time to live of a key, or `none`; exit 1 if it does not exist
    Ttl(OneKey),
    /// Set the time to live of a key; exit 1 if it does not exist
    Expire(Expire),
    /// Remove the time to live of a key; exit 1 if it does not exist
    Persist(OneKey),
    /// Run a transaction, read as JSON from standard input; exit 1 if its `else` branch ran
    Txn(Txn),
    /// Print the keys that start with a prefix, in key order
    List(List),
    /// Print the changes of a key or prefix until interrupted
    Watch(Watch),
    /// Run a command while holding a lock
    Lock(Lock),
    /// Keep a key alive while a command runs
    Register(Register),
    /// Show cluster health; exit 0 if ok, 1 if degraded, 5 if unavailable
    Status(Status),
    /// Show hot and large keys, slow commands and busy clients; exit 1 if a node is missing
    Top(Top),
    /// List the members known to one node
    Members,
    /// Print the current addresses for applications
    Addresses,
    /// List partitions with their slots, leaders and replicas
    Partitions(Partitions),
    /// Show the coordinator; exit 5 if it is unreachable
    Coordinator,
    /// Show which nodes serve a key
    Where(Where),
    /// Show the event log of the first reachable node in --connect
    Events(Events),
    /// Wait until the cluster is ready
    #[expect(dead_code, reason = "its field only declares an argument to clap")]
    Wait(Wait),
    /// Test a live cluster for linearizability while you cause faults; exit 1 on a violation
    Verify(Verify),
    /// Collect what a bug report needs into one file, without secrets or stored data
    BugReport(BugReport),
    /// Create or overwrite keys from a dump, TSV, CSV, JSON, or a Consul or etcd export
    Load(Load),
    /// Copy the keys of a running Redis or Valkey, and verify the copy; exit 1 if any differ
    #[structopt(after_help = migrate::HELP)]
    Import(Import),
    /// Copy the keys to a running Redis or Valkey, and verify the copy; exit 1 if any differ
    #[structopt(after_help = migrate::HELP)]
    Export(Migration),
    /// Print all keys and values in a format that `load` reads
    Dump(Dump),
    /// Write a point-in-time copy of all keys to a checksummed file, or verify such a file
    Backup(Backup),
    /// Fill a new, empty cluster from a backup, or bring a prefix back into a running one
    Restore(Restore),
    /// Move all replicas off one or more nodes, so that they can be retired
    Drain(Leave),
    /// Cancel the drain of a node
    Keep(Keep),
    /// Permanently remove an unreachable node
    Remove(Remove),
    /// Move all replicas of a node to another node
    Replace(Replace),
    /// Spread replicas and leaders evenly across the nodes
    Rebalance(How),
    /// Set the replication factor
    Set(SetCommand),
    /// Split a partition in two
    Split(Split),
    /// Transfer leadership of a partition to another replica
    TransferLeader(TransferLeader),
    /// Show reconfiguration plans and their progress
    Plans(Plans),
    /// Cancel a plan that is not yet decided
    Abort(Abort),
    /// Show or change cluster-wide settings: memory, repairs, splits, read leases
    Config(ConfigCommand),
    /// Mark databases or prefixes as caches, whose keys are evicted when memory is short
    Cache(CacheCommand),
    /// Check whether it is safe to restart the next node; exit 1 if not
    RollingCheck(RollingCheck),
    /// Complete an upgrade of the cluster
    Upgrade(UpgradeCommand),
    /// Inspect or recover partitions that have permanently lost their majority
    Recover(Recover),
    /// Create the config and keys for a new cluster, or the config for a joining node
    Init(Init),
    /// Set up this host from a cluster's bundle
    Install(Install),
    /// Write this host's current config, keys and users to the bundle, for `install` on other hosts
    Bundle(Bundle),
    /// Update this host's certificate, key files and bundle, as the package's timer does
    Refresh(Bundle),
    /// Renew or replace this host's certificate for the Redis port
    Certificate(Certificate),
    /// Replace the cluster's certificate authority (CA)
    Authority(AuthorityCommand),
    /// Create and rotate encryption keys
    Key(KeyCommand),
    /// Manage the users of the Redis port on all nodes
    User(UserCommand),
    /// Bootstrap a new, empty cluster after the data of all nodes was lost
    Found(Found),
    /// Run a step in the life of a pod of the Helm chart
    Kubernetes(Kubernetes),
    /// Print a shell completion script
    Completions(Completions),
}

/// Arguments of `status`.
#[derive(Debug, StructOpt)]
pub(crate) struct Status {
    /// Also show what needs no attention: every node and partition, memory, Redis ports, caches and settings
    #[structopt(long, visible_alias = "groups")]
    pub(crate) verbose: bool,
    /// Show the round-trip time and packet loss between all nodes instead. Waits 3 s for each node, or for --timeout
    #[structopt(long, conflicts_with = "verbose")]
    pub(crate) links: bool,
}

/// Arguments of `top`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = "TIMEOUT:
    `top` waits 3 s for each answer, or for --timeout if that is given")]
pub(crate) struct Top {
    /// Rows of each table, 1 to 100
    #[structopt(long, value_name = "N", default_value = "10", parse(try_from_str = rows), allow_hyphen_values = true)]
    pub(crate) limit: usize,
}

/// Arguments of `partitions`.
#[derive(Debug, StructOpt)]
pub(crate) struct Partitions {
    /// List only partitions with a replica on this node (name, address or ID prefix)
    #[structopt(long, value_name = "NODE")]
    pub(crate) of: Option<String>,
}

/// Arguments of `where`.
#[derive(Debug, StructOpt)]
pub(crate) struct Where {
    /// Key; if it starts with `-`, put `--` before it
    #[structopt(value_name = "KEY", parse(from_os_str))]
    pub(crate) key: OsString,
    #[structopt(flatten)]
    pub(crate) db: Db,
}

/// Arguments of `events`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = "RETENTION:
    A node keeps its latest 1,024 events. With the admin right, the output also has the audit trail")]
pub(crate) struct Events {
    /// Keep printing new events until interrupted
    #[structopt(long)]
    pub(crate) follow: bool,
    /// Start at this event number [default: the oldest retained]. Numbers are per node, so pass a single address to
    /// --connect
    #[structopt(
        long,
        value_name = "N",
        default_value = "0",
        hide_default_value = true,
        parse(try_from_str = number),
        allow_hyphen_values = true
    )]
    pub(crate) from: u64,
}

/// Arguments of `wait`.
#[derive(Debug, StructOpt)]
#[structopt(usage = "haystackctl wait --ready [OPTIONS]", group = ArgGroup::with_name("until").required(true))]
pub(crate) struct Wait {
    /// Wait until every partition has a leader and its replicas, all initial members are up or were removed, and no
    /// restore is unfinished
    #[structopt(long = "ready", group = "until")]
    _ready: bool,
}

/// Arguments of `found`.
#[derive(Debug, StructOpt)]
#[structopt(
    usage = "haystackctl found <--abandon-old-data|--without-restore> [--yes] [OPTIONS]",
    group = ArgGroup::with_name("how").required(true)
)]
pub(crate) struct Found {
    /// Make every initial member discard its previous cluster and all its data
    #[structopt(long = "abandon-old-data", group = "how")]
    _abandon_old_data: bool,
    /// Open a cluster that awaits a restore to its clients, although it is empty
    #[structopt(long, group = "how")]
    pub(crate) without_restore: bool,
    /// Do not ask for confirmation
    #[structopt(long)]
    pub(crate) yes: bool,
}

/// Arguments of `completions`.
#[derive(Debug, StructOpt)]
pub(crate) struct Completions {
    /// Shell
    #[structopt(value_name = "SHELL", possible_values = &completions::SHELLS)]
    shell: Shell,
}

impl Completions {
    pub(crate) fn script(&self) -> String {
        completions::script(app(), self.shell)
    }
}

/// The declarations of all commands and options.
fn app() -> App<'static, 'static> {
    with_options(Command::clap())
}

/// Adds [`Options`] to a command and to those below it.
fn with_options(mut command: App<'static, 'static>) -> App<'static, 'static> {
    // `completions` needs no options, and `kubernetes` has them among its own arguments.
    if matches!(command.get_name(), "completions" | "kubernetes") {
        return command;
    }
    command.p.subcommands = command.p.subcommands.drain(..).map(with_options).collect();
    Options::augment_clap(command)
}

/// The parsed command line.
#[derive(Debug)]
pub(crate) enum Asked {
    /// A command, with the options from before and after its name.
    Command(Box<Command>, Options),
    /// The text to print for `--help` or `--version`.
    Text(String),
}

/// Reads a command line.
///
/// # Errors
/// A usage failure if the command line is invalid. It is returned because clap itself would exit with status 1 instead
/// of the usage status.
pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Asked, Failure> {
    let Checked::Args(args) = args::check(&app(), migrate::expand_host_flag(args)).map_err(Failure::usage)?
    else {
        return Ok(Asked::Text(concat!("haystackctl ", env!("CARGO_PKG_VERSION")).to_owned()));
    };
    let has_dash = args.iter().any(|arg| arg.as_encoded_bytes().starts_with(b"-"));
    match app().get_matches_from_safe(&args) {
        Ok(matches) => {
            Ok(Asked::Command(Box::new(Command::from_clap(&matches)), Options::of_all_levels(&matches)))
        }
        Err(error) => match error.kind {
            ErrorKind::HelpDisplayed => Ok(Asked::Text(groups::regroup(&error.message))),
            // In this case clap's message is the entire help text.
            ErrorKind::MissingArgumentOrSubcommand => {
                Err(Failure::usage(format!("missing command\n\n{}", groups::regroup(&error.message))))
            }
            // The usual error would repeat the argument, which may be a password.
            ErrorKind::UnknownArgument
                if ["user add", "user passwd"]
                    .iter()
                    .any(|it| error.message.contains(&format!("haystackctl {it} ")))
                    && !error.info.iter().flatten().any(|word| word == "--database") =>
            {
                Err(Failure::usage(
                    "unexpected argument. A password cannot be an argument, because other users can see those: use \
                     `--password-file FILE`, or `--password-file -` to type it. --help lists the options",
                ))
            }
            ErrorKind::UnknownArgument if let Some(problem) = misplaced(&args, &error) => {
                Err(Failure::usage(problem))
            }
            ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument if has_dash => {
                Err(Failure::usage(format!("{}\n{DASH_HINT}", near_miss(&error))))
            }
            _ => Err(Failure::usage(near_miss(&error))),
        },
    }
}

/// Explains two mistakes that clap reports as an unknown argument: a negative time to live, and a missing `--`.
fn misplaced(args: &[OsString], error: &Error) -> Option<String> {
    let word = error.info.as_ref()?.first()?;
    let usages = ["haystackctl lock NAME", "haystackctl register KEY VALUE"];
    if let Some(usage) = usages.iter().find(|usage| error.message.contains(**usage))
        && !word.starts_with('-')
    {
        return Some(format!("unexpected `{word}`: put `--` before the command, as in `{usage} -- {word}`"));
    }
    let is_negative =
        word.strip_prefix('-').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let duration = args.iter().skip_while(|arg| *arg != "expire").nth(2)?.to_str()?;
    ttl_ms(duration).err().filter(|_| is_negative && duration.starts_with(word))
}

/// clap's message, plus a suggestion for a mistyped command or flag.
fn near_miss(error: &Error) -> String {
    let said = error.message.trim_start_matches("error: ");
    let word = match (error.kind, &error.info) {
        (ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand, Some(info)) => info.first(),
        _ => None,
    };
    let Some(word) = word else { return said.to_owned() };
    let app = app();
    // Of equally close flags, the last is suggested.
    let flags = Vec::from_iter([&app].into_iter().chain(command_in(&app, said)).flat_map(flags));
    // clap adds `--help` only when it parses.
    let flags = Vec::from_iter(flags.iter().map(String::as_str).chain(["--help"]));
    let known = if word.starts_with('-') { flags.clone() } else { subcommands(&app, said) };
    let meant = match (word.as_str(), did_you_mean(word, known.iter().copied())) {
        (flag, _) if flags.contains(&flag) && command_in(&app, said).is_none() => {
            ". Put it after the name of a command that has it".to_owned()
        }
        (flag, _) if flags.contains(&flag) => ". It is an option of another command".to_owned(),
        ("--database", _) => ". Did you mean `--db`?".to_owned(),
        ("elect", _) if known == *COMMANDS => ". Did you mean `lock --label`?".to_owned(),
        ("revoke", _) if known.contains(&"rotate") => ". Did you mean `user revoke NAME --key`?".to_owned(),
        ("del", _) if known == *COMMANDS => ". Did you mean `delete`?".to_owned(),
        ("decr", _) if known == *COMMANDS => ". Did you mean `incr KEY -1`?".to_owned(),
        ("keys", _) if known == *COMMANDS => ". Did you mean `list`?".to_owned(),
        ("show" | "list", _) if known == ["get", "set"] => ". Did you mean `get`?".to_owned(),
        ("partitions", _) if known == ["replicas"] => {
            ". Did you mean `config set auto_split yes`?".to_owned()
        }
        (_, near) if near.is_empty() && known == ["replicas"] => {
            ". To set a key, use `put KEY VALUE`".to_owned()
        }
        (_, near) => near,
    };
    match said.split_once('\n') {
        Some((first, rest)) => format!("{first}{meant}\n{rest}"),
        None => format!("{said}{meant}"),
    }
}

/// The command whose usage clap's error shows.
fn command_in<'a, 'n, 'h>(app: &'a App<'n, 'h>, message: &str) -> Option<&'a App<'n, 'h>> {
    let usage = message.lines().find_map(|line| line.trim().strip_prefix("haystackctl "));
    let name = usage.and_then(|usage| usage.split(' ').next());
    app.p.subcommands.iter().find(|it| Some(it.get_name()) == name)
}

/// The subcommands that are valid at the position of clap's error.
fn subcommands<'a>(app: &'a App<'_, '_>, message: &str) -> Vec<&'a str> {
    let command = command_in(app, message).filter(|it| it.p.has_subcommands());
    command.map_or_else(|| COMMANDS.clone(), |it| it.p.subcommands.iter().map(App::get_name).collect())
}

/// The long flags that the help of a command, or of those below it, lists.
fn flags(command: &App<'_, '_>) -> Vec<String> {
    let switches = command.p.flags.iter().map(|flag| (&flag.b, flag.s.long));
    let options = command.p.opts.iter().map(|option| (&option.b, option.s.long));
    let listed = switches.chain(options).filter(|(base, _)| !base.is_set(ArgSettings::Hidden));
    let own = listed.filter_map(|(_, long)| Some(format!("--{}", long?)));
    own.chain(command.p.subcommands.iter().flat_map(flags)).collect()
}

impl Command {
    /// Whether the command needs neither addresses nor a key.
    pub(crate) const fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Init(_)
                | Self::Install(_)
                | Self::Bundle(_)
                | Self::Refresh(_)
                | Self::Certificate(_)
                | Self::Authority(_)
                | Self::Key(
                    KeyCommand::New
                        | KeyCommand::Client(KeyClient { user: None, .. })
                        | KeyCommand::Add(_)
                        | KeyCommand::Use(_)
                        | KeyCommand::Remove(_)
                )
                | Self::Completions(_)
                | Self::Backup(Backup { verify: true, .. })
        )
    }

    /// Whether the command also works while the cluster is below the oldest feature level that this release serves. That
    /// holds for operations on nodes, for backups and dumps, and for plain requests in database 0.
    pub(crate) fn works_at_any_level(&self) -> bool {
        let is_first = |db: &Db| db.get() == Database::default();
        match self {
            Self::Get(Get { db, .. })
            | Self::Put(Put { db, ttl: None, .. })
            | Self::Cas(Cas { db, ttl: None, .. })
            | Self::Delete(Delete { db, prefix: None, .. }) => is_first(db),
            Self::Dump(Dump { db, prefix, .. }) => db.given.is_none() && prefix.is_none(),
            Self::Config(ConfigCommand::Get(_))
            | Self::Backup(_)
            | Self::Status(_)
            | Self::Top(_)
            | Self::Members
            | Self::Addresses
            | Self::Partitions(_)
            | Self::Coordinator
            | Self::Where(_)
            | Self::Events(_)
            | Self::Wait(_)
            | Self::BugReport(_)
            | Self::Drain(_)
            | Self::Keep(_)
            | Self::Remove(_)
            | Self::Replace(_)
            | Self::Rebalance(_)
            | Self::Set(_)
            | Self::Split(_)
            | Self::TransferLeader(_)
            | Self::Plans(_)
            | Self::Abort(_)
            | Self::RollingCheck(_)
            | Self::Upgrade(_)
            | Self::Recover(_)
            | Self::Found(_)
            | Self::Kubernetes(_) => true,
            _ => false,
        }
    }
}

impl Options {
    /// Merges the options from before and after each subcommand's name, which clap keeps apart. Later ones win.
    fn of_all_levels(matches: &ArgMatches<'_>) -> Self {
        matches.subcommand().1.map(Self::of_all_levels).unwrap_or_default().over(Self::from_clap(matches))
    }

    /// Reads the options from environment variables.
    ///
    /// # Errors
    /// A usage failure if `HAYSTACK_CONNECT` holds no address.
    pub(crate) fn of_environment() -> Result<Self, Failure> {
        let cluster = std::env::var("HAYSTACK_CLUSTER").ok().filter(|name| !name.is_empty());
        let connect = std::env::var("HAYSTACK_CONNECT").ok().map(|text| text.parse()).transpose();
        let wrong = |problem| Failure::usage(format!("HAYSTACK_CONNECT: {problem}"));
        let key_file =
            std::env::var_os("HAYSTACK_KEY_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
        Ok(Self { connect: connect.map_err(wrong)?, key_file, cluster, ..Self::default() })
    }

    /// Fills the unset options from `outer`.
    pub(crate) fn over(self, outer: Self) -> Self {
        Self {
            connect: self.connect.or(outer.connect),
            key_file: self.key_file.or(outer.key_file),
            cluster: self.cluster.or(outer.cluster),
            timeout: self.timeout.or(outer.timeout),
            json: self.json || outer.json,
            ..Self::default()
        }
    }
}

impl FromStr for Addresses {
    type Err = String;
    fn from_str(list: &str) -> Result<Self, String> {
        let addresses: Vec<String> =
            list.split(',').map(str::trim).filter(|address| !address.is_empty()).map(str::to_owned).collect();
        if addresses.is_empty() {
            return Err("no address given: use a comma-separated list of HOST:PORT".to_owned());
        }
        // Do not repeat a URL, which may hold a password.
        if list.contains("://") && list.contains('@') {
            return Err("expected a node's HOST:PORT, found a URL: haystackctl does not use the Redis port"
                .to_owned());
        }
        addresses.iter().try_for_each(|address| address.parse::<Address>().map(|_| ()))?;
        Ok(Self(addresses))
    }
}

/// Valid values of `--timeout`.
const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(86_400);

fn timeout(text: &str) -> Result<Duration, String> {
    Some(units::seconds(text)?)
        .filter(|timeout| TIMEOUTS.contains(timeout))
        .ok_or_else(|| format!("`{text}` is out of range: use 1ms to 1d"))
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("invalid event number `{text}`: use a number listed by `events`, or 0"))
}

fn rows(text: &str) -> Result<usize, String> {
    let rows = text.parse().ok().filter(|rows| (1..=RANKING_MAX).contains(rows));
    rows.ok_or_else(|| format!("invalid number of rows `{text}`: use 1 to {RANKING_MAX}"))
}

pub(crate) fn version(text: &str) -> Result<Version, String> {
    text.parse().map_err(|error: InvalidVersion| error.to_string())
}

fn rights(text: &str) -> Result<Rights, String> {
    let has = |letter| text.contains(letter);
    let rights = Rights { read: has('r'), write: has('w'), admin: has('a') };
    let is_plain = text.chars().all(|letter| "rwa".contains(letter));
    if is_plain && rights != Rights::NONE {
        Ok(rights)
    } else {
        Err(format!("invalid rights `{text}`: use a combination of r, w and a, such as `rw`"))
    }
}

#[cfg(test)]
mod tests;
