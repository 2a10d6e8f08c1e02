//! Queues the datagrams of clients and unknown senders that exceed one loop iteration's budget.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;

use haystack_socket::SOCKET_BUFFER;

/// The capacity of each fair queue in bytes, equal to the socket buffer. Further datagrams are dropped.
const BYTES_MAX: usize = SOCKET_BUFFER;
/// The bookkeeping bytes charged per datagram.
const OVERHEAD: usize = 64;
/// Under load, one in this many dequeued datagrams is from an unknown sender, so that new clients can still connect.
const UNKNOWN_SHARE: u32 = 4;
/// The number of queues that senders are hashed to. A flooding sender delays only the senders that hash to its queue.
const BUCKETS: usize = 64;

/// Datagrams in the order in which they came.
#[derive(Debug, Default)]
struct Queue {
    datagrams: VecDeque<(SocketAddr, Box<[u8]>)>,
    bytes: usize,
}

/// Stochastic fair queuing: senders are hashed to buckets that are served round-robin, so a flood delays only its own
/// bucket.
#[derive(Debug)]
struct FairQueue {
    buckets: [Queue; BUCKETS],
    /// The buckets that are not empty, in the order of service.
    active: VecDeque<usize>,
    bytes: usize,
}

impl Default for FairQueue {
    fn default() -> Self {
        Self { buckets: std::array::from_fn(|_| Queue::default()), active: VecDeque::new(), bytes: 0 }
    }
}

impl FairQueue {
    fn push(&mut self, from: SocketAddr, datagram: &[u8]) -> bool {
        let index = BuildHasherDefault::<DefaultHasher>::new().hash_one(from) as usize % BUCKETS;
        let bucket = &mut self.buckets[index];
        let size = datagram.len() + OVERHEAD;
        // A bucket may hold at most as many bytes as remain free, which always leaves room for smaller buckets.
        if bucket.bytes + size > BYTES_MAX - self.bytes {
            return false;
        }
        if bucket.datagrams.is_empty() {
            self.active.push_back(index);
        }
        bucket.datagrams.push_back((from, datagram.into()));
        bucket.bytes += size;
        self.bytes += size;
        true
    }

    fn pop(&mut self) -> Option<(SocketAddr, Box<[u8]>)> {
        let index = self.active.pop_front()?;
        let bucket = &mut self.buckets[index];
        let (from, datagram) = bucket.datagrams.pop_front()?;
        bucket.bytes -= datagram.len() + OVERHEAD;
        self.bytes -= datagram.len() + OVERHEAD;
        if bucket.datagrams.is_empty() {
            // Floods are rare, so free the queue's memory.
            bucket.datagrams = VecDeque::new();
        } else {
            self.active.push_back(index);
        }
        Some((from, datagram))
    }
}

/// The queued datagrams of connected clients and of unknown senders. When a sender completes its handshake, its new
/// datagrams may overtake the queued ones, which its link handles like packet loss.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    clients: FairQueue,
    unknown: FairQueue,
    popped: u32,
}

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.clients.active.is_empty() && self.unknown.active.is_empty()
    }

    /// Queues a datagram. Returns false if the queue is full.
    pub(crate) fn push(&mut self, from: SocketAddr, datagram: &[u8], is_client: bool) -> bool {
        let queue = if is_client { &mut self.clients } else { &mut self.unknown };
        queue.push(from, datagram)
    }

    /// Takes the next datagram. Connected clients have priority, so a handshake flood barely slows them.
    pub(crate) fn pop(&mut self) -> Option<(SocketAddr, Box<[u8]>)> {
        self.popped = self.popped.wrapping_add(1);
        let [first, second] = match self.popped.is_multiple_of(UNKNOWN_SHARE) {
            true => [&mut self.unknown, &mut self.clients],
            false => [&mut self.clients, &mut self.unknown],
        };
        first.pop().or_else(|| second.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_is_fifo_and_bounded() {
        let mut backlog = Backlog::default();
        let from = SocketAddr::from(([127, 0, 0, 1], 7));
        let mut count = 0_u32;
        while backlog.push(from, &[&count.to_be_bytes()[..], &[0; 1000]].concat(), true) {
            count += 1;
        }
        assert!(count as usize > BYTES_MAX / 2 / 1100 && count as usize * 1000 < BYTES_MAX / 2);
        for number in 0..count {
            let (_, datagram) = backlog.pop().unwrap();
            assert_eq!(datagram[..4], number.to_be_bytes());
        }
        assert!(backlog.is_empty() && backlog.pop().is_none() && backlog.clients.bytes == 0);
        assert!(backlog.push(from, b"again", true));
    }

    #[test]
    fn a_flooding_client_neither_delays_nor_displaces_another() {
        let mut backlog = Backlog::default();
        let [flooder, other] = [7, 8].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        while backlog.push(flooder, &[0; 1000], true) {}
        assert!(backlog.push(other, &[0; 1000], true));
        assert_eq!([(); 2].map(|()| backlog.pop().unwrap().0), [flooder, other]);
    }

    #[test]
    fn clients_have_priority_without_starving_unknown_senders() {
        let mut backlog = Backlog::default();
        let from = SocketAddr::from(([127, 0, 0, 1], 7));
        for _ in 0..4 {
            assert!(backlog.push(from, b"s", false) && backlog.push(from, b"c", true));
        }
        let order: Vec<u8> = std::iter::from_fn(|| backlog.pop()).map(|(_, datagram)| datagram[0]).collect();
        assert_eq!(order, b"cccscsss");
    }
}
