//! Where the servers of a measurement run: on loopback, or on three hosts that are network namespaces.

mod delay;

use std::fs::File;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use haystack_e2e::{Place, ports};
use rustix::thread::move_into_link_name_space;
use tun_tap::{Iface, Mode};

use crate::process::Process;

/// The number of hosts. A system's server number `n` runs on host `n % HOSTS`.
pub(crate) const HOSTS: u16 = 3;
/// The environment variable that tells this program that it has already been re-executed in its own namespaces.
const INSIDE: &str = "HAYSTACK_BENCH_UNSHARED";
/// A private file system in memory, once the hosts exist. `ip netns` stores named namespaces there.
pub(crate) const SCRATCH: &str = "/run";
const SLOW_SYNC: &str = "/run/slow_sync.so";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hosts {
    Loopback,
    /// One network namespace per host. Veth pairs with an MTU of 1,500 bytes connect the hosts to a bridge in the
    /// clients' namespace.
    Namespaces,
    /// One network namespace per host, with delayed packets between them, and delayed syncs. Clients [`enter`] a zone.
    Zones,
}

impl Hosts {
    /// Re-executes this program in new network and mount namespaces. The kernel removes them when the program exits.
    fn isolate() -> Result<(), String> {
        if !is_unshared() {
            let program = std::env::current_exe().map_err(|error| error.to_string())?;
            let error = Command::new("unshare")
                .args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"))
                .args(["--net", "--mount"])
                .arg(program)
                .args(std::env::args_os().skip(1))
                .env(INSIDE, "1")
                .exec();
            return Err(format!("unshare: {error}; install util-linux"));
        }
        execute("mount", &["-t", "tmpfs", "hosts", SCRATCH], "")
    }

    /// Re-executes this program, creates [`Self::Zones`], and leaves the calling thread in one of them.
    pub(crate) fn create_zones(round_trip: Duration, sync: Duration) -> Result<(), String> {
        Self::isolate()?;
        let define = format!("-DSYNC_NS={}", sync.as_nanos());
        execute(
            "cc",
            &["-shared", "-fPIC", &define, "-o", SLOW_SYNC, "-xc", "-"],
            include_str!("hosts/slow_sync.c"),
        )?;
        let mut devices = Vec::new();
        for zone in 0..HOSTS {
            execute("ip", &["netns", "add", &format!("n{zone}")], "")?;
            enter(zone)?;
            let device = Iface::without_packet_info("zone", Mode::Tun)
                .and_then(|device| device.set_non_blocking().map(|()| device));
            devices.push(device.map_err(|error| format!("/dev/net/tun: {error}; run this as root"))?);
            let (ip, mtu, queue) = (Self::Zones.addr(zone, 0).ip(), delay::MTU, delay::PACKETS_MAX);
            let lines = format!(
                "link set lo up\naddress add {ip}/24 dev zone\nlink set zone mtu {mtu} txqueuelen {queue} up\n"
            );
            execute("ip", &["-batch", "-"], &lines)?;
        }
        std::thread::spawn(move || {
            let Err(error) = delay::carry(&devices, round_trip / 2);
            eprintln!("the zones are disconnected: {error}");
        });
        Ok(())
    }

    /// Re-executes this program, and creates [`Self::Namespaces`].
    pub(crate) fn unshare() -> Result<Self, String> {
        Self::isolate()?;
        let mut switch = "link set lo up\nlink add name switch up type bridge\n".to_owned();
        switch += "address add 10.77.0.254/24 dev switch\n";
        for host in 0..HOSTS {
            switch += &format!("netns add n{host}\n");
            switch += &format!("link add n{host} mtu 1500 type veth peer name eth0 mtu 1500 netns n{host}\n");
            switch += &format!("link set n{host} master switch up\n");
        }
        execute("ip", &["-batch", "-"], &switch)?;
        for host in 0..HOSTS {
            let ip = Self::Namespaces.addr(host, 0).ip();
            let lines = format!("link set lo up\naddress add {ip}/24 dev eth0\nlink set eth0 up\n");
            execute("ip", &["-n", &format!("n{host}"), "-batch", "-"], &lines)?;
        }
        Ok(Self::Namespaces)
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Loopback => "loopback",
            Self::Namespaces => "network namespaces, MTU 1500",
            Self::Zones => "zones",
        }
    }

    /// The socket address of `port` on the host that runs server number `server`.
    pub(crate) fn addr(self, server: u16, port: u16) -> SocketAddr {
        let ip = match self {
            Self::Loopback => Ipv4Addr::LOCALHOST,
            Self::Namespaces | Self::Zones => Ipv4Addr::new(10, 77, 0, 1 + (server % HOSTS) as u8),
        };
        SocketAddr::from((ip, port))
    }

    /// The addresses of `count` servers, with consecutive ports from `port` on.
    pub(crate) fn addrs(self, count: u16, port: u16) -> Vec<SocketAddr> {
        (0..count).map(|server| self.addr(server, port + server)).collect()
    }

    /// Reserves a port for daemon number `server`, and returns the address and network namespace in which to start it.
    pub(crate) fn place(self, server: u16) -> Place {
        let mut place = Place::at(self.addr(server, ports::reserve()).to_string());
        if self == Self::Namespaces {
            place.within = vec!["nsenter".to_owned(), format!("--net=/run/netns/n{server}")];
        }
        place
    }

    /// [`Process::start`] on the host of a server.
    pub(crate) fn start(
        self,
        server: u16,
        program: &Path,
        shape: impl FnOnce(&mut Command),
    ) -> io::Result<Process> {
        match self {
            Self::Loopback => Process::start(program, shape),
            Self::Namespaces | Self::Zones => Process::start(Path::new("nsenter"), |command| {
                command.envs((self == Self::Zones).then_some(("LD_PRELOAD", SLOW_SYNC)));
                shape(command.arg(format!("--net=/run/netns/n{}", server % HOSTS)).arg(program));
            }),
        }
    }
}

/// Whether this program has been re-executed in its own namespaces.
pub(crate) fn is_unshared() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Moves the calling thread to zone `zone % HOSTS`. Its existing sockets stay where they are.
pub(crate) fn enter(zone: u16) -> Result<(), String> {
    let path = format!("/run/netns/n{}", zone % HOSTS);
    let entered = File::open(&path).and_then(|file| Ok(move_into_link_name_space(file.as_fd(), None)?));
    entered.map_err(|error| format!("{path}: {error}"))
}

/// The resident memory in MB of the host whose servers use the most in total.
pub(crate) fn resident(servers: &[Process]) -> Result<f64, String> {
    (0..HOSTS.into()).try_fold(0.0, |most: f64, host| {
        let on_host = servers.iter().skip(host).step_by(HOSTS.into());
        Ok(most.max(on_host.map(Process::resident).sum::<Result<f64, String>>()?))
    })
}

fn execute(program: &str, args: &[&str], input: &str) -> Result<(), String> {
    let status = Command::new(program).args(args).stdin(Stdio::piped()).spawn().and_then(|mut child| {
        let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
        child.wait().and_then(|status| written.map(|()| status))
    });
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("cannot create the hosts: {program}: {status}")),
        Err(error) => Err(format!("{program}: {error}; install gcc, iproute2 and mount")),
    }
}
