//! A simulated host: its address, clock, CPU, socket buffer and process.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;

use haystack_client::core::{Client, Completion};
use haystack_wire::Instant;

use super::daemon::Daemon;
use crate::actor::Actor;
use crate::admin::Administrator;
use crate::clock::Clock;
use crate::redis::Driver;
use crate::scenario::Addressing;

/// The port of host 0. Host `n` uses `PORT + n`.
const PORT: u16 = 7400;
/// The maximum number of hosts. An address change raises a host's port by a multiple of this.
const HOSTS_MAX: usize = 320;
/// The number of alternative addresses per host.
const MOVES_MAX: usize = 180;

/// The index of the host that an address belongs to. It may be out of range for unknown addresses.
pub(crate) fn resident(addr: SocketAddr) -> usize {
    usize::from(addr.port().wrapping_sub(PORT)) % HOSTS_MAX
}

/// An alternative address for the host configured at `home`: the same IP, with a port selected by `moves`.
pub(crate) fn moved(home: SocketAddr, moves: usize) -> SocketAddr {
    let mut addr = home;
    addr.set_port(home.port() + (HOSTS_MAX * (1 + moves % MOVES_MAX)) as u16);
    addr
}

/// One of a host's sockets. A gateway has one for each thread, and other processes have only the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Socket(pub(crate) u8);

impl Socket {
    pub(crate) const MAIN: Self = Self(0);
    const COUNT: u8 = 8;

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..Self::COUNT).map(Self)
    }

    /// The socket's address on a host with the address `main`. The port identifies the host, so the IP address differs.
    pub(crate) fn address(self, mut main: SocketAddr) -> SocketAddr {
        main.set_ip(match main.ip() {
            IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() | u32::from(self.0) << 16).into(),
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() | u128::from(self.0) << 16).into(),
        });
        main
    }
}

/// The address of a host.
pub(crate) fn address(addressing: Addressing, host: usize) -> SocketAddr {
    assert!(host < HOSTS_MAX, "at most {HOSTS_MAX} hosts are supported");
    let low = host as u16 + 1;
    let ip = match addressing {
        Addressing::V4 => IpAddr::from(Ipv4Addr::new(10, 0, (low >> 8) as u8, low as u8)),
        Addressing::V6 => IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, low)),
        Addressing::Loopback => IpAddr::from(Ipv4Addr::LOCALHOST),
    };
    SocketAddr::new(ip, PORT + host as u16)
}

/// The process that runs on a host.
#[derive(Debug)]
pub(crate) enum Process {
    None,
    Daemon(Box<Daemon>),
    Client(Box<Actor>),
    Admin(Box<Administrator>),
    /// A Redis gateway, with its clients.
    Gateway(Box<Driver>),
}

/// Counts how often faults affected a host's process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultImpact {
    /// Loop iterations that were postponed because the process was paused.
    pub(crate) stalls: u64,
    /// Loop iterations that ran on a slowed CPU.
    pub(crate) slow_turns: u64,
    /// Writes to a slowed disk.
    pub(crate) slow_writes: u64,
    /// Datagrams for which the socket's buffer had no room.
    pub(crate) overflows: u64,
    /// Datagrams that were lost because the host's address had changed.
    pub(crate) missed: u64,
}

#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) name: Rc<str>,
    pub(crate) addr: SocketAddr,
    /// The configured address. `addr` differs from it during an address fault.
    pub(crate) home: SocketAddr,
    pub(crate) impact: FaultImpact,
    pub(crate) clock: Clock,
    pub(crate) process: Process,
    /// The number of processes started so far. Events for earlier processes are ignored.
    pub(crate) boot: u32,
    /// The packet numbers of the unread datagrams.
    pub(crate) inbox: VecDeque<u32>,
    pub(crate) inbox_bytes: u64,
    pub(crate) buffer: u64,
    /// The time at which the CPU finishes the current loop iteration.
    pub(crate) free_at: u64,
    /// Whether a loop iteration is scheduled.
    pub(crate) turn_scheduled: bool,
    /// The earliest scheduled timer.
    pub(crate) timer_at: u64,
    /// The clock reading at the start of a pause, and how many datagrams the next loop iteration may handle with that
    /// stale time.
    pub(crate) paused_at: Option<(Instant, u64)>,
    /// The number of active faults that pause the process.
    pub(crate) pauses: u32,
    /// How many times slower the processor is.
    pub(crate) slowness: u64,
    /// How many times slower the disk is.
    pub(crate) disk_slowness: u64,
    /// No disk job starts before this time.
    pub(crate) disk_stalled_until: u64,
    /// A memory limit that the daemon applies in its next loop iteration, as after a reload.
    pub(crate) reloaded_limit: Option<u64>,
    /// Whether checkpoints and other background jobs hang.
    pub(crate) stalls_background: bool,
    /// Consecutive loop iterations in which the process neither received nor sent a datagram.
    pub(crate) idle_turns: u32,
    /// Until when the disk is busy.
    pub(crate) disk_free_at: u64,
}

impl Host {
    /// A host without a process.
    pub(crate) fn new(name: String, addr: SocketAddr, clock: Clock, buffer: u64) -> Self {
        Self {
            name: name.into(),
            addr,
            home: addr,
            impact: FaultImpact::default(),
            clock,
            process: Process::None,
            boot: 0,
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            buffer,
            free_at: 0,
            turn_scheduled: false,
            timer_at: u64::MAX,
            paused_at: None,
            pauses: 0,
            slowness: 1,
            disk_slowness: 1,
            disk_stalled_until: 0,
            reloaded_limit: None,
            stalls_background: false,
            idle_turns: 0,
            disk_free_at: 0,
        }
    }

    pub(crate) fn daemon(&self) -> Option<&Daemon> {
        match &self.process {
            Process::Daemon(daemon) => Some(daemon),
            _ => None,
        }
    }

    pub(crate) fn daemon_mut(&mut self) -> Option<&mut Daemon> {
        match &mut self.process {
            Process::Daemon(daemon) => Some(daemon),
            _ => None,
        }
    }

    pub(crate) fn actor(&self) -> Option<&Actor> {
        match &self.process {
            Process::Client(actor) => Some(actor),
            _ => None,
        }
    }

    pub(crate) fn actor_mut(&mut self) -> Option<&mut Actor> {
        match &mut self.process {
            Process::Client(actor) => Some(actor),
            _ => None,
        }
    }

    /// The client library instance of the host's client, administrator or gateway.
    pub(crate) fn client_mut(&mut self) -> Option<&mut Client> {
        match &mut self.process {
            Process::Client(actor) => Some(&mut actor.core),
            Process::Admin(admin) => Some(&mut admin.core),
            Process::Gateway(driver) => Some(driver.threads.gateway(0).client()),
            Process::None | Process::Daemon(_) => None,
        }
    }

    /// Takes a completion of the host's client that nothing has checked.
    pub(crate) fn poll_completion(&mut self) -> Option<Completion> {
        let collected = self.actor_mut().and_then(|actor| actor.completed.pop_front());
        collected.or_else(|| self.client_mut()?.poll_completion())
    }

    /// Whether the host runs a client or a gateway.
    pub(crate) const fn has_client(&self) -> bool {
        matches!(self.process, Process::Client(_) | Process::Gateway(_))
    }

    /// Whether the host has a process that is not paused.
    pub(crate) const fn runs(&self) -> bool {
        !matches!(self.process, Process::None) && self.pauses == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_distinct_and_resolve_to_their_host() {
        for addressing in [Addressing::V4, Addressing::V6, Addressing::Loopback] {
            assert_ne!(address(addressing, 0), address(addressing, 1));
            let home = address(addressing, 7);
            assert_eq!((resident(home), resident(moved(home, 3))), (7, 7));
            assert_ne!(home, moved(home, 0));
        }
    }
}
