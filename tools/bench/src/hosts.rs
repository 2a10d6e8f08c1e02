//! Where the servers of a measurement run: on loopback, or on three hosts that are network namespaces.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use haystack_e2e::{Place, ports};

use crate::process::Process;

/// The number of hosts. A system's server number `n` runs on host `n % HOSTS`.
pub(crate) const HOSTS: u16 = 3;
/// The environment variable that tells this program that it has already been re-executed in its own namespaces.
const INSIDE: &str = "HAYSTACK_BENCH_UNSHARED";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hosts {
    Loopback,
    /// One network namespace per host. Veth pairs with an MTU of 1,500 bytes connect the hosts to a bridge in the
    /// clients' namespace.
    Namespaces,
}

impl Hosts {
    /// Re-executes this program in new network and mount namespaces, and creates the hosts there. The kernel removes
    /// all the namespaces when the program exits.
    pub(crate) fn unshare() -> Result<Self, String> {
        if std::env::var_os(INSIDE).is_none() {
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
        // Mount a private `/run`, because `ip netns` stores named namespaces as files there.
        execute("mount", &["-t", "tmpfs", "hosts", "/run"], "")?;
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
        }
    }

    /// The socket address of `port` on the host that runs server number `server`.
    pub(crate) fn addr(self, server: u16, port: u16) -> SocketAddr {
        let ip = match self {
            Self::Loopback => Ipv4Addr::LOCALHOST,
            Self::Namespaces => Ipv4Addr::new(10, 77, 0, 1 + (server % HOSTS) as u8),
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
            Self::Namespaces => Process::start(Path::new("nsenter"), |command| {
                shape(command.arg(format!("--net=/run/netns/n{}", server % HOSTS)).arg(program));
            }),
        }
    }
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
        Err(error) => Err(format!("{program}: {error}; install iproute2 and mount")),
    }
}
