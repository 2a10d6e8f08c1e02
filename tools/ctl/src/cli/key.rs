//! Arguments of `key`.

use std::path::PathBuf;

use haystack_wire::keys::Rights;
use structopt::StructOpt;

use super::rights;

/// Create and rotate encryption keys
#[derive(Debug, StructOpt)]
pub(crate) enum KeyCommand {
    /// Generate a cluster key for the `key_file` of every node
    New,
    /// Derive a client key from the cluster key, for a user or for all clients with some rights
    Client(KeyClient),
    /// Replace the cluster key on all nodes while they serve, or complete an unfinished rotation
    Rotate(KeyRotate),
    /// Accept a new key in one key file (step 1 of 3 of a rotation by hand)
    Add(KeyChange),
    /// Make a key primary in one key file (step 2 of 3). Every node must already accept it
    Use(KeyChange),
    /// Remove a key from one key file (step 3 of 3). No node or client may still use it
    Remove(KeyChange),
}

/// Arguments of `key client`.
#[derive(Debug, StructOpt)]
#[structopt(
    usage = "haystackctl key client (--user NAME [--from FILE] | --from FILE --rights RIGHTS) [OPTIONS]"
)]
pub(crate) struct KeyClient {
    /// File containing the cluster key [default with --user: /etc/haystack/cluster.key]
    #[structopt(long, value_name = "FILE", parse(from_os_str), required_unless = "user")]
    pub(crate) from: Option<PathBuf>,
    /// Print this user's key, which has the user's rights, databases and prefixes. This needs the running cluster
    #[structopt(long, value_name = "NAME", parse(try_from_str = super::user::name))]
    pub(crate) user: Option<String>,
    /// Any combination of `r` (read), `w` (write) and `a` (administer). `w` also reveals values, through `cas` and `incr`
    #[structopt(long, value_name = "RIGHTS", parse(try_from_str = rights), required_unless = "user", conflicts_with = "user")]
    pub(crate) rights: Option<Rights>,
}

/// Arguments of `key rotate`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = "KEY FILE:
    --key-file must hold the cluster key, and is rewritten with the new one")]
pub(crate) struct KeyRotate {
    /// Stop while the old key still works, so that native clients can get new keys. Repeat the command without this flag
    #[structopt(long)]
    pub(crate) keep_old: bool,
    /// Go on without the nodes that do not answer. They cannot return until you give them the new key file
    #[structopt(long)]
    pub(crate) skip_absent: bool,
    /// Do not ask for confirmation that the keys of native clients will stop working
    #[structopt(long)]
    pub(crate) yes: bool,
}

/// Arguments of `key add`, `key use` and `key remove`.
#[derive(Debug, StructOpt)]
pub(crate) struct KeyChange {
    /// File containing exactly one cluster key
    #[structopt(value_name = "FILE", parse(from_os_str))]
    pub(crate) key: PathBuf,
    /// The `key_file` to modify, which keeps its owner and mode but not its ACL. Reload the daemon to apply the change
    #[structopt(long, value_name = "FILE", default_value = "/etc/haystack/cluster.key", parse(from_os_str))]
    pub(crate) ring: PathBuf,
}
