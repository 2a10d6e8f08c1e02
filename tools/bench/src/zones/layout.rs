//! The values of `--systems`, and how each is set up in the zones.

use std::io::Write as _;
use std::net::TcpStream;
use std::ops::Range;
use std::path::PathBuf;
use std::str::FromStr;

use haystack_client::Status;
use haystack_launcher::json;

use crate::Fallible;
use crate::fill::Fill;
use crate::hosts::{HOSTS, Hosts, SCRATCH};
use crate::process::wait;
use crate::system::{Daemons, Setup, System, Valkey, partitions};
use crate::variants::Variant;

const FIRST_PORT: u16 = 7000;
/// Ports per layout.
const PORTS: u16 = 10;

/// The distance of the third zone, in a system whose first zone has the clients and is preferred.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sites {
    Near,
    Far,
}

pub(super) struct Layout {
    pub(super) name: String,
    /// `None` for Valkey.
    variant: Option<Variant>,
    servers: u16,
    has_leases: bool,
    pub(super) sites: Option<Sites>,
    /// The classes of keyspace notifications, and whether a client subscribes to them.
    events: Option<(String, bool)>,
}

impl FromStr for Layout {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let (rest, binaries) = name
            .split_once('@')
            .map_or((name, None), |(rest, dir)| (rest, Some(&*PathBuf::from(dir).leak())));
        let (size, events) = rest.split_once(':').map_or((rest, None), |(size, events)| (size, Some(events)));
        let events = events.map(|it| (it.trim_end_matches('+').to_owned(), it.ends_with('+')));
        let (size, has_leases) = size.strip_suffix("-leases").map_or((size, false), |size| (size, true));
        let (size, sites) = match size.split_once('-') {
            Some((size, "near")) if size != "valkey" => (size, Some(Sites::Near)),
            Some((size, "far")) if size != "valkey" => (size, Some(Sites::Far)),
            _ => (size, None),
        };
        let (partitions, servers) = match size.split_once('x').unwrap_or((size, "3")) {
            (partitions, "1") => (partitions, 1),
            (partitions, "3") => (partitions, HOSTS),
            (partitions, "6") => (partitions, 2 * HOSTS),
            _ => return Err("expected 1, 3 or 6 daemons after the `x`"),
        };
        let partitions = (size != "valkey").then(|| partitions.parse()).transpose()?;
        let variant = partitions.map(|partitions| Variant { partitions, durable: true, binaries });
        Ok(Self { name: name.to_owned(), variant, servers, has_leases, sites, events })
    }
}

impl Layout {
    pub(super) const fn is_valkey(&self) -> bool {
        self.variant.is_none()
    }

    /// The ports for which the third zone is far away, if this is the layout number `index`.
    pub(super) fn far_ports(&self, index: u16) -> Range<u16> {
        let first = FIRST_PORT + index * PORTS;
        first..first + if self.sites == Some(Sites::Far) { PORTS } else { 0 }
    }

    /// Starts the layout number `index`, fills it, and only then enables keyspace notifications. All servers are durable.
    pub(super) fn start(&self, index: u16, fill: Fill, limit_mib: u64) -> Fallible<Box<dyn System>> {
        let port = FIRST_PORT + index * PORTS;
        let setup = Setup { hosts: Hosts::Zones, servers: self.servers, ..Setup::new(SCRATCH, port) };
        let system: Box<dyn System> = match self.variant {
            None => Box::new(Valkey::start(true, setup)?),
            Some(variant) => {
                let daemons = Daemons::start(variant, setup.with_memory_limit(limit_mib))?;
                self.configure(&daemons)?;
                Box::new(daemons)
            }
        };
        system.store(fill.records())?;
        self.enable_events(&*system)?;
        Ok(system)
    }

    fn configure(&self, daemons: &Daemons) -> Fallible<()> {
        let ctl = |command: &str| daemons.ctl(&Vec::from_iter(command.split(' ')));
        ctl("wait --ready")?;
        if self.servers > 1 {
            ctl("rolling-check --wait")?;
        }
        // The settings need the cluster's feature level.
        daemons.await_rest()?;
        if self.sites.is_some() {
            ctl("config set preferred_zones z0,z1")?;
            let has_moved = |status| {
                json(&status)["nodes"]
                    .as_array()
                    .is_some_and(|nodes| nodes.iter().all(|node| node["zone"] == "z0" || node["leads"] == 0))
            };
            wait("the leaders to move to the preferred zone", || {
                Ok(ctl("--json status").is_ok_and(has_moved))
            })?;
        }
        if self.has_leases {
            ctl("config set read_lease on")?;
        }
        Ok(())
    }

    fn enable_events(&self, system: &dyn System) -> Fallible<()> {
        let Some((classes, has_subscriber)) = &self.events else { return Ok(()) };
        for zone in 0..HOSTS.into() {
            redis::cmd("CONFIG")
                .arg(&["SET", "notify-keyspace-events", classes])
                .exec(&mut system.connect(zone)?)?;
        }
        if *has_subscriber {
            let mut subscriber =
                TcpStream::connect(system.enter(if self.sites.is_some() { 0 } else { 2 })?)?;
            subscriber.write_all(b"PSUBSCRIBE __key*\r\n")?;
            // The thread ends when the server does.
            std::thread::spawn(move || std::io::copy(&mut subscriber, &mut std::io::sink()));
        }
        Ok(())
    }

    /// Valkey's version, or how the cluster is divided now.
    pub(super) fn describe(&self, system: &dyn System) -> Fallible<String> {
        if self.is_valkey() {
            return Ok(format!("{}, synced, with WAIT 1 except in shared-multi", system.name()));
        }
        let replicas = |status: &Status| {
            partitions(status).flat_map(|group| &group.replicas).filter(|it| it.node == status.node).count()
        };
        Ok(format!(
            "replicas per daemon at the end: {:?}",
            Vec::from_iter(system.statuses()?.iter().map(replicas))
        ))
    }
}
