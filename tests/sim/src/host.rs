//! A host: an address, a clock, a processor, a socket's buffer, and the process that has them.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;

use haystack_client::core::Client;
use haystack_wire::Instant;

use crate::actor::Actor;
use crate::admin::Administrator;
use crate::daemon::Daemon;
use crate::redis::Driver;
use crate::scenario::Addressing;

/// The port of host 0; the others follow.
const PORT: u16 = 7400;
/// Hosts at most: after each move a host has a port higher by this.
const HOSTS_MOST: usize = 320;
/// Moves with an address of their own.
const MOVES_MOST: usize = 180;

const MILLION: u64 = 1_000_000;
/// No simulation lasts longer: five hours in nanoseconds, a million times which is still a number.
const FAR: u64 = 5 * 3600 * 1_000_000_000;

/// The host that has, had or will have an address, if it is one's.
pub(crate) fn resident(addr: SocketAddr) -> usize {
    usize::from(addr.port().wrapping_sub(PORT)) % HOSTS_MOST
}

/// The address of a host after so many moves.
pub(crate) fn moved(home: SocketAddr, moves: usize) -> SocketAddr {
    let mut addr = home;
    addr.set_port(home.port() + (HOSTS_MOST * (1 + moves % MOVES_MOST)) as u16);
    addr
}

/// The address of a host.
pub(crate) fn address(addressing: Addressing, host: usize) -> SocketAddr {
    assert!(host < HOSTS_MOST, "addresses tell {HOSTS_MOST} hosts apart");
    let low = host as u16 + 1;
    let ip = match addressing {
        Addressing::V4 => IpAddr::from(Ipv4Addr::new(10, 0, (low >> 8) as u8, low as u8)),
        Addressing::V6 => IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, low)),
        Addressing::Loopback => IpAddr::from(Ipv4Addr::LOCALHOST),
    };
    SocketAddr::new(ip, PORT + host as u16)
}

/// A host's monotonic clock: its own origin, and its own idea of how long a second is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    offset: u64,
    /// Millionths that it is too fast.
    drift: i64,
}

impl Clock {
    /// A clock that shows `offset` at time 0.
    pub(crate) const fn new(offset: u64, drift: i64) -> Self {
        Self { offset, drift }
    }

    /// It shows so many nanoseconds more from now on.
    pub(crate) const fn jump(&mut self, nanos: u64) {
        self.offset += nanos;
    }

    /// Whether it runs at another rate than time.
    pub(crate) const fn drifts(self) -> bool {
        self.drift != 0
    }

    /// What it shows at `time`.
    pub(crate) const fn at(self, time: u64) -> Instant {
        let drifted = time.cast_signed() * self.drift / MILLION.cast_signed();
        Instant::from_nanos(self.offset + time.saturating_add_signed(drifted))
    }

    /// The first time at which it shows `instant` or more.
    pub(crate) fn when(self, instant: Instant) -> u64 {
        let shown = instant.as_nanos().saturating_sub(self.offset).min(FAR);
        if self.drift == 0 {
            return shown;
        }
        // What it shows is rounded, so that the quotient may be a little late.
        let rate = MILLION.saturating_add_signed(self.drift);
        let mut time = (shown * MILLION / rate).saturating_sub(2);
        while self.at(time).as_nanos() - self.offset < shown {
            time += 1;
        }
        time
    }
}

/// Who lives on a host.
#[derive(Debug)]
pub(crate) enum Process {
    /// Nobody.
    None,
    /// A daemon.
    Daemon(Box<Daemon>),
    /// A client.
    Client(Box<Actor>),
    /// An administrator.
    Admin(Box<Administrator>),
    /// A Redis gateway, with its clients.
    Gateway(Box<Driver>),
}

/// What a host's troubles did to its process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Suffered {
    /// Times that it should have had a turn and stood still.
    pub(crate) stalls: u64,
    /// Turns that took longer.
    pub(crate) slow_turns: u64,
    /// Writes to disk that took longer.
    pub(crate) slow_writes: u64,
    /// Datagrams for which the socket's buffer had no room.
    pub(crate) overflows: u64,
    /// Datagrams that were sent to an address that it had left, or had not yet come back to.
    pub(crate) missed: u64,
}

/// A host.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) name: Rc<str>,
    pub(crate) addr: SocketAddr,
    /// The address that it had first.
    pub(crate) home: SocketAddr,
    pub(crate) suffered: Suffered,
    pub(crate) clock: Clock,
    pub(crate) process: Process,
    /// Which process in a row this is: what was meant for an earlier one is void.
    pub(crate) life: u32,
    /// Datagrams that arrived and were not read, by number.
    pub(crate) inbox: VecDeque<u32>,
    pub(crate) inbox_bytes: u64,
    pub(crate) buffer: u64,
    /// The processor is free again.
    pub(crate) free_at: u64,
    /// Whether a turn is scheduled.
    pub(crate) turn_scheduled: bool,
    /// The earliest scheduled timer.
    pub(crate) timer_at: u64,
    /// What the clock showed when the process came to stand still, until its next turn, and how many datagrams may be
    /// handled at that time.
    pub(crate) stood_at: Option<(Instant, u64)>,
    /// How many faults hold the process still.
    pub(crate) pauses: u32,
    /// How many times slower the processor is.
    pub(crate) slowness: u64,
    /// How many times slower the disk is.
    pub(crate) disk_slowness: u64,
    /// Whether checkpoints and other background jobs hang.
    pub(crate) stalls_background: bool,
    /// Turns in a row that did nothing.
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
            suffered: Suffered::default(),
            clock,
            process: Process::None,
            life: 0,
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            buffer,
            free_at: 0,
            turn_scheduled: false,
            timer_at: u64::MAX,
            stood_at: None,
            pauses: 0,
            slowness: 1,
            disk_slowness: 1,
            stalls_background: false,
            idle_turns: 0,
            disk_free_at: 0,
        }
    }

    /// The daemon on it, if there is one.
    pub(crate) fn daemon(&self) -> Option<&Daemon> {
        match &self.process {
            Process::Daemon(daemon) => Some(daemon),
            _ => None,
        }
    }

    /// The daemon on it, if there is one.
    pub(crate) fn daemon_mut(&mut self) -> Option<&mut Daemon> {
        match &mut self.process {
            Process::Daemon(daemon) => Some(daemon),
            _ => None,
        }
    }

    /// The client on it, if there is one.
    pub(crate) fn actor(&self) -> Option<&Actor> {
        match &self.process {
            Process::Client(actor) => Some(actor),
            _ => None,
        }
    }

    /// The client on it, if there is one.
    pub(crate) fn actor_mut(&mut self) -> Option<&mut Actor> {
        match &mut self.process {
            Process::Client(actor) => Some(actor),
            _ => None,
        }
    }

    /// The library instance of the client or administrator on it.
    pub(crate) fn client_mut(&mut self) -> Option<&mut Client> {
        match &mut self.process {
            Process::Client(actor) => Some(&mut actor.core),
            Process::Admin(admin) => Some(&mut admin.core),
            Process::Gateway(driver) => Some(driver.gateway.client()),
            Process::None | Process::Daemon(_) => None,
        }
    }

    /// Whether a client or a gateway is on it.
    pub(crate) const fn has_client(&self) -> bool {
        matches!(self.process, Process::Client(_) | Process::Gateway(_))
    }

    /// Whether a process runs on it.
    pub(crate) const fn runs(&self) -> bool {
        !matches!(self.process, Process::None) && self.pauses == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_wakes_nobody_early() {
        for drift in [-20_000, -50, 0, 1, 20_000] {
            let clock = Clock::new(77_000, drift);
            for time in [0, 1, 999, 1_000_000_007, 60_000_000_000] {
                let when = clock.when(clock.at(time));
                assert!(when <= time && clock.at(when) >= clock.at(time), "{drift} {time} {when}");
            }
        }
    }

    #[test]
    fn addresses_differ() {
        for addressing in [Addressing::V4, Addressing::V6, Addressing::Loopback] {
            assert_ne!(address(addressing, 0), address(addressing, 1));
            let home = address(addressing, 7);
            assert_eq!((resident(home), resident(moved(home, 3))), (7, 7));
            assert_ne!(home, moved(home, 0));
        }
    }
}
