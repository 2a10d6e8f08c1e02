//! A cluster of three daemons that can be killed and restarted. Unless overridden, it has the settings of a normal
//! installation: 64 partitions and encryption.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use haystack_client::core::Config;
use haystack_client::{AdminTarget, Connection, KeyRing, Operation, Options, Status};
use haystack_e2e::Cluster;
use haystack_wire::keys::new_cluster_key;
use haystack_wire::slot::slot_of;

use crate::cluster::haystackd;
use crate::hosts::{HOSTS, Hosts};
use crate::keys::Choice;
use crate::load::{self, Load};
use crate::process::{memory, until};
use crate::report::Measured;
use crate::turns;

/// Bytes of each value.
pub(crate) const VALUE: usize = 100;
/// The number of connections and of operations in flight per connection, for loads where only throughput matters.
pub(crate) const BULK: (usize, usize) = (4, 512);
/// The longest that a start or a load may take.
const PATIENCE: Duration = Duration::from_secs(1800);
/// The timeout of one attempt to read every partition. Each attempt opens a new connection, so that the client's
/// backoff does not inflate the measured start-up time.
const ATTEMPT: Duration = Duration::from_millis(100);
const NAMES: [&str; 3] = ["n1", "n2", "n3"];

pub(crate) struct Daemons {
    cluster: Cluster,
    addresses: Vec<SocketAddr>,
    keys: KeyRing,
}

impl Daemons {
    /// Bootstraps a cluster with its state directories in `parent`.
    pub(crate) fn bootstrap(parent: &Path, durable: bool, over: &AtomicBool) -> Result<Self, String> {
        Self::create(Hosts::Loopback, parent, &format!("durable = {durable}"), None, over)
    }

    /// Bootstraps a cluster with these lines in its configuration file, and Redis ports starting at `first`.
    pub(crate) fn with_redis_ports(
        parent: &Path,
        settings: &str,
        first: u16,
        over: &AtomicBool,
    ) -> Result<Self, String> {
        Self::create(Hosts::Loopback, parent, settings, Some(("--resp", first)), over)
    }

    /// Bootstraps a cluster in memory mode, with these further lines in its configuration file.
    pub(crate) fn in_memory(hosts: Hosts, settings: &str, over: &AtomicBool) -> Result<Self, String> {
        Self::create(hosts, &std::env::temp_dir(), settings, None, over)
    }

    /// Like [`Self::in_memory`] on loopback, with metrics ports starting at `first`.
    pub(crate) fn with_metrics_ports(settings: &str, first: u16, over: &AtomicBool) -> Result<Self, String> {
        Self::create(Hosts::Loopback, &std::env::temp_dir(), settings, Some(("--metrics", first)), over)
    }

    /// Configures and starts the cluster. `service` optionally enables a TCP listener, given as its command-line flag
    /// and the first daemon's port. The other daemons use the following ports.
    fn create(
        hosts: Hosts,
        parent: &Path,
        settings: &str,
        service: Option<(&'static str, u16)>,
        over: &AtomicBool,
    ) -> Result<Self, String> {
        let program = haystackd()?;
        let mut daemons = Self::configure(program, hosts, parent, settings)
            .map_err(|error| format!("{}: {error}", parent.display()))?;
        if let Some((flag, first)) = service {
            for (name, port) in NAMES.iter().zip(first..) {
                daemons.cluster.add_flags(name, &[&format!("{flag}=127.0.0.1:{port}")]);
            }
        }
        daemons.start(over)?;
        Ok(daemons)
    }

    fn configure(program: PathBuf, hosts: Hosts, parent: &Path, settings: &str) -> io::Result<Self> {
        // Report an unusable directory as an error, since the launcher would panic.
        tempfile::tempfile_in(parent)?;
        let mut secret = [0; 32];
        getrandom::fill(&mut secret)?;
        let key = new_cluster_key(secret);
        let keys = KeyRing::from_file_text(&key).map_err(io::Error::other)?;
        let places = (0..HOSTS).map(|host| hosts.place(host)).collect();
        let mut cluster = Cluster::new(parent, program, places, &["--log-level=warning"], Some(key));
        let mut addresses = Vec::new();
        for name in NAMES {
            let config = cluster.state_dir(name).with_extension("toml");
            std::fs::write(&config, settings)?;
            cluster.add_flags(name, &[&format!("--config={}", config.display())]);
            addresses.push(cluster.address(name).parse().map_err(io::Error::other)?);
        }
        Ok(Self { cluster, addresses, keys })
    }

    /// Starts all daemons, and returns once every partition has served a linearizable read.
    pub(crate) fn start(&mut self, over: &AtomicBool) -> Result<(), String> {
        NAMES.iter().for_each(|name| self.cluster.start(name));
        let options = self.cluster.client().timeout(ATTEMPT);
        let mut serves = false;
        until(PATIENCE, || {
            serves = reads_all(&options);
            serves || turns::check(over).is_err() || NAMES.iter().any(|name| self.cluster.has_exited(name))
        });
        turns::check(over)?;
        if serves { Ok(()) } else { Err("the cluster did not start; see its log above".to_owned()) }
    }

    /// Ends all daemons with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.cluster.kill_all();
    }

    /// The resident memory of the largest daemon, in MB.
    pub(crate) fn resident(&self) -> Result<f64, String> {
        NAMES.iter().try_fold(0.0, |largest, name| Ok(memory(self.cluster.pid(name), "VmRSS:")?.max(largest)))
    }

    pub(crate) fn state_dirs(&self) -> [PathBuf; 3] {
        NAMES.map(|name| self.cluster.state_dir(name))
    }

    /// Describes a load of PUTs to random keys, with no limit on the number of operations and no warm-up.
    pub(crate) fn puts(&self, name: &str, (connections, outstanding): (usize, usize), keys: u64) -> Load {
        Load {
            name: name.to_owned(),
            connections,
            outstanding,
            value: VALUE,
            keys,
            choice: Choice::Uniform,
            operations: u64::MAX,
            mix: load::Mix::Plain(0, 1, 0),
            duration: PATIENCE,
            warm_up: Duration::ZERO,
            client: self.client(),
        }
    }

    pub(crate) fn client(&self) -> Config {
        Config { keys: self.keys.clone(), ..Config::new(self.addresses.clone()) }
    }

    /// Fills the cluster with `keys` keys, in the order given by `choice`.
    pub(crate) fn fill(&self, keys: u64, choice: Choice, over: &AtomicBool) -> Result<Measured, String> {
        let operations = keys + (BULK.0 * BULK.1) as u64;
        let load = Load { choice, operations, ..self.puts(&format!("{keys} records"), BULK, keys) };
        let measured = load::run_until(&load, over)?;
        eprintln!("{}", measured.line());
        turns::check(over).and(Ok(measured))
    }

    /// Returns a function that asks every daemon for its status.
    pub(crate) fn observer(
        &self,
    ) -> Result<impl FnMut() -> Result<Vec<Status>, String> + Send + use<>, String> {
        let mut connection = Connection::connect(self.cluster.client()).map_err(|error| error.to_string())?;
        let addresses = self.addresses.clone();
        Ok(move || {
            let statuses =
                addresses.iter().map(|address| connection.status_of(AdminTarget::Address(*address)));
            statuses.collect::<Result<_, _>>().map_err(|error| format!("asking for the status: {error}"))
        })
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        // Print the daemons' logs, since their warnings can explain a failed start or a disturbed measurement.
        self.cluster.running().iter().for_each(|name| eprint!("{}", self.cluster.log(name)));
    }
}

fn reads_all(options: &Options) -> bool {
    let Ok(mut connection) = Connection::open(options.clone()) else { return false };
    let Ok(map) = connection.map() else { return false };
    let (mut keys, mut number) = (BTreeMap::new(), 0);
    while keys.len() < map.partitions.len() {
        let key = load::numbered(number);
        keys.insert(map.group_of(slot_of(&key)), key.to_vec());
        number += 1;
    }
    connection.pipeline(keys.into_values().map(Operation::get)).is_ok_and(|all| all.iter().all(Result::is_ok))
}

/// The sum of a counter over these daemons.
pub(crate) fn counter(statuses: &[Status], name: &str) -> u64 {
    let counters = statuses.iter().flat_map(|status| &status.counters);
    counters.filter(|(found, _)| found == name).map(|(_, count)| count).sum()
}
