//! The overhead of a message: bytes on the wire, and processor time at both ends of its link.

use haystack_wire::frame::Class;
use haystack_wire::keys::{KeyRing, new_cluster_key};
use haystack_wire::link::{Endpoint, Limits, LinkEvent, LinkId};
use haystack_wire::rng::Rng;
use haystack_wire::time::{Duration, Instant};

use bytes::Bytes;

use crate::bottleneck::{address, endpoints};

/// The message sizes in bytes: `WEIGHED` for measuring the overhead on the wire, and `TIMED` for measuring CPU time.
const WEIGHED: usize = 100;
const TIMED: usize = 128;
/// Messages per batch (`AT_ONCE`), batches per run (`TURNS`) and the number of runs (`RUNS`). Runs are short so that
/// few are preempted, and the median is reported.
const AT_ONCE: usize = 256;
const TURNS: usize = 4;
const RUNS: usize = 999;

/// The virtual time that passes after each exchange. It is long enough for delayed ACKs to be sent, but shorter than a
/// probe timeout.
const PAUSE: Duration = Duration::from_millis(2);

/// Two endpoints that exchange datagrams in memory.
pub(crate) struct Ends {
    endpoints: [Endpoint; 2],
    link: LinkId,
    now: Instant,
    datagram: Vec<u8>,
}

impl Ends {
    pub(crate) fn new(keys: &KeyRing) -> Self {
        let endpoints = endpoints(Limits::default(), keys, &mut Rng::from_u64(1));
        let mut ends = Self { endpoints, link: LinkId(0), now: Instant::ZERO, datagram: Vec::new() };
        ends.endpoints[0].connect(ends.now, address(1));
        // Run until the handshake is complete, and the initial flow-control credit and delayed ACKs have been
        // exchanged.
        for _ in 0..10 {
            ends.turn();
        }
        ends
    }

    /// Exchanges all pending datagrams, and returns the size of the first.
    fn turn(&mut self) -> Option<usize> {
        let first = self.exchange();
        // Let delayed ACKs go out before a probe timeout fires.
        self.now += PAUSE;
        self.exchange();
        first
    }

    fn exchange(&mut self) -> Option<usize> {
        let (mut first, mut quiet) = (None, false);
        while !core::mem::replace(&mut quiet, true) {
            for side in [0, 1] {
                if self.endpoints[side].poll_timeout().is_some_and(|at| at <= self.now) {
                    self.endpoints[side].handle_timeout(self.now);
                }
                while self.endpoints[side].poll_transmit(self.now, &mut self.datagram).is_some() {
                    first.get_or_insert(self.datagram.len());
                    self.endpoints[1 - side].handle_datagram(self.now, address(side), &mut self.datagram);
                    quiet = false;
                }
                while let Some(event) = self.endpoints[1 - side].poll_event() {
                    if let (LinkEvent::Up { link, .. }, 1) = (event, side) {
                        self.link = link;
                    }
                }
            }
        }
        first
    }

    /// Sends `count` messages at once, and returns the size of the first datagram.
    pub(crate) fn send(&mut self, count: usize, message: &Bytes) -> usize {
        for _ in 0..count {
            let taken = self.endpoints[0].send(self.now, self.link, Class::Client, message.clone());
            taken.expect("the window has room for what is sent at once");
        }
        self.turn().expect("there is something to say")
    }

    /// Nanoseconds per message of a batch, for sender and receiver together.
    #[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
    fn time(&mut self) -> u128 {
        let message = Bytes::from(vec![7; TIMED]);
        let mut runs = [(); RUNS].map(|()| {
            let start = std::time::Instant::now();
            for _ in 0..TURNS {
                self.send(AT_ONCE, &message);
            }
            start.elapsed().as_nanos() / (TURNS * AT_ONCE) as u128
        });
        runs.sort_unstable();
        runs[RUNS / 2]
    }
}

/// Prints the results as a Markdown table.
pub(crate) fn run() {
    let keys = KeyRing::from_file_text(&new_cluster_key([7; 32])).expect("a new key is good");
    println!(
        "| message | overhead for {WEIGHED} B, bytes | overhead when batched | CPU time at both ends, {TIMED} B \
         batched |"
    );
    println!("|---|---|---|---|");
    for (name, keys) in [("unencrypted", KeyRing::empty()), ("encrypted", keys)] {
        let mut ends = Ends::new(&keys);
        let message = Bytes::from(vec![7; WEIGHED]);
        let [one, two, three] = [1, 2, 3].map(|count| ends.send(count, &message));
        println!("| {name} | {} | {} | {} ns |", one - WEIGHED, three - two - WEIGHED, ends.time());
    }
}
