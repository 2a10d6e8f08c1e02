//! Three members of etcd with its default settings, and the zones in which it is compared with the daemons.
//!
//! Each client uses the member of its own zone. The field numbers are those of etcd's `rpc.proto`.

pub(crate) mod grpc;

use std::fmt::{self, Display};
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

use crate::Fallible;
use crate::client::TIMEOUT;
use crate::hosts::{Delays, HOSTS, Hosts, SCRATCH};
use crate::process::{Process, installed, run, temp_dir_in, wait};
use crate::system::Setup;
use grpc::{Channel, Message, field, number};

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(1);
const REDIS_PORT: u16 = 7000;
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// Re-executes this program, creates the zones, and returns the setup of both systems.
pub(crate) fn create_zones(sync_micros: u32) -> Fallible<Setup> {
    let wrapper = slow_sync(sync_micros)?;
    let delays = Delays { near: ROUND_TRIP / 2, far: ROUND_TRIP / 2, far_ports: Vec::new() };
    Hosts::create_zones(delays, Duration::ZERO)?;
    Ok(Setup { hosts: Hosts::Zones, wrapper, ..Setup::new(SCRATCH, REDIS_PORT) })
}

/// The words that run a server with delayed syncs. The library that `zones` preloads has no effect on a Go program,
/// so strace delays them, for all servers alike. A seccomp filter lets other system calls pass at full speed.
fn slow_sync(micros: u32) -> Fallible<Vec<String>> {
    if micros == 0 {
        return Ok(Vec::new());
    }
    installed("strace").ok_or("strace is not on the PATH: install it, or pass --sync-us 0")?;
    // strace stops a new thread at every system call until the first one that is traced. So trace those with which
    // glibc and Go start a thread.
    let words = format!(
        "strace --daemonize --follow-forks --seccomp-bpf --output=/dev/null \
         --trace=fsync,fdatasync,set_robust_list,sigaltstack --inject=fsync,fdatasync:delay_enter={micros}"
    );
    Ok(words.split(' ').map(str::to_owned).collect())
}

/// The order of the fields ends the processes before their directory is removed.
pub(crate) struct Etcd {
    version: String,
    wrapper: Vec<String>,
    members: Vec<Process>,
    dir: TempDir,
}

impl Etcd {
    /// Returns once every member has served a write.
    pub(crate) fn start(setup: &Setup) -> Fallible<Self> {
        let told = run(&["etcd", "--version"], "", "install etcd 3")?;
        let version = told.split_whitespace().nth(2).unwrap_or_default().to_owned();
        let wrapper = setup.wrapper.clone();
        let mut etcd = Self { version, wrapper, members: Vec::new(), dir: temp_dir_in(&setup.dir)? };
        etcd.members = (0..HOSTS).map(|member| etcd.spawn(member)).collect::<Fallible<_>>()?;
        etcd.await_writes()?;
        Ok(etcd)
    }

    fn spawn(&self, member: u16) -> Fallible<Process> {
        let peer = |member| format!("http://{}", Hosts::Zones.addr(member, PEER_PORT));
        let cluster =
            Vec::from_iter((0..HOSTS).map(|member| format!("m{member}={}", peer(member)))).join(",");
        let peer = peer(member);
        let client = format!("http://{}", address());
        let flags = format!(
            "etcd --name m{member} --data-dir m{member} --initial-cluster {cluster} --listen-peer-urls {peer} \
             --initial-advertise-peer-urls {peer} --listen-client-urls {client} --advertise-client-urls {client}"
        );
        let mut command = Hosts::Zones.command(member, Path::new("env"));
        command.args(&self.wrapper).args(flags.split(' ')).current_dir(self.dir.path());
        command.stderr(File::options().create(true).append(true).open(self.dir.path().join("log"))?);
        Ok(Process(command.spawn()?))
    }

    /// Waits until every member has served a write.
    pub(crate) fn await_writes(&mut self) -> Fallible<()> {
        wait("etcd to serve writes", || {
            self.check()?;
            let write = |member| put(&mut connect(member, TIMEOUT)?, "ready", b"");
            Ok((0..HOSTS.into()).try_for_each(write).is_ok())
        })
    }

    fn check(&mut self) -> Fallible<()> {
        if self.members.iter_mut().any(|member| !matches!(member.0.try_wait(), Ok(None))) {
            let log = std::fs::read_to_string(self.dir.path().join("log"))?;
            return Err(format!("etcd has exited:\n{log}").into());
        }
        Ok(())
    }

    /// The number and the process ID of the member that leads.
    pub(crate) fn leader(&self) -> Fallible<(usize, u32)> {
        const HEADER: u64 = 1;
        const MEMBER_ID: u64 = 2;
        const LEADER: u64 = 4;
        for (member, process) in self.members.iter().enumerate() {
            let status =
                connect(member, TIMEOUT)?.call("/etcdserverpb.Maintenance/Status", &Message::default())?;
            if field(&status, HEADER).map(|header| number(header, MEMBER_ID)) == Some(number(&status, LEADER))
            {
                return Ok((member, process.0.id()));
            }
        }
        Err("etcd has no leader".into())
    }

    /// Kills a member, and starts it again without waiting for it.
    pub(crate) fn kill_and_start(&mut self, member: usize) -> Fallible<()> {
        // The new process needs the ports of the old one.
        drop(self.members.remove(member));
        let process = self.spawn(member as u16)?;
        self.members.insert(member, process);
        Ok(())
    }
}

impl Display for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "etcd {}", self.version)
    }
}

/// Moves this thread to a client's zone, and connects to its member. Consecutive numbers rotate over the zones.
pub(crate) fn connect(client: usize, timeout: Duration) -> Fallible<Channel> {
    Hosts::Zones.enter((client % usize::from(HOSTS)) as u16)?;
    Channel::open(address(), timeout)
}

/// Each zone has a loopback interface of its own.
fn address() -> SocketAddr {
    Hosts::Loopback.addr(0, CLIENT_PORT)
}

pub(crate) fn put(channel: &mut Channel, key: &str, value: &[u8]) -> Fallible<()> {
    channel.call("/etcdserverpb.KV/Put", &put_request(key, value)).map(drop)
}

pub(crate) fn put_request(key: &str, value: &[u8]) -> Message {
    Message::default().bytes(1, key).bytes(2, value)
}
