//! Messages to the Redis threads, including the connections that the first thread deals out.
//!
//! The first thread accepts all connections. `SO_REUSEPORT` would spread a small connection pool unevenly, and would let
//! a second daemon bind the same port unnoticed.

use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, mpsc};

use haystack_core::node::{Asker, Inspection};
use haystack_resp::{Acknowledgement, Handover, Interrupt, Obstacles, Pool, Port, Users};
use haystack_wire::ids::{Epoch, NodeId};
use haystack_wire::keys::KeyRing;
use haystack_wire::level::Level;
use haystack_wire::message::forward::Forwarded;
use haystack_wire::message::inspection::Findings;
use mio::Waker;
use mio::net::TcpStream;
use rustls::ServerConfig;

use super::date::MajorityDate;
use super::peers::Peers;
use super::stream::Stream;
use crate::local::{Channel, NODE};

/// Accepting pauses while this many connections wait for their threads, since each holds a file descriptor.
const IN_TRANSIT_MAX: usize = 64;

/// A command to every Redis thread.
#[derive(Clone)]
pub(super) enum Order {
    Configure {
        keys: KeyRing,
        users: Option<Users>,
        tls: Option<Arc<ServerConfig>>,
        memory_limit: u64,
        /// Whether the node has fetched the newest users that it can reach.
        is_informed: bool,
        ack: Acknowledgement,
    },
    Peers(Peers),
    Obstacles(Obstacles),
    ExpectService,
    ResumeLogins,
    Epoch(Epoch),
    /// The cluster's feature level, unless the node has yet to learn it.
    Level(Option<Level>),
    Date(MajorityDate),
    Node(NodeId),
    /// Begins or ends the draining of all ports but the Sentinel port.
    Resign(bool),
    Stop,
    /// All threads have drained, so none sends this one further work.
    Exit,
}

/// The end of a question. Without findings, its asker gets no answer.
pub(super) type Answer = (Asker, Option<Findings>);

/// An accepted connection that no gateway has admitted yet.
pub(super) struct Accepted {
    pub(super) port: Port,
    pub(super) socket: TcpStream,
    /// The number of threads that had no room for the connection.
    pub(super) refusals: usize,
}

/// Orders and connections share one queue, so a connection accepted after a reload gets the new users and certificate.
pub(super) enum Message {
    Order(Order),
    Connection(Accepted),
    Interrupt(Interrupt),
    /// With the socket of the connection that it moves, if any.
    Handover(Handover, Option<Box<Stream>>),
    Forwarded(Vec<Forwarded>),
    Inspection(Box<Inspection>, mpsc::Sender<Answer>),
}

/// The queues of all Redis threads. The last one is the bulk lane's.
pub(super) struct Threads {
    queues: Vec<mpsc::Sender<Message>>,
    in_transit: AtomicUsize,
    /// Whether the first thread accepts connections.
    is_serving: AtomicBool,
    /// The number of threads that have no connections left after a stop, and of those that have ended.
    drained: AtomicUsize,
    ended: AtomicUsize,
    pub(super) channel: Arc<Channel>,
}

/// One thread's end of its queue, and its access to the other threads.
pub(super) struct Mailbox {
    threads: Arc<Threads>,
    inbox: mpsc::Receiver<Message>,
    index: usize,
    /// The thread that gets the next accepted connection.
    next: usize,
    passwords: mpsc::SyncSender<()>,
    is_drained: bool,
    /// One bit for each thread that has got a handover, and was not woken yet.
    unwoken: u64,
}

/// The inbox of a thread in the local channel.
const fn inbox_of(index: usize) -> usize {
    NODE + 1 + index
}

impl Threads {
    pub(super) fn new(channel: Arc<Channel>) -> Self {
        let (in_transit, is_serving, drained, ended) = Default::default();
        Self { queues: Vec::new(), in_transit, is_serving, drained, ended, channel }
    }

    /// Adds the queue of a thread.
    pub(super) fn add(&mut self, waker: Waker) -> mpsc::Receiver<Message> {
        let (sender, inbox) = mpsc::channel();
        self.channel.connect(inbox_of(self.queues.len()), Arc::new(waker));
        self.queues.push(sender);
        inbox
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_serving.load(Relaxed)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.load(Relaxed) > 0
    }

    /// The number of threads that serve connections.
    const fn serving(&self) -> usize {
        self.queues.len() - 1
    }

    /// The bulk lane has no connections to drain, and stops only once no other thread needs it.
    pub(super) fn broadcast(&self, order: &Order) {
        let includes_bulk_lane = !matches!(order, Order::Stop | Order::Exit | Order::Resign(_));
        for index in 0..self.serving() + usize::from(includes_bulk_lane) {
            self.send(index, Message::Order(order.clone()));
        }
    }

    /// Gives all units of one partition to the same thread, where they can share commits.
    pub(super) fn execute(&self, pool: &Pool, mut units: Vec<Forwarded>) {
        let thread = |unit: &Forwarded| pool.gateway_of(unit.group);
        while let Some(index) = units.first().map(thread) {
            self.send(
                index,
                Message::Forwarded(units.extract_if(.., |unit| thread(unit) == index).collect()),
            );
        }
    }

    /// Gives a question to the first thread. Returns false if that has ended.
    pub(super) fn inspect(&self, inspection: Inspection, answers: mpsc::Sender<Answer>) -> bool {
        self.send(0, Message::Inspection(Box::new(inspection), answers)).is_none()
    }

    /// Returns the message if the thread has ended.
    fn send(&self, index: usize, message: Message) -> Option<Message> {
        let unsent = self.queues[index].send(message).err().map(|error| error.0);
        self.channel.wake(inbox_of(index));
        unsent
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        self.set_drained();
        if self.threads.ended.fetch_add(1, Relaxed) + 1 == self.threads.serving() {
            self.threads.send(self.threads.serving(), Message::Order(Order::Stop));
            self.threads.send(self.threads.serving(), Message::Order(Order::Exit));
        }
    }
}

impl Mailbox {
    pub(super) const fn new(
        threads: Arc<Threads>,
        inbox: mpsc::Receiver<Message>,
        index: usize,
        passwords: mpsc::SyncSender<()>,
    ) -> Self {
        Self { threads, inbox, index, next: 0, passwords, is_drained: false, unwoken: 0 }
    }

    pub(super) fn wake_password_thread(&self) {
        // A full channel means that a wakeup is due anyway.
        let _ = self.passwords.try_send(());
    }

    pub(super) fn receive(&self) -> Option<Message> {
        let message = self.inbox.try_recv().ok()?;
        if matches!(message, Message::Connection(_)) {
            self.threads.in_transit.fetch_sub(1, Relaxed);
        }
        Some(message)
    }

    pub(super) fn interrupt(&self, interrupt: Interrupt) {
        self.threads.send(interrupt.gateway, Message::Interrupt(interrupt));
    }

    /// Queues a handover. [`Self::wake_recipients`] must follow.
    pub(super) fn pass(&mut self, handover: Handover, stream: Option<Box<Stream>>) {
        self.unwoken |= 1 << handover.gateway;
        // This fails only if the thread has failed, which the daemon reports.
        let _ = self.threads.queues[handover.gateway].send(Message::Handover(handover, stream));
    }

    pub(super) fn wake_recipients(&mut self) {
        while self.unwoken != 0 {
            self.threads.channel.wake(inbox_of(self.unwoken.trailing_zeros() as usize));
            self.unwoken &= self.unwoken - 1;
        }
    }

    /// Notes that this thread has no work of its own left. It must still serve the others until they have none either.
    pub(super) fn set_drained(&mut self) {
        let is_new = !std::mem::replace(&mut self.is_drained, true) && self.index < self.threads.serving();
        if is_new && self.threads.drained.fetch_add(1, AcqRel) + 1 == self.threads.serving() {
            self.threads.broadcast(&Order::Exit);
        }
    }

    /// The local channel, and this thread's inbox in it.
    pub(super) fn channel(&self) -> (&Channel, usize) {
        (&self.threads.channel, inbox_of(self.index))
    }

    pub(super) fn set_serving(&self, is_serving: bool) {
        self.threads.is_serving.store(is_serving, Relaxed);
        self.wake_node();
    }

    pub(super) fn wake_node(&self) {
        self.threads.channel.wake(NODE);
    }

    pub(super) fn is_congested(&self) -> bool {
        self.threads.in_transit.load(Relaxed) >= IN_TRANSIT_MAX
    }

    /// Gives a connection to each thread in turn. Returns the connection if this thread must handle it.
    pub(super) fn deal(&mut self, accepted: Accepted) -> Option<Accepted> {
        let index = self.next;
        self.next = (index + 1) % self.threads.serving();
        if index == self.index { Some(accepted) } else { self.hand_over(index, accepted) }
    }

    /// Passes on a connection for which this thread has no room. Returns the connection if no thread is left to try.
    pub(super) fn pass_on(&self, mut accepted: Accepted) -> Option<Accepted> {
        accepted.refusals += 1;
        let count = self.threads.serving();
        if accepted.refusals == count {
            Some(accepted)
        } else {
            self.hand_over((self.index + 1) % count, accepted)
        }
    }

    fn hand_over(&self, index: usize, accepted: Accepted) -> Option<Accepted> {
        self.threads.in_transit.fetch_add(1, Relaxed);
        let Message::Connection(unsent) = self.threads.send(index, Message::Connection(accepted))? else {
            return None;
        };
        self.threads.in_transit.fetch_sub(1, Relaxed);
        Some(unsent)
    }
}
