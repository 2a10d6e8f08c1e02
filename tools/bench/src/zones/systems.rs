//! The servers in the zones: daemons with the configuration that `haystackctl init` writes, or Valkey.

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use haystack_launcher::{json, metrics, text};

use super::workloads::Workload;
use super::{Fallible, Options};
use crate::hosts::{self, HOSTS, Hosts, SCRATCH};
use crate::others::{Other, Running};
use crate::process::{self, Process};
use crate::variants::Partitions;

const FIRST_PORT: u16 = 7000;
/// Ports per system. A daemon's metrics port is `METRICS` above its other ports.
const PORTS: u16 = 10;
const METRICS: u16 = 5;
const PATIENCE: Duration = Duration::from_secs(60);

/// The distance of the third zone, in a system whose first zone has the clients and is preferred.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sites {
    Near,
    Far,
}

/// A value of `--systems`.
pub(super) struct Layout {
    pub(super) name: String,
    /// `None` for Valkey.
    partitions: Option<Partitions>,
    founders: u16,
    pub(super) grows: bool,
    has_leases: bool,
    pub(super) sites: Option<Sites>,
    /// The classes of keyspace notifications, and whether a client subscribes to them.
    events: Option<(String, bool)>,
    binaries: Option<PathBuf>,
}

impl Layout {
    /// The ports for which the third zone is far away, if this is the system number `index`.
    pub(super) fn far_ports(&self, index: u16) -> Range<u16> {
        let first = FIRST_PORT + index * PORTS;
        first..first + if self.sites == Some(Sites::Far) { PORTS } else { 0 }
    }
}

impl FromStr for Layout {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let (rest, binaries) =
            name.split_once('@').map_or((name, None), |(rest, dir)| (rest, Some(dir.into())));
        let (size, events) = rest.split_once(':').map_or((rest, None), |(size, events)| (size, Some(events)));
        let events = events.map(|it| (it.trim_end_matches('+').to_owned(), it.ends_with('+')));
        let (size, has_leases) = size.strip_suffix("-leases").map_or((size, false), |size| (size, true));
        let (size, sites) = match size.split_once('-') {
            Some((size, "near")) if size != "valkey" => (size, Some(Sites::Near)),
            Some((size, "far")) if size != "valkey" => (size, Some(Sites::Far)),
            _ => (size, None),
        };
        let (partitions, founders, grows) = match size.split_once('x').unwrap_or((size, "3")) {
            (partitions, "1") => (partitions, 1, false),
            (partitions, "3") => (partitions, HOSTS, false),
            (partitions, "6") => (partitions, 2 * HOSTS, false),
            (partitions, "3+3") => (partitions, HOSTS, true),
            _ => return Err("expected 1, 3, 6 or 3+3 daemons after the `x`"),
        };
        let partitions = (size != "valkey").then(|| partitions.parse()).transpose()?;
        Ok(Self { name: name.to_owned(), partitions, founders, grows, has_leases, sites, events, binaries })
    }
}

pub(super) struct System<'a> {
    pub(super) layout: &'a Layout,
    options: &'a Options,
    port: u16,
    /// The memory limit of each daemon.
    limit_mib: u64,
    /// Daemon `n` is in zone `n % HOSTS`. Clients use the first daemon of their zone.
    daemons: Vec<Process>,
    /// A Valkey that syncs every write, and one without persistence for BullMQ, which cannot send WAIT.
    valkeys: Vec<Running>,
}

impl<'a> System<'a> {
    pub(super) fn start(
        layout: &'a Layout,
        index: u16,
        options: &'a Options,
        limit_mib: u64,
    ) -> Fallible<Self> {
        let port = FIRST_PORT + index * PORTS;
        let mut system = Self { layout, options, port, limit_mib, daemons: Vec::new(), valkeys: Vec::new() };
        if system.is_valkey() {
            for (port, durable) in [(port, true), (port + HOSTS, false)] {
                let valkey = Other::Replicated.start_in(Hosts::Zones, Path::new(SCRATCH), port, durable)?;
                system.valkeys.push(valkey.ok_or("neither valkey-server nor redis-server is on the PATH")?);
            }
            return Ok(system);
        }
        system.start_daemons(0..layout.founders)?;
        system.ask("wait --ready")?;
        if layout.founders > 1 {
            system.ask("rolling-check --wait")?;
        }
        // A new cluster enables collections shortly after it is ready.
        let push = |zone| -> Fallible<()> {
            Ok(redis::cmd("LPUSH").arg("ready").arg(1).exec(&mut system.connect(zone, Workload::Set)?)?)
        };
        process::until(PATIENCE, || (0..HOSTS).try_for_each(push).is_ok());
        (0..HOSTS).try_for_each(push)?;
        if layout.sites.is_some() {
            system.ask("config set preferred_zones z0,z1")?;
            let has_moved = |status| {
                json(&status)["nodes"]
                    .as_array()
                    .is_some_and(|nodes| nodes.iter().all(|node| node["zone"] == "z0" || node["leads"] == 0))
            };
            if !process::until(PATIENCE, || system.ask("--json status").is_ok_and(has_moved)) {
                return Err("the leaders have not moved to the preferred zone".into());
            }
        }
        if layout.has_leases {
            system.ask("config set read_lease on")?;
        }
        Ok(system)
    }

    /// Writes the keys of `--fill`, and only then enables keyspace notifications.
    pub(super) fn fill(&self, has_bullmq: bool, over: &AtomicBool) -> Fallible<()> {
        let records = self.options.fill.records();
        self.enter(0)?;
        if self.is_valkey() {
            let mut used = self.valkeys.iter().take(1 + usize::from(has_bullmq));
            used.try_for_each(|valkey| valkey.store(records, over))?;
        } else {
            records.store(self.address(Workload::Set), over)?;
            for zone in 0..HOSTS {
                self.enter(zone)?;
                let page = || metrics::get(&format!("127.0.0.1:{}", self.port + METRICS), "/metrics").1;
                process::until(PATIENCE, || {
                    metrics::value(&page(), "haystack_storage_checkpointing", "") == 0.0
                });
            }
        }
        self.enable_events()
    }

    fn enable_events(&self) -> Fallible<()> {
        let Some((classes, has_subscriber)) = &self.layout.events else { return Ok(()) };
        for zone in 0..HOSTS {
            let mut set = redis::cmd("CONFIG");
            set.arg("SET")
                .arg("notify-keyspace-events")
                .arg(classes)
                .exec(&mut self.connect(zone, Workload::Set)?)?;
        }
        if *has_subscriber {
            let mut subscriber = TcpStream::connect(self.address(Workload::Set))?;
            subscriber.write_all(b"PSUBSCRIBE __key*\r\n")?;
            // The thread ends when the server does.
            std::thread::spawn(move || std::io::copy(&mut subscriber, &mut std::io::sink()));
        }
        Ok(())
    }

    /// Starts a second daemon in each zone, without waiting for it to join.
    pub(super) fn grow(&mut self) -> Fallible<()> {
        std::fs::create_dir(self.dir(HOSTS))?;
        std::fs::copy(self.dir(0) + "/cluster.key", self.dir(HOSTS) + "/cluster.key")?;
        self.start_daemons(HOSTS..2 * HOSTS)
    }

    /// The directory of the daemons that were started together with daemon `first`.
    fn dir(&self, first: u16) -> String {
        format!("{SCRATCH}/{}-{first}", self.port)
    }

    fn listen(&self, daemon: u16) -> SocketAddr {
        Hosts::Zones.addr(daemon, self.port + daemon / HOSTS)
    }

    fn start_daemons(&mut self, numbers: Range<u16>) -> Fallible<()> {
        let dir = self.dir(numbers.start);
        let mut init = format!("init --dir {dir}");
        init.extend((numbers.start > 0).then_some(" --join"));
        init.extend(self.options.in_memory.then_some(" --in-memory"));
        init.extend((0..self.layout.founders).map(|founder| format!(" {}", self.listen(founder))));
        self.ctl(&init)?;
        for number in numbers {
            let listen = self.listen(number);
            let zone = number % HOSTS;
            let resp = listen.port();
            let metrics = listen.port() + METRICS;
            let limit = self.limit_mib;
            let mut flags = format!(
                "--config {dir}/haystackd.toml --host h{number} --zone z{zone} --memory-limit {limit}MiB \
                 --resp 127.0.0.1:{resp} --metrics 127.0.0.1:{metrics} --log-level error"
            );
            flags.extend(self.layout.partitions.map(|partitions| format!(" --partitions {partitions}")));
            let state_dir = Path::new(&dir).join(number.to_string());
            let mut command = hosts::place(zone, listen).command(
                &self.program("haystackd")?,
                &format!("n{number}"),
                &state_dir,
            );
            command.args(flags.split(' ')).envs([hosts::PRELOAD]).stderr(Stdio::inherit());
            self.daemons.push(Process(command.spawn()?));
        }
        Ok(())
    }

    fn ask(&self, command: &str) -> Fallible<std::process::Output> {
        let address = self.listen(0);
        let dir = self.dir(0);
        let timeout = PATIENCE.as_secs();
        self.ctl(&format!("--connect {address} --key-file {dir}/admin.key --timeout {timeout} {command}"))
    }

    fn program(&self, name: &str) -> Result<PathBuf, String> {
        process::program_in(self.layout.binaries.as_deref().or(self.options.binaries.as_deref()), name)
    }

    fn ctl(&self, arguments: &str) -> Fallible<std::process::Output> {
        let output = Command::new(self.program("haystackctl")?).args(arguments.split(' ')).output()?;
        if !output.status.success() {
            return Err(
                format!("haystackctl {arguments}: {}{}", text(&output.stdout), text(&output.stderr)).into()
            );
        }
        Ok(output)
    }

    /// Valkey's version, or how the cluster is divided now.
    pub(super) fn describe(&self) -> Fallible<String> {
        if let Some(valkey) = self.valkeys.first() {
            return Ok(format!("{}, synced with WAIT 1; asynchronous for bullmq", valkey.version));
        }
        let status = json(&self.ask("--json status")?);
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let replicas: Vec<_> = nodes.filter_map(|node| node["replicas"].as_u64()).collect();
        Ok(format!("replicas per daemon at the end: {replicas:?}"))
    }

    pub(super) const fn is_valkey(&self) -> bool {
        self.layout.partitions.is_none()
    }

    /// The address to which clients connect, which is the same in every zone.
    pub(super) fn address(&self, workload: Workload) -> SocketAddr {
        match (self.is_valkey(), workload) {
            (true, Workload::BullMq) => Hosts::Zones.addr(0, self.port + HOSTS),
            (true, _) => Hosts::Zones.addr(0, self.port),
            (false, _) => (Ipv4Addr::LOCALHOST, self.port).into(),
        }
    }

    /// Moves this thread into a zone. All clients of a single daemon are in its zone, and so are those of a preferred zone.
    pub(super) fn enter(&self, zone: u16) -> Fallible<()> {
        Ok(hosts::enter(if self.layout.sites.is_some() { 0 } else { zone % self.layout.founders })?)
    }

    pub(super) fn connect(&self, zone: u16, workload: Workload) -> Fallible<redis::Connection> {
        self.enter(zone)?;
        let connection =
            redis::Client::open(format!("redis://{}", self.address(workload)))?.get_connection()?;
        connection.set_read_timeout(Some(PATIENCE))?;
        Ok(connection)
    }

    pub(super) fn processor_time(&self) -> Result<Duration, String> {
        let valkey = self.valkeys.iter().take(1).flat_map(|valkey| &valkey.processes);
        self.daemons.iter().chain(valkey).map(|server| process::processor_time(server.0.id())).sum()
    }
}

impl Drop for System<'_> {
    fn drop(&mut self) {
        // After SIGTERM, a daemon would wait for as long as its groups need it for a majority.
        self.daemons.iter_mut().for_each(|daemon| drop(daemon.0.kill()));
    }
}
