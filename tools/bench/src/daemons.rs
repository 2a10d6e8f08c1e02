//! An encrypted cluster on loopback.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use haystack_client::core::Config;
use haystack_client::{AdminTarget, Connection, GroupStatus, KeyRing, Operation, Options, Status};
use haystack_launcher::{Cluster, Place, is_whole, text};
use haystack_wire::keys::new_cluster_key;
use haystack_wire::slot::slot_of;

use crate::fill::Records;
use crate::hosts::{HOSTS, Hosts};
use crate::keys::{Choice, VALUE};
use crate::load::{self, Load};
use crate::process::{memory, pause, program_in, until};
use crate::turns;
use crate::variants::Variant;

/// The longest that a start or a load may take.
const PATIENCE: Duration = Duration::from_secs(1800);
/// The timeout of one attempt to read every partition. Each attempt opens a new connection, so that the client's
/// backoff does not inflate the measured start-up time.
const ATTEMPT: Duration = Duration::from_millis(100);
/// The timeout of a request for the status of one daemon.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a cluster to come to rest, and the pause between two looks at it.
const REST_TIMEOUT: Duration = Duration::from_secs(300);
const REST_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Daemons {
    cluster: Cluster,
    names: Vec<String>,
    /// The addresses of the initial members.
    addresses: Vec<SocketAddr>,
    redis_ports: Vec<u16>,
    keys: KeyRing,
    /// The flag that names the configuration file.
    config: String,
}

impl Daemons {
    /// Bootstraps a cluster with these further lines in its configuration file, and Redis ports starting at `first`.
    pub(crate) fn with_redis_ports(
        variant: Variant,
        parent: &Path,
        settings: &str,
        first: u16,
        over: &AtomicBool,
    ) -> Result<Self, String> {
        Self::create(variant, HOSTS, parent, settings, Some(first), over)
    }

    /// Bootstraps a cluster of `nodes` daemons on loopback.
    pub(crate) fn of(variant: Variant, nodes: u16, parent: &Path, over: &AtomicBool) -> Result<Self, String> {
        Self::create(variant, nodes, parent, "", None, over)
    }

    /// Configures and starts the cluster. `resp` is the first daemon's Redis port. The others use the following ports.
    pub(crate) fn create(
        variant: Variant,
        nodes: u16,
        parent: &Path,
        settings: &str,
        resp: Option<u16>,
        over: &AtomicBool,
    ) -> Result<Self, String> {
        let mut daemons = Self::prepare(variant, nodes, parent, settings, resp)?;
        daemons.start(over)?;
        Ok(daemons)
    }

    /// Like [`Self::create`], but starts no daemon.
    pub(crate) fn prepare(
        variant: Variant,
        nodes: u16,
        parent: &Path,
        settings: &str,
        resp: Option<u16>,
    ) -> Result<Self, String> {
        let program = program_in(variant.binaries, "haystackd")?;
        let mut daemons = Self::configure(program, nodes, parent, &(variant.settings() + settings))
            .map_err(|error| format!("{}: {error}", parent.display()))?;
        if let Some(first) = resp {
            for (name, port) in daemons.names.iter().zip(first..) {
                daemons.cluster.add_flags(name, &[&format!("--resp=127.0.0.1:{port}"), "--host", name]);
                daemons.redis_ports.push(port);
            }
        }
        Ok(daemons)
    }

    fn configure(program: PathBuf, nodes: u16, parent: &Path, settings: &str) -> io::Result<Self> {
        // Report an unusable directory as an error, since the launcher would panic.
        tempfile::tempfile_in(parent)?;
        let mut secret = [0; 32];
        getrandom::fill(&mut secret)?;
        let key = new_cluster_key(secret);
        let keys = KeyRing::from_file_text(&key).map_err(io::Error::other)?;
        let places = (0..nodes).map(|_| Place::here()).collect();
        let mut cluster = Cluster::new(parent, program, places, &["--log-level=warning"], Some(key));
        let mut addresses = Vec::new();
        let names: Vec<String> = (1..=nodes).map(|number| format!("n{number}")).collect();
        let file = cluster.state_dir("haystackd").with_extension("toml");
        std::fs::write(&file, settings)?;
        let config = format!("--config={}", file.display());
        for name in &names {
            cluster.add_flags(name, &[&config]);
            addresses.push(cluster.address(name).parse().map_err(io::Error::other)?);
        }
        Ok(Self { cluster, names, addresses, redis_ports: Vec::new(), keys, config })
    }

    /// Starts all daemons, and returns once every partition has served a linearizable read and every Redis port is open.
    pub(crate) fn start(&mut self, over: &AtomicBool) -> Result<(), String> {
        self.names.iter().for_each(|name| self.cluster.start(name));
        let options = self.cluster.client().timeout(ATTEMPT);
        let is_open = |port: &u16| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_ok();
        let mut serves = false;
        until(PATIENCE, || {
            serves = reads_all(&options) && self.redis_ports.iter().all(is_open);
            serves || turns::check(over).is_err() || self.check().is_err()
        });
        turns::check(over)?;
        if serves { Ok(()) } else { Err("the cluster did not start; see its log above".to_owned()) }
    }

    /// Kills the daemons, and starts each again as the last arguments of another command.
    pub(crate) fn restart_wrapped(
        &mut self,
        wrappers: impl Iterator<Item = Vec<String>>,
        over: &AtomicBool,
    ) -> Result<(), String> {
        self.cluster.kill_all();
        for (name, wrapper) in self.names.iter().zip(wrappers) {
            self.cluster.wrap(name, &wrapper.iter().map(String::as_str).collect::<Vec<_>>());
        }
        self.start(over)
    }

    /// Kills one daemon, and starts it again without waiting for it.
    pub(crate) fn restart(&mut self, daemon: usize, loses_disk: bool) {
        let name = &self.names[daemon];
        self.cluster.kill(name);
        if loses_disk {
            self.cluster.lose_disk(name);
        }
        self.cluster.start(name);
    }

    /// Stops one daemon gracefully, and starts it again without waiting for it.
    pub(crate) fn stop_and_start(&mut self, daemon: usize) {
        self.cluster.stop(&self.names[daemon]);
        self.cluster.start(&self.names[daemon]);
    }

    /// Kills all daemons, after printing their logs.
    pub(crate) fn kill(&mut self) {
        // Warnings can explain a failed start or a disturbed measurement.
        self.cluster.running().iter().for_each(|name| eprint!("{}", self.cluster.log(name)));
        self.cluster.kill_all();
    }

    /// Starts a further daemon that counts as another host and has no Redis port, without waiting for it to join.
    pub(crate) fn join(&mut self) {
        let name = format!("n{}", self.names.len() + 1);
        self.cluster.join_with(&name, &[&self.config, "--host", &name]);
        self.names.push(name);
    }

    /// Writes the records through the fastest Redis port, and waits for the checkpoint that this may have caused.
    pub(crate) fn store(&self, records: Records, over: &AtomicBool) -> Result<(), String> {
        self.await_rest(over)?;
        records.store(Hosts::Loopback.addr(0, self.redis_ports[self.by_leadership()?[0]]), over)?;
        self.await_rest(over)
    }

    /// Waits until the cluster has its release's feature level, and no daemon writes a checkpoint.
    pub(crate) fn await_rest(&self, over: &AtomicBool) -> Result<(), String> {
        let mut observe = self.observer()?;
        let rests = |all: Vec<Status>| {
            counter(&all, "cluster.feature_level") == counter(&all, "node.feature_level_max")
                && counter(&all, "storage.checkpointing") == 0
        };
        let has_ended = until(REST_TIMEOUT, || {
            pause(REST_POLL_INTERVAL);
            turns::check(over).is_err() || observe().is_ok_and(rests)
        });
        turns::check(over)?;
        if has_ended { Ok(()) } else { Err("the cluster did not come to rest; see its log above".to_owned()) }
    }

    /// The indexes of the initial members, starting with the one that leads the most partitions.
    pub(crate) fn by_leadership(&self) -> Result<Vec<usize>, String> {
        let statuses = self.observer()?()?;
        let led = |status: &Status| {
            partitions(status).filter(|group| group.leader.is_some_and(|it| it.node == status.node)).count()
        };
        let mut indexes = Vec::from_iter(0..statuses.len());
        indexes.sort_by_key(|index| Reverse(led(&statuses[*index])));
        Ok(indexes)
    }

    /// Asks one initial member for its status. The connection is new, so that no backoff delays the answer.
    pub(crate) fn status(&self, daemon: usize) -> Result<Status, String> {
        Connection::open(self.cluster.client().timeout(STATUS_TIMEOUT))
            .and_then(|mut connection| connection.status_of(AdminTarget::Address(self.addresses[daemon])))
            .map_err(|error| format!("asking {} for its status: {error}", self.names[daemon]))
    }

    /// Whether every group has a leader and all its replicas, and no split or move is under way.
    pub(crate) fn is_whole(&self) -> bool {
        program_in(None, "haystackctl").is_ok() && is_whole(&self.cluster.ask(&["status"]))
    }

    /// Fails if a daemon has exited by itself.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        let exited = self.cluster.running().into_iter().find(|name| self.cluster.has_exited(name));
        exited.map_or(Ok(()), |name| Err(format!("{name} has exited; see its log above")))
    }

    pub(crate) fn state_dirs(&self) -> Vec<PathBuf> {
        self.names.iter().map(|name| self.cluster.state_dir(name)).collect()
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.names.iter().map(|name| self.cluster.pid(name)).collect()
    }

    pub(crate) fn connect(&self) -> Result<Connection, String> {
        Connection::connect(self.cluster.client()).map_err(|error| error.to_string())
    }

    /// Runs `haystackctl` against the cluster, and returns its standard output.
    pub(crate) fn ctl(&self, args: &[&str]) -> Result<String, String> {
        // Report a missing program as an error, since the launcher would panic.
        program_in(None, "haystackctl")?;
        let output = self.cluster.ctl(args);
        if !output.status.success() {
            return Err(format!(
                "haystackctl {}: {}: {}",
                args.join(" "),
                output.status,
                text(&output.stderr)
            ));
        }
        Ok(text(&output.stdout))
    }

    /// Each partition's number of keys, and its size in bytes.
    pub(crate) fn partition_sizes(&self) -> Result<Vec<(u64, u64)>, String> {
        let status = self.observer()?()?.swap_remove(0);
        let size = |group: &GroupStatus| {
            group
                .replicas
                .iter()
                .filter_map(|replica| replica.report)
                .map(|report| (report.keys, report.bytes))
                .max()
        };
        Ok(partitions(&status).filter_map(size).collect())
    }

    /// Fails unless the cluster holds at least this many records.
    pub(crate) fn expect_records(&self, records: u64) -> Result<(), String> {
        let found: u64 = self.partition_sizes()?.iter().map(|(keys, _)| keys).sum();
        if found < records {
            Err(format!("the cluster holds only {found} of {records} records"))
        } else {
            Ok(())
        }
    }

    /// The resident memory of the largest daemon, in MB.
    pub(crate) fn resident(&self) -> Result<f64, String> {
        self.names
            .iter()
            .try_fold(0.0, |largest, name| Ok(memory(self.cluster.pid(name), "VmRSS:")?.max(largest)))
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

    /// Returns a function that asks every initial member for its status.
    pub(crate) fn observer(
        &self,
    ) -> Result<impl FnMut() -> Result<Vec<Status>, String> + Send + use<>, String> {
        let mut connection = self.connect()?;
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
        self.kill();
    }
}

fn reads_all(options: &Options) -> bool {
    let Ok(mut connection) = Connection::open(options.clone()) else { return false };
    let Ok(map) = connection.map() else { return false };
    let mut keys = BTreeMap::new();
    let mut number = 0;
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

/// All groups except the directory.
pub(crate) fn partitions(status: &Status) -> impl Iterator<Item = &GroupStatus> {
    status.groups.iter().filter(|group| group.slots.is_some())
}
