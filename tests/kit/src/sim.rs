//! An event loop for sans-IO state machines.

use std::ops::{Add, Sub};
use std::time::Duration;

use crate::{Envelope, Network, Queue, nanos};

#[cfg(test)]
mod tests;

/// The number of timeouts that may fire without the clock advancing before the test fails as a busy loop.
const SPINS_MAX: u32 = 10_000;

/// Adapts a state machine to [`Sim`].
pub trait Process: Sized {
    /// The state machine's time type. Its default value is time zero.
    type Instant: Copy + Ord + Default + Add<Duration, Output = Self::Instant> + Sub<Output = Duration>;
    /// What nodes send to each other.
    type Message: Clone;
    /// Test state that belongs to no node, such as a history to check.
    type Shared;

    /// Handles a message from the node with index `from`.
    fn handle_message(&mut self, now: Self::Instant, from: usize, message: Self::Message);
    /// Called once the deadline from [`Self::poll_timeout`] has passed, never earlier.
    fn handle_timeout(&mut self, now: Self::Instant);
    /// The next deadline.
    fn poll_timeout(&self) -> Option<Self::Instant>;
    /// Called after every input: sends the node's messages, records its other outputs and checks invariants.
    fn drain(sim: &mut Sim<Self>, node: usize);
}

type Action<P> = Box<dyn FnOnce(&mut Sim<P>)>;

enum Event<P: Process> {
    Timer(usize),
    Resume(usize),
    Action(Action<P>),
}

enum State<M> {
    Running { timer: Option<u64> },
    Paused { until: u64, backlog: Vec<Envelope<M>> },
    Crashed,
}

/// Nodes on a [`Network`], addressed by index. At any instant, messages are handled before timers.
pub struct Sim<P: Process> {
    /// The virtual clock.
    pub now: P::Instant,
    /// All nodes. A crashed node keeps its last state for inspection.
    pub nodes: Vec<P>,
    /// The network between them.
    pub network: Network<P::Message>,
    /// See [`Process::Shared`].
    pub shared: P::Shared,
    /// How many messages may wait for a paused node, as in a socket buffer. Unlimited by default.
    pub backlog_max: usize,
    states: Vec<State<P::Message>>,
    events: Queue<Event<P>>,
    spins: u32,
}

impl<P: Process> Sim<P> {
    /// A simulation without nodes.
    pub fn new(now: P::Instant, network: Network<P::Message>, shared: P::Shared) -> Self {
        let (nodes, states, events) = Default::default();
        Self { now, nodes, network, shared, backlog_max: usize::MAX, states, events, spins: 0 }
    }

    /// Adds a node and returns its index. Its pending outputs are processed only after its first input, or by
    /// [`Self::flush`].
    pub fn add(&mut self, process: P) -> usize {
        self.nodes.push(process);
        self.states.push(State::Running { timer: None });
        self.arm_timer(self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    /// Stops a node and drops all messages to it.
    pub fn crash(&mut self, node: usize) {
        self.states[node] = State::Crashed;
    }

    /// Replaces a node with a new process.
    pub fn restart(&mut self, node: usize, process: P) {
        self.nodes[node] = process;
        self.states[node] = State::Running { timer: None };
        self.arm_timer(node);
    }

    /// Suspends a node until `duration` from now. It then handles its waiting messages before its timers.
    pub fn pause(&mut self, node: usize, duration: Duration) {
        let end = Self::time(self.now + duration);
        match &mut self.states[node] {
            State::Crashed => return,
            State::Paused { until, .. } => *until = end,
            running => *running = State::Paused { until: end, backlog: Vec::new() },
        }
        self.events.push(end, Event::Resume(node));
    }

    /// Whether a node exists and has not crashed.
    pub fn is_alive(&self, node: usize) -> bool {
        !matches!(self.states.get(node), None | Some(State::Crashed))
    }

    /// Whether a node is alive and not paused.
    pub fn is_running(&self, node: usize) -> bool {
        matches!(self.states.get(node), Some(State::Running { .. }))
    }

    /// The indices of the nodes that are alive.
    pub fn alive(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|node| self.is_alive(*node))
    }

    /// Sends a message now.
    pub fn send(&mut self, from: usize, to: usize, message: P::Message) {
        self.network.send(Self::time(self.now), from, to, message);
    }

    /// Calls `action` after `delay`.
    pub fn schedule(&mut self, delay: Duration, action: impl FnOnce(&mut Self) + 'static) {
        self.events.push(Self::time(self.now + delay), Event::Action(Box::new(action)));
    }

    /// Processes a node's outputs. A test calls this after giving the node an input directly.
    pub fn flush(&mut self, node: usize) {
        P::drain(self, node);
        self.arm_timer(node);
    }

    /// Advances the clock by `duration`.
    pub fn run(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }

    /// Runs until `done`, which is checked after every event. Returns the time taken, or `None` after `limit`.
    pub fn run_until(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> Option<Duration> {
        // Re-arm all timers, since the test may have changed deadlines by modifying `nodes` directly.
        (0..self.nodes.len()).for_each(|node| self.arm_timer(node));
        let start = self.now;
        let end = Self::time(self.now + limit);
        while !done(self) {
            let [arrival, event] = [self.network.next_arrival(), self.events.next_time()];
            let next = arrival.unwrap_or(u64::MAX).min(event.unwrap_or(u64::MAX));
            if next > end {
                self.now = start + limit;
                return None;
            }
            self.step(next);
        }
        Some(self.now - start)
    }

    fn step(&mut self, at: u64) {
        let now = P::Instant::default() + Duration::from_nanos(at);
        if now > self.now {
            self.now = now;
            self.spins = 0;
        }
        if let Some(envelope) = self.network.receive(at) {
            return self.receive(envelope);
        }
        match self.events.pop(at).expect("an event is due") {
            Event::Action(action) => action(self),
            Event::Timer(node) => {
                if matches!(self.states[node], State::Running { timer } if timer == Some(at)) {
                    self.wake(node, Vec::new());
                }
            }
            Event::Resume(node) => {
                if let State::Paused { until, backlog } = &mut self.states[node]
                    && *until == at
                {
                    let backlog = std::mem::take(backlog);
                    self.wake(node, backlog);
                }
            }
        }
    }

    fn receive(&mut self, envelope: Envelope<P::Message>) {
        match self.states.get_mut(envelope.to) {
            Some(State::Running { .. }) => {
                self.nodes[envelope.to].handle_message(self.now, envelope.from, envelope.message);
                self.flush(envelope.to);
            }
            Some(State::Paused { backlog, .. }) if backlog.len() < self.backlog_max => backlog.push(envelope),
            _ => {}
        }
    }

    fn wake(&mut self, node: usize, backlog: Vec<Envelope<P::Message>>) {
        self.states[node] = State::Running { timer: None };
        backlog.into_iter().for_each(|envelope| self.receive(envelope));
        if self.nodes[node].poll_timeout().is_some_and(|due| due <= self.now) {
            self.spins += 1;
            assert!(self.spins < SPINS_MAX, "node {node} is busy-looping: its deadline does not advance");
            self.nodes[node].handle_timeout(self.now);
            P::drain(self, node);
        }
        self.arm_timer(node);
    }

    /// Schedules a timer event for the node's deadline, unless an earlier event is pending. An event that fires before
    /// the deadline just re-arms the timer.
    fn arm_timer(&mut self, node: usize) {
        if let State::Running { timer } = &mut self.states[node]
            && let Some(due) = self.nodes[node].poll_timeout().map(|due| Self::time(due.max(self.now)))
            && timer.is_none_or(|armed| due < armed)
        {
            *timer = Some(due);
            self.events.push(due, Event::Timer(node));
        }
    }

    fn time(instant: P::Instant) -> u64 {
        nanos(instant - P::Instant::default())
    }
}
