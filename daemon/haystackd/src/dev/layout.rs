//! The nodes of a local cluster, and the directory that keeps them between runs.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use haystack_socket::Socket;
use haystack_wire::address::DEFAULT_PORT;
use serde::Deserialize;
use tempfile::TempDir;

use crate::cli::Dev;
use crate::config::Partitions;
use crate::error::Failure;
use crate::identity_file;

/// The maximum number of daemons in a local cluster.
pub(super) const NODES_LIMIT: u16 = 16;
/// The file in a data directory that holds its [`Layout`].
const FILE: &str = "dev.toml";

/// The settings that are fixed when a local cluster is created.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Layout {
    ports: Vec<u16>,
    pub(super) partitions: Partitions,
    pub(super) replicas: u32,
}

impl Layout {
    /// Loads the layout stored in `home`, or creates one from the options. Fails if any of its ports is in use.
    pub(super) fn of(options: &Dev, home: &Home) -> Result<Self, Failure> {
        let mut layout = match home.load()? {
            Some(stored) => stored.check(options, home.path()).map(|()| stored)?,
            None => Self::new(options)?,
        };
        let bind = |port: &mut u16| {
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, *port));
            let bound = Socket::bind(addr).and_then(|socket| {
                *port = socket.local_addr()?.port();
                Ok(socket)
            });
            bound.map_err(|source| Failure::Listen { addr, source })
        };
        // Keep all sockets open until the last is bound, or the kernel could assign a port twice.
        layout.ports.iter_mut().map(bind).collect::<Result<Vec<_>, _>>()?;
        Ok(layout)
    }

    pub(super) fn addrs(&self) -> Vec<SocketAddr> {
        self.ports.iter().map(|port| (Ipv4Addr::LOCALHOST, *port).into()).collect()
    }

    fn new(options: &Dev) -> Result<Self, Failure> {
        let count = options.nodes.unwrap_or(3);
        let port = options.port.unwrap_or(DEFAULT_PORT);
        if !(1..=NODES_LIMIT).contains(&count) {
            return Err(Failure::Usage(format!(
                "--nodes {count}: a local cluster has 1 to {NODES_LIMIT} daemons"
            )));
        }
        let replicas = options.replicas.unwrap_or(count.min(3).into());
        if replicas > count.into() {
            return Err(Failure::Usage(format!(
                "--replicas {replicas}: exceeds the number of nodes ({count}); lower it, or use --nodes {replicas}"
            )));
        }
        if port.checked_add(count - 1).is_none() {
            return Err(Failure::Usage(format!(
                "--port {port}: {count} consecutive ports would go beyond 65535"
            )));
        }
        let ports = (0..count).map(|position| if port == 0 { 0 } else { port + position }).collect();
        Ok(Self { ports, partitions: options.partitions.unwrap_or(Partitions::Auto), replicas })
    }

    /// Refuses options that contradict this stored layout.
    fn check(&self, options: &Dev, dir: &Path) -> Result<(), Failure> {
        fn texts<T: ToString>(given: Option<T>, stored: &T) -> (Option<String>, String) {
            (given.map(|given| given.to_string()), stored.to_string())
        }
        for (flag, (given, stored)) in [
            ("--nodes", texts(options.nodes.map(usize::from), &self.ports.len())),
            ("--port", texts(options.port.filter(|port| *port != 0), &self.ports[0])),
            ("--partitions", texts(options.partitions, &self.partitions)),
            ("--replicas", texts(options.replicas, &self.replicas)),
        ] {
            if let Some(given) = given.filter(|given| *given != stored) {
                return Err(Failure::Usage(format!(
                    "{flag} {given}: the cluster in {} was created with {flag} {stored}. Omit the option, or use \
                     another --data-dir",
                    dir.display()
                )));
            }
        }
        Ok(())
    }
}

/// The parent of the nodes' state directories.
pub(super) enum Home {
    /// A temporary directory, which is removed on drop.
    Temporary(TempDir),
    /// `--data-dir`, and the lock on it.
    Kept(PathBuf, File),
}

impl Home {
    pub(super) fn open(options: &Dev) -> Result<Self, Failure> {
        match &options.data_dir {
            Some(dir) => match identity_file::lock(dir) {
                Ok(lock) => Ok(Self::Kept(dir.clone(), lock)),
                Err(Failure::StateDir { dir, source }) => Err(Failure::DataDir { path: dir, source }),
                Err(Failure::Locked { dir, .. }) => {
                    Err(Failure::DataDir { path: dir, source: io::Error::other("another haystackd uses it") })
                }
                Err(other) => Err(other),
            },
            None => {
                let temp = tempfile::Builder::new().prefix("haystack-dev-").tempdir();
                temp.map(Self::Temporary).map_err(Failure::system("create a temporary directory"))
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Temporary(temp) => temp.path(),
            Self::Kept(dir, _) => dir,
        }
    }

    pub(super) const fn is_kept(&self) -> bool {
        matches!(self, Self::Kept(..))
    }

    /// Records the layout for later runs.
    pub(super) fn store(&self, Layout { ports, partitions, replicas }: &Layout) -> Result<(), Failure> {
        let Self::Kept(dir, lock) = self else { return Ok(()) };
        let path = dir.join(FILE);
        let partitions = match partitions {
            Partitions::Auto => "\"auto\"".to_owned(),
            Partitions::Count(count) => count.to_string(),
        };
        let text = format!(
            "# Written by `haystackd dev`.\nports = {ports:?}\npartitions = {partitions}\nreplicas = {replicas}\n"
        );
        identity_file::replace(&path, 0o666, text.as_bytes())
            .and_then(|()| lock.sync_all())
            .map_err(|source| Failure::DataDir { path, source })
    }

    fn load(&self) -> Result<Option<Layout>, Failure> {
        let path = self.path().join(FILE);
        let parse = |text: String| {
            let layout = toml::from_str::<Layout>(&text).ok();
            layout
                .filter(|layout| (1..=usize::from(NODES_LIMIT)).contains(&layout.ports.len()))
                .ok_or_else(|| io::Error::other("expected `ports`, `partitions` and `replicas`"))
        };
        match fs::read_to_string(&path).and_then(parse) {
            Ok(layout) => Ok(Some(layout)),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.path().join("n1").exists() => {
                Ok(None)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let problem = "it is missing. It needs the cluster's layout, by default the lines `ports = [7400, 7401, 7402]`, \
                               `partitions = \"auto\"` and `replicas = 3`";
                Err(Failure::DataDir { path, source: io::Error::other(problem) })
            }
            Err(source) => Err(Failure::DataDir { path, source }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use structopt::StructOpt as _;

    use super::*;

    #[test]
    fn dev_defaults_to_three_nodes_automatic_partitions_and_three_replicas() {
        let layout = Layout::new(&Dev::from_iter(["dev"])).unwrap();
        assert_eq!(
            (layout.ports, layout.partitions, layout.replicas),
            (vec![7400, 7401, 7402], Partitions::Auto, 3)
        );
    }

    #[test]
    fn port_zero_gives_each_node_its_own_port() {
        let options = Dev::from_iter(["dev", "--port", "0"]);
        let Layout { ports, .. } = Layout::of(&options, &Home::open(&options).unwrap()).unwrap();
        assert_eq!(BTreeSet::from_iter(ports.into_iter().filter(|port| *port != 0)).len(), 3);
    }
}
