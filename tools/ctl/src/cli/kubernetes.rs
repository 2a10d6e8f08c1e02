//! Arguments of `kubernetes`.

use std::path::PathBuf;

use structopt::StructOpt;

use super::Options;

/// Arguments of `kubernetes`.
#[derive(Debug, StructOpt)]
pub(crate) struct Kubernetes {
    /// Name of this pod, which belongs to a StatefulSet
    #[structopt(long, value_name = "NAME", env = "POD_NAME", parse(try_from_str = pod))]
    pub(crate) pod: Pod,
    #[structopt(subcommand)]
    pub(crate) command: KubernetesCommand,
    #[structopt(flatten)]
    pub(crate) options: Options,
}

/// The steps in the life of a pod.
#[derive(Debug, StructOpt)]
pub(crate) enum KubernetesCommand {
    /// Write a config file that lists all pods of the StatefulSet in `founders`
    Init {
        /// DNS name of the headless service
        #[structopt(long, value_name = "NAME")]
        domain: String,
        /// File to write
        #[structopt(value_name = "FILE", parse(from_os_str))]
        file: PathBuf,
    },
    /// Reload the daemon when a secret changes and, in pod 0, make the cluster follow the number of pods
    Sidecar {
        /// Replication factor, if there are enough pods
        #[structopt(long, value_name = "N")]
        replicas: u32,
        /// Files that the daemon reads on a reload
        #[structopt(value_name = "FILE", parse(from_os_str))]
        secrets: Vec<PathBuf>,
    },
    /// Drain this pod if the StatefulSet is shrinking below it, and otherwise wait while a group needs it for a majority
    PreStop {
        /// Replication factor, if there are enough pods
        #[structopt(long, value_name = "N")]
        replicas: u32,
        /// This pod's label `controller-revision-hash`, which shows whether a rolling update is replacing it
        #[structopt(long, value_name = "NAME", env = "POD_REVISION")]
        revision: Option<String>,
    },
}

/// A pod of a StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pod {
    /// The name of the StatefulSet.
    pub(crate) set: String,
    pub(crate) ordinal: u32,
}

impl Pod {
    /// The ordinal in `name`, if that names a pod of the same StatefulSet.
    pub(crate) fn ordinal_of(&self, name: &str) -> Option<u32> {
        pod(name).ok().filter(|other| other.set == self.set).map(|other| other.ordinal)
    }
}

fn pod(name: &str) -> Result<Pod, String> {
    let parsed = name.rsplit_once('-').and_then(|(set, ordinal)| Some((set, ordinal.parse().ok()?)));
    parsed.map(|(set, ordinal)| Pod { set: set.to_owned(), ordinal }).ok_or_else(|| {
        format!("`{name}` is not a pod of a StatefulSet: such names end with a number, as in `haystack-0`")
    })
}
