//! The cluster configurations that are measured side by side, and the flags that select them.

use std::ffi::OsStr;
use std::fmt::{self, Display};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use structopt::StructOpt;

/// A value of the daemon's `partitions` key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Partitions {
    Auto,
    Count(u32),
}

impl FromStr for Partitions {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.parse()) {
            ("auto", _) => Ok(Self::Auto),
            (_, Ok(count @ 1..)) => Ok(Self::Count(count)),
            _ => Err("expected `auto` or a number above 0"),
        }
    }
}

impl Display for Partitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Count(count) => count.fmt(f),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Variant {
    pub(crate) partitions: Partitions,
    pub(crate) durable: bool,
    /// The directory of another release's daemon.
    pub(crate) binaries: Option<&'static Path>,
}

/// This release's defaults, for the daemon of another one. In the spelling of its `init`, they yield to any later line.
const PRESETS: &str = "memory_share = \"most\"\nresp_threads = \"auto\"\nresp_redeliver = \"unread\"\n";

impl Variant {
    /// What `haystackctl init` configures.
    pub(crate) const DEFAULT: Self = Self { partitions: Partitions::Auto, durable: true, binaries: None };

    /// The lines of the daemons' configuration file.
    pub(crate) fn settings(self) -> String {
        let quote = if self.partitions == Partitions::Auto { "\"" } else { "" };
        let presets = if self.binaries.is_some() { PRESETS } else { "" };
        format!("partitions = {quote}{}{quote}\ndurable = {}\n{presets}", self.partitions, self.durable)
    }
}

impl Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", if self.durable { "durable" } else { "memory" }, self.partitions)?;
        self.binaries.map_or(Ok(()), |dir| write!(f, "@{}", dir.display()))
    }
}

#[derive(StructOpt)]
pub(crate) struct Common {
    /// Repetitions of each measurement; the tables show medians
    #[structopt(long, default_value = "1")]
    pub(crate) runs: NonZeroU32,
    /// Directory on the disk to measure; needs 10 GB or more
    #[structopt(long, default_value = "/var/tmp")]
    pub(crate) dir: PathBuf,
    /// First of the servers' consecutive TCP ports on 127.0.0.1
    #[structopt(long, default_value = "7480")]
    pub(crate) port: u16,
}

#[derive(StructOpt)]
pub(crate) struct Variants {
    /// Partition counts to measure, each a number or `auto`
    #[structopt(long, default_value = "auto,64", use_delimiter = true)]
    pub(crate) partitions: Vec<Partitions>,
    /// Storage modes to measure [default: both]
    #[structopt(long, use_delimiter = true, possible_values = &["memory", "durable"])]
    modes: Vec<String>,
    /// Directory with another release's haystackd, to measure in the same run
    #[structopt(long, parse(from_os_str = leak))]
    pub(crate) against: Option<&'static Path>,
}

impl Variants {
    /// Every selected combination of storage mode, partition count and release. There is at least one.
    pub(crate) fn all(&self) -> Vec<Variant> {
        let mut all = Vec::new();
        for durable in select(&[("memory", false), ("durable", true)], &self.modes) {
            for &partitions in &self.partitions {
                let own = Variant { partitions, durable, binaries: None };
                all.push(own);
                all.extend(self.against.map(|dir| Variant { binaries: Some(dir), ..own }));
            }
        }
        all
    }
}

/// Keeps a path for the life of the program, so that a [`Variant`] can be copied.
fn leak(path: &OsStr) -> &'static Path {
    PathBuf::from(path).leak()
}

/// The choices that a flag names, or all choices if the flag was not given.
pub(crate) fn select<T: Copy>(choices: &[(&str, T)], names: &[String]) -> Vec<T> {
    let is_selected = |choice: &str| names.is_empty() || names.iter().any(|name| name == choice);
    choices.iter().filter(|(name, _)| is_selected(name)).map(|(_, choice)| *choice).collect()
}

/// Parses a flag that gives a duration in seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration, &'static str> {
    let duration = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration.filter(|duration| !duration.is_zero()).ok_or("expected a number of seconds above 0")
}
