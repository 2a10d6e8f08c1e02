//! Simulates the threads of a Redis port, the last of which is the bulk lane, and the channels between them.

use std::collections::VecDeque;

use haystack_kit::Dice;
use haystack_resp::{ConnectionId, Gateway, Handover, Interrupt};
use haystack_wire::Instant;

use super::Gateways;
use super::interpreters::Interpreters;
use crate::clock::Clock;
use crate::scenario::{MICROS, MILLIS};

enum Message {
    Handover { handover: Handover, is_from_lane: bool },
    Interrupt(Interrupt),
}

struct Thread {
    gateway: Gateway,
    interpreters: Interpreters,
    /// The messages to this thread, each with the time from which it may arrive. None overtakes another.
    inbox: VecDeque<(u64, Message)>,
    stalled_until: u64,
}

/// A step in which the bulk lane computes for long. Meanwhile it neither sends nor receives.
#[derive(Clone, Copy)]
enum LongStep {
    /// The lane's next step takes this many nanoseconds.
    #[cfg_attr(not(test), expect(dead_code, reason = "only the tests of the Redis port prolong steps"))]
    Next(u64),
    /// The lane has been computing since this reading of its clock, and is stalled until the step ends.
    Since(Instant),
}

pub(crate) struct Threads {
    all: Vec<Thread>,
    long_step: Option<LongStep>,
    /// See [`Gateways::thread_stall`].
    stall: u64,
    /// The number of units whose results have come back from the bulk lane.
    returned: u64,
    /// The number of timeouts that had been extended at the last look.
    extensions: u64,
    /// The date at which the run began.
    pub(crate) start_ms: u64,
}

impl Threads {
    pub(super) fn new(gateways: Vec<Gateway>, settings: &Gateways) -> Self {
        let thread = |gateway| Thread {
            gateway,
            interpreters: Interpreters::default(),
            inbox: VecDeque::new(),
            stalled_until: 0,
        };
        let all = gateways.into_iter().map(thread).collect();
        Self { all, long_step: None, stall: settings.thread_stall, returned: 0, extensions: 0, start_ms: 0 }
    }

    /// The number of threads that serve connections, which is also the index of the bulk lane.
    pub(crate) const fn count(&self) -> usize {
        self.all.len() - 1
    }

    pub(crate) fn gateway(&mut self, index: usize) -> &mut Gateway {
        &mut self.all[index].gateway
    }

    pub(crate) fn gateways(&mut self) -> impl Iterator<Item = &mut Gateway> {
        self.all.iter_mut().map(|thread| &mut thread.gateway)
    }

    /// The gateways that serve connections.
    pub(crate) fn serving(&self) -> impl Iterator<Item = &Gateway> {
        self.all[..self.count()].iter().map(|thread| &thread.gateway)
    }

    /// The sum of a counter or gauge over the serving gateways.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let of = |gateway: &Gateway| {
            let stats = gateway.stats();
            stats
                .counters()
                .chain(stats.gauges())
                .find(|it| it.name == name)
                .expect("the metric exists")
                .count
        };
        self.serving().map(of).sum()
    }

    /// Stops a thread until this time.
    pub(crate) fn stall(&mut self, index: usize, until: u64) {
        self.all[index].stalled_until = until;
    }

    /// Makes the bulk lane's next step take this many nanoseconds.
    #[cfg(test)]
    pub(crate) const fn prolong_step(&mut self, nanos: u64) {
        self.long_step = Some(LongStep::Next(nanos));
    }

    /// Ends the bulk lane's long step if that is due, as the daemon does when it next reads its clock.
    pub(crate) fn end_long_step(&mut self, now: u64, local: Instant) {
        let lane = self.count();
        if let Some(LongStep::Since(since)) = self.long_step
            && self.all[lane].stalled_until <= now
        {
            self.long_step = None;
            self.all[lane].gateway.note_work(since, local);
        }
    }

    /// Whether a thread is in a long step, and so cannot attend to its socket.
    pub(crate) const fn is_computing(&self, index: usize) -> bool {
        index == self.count() && matches!(self.long_step, Some(LongStep::Since(_)))
    }

    /// The index of the bulk lane, unless it is in a long step.
    pub(crate) fn ready_lane(&self) -> Option<usize> {
        Some(self.count()).filter(|lane| !self.is_computing(*lane))
    }

    /// The thread that is [stopped](Self::stall), if any.
    pub(super) fn stalled(&self, now: u64) -> Option<usize> {
        self.all.iter().position(|thread| now < thread.stalled_until)
    }

    /// The first time from `at` on at which a thread runs.
    pub(crate) fn runs_from(&self, index: usize, at: u64) -> u64 {
        let at = at.max(self.all[index].stalled_until);
        let is_stalled = index == 0 && self.stall > 0 && at < u64::MAX && at / self.stall % 2 == 1;
        if is_stalled { (at / self.stall + 1) * self.stall } else { at }
    }

    /// The indices of the serving threads that are not stalled.
    pub(super) fn running(&self, now: u64) -> std::vec::IntoIter<usize> {
        Vec::from_iter((0..self.count()).filter(|index| self.runs_from(*index, now) == now)).into_iter()
    }

    /// Hands the scripts' reports that are due to the serving gateways.
    pub(super) fn report_scripts(&mut self, time: (u64, Instant), dice: &mut Dice, has_faults: bool) {
        for index in self.running(time.0) {
            let Thread { gateway, interpreters, .. } = &mut self.all[index];
            interpreters.report(time, gateway, dice, has_faults);
        }
    }

    /// Delivers the messages that are due. Returns the connections that have moved, with their new threads.
    pub(super) fn deliver(&mut self, (now, local): (u64, Instant)) -> Vec<(ConnectionId, usize)> {
        let mut arrivals = Vec::new();
        for index in self.running(now).chain(self.ready_lane()) {
            let Thread { gateway, inbox, .. } = &mut self.all[index];
            while let Some((_, message)) = inbox.pop_front_if(|(at, _)| *at <= now) {
                match message {
                    Message::Interrupt(interrupt) => gateway.handle_interrupt(interrupt),
                    Message::Handover { handover, is_from_lane } => {
                        self.returned += u64::from(is_from_lane);
                        arrivals.extend(handover.connection().map(|id| (id, index)));
                        gateway.handle_handover(local, handover);
                    }
                }
            }
        }
        arrivals
    }

    /// Runs one iteration of each thread's event loop.
    pub(super) fn run(&mut self, (now, local): (u64, Instant), dice: &mut Dice, has_faults: bool) {
        let lane = self.count();
        for index in self.ready_lane().into_iter().chain(self.running(now)) {
            let Thread { gateway, interpreters, .. } = &mut self.all[index];
            if index == lane {
                interpreters.report((now, local), gateway, dice, has_faults);
            }
            gateway.run(local, self.start_ms + now / MILLIS);
            interpreters.run((now, local), gateway, dice, has_faults);
        }
        if let Some(LongStep::Next(nanos)) = self.long_step {
            self.long_step = Some(LongStep::Since(local));
            self.stall(lane, now + nanos);
        }
    }

    /// Takes the messages that the gateways want to send. Returns the connections that leave their threads.
    pub(super) fn collect(&mut self, now: u64, dice: &mut Dice, has_faults: bool) -> Vec<ConnectionId> {
        let lane = self.count();
        let mut departures = Vec::new();
        for index in 0..=lane {
            while let Some(interrupt) = self.all[index].gateway.poll_interrupt() {
                self.all[interrupt.gateway].inbox.push_back((now, Message::Interrupt(interrupt)));
            }
            while let Some(handover) = self.all[index].gateway.poll_handover() {
                let to = handover.gateway;
                let is_from_lane = index == lane;
                // The delays between serving threads count towards a command's deadline.
                let longest = if is_from_lane || to == lane { 20 * MILLIS } else { 3 * MILLIS };
                let delay = dice.magnitude(MICROS, if has_faults { longest } else { 100 * MICROS });
                departures.extend(handover.connection());
                self.all[to].inbox.push_back((now + delay, Message::Handover { handover, is_from_lane }));
            }
        }
        departures
    }

    /// Whether commands may take longer than the timeout: one is in the lane, or has just been allowed to keep waiting.
    pub(super) fn lifts_deadlines(&mut self) -> bool {
        let extensions = self.metric("timeouts_extended");
        std::mem::replace(&mut self.extensions, extensions) < extensions
            || self.returned < self.metric("bulk_units")
    }

    /// When a serving thread next acts by itself, or on the message of another.
    pub(super) fn deadline(&mut self, now: u64, clock: Clock) -> Option<Instant> {
        let local = clock.at(now);
        let count = self.count();
        // Its timers do not show the input that a stalled thread has got, which it handles within the stall's period.
        if self.stall > 0 && self.runs_from(0, now) > now {
            return Some(local);
        }
        let of = |thread: &mut Thread| {
            let message = thread.inbox.front().filter(|_| count > 1).map(|(at, _)| clock.at(*at));
            thread.gateway.poll_timeout(local).into_iter().chain(message).min()
        };
        self.all[..count].iter_mut().filter_map(of).min().map(|due| due.max(local))
    }

    /// When any thread must run next, or `u64::MAX`.
    pub(super) fn wakes(&mut self, now: u64, clock: Clock) -> u64 {
        let local = clock.at(now);
        let mut wakes = u64::MAX;
        for index in 0..self.all.len() {
            let Thread { gateway, interpreters, inbox, .. } = &mut self.all[index];
            let timeout = gateway.poll_timeout(local).map(|due| clock.when(due.max(local)));
            let due = interpreters.due_times().chain(inbox.front().map(|(at, _)| *at)).chain(timeout).min();
            // A stalled thread may have got input meanwhile.
            let is_stalled = self.runs_from(index, now) > now;
            let due = if is_stalled { now } else { due.unwrap_or(u64::MAX).max(now) };
            wakes = wakes.min(self.runs_from(index, due));
        }
        wakes
    }
}
