//! The settings that all commands share: addresses, key, timeout and output format.

use std::fs;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use haystack_client::{
    BlockingClient, ClientError, Connection, DEFAULT_CLUSTER_NAME, Error, KeyRing, SendErrors, Timeouts,
};
use haystack_status::{Survey, View};

use crate::cli::{Addresses, Options};
use crate::failure::{Exit, Failure, RequestDetails};
use crate::output::{quoted, shell_word};
use crate::state_dir;

/// The daemons of `haystackd dev`.
const DEV_CLUSTER: [&str; 3] = ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402"];
/// The default of `--timeout`, ten times as long as a leader change.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The wait for a status before another daemon is tried: twice the 400 ms that a daemon waits for its peers.
const STATUS_RETRY: Duration = Duration::from_millis(800);
/// How long an error message waits for the status that explains a refusal.
const GLANCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The global options, with defaults applied.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// Daemons to ask.
    pub(crate) addresses: Vec<String>,
    pub(crate) cluster: String,
    /// `--timeout`, or its default.
    pub(crate) timeout: Duration,
    /// `--timeout` only if it was given, for long-running commands that have no default limit.
    pub(crate) limit: Option<Duration>,
    /// Whether standard output is to be JSON.
    pub(crate) json: bool,
    /// The config directory that has supplied the addresses.
    pub(crate) config_dir: Option<PathBuf>,
    keys: KeyRing,
    key_file: Option<PathBuf>,
    send_errors: SendErrors,
}

impl Context {
    /// Reads the key file, if any, and applies the defaults.
    ///
    /// # Errors
    /// A usage failure if the key file is unreadable or invalid.
    pub(crate) fn new(options: Options) -> Result<Self, Failure> {
        let keys = options.key_file.as_deref().map_or(Ok(KeyRing::empty()), read_keys)?;
        // The key file follows a rotation only a moment later.
        let keys = state_dir::keys_in_effect(&options.state_dirs, &keys);
        let Addresses(addresses) =
            options.connect.unwrap_or_else(|| Addresses(DEV_CLUSTER.map(str::to_owned).to_vec()));
        Ok(Self {
            addresses,
            cluster: options.cluster.unwrap_or_else(|| DEFAULT_CLUSTER_NAME.to_owned()),
            timeout: options.timeout.unwrap_or(DEFAULT_TIMEOUT),
            limit: options.timeout,
            json: options.json,
            config_dir: options.config_dir,
            keys,
            key_file: options.key_file,
            send_errors: SendErrors::default(),
        })
    }

    /// The file from which the key was read.
    pub(crate) fn key_file(&self) -> Option<&Path> {
        self.key_file.as_deref()
    }

    /// The same options with other keys.
    pub(crate) fn with_keys(&self, keys: KeyRing) -> Self {
        Self { keys, ..self.clone() }
    }

    /// The flags with which a suggested command reaches the same cluster.
    pub(crate) fn cluster_flags(&self) -> String {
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
    pub(crate) fn options(&self, addresses: &[String]) -> haystack_client::Options {
        haystack_client::Options::new(addresses)
            .cluster(self.cluster.clone())
            .keys(self.keys.clone())
            .send_errors(&self.send_errors)
            .timeout(self.timeout)
    }

    /// Begins to connect; the first operation waits for an answer.
    ///
    /// # Errors
    /// If no name resolves, or a socket cannot be opened.
    pub(crate) fn open(&self) -> Result<Connection, Failure> {
        Connection::open(self.options(&self.addresses)).map_err(|error| self.failure(&error, false))
    }

    /// Like [`open`](Self::open), with a longer retry timeout, because a daemon polls its peers before it returns a
    /// status.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(crate) fn open_for_status(&self) -> Result<Connection, Failure> {
        let timeouts = Timeouts { retry: STATUS_RETRY, ..Timeouts::default() };
        let options = self.options(&self.addresses).timeouts(timeouts);
        Connection::open(options).map_err(|error| self.failure(&error, false))
    }

    /// Like [`open`](Self::open), for the client that restores a backup.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(crate) fn open_for_restore(&self) -> Result<Connection, Failure> {
        Connection::open_for_restore(self.options(&self.addresses))
            .map_err(|error| self.failure(&error, false))
    }

    /// Like [`open`](Self::open), but returns a [`BlockingClient`], for operations such as transactions, watches and
    /// locks.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(crate) fn client(&self) -> Result<BlockingClient, Failure> {
        BlockingClient::open(self.options(&self.addresses))
            .map_err(|error| self.client_failure(&error, false))
    }

    /// Like [`failure`](Self::failure), for an error of a [`BlockingClient`].
    pub(crate) fn client_failure(&self, error: &ClientError, is_write: bool) -> Failure {
        match error {
            ClientError::Request(error) => self.failure(error, is_write),
            ClientError::OtherCluster | ClientError::OtherPattern => Failure::usage(error.to_string()),
            _ => Failure::new(Exit::Refused, format!("refused: {error}")),
        }
    }

    /// Converts a client error to a message and an exit status.
    pub(crate) fn failure(&self, error: &Error, is_write: bool) -> Failure {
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

/// Reads a file with a key.
///
/// # Errors
/// A usage failure that names the file and the remedy.
pub(crate) fn read_keys(file: &Path) -> Result<KeyRing, Failure> {
    read_key_file(file).map(|(keys, _)| keys)
}

/// Like [`read_keys`], but also returns the file's text.
///
/// # Errors
/// As [`read_keys`].
pub(crate) fn read_key_file(file: &Path) -> Result<(KeyRing, String), Failure> {
    let broken = |problem: String| Failure::usage(format!("key file {}: {problem}", file.display()));
    let text = haystack_input::text::read_file(file).map_err(|error| broken(error.to_string()))?;
    let keys = KeyRing::from_file_text(&text).map_err(|error| broken(error.to_string()))?;
    let mode = fs::metadata(file).map_or(0, |metadata| metadata.permissions().mode());
    // Group access is fine: the daemon reads the cluster key through its group.
    if mode & 0o007 != 0 {
        say(&format!(
            "warning: {0} is accessible to all users on this host: run chmod o= {0}",
            file.display()
        ));
    }
    Ok((keys, text))
}

/// Asks the operator to confirm `what`.
///
/// # Errors
/// A usage failure if it is not confirmed, or there is no terminal to ask on.
pub(crate) fn confirm(what: &str) -> Result<(), Failure> {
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
pub(crate) fn say(text: &str) {
    let _ = writeln!(io::stderr(), "haystackctl: {text}");
}

/// Tells the user that a waiting command has lost or regained contact with the cluster.
pub(crate) fn say_contact(has_contact: bool) {
    say(if has_contact {
        "contact with the cluster is back"
    } else {
        "lost contact with the cluster, or with a partition's leader; still trying. See `haystackctl status`"
    });
}

/// Explains why a prefix that looks like a pattern has matched no key.
pub(crate) fn warn_of_glob(prefix: &[u8]) {
    if prefix.iter().any(|byte| b"*?[".contains(byte)) {
        say(&format!(
            "no key starts with {}. A prefix is not a glob: `*`, `?` and `[` match only themselves",
            quoted(prefix)
        ));
    }
}
