//! Reads datagrams within a budget per loop iteration, with priority for peers.
//!
//! The kernel has one receive queue for all senders, and drops datagrams when it is full. Thousands of connecting
//! clients could displace heartbeats and cause elections. The loop therefore reads beyond its budget: it handles peer
//! datagrams at once, and queues the others in the [`Backlog`].

use std::net::SocketAddr;

use haystack_core::stats::counters;
use haystack_wire::Instant;
use haystack_wire::keys::Role;

use crate::backlog::Backlog;
use crate::error::Failure;
use haystack_socket::{Intake, Socket};

/// Datagrams handled per clock reading: about 50 us of work, which barely affects RTT samples.
pub(crate) const BATCH: usize = 16;
/// Datagrams that one iteration takes before it sends (docs/internals/architecture.md#the-path-of-a-put): about 2 ms.
const READ_BUDGET: usize = 32 * BATCH;
/// The most datagrams that an iteration reads beyond [`READ_BUDGET`] in search of peer datagrams. Reading them takes
/// about 4 ms, during which fewer new ones arrive.
const AHEAD: usize = 4096;
/// The read budget after a stall. It exceeds what the socket buffer holds (16 MiB at 768 B per datagram), but keeps a
/// flood from delaying timers forever.
const DRAIN: usize = 2048 * BATCH;
/// The number of failed reads in one iteration at which the socket counts as broken.
const RECEIVE_FAILURES: usize = 64;

counters! {
    /// Receive counters.
    pub(crate) struct Arrivals;

    /// Datagrams read from the socket.
    received,
    /// Failed reads of the socket.
    receive_failed,
    /// Non-peer datagrams dropped because the receive backlog was full.
    overflowed,
}

/// The consumer of datagrams: the node, or a test double.
pub(crate) trait Receiver {
    /// The role of the link at `addr`, if there is one.
    fn role_at(&self, addr: SocketAddr) -> Option<Role>;
    fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]);
}

/// The event loop's receive path. An iteration takes `BUDGET` datagrams before it sends.
#[derive(Default)]
pub(crate) struct Inflow<const BUDGET: usize = READ_BUDGET> {
    pub(crate) intake: Intake,
    pub(crate) arrivals: Arrivals,
    backlog: Backlog,
    /// Failed reads in this iteration.
    failures: usize,
}

impl<const BUDGET: usize> Inflow<BUDGET> {
    /// Whether datagrams may be pending.
    pub(crate) fn is_waiting(&self) -> bool {
        self.intake.is_waiting() || !self.backlog.is_empty()
    }

    /// Delivers pending datagrams, and returns a time after the last one, for checking leases and timers. If the
    /// process has stalled (`late`), all peer datagrams are delivered first.
    ///
    /// # Errors
    /// If the socket is broken.
    pub(crate) fn receive(
        &mut self,
        socket: &Socket,
        clock: &impl Fn() -> Instant,
        mut now: Instant,
        late: bool,
        to: &mut impl Receiver,
    ) -> Result<Instant, Failure> {
        self.failures = 0;
        // A process that was suspended while it slept resumes without a readiness event.
        if late {
            self.intake.set_readable();
        }
        if !self.is_waiting() {
            return Ok(now);
        }
        if late {
            now = self.read_ahead(socket, clock, (DRAIN, DRAIN), to)?;
        }
        for count in 1..=BUDGET {
            if let Some((from, mut datagram)) = self.backlog.pop() {
                to.handle_datagram(now, from, &mut datagram);
            } else {
                if self.fill(socket)? {
                    now = clock();
                }
                let Some((datagram, from)) = self.intake.take() else { return Ok(clock()) };
                to.handle_datagram(now, from, datagram);
            }
            if count % BATCH == 0 {
                now = clock();
            }
        }
        // Limit peer datagrams too, so that the loop soon sends the acknowledgements that such busy peers are waiting
        // for.
        self.read_ahead(socket, clock, (AHEAD, BUDGET), to)
    }

    /// Reads up to `most` datagrams, or until `most_of_peers` have come from peers. Delivers the peer datagrams and
    /// queues the rest.
    fn read_ahead(
        &mut self,
        socket: &Socket,
        clock: &impl Fn() -> Instant,
        (most, most_of_peers): (usize, usize),
        to: &mut impl Receiver,
    ) -> Result<Instant, Failure> {
        let mut now = clock();
        let mut heard = 0;
        for count in 1..=most {
            if self.fill(socket)? {
                now = clock();
            }
            let Some((datagram, from)) = self.intake.take() else { break };
            let role = to.role_at(from);
            if role == Some(Role::Peer) {
                to.handle_datagram(now, from, datagram);
                heard += 1;
            } else if !self.backlog.push(from, datagram, role.is_some()) {
                self.arrivals.overflowed += 1;
            }
            if heard == most_of_peers {
                break;
            }
            if count % BATCH == 0 {
                now = clock();
            }
        }
        Ok(clock())
    }

    /// Refills the receive buffer if it is empty, and returns whether datagrams were read. They may be newer than the
    /// last clock reading.
    fn fill(&mut self, socket: &Socket) -> Result<bool, Failure> {
        loop {
            match self.intake.fill(socket) {
                Ok(count) => {
                    self.arrivals.received += count as u64;
                    return Ok(count > 0);
                }
                // An interruption or an ICMP error for an earlier datagram is transient. Persistent errors mean a
                // broken socket.
                Err(error) => {
                    self.failures += 1;
                    self.arrivals.receive_failed += 1;
                    if self.failures == RECEIVE_FAILURES {
                        return Err(Failure::System { what: "receive datagrams", source: error });
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The tests queue three budgets. Without root, Linux by default grants a socket room for about 500 datagrams.
    const BUDGET: usize = 4 * BATCH;

    /// A socket under test, with a client and a peer that send to it.
    struct Fixture {
        socket: Socket,
        inflow: Inflow<BUDGET>,
        client: std::net::UdpSocket,
        peer: std::net::UdpSocket,
        ears: Ears,
        time: Cell<u64>,
    }

    struct Ears {
        peer: SocketAddr,
        /// The time and number of each delivered datagram. The peer's numbers start at [`PEER`].
        heard: Vec<(Instant, u32)>,
    }

    const PEER: u32 = 1_000_000;

    impl Receiver for Ears {
        fn role_at(&self, addr: SocketAddr) -> Option<Role> {
            (addr == self.peer).then_some(Role::Peer)
        }

        fn handle_datagram(&mut self, now: Instant, _: SocketAddr, datagram: &mut [u8]) {
            self.heard.push((now, u32::from_be_bytes(datagram.try_into().unwrap())));
        }
    }

    impl Fixture {
        fn new() -> Self {
            let here = SocketAddr::from(([127, 0, 0, 1], 0));
            let socket = Socket::bind(here).unwrap();
            let [client, peer] = [(); 2].map(|()| std::net::UdpSocket::bind(here).unwrap());
            for sender in [&client, &peer] {
                sender.connect(socket.local_addr().unwrap()).unwrap();
            }
            let ears = Ears { peer: peer.local_addr().unwrap(), heard: Vec::new() };
            Self { socket, inflow: Inflow::default(), client, peer, ears, time: Cell::new(0) }
        }

        /// Sends one datagram per number. On loopback, each is in the receiver's queue when `send` returns.
        fn say(&self, numbers: std::ops::Range<u32>) {
            for number in numbers {
                let sender = if number < PEER { &self.client } else { &self.peer };
                sender.send(&number.to_be_bytes()).unwrap();
            }
        }

        /// Runs one iteration, and returns the numbers of the delivered datagrams.
        fn step(&mut self, late: bool) -> Vec<u32> {
            // Emulate mio's readiness event, which a suspended process does not get.
            if !late {
                self.inflow.intake.set_readable();
            }
            let time = &self.time;
            let clock = || {
                time.set(time.get() + 1);
                Instant::from_nanos(time.get())
            };
            let begun = clock();
            self.ears.heard.clear();
            let done = self.inflow.receive(&self.socket, &clock, begun, late, &mut self.ears).unwrap();
            assert!(self.ears.heard.iter().all(|(at, _)| *at >= begun && *at < done));
            self.ears.heard.iter().map(|(_, number)| *number).collect()
        }
    }

    /// If a datagram were handled with a time from before it was sent, a key that it sets would expire too early.
    #[test]
    fn datagram_is_handled_with_a_clock_reading_taken_after_it_was_sent() {
        for (late, first) in [(false, 0), (true, PEER)] {
            let mut rig = Fixture::new();
            let sender = if late { &rig.peer } else { &rig.client };
            // After each clock reading, send a datagram that carries the reading.
            let clock = || {
                let time = rig.time.replace(rig.time.get() + 1);
                sender.send(&(first + time as u32).to_be_bytes()).unwrap();
                Instant::from_nanos(time)
            };
            rig.inflow.intake.set_readable();
            rig.inflow.receive(&rig.socket, &clock, clock(), late, &mut rig.ears).unwrap();
            assert!(!rig.ears.heard.is_empty());
            for (at, number) in rig.ears.heard {
                assert!(at.as_nanos() > u64::from(number - first), "{number} is handled at {at:?}");
            }
        }
    }

    #[test]
    fn peer_datagrams_overtake_a_client_flood_which_stays_in_order() {
        let mut rig = Fixture::new();
        let turn = BUDGET as u32;
        rig.say(0..3 * turn);
        rig.say(PEER..PEER + 2);
        let first: Vec<u32> = (0..turn).chain(PEER..PEER + 2).collect();
        assert_eq!(rig.step(false), first);
        rig.say(3 * turn..3 * turn + 1);
        rig.say(PEER + 2..PEER + 3);
        let second: Vec<u32> = (turn..2 * turn).chain(PEER + 2..PEER + 3).collect();
        assert_eq!(rig.step(false), second);
        assert_eq!(rig.step(false), Vec::from_iter(2 * turn..3 * turn));
        assert_eq!(rig.step(false), [3 * turn]);
        assert!(!rig.inflow.is_waiting() && rig.step(false).is_empty());
    }

    #[test]
    fn stalled_process_handles_all_peer_datagrams_first() {
        let mut rig = Fixture::new();
        let turn = BUDGET as u32;
        rig.say(0..2 * turn);
        rig.say(PEER..PEER + turn + 1);
        let heard = rig.step(true);
        assert_eq!(heard[..=BUDGET], Vec::from_iter(PEER..PEER + turn + 1));
        assert_eq!(heard[BUDGET + 1..], Vec::from_iter(0..turn));
    }
}
