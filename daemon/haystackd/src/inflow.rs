//! What arrives at the socket, handed on in turns.
//!
//! The kernel keeps datagrams in one queue, whoever sent them, and drops what comes when that is full. Thousands of clients
//! that connect at once would so drown what daemons say to each other, and leaders would be taken for dead. So where more has
//! come than one turn can take, the rest is read too: peers are heard, and all others wait in the [`Backlog`].

use std::net::SocketAddr;

use haystack_core::node::Node;
use haystack_core::stats::counters;
use haystack_wire::Instant;
use haystack_wire::keys::Role;

use crate::backlog::Backlog;
use crate::error::Failure;
use haystack_socket::{Intake, Socket};

/// Datagrams that are read or sent under one reading of the clock: some 50 us of work, little beside any RTT that is
/// measured with it.
pub(crate) const BATCH: usize = 16;
/// Datagrams that one turn takes before it sends (docs/internals/architecture.md#the-path-of-a-put): about 2 ms.
const TURN: usize = 32 * BATCH;
/// Datagrams that one turn reads beyond that to hear the peers: some 4 ms, and more than come meanwhile.
const AHEAD: usize = 4096;
/// Datagrams that are read at most before silence is judged: more than the socket's buffer holds of the smallest ones
/// (16 MiB at 768 B each by the kernel's count), so that a flood cannot put the judgement off for ever.
const DRAIN: usize = 2048 * BATCH;
/// Failed reads in one turn that show the socket to be broken (judgement).
const RECEIVE_FAILURES: usize = 64;

counters! {
    /// What arrived.
    pub(crate) struct Arrivals;

    /// Datagrams read from the socket.
    received,
    /// Failed reads of the socket.
    receive_failed,
    /// Non-peer datagrams dropped because the receive backlog was full.
    overflowed,
}

/// Whom datagrams are for.
pub(crate) trait Receiver {
    /// The role of whoever is known to speak from there.
    fn role_at(&self, addr: SocketAddr) -> Option<Role>;
    /// Takes a datagram in.
    fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]);
}

impl Receiver for Node {
    fn role_at(&self, addr: SocketAddr) -> Option<Role> {
        Self::role_at(self, addr)
    }

    fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        Self::handle_datagram(self, now, from, datagram);
    }
}

/// The way in.
pub(crate) struct Inflow {
    pub(crate) intake: Intake,
    pub(crate) arrivals: Arrivals,
    backlog: Backlog,
    /// Failed reads in this turn.
    failures: usize,
}

impl Inflow {
    pub(crate) fn new() -> Self {
        Self {
            intake: Intake::default(),
            arrivals: Arrivals::default(),
            backlog: Backlog::default(),
            failures: 0,
        }
    }

    /// Whether something waits to be taken.
    pub(crate) fn is_waiting(&self) -> bool {
        self.intake.is_waiting() || !self.backlog.is_empty()
    }

    /// Hands on what has come, from `now` on by `clock`; gives a time after all of it, for what is judged next, such as a
    /// lease. `late` is a turn of a process that stood still: all peers are heard before their silence is judged.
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
        // Who was stopped while it slept wakes up without an event.
        if late {
            self.intake.set_readable();
        }
        if !self.is_waiting() {
            return Ok(now);
        }
        if late {
            now = self.hear_peers(socket, clock, (DRAIN, DRAIN), to)?;
        }
        for count in 1..=TURN {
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
        // If it is peers who send so much, they wait for acknowledgements.
        self.hear_peers(socket, clock, (AHEAD, TURN), to)
    }

    /// Reads so many datagrams at most, or as many of peers; clients' have to wait.
    fn hear_peers(
        &mut self,
        socket: &Socket,
        clock: &impl Fn() -> Instant,
        (most, most_of_peers): (usize, usize),
        to: &mut impl Receiver,
    ) -> Result<Instant, Failure> {
        let (mut now, mut heard) = (clock(), 0);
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

    /// Reads more datagrams, if all are taken, and returns whether it got any. They may be newer than the last clock reading.
    fn fill(&mut self, socket: &Socket) -> Result<bool, Failure> {
        loop {
            match self.intake.fill(socket) {
                Ok(count) => {
                    self.arrivals.received += count as u64;
                    return Ok(count > 0);
                }
                // An interruption, or the echo of a datagram sent before: the next read goes on. Errors that do
                // not end are of the socket.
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

    /// Clients and a peer that send to a socket, and what was heard of them.
    struct Hall {
        socket: Socket,
        inflow: Inflow,
        client: std::net::UdpSocket,
        peer: std::net::UdpSocket,
        ears: Ears,
        time: Cell<u64>,
    }

    struct Ears {
        peer: SocketAddr,
        /// Times and numbers, those of the peer from [`PEER`] on.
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

    impl Hall {
        fn new() -> Self {
            let here = SocketAddr::from(([127, 0, 0, 1], 0));
            let socket = Socket::bind(here).unwrap();
            let [client, peer] = [(); 2].map(|()| std::net::UdpSocket::bind(here).unwrap());
            for sender in [&client, &peer] {
                sender.connect(socket.local_addr().unwrap()).unwrap();
            }
            let ears = Ears { peer: peer.local_addr().unwrap(), heard: Vec::new() };
            Self { socket, inflow: Inflow::new(), client, peer, ears, time: Cell::new(0) }
        }

        /// On loopback a datagram is in the receiver's queue when `send` returns.
        fn say(&self, numbers: std::ops::Range<u32>) {
            for number in numbers {
                let sender = if number < PEER { &self.client } else { &self.peer };
                sender.send(&number.to_be_bytes()).unwrap();
            }
        }

        /// One turn. Gives the numbers that were heard.
        fn turn(&mut self, late: bool) -> Vec<u32> {
            // As mio says when something came, but not to a process that was stopped.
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

    /// Otherwise a stall between the two would shorten the time to live of a key that the datagram sets.
    #[test]
    fn a_datagram_is_handled_at_a_time_after_it_was_sent() {
        for (late, first) in [(false, 0), (true, PEER)] {
            let mut hall = Hall::new();
            let sender = if late { &hall.peer } else { &hall.client };
            // Each reading is followed at once by a datagram that carries it.
            let clock = || {
                let time = hall.time.replace(hall.time.get() + 1);
                sender.send(&(first + time as u32).to_be_bytes()).unwrap();
                Instant::from_nanos(time)
            };
            hall.inflow.intake.set_readable();
            hall.inflow.receive(&hall.socket, &clock, clock(), late, &mut hall.ears).unwrap();
            assert!(!hall.ears.heard.is_empty());
            for (at, number) in hall.ears.heard {
                assert!(at.as_nanos() > u64::from(number - first), "{number} is handled at {at:?}");
            }
        }
    }

    #[test]
    fn peers_are_heard_behind_a_flood_of_clients_who_keep_their_order() {
        let (mut hall, turn) = (Hall::new(), TURN as u32);
        hall.say(0..3 * turn);
        hall.say(PEER..PEER + 2);
        let first: Vec<u32> = (0..turn).chain(PEER..PEER + 2).collect();
        assert_eq!(hall.turn(false), first);
        hall.say(3 * turn..3 * turn + 1);
        hall.say(PEER + 2..PEER + 3);
        let second: Vec<u32> = (turn..2 * turn).chain(PEER + 2..PEER + 3).collect();
        assert_eq!(hall.turn(false), second);
        assert_eq!(hall.turn(false), Vec::from_iter(2 * turn..3 * turn));
        assert_eq!(hall.turn(false), [3 * turn]);
        assert!(!hall.inflow.is_waiting() && hall.turn(false).is_empty());
    }

    #[test]
    fn whoever_stood_still_hears_all_peers_first() {
        let (mut hall, turn) = (Hall::new(), TURN as u32);
        hall.say(0..2 * turn);
        hall.say(PEER..PEER + turn + 1);
        let heard = hall.turn(true);
        assert_eq!(heard[..=TURN], Vec::from_iter(PEER..PEER + turn + 1));
        assert_eq!(heard[TURN + 1..], Vec::from_iter(0..turn));
    }
}
