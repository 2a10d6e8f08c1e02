//! Fatal errors, each with an exit code and a message that includes the remedy.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use haystack_core::membership::vetting::Evidence;
use haystack_core::storage::{DATA, Error as StorageError};

use crate::advice;

/// Everything that is wrong with a configuration.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Problems(pub(crate) Vec<Problem>);

/// One configuration error.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    /// Where: `FILE:LINE: key`, a variable, `--flag`, or the key alone.
    pub(crate) place: String,
    /// The problem and its remedy.
    pub(crate) text: String,
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.len() > 1 {
            write!(f, "{} configuration errors:\n  ", self.0.len())?;
        }
        let lines = self.0.iter().map(|Problem { place, text }| format!("{place}: {text}"));
        f.write_str(&lines.collect::<Vec<_>>().join("\n  "))
    }
}

/// A fatal error. The exit codes are a stable interface, listed by `haystackd --help`; those from 64 follow
/// `sysexits.h`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The command line is wrong.
    #[error("{0}")]
    Usage(String),
    /// The configuration, or the key file that it names, is wrong.
    #[error("{0}")]
    Config(Problems),
    /// The configuration does not match DNS or this host's addresses, which may change.
    #[error("{0}")]
    Unresolved(Problems),
    /// The UDP port cannot be bound.
    #[error("cannot listen on {addr}: {}", listen_remedy(*addr, .source))]
    Listen { addr: SocketAddr, source: io::Error },
    /// The metrics address cannot be bound.
    #[error(
        "cannot serve metrics at {addr}: {source}. Set `metrics` or --metrics to a free port on an address of this \
         host (`ip addr` lists them)"
    )]
    Metrics { addr: SocketAddr, source: io::Error },
    /// A Redis address cannot be bound.
    #[error(
        "cannot serve Redis clients at {addr}: {source}. Set `{key}` to a free port on an address of this host (`ss -ltnp` \
         lists the ports in use)"
    )]
    Resp {
        /// The config key that sets the address.
        key: &'static str,
        addr: SocketAddr,
        source: io::Error,
    },
    /// Another daemon uses the state directory.
    #[error(
        "another haystackd{} uses the state directory {}: stop it, or give each daemon its own `state_dir`",
        .holder.map_or(String::new(), |pid| format!(" (process {pid})")), .dir.display()
    )]
    Locked {
        dir: PathBuf,
        /// The process that holds the lock, if known.
        holder: Option<u32>,
    },
    /// The state directory cannot be used.
    #[error(
        "cannot use the state directory {}: {source}. {}", .dir.display(),
        advice::for_volume(.dir, .source.kind()).as_deref().unwrap_or(
            "It must be a directory writable by this user; change `state_dir` or --state-dir, or correct its owner and mode"
        )
    )]
    StateDir { dir: PathBuf, source: io::Error },
    /// The identity file cannot be decoded.
    #[error(
        "the identity file {} is corrupt ({problem}). It prevents this daemon from bootstrapping a second, empty \
         cluster. Restore it from a backup. Only if its cluster no longer exists, move it away and start again", .path.display()
    )]
    IdentityDamaged { path: PathBuf, problem: String },
    /// The identity file cannot be written.
    #[error(
        "cannot write the identity file {}: {source}. The daemon cannot continue safely without it; free up space \
         or repair the disk, and start again", .path.display()
    )]
    IdentityWrite { path: PathBuf, source: io::Error },
    /// A durable node's files cannot be read or written.
    #[error("{}", advice::explain(.dir, .error))]
    Storage {
        dir: PathBuf,
        /// The storage error, with a path relative to `dir`.
        error: StorageError,
    },
    /// A write to the data directory does not finish.
    #[error(
        "a write in {} has not finished within {} s. Exiting so that the cluster can replace this node; \
         check the disk and the kernel log (`dmesg`), and start again", .dir.join(DATA).display(), .waited.as_secs()
    )]
    Stalled {
        dir: PathBuf,
        /// How long the node has waited.
        waited: Duration,
    },
    /// Peers have shown the state directory to be a copy.
    #[error("{} is a copy: {evidence}. {}", .dir.display(), advice::for_evidence(.dir, *.evidence))]
    Copy { dir: PathBuf, evidence: Evidence },
    /// A new node cannot create its data directory, because `data` is a mount point or a symbolic link.
    #[error("cannot create {}. {}", .dir.join("data").display(), advice::for_mounted_data(.dir))]
    MountedData { dir: PathBuf },
    /// The cluster rejects the node again and again.
    #[error(
        "this node had to rejoin more than {count} times within {} min. Another daemon probably runs on a copy of \
         {dir}: stop it, empty the copy or run `haystackd storage claim --copy` on it, and start both again",
        .within.as_secs() / 60, dir = .dir.display()
    )]
    Rejoins {
        dir: PathBuf,
        /// The maximum number of rejoins.
        count: usize,
        /// The period that the limit applies to.
        within: Duration,
    },
    /// A node in memory mode was given a durable node's state directory.
    #[error(
        "{data} holds a durable node's data, but `durable` is false. Set `durable = true`. To convert this node to \
         memory mode instead, make sure that `haystackctl status` shows a majority without it, move {data} away, and \
         start again", data = .dir.join(DATA).display()
    )]
    NotDurable { dir: PathBuf },
    /// A replay ran out of memory. Every further start would too.
    #[error(
        "the data in {dir} does not fit into the daemon's memory of {mib} MiB. Nothing is lost. Start it with its earlier \
         memory (`memory_ceiling`, or the limit of its container or unit). To run it with less, then lower \
         `memory_limit` with `haystackctl config set`, and delete data until `haystackctl status` shows that the node is \
         within it. Deleted data takes memory at a start until new checkpoints are complete, and a stop warns if they \
         are not. If the remaining data fits, and `haystackctl status` shows a majority without this node, you can \
         instead move {dir} away and start again", dir = .dir.display(), mib = .bytes >> 20
    )]
    Memory { dir: PathBuf, bytes: u64 },
    /// A replay ran out of memory because of other processes, so a later start may succeed.
    #[error(
        "the data in {dir} does not fit into the {mib} MiB of memory that other processes leave to the daemon. Nothing is \
         lost. Stop them, or raise the limit of the container or slice that they share", dir = .dir.display(), mib = .bytes >> 20
    )]
    Crowded { dir: PathBuf, bytes: u64 },
    /// `haystackd storage` has found damage.
    #[error("{0}")]
    Damaged(String),
    /// `haystackd storage` was given the state directory of a running daemon.
    #[error("a running haystackd uses {}: check the path, or stop that daemon first", .dir.display())]
    InUse { dir: PathBuf },
    /// The directory of `haystackd dev` cannot be used.
    #[error("cannot use {}: {source}. Correct that, or use another --data-dir", .path.display())]
    DataDir {
        /// The directory, or a file in it.
        path: PathBuf,
        source: io::Error,
    },
    /// A system call failed unexpectedly.
    #[error("cannot {what}: {source}")]
    System {
        /// The action that failed, as a verb phrase.
        what: &'static str,
        source: io::Error,
    },
    /// A local development cluster did not come up, or all of it died.
    #[error("{0}")]
    Dev(String),
    /// A failure that has already been logged.
    #[error("{0}")]
    Logged(Box<Failure>),
}

impl Failure {
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::IdentityDamaged { .. } | Self::Copy { .. } | Self::Rejoins { .. } | Self::Damaged(_) => 65,
            Self::Storage { error, .. } => advice::exit_code(error),
            Self::Listen { .. } | Self::Metrics { .. } | Self::Resp { .. } | Self::Dev(_) => 69,
            Self::System { .. } | Self::Crowded { .. } => 71,
            Self::Locked { .. } | Self::StateDir { .. } | Self::DataDir { .. } | Self::InUse { .. } => 73,
            Self::IdentityWrite { .. } | Self::Stalled { .. } => 74,
            Self::Unresolved(_) => 75,
            Self::Config(_) | Self::NotDurable { .. } | Self::MountedData { .. } | Self::Memory { .. } => 78,
            Self::Logged(failure) => failure.code(),
        }
    }

    /// Wraps an error in the state directory `dir`.
    pub(crate) fn storage(dir: &Path) -> impl FnOnce(StorageError) -> Self {
        move |error| Self::Storage { dir: dir.to_owned(), error }
    }

    /// Wraps an I/O error: `.map_err(Failure::system("wait for events"))`.
    pub(crate) fn system(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}

/// The exit codes, for `--help`.
pub(crate) const EXIT_CODES: &str = "EXIT CODES:
    0   success, or requested shutdown
    2   invalid command line
    65  the state directory is damaged, copied or of a newer release, and needs an operator
    69  the port is unavailable, or the local development cluster failed
    71  operating system error, including failed output and memory that other processes have taken
    73  the state directory cannot be used, or another daemon uses it
    74  the disk is full, has failed or has stalled
    75  check-config: a name does not resolve as needed, or the network is down; `run` waits instead
    77  no permission to access the stored data
    78  invalid configuration or key file, too little memory for the stored data, or stored data with `durable = false`
    134 (SIGABRT) an assertion failed: a bug, please report it with the log";

/// The remedy for a failure to bind `addr`.
fn listen_remedy(addr: SocketAddr, source: &io::Error) -> String {
    let port = addr.port();
    match source.kind() {
        io::ErrorKind::AddrInUse => format!(
            "UDP port {port} is in use. Find the process with `ss -ulpn sport = :{port}` and stop it, or set \
             `listen` or --listen (for `dev`: --port) to another port"
        ),
        io::ErrorKind::AddrNotAvailable => format!(
            "no interface of this host has the address {}. Set `listen` or --listen to an address listed by `ip addr`",
            addr.ip()
        ),
        io::ErrorKind::PermissionDenied if port < 1024 => {
            format!(
                "ports below 1024 require privileges ({source}): set `listen` or --listen to a higher port"
            )
        }
        _ => source.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_exit_code_is_documented() {
        let io = || io::Error::other("x");
        let dir = PathBuf::from("/d");
        let failures = [
            Failure::Usage(String::new()),
            Failure::Config(Problems::default()),
            Failure::Unresolved(Problems::default()),
            Failure::Listen { addr: SocketAddr::from(([127, 0, 0, 1], 1)), source: io() },
            Failure::Metrics { addr: SocketAddr::from(([127, 0, 0, 1], 1)), source: io() },
            Failure::Locked { dir: dir.clone(), holder: None },
            Failure::StateDir { dir: dir.clone(), source: io() },
            Failure::IdentityDamaged { path: dir.clone(), problem: String::new() },
            Failure::Storage {
                dir: dir.clone(),
                error: StorageError::Io {
                    path: String::new(),
                    action: "read",
                    kind: io::ErrorKind::PermissionDenied,
                    cause: String::new(),
                },
            },
            Failure::IdentityWrite { path: dir, source: io() },
            Failure::System { what: "x", source: io() },
            Failure::Dev(String::new()),
        ];
        for failure in failures {
            let line = format!("\n    {:<3} ", failure.code());
            assert!(EXIT_CODES.contains(&line), "{failure:?}");
        }
    }

    #[test]
    fn port_in_use_error_shows_how_to_find_the_owner() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 7400));
        let text = Failure::Listen { addr, source: io::Error::from(io::ErrorKind::AddrInUse) }.to_string();
        assert!(text.contains("127.0.0.1:7400") && text.contains("ss -ulpn sport = :7400"), "{text}");
    }
}
