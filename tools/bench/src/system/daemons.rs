//! An encrypted cluster. Its settings are the daemon's defaults, as after `haystackctl init`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use haystack_client::core::Config;
use haystack_client::{AdminTarget, Connection, GroupStatus, KeyRing, Operation, Options, Status};
use haystack_launcher::{Cluster, Place, is_whole, text};
use haystack_wire::keys::new_cluster_key;
use haystack_wire::slot::slot_of;

use super::{Setup, System};
use crate::Fallible;
use crate::hosts::{HOSTS, Hosts};
use crate::load::numbered;
use crate::process::{TIMEOUT, pause, program_in, repeat, temp_dir_in, wait};
use crate::variants::Variant;

/// The timeout of one attempt to read every partition. Each attempt opens a new connection, so that the client's
/// backoff does not delay the start.
const ATTEMPT: Duration = Duration::from_millis(100);
/// The timeout of a request for the status of one daemon.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before each look at whether a cluster has come to rest.
const REST_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Daemons {
    variant: Variant,
    setup: Setup,
    cluster: Cluster,
    names: Vec<String>,
    /// The native addresses of the initial members.
    members: Vec<SocketAddr>,
    keys: KeyRing,
    /// The flag that names the configuration file.
    config: String,
}

impl Daemons {
    /// Bootstraps a cluster, and returns once every partition and every Redis port has served a read.
    pub(crate) fn start(variant: Variant, setup: Setup) -> Fallible<Self> {
        let mut daemons = Self::configure(variant, setup)?;
        for (name, daemon) in daemons.names.iter().zip(0..) {
            let mut words = daemons.setup.hosts.wrapper(daemon);
            words.extend(
                daemons
                    .setup
                    .disk_mib
                    .into_iter()
                    .flat_map(|mib| on_new_disk(&daemons.cluster.state_dir(name), mib)),
            );
            words.extend_from_slice(&daemons.setup.wrapper);
            daemons.cluster.wrap(name, &Vec::from_iter(words.iter().map(String::as_str)));
            daemons.cluster.start(name);
        }
        let options = daemons.cluster.client().timeout(ATTEMPT);
        wait("the cluster to start", || {
            daemons.check().map(|()| reads_all(&options) && daemons.serves_redis())
        })?;
        Ok(daemons)
    }

    fn configure(variant: Variant, setup: Setup) -> Fallible<Self> {
        let program = program_in(variant.binaries, "haystackd")?;
        // Report an unusable directory as an error, since the launcher would panic.
        temp_dir_in(&setup.dir)?;
        let mut secret = [0; 32];
        getrandom::fill(&mut secret)?;
        let key = new_cluster_key(secret);
        let keys = KeyRing::from_file_text(&key)?;
        let place = |daemon| match (setup.hosts, redis_port(&setup, daemon)) {
            // The delay of a far zone depends on the port, so the links use the number of the Redis port.
            (Hosts::Zones, Some(port)) => Place::at(Hosts::Zones.addr(daemon, port).to_string()),
            _ => Place::here(),
        };
        let places = Vec::from_iter((0..setup.servers).map(place));
        let members = places.iter().map(|place| place.addr.parse()).collect::<Result<_, _>>()?;
        let mut cluster = Cluster::new(&setup.dir, program, places, &["--log-level=warning"], Some(key));
        let file = cluster.state_dir("haystackd").with_extension("toml");
        std::fs::write(&file, variant.settings() + &setup.settings)?;
        let config = format!("--config={}", file.display());
        let names = Vec::from_iter((1..=setup.servers).map(|number| format!("n{number}")));
        for (name, daemon) in names.iter().zip(0..) {
            cluster.add_flags(name, &[&config]);
            if let Some(port) = redis_port(&setup, daemon) {
                cluster.add_flags(name, &[&format!("--resp=127.0.0.1:{port}"), "--host", name]);
            }
            if setup.hosts == Hosts::Zones {
                cluster.add_flags(name, &[&format!("--zone=z{}", daemon % HOSTS)]);
            }
        }
        Ok(Self { variant, setup, cluster, names, members, keys, config })
    }

    /// Whether every Redis port serves reads.
    pub(crate) fn serves_redis(&self) -> bool {
        let read = |client| -> Fallible<()> {
            Ok(redis::cmd("EXISTS").arg("ready").exec(&mut self.connect(client)?)?)
        };
        (0..self.addresses().len()).try_for_each(read).is_ok()
    }

    /// Kills one daemon, and starts it again without waiting for it.
    pub(crate) fn kill_and_start(&mut self, daemon: usize, loses_disk: bool) {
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
    fn kill(&mut self) {
        // Warnings can explain a failed start or a disturbed measurement.
        self.cluster.running().iter().for_each(|name| eprint!("{}", self.cluster.log(name)));
        self.cluster.kill_all();
    }

    /// Replaces the cluster by an empty one.
    pub(crate) fn start_anew(&mut self) -> Fallible<()> {
        // The new cluster needs the ports and the memory of the old one.
        self.kill();
        *self = Self::start(self.variant, self.setup.clone())?;
        self.await_rest()
    }

    /// Starts a further daemon that counts as another host and has no Redis port, without waiting for it to join.
    pub(crate) fn join(&mut self) {
        let name = format!("n{}", self.names.len() + 1);
        self.cluster.join_with(&name, &[&self.config, "--host", &name]);
        self.names.push(name);
    }

    /// Asks one initial member for its status. The connection is new, so that no backoff delays the answer.
    pub(crate) fn status(&self, daemon: usize) -> Fallible<Status> {
        Connection::open(self.cluster.client().timeout(STATUS_TIMEOUT))
            .and_then(|mut connection| connection.status_of(AdminTarget::Address(self.members[daemon])))
            .map_err(|error| format!("asking {} for its status: {error}", self.names[daemon]).into())
    }

    /// Returns a function that asks every initial member for its status, and keeps its connection.
    pub(crate) fn observer(&self) -> Fallible<impl FnMut() -> Fallible<Vec<Status>>> {
        let mut connection = Connection::connect(self.cluster.client())?;
        Ok(move || {
            let statuses =
                self.members.iter().map(|member| connection.status_of(AdminTarget::Address(*member)));
            Ok(statuses
                .collect::<Result<_, _>>()
                .map_err(|error| format!("asking for the status: {error}"))?)
        })
    }

    /// Whether every group has a leader and all its replicas, and no split or move is under way.
    pub(crate) fn is_whole(&self) -> bool {
        program_in(None, "haystackctl").is_ok() && is_whole(&self.cluster.ask(&["status"]))
    }

    pub(crate) fn state_dirs(&self) -> Vec<PathBuf> {
        self.names.iter().map(|name| self.cluster.state_dir(name)).collect()
    }

    /// Runs `haystackctl` against the cluster.
    pub(crate) fn ctl(&self, args: &[&str]) -> Fallible<Output> {
        // Report a missing program as an error, since the launcher would panic.
        program_in(None, "haystackctl")?;
        let timeout = format!("--timeout={}", TIMEOUT.as_secs());
        let output = self.cluster.ctl(&[&[&*timeout], args].concat());
        if !output.status.success() {
            let said = text(&output.stdout) + &text(&output.stderr);
            return Err(format!("haystackctl {}: {}: {said}", args.join(" "), output.status).into());
        }
        Ok(output)
    }

    /// Each partition's number of keys, and its size in bytes.
    pub(crate) fn partition_sizes(&self) -> Fallible<Vec<(u64, u64)>> {
        let size = |group: &GroupStatus| {
            let reports = group.replicas.iter().filter_map(|replica| replica.report);
            reports.map(|report| (report.keys, report.bytes)).max()
        };
        Ok(partitions(&self.statuses()?[0]).filter_map(size).collect())
    }

    /// Fails unless the cluster holds at least this many records.
    pub(crate) fn expect_records(&self, records: u64) -> Fallible<()> {
        let found: u64 = self.partition_sizes()?.iter().map(|(keys, _)| keys).sum();
        if found < records {
            return Err(format!("the cluster holds only {found} of {records} records").into());
        }
        Ok(())
    }

    /// The options of a client of the library.
    pub(crate) fn options(&self) -> Options {
        self.cluster.client()
    }

    /// The configuration of a native client.
    pub(crate) fn client(&self) -> Config {
        Config { keys: self.keys.clone(), ..Config::new(self.members.clone()) }
    }
}

impl System for Daemons {
    fn name(&self) -> String {
        self.variant.to_string()
    }

    fn setup(&self) -> &Setup {
        &self.setup
    }

    fn pids(&self) -> Vec<u32> {
        self.names.iter().map(|name| self.cluster.pid(name)).collect()
    }

    /// Clients use the first daemon of their host.
    fn addresses(&self) -> Vec<SocketAddr> {
        let ports = (0..self.setup.servers.min(HOSTS)).filter_map(|daemon| redis_port(&self.setup, daemon));
        ports.map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect()
    }

    fn check(&mut self) -> Fallible<()> {
        let exited = self.cluster.running().into_iter().find(|name| self.cluster.has_exited(name));
        exited.map_or(Ok(()), |name| Err(format!("{name} has exited; see its log above").into()))
    }

    /// Waits until the cluster has its release's feature level, and no daemon writes a checkpoint.
    fn await_rest(&self) -> Fallible<()> {
        let mut observe = self.observer()?;
        let rests = |all: Vec<Status>| {
            counter(&all, "cluster.feature_level") == counter(&all, "node.feature_level_max")
                && counter(&all, "storage.checkpointing") == 0
        };
        repeat("the cluster to come to rest", Duration::ZERO, || {
            pause(REST_POLL_INTERVAL);
            Ok(observe().is_ok_and(rests))
        })
    }

    fn statuses(&self) -> Fallible<Vec<Status>> {
        self.observer()?()
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The words that mount a new disk on `state_dir`, and then run a further command.
fn on_new_disk(state_dir: &Path, mib: NonZeroU32) -> [String; 6] {
    let script = format!(
        r#"truncate -s {mib}M "$0.img"; mkfs.ext4 -q -m 0 -b 4096 -T largefile "$0.img"; mkdir -p "$0"
        mount -o loop "$0.img" "$0"; rm "$0.img"; chmod 700 "$0"; exec "$@""#
    );
    ["unshare", "--mount", "sh", "-ec", &script, &state_dir.to_string_lossy()].map(str::to_owned)
}

/// A daemon's Redis port. Each zone has a loopback interface of its own, so all zones use the same numbers.
fn redis_port(setup: &Setup, daemon: u16) -> Option<u16> {
    Some(setup.port? + if setup.hosts == Hosts::Zones { daemon / HOSTS } else { daemon })
}

fn reads_all(options: &Options) -> bool {
    let Ok(mut connection) = Connection::open(options.clone()) else { return false };
    let Ok(map) = connection.map() else { return false };
    let mut keys = BTreeMap::new();
    let mut number = 0;
    while keys.len() < map.partitions.len() {
        let key = numbered(number);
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
