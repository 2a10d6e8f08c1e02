//! Arguments of `key`.

use std::path::PathBuf;

use haystack_wire::keys::Rights;
use structopt::StructOpt;

use super::{Options, Plain, rights};

/// Makes and changes keys that seal a cluster
#[derive(Debug, StructOpt)]
pub(crate) enum KeyCommand {
    /// Makes a new cluster key, for the `key_file` of every daemon
    New(Plain),
    /// Derives a client key from the cluster key
    Client(KeyClient),
    /// Adds a cluster key to this host's key file, to be heard: the first step to another key
    Add(KeyChange),
    /// Has a key that was added be spoken: the second step, once all daemons hear it
    Use(KeyChange),
    /// Removes a key from this host's key file: the last step, once nobody speaks it
    Remove(KeyChange),
}

impl KeyCommand {
    /// The options that stand after it.
    pub(super) const fn options(&self) -> &Options {
        match self {
            Self::New(Plain { options }) | Self::Client(KeyClient { options, .. }) => options,
            Self::Add(change) | Self::Use(change) | Self::Remove(change) => &change.options,
        }
    }
}

/// Arguments of `key client`.
#[derive(Debug, StructOpt)]
pub(crate) struct KeyClient {
    /// The file with the cluster key
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) from: PathBuf,
    /// Some of `r` (read), `w` (write), `a` (administer)
    #[structopt(long, value_name = "RIGHTS", parse(try_from_str = rights))]
    pub(crate) rights: Rights,
    #[structopt(flatten)]
    options: Options,
}

/// Arguments of `key add`, `key use` and `key remove`.
#[derive(Debug, StructOpt)]
pub(crate) struct KeyChange {
    /// A file with that one cluster key
    #[structopt(value_name = "FILE", parse(from_os_str))]
    pub(crate) key: PathBuf,
    /// The daemon's `key_file`, which is changed. The daemon takes that up when it is reloaded
    #[structopt(long, value_name = "FILE", default_value = "/etc/haystack/cluster.key", parse(from_os_str))]
    pub(crate) ring: PathBuf,
    #[structopt(flatten)]
    options: Options,
}
