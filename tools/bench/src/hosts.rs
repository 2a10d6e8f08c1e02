//! Where the servers of a measurement run: on loopback, or on three hosts that are network namespaces.

mod delay;

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use haystack_launcher::{netns, process};
use tun_tap::{Iface, Mode};

use crate::Fallible;
use crate::process::run;
pub(crate) use delay::{Delays, set_loss};

/// The number of hosts. A system's server number `n` runs on host `n % HOSTS`.
pub(crate) const HOSTS: u16 = 3;
/// The environment variable that tells this program that it has already been re-executed in its own namespaces.
const INSIDE: &str = "HAYSTACK_BENCH_UNSHARED";
/// A private file system in memory, once the hosts exist. `ip netns` stores named namespaces there.
pub(crate) const SCRATCH: &str = netns::RUN;
const SLOW_SYNC: &str = "/run/slow_sync.so";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hosts {
    Loopback,
    /// One network namespace per host, with delayed packets between them, and delayed syncs. Clients [`Self::enter`] a zone.
    Zones,
}

impl Hosts {
    /// Re-executes this program in new network and mount namespaces. The kernel removes them when the program exits.
    fn isolate() -> Fallible<()> {
        if !is_unshared() {
            let program = std::env::current_exe()?;
            let error = Command::new("unshare")
                .args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"))
                .args(["--net", "--mount"])
                .arg(program)
                .args(std::env::args_os().skip(1))
                .env(INSIDE, "1")
                .exec();
            return Err(format!("unshare: {error}; install util-linux").into());
        }
        netns::make_names_private().map_err(|error| format!("cannot create the hosts: mount: {error}").into())
    }

    /// Re-executes this program, creates [`Self::Zones`], and leaves the calling thread in one of them.
    pub(crate) fn create_zones(delays: Delays, sync: Duration) -> Fallible<()> {
        Self::isolate()?;
        let define = format!("-DSYNC_NS={}", sync.as_nanos());
        let source = include_str!("hosts/slow_sync.c");
        run(&["cc", "-shared", "-fPIC", &define, "-o", SLOW_SYNC, "-xc", "-"], source, "install gcc")?;
        let mut devices = Vec::new();
        for zone in 0..HOSTS {
            run(&["ip", "netns", "add", &host(zone)], "", "install iproute2")?;
            Self::Zones.enter(zone)?;
            let device = Iface::without_packet_info("zone", Mode::Tun)
                .and_then(|device| device.set_non_blocking().map(|()| device));
            devices.push(device.map_err(|error| format!("/dev/net/tun: {error}; run this as root"))?);
            let ip = Self::Zones.addr(zone, 0).ip();
            let mtu = delay::MTU;
            let queue = delay::PACKETS_MAX;
            let lines = format!(
                "link set lo up\naddress add {ip}/24 dev zone\nlink set zone mtu {mtu} txqueuelen {queue} up\n"
            );
            run(&["ip", "-batch", "-"], &lines, "install iproute2")?;
        }
        std::thread::spawn(move || {
            let Err(error) = delay::carry(&devices, &delays);
            eprintln!("the zones are disconnected: {error}");
        });
        Ok(())
    }

    /// The socket address of `port` on the host that runs server number `server`.
    pub(crate) fn addr(self, server: u16, port: u16) -> SocketAddr {
        let ip = match self {
            Self::Loopback => Ipv4Addr::LOCALHOST,
            Self::Zones => Ipv4Addr::new(10, 77, 0, 1 + (server % HOSTS) as u8),
        };
        SocketAddr::from((ip, port))
    }

    /// The words that run a further command on the host of a server.
    pub(crate) fn wrapper(self, server: u16) -> Vec<String> {
        match self {
            Self::Loopback => Vec::new(),
            Self::Zones => {
                [netns::within(&host(server)), vec!["env".to_owned(), format!("LD_PRELOAD={SLOW_SYNC}")]]
                    .concat()
            }
        }
    }

    /// Builds the command that runs `program` on the host of a server.
    pub(crate) fn command(self, server: u16, program: &Path) -> Command {
        let wrapper = self.wrapper(server);
        let mut words = wrapper.iter().map(Path::new).chain([program]);
        let mut command = process::command(words.next().unwrap_or(program));
        command.args(words);
        command
    }

    /// Moves the calling thread to the host of a server. Its existing sockets stay where they are.
    pub(crate) fn enter(self, server: u16) -> Fallible<()> {
        match self {
            Self::Loopback => Ok(()),
            Self::Zones => {
                Ok(netns::enter(&host(server)).map_err(|error| format!("cannot enter a zone: {error}"))?)
            }
        }
    }
}

/// The name of the namespace that runs server number `server`.
fn host(server: u16) -> String {
    format!("n{}", server % HOSTS)
}

/// Whether this program has been re-executed in its own namespaces.
pub(crate) fn is_unshared() -> bool {
    std::env::var_os(INSIDE).is_some()
}
