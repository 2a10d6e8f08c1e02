//! Carries IPv4 packets between TUN devices after a delay, and loses some on request. Unlike netem, this works on every kernel.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use haystack_wire::rng::Rng;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tun_tap::Iface;

/// Jumbo frames, as between the zones of a cloud.
pub(super) const MTU: usize = 9000;
/// Packets in flight. Any more are dropped.
pub(super) const PACKETS_MAX: usize = 16_384;
/// The offset of the destination address's last byte, which is the device's index plus one.
const DESTINATION: usize = 19;
/// The same for the source address, and the offset of the destination port in a packet without options.
const SOURCE: usize = 15;
const PORT: usize = 22;

static LOSS_PERCENT: AtomicU8 = AtomicU8::new(0);

/// From now on, loses this share of the packets between the devices, each independently of the others.
pub(crate) fn set_loss(percent: u8) {
    LOSS_PERCENT.store(percent, Ordering::Relaxed);
}

/// The one-way delays between the devices.
pub(crate) struct Delays {
    pub(crate) near: Duration,
    /// Applies instead to packets for `far_ports` that reach or leave the last device.
    pub(crate) far: Duration,
    pub(crate) far_ports: Vec<u16>,
}

impl Delays {
    fn of(&self, packet: &[u8; MTU], devices: usize) -> Duration {
        let port = u16::from_be_bytes([packet[PORT], packet[PORT + 1]]);
        let has_last = [SOURCE, DESTINATION].iter().any(|at| usize::from(packet[*at]) == devices);
        if has_last && self.far_ports.contains(&port) { self.far } else { self.near }
    }
}

/// Runs until a system call fails. The devices must be non-blocking.
#[expect(clippy::disallowed_methods, reason = "the delay is in real time")]
pub(super) fn carry(devices: &[Iface], delays: &Delays) -> io::Result<Infallible> {
    // The poller's own timeout counts whole milliseconds.
    let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
    let mut poll = Poll::new()?;
    let mut events = Events::with_capacity(devices.len() + 1);
    for (token, fd) in devices.iter().map(Iface::as_raw_fd).chain([timer.as_raw_fd()]).enumerate() {
        poll.registry().register(&mut SourceFd(&fd), Token(token), Interest::READABLE)?;
    }
    // By the time of delivery, and then by the order of arrival.
    let mut packets = BTreeMap::new();
    let mut arrivals = 0_u64;
    let mut buffer = [0; MTU];
    let mut rng = Rng::from_u64(0);
    loop {
        match poll.poll(&mut events, None) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
        for device in events.iter().filter_map(|event| devices.get(event.token().0)) {
            while let Ok(len) = device.recv(&mut buffer) {
                if rng.below(100) < LOSS_PERCENT.load(Ordering::Relaxed).into() {
                    continue;
                }
                let to = devices.get(usize::from(buffer[DESTINATION].wrapping_sub(1)));
                if let Some(to) = to.filter(|_| buffer[0] >> 4 == 4 && packets.len() < PACKETS_MAX) {
                    arrivals += 1;
                    let due = Instant::now() + delays.of(&buffer, devices.len());
                    packets.insert((due, arrivals), (to, buffer[..len].to_vec()));
                }
            }
        }
        while let Some(((due, _), (to, packet))) = packets.first_key_value() {
            let left = due.saturating_duration_since(Instant::now());
            if !left.is_zero() {
                let it_value = left.try_into().map_err(io::Error::other)?;
                timerfd_settime(
                    &timer,
                    TimerfdTimerFlags::empty(),
                    &Itimerspec { it_value, it_interval: Timespec::default() },
                )?;
                break;
            }
            to.send(packet)?;
            packets.pop_first();
        }
    }
}
