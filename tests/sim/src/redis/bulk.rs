//! Simulates the thread of a gateway's bulk lane, and the channel between the two.

use std::collections::VecDeque;

use haystack_kit::Dice;
use haystack_resp::{Gateway, Handover};
use haystack_wire::Instant;

use super::interpreters::Interpreters;
use crate::scenario::{MICROS, MILLIS};

pub(crate) struct BulkLane {
    pub(crate) gateway: Gateway,
    interpreters: Interpreters,
    /// The messages in both directions, each with the time from which it may arrive. None overtakes another.
    channel: VecDeque<(u64, Handover)>,
    /// The number of units whose results have reached the ordinary gateway.
    returned: u64,
    /// The number of timeouts that the ordinary gateway had extended at the last look.
    extensions: u64,
}

fn counter(gateway: &Gateway, name: &str) -> u64 {
    gateway.stats().counters().find(|counter| counter.name == name).expect("the counter exists").count
}

impl BulkLane {
    pub(super) fn new(gateway: Gateway) -> Self {
        let (interpreters, channel) = Default::default();
        Self { gateway, interpreters, channel, returned: 0, extensions: 0 }
    }

    /// Delivers the messages that are due, and runs one iteration of the lane's event loop.
    pub(super) fn turn(
        &mut self,
        (now, local): (u64, Instant),
        ordinary: &mut Gateway,
        dice: &mut Dice,
        has_faults: bool,
    ) {
        while self.channel.front().is_some_and(|(at, _)| *at <= now)
            && let Some((_, handover)) = self.channel.pop_front()
        {
            let is_result = handover.gateway == 0;
            self.returned += u64::from(is_result);
            if is_result { &mut *ordinary } else { &mut self.gateway }.handle_handover(local, handover);
        }
        self.interpreters.report((now, local), &mut self.gateway, dice, has_faults);
        self.gateway.run(local, now / MILLIS);
        self.interpreters.run((now, local), &mut self.gateway, dice, has_faults);
    }

    /// Takes the messages that either gateway wants to send.
    pub(super) fn collect(&mut self, now: u64, ordinary: &mut Gateway, dice: &mut Dice, has_faults: bool) {
        while let Some(handover) = ordinary.poll_handover().or_else(|| self.gateway.poll_handover()) {
            let delay = dice.magnitude(MICROS, if has_faults { 20 * MILLIS } else { 100 * MICROS });
            self.channel.push_back((now + delay, handover));
        }
    }

    /// Whether commands may take longer than the timeout: one is in the lane, or has just been allowed to keep waiting.
    pub(super) fn lifts_deadlines(&mut self, ordinary: &Gateway) -> bool {
        let extensions = counter(ordinary, "timeouts_extended");
        std::mem::replace(&mut self.extensions, extensions) < extensions
            || self.returned < counter(ordinary, "bulk_units")
    }

    /// The times at which messages and the reports of scripts are due.
    pub(super) fn due_times(&self) -> impl Iterator<Item = u64> {
        self.interpreters.due_times().chain(self.channel.front().map(|(at, _)| *at))
    }
}
