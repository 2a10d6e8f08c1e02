//! The guest: mounts the disks, starts the daemons, watches them and runs the load.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use haystack_client::{AdminTarget, Connection, DEFAULT_PORT, KeyRing, Options, Status};
use haystack_launcher::Place;
use haystack_wire::rng::Rng;
use serde::{Deserialize, Serialize};

use crate::event::{self, Event, Report};
use crate::workload;

/// Each daemon's name, address on the guest's loopback device, and disk.
pub(crate) const NODES: [(&str, &str, &str); 3] =
    [("n1", "10.0.0.1", "/dev/ubda"), ("n2", "10.0.0.2", "/dev/ubdb"), ("n3", "10.0.0.3", "/dev/ubdc")];
/// Gauges and counters that power cuts alone must never raise.
const ALARMS: [&str; 4] =
    ["storage.quarantined", "node.replicas_vacant", "node.replicas_diverged", "node.digest_disagreements"];
/// How often each daemon is asked for its status.
const WATCH_PERIOD: Duration = Duration::from_millis(150);
/// The timeout of an operation.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The settings that the host passes to the guest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) haystackd: PathBuf,
    /// The files of `haystackctl init`.
    pub(crate) config_dir: PathBuf,
    /// Whether this is the control run, whose syncs do nothing.
    pub(crate) without_syncs: bool,
    /// The library that disables direct writes, and syncs in the control run.
    pub(crate) preload: Option<PathBuf>,
    pub(crate) seed: u64,
}

/// Runs until the power fails.
pub(crate) fn run(settings: &Settings) -> ! {
    std::panic::set_hook(Box::new(|panic| event::send([Event::Violation(format!("the guest {panic}"))])));
    for (name, address, disk) in NODES {
        shell(&format!(
            "ip addr add {address}/32 dev lo && mkdir /run/{name} && mount -t ext4 {disk} /run/{name}"
        ));
    }
    NODES.into_iter().for_each(|(name, address, _)| start(settings, name, address));
    event::send([Event::Started]);

    let key = fs::read_to_string(settings.config_dir.join("admin.key")).unwrap();
    let options = |addresses: &[&str]| {
        Options::new(addresses.iter().copied()).keys(KeyRing::from_file_text(&key).unwrap()).timeout(TIMEOUT)
    };
    for (_, address, _) in NODES {
        let connection = Connection::open(options(&[address])).unwrap();
        thread::spawn(move || watch(connection, SocketAddr::new(address.parse().unwrap(), DEFAULT_PORT)));
    }
    let mut connection = Connection::open(options(&NODES.map(|(_, address, _)| address))).unwrap();
    if settings.without_syncs {
        // Flush the bootstrapped state to disk, so that the control run fails by losing a write rather than its whole
        // state directory.
        while !connection.status().is_ok_and(|status| is_whole(&status)) {}
        shell("sync");
    }
    workload::run(connection, Rng::from_u64(settings.seed))
}

fn shell(script: &str) {
    assert!(Command::new("sh").args(["-c", script]).status().unwrap().success(), "cannot run {script}");
}

/// Starts a daemon with the configuration from `haystackctl init`. Flags override only what must differ between daemons
/// on one host, and set many partitions, so that power cuts hit transactions across partitions.
fn start(settings: &Settings, name: &'static str, address: &str) {
    let mut daemon = Place::at(address.to_owned())
        .command(&settings.haystackd, name, format!("/run/{name}/haystack").as_ref())
        .args(["--metrics", &format!("{address}:9742")])
        .args(["--partitions", "64"])
        .arg("--config")
        .arg(settings.config_dir.join("haystackd.toml"))
        .envs(settings.preload.iter().map(|library| ("LD_PRELOAD", library)))
        .spawn()
        .unwrap();
    thread::spawn(move || {
        for line in BufReader::new(daemon.stderr.take().unwrap()).lines() {
            let line = format!("{name}: {}", line.unwrap());
            // Detect quarantines in the log too: a repaired node deletes its quarantine, so polling the gauge could
            // miss it.
            event::send([if line.contains("quarantine") {
                Event::Violation(line)
            } else {
                Event::Log(line)
            }]);
        }
        event::send([Event::Violation(format!("{name} ended: {}", daemon.wait().unwrap()))]);
    });
}

#[expect(clippy::disallowed_methods, reason = "gauges can only be polled")]
fn watch(mut connection: Connection, address: SocketAddr) {
    loop {
        if let Ok(status) = connection.status_of(AdminTarget::Address(address)) {
            event::send(inspect(&status));
        }
        thread::sleep(WATCH_PERIOD);
    }
}

fn inspect(status: &Status) -> Vec<Event> {
    let counter = |name: &str| {
        let found = status.counters.iter().find(|(found, _)| found == name);
        found.unwrap_or_else(|| panic!("{} does not report {name}", status.name)).1
    };
    let report = Report {
        name: status.name.clone(),
        id: status.node.to_string(),
        has_cluster: status.cluster.is_some(),
        is_whole: is_whole(status),
        is_checkpointing: counter("storage.checkpointing") > 0,
        checkpoints: counter("storage.checkpoints"),
        wal_bytes: counter("storage.wal_bytes"),
    };
    let alarms = ALARMS.into_iter().filter(|name| counter(name) > 0);
    let alarms = alarms.map(|name| Event::Violation(format!("{} reports {name}", status.name)));
    alarms.chain([Event::Report(report)]).collect()
}

fn is_whole(status: &Status) -> bool {
    !status.groups.is_empty()
        && status.groups.iter().all(|group| {
            let responding = group.replicas.iter().filter(|replica| replica.report.is_some());
            group.leader.is_some() && responding.count() == NODES.len()
        })
}
