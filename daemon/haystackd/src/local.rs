//! Carries datagrams between the node and the Redis threads within the process.
//!
//! The loop lends its node while it sleeps. A Redis thread can then *visit* the node: it delivers its own datagrams and
//! sends the node's output, which saves two wake-ups per request.
//!
//! A lone read thus wakes no other thread. The visitor wakes the loop for any work that is left, such as a write to the
//! disk. A loop that wakes during a visit waits for its end, so a visitor that loses its core delays heartbeats too.

use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use haystack_core::node::Node;
use haystack_socket::{Departure, Outflow, SOCKET_BUFFER, Socket};
use haystack_wire::Instant;
use mio::Waker;

use crate::clock;

/// The index of the node's inbox. Those of the Redis threads follow it.
pub(crate) const NODE: usize = 0;
/// With more input than this, the loop works in parallel with the Redis thread instead.
const VISIT_BYTES_MAX: usize = 16 << 10;
/// The most datagrams that a visit sends.
const VISIT_DATAGRAMS_MAX: usize = 32;

/// A datagram, after its source address.
pub(crate) type Datagram = (SocketAddr, Vec<u8>);

#[derive(Default)]
struct Queue {
    datagrams: Vec<Datagram>,
    bytes: usize,
}

/// Takes the place of a socket's receive queue. Like that, it drops what does not fit.
struct Inbox {
    port: u16,
    queue: Mutex<Queue>,
    waker: OnceLock<Arc<Waker>>,
}

/// The answer to a forwarded unit, after its handle.
type Answer = (u64, Option<Bytes>);

/// A value that the loop has, except while it sleeps.
pub(crate) struct Lendable<T>(Option<Box<T>>);

impl<T> Lendable<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Some(Box::new(value)))
    }

    const fn lend(&mut self) -> Self {
        Self(self.0.take())
    }
}

impl<T> Deref for Lendable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("a loan ends with the sleep")
    }
}

impl<T> DerefMut for Lendable<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("a loan ends with the sleep")
    }
}

/// What visitors have done for the loop.
#[derive(Default)]
pub(crate) struct Visits {
    pub(crate) received: u64,
    pub(crate) departure: Departure,
    pub(crate) took: Duration,
}

struct Loan {
    node: Lendable<Node>,
    socket: Lendable<Socket>,
    /// When the loop wakes by itself.
    until: Instant,
    visits: Visits,
}

pub(crate) struct Channel {
    /// The addresses of this host at which the threads reach the node.
    ips: Vec<IpAddr>,
    inboxes: Vec<Inbox>,
    /// The node bounds how many units it has handed out.
    answers: Mutex<Vec<Answer>>,
    /// Counts the replacements of the node, in the bits of a handle that no node reaches. Only the thread that has the node
    /// uses it, and the node changes threads under a lock.
    generation: AtomicU64,
    loan: Mutex<Option<Loan>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic ends the process")
}

impl Channel {
    /// A channel between the sockets with these ports, the node's first. Each socket must be bound to all of `ips`, so
    /// that no other process can have such an address.
    pub(crate) fn new(ips: Vec<IpAddr>, ports: impl Iterator<Item = u16>) -> Self {
        let inboxes = ports.map(|port| Inbox { port, queue: Mutex::default(), waker: OnceLock::new() });
        Self {
            ips,
            inboxes: inboxes.collect(),
            answers: Mutex::default(),
            generation: AtomicU64::new(0),
            loan: Mutex::default(),
        }
    }

    /// Sets how the reader of an inbox is woken.
    pub(crate) fn connect(&self, inbox: usize, waker: Arc<Waker>) {
        self.inboxes[inbox].waker.get_or_init(|| waker);
    }

    pub(crate) fn wake(&self, inbox: usize) {
        // Waking fails only if the thread has ended.
        let _ = self.inboxes[inbox].waker.get().map(|waker| waker.wake());
    }

    /// Takes all datagrams of an inbox.
    pub(crate) fn receive(&self, inbox: usize) -> Vec<Datagram> {
        std::mem::take(&mut *lock(&self.inboxes[inbox].queue)).datagrams
    }

    /// Like [`Outflow::send`] for the socket of inbox `from`, but puts local datagrams into their inboxes. Returns those
    /// that were empty, whose readers the caller must wake.
    pub(crate) fn send(
        &self,
        from: usize,
        (outflow, socket): (&mut Outflow, &Socket),
        most: usize,
        mut write: impl FnMut(&mut Vec<u8>) -> Option<SocketAddr>,
    ) -> (Departure, Vec<usize>) {
        let mut to_wake = Vec::new();
        let mut local = 0;
        let mut departure = outflow.send(socket, most, |out| {
            while local < most {
                let start = out.len();
                let to = write(out)?;
                let inbox = self.inboxes.iter().position(|inbox| inbox.port == to.port());
                let Some(inbox) = inbox.filter(|_| self.ips.contains(&to.ip())) else { return Some(to) };
                let source = SocketAddr::new(to.ip(), self.inboxes[from].port);
                let datagram = out[start..].to_vec();
                out.truncate(start);
                local += 1;
                let mut queue = lock(&self.inboxes[inbox].queue);
                to_wake.extend(queue.datagrams.is_empty().then_some(inbox));
                if queue.bytes < SOCKET_BUFFER {
                    queue.bytes += size_of::<Datagram>() + datagram.len();
                    queue.datagrams.push((source, datagram));
                }
            }
            None
        });
        departure.sent += local as u64;
        (departure, to_wake)
    }

    /// Queues answers to forwarded units for the node.
    pub(crate) fn answer(&self, answers: impl Iterator<Item = Answer>) {
        lock(&self.answers).extend(answers);
    }

    /// Notes that the node was replaced. Its handles start over, so late answers for the old node must not match them.
    pub(crate) fn handle_new_node(&self) {
        self.generation.fetch_add(1 << 48, Relaxed);
    }

    /// The handle under which a thread answers a unit of the present node.
    pub(crate) fn mark(&self, handle: u64) -> u64 {
        handle ^ self.generation.load(Relaxed)
    }

    /// Takes the answers. Marking a handle again restores it, unless an earlier node has given it out.
    fn take_answers(&self) -> impl Iterator<Item = Answer> {
        let answers = std::mem::take(&mut *lock(&self.answers));
        answers.into_iter().map(|(handle, answer)| (self.mark(handle), answer))
    }

    /// Gives the node its datagrams and answers. Returns the number of datagrams, and a time after their arrival.
    pub(crate) fn deliver(&self, node: &mut Node) -> (u64, Instant) {
        let datagrams = self.receive(NODE);
        let answers = self.take_answers();
        let now = clock::now();
        let count = datagrams.len() as u64;
        for (from, mut datagram) in datagrams {
            node.handle_datagram(now, from, &mut datagram);
        }
        for (handle, answer) in answers {
            node.answer_forwarded(now, handle, answer);
        }
        (count, now)
    }

    /// Lends the node and its socket while `sleep` runs, which must end by `until` or when the node's inbox is woken.
    pub(crate) fn lend_during<T>(
        &self,
        (node, socket): (&mut Lendable<Node>, &mut Lendable<Socket>),
        until: Instant,
        sleep: impl FnOnce() -> T,
    ) -> (T, Visits) {
        let loan = Loan { node: node.lend(), socket: socket.lend(), until, visits: Visits::default() };
        *lock(&self.loan) = Some(loan);
        let result = sleep();
        let loan = lock(&self.loan).take().expect("visitors leave the loan in place");
        *node = loan.node;
        *socket = loan.socket;
        (result, loan.visits)
    }

    /// Does the loop's work on the node's inbox if the loop sleeps, and wakes the loop for whatever is left. Returns whether
    /// the visitor's own inbox has got datagrams.
    pub(crate) fn visit(&self, visitor: usize, outflow: &mut Outflow) -> bool {
        let (needs_loop, to_wake) = self.try_visit(outflow).unwrap_or((true, Vec::new()));
        let others = to_wake.iter().copied().filter(|inbox| *inbox != visitor);
        others.chain(needs_loop.then_some(NODE)).for_each(|inbox| self.wake(inbox));
        to_wake.contains(&visitor)
    }

    /// Returns whether the loop has work afterwards, and the inboxes to wake.
    fn try_visit(&self, outflow: &mut Outflow) -> Option<(bool, Vec<usize>)> {
        let mut loan = self.loan.try_lock().ok()?;
        let Loan { node, socket, until, visits } = loan.as_mut()?;
        // Overdue timers precede any output, and only the loop fires them.
        let begun = clock::now();
        if begun >= *until || lock(&self.inboxes[NODE].queue).bytes > VISIT_BYTES_MAX {
            return None;
        }
        let (received, now) = self.deliver(node);
        let mut has_unsent = false;
        let (departure, to_wake) = self.send(NODE, (outflow, socket), VISIT_DATAGRAMS_MAX, |out| {
            let datagram = node.append_transmit(now, out);
            has_unsent = datagram.is_some();
            datagram.map(|datagram| datagram.to)
        });
        let now = clock::now();
        visits.received += received;
        visits.departure.sent += departure.sent;
        visits.departure.refused += departure.refused;
        visits.departure.error = departure.error.or(visits.departure.error.take());
        visits.took += now.saturating_since(begun);
        let is_due_earlier = node.poll_wakeup(now).is_some_and(|(at, _)| at < *until);
        Some((has_unsent || is_due_earlier || node.needs_driver(), to_wake))
    }
}

#[cfg(test)]
mod tests {
    use haystack_core::config::Config;

    use super::*;
    use crate::resp::tests::{id, start_node};

    fn bind() -> (Socket, SocketAddr) {
        let socket = Socket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let addr = socket.local_addr().unwrap();
        (socket, addr)
    }

    /// Sends a datagram of `len` bytes to each address, from inbox 1. Returns the inboxes to wake.
    fn send(channel: &Channel, socket: &Socket, len: usize, addresses: &[SocketAddr]) -> Vec<usize> {
        let mut left = addresses.iter().zip(0..=u8::MAX);
        let write = |out: &mut Vec<u8>| {
            let (to, number) = left.next()?;
            out.resize(out.len() + len, number);
            Some(*to)
        };
        channel.send(1, (&mut Outflow::default(), socket), usize::MAX, write).1
    }

    #[test]
    fn only_datagrams_for_the_ports_and_addresses_of_the_channel_bypass_the_kernel() {
        let [(node_socket, node), (socket, own), (remote_socket, remote)] = [(); 3].map(|()| bind());
        let channel = Channel::new(vec![node.ip()], [node.port(), own.port()].into_iter());
        let elsewhere = SocketAddr::from(([127, 0, 0, 2], node.port()));
        assert_eq!(send(&channel, &socket, 1, &[remote, node, elsewhere, node, remote]), [NODE]);
        assert_eq!(channel.receive(NODE), [(own, vec![1]), (own, vec![3])]);
        let mut buffer = [0; 8];
        let received = std::iter::from_fn(|| remote_socket.recv(&mut buffer).ok().map(|_| buffer[0]));
        assert_eq!(Vec::from_iter(received), [0, 4]);
        assert!(node_socket.recv(&mut buffer).is_err());
    }

    #[test]
    fn a_full_inbox_drops_datagrams_until_it_is_read() {
        let [(_node_socket, node), (socket, own)] = [(); 2].map(|()| bind());
        let channel = Channel::new(vec![node.ip()], [node.port(), own.port()].into_iter());
        for _ in 0..2 {
            assert_eq!(send(&channel, &socket, SOCKET_BUFFER / 4, &[node; 6]), [NODE]);
            assert_eq!(channel.receive(NODE).len(), 4);
        }
    }

    #[test]
    fn a_late_answer_for_a_replaced_node_matches_no_handle_of_its_successor() {
        let channel = Channel::new(Vec::new(), 0..1);
        let mut marked = Vec::new();
        for _ in 0..3 {
            marked.push(channel.mark(7));
            channel.answer(marked.iter().map(|handle| (*handle, None)));
            assert_eq!(channel.take_answers().position(|(handle, _)| handle == 7), Some(marked.len() - 1));
            channel.handle_new_node();
        }
    }

    #[test]
    fn a_thread_visits_only_a_lent_node_with_little_input_and_no_overdue_timer() {
        let [(node_socket, addr), (socket, own)] = [(); 2].map(|()| bind());
        let channel = Channel::new(vec![addr.ip()], [addr.port(), own.port()].into_iter());
        let mut node = Lendable::new(start_node(Config::new("n1", addr, vec![addr]), &[id(0)], clock::now()));
        let mut node_socket = Lendable::new(node_socket);
        let needs_loop = || channel.try_visit(&mut Outflow::default()).map(|(needs_loop, _)| needs_loop);
        // The visit's result, the datagrams that it has delivered, and those that it has left to the loop.
        let mut visit = |len, until| {
            send(&channel, &socket, len, &[addr]);
            let (result, visits) = channel.lend_during((&mut node, &mut node_socket), until, needs_loop);
            (result, visits.received, channel.receive(NODE).len())
        };
        let next_day = clock::now() + Duration::from_secs(86_400);
        assert_eq!(visit(1, next_day), (Some(true), 1, 0), "the node's timer is due before the loop wakes");
        assert_eq!(visit(1, Instant::ZERO), (None, 0, 1));
        assert_eq!(visit(VISIT_BYTES_MAX, next_day), (None, 0, 1));
        assert_eq!(needs_loop(), None);
    }
}
