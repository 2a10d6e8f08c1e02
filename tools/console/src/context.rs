//! The settings that all commands share: addresses, key, timeout and output format.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use haystack_client::{
    BlockingClient, ClientError, Connection, DEFAULT_CLUSTER_NAME, Error, KeyRing, KeySource, SendErrors,
    Timeouts,
};
use haystack_status::{Survey, View};
use schemars::JsonSchema;
use serde::Serialize;

use crate::clock::{Limit, pause};
use crate::failure::{Exit, Failure, RequestDetails};
use crate::output;
use crate::output::{quoted, shell_word};
use crate::release::Requirement;

/// The wait for a status before another daemon is tried: twice the 400 ms that a daemon waits for its peers.
const STATUS_RETRY: Duration = Duration::from_millis(800);
/// How long a daemon that has just joined may take to learn the cluster's level.
const LEVEL_DELAY: Duration = Duration::from_secs(1);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long an error message waits for the status that explains a refusal.
const GLANCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The global options, with defaults applied.
#[derive(Clone, Debug)]
pub struct Context {
    /// Daemons to ask.
    pub addresses: Vec<String>,
    /// The cluster's name.
    pub cluster: String,
    /// `--timeout`, or its default.
    pub timeout: Duration,
    /// `--timeout` only if it was given, for long-running commands that have no default limit.
    pub limit: Option<Duration>,
    /// Whether standard output is to be JSON.
    pub json: bool,
    /// The config directory that has supplied the addresses.
    pub config_dir: Option<PathBuf>,
    /// Empty if the cluster has no key.
    pub keys: KeyRing,
    /// The source of `keys`.
    pub key_file: Option<PathBuf>,
    /// Reads that file again, so that a running command follows a rotation.
    pub key_source: Option<KeySource>,
    /// Local socket errors, which explain an unreachable cluster.
    pub send_errors: SendErrors,
    /// What the command needs of the cluster.
    pub requirement: Requirement,
}

impl Context {
    /// Prints a command's result as a line of text or, with `--json`, of JSON.
    ///
    /// # Errors
    /// As [`output::write`].
    pub fn print(&self, text: &str, json: &(impl Serialize + JsonSchema)) -> Result<(), Failure> {
        if self.json { output::json(json) } else { output::line(text) }
    }

    /// The file from which the key was read.
    pub fn key_file(&self) -> Option<&Path> {
        self.key_file.as_deref()
    }

    /// The same options with other keys.
    pub fn with_keys(&self, keys: KeyRing) -> Self {
        Self { keys, key_source: None, ..self.clone() }
    }

    /// The flags with which a suggested command reaches the same cluster.
    pub fn cluster_flags(&self) -> String {
        let mut flags = format!("--connect {}", shell_word(&self.addresses.join(",")));
        if self.cluster != DEFAULT_CLUSTER_NAME {
            flags += &format!(" --cluster {}", shell_word(&self.cluster));
        }
        if let Some(file) = &self.key_file {
            flags += &format!(" --key-file {}", shell_word(&file.to_string_lossy()));
        }
        flags
    }

    /// Options of a connection to these daemons.
    pub fn options(&self, addresses: &[String]) -> haystack_client::Options {
        haystack_client::Options::new(addresses)
            .cluster(self.cluster.clone())
            .keys(self.keys.clone())
            .key_source(self.key_source.clone())
            .send_errors(&self.send_errors)
            .timeout(self.timeout)
    }

    /// Checks the [`Requirement`] against the first daemon that answers, unless that has been done.
    ///
    /// # Errors
    /// If no daemon answers, or as [`Requirement::check`].
    pub fn check_daemon(&self) -> Result<(), Failure> {
        if !self.requirement.needs_check() {
            return Ok(());
        }
        let mut connection = self.open_for_status()?;
        let limit = Limit::of(self.timeout.min(LEVEL_DELAY));
        loop {
            let status = match connection.status() {
                // The daemon may be waiting for a peer that the command itself does not need.
                Err(Error::Timeout(_)) if connection.timeout() < STATUS_RETRY => {
                    connection.set_timeout(STATUS_RETRY);
                    continue;
                }
                status => status.map_err(|error| self.failure(&error, false))?,
            };
            match self.requirement.check(&status) {
                Err(_) if !limit.left().is_zero() => pause(POLL_PERIOD),
                verdict => return verdict,
            }
        }
    }

    /// Connects, after [checking](Self::check_daemon) a daemon.
    ///
    /// # Errors
    /// If no name resolves, a socket cannot be opened, or the check fails.
    pub fn open(&self) -> Result<Connection, Failure> {
        self.check_daemon()?;
        Connection::open(self.options(&self.addresses)).map_err(|error| self.failure(&error, false))
    }

    /// Begins to connect, with a longer retry timeout, because a daemon polls its peers before it returns a status. The
    /// caller [checks](Requirement::check) that status.
    ///
    /// # Errors
    /// If no name resolves, or a socket cannot be opened.
    pub fn open_for_status(&self) -> Result<Connection, Failure> {
        let timeouts = Timeouts { retry: STATUS_RETRY, ..Timeouts::default() };
        let options = self.options(&self.addresses).timeouts(timeouts);
        Connection::open(options).map_err(|error| self.failure(&error, false))
    }

    /// Like [`open`](Self::open), for the client that restores a backup.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_for_restore(&self) -> Result<Connection, Failure> {
        self.check_daemon()?;
        Connection::open_for_restore(self.options(&self.addresses))
            .map_err(|error| self.failure(&error, false))
    }

    /// Like [`open`](Self::open), but returns a [`BlockingClient`], for operations such as transactions, watches and
    /// locks.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn client(&self) -> Result<BlockingClient, Failure> {
        self.check_daemon()?;
        BlockingClient::open(self.options(&self.addresses))
            .map_err(|error| self.client_failure(&error, false))
    }

    /// Like [`failure`](Self::failure), for an error of a [`BlockingClient`].
    pub fn client_failure(&self, error: &ClientError, is_write: bool) -> Failure {
        match error {
            ClientError::Request(error) => self.failure(error, is_write),
            ClientError::OtherCluster | ClientError::OtherPattern => Failure::usage(error.to_string()),
            _ => Failure::new(Exit::Refused, format!("refused: {error}")),
        }
    }

    /// Converts a client error to a message and an exit status.
    pub fn failure(&self, error: &Error, is_write: bool) -> Failure {
        let circumstance = RequestDetails {
            is_write,
            addresses: self.addresses.clone(),
            has_key: !self.keys.is_empty(),
            cluster: self.cluster.clone(),
            timeout: self.timeout,
        };
        let mut failure = Failure::of(error, &circumstance, || self.glance());
        if let (Exit::Unreachable | Exit::Unknown, Some(cause)) = (failure.exit, self.send_errors.last()) {
            failure.message += &format!("\nlast local error: {cause}");
        }
        failure
    }

    /// One daemon's status, if it answers soon.
    fn glance(&self) -> Option<View> {
        let mut connection = self.open_for_status().ok()?;
        connection.set_timeout(GLANCE_TIMEOUT);
        let status = connection.status().ok()?;
        let details = connection.details_of(status.node);
        let mut survey = Survey::default();
        survey.add(String::new(), status, details);
        View::of(survey).ok()
    }
}

/// Asks the operator to confirm `what`.
///
/// # Errors
/// A usage failure if it is not confirmed, or there is no terminal to ask on.
pub fn confirm(what: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("{what}. Pass --yes to confirm")));
    }
    let mut error = io::stderr().lock();
    let asked = write!(error, "haystackctl: {what}.\nType `yes` to continue: ").and_then(|()| error.flush());
    drop(error);
    let mut answer = String::new();
    let read = asked.and_then(|()| io::stdin().lock().read_line(&mut answer));
    match read {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        Ok(_) => Err(Failure::usage("nothing was done: it was not confirmed")),
        Err(error) => Err(Failure::usage(format!("nothing was done: cannot ask for confirmation: {error}"))),
    }
}

/// Prints a message to standard error. Unlike `eprintln!`, this does not panic if standard error is closed.
pub fn say(text: &str) {
    let _ = writeln!(io::stderr(), "haystackctl: {text}");
}

/// Tells the user that a waiting command has lost or regained contact with the cluster.
pub fn say_contact(has_contact: bool) {
    say(if has_contact {
        "contact with the cluster is back"
    } else {
        "lost contact with the cluster, or with a partition's leader; still trying. See `haystackctl status`. \
         If the cluster key was rotated, or the user's key revoked, put a new key with the same rights into the key file"
    });
}

/// Explains why a prefix that looks like a pattern has matched no key.
pub fn warn_of_glob(prefix: &[u8]) {
    if prefix.iter().any(|byte| b"*?[".contains(byte)) {
        say(&format!(
            "no key starts with {}. A prefix is not a glob: `*`, `?` and `[` match only themselves",
            quoted(prefix)
        ));
    }
}
